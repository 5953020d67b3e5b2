//! Client tracking on real nodes, and the settings and hints that Redis applications meet first.

use std::net::SocketAddr;

use net::resp::Value;

use crate::harness::{Cluster, Redis, SOON, Settings};

pub(crate) fn start(nodes: u64) -> Cluster {
    let cluster = Cluster::start(Settings {
        nodes,
        cores: 2,
        shards: 3,
        one_shard: true,
        request_timeout_ms: 15_000,
        ..Settings::steady()
    });
    cluster.wait_for_preferred_leaders();
    cluster
}

pub(crate) fn tracking(address: SocketAddr, options: &str) -> Redis {
    let mut client = Redis::connect(address);
    client.ask("HELLO 3");
    client.ask_until(format!("CLIENT TRACKING ON {options}").trim_end(), SOON, |it| {
        matches!(it, Value::Simple(_))
    });
    client
}

fn invalidation(key: Option<&'static str>) -> Option<Value> {
    let keys = key.map_or(Value::Null, |key| Value::Array(vec![Value::bulk(key)]));
    Some(Value::Push(vec![Value::bulk("invalidate"), keys]))
}

#[test]
fn write_through_any_node_expiry_and_flush_invalidate_on_all_ports() {
    let cluster = start(3);
    let leader = cluster.node(cluster.wait_for_preferred_leaders()[&1]);
    let other = cluster.node(leader.id % 3 + 1);
    // The slot of this tag is in the first shard.
    for (own, writing) in [
        (leader.resp, other.resp),
        (leader.resp_cluster, other.resp),
        (other.resp_one_shard, leader.resp_one_shard),
    ] {
        let (mut client, mut writer) = (tracking(own, ""), Redis::connect(writing));
        client.ask_all(&["GET {b}key", "HGET {b}hash field"]);
        writer.ask_all(&["SET {b}unread 1", "SET {b}key 1"]);
        assert_eq!(client.read(), invalidation(Some("{b}key")));
        // A key has one invalidation for each read.
        writer.ask_all(&["SET {b}key 2 PX 1500", "HSET {b}hash field 1"]);
        assert_eq!(client.read(), invalidation(Some("{b}hash")));
        assert_eq!(client.ask("GET {b}key"), Value::bulk("2"));
        assert_eq!(client.read(), invalidation(Some("{b}key")));
        client.ask("EXISTS {b}hash");
        writer.ask("FLUSHALL");
        assert_eq!(client.read(), invalidation(Some("{b}hash")));
    }
}

#[test]
fn options_select_the_keys_and_the_receiver() {
    let cluster = start(1);
    for port in [cluster.node(1).resp_one_shard, cluster.node(1).resp] {
        let mut writer = Redis::connect(port);
        let mut check = |options: &str, commands: &[&str]| {
            let mut client = tracking(port, options);
            client.ask_all(commands);
            writer.ask_all(&["SET {t}no 1", "SET {t}yes 1"]);
            assert_eq!(client.read(), invalidation(Some("{t}yes")), "{options}");
        };
        check(
            "OPTIN",
            &["GET {t}no", "CLIENT CACHING YES", "MULTI", "PTTL {t}yes", "GET {t}yes", "EXEC", "GET {t}no"],
        );
        check("OPTOUT", &["CLIENT CACHING NO", "GET {t}no", "GET {t}yes"]);
        check("BCAST PREFIX {t}y PREFIX own", &[]);
        check("BCAST PREFIX {t}y PREFIX own NOLOOP", &["SET own 1", "INCR own", "DEL own", "RPUSH own2 a"]);
        check("NOLOOP", &["MGET {t}yes {t}own", "SET {t}own 1"]);

        let mut receiver = Redis::connect(port);
        let Value::Integer(id) = receiver.ask("CLIENT ID") else { panic!("an id") };
        receiver.ask("SUBSCRIBE __redis__:invalidate");
        let mut client = tracking(port, &format!("REDIRECT {id}"));
        client.ask_all(&["GET a", "GET b"]);
        writer.ask("SET a 1");
        let message = [
            Value::bulk("message"),
            Value::bulk("__redis__:invalidate"),
            Value::Array(vec![Value::bulk("a")]),
        ];
        assert_eq!(receiver.read(), Some(Value::Array(message.into())));
        writer.ask_all(&[&format!("CLIENT KILL ID {id}"), "SET b 1"]);
        assert_eq!(
            client.read(),
            Some(Value::Push(vec![Value::bulk("tracking-redir-broken"), Value::Integer(id)]))
        );
    }
}

#[test]
fn no_reply_outlives_its_invalidation() {
    let cluster = start(3);
    let mut client = tracking(cluster.node(1).resp_one_shard, "");
    let mut writer = Redis::connect(cluster.node(2).resp_one_shard);
    for round in 1..=200 {
        writer.send(&["INCR n"]);
        client.send(&["GET n"]);
        let (mut cached, mut is_answered) = (None, false);
        while !is_answered || cached.as_ref().is_some_and(|value| *value != Value::bulk(round.to_string())) {
            cached = client.read().filter(|value| !matches!(value, Value::Push(_)));
            is_answered |= cached.is_some();
        }
        assert_eq!(writer.read(), Some(Value::Integer(round)));
    }
}

#[test]
fn idle_connections_are_closed_unless_they_wait() {
    let cluster = start(1);
    let [mut idle, mut blocked, mut subscriber, mut operator] =
        [(); 4].map(|()| tracking(cluster.node(1).resp, ""));
    blocked.send(&["BLPOP jobs 0"]);
    subscriber.ask("SUBSCRIBE news");
    assert_eq!(operator.ask("CONFIG SET timeout 1"), Value::OK);
    assert_eq!((idle.read(), operator.read()), (None, None));
    let replies = Redis::connect(cluster.node(1).resp).ask_all(&[
        "RPUSH jobs a",
        "PUBLISH news b",
        "CONFIG GET timeout",
    ]);
    assert_eq!(
        replies[1..],
        [Value::Integer(1), Value::Array(vec![Value::bulk("timeout"), Value::bulk("1")])]
    );
    assert!(matches!(blocked.read(), Some(Value::Array(_))));
}

#[test]
fn wrong_port_shows_in_the_log_and_the_status() {
    let cluster = start(1);
    let node = cluster.node(1);
    node.wait_to_say(&format!("redis://{} is for Redis clients", node.resp_one_shard), 1);
    tracking(node.resp, "").ask_all(&["RENAME a b"; 3]);
    node.wait_to_say("keep failing with CROSSSLOT", 1);
    let said = cluster.try_run("status").out;
    assert!(
        said.contains("3 Redis commands with CROSSSLOT") && said.contains("listen.resp_one_shard"),
        "{said}"
    );
}

#[test]
fn script_without_keys_uses_one_slot_on_the_cluster_port() {
    let cluster = start(1);
    let mut client = tracking(cluster.node(1).resp_cluster, "");
    assert_eq!(client.ask("EVAL return(redis.call('incr','a')) 0"), Value::Integer(1));
    let both = client.ask("EVAL redis.call('incr','a');redis.call('incr','b') 0");
    assert!(matches!(&both, Value::Error(text) if text.contains("had no effect")), "{both:?}");
    assert_eq!(client.ask("GET a"), Value::bulk("1"));
}
