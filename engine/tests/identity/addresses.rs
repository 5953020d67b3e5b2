//! Another cluster, or the same one as it was before a recovery, answers at an address that clients and gateways know.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use engine_node::data_dir::map_file;
use net::blocking::Client;
use net::resp::Value;
use net::{ClientConfig, ClientError};

use crate::harness::{Cluster, Redis, SOON, Settings, Topology, move_to, until};

pub(super) fn client_of(cluster: &Cluster, node: u64) -> Client {
    let endpoints = vec![cluster.node(node).binary.to_string()];
    until("the node to answer", SOON, || {
        let config =
            ClientConfig { request_timeout: Duration::from_secs(3), ..ClientConfig::new(endpoints.clone()) };
        Client::connect(config).map_err(|error| error.to_string())
    })
}

pub(super) fn put(client: &Client, key: &'static str) {
    until("a write", SOON, || client.put(key, "v").map_err(|error| error.to_string()));
}

pub(super) fn has(client: &Client, key: &'static str) -> bool {
    until("a read", SOON, || client.get(key).map_err(|error| error.to_string())).is_some()
}

/// Makes these nodes the voters of the meta shard and of shard 1.
pub(super) fn place_all(topology: &Topology, nodes: &[u64]) {
    let nodes = BTreeSet::from_iter(nodes.iter().copied());
    for shard in 0..=1 {
        // A node that has just joined may not have been heard yet.
        until("the move", SOON, || topology.ask(move_to(shard, &nodes)).map_err(|error| error.to_string()));
        topology.groups().wait_for_voters(shard, &nodes, SOON);
    }
}

/// Node 1 founds a cluster alone, and nodes 2 and 3 join it. All three hold every shard, and node 1 leads.
pub(super) fn grow_from_one_node() -> Cluster {
    grow(Cluster::start(Settings::single(1)))
}

pub(super) fn grow(mut cluster: Cluster) -> Cluster {
    let topology = Topology::at(cluster.endpoints());
    for _ in 0..2 {
        let node = cluster.join_node();
        drop(client_of(&cluster, node));
    }
    place_all(&topology, &[1, 2, 3]);
    until("node 1 to lead", SOON, || {
        let leaders = cluster.leaders()?;
        leaders.values().all(|leader| *leader == 1).then_some(()).ok_or(format!("{leaders:?}"))
    });
    cluster
}

#[test]
fn a_node_that_founds_a_new_cluster_gets_no_requests_of_the_old_one() {
    let mut cluster = grow_from_one_node();
    let (mut redis, client) = (Redis::connect(cluster.node(3).resp), client_of(&cluster, 3));
    assert_eq!(redis.insist("SET k v"), Value::OK);
    assert!(has(&client, "k"));

    cluster.node_mut(1).kill();
    cluster.node_mut(1).wipe();
    // Node 3 must forward its requests, whichever node the election would choose.
    Topology::at(vec![cluster.node(2).binary.to_string()]).groups().wait(
        "node 2 to lead",
        1,
        SOON,
        |shard| {
            let leads = shard.node == 2;
            if !leads {
                let _ = client_of(&cluster, 2).transfer_leader(1, Some(2));
            }
            leads.then_some(())
        },
    );
    // A cluster of the same name would be claimed, and stop.
    cluster.node(1).edit_config("\"tested\"", "\"another\"");
    cluster.node_mut(1).founds = true;
    cluster.node_mut(1).start();
    let foreign = client_of(&cluster, 1);
    assert!(!has(&foreign, "k"), "node 1 has founded a new cluster");

    assert_eq!(redis.insist("GET k"), Value::bulk("v"));
    assert!(has(&client, "k"));
    assert_eq!(redis.insist("SET by-gateway v"), Value::OK);
    put(&client, "by-client");
    let own = client_of(&cluster, 2);
    for key in ["by-gateway", "by-client"] {
        assert!(has(&own, key) && !has(&foreign, key), "{key}");
    }
}

#[test]
fn clients_follow_a_recovery_and_never_write_to_the_former_data() {
    let mut cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    let early = client_of(&cluster, 3);
    put(&early, "before");
    cluster.wait_until_all_caught_up(SOON);
    cluster.kill_all();
    cluster.node(3).run(0, "recover --yes");
    cluster.node_mut(3).start();
    put(&early, "after");

    // The other two return with their old disks, and are a majority of the former cluster.
    let late = client_of(&cluster, 3);
    cluster.node_mut(3).kill();
    (1..=2).for_each(|node| cluster.node_mut(node).start());
    let former = client_of(&cluster, 1);
    put(&former, "elsewhere");
    for client in [&early, &late] {
        let written = client.put("lost", "v");
        assert!(
            matches!(written, Err(ClientError::TimedOut { .. } | ClientError::Indeterminate { .. })),
            "{written:?}"
        );
    }
    assert!(!has(&former, "lost") && !has(&former, "after"));
    cluster.node_mut(3).start();
    assert!(has(&late, "after") && has(&early, "before") && !has(&early, "elsewhere"));
    for node in 1..=2 {
        assert_eq!(cluster.node_mut(node).wait_exit(SOON).code(), Some(3), "it is superseded");
    }
}

#[test]
fn nodes_that_joined_an_earlier_release_learn_the_founders() {
    let mut cluster = grow_from_one_node();
    let path = cluster.node(3).data_dir().join("IDENTITY");
    let founders = || {
        let text = fs::read_to_string(&path).expect("the node has an identity");
        text.split_once("[founders]").map(|(_, founders)| founders.trim().to_owned()).unwrap_or_default()
    };
    let learned = || Some(founders()).filter(|founders| !founders.is_empty()).ok_or_else(String::new);
    let known = until("node 3 to save the founders", SOON, learned);
    // Earlier releases record no founders on a node that joins.
    cluster.node_mut(3).kill();
    fs::write(&path, fs::read_to_string(&path).unwrap().replace(&known, "")).unwrap();
    assert_eq!(founders(), "");
    cluster.node_mut(3).start();
    put(&client_of(&cluster, 3), "k");
    assert_eq!(until("node 3 to save the founders again", SOON, learned), known);
}

#[test]
fn a_map_for_clients_lists_replicas_of_every_shard() {
    let mut cluster = Cluster::start(Settings { nodes: 2, shards: 1, replicas: 1, ..Settings::default() });
    cluster.kill_all();
    // Earlier releases saved such a map on a node whose learner was still empty.
    let dir = cluster.node(1).data_dir();
    let mut saved = map_file::read(&dir).unwrap().expect("a saved map");
    saved.shards.iter_mut().for_each(|shard| shard.replicas.clear());
    map_file::write(&dir, &saved).unwrap();
    cluster.node_mut(1).start();
    for shard in client_of(&cluster, 1).cluster_map().shards {
        assert!(!shard.replicas.is_empty(), "a released client would wait for ever: {shard:?}");
    }
}
