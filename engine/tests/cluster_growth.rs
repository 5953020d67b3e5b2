//! A cluster grows with its user: replicas, dead nodes and automatic splits, through the command line.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::client::probe;
use crate::harness::{Cluster, Load, LoadConfig, Settings, Topology, Wire, until, with_client};

const SOON: Duration = Duration::from_secs(90);

fn status(cluster: &Cluster) -> Value {
    cluster.run(0, "status --wait 60 --output json").json()
}

/// Runs `change` while the readiness of all nodes is probed.
fn while_ready(cluster: &Cluster, change: impl FnOnce()) {
    let nodes: Vec<SocketAddr> = cluster.nodes().iter().map(|node| node.http).collect();
    for node in &nodes {
        until("the node to be ready", SOON, || probe(*node, "/ready", 200));
    }
    let is_done = AtomicBool::new(false);
    let failed: Vec<String> = std::thread::scope(|scope| {
        let probes = scope.spawn(|| {
            let mut failed = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                failed.extend(nodes.iter().filter_map(|node| probe(*node, "/ready", 200).err()));
                std::thread::sleep(Duration::from_millis(100));
            }
            failed
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(change));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        probes.join().expect("the probes do not panic")
    });
    assert_eq!(failed, [""; 0]);
}

/// Returns the number of replicas of each shard, as soon as `ringkv status` is content.
fn members(cluster: &Cluster) -> Vec<usize> {
    let shards = status(cluster)["shards"].take();
    shards
        .as_array()
        .expect("a list")
        .iter()
        .map(|it| it["members"].as_array().expect("a list").len())
        .collect()
}

/// Adds nodes, and waits until each node has them in its map.
fn join(cluster: &mut Cluster, count: usize) {
    (0..count).for_each(|_| _ = cluster.join_node());
    for node in cluster.nodes() {
        until("the nodes to join", SOON, || {
            let (_, hello) = Wire::connect(node.binary, None).map_err(|error| format!("{error:?}"))?;
            (hello.map.nodes.len() == cluster.nodes().len()).then_some(()).ok_or(format!("{:?}", hello.map))
        });
    }
}

/// Sets the number of replicas, and checks the result.
fn set_replicas(cluster: &Cluster, count: usize, options: &str) {
    while_ready(cluster, || drop(cluster.run(0, &format!("admin replicas {count} {options}"))));
    assert_eq!(members(cluster), [count; 4]);
    until("all replicas to count", SOON, || match self::status(cluster)["survives_failures"] == count / 2 {
        true => Ok(()),
        false => Err("the cluster survives another number of failures".to_owned()),
    });
}

fn assert_nothing_lost(cluster: &Cluster, load: Load) {
    assert_eq!(load.unexpected_errors(), [""; 0]);
    let result = load.finish();
    assert!(result.written.len() > 100, "{} keys", result.written.len());
    result.check(cluster.endpoints());
}

fn start_load(cluster: &Cluster) -> Load {
    let config = LoadConfig { workers: 4, pause: Duration::from_millis(20), ..LoadConfig::default() };
    let load = Load::start(cluster.endpoints(), config);
    load.wait_for_operations(200, SOON);
    load
}

#[test]
fn one_replica_becomes_three_five_and_three_under_load() {
    let mut cluster = Cluster::start(Settings { nodes: 1, shards: 3, ..Settings::steady() });
    let load = start_load(&cluster);
    let text = cluster.run(0, "status --wait 60").all();
    assert!(text.contains("survives no node failure") && text.contains("add two nodes"), "{text}");
    cluster.run(1, "admin replicas 3").has("only 1 answer");

    join(&mut cluster, 2);
    assert_eq!(members(&cluster), [3; 4]);

    join(&mut cluster, 2);
    set_replicas(&cluster, 5, "--wait");
    cluster.run(1, "admin replicas 3").has("--yes");
    set_replicas(&cluster, 3, "--wait --yes");
    assert_eq!(load.failed(), [""; 0]);

    // The founder loses its disk.
    let others = cluster.endpoints().split_off(1);
    cluster.node_mut(1).kill();
    cluster.node_mut(1).wipe();
    cluster.node_mut(1).start_joining(&others);
    until("the founder to be ready", SOON, || probe(cluster.node(1).http, "/ready", 200));
    assert_nothing_lost(&cluster, load);
}

