//! Tests of hibernating groups, slow disks and processes that shut down.

use net::map::SlotRange;

use super::*;

fn sleeping() -> Cluster {
    let mut cluster = Cluster::with(Settings { hibernate: true, ..Settings::default() });
    cluster.pass_until("all groups sleep", 30_000, |cluster| all(cluster, |hibernates| hibernates));
    cluster
}

fn all(cluster: &mut Cluster, wanted: impl Fn(bool) -> bool) -> bool {
    cluster.nodes.iter().all(|node| node.core.status().shards.iter().all(|shard| wanted(shard.asleep)))
}

#[test]
fn idle_groups_send_nothing_and_wake_for_a_request() {
    let mut cluster = sleeping();
    let before = cluster.messages;
    cluster.pass(30_000);
    // Every 5 s the two followers of each group ask the two other nodes whether they are still members.
    let questions_max = (30 / 5 + 1) * u64::from(SHARDS + 1) * 2 * 2;
    // Every 10 s the three nodes send each other their map epoch, and reports about the groups that they
    // lead.
    let accounts_max = (30 / 10 + 1) * 3 * 2 * 2;
    let said = cluster.messages - before;
    assert!(
        said <= questions_max + accounts_max,
        "nothing but signs of life, {questions_max} questions and {accounts_max} accounts: {said}"
    );
    assert!(all(&mut cluster, |hibernates| hibernates));
    let key = "k";
    assert!(cluster.do_at_leader(key, put(key, "v")).is_ok());
    let leader = cluster.leader_of(key);
    let shard = shard_of(key);
    assert!(!cluster.node(leader).shard(shard).unwrap().asleep);
    let others = (0..=SHARDS).filter(|other| *other != shard);
    assert!(others.clone().count() > 0);
    for other in others {
        assert!(cluster.node(leader).shard(other).unwrap().asleep, "shard {other} sleeps on");
    }
    cluster.pass_until("it sleeps again", 10_000, |cluster| all(cluster, |hibernates| hibernates));
}

#[test]
fn expired_values_are_removed_without_writes_and_their_group_sleeps_again() {
    let mut cluster = sleeping();
    let key = "k";
    assert!(cluster.do_at_leader(key, put_for(key, 60_000)).is_ok());
    let count = |cluster: &mut Cluster| {
        let consistency = ReadConsistency::Stale;
        let count = Op::Count { slots: SlotRange { first: 0, last: 16383 }, consistency };
        match cluster.do_at_shard(shard_of(key), count) {
            Ok(Answer::Counted { count }) => count,
            other => panic!("{other:?}"),
        }
    };
    let applied = |cluster: &mut Cluster| {
        let leader = cluster.leader_of(key);
        cluster.node(leader).shard(shard_of(key)).unwrap().applied
    };
    cluster.pass_until("all groups sleep", 30_000, |cluster| all(cluster, |hibernates| hibernates));
    let before = applied(&mut cluster);
    cluster.pass(20_000);
    assert!(all(&mut cluster, |hibernates| hibernates), "nothing is due");
    assert_eq!((count(&mut cluster), applied(&mut cluster)), (1, before));
    cluster.pass_until("what has expired is gone", 60_000, |cluster| count(cluster) == 0);
    cluster.pass_until("it sleeps again", 10_000, |cluster| all(cluster, |hibernates| hibernates));
    assert_eq!(
        applied(&mut cluster),
        before + 2,
        "one entry for its early record, and one for the exact time"
    );
    cluster.pass(120_000);
    assert!(all(&mut cluster, |hibernates| hibernates), "nothing more is due");
    assert_eq!(applied(&mut cluster), before + 2);
}

#[test]
fn stale_version_shows_no_expiry_before_the_log_has_it() {
    let mut cluster = Cluster::new();
    assert!(cluster.do_at_leader("k", put_for("k", 3_000)).is_ok());
    let follower = cluster.leader_of("k") % 3 + 1;
    let ask = |cluster: &mut Cluster, name: &'static str| {
        let program =
            net::protocol::Program::single(net::slot::slot_of(b"k"), 0, vec![name.into(), "k".into()]);
        let op = Op::Execute { program, consistency: net::protocol::Access::Read(ReadConsistency::Stale) };
        match cluster.call((follower, shard_of("k")), op, 0) {
            Ok(Answer::Executed { replies: Some(replies), .. }) => replies,
            other => panic!("{other:?}"),
        }
    };
    cluster.pass(1_000);
    assert_eq!(ask(&mut cluster, "EXISTS"), ":1\r\n");
    let version = ask(&mut cluster, "RINGKV.WATCH");
    cluster.cut.push(follower);
    cluster.pass(3_000);
    assert_eq!(ask(&mut cluster, "EXISTS"), ":0\r\n");
    assert_eq!(ask(&mut cluster, "RINGKV.WATCH"), version);
}

