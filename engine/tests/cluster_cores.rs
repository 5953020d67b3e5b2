//! Every core leads shards, which do not wait for each other, and a node's number of cores changes at a restart.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::thread;

use engine_node::config::Config;
use serde_json::Value;

use crate::harness::{
    Cluster, Load, LoadConfig, Node, RINGKV, Redis, SOON, Said, Settings, Wire, assert_kept, until,
    write_kept,
};

/// Runs `ringkv`. Returns its output, or all that it printed if it fails.
fn ringkv(arguments: &str) -> Result<String, String> {
    let said = Said::run(Command::new(RINGKV).args(arguments.split_whitespace()));
    if said.code == Some(0) { Ok(said.out) } else { Err(format!("ringkv {arguments}: {}", said.all())) }
}

/// Returns the number of shards that each core of each node leads, according to `ringkv status`.
fn leads_per_core(endpoint: SocketAddr) -> Result<Vec<Vec<u64>>, String> {
    let text = ringkv(&format!("status --output json --endpoints {endpoint}"))?;
    let status: Value = serde_json::from_str(&text).expect("one JSON document");
    let nodes = status["nodes"].as_array().expect("a list of nodes").iter();
    Ok(nodes.map(|node| serde_json::from_value(node["leads_per_core"].clone()).expect("numbers")).collect())
}

#[test]
fn every_core_of_a_new_cluster_leads() {
    let cluster = Cluster::start(Settings { cores: 3, shards: 9, ..Settings::default() });
    let endpoint = cluster.node(1).binary;
    until("each core to lead one shard", SOON, || {
        let leads = leads_per_core(endpoint)?;
        let table = ringkv(&format!("status --endpoints {endpoint}"))?;
        let shown = table.lines().filter(|line| line.ends_with("  1 1 1")).count();
        if leads == [[1; 3]; 3] && shown == 3 { Ok(()) } else { Err(format!("{leads:?}\n{table}")) }
    });
}

/// Waits until the map and the cores of the nodes show these numbers.
fn wait_for_cores(cluster: &Cluster, wanted: &[u32]) {
    until("the cluster to know the cores", SOON, || {
        let mapped = Vec::from_iter(cluster.map().nodes.iter().map(|node| node.cores));
        let running = Vec::from_iter(cluster.statuses().values().map(|status| status.cores.len() as u32));
        if mapped == wanted && running == wanted { Ok(()) } else { Err(format!("{mapped:?}, {running:?}")) }
    });
}

#[test]
fn cores_change_at_restarts_under_load() {
    let mut cluster = Cluster::prepare(Settings { shards: 6, compression: None, ..Settings::default() });
    // The founders need not know the cores of each other.
    cluster.node(2).set_cores(2);
    cluster = Cluster::start_prepared(cluster);
    wait_for_cores(&cluster, &[1, 2, 1]);
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_for_operations(200, SOON);

    assert!(cluster.node_mut(1).stop(SOON).success());
    cluster.node(1).set_cores(4);
    cluster.node_mut(1).start();
    cluster.node(1).wait_to_say("the node is serving", 2);
    wait_for_cores(&cluster, &[4, 2, 1]);
    load.wait_for_operations(200, SOON);

    cluster.kill_all();
    [(1, 2), (2, 1), (3, 3)].into_iter().for_each(|(id, cores)| cluster.node(id).set_cores(cores));
    cluster.start_until_led();
    wait_for_cores(&cluster, &[2, 1, 3]);
    load.wait_until_writes_flow(load.now(), SOON);
    load.finish().check(cluster.endpoints());
    cluster.wait_until_all_caught_up(SOON);
    assert!(!cluster.node(1).data_dir().join("core-2").exists());
    for node in cluster.nodes() {
        let complaints =
            ["refused invalid messages", "has left the cluster", "not in this node's cluster map"];
        assert_eq!(complaints.map(|it| node.says(it)), [0; 3]);
    }
}

#[test]
fn shard_serves_on_new_cores_while_the_meta_shard_has_no_majority() {
    let mut cluster = Cluster::start(Settings { shards: 1, ..Settings::default() });
    cluster.run(0, "admin move 0 3 --yes --wait");
    let written = write_kept(cluster.endpoints(), 0..10);
    cluster.kill_all();
    for id in [1, 2] {
        cluster.node(id).set_cores(1 + id);
        cluster.node_mut(id).start();
    }
    until("shard 1 to have a leader", SOON, || {
        let leads =
            |node: &Node| node.status().is_ok_and(|it| it.shard(1).is_some_and(|it| it.role == "leader"));
        cluster.nodes()[..2].iter().any(leads).then_some(()).ok_or_else(String::new)
    });
    assert_kept(cluster.endpoints()[..2].to_vec(), written);
    assert!(cluster.nodes()[..2].iter().all(|node| node.says("regrouped the replicas") == 1));
}

