//! Values in the memory of a database, which keep it open.

use std::sync::Arc;

use rocksdb::DBPinnableSlice;

use super::live::Live;

/// A value in RocksDB's memory, with its database.
pub(super) struct Pinned {
    /// Declared first, so that it is released before the database can close.
    slice: DBPinnableSlice<'static>,
    _live: Arc<Live>,
}

impl Pinned {
    pub(super) fn new(live: &Arc<Live>, slice: DBPinnableSlice<'_>) -> Self {
        // SAFETY: only the lifetime changes. The slice borrows from a database owned by `live`, which `_live`
        // keeps alive. Fields are dropped in order, so the slice is dropped first.
        let slice = unsafe { std::mem::transmute::<DBPinnableSlice<'_>, DBPinnableSlice<'static>>(slice) };
        Self { slice, _live: Arc::clone(live) }
    }
}

impl AsRef<[u8]> for Pinned {
    fn as_ref(&self) -> &[u8] {
        &self.slice
    }
}
