//! States of a storage engine that stay readable while it changes.

use super::values::stand_in::Beyond;
use super::{META_TAG, ScanPage, StoreError};

/// The keys that an engine may use for its position and its identity. Scans may return them.
pub const APPLIED_KEY: [u8; 2] = [META_TAG, b'a'];
pub const IDENTITY_KEY: [u8; 2] = [META_TAG, b'i'];

/// The state of an engine at one point in time: see [`StorageEngine::view`](super::StorageEngine::view).
pub trait StateView: Send + Sync {
    /// Like [`StorageEngine::scan`](super::StorageEngine::scan), in this state.
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError>;

    /// Like [`Self::scan`], but may return [stand-ins](super::values::stand_in) for the values that are `beyond` repair.
    fn scan_beyond(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
        _beyond: &Beyond,
    ) -> Result<ScanPage, StoreError> {
        self.scan(start, end, limit, bytes_max)
    }

    /// Returns the memory that the view keeps from being freed, as far as the engine knows.
    fn held_bytes(&self) -> u64 {
        0
    }

    /// Returns the index of the last entry in this state; `None` if the engine does not know it. Backups need it. May block.
    fn applied_index(&self) -> Result<Option<u64>, StoreError> {
        Ok(None)
    }
}
