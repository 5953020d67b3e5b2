//! Rolling upgrades: nodes of two versions work in one cluster under load, and the feature level holds back what the
//! older ones do not know.
//!
//! One binary plays both versions: `cluster.level_max` makes it behave like a version of an earlier feature level. To
//! test with the binary of an earlier version instead, set `RINGKV_OLD_BIN` to its path, as `tools/test --full` does.

use std::path::PathBuf;
use std::time::Duration;

use engine_node::cluster::level::{FLOOR, Level, NEWEST};
use net::peer::PeerHello;
use net::protocol::ClusterOp;
use net::resp::Value;

use crate::harness::{
    Cluster, FakePeer, Load, LoadConfig, Redis, Settings, Signal, Topology, TransactionLoad, Wire, read_back,
    until,
};

const SHARDS: u32 = 4;
const SOON: Duration = Duration::from_secs(30);
/// Acknowledged operations in each state of the cluster.
const OPERATIONS: u64 = 500;

/// A version of RingKV.
#[derive(Clone)]
struct Version {
    /// Its binary; `None` for that of this build.
    binary: Option<PathBuf>,
    /// Its highest feature level; `None` for that of the binary.
    level_max: Option<u16>,
}

/// A cluster under load.
struct Upgrade {
    cluster: Cluster,
    load: Load,
    transactions: TransactionLoad,
    counter: i64,
}

impl Upgrade {
    fn begin(version: &Version) -> Upgrade {
        let mut cluster = Cluster::prepare(Settings { shards: SHARDS, ..Settings::default() });
        for id in 1..=3 {
            configure(&mut cluster, id, version);
        }
        cluster.start_all();
        cluster.wait_until_all_shards_have_leaders();
        let load = Load::start(cluster.endpoints(), LoadConfig::default());
        load.wait_until_writes_flow(load.now(), SOON);
        let ports = Vec::from_iter(cluster.nodes().iter().map(|node| node.resp));
        Upgrade { cluster, load, transactions: TransactionLoad::start(&ports, 3), counter: 0 }
    }

    /// Restarts a node with another version, in an orderly way as an operator would.
    fn restart(&mut self, id: u64, version: &Version) {
        assert!(self.cluster.node_mut(id).is_running(), "node {id} has ended by itself");
        self.cluster.node(id).signal(Signal::Terminate);
        self.cluster.node_mut(id).wait_exit(SOON);
        configure(&mut self.cluster, id, version);
        self.cluster.node_mut(id).start();
        self.cluster.wait_until_caught_up(id, SOON);
        self.load.wait_for_operations(OPERATIONS, SOON);
    }

    /// Checks by how much INCR increases a value, on every node.
    fn increments_by(&mut self, step: i64) {
        for node in self.cluster.nodes() {
            let mut redis = Redis::connect(node.resp);
            let reply = until("INCR to succeed", SOON, || match redis.ask("INCR counter") {
                Value::Integer(sum) => Ok(sum),
                other => Err(format!("{other:?}")),
            });
            self.counter += step;
            assert_eq!(reply, self.counter, "INCR through node {}", node.id);
        }
    }

    /// Splits a shard, which writes entries of several kinds into the logs.
    fn split_a_shard(&self) {
        let topology = Topology::at(self.cluster.endpoints());
        let before = self.cluster.map().shards.len();
        until("the split to begin", SOON, || {
            let split = ClusterOp::Split { shard: 1, at: None, dry_run: false };
            topology.ask(split).map(drop).map_err(|error| error.to_string())
        });
        until("the split to end", SOON, || match self.cluster.map().shards.len() {
            count if count > before => Ok(()),
            count => Err(format!("there are {count} shards")),
        });
    }

    /// Waits until all nodes know a feature level: each leader uses that of its own map.
    fn wait_for_level(&self, level: u16) {
        for node in self.cluster.nodes() {
            until("the feature level to rise", SOON, || {
                let (_, hello) = Wire::connect(node.binary, None).map_err(|error| error.to_string())?;
                match hello.map.level.0 {
                    found if found == level => Ok(()),
                    found => Err(format!("it is {found} instead of {level} on node {}", node.id)),
                }
            });
        }
    }

    /// Waits until the replicas of every shard were compared, and checks that they are equal.
    fn replicas_are_equal(&self) {
        let compared = || {
            let statuses = self.cluster.statuses();
            let cores = statuses.values().flat_map(|status| &status.cores);
            cores.fold((0, 0), |(compared, differ), core| {
                let counters = &core.counters;
                (compared + counters.digests_compared, differ + counters.digest_differences)
            })
        };
        let (before, _) = compared();
        until("all shards to be compared", 2 * SOON, || match compared() {
            (now, 0) if now >= before + 2 * u64::from(SHARDS) => Ok(()),
            (now, 0) => Err(format!("{} of {} parts", now - before, 2 * SHARDS)),
            (_, differ) => panic!("{differ} parts of shards differ between replicas"),
        });
    }

    /// Checks that no acknowledged write is lost, no read was stale, and no transaction was torn.
    fn end(self) -> Cluster {
        self.transactions.wait_for_transfers(50);
        self.transactions.finish(&self.cluster);
        let result = self.load.finish();
        println!("{} operations", result.history.count(|_| true));
        let lost = read_back(self.cluster.endpoints(), result.written);
        assert!(lost.is_empty(), "{} acknowledged writes are lost, such as {}", lost.len(), lost[0]);
        if let Err(violation) = result.history.check() {
            panic!("{violation}");
        }
        self.cluster
    }
}

