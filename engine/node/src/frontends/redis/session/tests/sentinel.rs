//! `SENTINEL` and `ROLE`, as the health of the node changes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};

use super::*;
use crate::config::Config;
use crate::frontends::redis::vitals::Observation;

const WHERE: &str = "SENTINEL get-master-addr-by-name mymaster";

/// Returns a client of a node whose one-shard port listens on `host`.
fn on(port: Port, host: &str) -> Client {
    let text = format!(
        "[node]\nid = 1\ndata_dir = \"x\"\n\
         [listen]\nbinary = \"10.0.0.1:1\"\npeer = \"10.0.0.1:2\"\nresp = \"10.0.0.1:3\"\nresp_one_shard = \"{host}:4\"\n\
         [cluster]\nid = \"c\"\n\
         [[cluster.nodes]]\nid = 1\nbinary = \"one.example:1\"\npeer = \"10.0.0.1:2\"\nresp = \"[2001:db8::1]:33\"\n"
    );
    let mut client = Client::plain();
    client.node.registry.sentinel.configure(&Config::parse(&text, Path::new("test.toml")).unwrap());
    client.session = Session::new(port, client.session.row.clone(), &client.node);
    client
}

/// Lets the node observe itself. Returns the ports that it closes.
fn observe(client: &Client, seconds: u64, others: usize, obstacle: Option<&str>) -> BTreeSet<String> {
    let (registry, uptime) = (&client.node.registry, Duration::from_secs(seconds));
    let is_stopping = obstacle == Some("stopping");
    let obstacle = obstacle.map(str::to_owned);
    registry.vitals.observe(Observation { uptime, obstacle, is_stopping, ..Observation::default() });
    registry.sentinel.observe(uptime, others, &registry.vitals)
}

#[test]
fn node_names_the_address_at_which_clients_reach_the_port() {
    for (port, listen, expected) in [
        (Port::Plain, "10.0.0.1", ["2001:db8::1", "33"]),
        (Port::OneShard, "10.0.0.1", ["one.example", "4"]),
        (Port::OneShard, "0.0.0.0", ["one.example", "4"]),
        (Port::OneShard, "127.0.0.1", ["127.0.0.1", "4"]),
    ] {
        let mut client = on(port, listen);
        observe(&client, 1, 1, None);
        assert_eq!(client.reply(WHERE), Value::Array(expected.map(Value::bulk).into()));
    }
    assert!(on(Port::Cluster, "10.0.0.1").error(WHERE).contains("listen.resp"));
}

#[test]
fn node_names_itself_only_while_it_is_ready_and_only_under_its_name() {
    let mut client = on(Port::Plain, "10.0.0.1");
    assert_eq!(client.reply(WHERE), Value::NullArray, "before the first observation");
    observe(&client, 1, 1, None);
    let master = client.reply("SENTINEL MASTER mymaster");
    assert!(matches!(master, Value::Map(_)));
    assert_eq!(client.reply("SENTINEL MASTERS"), Value::Array(vec![master]));
    assert_eq!(client.reply("SENTINEL get-master-addr-by-name other"), Value::NullArray);
    assert!(client.error("SENTINEL REPLICAS other").starts_with("ERR No such master"));
    observe(&client, 2, 0, Some("no majority"));
    assert_eq!(client.reply(WHERE), Value::NullArray);
    assert_eq!(client.reply("SENTINEL MASTERS"), Value::Array(Vec::new()));
    assert!(client.error("SENTINEL MASTER mymaster").starts_with("CLUSTERDOWN"));
    assert_eq!(client.session.announcement(&client.node), None);
    assert!(matches!(client.reply("ROLE"), Value::Array(role) if role[0] == Value::bulk("master")));
    observe(&client, 5, 0, Some("no majority"));
    assert_eq!(client.error("ROLE"), "CLUSTERDOWN no majority");
}

#[test]
fn node_that_is_cut_off_closes_once_the_ports_on_which_it_named_itself() {
    for (asks, obstacle, closed) in
        [(true, "no majority", 1), (false, "no majority", 0), (true, "stopping", 0)]
    {
        let mut client = on(Port::Plain, "10.0.0.1");
        observe(&client, 1, 1, None);
        client.reply(if asks { WHERE } else { "PING" });
        let counts = [2, 5, 6].map(|seconds| {
            let count = observe(&client, seconds, 0, Some(obstacle)).len();
            client.reply(WHERE);
            count
        });
        assert_eq!(counts, [0, closed, 0], "{asks}, {obstacle}");
    }
}

#[test]
fn node_announces_itself_twice_after_a_loss_and_after_a_recovery() {
    let client = on(Port::Plain, "10.0.0.1");
    let story = [
        (1, 2, None, false),
        (2, 1, None, false),
        (3, 2, None, true),
        (5, 2, None, false),
        (6, 2, None, true),
        (9, 2, None, false),
        (10, 0, Some("no majority"), false),
        (11, 1, None, true),
        (13, 1, None, false),
        (14, 1, None, true),
        (20, 1, None, false),
    ];
    for (seconds, others, obstacle, announces) in story {
        let announcement = client.node.registry.sentinel.next_announcement();
        observe(&client, seconds, others, obstacle);
        assert_eq!(block_on(poll_once(announcement)).is_some(), announces, "after {seconds} s");
    }
}
