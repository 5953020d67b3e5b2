//! Tests of nodes with different feature levels, and of comparing the data of replicas.

use std::sync::Arc;

use super::*;
use crate::cluster::level::{FUTURE, NEWEST};
use crate::core::usize_of;
use crate::machine::Machine;
use crate::store::{Applied, MemEngine, StorageEngine, Write, WriteSet};

fn levels(cluster: &Cluster) -> Vec<u16> {
    cluster.nodes.iter().map(|node| node.core.known_map().level.0).collect()
}

fn increase(cluster: &mut Cluster) -> i64 {
    match replies(cluster.do_at_leader("n", execute("n", WRITE, &[&["INCR", "n"]])))[..] {
        [Value::Integer(sum)] => sum,
        ref other => panic!("{other:?}"),
    }
}

#[test]
fn the_level_rises_when_all_nodes_support_a_higher_one() {
    let mut cluster = Cluster::new();
    cluster.support(1, FUTURE);
    cluster.support(2, FUTURE);
    cluster.pass(3_000);
    assert_eq!(levels(&cluster), [FLOOR.0; 3], "node 3 has an earlier version");
    assert_eq!(increase(&mut cluster), 1);
    cluster.support(3, NEWEST);
    cluster.pass(3_000);
    assert_eq!(levels(&cluster), [NEWEST.0; 3]);
    assert_eq!(increase(&mut cluster), 2);
    let meta = cluster.leader(META_SHARD).unwrap();
    let down = meta % 3 + 1;
    // One of several connections breaks: the node is still connected.
    cluster.node(meta).events.push_back(Event::PeerLost { node: down, is_connected: true });
    cluster.settle();
    let core = &cluster.node(meta).core;
    assert_eq!(core.cluster.facts(&core.config, core.now).levels().len(), 3);
    cluster.cut.push(down);
    cluster.support(3, FUTURE);
    cluster.node(meta).events.push_back(Event::PeerLost { node: down, is_connected: false });
    cluster.pass(5_000);
    assert!(!levels(&cluster).contains(&FUTURE.0), "node {down} may come back with an earlier version");
    cluster.cut.clear();
    cluster.support(down, FUTURE);
    cluster.pass_until("the level rises", 5_000, |cluster| levels(cluster) == [FUTURE.0; 3]);
    assert_eq!(increase(&mut cluster), 4, "a future version changes the meaning of INCR");
}

#[test]
fn map_below_the_floor_is_raised_although_a_node_is_down() {
    let mut cluster = Cluster::idle(Settings::default());
    cluster.nodes.iter_mut().for_each(|node| node.core.cluster.map.level = Level(2));
    assert_eq!(cluster.node(1).core.clock().level, FLOOR);
    cluster.cut.push(3);
    cluster.pass_until("the level rises", 10_000, |cluster| levels(cluster) == [FLOOR.0, FLOOR.0, 2]);
}

#[test]
fn a_replica_stops_before_an_entry_that_its_version_does_not_know() {
    let mut cluster = Cluster::at_level(FLOOR);
    // From now on no leadership moves.
    cluster.pass(20_000);
    assert_eq!(increase(&mut cluster), 1);
    let leaders = [cluster.leader(META_SHARD).unwrap(), cluster.leader_of("n")];
    let old = (1..=3).find(|node| !leaders.contains(node)).unwrap();
    (1..=3).for_each(|node| cluster.support(node, FUTURE));
    // The node has returned to an earlier version, and the others have not noticed yet.
    cluster.node(old).core.config.level = FLOOR;
    cluster.pass(2_000);
    let mut expected = vec![FUTURE.0; 3];
    expected[usize_of(u32::try_from(old).unwrap()) - 1] = FLOOR.0;
    assert_eq!(levels(&cluster), expected);
    assert_eq!((increase(&mut cluster), increase(&mut cluster)), (3, 5), "the others continue");
    cluster.pass(500);
    let shard = cluster.node(old).shard(shard_of("n")).unwrap();
    assert!(shard.halted && shard.applied < shard.committed, "{shard:?}");
    assert_eq!(shard.committed, shard.last_index, "it keeps the log");
}

fn counts(cluster: &Cluster) -> (u64, u64) {
    let counters = cluster.nodes.iter().map(|node| node.core.status().counters);
    counters.fold((0, 0), |(compared, differ), it| {
        (compared + it.digests_compared, differ + it.digest_differences)
    })
}

/// Adds a stored key that begins with `tag` to the state machine of one replica.
fn damage(cluster: &mut Cluster, node: u64, shard: u32, tag: u8) {
    let node = cluster.node(node);
    let replica = *node.machines.keys().find(|replica| replica.shard == shard).unwrap();
    let machine = &node.machines[&replica];
    let applied = machine.applied();
    let items = machine.engine().scan(&[], &[0xff], usize::MAX, usize::MAX).unwrap().items;
    let extra = (Bytes::from([&[tag][..], b"\0\0\0extra"].concat()), Bytes::from_static(b"x"));
    let writes: Vec<_> = items.iter().chain([&extra]).map(|(key, value)| Write::Put { key, value }).collect();
    let engine = Arc::new(MemEngine::new());
    engine.apply(&WriteSet { shared: &[], applied: Applied { ..applied }, writes: &writes }).unwrap();
    let machine = Machine::open(engine, machine.conf_state().clone()).unwrap();
    node.machines.insert(replica, machine);
}