#[test]
fn dead_node_is_removed_and_large_shard_is_split() {
    let settings = Settings { nodes: 4, replicas: 3, shards: 1, cores: 2, ..Settings::default() };
    let mut cluster = Cluster::start(settings);
    let topology = Topology::at(cluster.endpoints());
    let map = || topology.account()?.map.ok_or_else(|| "no map".to_owned());
    cluster.run(1, "admin set split-bytes 3").has("needs a unit");
    for setting in ["remove-after 10s", "split-interval 2s", "split-bytes 3MiB"] {
        cluster.run(0, &format!("admin set {setting}"));
    }
    cluster.run(0, "admin settings").has("split-bytes     3MiB");
    assert!(!cluster.run(0, "user list").all().contains("split"));
    with_client(cluster.endpoints(), async |client| {
        for number in 0..128 {
            client.put(format!("large-{number}"), vec![7; 32 << 10]).await.expect("the cluster takes writes");
        }
    });
    let load = start_load(&cluster);
    until("the shard to be split", SOON, || match map()?.shards.len() {
        2 => Err("there is one shard".to_owned()),
        _ => Ok(()),
    });

    let dead = until("the map", SOON, map).shards[1].plan.placed[0];
    cluster.node_mut(dead).kill();
    until("the node to be removed", SOON, || {
        map()?.node(dead).map_or(Ok(()), |node| Err(format!("{node:?}")))
    });
    assert_eq!(status(&cluster)["survives_failures"], 1);
    assert_eq!(until("the map", SOON, map).shards.len(), 3, "the halves are below the limit");
    assert_nothing_lost(&cluster, load);
}

#[test]
fn last_node_keeps_its_data_and_its_join_option() {
    let mut cluster = Cluster::start(Settings::single(1));
    cluster.run(0, "set key value");
    let (founder, last) = (cluster.endpoints(), cluster.join_node());
    until("the node to join", SOON, || probe(cluster.node(last).http, "/ready", 200));
    assert_eq!(members(&cluster), [2; 2]);
    cluster.run(1, "admin leave 1").has("add --yes");
    cluster.run(0, "admin leave 1 --yes");
    cluster.run(1, &format!("admin leave {last} --yes")).has("add another node first");
    cluster.node_mut(1).kill();
    cluster.node_mut(last).kill();
    cluster.node_mut(last).start_joining(&founder);
    until("the last node to be ready", SOON, || probe(cluster.node(last).http, "/ready", 200));
    assert_eq!(cluster.run(0, "get key").all().trim(), "value");
    assert_eq!(cluster.node(last).wait_to_say("ignoring --join", 1), 1);
}

#[test]
fn grown_cluster_survives_the_loss_of_a_disk() {
    let mut cluster = Cluster::start(Settings::single(6));
    with_client(cluster.endpoints(), async |client| {
        for number in 0..600 {
            client.put(format!("key-{number}"), "value").await.expect("the cluster takes writes");
        }
    });
    join(&mut cluster, 2);
    cluster.run(0, "status --wait 90");
    cluster.node_mut(3).kill();
    cluster.node_mut(3).wipe();
    with_client(cluster.endpoints()[..2].to_vec(), async |client| {
        for number in 0..600 {
            let found = client.get(format!("key-{number}")).await.expect("two of three replicas serve");
            assert!(found.is_some(), "key {number}");
        }
    });
}

#[test]
fn chosen_number_of_replicas_stays_when_nodes_join() {
    for replicas in [0, 1] {
        let mut cluster = Cluster::start(Settings { replicas, ..Settings::single(1) });
        cluster.run(0, "set key value");
        if replicas == 0 {
            cluster.run(0, "admin replicas 1");
        }
        join(&mut cluster, 1);
        assert!(cluster.map().shards.iter().all(|shard| shard.plan.copies == 1), "{:?}", cluster.map());
    }
}
