//! Tests of followers that get snapshots during steady writes, and of followers that refuse them.

use super::*;
use crate::core::{ReplicaId, SnapshotOffer, Transfer};

const KEY: &str = "k";
const LOG_BYTES_MAX: u64 = 64 << 10;

/// Creates a cluster where node 3 needs a snapshot of the shard of [`KEY`], which waits to be sent.
fn behind() -> (Cluster, (u64, ReplicaId, SnapshotOffer)) {
    let mut cluster =
        Cluster::with(Settings { log_bytes_max: LOG_BYTES_MAX, ..Settings::default() }).settled();
    cluster.lose(3);
    write(&mut cluster, 4 * LOG_BYTES_MAX);
    cluster.holds_offers = true;
    cluster.cut.clear();
    let offer = next_offer(&mut cluster, 10_000);
    (cluster, offer)
}

/// Writes `bytes` bytes to one shard, slowly.
fn write(cluster: &mut Cluster, bytes: u64) {
    let large = "x".repeat(1000);
    for _ in 0..bytes / 1000 {
        assert!(cluster.do_at_leader(KEY, put(KEY, &large)).is_ok());
        cluster.pass(50);
    }
}

fn next_offer(cluster: &mut Cluster, millis: u64) -> (u64, ReplicaId, SnapshotOffer) {
    cluster.pass_until("a snapshot is needed", millis, |cluster| !cluster.held_offers.is_empty());
    assert_eq!(cluster.held_offers.len(), 1);
    cluster.held_offers.pop().unwrap()
}

fn lag(cluster: &mut Cluster) -> u64 {
    let nodes = [cluster.leader_of(KEY), 3];
    let [leader, follower] = nodes.map(|node| cluster.node(node).shard(shard_of(KEY)).unwrap().applied);
    leader - follower
}

#[test]
fn one_snapshot_is_enough_even_if_its_installation_takes_long() {
    let (mut cluster, (from, replica, offer)) = behind();
    // The whole snapshot has arrived. The follower is silent while it installs the snapshot, and the clients
    // write more than the log keeps for followers that only lag.
    cluster.send_snapshot(from, replica, offer);
    cluster.cut.push(3);
    write(&mut cluster, 2 * LOG_BYTES_MAX);
    assert!(lag(&mut cluster) > 100);
    cluster.cut.clear();
    cluster.pass_until("node 3 follows", 5_000, |cluster| lag(cluster) == 0);
    assert!(cluster.held_offers.is_empty(), "{:?}", cluster.held_offers);
    assert_eq!(cluster.node(3).core.status().counters.snapshots_installed, 1);
    // From now on the follower is like any other: the log no longer keeps more entries for it.
    cluster.pass(5_000);
    cluster.lose(3);
    write(&mut cluster, 2 * LOG_BYTES_MAX);
    cluster.cut.clear();
    next_offer(&mut cluster, 5_000);
}

#[test]
fn an_interrupted_snapshot_is_continued() {
    let (mut cluster, (from, replica, offer)) = behind();
    let taken_at = cluster.node(from).shard(offer.shard).unwrap().applied;
    write(&mut cluster, LOG_BYTES_MAX);
    cluster.end_transfer(from, replica, offer, Transfer::Broken);
    write(&mut cluster, LOG_BYTES_MAX / 2);
    let (_, _, again) = next_offer(&mut cluster, 3_000);
    assert!(again.index_min <= taken_at, "the log begins at {}, it was taken at {taken_at}", again.index_min);
}

#[test]
fn the_log_is_kept_for_a_limited_time() {
    let (mut cluster, (from, replica, offer)) = behind();
    cluster.end_transfer(from, replica, offer, Transfer::Broken);
    // From now on nothing reaches the follower.
    cluster.holds_offers = false;
    cluster.cut.push(3);
    cluster.pass(301_000);
    write(&mut cluster, 2 * LOG_BYTES_MAX);
    let described = cluster.describe(offer.shard);
    assert!(described.log_bytes < LOG_BYTES_MAX * 3 / 2, "no more than for those that lag: {described:?}");
}

#[test]
fn refused_snapshots_are_repeated_at_growing_intervals_until_the_node_reconnects() {
    let (mut cluster, mut needed) = behind();
    let mut pauses = Vec::new();
    for _ in 0..9 {
        let before = cluster.now;
        let (from, replica, offer) = needed;
        cluster.end_transfer(from, replica, offer, Transfer::Refused);
        needed = next_offer(&mut cluster, 62_000);
        pauses.push(cluster.now.since(before).0 / 1_000_000_000);
    }
    assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60, 60]);
    let (from, replica, offer) = needed;
    cluster.end_transfer(from, replica, offer, Transfer::Refused);
    cluster.pass(1_000);
    let linked = Event::PeerLinked { node: 3, vote_hold: Nanos::from_millis(500), store: 0, level: Level(8) };
    cluster.node(from).events.push_back(linked);
    next_offer(&mut cluster, 500);
}
