//! Tests of damaged segments in the log of a running node.

use wal::SegmentId;

use super::*;

fn damaged_shards(cluster: &mut Cluster, node: u64) -> usize {
    cluster.node(node).core.status().shards.iter().filter(|status| status.damaged).count()
}

#[test]
fn damaged_segment_is_released_without_further_writes() {
    for is_leader in [true, false] {
        let mut cluster = Cluster::new().settled();
        assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
        cluster.pass(500);
        let leader = cluster.leader_of("k");
        let node = if is_leader { leader } else { leader % 3 + 1 };
        let before = cluster.node(node).shard(shard_of("k")).unwrap();
        assert!(before.applied_durable < before.applied);

        cluster.node(node).core.scrub.note_damaged(SegmentId(1));
        assert_eq!(damaged_shards(&mut cluster, node), usize::try_from(SHARDS).unwrap() + 1);
        cluster.pass_until("the segment is released", 5_000, |cluster| damaged_shards(cluster, node) == 0);
        let after = cluster.node(node).shard(shard_of("k")).unwrap();
        assert!(after.applied_durable >= before.applied && after.term == before.term, "{after:?}");
        assert!(cluster.do_at_leader("k", put("k", "w")).is_ok());
        assert_eq!(cluster.read_at(node, "k", 200).as_deref(), Some("w"));
        assert!(cluster.nodes.iter().all(|node| node.core.counters.snapshots_installed == 0));
    }
}

#[test]
fn damaged_segment_stays_while_its_entries_are_not_applied() {
    let mut cluster = Cluster::new().settled();
    let node = cluster.leader_of("k") % 3 + 1;
    cluster.hold_batches(&[node]);
    assert!(cluster.do_at_leader("k", put("k", "v")).is_ok());
    cluster.pass(500);
    cluster.node(node).core.scrub.note_damaged(SegmentId(1));
    cluster.pass(3_000);
    assert!(damaged_shards(&mut cluster, node) > 0);
    cluster.apply_held(&[node]);
    cluster.pass_until("the segment is released", 5_000, |cluster| damaged_shards(cluster, node) == 0);
}
