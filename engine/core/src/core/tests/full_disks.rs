//! Tests with full disks: logs that cannot grow, and nodes without room for more data.

use net::peer::{Condition, GroupBody, GroupMessage};

use super::*;

const KEY: &str = "k";

fn cluster() -> Cluster {
    let slow_write = Nanos::from_millis(300);
    Cluster::with(Settings { slow_write, ..Settings::default() }).settled()
}

/// Writes more to the shard of [`KEY`] than the spare segments of a log can hold, as far as its leader
/// accepts it.
fn use_up_segments(cluster: &mut Cluster) {
    let large = "x".repeat(60 << 10);
    for _ in 0..150 {
        let leader = cluster.leader_of(KEY);
        cluster.ask(leader, put(KEY, &large), KEY);
        cluster.settle();
    }
}

fn handovers(cluster: &mut Cluster) -> u64 {
    (1..=3).map(|id| cluster.node(id).core.status().counters.handovers).sum()
}

fn tell_full(cluster: &mut Cluster, nodes: &[u64], is_full: bool) {
    for id in nodes {
        cluster.node(*id).events.push_back(Event::DiskFull(is_full));
    }
    cluster.pass(1_000);
}

fn is_refused(cluster: &mut Cluster, op: Op) -> bool {
    matches!(cluster.do_at_leader(KEY, op), Err(Refusal::DiskFull { .. }))
}

#[test]
fn a_leader_whose_log_cannot_grow_hands_over_within_a_second() {
    let mut cluster = cluster();
    let leader = cluster.leader_of(KEY);
    cluster.node(leader).disk_has_room = false;
    use_up_segments(&mut cluster);
    cluster.pass_until("another leads every shard", 1_000, |cluster| {
        (0..=SHARDS).all(|shard| cluster.leader(shard).is_some_and(|it| it != leader))
    });
    assert!(cluster.do_at_leader(KEY, put(KEY, "new")).is_ok());
    assert_eq!(cluster.read(KEY).unwrap(), "new");
    // The node has nothing to write now, but the leaderships do not return.
    for _ in 0..100 {
        cluster.pass(100);
        assert_ne!(cluster.leader(shard_of(KEY)), Some(leader));
    }
    cluster.node(leader).disk_has_room = true;
    cluster.pass_until("they come back", 30_000, |cluster| cluster.leader(shard_of(KEY)) == Some(leader));
}

#[test]
fn a_leader_whose_log_cannot_grow_hands_over_to_a_slow_log() {
    // That must not depend on the watch for slow writes, which is off here.
    let mut cluster = Cluster::new().settled();
    let leader = cluster.leader_of(KEY);
    cluster.node(leader).disk_has_room = false;
    use_up_segments(&mut cluster);
    let body = GroupBody::Condition(Condition { log_is_slow: true, disk_is_full: false });
    let messages = vec![GroupMessage { group: 0, from: 0, to: 0, term: 0, body, time_ms: None }];
    for _ in 0..15 {
        for node in (1..=3).filter(|node| *node != leader) {
            cluster.node(leader).events.push_back(Event::Peer { node, core: 0, messages: messages.clone() });
        }
        cluster.pass(100);
    }
    assert_ne!(cluster.leader_of(KEY), leader);
}

#[test]
fn leaderships_stay_if_no_log_can_grow() {
    let mut cluster = cluster();
    (1..=3).for_each(|id| cluster.node(id).disk_has_room = false);
    use_up_segments(&mut cluster);
    cluster.pass(2_000);
    let before = handovers(&mut cluster);
    cluster.pass(20_000);
    assert_eq!(handovers(&mut cluster), before, "hand-overs go round in circles");
    (1..=3).for_each(|id| cluster.node(id).disk_has_room = true);
    cluster.pass(5_000);
    assert!(cluster.do_at_leader(KEY, put(KEY, "v")).is_ok());
}

#[test]
fn a_log_on_a_full_disk_continues_in_its_segments() {
    let mut cluster = cluster();
    for id in 1..=3 {
        cluster.node(id).disk_has_room = false;
        cluster.node(id).flushes_fail = false;
    }
    let large = "x".repeat(60 << 10);
    let mut taken = 0;
    for _ in 0..2000 {
        let leader = cluster.leader_of(KEY);
        let id = cluster.ask(leader, put(KEY, &large), KEY);
        cluster.pass(50);
        taken += u32::from(cluster.answer(leader, id).is_some_and(|answer| answer.is_ok()));
    }
    // This is many times the capacity of the segments. When the last one is in use, data are refused until
    // another is free.
    assert!(taken >= 600, "only {taken} writes were taken");
}

#[test]
fn a_follower_whose_log_cannot_grow_catches_up_when_its_state_machines_can_be_flushed() {
    let mut cluster = cluster();
    let leader = cluster.leader_of(KEY);
    let follower = 1 + leader % 3;
    cluster.node(follower).disk_has_room = false;
    use_up_segments(&mut cluster);
    cluster.pass(5_000);
    cluster.node(follower).flushes_fail = false;
    cluster.pass_until("it has all that was written", 60_000, |cluster| {
        let mut applied = |id| cluster.node(id).shard(shard_of(KEY)).map(|status| status.applied);
        applied(follower) == applied(leader)
    });
}

