//! Tests of the apply lane, with tasks that take long.

use net::resp::Value;

use super::programs::{WRITE, execute, replies};
use super::*;
use crate::core::{ApplyBatch, Effect};

/// Runs the only node until it has nothing left to do, and returns the batches that it wants applied.
fn batches_of(cluster: &mut Cluster) -> Vec<ApplyBatch> {
    let (node, mut taken) = (cluster.node(1), Vec::new());
    while let Some(event) = node.events.pop_front() {
        node.core.handle(event);
        for effect in node.core.settle() {
            match effect {
                Effect::WriteWal(batch) => node.events.push_back(Event::WalWritten { batch: batch.id }),
                Effect::Apply(batches) => taken.extend(batches),
                other => panic!("{other:?}"),
            }
        }
    }
    taken
}

#[test]
fn long_tasks_do_not_stop_other_shards() {
    let mut cluster = Cluster::with(Settings { nodes: 1, ..Settings::default() });
    let key_in = |shard| (0..).map(|number| format!("k{number}")).find(|key| shard_of(key) == shard).unwrap();
    let increment = |cluster: &mut Cluster, shard| {
        let key = key_in(shard);
        cluster.ask(1, execute(&key, WRITE, &[&["INCR", &key]]), &key)
    };
    let long = [1, 2].map(|shard| (increment(&mut cluster, shard), batches_of(&mut cluster)));
    let short = increment(&mut cluster, 3);
    assert!(batches_of(&mut cluster).is_empty(), "entries gather behind two young tasks");
    cluster.pass(100);
    assert_eq!(replies(cluster.answer(1, short).expect("answered")), [Value::Integer(1)]);

    for (request, batches) in long.into_iter().rev() {
        assert!(cluster.answer(1, request).is_none());
        cluster.node(1).perform(Effect::Apply(batches));
        cluster.settle();
        assert_eq!(replies(cluster.answer(1, request).expect("answered")), [Value::Integer(1)]);
    }
}
