//! Checks that no body outlives its collection: when the applications have deleted their keys, only the long strings of the
//! plain workload have rows and owner rows.

use crate::machine::command::Record;
use crate::machine::redis::{Kind, head};
use crate::sim::oracle::Verdict;
use crate::sim::plan::{MS, SECOND};
use crate::sim::store::SimEngine;
use crate::sim::world::World;
use crate::store::{Lookup, ROW_TAG, ReadTier, StorageEngine};

/// Time for the collect entries. A leader walks the owner rows once per minute.
const BOUND: u64 = 90 * SECOND;
/// Share of the runs that wait for that walk. In the others the disks are reported as nearly full, which hastens it.
const PATIENT: u64 = 100_000;

impl World {
    /// Waits until no replica has other rows. The applications must have deleted their keys.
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
                    let page = hosted.engine.scan(&[ROW_TAG], &[ROW_TAG + 2], usize::MAX, usize::MAX);
                    let rows = page.expect("a live engine").items;
                    let kept = Vec::from_iter(
                        rows.iter().filter_map(|(key, row)| paged_body(&hosted.engine, key, row)),
                    );
                    if let Some((key, _)) =
                        rows.iter().find(|(key, _)| !kept.iter().any(|id| key[1..].starts_with(id)))
                    {
                        let (node, shard, key) = (node.id, replica.id.shard, key.escape_ascii());
                        return Some(format!("node {node} still has {key} in shard {shard}"));
                    }
                }
            }
        }
        None
    }
}

/// Returns the id in the key of an owner row, if the key that the row names has a paged string with that body.
fn paged_body<'a>(engine: &SimEngine, key: &'a [u8], row: &[u8]) -> Option<&'a [u8]> {
    // The owner's key follows a format byte and the first row.
    let (id, owner) = (key.strip_prefix(&[ROW_TAG + 1])?, row.get(9..)?);
    let Ok(Lookup::Found(stored)) = engine.get(owner, ReadTier::All) else { return None };
    let record = Record::parse(&stored).ok().filter(|it| Kind::of_flags(it.flags()) == Kind::Paged)?;
    let body = head::body_in(record.value())?;
    id.ends_with(&[&body.index.to_be_bytes()[..], &body.ordinal.to_be_bytes()].concat()).then_some(id)
}
