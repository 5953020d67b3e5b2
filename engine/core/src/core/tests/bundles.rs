//! Tests of puts that share an entry.

use super::*;

/// Returns a cluster whose leaders stay, and the leader of the keys `{k}…`.
fn settled() -> (Cluster, u64) {
    let mut cluster = Cluster::at_level(FLOOR).settled();
    assert!(cluster.do_at_leader("k", put("k", "first")).is_ok());
    let leader = cluster.leader_of("k");
    (cluster, leader)
}

fn numbered(number: usize) -> Op {
    put(&format!("{{k}}{number}"), &number.to_string())
}

/// Sends writes in one turn, and returns how far the index of each is behind that of the first.
fn offsets(cluster: &mut Cluster, leader: u64, ops: impl IntoIterator<Item = Op>) -> Vec<u64> {
    let asked: Vec<_> = ops.into_iter().map(|op| cluster.ask(leader, op, "k")).collect();
    cluster.settle();
    offsets_of(cluster, leader, &asked)
}

fn offsets_of(cluster: &mut Cluster, leader: u64, asked: &[RequestId]) -> Vec<u64> {
    let index = |id: &RequestId| match cluster.answer(leader, *id) {
        Some(Ok(Answer::Written { index, .. })) => index,
        other => panic!("{other:?}"),
    };
    let indexes: Vec<u64> = asked.iter().map(index).collect();
    indexes.iter().map(|index| index - indexes[0]).collect()
}

#[test]
fn the_puts_of_a_turn_share_an_entry() {
    let (mut cluster, leader) = settled();
    assert_eq!(offsets(&mut cluster, leader, (0..3).map(numbered)), [0; 3]);
    assert_eq!(cluster.read("{k}2").as_deref(), Some("2"));
}

#[test]
fn writes_keep_their_order_and_versions_rise() {
    let (mut cluster, leader) = settled();
    let delete = write(vec![Mutation::Delete { key: bytes("{k}1") }]);
    let ops = [numbered(0), numbered(1), put("{k}0", "later"), numbered(2), delete, numbered(3)];
    assert_eq!(offsets(&mut cluster, leader, ops), [0, 0, 1, 1, 2, 3]);
    assert_eq!((cluster.read("{k}0").as_deref(), cluster.read("{k}1")), (Some("later"), None));
}

#[test]
fn a_bundle_is_limited_in_puts_and_bytes() {
    let (mut cluster, leader) = settled();
    assert_eq!(offsets(&mut cluster, leader, (0..130).map(numbered))[127..], [0, 1, 1]);
    let large = (0..20).map(|number| put(&format!("{{k}}{number}"), &"v".repeat(30 << 10)));
    let found = offsets(&mut cluster, leader, large);
    assert!(found[1] == 0 && found[19] >= 2, "{found:?}");
}

#[test]
fn the_retry_of_a_bundled_put_returns_the_first_version() {
    let (mut cluster, leader) = settled();
    let stamped = |client, retry| {
        let Op::Write { consistency, mutations, .. } = numbered(client) else { unreachable!() };
        let client = u64::try_from(client).expect("small");
        let session = Some(SessionStamp { client, sequence: 1, acked_below: 1, retry, since: Some(1) });
        Op::Write { session, consistency, mutations }
    };
    let ops =
        [stamped(1, false), stamped(2, false), put("{k}2", "later"), stamped(3, false), stamped(2, true)];
    assert_eq!(offsets(&mut cluster, leader, ops[..4].to_vec()), [0, 0, 1, 1]);
    let asked = [numbered(4), ops[4].clone()].map(|op| cluster.ask(leader, op, "k"));
    cluster.settle();
    let [fresh, retried] = asked.map(|id| match cluster.answer(leader, id) {
        Some(Ok(Answer::Written { outcomes, .. })) => outcomes[0],
        other => panic!("{other:?}"),
    });
    let MutationOutcome::Put { version } = fresh else { panic!("{fresh:?}") };
    assert_eq!(retried, MutationOutcome::Put { version: version - 2 });
    assert_eq!(cluster.read("{k}2").as_deref(), Some("later"));
}

