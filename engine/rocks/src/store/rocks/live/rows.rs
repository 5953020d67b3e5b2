//! Keeps the [index of rows](crate::store::rocks::row_index) in step with a database.

use std::sync::atomic::Ordering;

use super::Live;
use crate::store::rocks::row_index::RowId;
use crate::store::young::{Table, Young};
use crate::store::{Lookup, Write};

impl Live {
    #[inline]
    pub(super) fn row_id(&self, key: &[u8]) -> Option<RowId> {
        RowId::of(self.cache_name.load(Ordering::SeqCst), key)
    }

    /// Records what the memory has of a row. The young values must have been locked since that lookup.
    pub(super) fn index_row(&self, id: RowId, found: Option<Lookup>) {
        let rows = self.shared.value_cache().rows();
        let Some(Lookup::Found(bytes)) = found else { return rows.clear(id) };
        self.is_cached.store(true, Ordering::SeqCst);
        rows.set(id, bytes);
    }

    /// Indexes the rows that have just become young.
    pub(super) fn index_written(&self, young: &Young, writes: &[Write<'_>]) {
        for write in writes {
            if let Write::Put { key, .. } | Write::Delete { key } = *write
                && let Some(id) = self.row_id(key)
            {
                self.index_row(id, young.get(key));
            }
        }
    }

    /// Takes those rows of a released table out of the index that the cache has not taken.
    pub(super) fn unindex_stored(&self, table: &Table) {
        let (cache, name) = (self.shared.value_cache(), self.cache_name.load(Ordering::SeqCst));
        if !self.has_redis_types.load(Ordering::SeqCst) {
            return;
        }
        for (key, _) in table.items() {
            if let Some(id) = RowId::of(name, key).filter(|_| !cache.contains(name, key)) {
                cache.rows().clear(id);
            }
        }
    }
}