#[test]
fn only_node_regroups_or_says_why_not() {
    for engine in ["rocksdb", "memory"] {
        let mut cluster = Cluster::start(Settings { engine, compression: None, ..Settings::single(6) });
        let mut written = Vec::new();
        let mut restart = |cluster: &mut Cluster, cores: &str, expected: u32| {
            let first = written.len() as u64;
            written.extend(write_kept(cluster.endpoints(), first..first + 100));
            cluster.kill_all();
            cluster.node(1).set_cores(cores);
            cluster.start_until_led();
            wait_for_cores(cluster, &[expected]);
            assert_kept(cluster.endpoints(), written.clone());
            cluster.node(1).metric("ringkv_disk_reserve_bytes").unwrap()
        };
        let reserve = restart(&mut cluster, "4", 4);
        let note = cluster.node(1).data_dir().join("core-3/note");
        fs::write(&note, "of an operator").unwrap();
        assert_eq!(restart(&mut cluster, "2", 4), reserve);
        assert_eq!(cluster.node(1).says("keeps its 4 core(s) instead of 2"), 1);
        fs::remove_file(note).unwrap();
        assert!(restart(&mut cluster, "2", 2) < reserve, "the reserve of the disk follows the cores");
        // The map of a client may be older than the change.
        assert_eq!(Wire::connect(cluster.node(1).binary, Some(3)).unwrap().1.core, 1);
        cluster.node(1).set_cores("\"auto\"");
        let mut config = Config::load(&cluster.node(1).config_path()).unwrap();
        engine_node::host::cores::follow(&mut config);
        restart(&mut cluster, "\"auto\"", config.cores());
    }
}

#[test]
fn node_keeps_its_cores_until_the_cluster_is_upgraded() {
    let mut cluster = Cluster::start(Settings { level_max: Some(8), ..Settings::single(2) });
    cluster.kill_all();
    cluster.node(1).set_cores(2);
    cluster.start_until_led();
    wait_for_cores(&cluster, &[1]);
    assert_eq!(cluster.node(1).says("keeps its 1 core(s) instead of 2"), 1);
    drop(cluster);

    let mut founders = Cluster::prepare(Settings { level_max: Some(8), ..Settings::default() });
    founders.node(1).set_cores(2);
    founders.start_all();
    founders.node(1).wait_to_say("cannot tell the others its cores", 1);
}

#[test]
fn long_command_delays_only_its_shard() {
    use net::resp::Value::Integer;
    const MEMBERS: i64 = 200_000;
    let settings = Settings { cores: 1, request_timeout_ms: 60_000, ..Settings::single(2) };
    let cluster = Cluster::start(settings);
    // The tags `a` and `b` belong to different shards.
    let [mut long, mut short] = [(); 2].map(|()| Redis::connect(cluster.node(1).resp));
    for first in (0..MEMBERS).step_by(2_000) {
        let members: String = (first..first + 2_000).map(|it| format!(" {it} member-{it}")).collect();
        assert!(matches!(long.ask(&format!("ZADD {{a}}all{members}")), Integer(_)));
    }
    long.stream.set_read_timeout(Some(SOON)).expect("a socket");
    let overtakes = |round: u32| {
        long.send(&["ZUNIONSTORE {a}copy 1 {a}all"]);
        thread::scope(|scope| {
            let stored = scope.spawn(|| long.read());
            // The long command has begun after the first few. It is thousands of times as much work as all of these.
            for count in 1..=10 {
                assert_eq!(short.ask(&format!("INCR {{b}}{round}")), Integer(count));
                assert_eq!(short.ask(&format!("STRLEN {{b}}{round}")), Integer(1 + count / 10));
            }
            let is_running = !stored.is_finished();
            assert_eq!(stored.join().expect("a reply"), Some(Integer(MEMBERS)));
            is_running
        })
    };
    // On a busy disk, ten syncs may outlast the long command. A shard that waits for it loses every round.
    assert!((0..30).any(overtakes), "the other shard has waited for the long command");
}