#[test]
fn replicas_are_compared_after_changes_and_a_difference_is_reported() {
    let mut cluster = Cluster::at_level(FLOOR);
    compare_every(&mut cluster, 5_000);
    for number in 0..50 {
        let key = format!("key{number}");
        assert!(cluster.do_at_leader(&key, put(&key, &"v".repeat(60_000))).is_ok());
    }
    cluster.pass(30_000);
    let (compared, differ) = counts(&cluster);
    assert!(compared >= u64::from(SHARDS) && differ == 0, "{compared} {differ}");
    cluster.pass(30_000);
    assert_eq!(counts(&cluster), (compared, 0), "nothing has changed since");
    let leader = cluster.leader_of("k");
    let wrong = leader % 3 + 1;
    damage(&mut cluster, wrong, shard_of("k"), 1);
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    cluster.pass(10_000);
    assert!(counts(&cluster).1 > 0);
    let status = cluster.node(leader).shard(shard_of("k")).unwrap();
    assert_eq!(status.differing, [wrong]);
    assert!(cluster.do_at_leader("k", put("k", "w")).is_ok(), "the shard continues to serve");
}

#[test]
fn leader_with_wrong_data_hands_over_and_is_not_the_replica_that_stays() {
    let mut cluster = Cluster::at_level(FLOOR);
    compare_every(&mut cluster, 5_000);
    cluster.pass(20_000);
    let (shard, wrong) = (shard_of("k"), cluster.leader_of("k"));
    damage(&mut cluster, wrong, shard, 1);
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    cluster.pass_until("another node leads", 20_000, |it| it.leader(shard).is_some_and(|node| node != wrong));
    let op = net::protocol::ClusterOp::Move { shard, nodes: vec![wrong], dry_run: false };
    super::operators::operate(&mut cluster, &op).unwrap();
    cluster.pass(30_000);
    let leader = cluster.leader_of("k");
    assert_ne!(leader, wrong, "the leadership does not return");
    assert_eq!(cluster.node(leader).shard(shard).unwrap().differing, [wrong]);
    assert_eq!(cluster.replica(leader, shard).members.conf.voters.len(), 3);
}

#[test]
fn comparisons_cover_one_shard_databases_scripts_and_collections() {
    // The tags of one-shard databases, stored scripts, rows and owner rows.
    for tag in 2..=5 {
        let mut cluster = Cluster::at_level(FLOOR);
        compare_every(&mut cluster, 5_000);
        assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
        cluster.pass(60_000);
        assert_eq!(counts(&cluster).1, 0);
        let leader = cluster.leader_of("k");
        let wrong = leader % 3 + 1;
        damage(&mut cluster, wrong, shard_of("k"), tag);
        assert!(cluster.do_at_leader("k", put("k", "w")).is_ok());
        cluster.pass(10_000);
        assert_eq!(cluster.node(leader).shard(shard_of("k")).unwrap().differing, [wrong], "tag {tag}");
    }
}

#[test]
fn new_leader_continues_the_comparison() {
    let mut cluster = Cluster::at_level(FLOOR);
    // Values that do not compress, so that the shard has several parts.
    let value: String =
        (0..8_000u32).map(|it| format!("{:08x}", crc32c::crc32c(&it.to_le_bytes()))).collect();
    for number in 0..100 {
        let key = format!("{{k}}{number}");
        assert!(cluster.do_at_leader(&key, put(&key, &value)).is_ok());
    }
    compare_every(&mut cluster, 600_000);
    let follower = cluster.leader_of("k") % 3 + 1;
    cluster.pass_until("a follower would begin after the first part", 30_000, |it| {
        let replica = it.replica(follower, shard_of("k"));
        let first = replica.digests.next_part(&replica.raft, &replica.members, Nanos::ZERO);
        first.is_some_and(|key| !key.is_empty())
    });
}

fn compare_every(cluster: &mut Cluster, ms: u64) {
    for node in &mut cluster.nodes {
        node.core.config.tuning.compare_interval = Nanos::from_millis(ms);
    }
}

#[test]
fn comparisons_do_not_wait_for_a_node_that_is_down_and_it_skips_old_ones_later() {
    let mut cluster = Cluster::at_level(FLOOR);
    compare_every(&mut cluster, 1_000);
    let down = cluster.leader_of("k") % 3 + 1;
    cluster.cut.push(down);
    cluster.pass(30_000);
    let (before, _) = counts(&cluster);
    for _ in 0..30 {
        assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
        cluster.pass(2_000);
    }
    let (compared, differ) = counts(&cluster);
    assert!(compared >= before + 25 && differ == 0, "{} parts in 60 s", compared - before);
    let digests = cluster.node(down).digests;
    cluster.cut.clear();
    cluster.pass(3_000);
    let digests = cluster.node(down).digests - digests;
    assert!(digests < 10, "{digests} digests while catching up");
}

#[test]
fn a_core_computes_few_digests_at_the_same_time() {
    let mut cluster = Cluster::at_level(FLOOR);
    compare_every(&mut cluster, 1_000);
    cluster.node(2).holds_digests = true;
    cluster.pass(60_000);
    let node = cluster.node(2);
    assert_eq!(node.held_digests.len(), 2);
    node.holds_digests = false;
    let held = std::mem::take(&mut node.held_digests);
    node.events.extend(held);
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    cluster.pass(30_000);
    assert!(cluster.node(2).digests > 2, "it continues");
}

#[test]
fn a_single_replica_is_not_compared() {
    let mut cluster = Cluster::with(Settings { nodes: 1, ..Settings::default() });
    compare_every(&mut cluster, 1_000);
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    cluster.pass(10_000);
    assert_eq!((levels(&cluster), cluster.node(1).digests), (vec![FLOOR.0], 0));
}
