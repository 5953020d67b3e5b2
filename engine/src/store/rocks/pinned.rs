//! Parts of a database that keep it open: values in its memory, and views of its content.

use std::sync::Arc;

use rocksdb::{DBPinnableSlice, ReadOptions, Snapshot};

use super::live::Live;
use crate::store::{ScanPage, StoreError};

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

/// A view of a database at one point in time, which can be read later.
pub(super) struct View {
    /// Declared first, so that it is released before the database can close.
    snapshot: Snapshot<'static>,
    live: Arc<Live>,
}

impl View {
    pub(super) fn new(live: &Arc<Live>) -> Self {
        // SAFETY: as for `Pinned`: `live` keeps the database open and in place, and the snapshot is dropped first.
        let snapshot =
            unsafe { std::mem::transmute::<Snapshot<'_>, Snapshot<'static>>(live.database().snapshot()) };
        Self { snapshot, live: Arc::clone(live) }
    }

    pub(super) fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, StoreError> {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        self.live.scan_with(options, start, end, limit, bytes_max)
    }
}