fn configure(cluster: &mut Cluster, id: u64, version: &Version) {
    cluster.settings.level_max = version.level_max;
    cluster.settings.compare_interval_s = version.binary.is_none().then_some(1);
    // An older binary does not know the key.
    cluster.settings.compression = None;
    cluster.configure(id, &[1, 2, 3]);
    let own = PathBuf::from(env!("CARGO_BIN_EXE_ringkv"));
    cluster.node_mut(id).program = version.binary.clone().unwrap_or(own);
}

/// Returns the last release, or this build in its place.
fn previous() -> Version {
    match std::env::var_os("RINGKV_OLD_BIN") {
        Some(binary) => Version { binary: Some(binary.into()), level_max: None },
        None => Version { binary: None, level_max: Some(FLOOR.0) },
    }
}

#[test]
fn a_cluster_is_upgraded_under_load_and_back() {
    let old = previous();
    let new = Version { binary: None, level_max: None };
    let mut upgrade = Upgrade::begin(&old);
    upgrade.wait_for_level(FLOOR.0);
    for id in [1, 2] {
        upgrade.restart(id, &new);
    }
    upgrade.increments_by(1);
    upgrade.split_a_shard();
    assert!(upgrade.cluster.map().level < NEWEST, "one node is old");
    for id in [2, 1] {
        upgrade.restart(id, &old);
    }
    assert!(upgrade.transactions.transfers() > 0, "both releases execute transactions across shards");
    for id in [3, 1, 2] {
        upgrade.restart(id, &new);
    }
    upgrade.wait_for_level(NEWEST.0);
    upgrade.increments_by(1);
    upgrade.replicas_are_equal();
    upgrade.end();
}

#[test]
fn new_cluster_begins_at_the_level_that_all_founders_support() {
    let (old, new) = (previous(), Version { binary: None, level_max: None });
    for (third, level) in [(&new, NEWEST), (&old, FLOOR)] {
        let mut cluster = Cluster::prepare(Settings { shards: SHARDS, ..Settings::default() });
        for (id, version) in [(1, &new), (2, &new), (3, third)] {
            configure(&mut cluster, id, version);
        }
        cluster.start_all();
        cluster.wait_until_all_shards_have_leaders();
        let topology = Topology::at(cluster.endpoints());
        let first = until("the first map", SOON, || {
            topology.ask(ClusterOp::Map { epoch: Some(1) }).map_err(|error| error.to_string())
        });
        assert_eq!(first.map.expect("a map").level_in_use(), level);
        (1..=3).for_each(|id| cluster.wait_until_caught_up(id, SOON));
        assert_eq!(cluster.map().level_in_use(), level);
    }
}

#[test]
fn peer_below_the_floor_is_refused_with_the_steps() {
    let cluster = Cluster::start(Settings { nodes: 1, ..Settings::default() });
    let hello = PeerHello { level: Level(FLOOR.0 - 1), ..FakePeer::hello(2, "tested") };
    let mut old = FakePeer::dial(cluster.node(1).peer, &hello).expect("the node takes connections");
    assert!(old.wait_accepted().is_err());
    cluster.node(1).wait_to_say("Stop all nodes and start them with this version", 1);
}

#[test]
fn level_max_below_the_floor_is_refused() {
    let mut cluster = Cluster::prepare(Settings { level_max: Some(FLOOR.0 - 1), ..Settings::default() });
    cluster.node_mut(1).start();
    let status = cluster.node_mut(1).wait_exit(SOON);
    assert!(!status.success() && cluster.node(1).says("docs/upgrades.md") == 1, "{status}");
}

/// The next version changes the meaning of INCR: see `engine_node::cluster::level::FUTURE`.
#[cfg(feature = "mutations")]
#[test]
fn a_command_changes_its_meaning_when_all_nodes_are_upgraded() {
    use engine_node::cluster::level::FUTURE;
    let old = Version { binary: None, level_max: None };
    let new = Version { binary: None, level_max: Some(FUTURE.0) };
    let mut upgrade = Upgrade::begin(&old);
    upgrade.wait_for_level(NEWEST.0);
    for id in [3, 1] {
        upgrade.restart(id, &new);
        upgrade.increments_by(1);
    }
    upgrade.replicas_are_equal();
    upgrade.restart(3, &old);
    upgrade.restart(2, &new);
    upgrade.increments_by(1);
    upgrade.restart(3, &new);
    upgrade.wait_for_level(FUTURE.0);
    upgrade.increments_by(2);
    upgrade.replicas_are_equal();
    // There is no way back any more.
    let mut cluster = upgrade.end();
    cluster.node(1).signal(Signal::Terminate);
    cluster.node_mut(1).wait_exit(SOON);
    configure(&mut cluster, 1, &old);
    cluster.node_mut(1).start();
    let status = cluster.node_mut(1).wait_exit(SOON);
    assert!(
        !status.success() && cluster.node(1).says(&format!("uses feature level {FUTURE}")) == 1,
        "{status}"
    );
}
