//! Tests of the length of the log.

use super::*;

#[test]
fn a_long_log_shrinks_soon_after_a_flush() {
    let (mut cluster, large) = (Cluster::new(), "x".repeat(60 << 10));
    let (leader, shard) = (cluster.leader_of("k"), shard_of("k"));
    cluster.node(leader).core.config.replay_bytes = 2 << 20;
    for _ in 0..50 {
        cluster.do_at_leader("k", put("k", &large)).unwrap();
    }
    // Long enough for a pause of many seconds between two durability queries of a short log.
    cluster.pass(20_000);
    let before = cluster.node(leader).shard(shard).unwrap();
    assert!(before.first_index + 40 < before.applied, "the core has flushed by itself: {before:?}");
    let machines = &cluster.node(leader).machines;
    machines.values().for_each(|machine| machine.engine().flush().unwrap());
    cluster.pass(750);
    let after = cluster.node(leader).shard(shard).unwrap();
    assert!(after.first_index > before.first_index + 40, "{after:?}");
}

#[test]
fn a_log_over_its_limit_releases_all_shards_and_segments_at_once() {
    const LIMIT: u64 = 3 << 20;
    let mut cluster = Cluster::with(Settings { nodes: 1, wal_retain_bytes: LIMIT, ..Settings::default() });
    let large = "x".repeat(60 << 10);
    for key in (0..200).map(|number| format!("key{number}")) {
        cluster.do_at_leader(&key, put(&key, &large)).unwrap();
    }
    // One round flushes, and the next one drops the entries. The log frees segments with its next writes.
    for _ in 0..4 {
        cluster.pass(250);
        cluster.do_at_leader("k", put("k", "v")).unwrap();
    }
    let bytes = cluster.node(1).core.log.wal.borrow().used_bytes();
    assert!(bytes <= LIMIT, "{bytes} bytes");
}
