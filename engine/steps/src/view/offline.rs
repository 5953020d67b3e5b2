//! Exports the keys of a storage engine that belongs to no replica. `ringkv backup get` rebuilds such engines from a backup.

use std::sync::Arc;

use net::map::SlotRange;
use net::protocol::{Answer, Refusal};

use super::{Export, PageStart, View};
use crate::machine::Machine;

pub struct OfflineView(View);

impl OfflineView {
    /// Opens the keys in these slots that have not expired at `wall_ms`.
    pub fn open(machine: &Machine, slots: SlotRange, wall_ms: u64) -> Result<OfflineView, Refusal> {
        let times = machine.times();
        let now_ms = times.clock_ms.max(wall_ms.saturating_add_signed(times.ahead_ms));
        View::open(Arc::clone(machine.engine()), slots, (now_ms, times.ahead_ms), false).map(OfflineView)
    }

    pub fn start(&self) -> Export {
        Export::start(self.0.start(0, 0, 0))
    }

    /// Returns what a node would answer. May block.
    pub fn page(&self, at: Export, limit: u32) -> Result<Answer, Refusal> {
        self.0.read(&PageStart::Export(at), limit)
    }
}
