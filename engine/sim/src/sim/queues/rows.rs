//! Checks that no body outlives its collection: when all keys are deleted, every replica loses all rows and owner rows.

use crate::sim::oracle::Verdict;
use crate::sim::plan::{MS, SECOND};
use crate::sim::world::World;
use crate::store::{ROW_TAG, StorageEngine};

/// Time for the collect entries. A leader walks the owner rows once per minute.
const BOUND: u64 = 90 * SECOND;
/// Share of the runs that wait for that walk. In the others the disks are reported as nearly full, which hastens it.
const PATIENT: u64 = 100_000;

impl World {
    /// Waits until no replica has a row. The applications must have deleted their keys.
    pub(in crate::sim) fn await_empty_bodies(&mut self) -> Verdict {
        if self.replica_with_rows().is_none() {
            return Ok(());
        }
        let (deadline, hastens) = (self.now + BOUND, !self.queues.rng.chance(PATIENT));
        self.tell_of_disks(hastens);
        let property = "the rows of deleted collections are freed";
        self.run_until_solved(deadline, 250 * MS, property, World::replica_with_rows)?;
        self.tell_of_disks(false);
        Ok(())
    }

    fn replica_with_rows(&self) -> Option<String> {
        let map = self.newest_map();
        for node in self.nodes.iter().filter(|node| map.node(node.id).is_some()) {
            for slot in &node.cores {
                for replica in slot.running.iter().flat_map(|core| core.replicas()) {
                    let Some(hosted) = slot.hosted.get(&replica.id) else { continue };
                    // Owner rows have the next tag.
                    let page =
                        hosted.engine.scan(&[ROW_TAG], &[ROW_TAG + 2], 1, usize::MAX).expect("a live engine");
                    if let Some((key, _)) = page.items.first() {
                        let (node, shard, key) = (node.id, replica.id.shard, key.escape_ascii());
                        return Some(format!("node {node} still has {key} in shard {shard}"));
                    }
                }
            }
        }
        None
    }
}