/// Stops all disks, and sends each range of puts in a turn of its own.
fn in_turns(cluster: &mut Cluster, leader: u64, turns: &[std::ops::Range<usize>]) -> Vec<RequestId> {
    cluster.stop_disks();
    let mut asked = Vec::new();
    for turn in turns {
        asked.extend(turn.clone().map(|number| cluster.ask(leader, numbered(number), "k")));
        cluster.settle();
    }
    asked
}

#[test]
fn puts_wait_while_more_are_uncommitted() {
    let (mut cluster, leader) = settled();
    let asked = in_turns(&mut cluster, leader, &[0..1, 1..2, 2..3, 3..4, 4..5, 5..6]);
    cluster.start_disks();
    assert_eq!(offsets_of(&mut cluster, leader, &asked), [0, 1, 2, 2, 3, 3]);
}

#[test]
fn other_writes_wait_for_the_round_too_and_keep_their_order() {
    let (mut cluster, leader) = settled();
    let last_index =
        |cluster: &mut Cluster| cluster.node(leader).shard(shard_of("k")).expect("a replica").last_index;
    in_turns(&mut cluster, leader, &[0..3, 3..3]);
    let (before, mut asked, mut added) = (last_index(&mut cluster), Vec::new(), Vec::new());
    let delete = |key| write(vec![Mutation::Delete { key: bytes(key) }]);
    for op in [delete("{k}0"), put("{k}0", "later"), delete("{k}1")] {
        asked.push(cluster.ask(leader, op, "k"));
        cluster.settle();
        added.push(last_index(&mut cluster) - before);
    }
    assert_eq!(added, [0, 0, 3]);
    cluster.start_disks();
    assert_eq!(offsets_of(&mut cluster, leader, &asked), [0, 1, 2]);
    assert_eq!((cluster.read("{k}0").as_deref(), cluster.read("{k}1")), (Some("later"), None));
}

#[test]
fn a_full_round_is_not_left_for_the_end_of_the_turn() {
    let (mut cluster, leader) = settled();
    let large = put("k", &"v".repeat(60 << 10));
    let asked = Vec::from_iter((0..19).map(|_| cluster.ask(leader, large.clone(), "k")));
    let node = cluster.node(leader);
    let (before, mut handled) = (node.core.counters.requests, Vec::new());
    while let Some(event) = node.events.pop_front() {
        node.core.handle(event);
        handled.push(node.core.counters.requests - before);
    }
    assert_eq!(handled, Vec::from_iter((1..=19).map(|arrived| arrived / 9 * 9)));
    cluster.settle();
    assert_eq!(offsets_of(&mut cluster, leader, &asked), Vec::from_iter(0..19));
}

#[test]
fn a_round_without_a_majority_delays_puts_only_briefly() {
    let (mut cluster, leader) = settled();
    let mut asked = in_turns(&mut cluster, leader, &[0..4, 4..5]);
    cluster.pass(50);
    asked.extend(in_turns(&mut cluster, leader, &[5..6, 6..6]));
    cluster.start_disks();
    assert_eq!(offsets_of(&mut cluster, leader, &asked), [0, 0, 0, 0, 1, 2]);
}

#[test]
fn puts_are_gathered_until_a_read_the_last_commit_or_a_time_limit() {
    for end in ["read", "commit", "time"] {
        let (mut cluster, leader) = settled();
        let lag = |cluster: &mut Cluster| {
            let status = cluster.node(leader).shard(shard_of("k")).expect("a replica");
            status.committed - status.applied
        };
        // The followers acknowledge the first put when the leader has the next entry, which they cannot store.
        let first = in_turns(&mut cluster, leader, &[0..1, 1..1])[0];
        cluster.nodes.iter_mut().for_each(|node| node.release_writes());
        in_turns(&mut cluster, leader, &[1..2, 2..2]);
        assert!(matches!(cluster.answer(leader, first), Some(Ok(_))));
        assert_eq!(lag(&mut cluster), 1);
        match end {
            "read" => {
                let asked = cluster.ask(leader, get("{k}0", ReadConsistency::Linearizable), "k");
                cluster.settle();
                assert_eq!(
                    value(cluster.answer(leader, asked).expect("no time passes")).as_deref(),
                    Some("0")
                );
            }
            "commit" => cluster.start_disks(),
            _ => cluster.pass(50),
        }
        assert_eq!(lag(&mut cluster), 0, "{end}");
    }
}
