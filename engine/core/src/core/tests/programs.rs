//! Tests of programs on a whole cluster: where they are refused, and that all replicas get the same state.

use net::protocol::{Oversize, Watched};
use net::resp::decode_value;

use super::*;

pub const READ: Access = Access::Read(ReadConsistency::Linearizable);
pub const WRITE: Access = Access::Write(WriteConsistency::Strong);

pub fn execute(key: &str, consistency: Access, commands: &[&[&str]]) -> Op {
    let command =
        |args: &&[&str]| ProgramCommand { namespace: 0, args: args.iter().map(|arg| bytes(arg)).collect() };
    let commands = commands.iter().map(command).collect();
    Op::Execute { program: Program { slot: slot_of(key.as_bytes()), watched: vec![], commands }, consistency }
}

pub fn replies(answer: Result<Answer, Refusal>) -> Vec<Value> {
    match answer {
        Ok(Answer::Executed { replies: Some(mut replies), .. }) => {
            std::iter::from_fn(|| decode_value(&mut replies).expect("replies")).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_replica_reads_what_a_program_wrote() {
    let mut cluster = Cluster::new().settled();
    let made = cluster.do_at_leader("n", execute("n", WRITE, &[&["INCRBY", "n", "7"], &["INCR", "n"]]));
    assert_eq!(replies(made), [Value::Integer(7), Value::Integer(8)]);
    for node in 1..=3 {
        for commands in [&[&["GET", "n"][..]][..], &[&["GETRANGE", "n", "0", "-1"]]] {
            let read = execute("n", Access::Read(ReadConsistency::Follower), commands);
            assert_eq!(
                replies(cluster.call((node, shard_of("n")), read, 200)),
                [Value::bulk("8")],
                "at node {node}"
            );
        }
    }
    let leader = cluster.leader_of("n");
    let follower = (1..=3).find(|id| *id != leader).expect("three nodes");
    let id = cluster.ask(follower, execute("n", WRITE, &[&["INCR", "n"]]), "n");
    cluster.settle();
    let refused = cluster.answer(follower, id);
    assert!(matches!(refused, Some(Err(Refusal::NotLeader { leader: Some(it), .. })) if it == leader));
}

#[test]
fn a_program_waits_for_apply_whatever_its_consistency() {
    let mut cluster = Cluster::new();
    for consistency in [WriteConsistency::Eventual, WriteConsistency::Leader] {
        let op = execute("n", Access::Write(consistency), &[&["APPEND", "n", "x"]]);
        assert!(matches!(replies(cluster.do_at_leader("n", op))[..], [Value::Integer(_)]));
    }
}

#[test]
fn programs_of_other_shards_and_beyond_limits_are_refused_with_the_reason() {
    let mut cluster = Cluster::new();
    let own_shard = shard_of("k");
    let far = (0..)
        .map(|number| format!("far{number}"))
        .find(|key| shard_of(key) != own_shard)
        .expect("there is one");
    let elsewhere = cluster.do_at_leader("k", execute("k", WRITE, &[&["MSET", "k", "v", &far, "v"]]));
    assert!(matches!(elsewhere, Err(Refusal::Conflict { .. })), "{elsewhere:?}");
    let Op::Execute { mut program, consistency } = execute("k", WRITE, &[&["GET", "k"]]) else {
        unreachable!()
    };
    program.watched.push(Watched { namespace: 0, key: bytes(&far), version: 0 });
    let elsewhere = cluster.do_at_leader("k", Op::Execute { program, consistency });
    assert!(matches!(elsewhere, Err(Refusal::Conflict { .. })), "{elsewhere:?}");
    let long = "k".repeat(2000);
    let refused = cluster.do_at_leader(&long, execute(&long, WRITE, &[&["INCR", &long]]));
    assert!(matches!(refused, Err(Refusal::TooLarge { what: Oversize::Key, .. })), "{refused:?}");
    let half = "v".repeat(40 << 10);
    let refused =
        cluster.do_at_leader("k", execute("k", WRITE, &[&["SET", "k", &half], &["SET", "k", &half]]));
    assert!(matches!(refused, Err(Refusal::TooLarge { what: Oversize::Request, .. })), "{refused:?}");
    for commands in [&["SET", "k"][..], &["NONSENSE", "k"], &["DBSIZE"]] {
        let refused = cluster.do_at_leader("k", execute("k", WRITE, &[commands]));
        assert!(matches!(refused, Err(Refusal::Invalid { .. })), "{commands:?}: {refused:?}");
    }
    let refused = cluster.do_at_leader("k", execute("k", READ, &[&["GET", "k"], &["GETDEL", "k"]]));
    assert!(matches!(refused, Err(Refusal::Invalid { .. })), "{refused:?}");
    assert_eq!(cluster.read("k"), None);
}

#[test]
fn stages_count_what_was_written() {
    let mut cluster = Cluster::new();
    for _ in 0..10 {
        assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    }
    let leader = cluster.leader_of("k");
    let stages = cluster.node(leader).core.status().stages;
    assert!(stages.replicate.count >= 10, "{stages:?}");
    for stage in [&stages.replicate, &stages.queue, &stages.apply, &stages.wal] {
        assert!(stage.count > 0, "{stages:?}");
        assert_eq!(stage.buckets.iter().sum::<u64>(), stage.count);
    }
}

#[test]
fn writes_in_progress_are_answered_after_a_leadership_transfer() {
    for disk_returns in [true, false] {
        let mut cluster = Cluster::new();
        let (leader, shard) = (cluster.leader_of("n"), shard_of("n"));
        cluster.node(leader).disk_works = false;
        let id = cluster.ask(leader, execute("n", WRITE, &[&["INCR", "n"]]), "n");
        // The write is in the leader's log, and not yet committed, when the transfer begins.
        (1..=3).for_each(|node| cluster.node(node).asleep = node != leader);
        cluster.settle();
        (1..=3).for_each(|node| cluster.node(node).asleep = false);
        cluster.transfer(shard, leader % 3 + 1);
        if disk_returns {
            cluster.node(leader).release_writes();
        }
        cluster.pass(600);
        match cluster.answer(leader, id).expect("answered") {
            answer if disk_returns => assert_eq!(replies(answer), [Value::Integer(1)]),
            answer => assert_eq!(answer, Err(Refusal::Timeout)),
        }
    }
}

#[test]
fn a_follower_gathers_the_programs_of_a_lone_client_only_during_a_steady_stream() {
    let mut cluster = Cluster::new();
    let (leader, shard) = (cluster.leader_of("n"), shard_of("n"));
    let mut lag_after = |writes, pause_ms| {
        let pause = |cluster: &mut Cluster| {
            cluster.now = cluster.now.saturating_add(Nanos::from_millis(pause_ms));
            cluster.settle();
        };
        for _ in 0..writes {
            pause(&mut cluster);
            replies(cluster.do_at_leader("n", execute("n", WRITE, &[&["INCR", "n"]])));
        }
        pause(&mut cluster);
        let status = cluster.node(leader % 3 + 1).shard(shard).expect("a replica");
        status.committed - status.applied
    };
    assert_eq!(lag_after(5, 1), 0, "a short stream");
    assert!(lag_after(25, 1) > 1);
    assert_eq!(lag_after(0, 5), 0, "a pause ends the stream");
    assert_eq!(lag_after(10, 6), 0, "slow writes");
}

#[test]
fn a_follower_gathers_programs_only_briefly_while_another_commit_is_due() {
    for commits in [true, false] {
        let mut cluster = Cluster::new();
        let (leader, shard) = (cluster.leader_of("n"), shard_of("n"));
        let (follower, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let increment = || execute("n", WRITE, &[&["INCR", "n"]]);
        let lag = |cluster: &mut Cluster| {
            let status = cluster.node(follower).shard(shard).expect("a replica");
            status.committed - status.applied
        };
        replies(cluster.do_at_leader("n", increment()));
        // The follower learns of one commit together with the next entry, which no other node can store.
        cluster.node(follower).asleep = true;
        replies(cluster.do_at_leader("n", increment()));
        [leader, other].into_iter().for_each(|node| cluster.node(node).disk_works = false);
        cluster.ask(leader, increment(), "n");
        cluster.settle();
        cluster.node(follower).asleep = false;
        cluster.settle();
        assert_eq!(lag(&mut cluster), 1);
        if commits {
            cluster.node(leader).release_writes();
            cluster.settle();
        } else {
            cluster.pass(200);
        }
        assert_eq!(lag(&mut cluster), 0);
    }
}
