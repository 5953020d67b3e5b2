//! Exports the keys of a storage engine that belongs to no replica. `ringkv backup get` rebuilds such engines from a backup.

use std::sync::Arc;

use net::map::SlotRange;
use net::protocol::{Answer, Refusal};

use super::position::Export;
use super::settled::Settled;
use super::{PageStart, ReplicaId, ShardView, failed};
use crate::machine::Machine;

pub struct OfflineView(ShardView);

impl OfflineView {
    /// Opens the keys in these slots that have not expired at `wall_ms`.
    pub fn open(machine: &Machine, slots: SlotRange, wall_ms: u64) -> Result<OfflineView, Refusal> {
        let (engine, times) = (Arc::clone(machine.engine()), machine.times());
        let state = engine.view().map_err(|error| failed(&error.into(), false))?;
        let state =
            state.ok_or_else(|| Refusal::Invalid { why: "the storage engine has no views".to_owned() })?;
        Ok(OfflineView(ShardView {
            state: Settled::of(state),
            cut: None,
            replica: ReplicaId { shard: 0, incarnation: 0 },
            engine,
            slots,
            now_ms: times.clock_ms.max(wall_ms.saturating_add_signed(times.ahead_ms)),
            ahead_ms: times.ahead_ms,
            expects_repair: false,
            beyond: Default::default(),
        }))
    }

    pub fn start(&self) -> Export {
        Export::start(self.0.start(0, 0))
    }

    /// Returns what a node would answer. May block.
    pub fn page(&self, at: Export, limit: u32) -> Result<Answer, Refusal> {
        self.0.read(&PageStart::Export(at), limit)
    }
}
