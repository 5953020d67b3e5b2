//! Tests of the apply lane, with tasks that take long.

use super::*;
use crate::core::{ApplyBatch, STALLED};

/// Returns a program that increments a key of a shard so many times.
fn increments(shard: u32, count: usize) -> Op {
    let key = key_in(shard);
    let command: &[&str] = &["INCR", &key];
    execute(&key, WRITE, &vec![command; count])
}

/// Sends a program to a shard's leader. On one node it becomes a long command, which runs until the test applies its batch.
fn begin_long(cluster: &mut Cluster, node: u64, shard: u32) -> Vec<ApplyBatch> {
    let leader = cluster.leader(shard).unwrap();
    cluster.hold_batches(&[node]);
    cluster.ask_shard(leader, increments(shard, 1000), shard);
    cluster.pass(100);
    let held = cluster.node(node).held_batches.take().unwrap();
    let (batches, others): (Vec<_>, Vec<_>) = held.into_iter().partition(|it| it.replica.shard == shard);
    assert_eq!(batches.len(), 1);
    cluster.node(node).perform(Effect::Apply(others));
    cluster.node(node).core.handle(Event::LongJobs(vec![shard]));
    batches
}

#[test]
fn entry_of_several_puts_counts_by_its_size_if_that_is_more() {
    let writes = [(1, 20 << 10), (2, 1), (2, 20 << 10)].map(|(count, length)| {
        let mut cluster = Cluster::with(Settings { nodes: 1, ..Settings::default() });
        let one = Mutation::Put { key: bytes("k"), value: bytes(&"v".repeat(length)), ttl_ms: None };
        cluster.hold_batches(&[1]);
        cluster.ask(1, write(vec![one; count]), "k");
        cluster.settle();
        cluster.node(1).held_batches.iter().flatten().map(ApplyBatch::writes).sum::<usize>()
    });
    assert_eq!(writes, [1, 2, 40]);
}

#[test]
fn long_tasks_do_not_stop_other_shards() {
    let mut cluster = Cluster::with(Settings { nodes: 1, ..Settings::default() });
    let increment = |cluster: &mut Cluster, shard| {
        let key = key_in(shard);
        cluster.ask(1, execute(&key, WRITE, &[&["INCR", &key]]), &key)
    };
    let long = [1, 2].map(|shard| (increment(&mut cluster, shard), cluster.run_until_apply()));
    let short = increment(&mut cluster, 3);
    assert!(cluster.run_until_apply().is_empty(), "entries gather behind two young tasks");
    cluster.pass(100);
    assert_eq!(replies(cluster.answer(1, short).expect("answered")), [Value::Integer(1)]);

    for (request, batches) in long.into_iter().rev() {
        assert!(cluster.answer(1, request).is_none());
        cluster.node(1).perform(Effect::Apply(batches));
        cluster.settle();
        assert_eq!(replies(cluster.answer(1, request).expect("answered")), [Value::Integer(1)]);
    }
}

#[test]
fn long_commands_close_only_the_gates_of_their_shards() {
    let mut cluster = Cluster::with(Settings { nodes: 1, ..Settings::default() }).settled();
    let long = [1, 2, 3].map(|shard| begin_long(&mut cluster, 1, shard));
    // These fit into a leader's backlog, but not together with the long commands.
    cluster.hold_batches(&[1]);
    let short = [(); 4].map(|()| cluster.ask_shard(1, increments(4, 1000), 4));
    cluster.settle();
    let status = cluster.node(1).shard(4).unwrap();
    assert_eq!(status.last_index - status.applied, 4);
    cluster.apply_held(&[1]);

    let late = cluster.ask_shard(1, increments(1, 1), 1);
    cluster.pass(600);
    assert!(short.into_iter().all(|id| cluster.answer(1, id).is_some_and(|answer| answer.is_ok())));
    assert_eq!(cluster.answer(1, late), Some(Err(STALLED)), "it is in no log");
    long.into_iter().for_each(|batches| cluster.node(1).perform(Effect::Apply(batches)));
    cluster.settle();
    assert_eq!(replies(cluster.do_at_shard(1, increments(1, 1))), [Value::Integer(1001)]);
}

#[test]
fn long_commands_cost_a_node_neither_the_room_nor_the_leadership_of_another_shard() {
    let mut cluster = Cluster::new().settled();
    let node = cluster.leader(4).unwrap();
    let long = [1, 2, 3].map(|shard| begin_long(&mut cluster, node, shard));
    cluster.pass(5_000);
    let leaders = [1, 2, 3, 4].map(|shard| cluster.leader(shard).unwrap() == node);
    assert_eq!(leaders, [false, false, false, true]);

    // The other replicas go on, with more than the node may have in flight.
    let value = "v".repeat(60 << 10);
    for _ in 0..30 {
        cluster.do_at_shard(1, put(&key_in(1), &value)).unwrap();
        cluster.pass(50);
    }
    assert_eq!(replies(cluster.do_at_shard(4, increments(4, 1))), [Value::Integer(1)]);
    assert_eq!(cluster.leader(4), Some(node));

    long.into_iter().for_each(|batches| cluster.node(node).perform(Effect::Apply(batches)));
    cluster.pass(1_000);
    let status = cluster.node(node).shard(1).unwrap();
    assert_eq!(status.applied, status.last_index);
}
