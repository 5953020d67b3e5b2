//! Tests with clocks that stand still or are set: leases, and keys with a time to live.

use super::*;

const DAY: i64 = 86_400_000;

#[test]
fn a_leader_whose_boot_clock_stopped_does_not_use_its_lease() {
    assert!(!answers_after_pause(true, false));
}

#[test]
fn a_leader_whose_clocks_all_stopped_answers_only_with_a_lease() {
    assert!(!answers_after_pause(false, true));
    assert!(answers_after_pause(true, true));
}

/// True if a leader answers a read after a pause, in which its successor has overwritten the key.
fn answers_after_pause(lease: bool, stops_wall_clock: bool) -> bool {
    let mut cluster = Cluster::with(Settings { lease, ..Settings::default() }).settled();
    assert!(cluster.do_at_leader("k", put("k", "before")).is_ok());
    let old = cluster.leader_of("k");
    assert_eq!(cluster.read("k").as_deref(), Some("before"));
    cluster.cut = vec![old];
    cluster.node(old).asleep = true;
    let slept = cluster.now;
    cluster.pass_until("another leader", 5_000, |cluster| cluster.leader(shard_of("k")).is_some());
    assert!(cluster.do_at_leader("k", put("k", "after")).is_ok());
    let missed_ms = cluster.now.since(slept).0 / 1_000_000;
    // The node wakes, and has not heard from any other node yet.
    (cluster.node(old).asleep, cluster.node(old).missed_ms) = (false, missed_ms);
    if stops_wall_clock {
        cluster.node(old).ahead_ms -= i64::try_from(missed_ms).unwrap();
    }
    let id = cluster.ask(old, get("k", ReadConsistency::Linearizable), "k");
    cluster.settle();
    matches!(cluster.answer(old, id), Some(Ok(_)))
}

#[test]
fn clocks_that_are_set_change_no_time_to_live() {
    let mut cluster = Cluster::new().settled();
    for by_ms in [DAY, -DAY, 3 * DAY] {
        assert_eq!(cluster.do_at_leader("k", put_for("k", 3_600_000)).err(), None, "{by_ms}");
        (1..=3).for_each(|node| cluster.node(node).ahead_ms += by_ms);
        assert_eq!(cluster.do_at_leader("lock", put_for("lock", 2_000)).err(), None, "{by_ms}");
        cluster.pass(1_900);
        let here = |found: Option<String>| found.is_some();
        assert!(here(cluster.read("lock")) && here(cluster.read("k")), "{by_ms}");
        cluster.pass(200);
        assert!(!here(cluster.read("lock")) && here(cluster.read("k")), "{by_ms}");
        // The expiry goes into the log in the meantime, and nothing changes.
        cluster.pass(10_000);
        assert!(here(cluster.read("k")));
    }
}

#[test]
fn values_read_as_expired_do_not_return() {
    let mut cluster = Cluster::new().settled();
    assert!(cluster.do_at_leader("k", put_for("k", 60_000)).is_ok());
    let old = cluster.leader_of("k");
    cluster.pass(60_000);
    assert_eq!(cluster.read("k"), None);
    // The clocks of the other nodes are behind, so the key would still be valid by them.
    for node in (1..=3).filter(|node| *node != old) {
        cluster.node(node).ahead_ms = -DAY;
        assert_eq!(cluster.read_at(node, "k", 100), None, "at follower {node}");
    }
    cluster.cut = vec![old];
    cluster.pass_until("another leader", 5_000, |cluster| cluster.leader(shard_of("k")).is_some());
    assert_eq!(cluster.read("k"), None);
}

#[test]
fn a_new_replica_continues_the_shards_time() {
    let mut cluster = Cluster::new().settled();
    assert!(cluster.do_at_leader("k", put_for("k", 3_600_000)).is_ok());
    let (shard, leader) = (shard_of("k"), cluster.leader_of("k"));
    let new = (1..=3).find(|node| *node != leader).unwrap();
    cluster.wipe(new, 77);
    // The clocks are wrong while it joins, but not for so long that the log holds the difference.
    (1..=3).for_each(|node| cluster.node(node).ahead_ms = DAY);
    cluster.pass(4_000);
    (1..=3).for_each(|node| cluster.node(node).ahead_ms = 0);
    cluster.pass_until("it is a voter", 30_000, |cluster| {
        let id = replica_id::raft_id(new, 77);
        let replica = cluster.node(new).core.shards.get(shard);
        replica.is_some_and(|replica| replica.raft.id().0 == id && replica.members.is_voter())
    });
    let transfer = Op::Admin(AdminOp::TransferLeader { node: Some(new) });
    assert!(cluster.do_at_shard(shard, transfer).is_ok());
    cluster.pass_until("it leads", 2_000, |cluster| cluster.leader(shard) == Some(new));
    assert!(cluster.read("k").is_some(), "it expired a day early");
}

#[test]
fn a_leader_that_may_not_know_the_time_takes_no_writes() {
    let mut cluster = Cluster::idle(Settings { nodes: 1, ..Settings::default() });
    cluster.node(1).disk_works = false;
    // Its vote for itself reaches the disk, but its first entry does not.
    cluster.pass_until("a leader", 10_000, |cluster| {
        let leads = cluster.leader(shard_of("k")).is_some();
        let held = if leads { Vec::new() } else { std::mem::take(&mut cluster.node(1).held_writes) };
        cluster.node(1).events.extend(held.into_iter().map(|batch| Event::WalWritten { batch }));
        leads
    });
    let answer = cluster.do_at_leader("k", put_for("k", 1_000));
    assert!(matches!(answer, Err(Refusal::Unavailable { .. })), "{answer:?}");
    cluster.node(1).release_writes();
    cluster.settle();
    assert!(cluster.do_at_leader("k", put_for("k", 1_000)).is_ok());
}

#[test]
fn a_hibernating_leader_with_a_wrong_clock_gets_ticks_for_its_transfer() {
    let mut cluster = Cluster::with(Settings { hibernate: true, ..Settings::default() }).settled();
    // Any other shard would wake earlier, to write the change of the clocks to its log.
    let shard = net::map::META_SHARD;
    let leader = cluster.leader(shard).expect("the shard has a leader");
    // The messages of the transfer are lost, so no answer wakes the replica.
    cluster.cut = vec![leader];
    for second in 0..20 {
        let raft = &cluster.replica(leader, shard).raft;
        assert!(second > 10 || raft.is_dormant(), "it hibernates until its clock counts as wrong");
        for node in (1..=3).filter(|node| *node != leader) {
            let wall_ms = 1 << 50;
            cluster.node(leader).events.push_back(Event::PeerClock { node, wall_ms });
        }
        cluster.pass(1_000);
    }
    assert!(!cluster.replica(leader, shard).raft.is_leader(), "it misses its majority");
}
