//! Damage in the log of a running node. A read meets it first, and the next start finds it if the log still has that segment.

use raft::{Entry, LogReadError};
use wal::{ReadExtent, ReadPlan, SegmentId};

use crate::convert;
use crate::core::Event;
use crate::sim::trace::note;
use crate::sim::world::{Place, World};
use crate::width::{u64_of, usize_of};

/// Number of places that are tried for a bit that the read needs. Most bytes of a block are padding.
const ATTEMPTS: usize = 200;

/// Flips a bit in the data of a read, if they have that place.
fn flip(plan: &ReadPlan, buffers: &mut [Vec<u8>], (segment, offset): (SegmentId, u64)) {
    for (extent, buffer) in plan.extents().iter().zip(buffers).filter(|(it, _)| it.segment == segment) {
        if let Some(byte) =
            offset.checked_sub(extent.offset_bytes).and_then(|at| buffer.get_mut(usize_of(at)))
        {
            *byte ^= 1;
        }
    }
}

impl World {
    /// Reads entries, as the driver does. The checkers read the disk too, so the flipped bits are kept beside it.
    pub(in crate::sim) fn read_log(
        &mut self,
        place: Place,
        plan: &ReadPlan,
    ) -> Result<Vec<Entry>, LogReadError> {
        let slot = &self.nodes[place.node].cores[place.core];
        let mut buffers = slot.disk.read(plan);
        slot.flipped.iter().for_each(|at| flip(plan, &mut buffers, *at));
        let losses = &mut self.setup.losses;
        if !self.healed && losses.sector_rng.chance(losses.sectors) && self.may_lose(place.node) {
            self.damage_read(place, plan, &mut buffers);
        }
        let entries = plan.decode(&buffers).map_err(|_| {
            plan.extents().iter().for_each(|extent| self.push(place, Event::DamagedSegment(extent.segment)));
            LogReadError::Compacted
        })?;
        Ok(entries.into_iter().map(convert::raft_entry).collect())
    }

    fn damage_read(&mut self, place: Place, plan: &ReadPlan, buffers: &mut [Vec<u8>]) {
        for _ in 0..ATTEMPTS {
            let rng = &mut self.setup.losses.sector_rng;
            let ReadExtent { segment, offset_bytes, len_bytes } = *rng.pick(plan.extents());
            let at = (segment, offset_bytes + u64_of(rng.index(len_bytes)));
            flip(plan, buffers, at);
            if plan.decode(buffers).is_err() {
                note!(
                    self.now,
                    self.nodes[place.node].id,
                    place.core,
                    "damage an entry",
                    segment = segment.0
                );
                self.nodes[place.node].cores[place.core].flipped.insert(at);
                self.setup.losses.is_at_risk |= self.setup.losses.is_reckless;
                return;
            }
            flip(plan, buffers, at);
        }
    }

    /// True if the log of a running node still has such damage.
    pub(in crate::sim) fn has_bad_sector(&self, node: usize) -> bool {
        self.nodes[node].cores.iter().any(|slot| {
            slot.flipped.iter().any(|(segment, _)| slot.disk.files().any(|(other, _)| other == *segment))
        })
    }

    /// Leaves the damage on the disks of a node that has crashed.
    pub(in crate::sim) fn keep_bad_sectors(&mut self, node: usize) {
        for core in 0..self.nodes[node].cores.len() {
            for (segment, offset) in std::mem::take(&mut self.nodes[node].cores[core].flipped) {
                if self.nodes[node].cores[core].disk.files().any(|(other, _)| other == segment) {
                    // The shards may have shrunk since the damage.
                    self.setup.losses.is_at_risk = true;
                    self.damage(node, core, |disk, _, _| {
                        disk.flip_bit(segment, offset, 0);
                        Some(segment)
                    });
                }
            }
        }
    }
}
