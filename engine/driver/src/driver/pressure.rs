//! Passes the pressures of the collector and the compactions to a core, and counts the writes that the node's cores have slowed down.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::Driver;
use super::shares::Reading;
use crate::core::{Cause, Pressure, compaction_pressure};
use crate::store::RocksShared;

/// The writes of a node that had to wait, and those that were refused because they could not.
#[derive(Default)]
pub struct SlowedWrites {
    pub waited: ByCause,
    pub refused: ByCause,
}

/// A counter for each of [`Cause::ALL`].
#[derive(Default)]
pub struct ByCause([AtomicU64; Cause::ALL.len()]);

impl ByCause {
    /// Returns the name of each cause, and its count.
    pub fn read(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Cause::ALL
            .into_iter()
            .zip(&self.0)
            .map(|(cause, count)| (cause.name(), count.load(Ordering::Relaxed)))
    }

    fn add(&self, counts: [u64; Cause::ALL.len()]) {
        for (sum, count) in self.0.iter().zip(counts).filter(|(_, count)| *count > 0) {
            sum.fetch_add(count, Ordering::Relaxed);
        }
    }
}

impl Driver {
    /// Gives the core its shares of the rate that the collector allows and of the disk space, and takes its counts.
    /// Tells the transfers whether it is busy.
    pub(super) fn pass_pressure(&self) {
        let (node, mut core) = (&self.mesh.node, self.core.borrow_mut());
        let mut shares = self.shares.borrow_mut();
        let (log_busy, is_slow) = core.share_disk(shares.crowd_percent());
        let (history_bytes, log_bytes) = (core.log().history_bytes(), core.log().end_lsn().0);
        shares.publish(&node.uses, Reading { at: Instant::now(), history_bytes, log_bytes, log_busy });
        let of_a_core = |bytes_per_s: u64| Pressure::allowing(shares.bytes_per_s(bytes_per_s));
        let (tables, pending_bytes) =
            node.stores.get().map(RocksShared::compaction_backlog).unwrap_or_default();
        core.set_pressure(
            node.stores.get().and_then(RocksShared::write_bytes_per_s).map_or(Pressure::NONE, of_a_core),
            compaction_pressure(tables, pending_bytes),
        );
        let wanted_bytes = self.transfers.wanted_bytes(Instant::now());
        self.space.set_wanted_bytes(wanted_bytes);
        core.history_mut().bytes_max =
            shares.history_bytes(self.space.history_bytes_max(&self.config, wanted_bytes));
        core.history_mut().is_room_wanted = wanted_bytes > 0;
        if self.load.borrow_mut().is_busy(self.started.elapsed()) {
            self.transfers.note_busy(Instant::now(), is_slow);
        }
        let slowed = core.take_slowed();
        node.slowed_writes.waited.add(slowed.waited);
        node.slowed_writes.refused.add(slowed.refused);
    }
}