#[test]
fn a_hibernating_group_answers_reads_at_every_replica() {
    let mut cluster = Cluster::with(Settings { hibernate: true, ..Settings::default() });
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    cluster.pass_until("all groups sleep", 30_000, |cluster| all(cluster, |hibernates| hibernates));
    cluster.pass(10_000);
    for node in 1..=3 {
        let answer = cluster.call((node, shard_of("k")), get("k", ReadConsistency::Stale), 0);
        let Ok(net::protocol::Answer::Value { value: Some(_), freshness: Some(freshness) }) = answer else {
            panic!("{answer:?}")
        };
        assert!(freshness.lag_ms < 500, "as old as the last sign of life: {freshness:?}");
    }
    assert!(all(&mut cluster, |hibernates| hibernates), "stale reads wake no group");
    for node in 1..=3 {
        assert_eq!(cluster.read_at(node, "k", 500).as_deref(), Some("v"));
    }
}

#[test]
fn a_hibernating_group_whose_leader_falls_silent_elects_another() {
    let mut cluster = sleeping();
    let leader = cluster.leader_of("k");
    cluster.cut.push(leader);
    // As for a group that is awake: within two election timeouts.
    let timeout_ms = cluster.node(leader).core.config.raft.election_timeout().0 / 1_000_000;
    cluster.pass_until("another leads", 2 * timeout_ms, |cluster| cluster.leader(shard_of("k")).is_some());
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
}

#[test]
fn a_leader_gets_ticks_again_when_a_node_is_lost() {
    let mut cluster = sleeping();
    let leader = cluster.leader_of("k");
    let lost = if leader == 1 { 2 } else { 1 };
    cluster.node(leader).events.push_back(Event::PeerLost { node: lost, is_connected: false });
    cluster.settle();
    let before = cluster.messages;
    cluster.pass(500);
    assert!(cluster.messages > before, "it still sends heartbeats");
    cluster.pass_until("all groups sleep again", 30_000, |cluster| all(cluster, |hibernates| hibernates));
}

#[test]
fn a_group_with_a_member_away_stays_awake() {
    let mut cluster = Cluster::with(Settings { hibernate: true, ..Settings::default() });
    cluster.cut.push(3);
    cluster.pass(20_000);
    for id in [1, 2] {
        let status = cluster.node(id).core.status();
        assert!(status.shards.iter().all(|shard| shard.role != "leader" || !shard.asleep));
    }
}

#[test]
fn a_core_with_a_slow_log_hands_its_groups_over_within_a_second() {
    let slow_write = Nanos::from_millis(300);
    let mut cluster = Cluster::with(Settings { slow_write, ..Settings::default() }).settled();
    let leader = cluster.leader_of("k");
    let shard = shard_of("k");
    cluster.node(leader).disk_works = false;
    let id = cluster.ask(leader, put("k", "v"), "k");
    cluster.settle();
    assert!(cluster.answer(leader, id).is_some_and(|answer| answer.is_ok()), "the followers have it");
    cluster.pass_until("another leads", 1_000, |cluster| {
        (0..=SHARDS).all(|shard| cluster.leader(shard).is_some_and(|it| it != leader))
    });
    assert!(cluster.do_at_leader("k", put("k", "w")).is_ok());
    // The leaderships do not return as long as the log is slow.
    for _ in 0..100 {
        cluster.pass(100);
        assert_ne!(cluster.leader(shard), Some(leader));
    }
    cluster.node(leader).release_writes();
    cluster.pass_until("they come back", 30_000, |cluster| cluster.leader(shard) == Some(leader));
}

#[test]
fn a_core_whose_log_falls_behind_hands_over_although_each_write_is_in_time() {
    let mut cluster = Cluster::with(Settings {
        slow_write: Nanos::from_millis(300),
        inflight_bytes_max: 64 << 20,
        ..Settings::default()
    })
    .settled();
    let leader = cluster.leader_of("k");
    let config = cluster.node(leader).core.log.wal.borrow().config().clone();
    let large = "x".repeat(60 << 10);
    for _ in 0..10 {
        // Each write takes 100 ms, and data arrives twice as fast as the disk writes it.
        cluster.node(leader).disk_works = false;
        for _ in 0..2 * config.inflight_max * config.batch_bytes_max / large.len() {
            cluster.ask(leader, put("k", &large), "k");
            cluster.settle();
        }
        cluster.pass(100);
        cluster.node(leader).release_writes();
    }
    assert_ne!(cluster.leader_of("k"), leader);
}

#[test]
fn a_process_transfers_its_leaderships_before_it_ends() {
    let mut cluster = sleeping();
    let leader = cluster.leader_of("k");
    cluster.node(leader).events.push_back(Event::Shutdown);
    cluster.pass_until("it has stopped", 2_000, |cluster| cluster.node(leader).stopped);
    let led = cluster.node(leader).core.status().shards.iter().filter(|shard| shard.role == "leader").count();
    assert_eq!(led, 0);
    cluster.cut.push(leader);
    cluster.pass(200);
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok(), "at once, without an election timeout");
}

#[test]
fn a_process_ends_even_if_no_other_node_can_lead_its_groups() {
    let mut cluster = Cluster::new();
    cluster.cut.extend([2, 3]);
    cluster.node(1).events.push_back(Event::Shutdown);
    cluster.pass_until("it has stopped", 4_000, |cluster| cluster.node(1).stopped);
}
