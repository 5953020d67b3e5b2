//! Tests of the length of the log.

use super::cluster::{Cluster, shard_of};
use super::put;

#[test]
fn a_long_log_shrinks_soon_after_a_flush() {
    let (mut cluster, large) = (Cluster::new(), "x".repeat(60 << 10));
    let (leader, shard) = (cluster.leader_of("k"), shard_of("k"));
    cluster.node(leader).core.set_replay_bytes(2 << 20);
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
