//! Kills the leader of every shard under load with `kill -9`: no acknowledged write is lost, every key stays
//! linearizable, writes continue, and the restarted node catches up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::harness::{Cluster, Load, LoadConfig, Outage, Settings, is_soak, time_limit};

/// Number of kills in the soak. The default run ends when the leader of every shard has died.
const ROUNDS: u32 = 10;
const SHARDS: u32 = 6;
/// Acknowledged operations before each kill.
const OPERATIONS: u64 = 500;
/// Documented limit: a shard whose leader died accepts writes again within this time.
const OUTAGE_MAX: Duration = Duration::from_secs(2);
/// Time within which a restarted node has recovered and caught up.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// Returns the node that leads most of the shards whose leader was not killed yet, or most of all shards if
/// none is left.
fn victim(leaders: &BTreeMap<u32, u64>, covered: &BTreeSet<u32>) -> u64 {
    let led = |node: u64, only_new: bool| {
        leaders
            .iter()
            .filter(|(shard, leader)| **leader == node && !(only_new && covered.contains(shard)))
            .count()
    };
    let nodes: BTreeSet<u64> = leaders.values().copied().collect();
    nodes.into_iter().max_by_key(|node| (led(*node, true), led(*node, false))).expect("a leader")
}

#[test]
fn leaders_die_under_load_and_nothing_is_lost() {
    let mut cluster = Cluster::start(Settings { shards: SHARDS, ..Settings::default() });
    let load = Load::start(cluster.endpoints(), LoadConfig::default());
    load.wait_until_writes_flow(load.now(), Duration::from_secs(30));
    let mut covered = BTreeSet::new();
    let mut worst = Outage { longest: Duration::ZERO, shard: 0 };
    for round in 1..=ROUNDS {
        let leaders = cluster.wait_until_all_shards_have_leaders();
        let victim = victim(&leaders, &covered);
        load.wait_for_operations(OPERATIONS, Duration::from_secs(30));
        let led: BTreeSet<u32> =
            leaders.iter().filter(|(_, node)| **node == victim).map(|(shard, _)| *shard).collect();
        let killed = load.now();
        cluster.node_mut(victim).kill();
        let outages = load.wait_until_writes_flow(killed, Duration::from_secs(30));
        let longest = outages.into_iter().max().expect("there are shards");
        println!("round {round}: node {victim}, leader of {led:?}, killed: longest outage {longest:?}");
        worst = worst.max(longest);
        covered.extend(led);
        cluster.node_mut(victim).start();
        cluster.wait_until_caught_up(victim, CATCH_UP_MAX);
        if !is_soak() && (0..=SHARDS).all(|shard| covered.contains(&shard)) {
            break;
        }
    }
    let result = load.finish();
    let operations = result.history.count(|_| true);
    println!(
        "{operations} operations and {} single writes checked; worst outage {worst:?}",
        result.written.len()
    );
    assert_eq!(covered, (0..=SHARDS).collect(), "the leader of every shard was killed at least once");
    result.check(cluster.endpoints());
    assert!(worst.longest <= time_limit(OUTAGE_MAX), "a shard took no writes for {worst:?}");
}
