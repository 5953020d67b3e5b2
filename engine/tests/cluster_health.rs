//! Probes and commands tell whether a node can do its part, and when the next one may stop.

use std::time::Duration;

use net::ClientConfig;
use net::blocking::Client;
use net::protocol::MemberRole;
use net::resp::Value;

use crate::client::{Response, probe};
use crate::harness::{Cluster, Redis, SOON, Settings, Signal, key_in, until};

#[track_caller]
fn wait_for(cluster: &Cluster, node: u64, target: &str, status: u16) -> Response {
    until(target, SOON, || probe(cluster.node(node).http, target, status))
}

fn assert_all_shards_take_writes(cluster: &Cluster, client: &Client) {
    for shard in 1..=cluster.settings.shards {
        client.put(key_in(&client.cluster_map(), shard, "k"), "value").expect("the shard has a majority");
    }
}

#[test]
fn an_emptied_node_is_green_only_when_it_votes() {
    let mut cluster = Cluster::start(Settings { cores: 2, ..Settings::default() });
    let client = Client::connect(ClientConfig::new(cluster.endpoints())).expect("a cluster");
    let voters = || -> Vec<u64> {
        let members = (0..=4).flat_map(|shard| client.describe_shard(shard).expect("a leader").members);
        members.filter(|it| it.node == 3 && it.role != MemberRole::Learner).map(|it| it.raft_id).collect()
    };
    for asks_probe in [true, false] {
        let lost = voters();
        cluster.node_mut(3).restart_wiped();
        if asks_probe {
            wait_for(&cluster, 3, "/ready", 200);
        } else {
            until("the status to be good", SOON, || match cluster.try_run("status").outcome() {
                (Some(0), _) => Ok(()),
                (_, output) => Err(output),
            });
        }
        let new = voters().into_iter().filter(|id| !lost.contains(id)).count();
        assert_eq!(new, 5, "new voters on node 3; asks the probe: {asks_probe}");
        wait_for(&cluster, 2, "/can-stop", 200);
    }
    cluster.node_mut(2).kill();
    assert_all_shards_take_writes(&cluster, &client);
}

#[test]
fn a_node_may_stop_only_while_the_others_are_a_majority() {
    let mut cluster = Cluster::start(Settings::default());
    let client = Client::connect(ClientConfig::new(cluster.endpoints())).expect("a cluster");
    assert_eq!(
        cluster.try_run("status --can-stop 3 --wait 60").outcome(),
        (Some(0), "node 3 may stop\n".to_owned())
    );
    cluster.node_mut(3).stop(SOON);
    assert_all_shards_take_writes(&cluster, &client);
    let (code, output) = cluster.try_run("status --can-stop 2").outcome();
    let expected = "shard 1 would keep only 1 of 3 voters; down or not caught up: node 3";
    assert!(code == Some(1) && output.contains(expected), "{output}");
    let refused = probe(cluster.node(2).http, "/can-stop", 503).expect("an answer");
    assert!(refused.json()["obstacles"][1] == expected, "{}", refused.json());
    assert!(cluster.try_run("status --can-stop 9").outcome().1.contains("has no node 9"));

    cluster.node_mut(3).start();
    assert_eq!(cluster.try_run("status --wait 60").outcome().0, Some(0));
    wait_for(&cluster, 2, "/can-stop", 200);
    cluster.node_mut(2).kill();
    assert_all_shards_take_writes(&cluster, &client);
}

#[test]
fn a_node_is_not_ready_while_logs_are_replayed() {
    let mut cluster = Cluster::start(Settings { cores: 2, ..Settings::default() });
    let mut redis = Redis::connect(cluster.node(1).resp);
    for batch in 0..30 {
        let pairs: Vec<String> = (0..1000).map(|number| format!("key-{batch}-{number} value")).collect();
        assert_eq!(redis.ask(&format!("MSET {}", pairs.join(" "))), Value::OK);
    }
    assert_eq!(redis.ask("FLUSHALL"), Value::OK);
    let before = cluster.node(1).status().expect("a status");
    cluster.kill_all();
    cluster.start_all();
    wait_for(&cluster, 1, "/ready", 200);
    for (node, status) in cluster.statuses() {
        for replica in status.shards().filter(|replica| node == 1 || replica.role == "leader") {
            let committed = before.shard(replica.shard).expect("a replica").committed;
            assert!(replica.applied >= committed, "node {node} has not applied {committed}: {replica:?}");
        }
    }
}

#[test]
fn a_write_does_not_wait_for_the_connection_to_a_frozen_leader() {
    let cluster = Cluster::start(Settings::default());
    // The write fails if it waits until the connection times out.
    let (request_timeout, timeout) = (Duration::from_secs(11), Duration::from_secs(12));
    let config = ClientConfig::new(cluster.endpoints());
    let config =
        ClientConfig { request_timeout, silence_timeout: timeout, connect_timeout: timeout, ..config };
    let client = Client::connect(config).expect("a cluster");
    let key = key_in(&client.cluster_map(), 1, "k");
    client.put(key.clone(), "first").expect("a leader");
    let leader = cluster.wait_until_all_shards_have_leaders()[&1];
    cluster.node(leader).signal(Signal::Stop);
    client.put(key, "second").expect("the new leader takes the write");
}
