//! Commands that are answered between two turns.

use super::collections::{DATABASE, SHARD, cluster_with, run};
use super::*;
use crate::core::ShortRead;
use crate::machine::redis::table;

fn cluster() -> Cluster {
    cluster_with(Settings { lease: true, ..Settings::default() })
}

/// Tries a command on a node, some time after its last turn.
fn read(cluster: &mut Cluster, (node, shard): (u64, u32), later_ms: u64, line: &str) -> Option<Value> {
    let args = Vec::from_iter(line.split(' ').map(bytes));
    let spec = table::resolve(&args).unwrap();
    assert!(ShortRead::is_possible(spec, &args), "{line}");
    let core = &mut cluster.node(node).core;
    let time = (core.now.saturating_add(Nanos::from_millis(later_ms)), core.clock().wall_ms + later_ms);
    let read = ShortRead { space: Space::OneShard, namespace: DATABASE, spec, args: &args };
    let reply = core.read_command(|| time, shard, &read);
    assert_eq!(core.settle().count(), 0);
    reply.map(|(reply, _)| reply)
}

#[test]
fn short_read_needs_the_lease_of_its_shard() {
    let mut cluster = cluster();
    run(&mut cluster, WRITE, "MSET a 1 b 2");
    let leader = cluster.leader(SHARD).unwrap();
    let values = Value::Array(vec![Value::bulk("1"), Value::Null, Value::bulk("2")]);
    assert_eq!(read(&mut cluster, (leader, SHARD), 0, "MGET a c b"), Some(values));
    assert_eq!(read(&mut cluster, (leader % 3 + 1, SHARD), 0, "GET a"), None);
    assert_eq!(read(&mut cluster, (leader, SHARD), 5_000, "GET a"), None, "the process stood still");
    let other = cluster.leader(SHARD - 1).unwrap();
    assert_eq!(read(&mut cluster, (other, SHARD - 1), 0, "GET a"), None, "another shard has the key");
}

#[test]
fn only_a_sole_voter_answers_short_reads_without_a_lease() {
    for (replicas, expected) in [(1, Some(Value::bulk("1"))), (3, None)] {
        let mut cluster = cluster_with(Settings { replicas, ..Settings::default() });
        run(&mut cluster, WRITE, "SET a 1");
        let place = (cluster.leader(SHARD).unwrap(), SHARD);
        assert_eq!(read(&mut cluster, place, 0, "GET a"), expected);
    }
}

#[test]
fn short_read_reports_no_expiry_before_the_log() {
    let mut cluster = cluster();
    run(&mut cluster, WRITE, "SET brief 1 PX 3");
    run(&mut cluster, WRITE, "SET lasting 1");
    let place = (cluster.leader(SHARD).unwrap(), SHARD);
    assert_eq!(read(&mut cluster, place, 0, "EXISTS lasting brief"), Some(Value::Integer(2)));
    assert_eq!(read(&mut cluster, place, 5, "EXISTS lasting brief"), None);
    assert_eq!(read(&mut cluster, place, 0, "EXISTS lasting"), Some(Value::Integer(1)));
}

#[test]
fn few_short_reads_are_tried_while_most_fail() {
    let mut cluster = cluster();
    run(&mut cluster, WRITE, &format!("MSET short 1 long {}", "x".repeat(40 << 10)));
    let place = (cluster.leader(SHARD).unwrap(), SHARD);
    for line in ["MGET long long", "HGETALL short"].repeat(10) {
        assert_eq!(read(&mut cluster, place, 0, line), None);
    }
    let answered = Vec::from_iter((0..10).map(|_| read(&mut cluster, place, 0, "GET short").is_some()));
    assert!(!answered[0] && answered[9], "{answered:?}");
}

#[test]
fn commands_that_write_wait_or_may_take_long_are_no_short_reads() {
    for line in ["GETDEL a", "XREAD STREAMS a 0", "SUNION a b", "DBSIZE", "EVAL_RO 1 1 a"] {
        let args = Vec::from_iter(line.split(' ').map(bytes));
        assert!(!ShortRead::is_possible(table::resolve(&args).unwrap(), &args), "{line}");
    }
}