#[test]
fn a_node_that_cannot_write_its_vote_campaigns_only_in_a_group_of_one() {
    let roles = |nodes| {
        let mut cluster = Cluster::idle(Settings { nodes, ..Settings::default() });
        // Its log never gets a first segment, and it receives no messages.
        cluster.node(1).disk_has_room = false;
        cluster.cut = vec![1];
        cluster.pass(5_000);
        let shards = cluster.node(1).core.status().shards;
        shards.into_iter().map(|shard| shard.role).collect::<Vec<String>>()
    };
    assert!(roles(3).iter().all(|role| role == "follower"));
    assert!(roles(1).iter().all(|role| role == "candidate"));
}

#[test]
fn only_data_are_refused_while_a_majority_has_no_room() {
    let mut cluster = cluster();
    assert!(cluster.do_at_leader(KEY, put(KEY, "v")).is_ok());
    let full = [2, 3];
    tell_full(&mut cluster, &full, true);
    assert!(is_refused(&mut cluster, put(KEY, "w")));
    assert!(is_refused(&mut cluster, execute(KEY, WRITE, &[&["APPEND", KEY, "w"]])));
    assert_eq!(cluster.read(KEY).unwrap(), "v");
    assert!(cluster.do_at_leader(KEY, execute(KEY, WRITE, &[&["PEXPIRE", KEY, "100000"]])).is_ok());
    assert!(cluster.do_at_leader(KEY, write(vec![Mutation::Delete { key: bytes(KEY) }])).is_ok());
    tell_full(&mut cluster, &full, false);
    cluster.pass(1_000);
    assert!(cluster.do_at_leader(KEY, put(KEY, "w")).is_ok(), "by itself, when there is room");
}

#[test]
fn one_full_node_leads_nothing_and_stops_no_shard() {
    let mut cluster = cluster();
    let leader = cluster.leader_of(KEY);
    tell_full(&mut cluster, &[leader], true);
    cluster.pass_until("another leads", 1_000, |cluster| {
        (0..=SHARDS).all(|shard| cluster.leader(shard).is_some_and(|it| it != leader))
    });
    assert!(cluster.do_at_leader(KEY, put(KEY, "v")).is_ok());
    cluster.pass(10_000);
    assert_ne!(cluster.leader(shard_of(KEY)), Some(leader));
}

#[test]
fn full_nodes_keep_their_leaderships_and_groups_hibernate() {
    let settings = Settings { hibernate: true, slow_write: Nanos::from_millis(300), ..Settings::default() };
    let mut cluster = Cluster::with(settings);
    tell_full(&mut cluster, &[1, 2, 3], true);
    cluster.pass(20_000);
    let before = handovers(&mut cluster);
    cluster.pass(20_000);
    assert_eq!(handovers(&mut cluster), before);
    for id in 1..=3 {
        assert!(cluster.node(id).core.status().shards.iter().all(|shard| shard.asleep));
    }
}

#[test]
fn spare_segments_are_prepared_only_when_idle_and_with_ample_space() {
    let mut cluster = Cluster::new();
    let spares = |cluster: &mut Cluster| cluster.node(1).core.log.wal.borrow().spare_segments();
    let config = cluster.node(1).core.log.wal.borrow().config().clone();
    cluster.pass(1_000);
    cluster.node(1).events.push_back(Event::AmpleSpace(true));
    for _ in 0..10 {
        assert!(cluster.do_at_leader(KEY, put(KEY, &"v".repeat(20_000))).is_ok());
        cluster.pass(100);
    }
    assert_eq!(spares(&mut cluster), config.pool_min);
    cluster.pass(70_000);
    assert_eq!(spares(&mut cluster), config.pool_max);
    cluster.node(1).events.push_back(Event::AmpleSpace(false));
    cluster.pass(70_000);
    assert_eq!(spares(&mut cluster), config.pool_min);
}

#[test]
fn the_disk_is_not_blamed_while_the_core_does_not_run() {
    let mut cluster =
        Cluster::with(Settings { slow_write: Nanos::from_millis(300), ..Settings::default() }).settled();
    let leader = cluster.leader_of("k");
    let mut write_for_400_ms = |stands_still: bool| {
        let before_us = cluster.node(leader).core.status().stages.wal.sum_us;
        cluster.node(leader).disk_works = false;
        assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
        cluster.node(leader).asleep = stands_still;
        cluster.pass(350);
        cluster.node(leader).asleep = false;
        cluster.node(leader).release_writes();
        cluster.pass(50);
        let status = cluster.node(leader).core.status();
        cluster.pass(20_000);
        (status.log_is_slow, status.stages.wal.sum_us - before_us >= 400_000)
    };
    assert_eq!([write_for_400_ms(true), write_for_400_ms(false)], [(false, false), (true, true)]);
}
