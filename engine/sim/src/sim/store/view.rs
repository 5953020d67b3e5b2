//! Views of a simulated engine.

use super::{Content, SimEngine};
use crate::store::values::ledger::Lease;
use crate::store::{ScanPage, StateView, StoreError};

/// The content at one point in time.
pub(super) struct View {
    content: Content,
    applied_index: u64,
    _lease: Lease,
}

impl View {
    pub(super) fn of(engine: &SimEngine) -> Result<View, StoreError> {
        let (_lease, state) = (engine.leases.take(), engine.live()?);
        Ok(View { content: state.content.clone(), applied_index: state.applied.index, _lease })
    }
}

impl StateView for View {
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        self.content.scan(start, end, limit, bytes_max)
    }

    fn applied_index(&self) -> Result<Option<u64>, StoreError> {
        Ok(Some(self.applied_index))
    }
}
