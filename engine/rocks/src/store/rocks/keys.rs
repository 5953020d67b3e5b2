//! Iteration over keys that does not read values from blob files.
//!
//! By default, RocksDB's iterators load the value of every key, with one disk access for each value in a blob
//! file. The option `allow_unprepared_value` prevents that. The crate `rocksdb` does not support it, so this
//! module uses the C interface.

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_uchar, c_void};
use std::ops::{ControlFlow, Range};
use std::ptr;
use std::sync::Arc;

use bytes::Bytes;
use librocksdb_sys as ffi;
use rocksdb::perf::{PerfStatsLevel, set_perf_stats};
use rocksdb::{AsRawPtr, DB};

use super::live::{Live, decode_applied};
use crate::store::values::ledger::Lease;
use crate::store::values::pointer::Pointer;
use crate::store::values::stand_in::{self, Beyond};
use crate::store::values::{Extent, ValueStore, repair};
use crate::store::young::Young;
use crate::store::{
    APPLIED_KEY, KeyVisitor, Lookup, ReadTier, ScanPage, Skip, StateView, StoreError, count_visited, emptied,
    skipping,
};
use crate::width::{u64_of, usize_of};

/// Calls `visit` with the keys of `[start, end)` in order, from one view of the database, and with those
/// values that are stored next to their keys. Leaves out the tables with the numbers `left_out`. Returns RocksDB's
/// message on an error.
pub(super) fn visit(
    database: &DB,
    left_out: &[u64],
    start: &[u8],
    end: &[u8],
    visit: &mut KeyVisitor<'_>,
) -> Result<(), String> {
    Walk::new(database, &left_out, end, ptr::null()).visit(start, visit)
}

/// See [`StorageEngine::visit_some`](crate::store::StorageEngine::visit_some). One iterator makes all seeks.
pub(super) fn visit_some(
    live: &Live,
    start: &[u8],
    end: &[u8],
    skip: &Skip<'_>,
    visit: &mut KeyVisitor<'_>,
) -> Result<(), StoreError> {
    let young = live.young().clone();
    let stored = |visit: &mut KeyVisitor<'_>| {
        let left_out = &[][..];
        let (walk, mut next) =
            (Walk::new(live.database(), &left_out, end, ptr::null()), Some(start.to_vec()));
        while let Some(from) = next.take().filter(|from| from[..] < *end) {
            walk.visit(&from, &mut |key, stored| {
                next = skip(key);
                if next.is_some() { ControlFlow::Break(()) } else { visit(key, live.inline(key, stored)) }
            })?;
        }
        Ok(())
    };
    young.visit(start, end, &mut skipping(skip, visit), stored).map_err(|detail| live.table_failure(detail))
}

/// Verifies the blocks of all tables, except filters and cached indexes. Returns RocksDB's message on an error.
pub(super) fn verify_tables(database: &DB) -> Result<(), String> {
    let mut error = ptr::null_mut();
    // SAFETY: the database is open, the options are freed once after their use, and the error comes from RocksDB.
    unsafe {
        let options = ffi::rocksdb_readoptions_create();
        ffi::rocksdb_readoptions_set_fill_cache(options, 0);
        ffi::rocksdb_verify_checksum_with_options(database.as_raw_ptr(), options, &raw mut error);
        ffi::rocksdb_readoptions_destroy(options);
        take_error(error)
    }
}

/// Stops RocksDB from counting the work of this thread. By default it counts each comparison of two keys, in a
/// thread-local variable that nothing reads.
pub(super) fn skip_perf_counts() {
    set_perf_stats(PerfStatsLevel::Disable);
}

/// A view of a database and its young values at one point in time, which can be read later.
pub(super) struct View {
    snapshot: *const ffi::rocksdb_snapshot_t,
    young: Young,
    /// The index of its last entry.
    index: u64,
    /// False if headers are enough.
    reads_strings: bool,
    lease: Lease,
    live: Arc<Live>,
}

// SAFETY: a snapshot of RocksDB is immutable, and any thread may use or release it.
unsafe impl Send for View {}
// SAFETY: each scan has an iterator of its own, and any number of them may read one snapshot.
unsafe impl Sync for View {}

impl View {
    pub(super) fn new(live: &Arc<Live>) -> View {
        View::with(live, || ())
    }

    /// Takes a view, and calls `meanwhile` before any further write set changes the young values.
    pub(super) fn with(live: &Arc<Live>, meanwhile: impl FnOnce()) -> View {
        // SAFETY: the database is open, and the view keeps it so.
        let take = |database: &DB| unsafe { ffi::rocksdb_create_snapshot(database.as_raw_ptr()) };
        let (young, ((), snapshot, stored), lease) =
            live.snapshot(|database| (meanwhile(), take(database), live.stored_index()));
        View {
            snapshot,
            index: young.index().unwrap_or(stored),
            reads_strings: true,
            young,
            lease,
            live: Arc::clone(live),
        }
    }

    pub(super) fn index(&self) -> u64 {
        self.index
    }

    pub(super) fn count(&self, Range { start, end }: Range<&[u8]>) -> Result<u64, StoreError> {
        let left_out = &[][..];
        let walk = Walk::new(self.live.database(), &left_out, end, self.snapshot);
        count_visited(|visit| self.young.visit(start, end, visit, |visit| walk.visit(start, visit)))
            .map_err(|detail| self.live.table_failure(detail))
    }

    /// See [`crate::store::EngineValueFiles::scan_headers`].
    pub(super) fn without_strings(mut self) -> View {
        self.reads_strings = false;
        self
    }

    /// Returns a view that may stay open for hours. It does not keep the files of later writes.
    pub(super) fn lasting(live: &Arc<Live>) -> View {
        let mut view = View::new(live);
        view.lease = live.leases().pin();
        view
    }

    /// Returns the value behind a damaged pointer if it exists elsewhere, or else its stand-in if it is `beyond` repair.
    fn read_damaged(&self, key: &Bytes, stored: Pointer<'_>, beyond: &Beyond) -> Result<Bytes, StoreError> {
        let head = self.young.update(key, Bytes::copy_from_slice(stored.head));
        let (live, pointer) = (&self.live, Pointer { head: &head, ..stored });
        // A view keeps its pointers when their values are repaired.
        if let Some(repaired) = repair::repaired(&**live, key, pointer, self.index)? {
            return Ok(repaired);
        }
        let error = live.damaged(key, &stored.stored(), true);
        if !matches!(error, StoreError::Corrupt { .. }) || !beyond.has(&**live, key, stored)? {
            return Err(error);
        }
        Ok(match Live::get(live, key, ReadTier::Memory) {
            // A cache may still have the value. Its start has the version.
            Ok(Lookup::Found(cached)) if pointer.has_start(key) && cached.starts_with(&head) => cached,
            _ => stand_in::of(key, pointer, self.applied_index()?.unwrap_or(self.index)),
        })
    }
}

impl StateView for View {
    fn held_bytes(&self) -> u64 {
        u64_of(self.young.bytes())
    }

    /// The removal of a range bypasses the young values, so `self.index` may be on the other side of it than the snapshot.
    fn applied_index(&self) -> Result<Option<u64>, StoreError> {
        if let Some(index) = self.young.index() {
            return Ok(Some(index));
        }
        let page = self.scan(&APPLIED_KEY, &[&APPLIED_KEY[..], &[0]].concat(), 1, 0)?;
        let applied = page.items.first().map(|(_, record)| decode_applied(record)).transpose();
        Ok(Some(applied.map_err(|detail| self.live.table_failure(detail))?.map_or(0, |it| it.index)))
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        self.scan_beyond(start, end, limit, bytes_max, &Beyond::None)
    }

    /// Returns a page. Does not read the stored values of keys that were overwritten or removed since the last flush.
    fn scan_beyond(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
        beyond: &Beyond,
    ) -> Result<ScanPage, StoreError> {
        let (database, left_out) = (self.live.database(), &[][..]);
        let walk = Walk::new(database, &left_out, end, self.snapshot);
        let (live, last, pointers) = (&self.live, RefCell::new(Vec::new()), RefCell::new(Vec::new()));
        let stored = |visit: &mut KeyVisitor<'_>| {
            walk.visit(start, &mut |key, stored| {
                last.borrow_mut().clear();
                let inline = live.inline(key, stored);
                last.borrow_mut().extend(stored.filter(|_| inline.is_none()).unwrap_or_default());
                visit(key, inline)
            })
        };
        // The values behind pointers are read together afterwards. Until then, the page has zeros of their length.
        let load = |key: &[u8]| {
            let last = last.borrow();
            let stored = self.young.renamed(key).map_or(&last[..], |renamed| &renamed.stored[..]);
            let Some(pointer @ Pointer { head, extent }) = live.pointer(key, stored) else {
                return walk.get(database, key);
            };
            if !self.reads_strings && pointer.has_start(key) {
                return Ok(emptied(head));
            }
            pointers.borrow_mut().push((key.to_vec(), head.to_vec(), extent));
            Ok(vec![0; head.len() + usize_of(extent.bytes)].into())
        };
        let page = self.young.scan(start..end, limit, bytes_max, stored, load);
        let mut page = page.map_err(|detail| live.table_failure(detail))?;
        // The last pointer may be that of the first key of the next page.
        let in_page = |(key, head, extent): (Vec<u8>, _, _)| {
            Some(((page.items.binary_search_by(|item| item.0[..].cmp(&key)).ok()?, head), extent))
        };
        let (heads, extents): (Vec<(usize, Vec<u8>)>, Vec<Extent>) =
            pointers.into_inner().into_iter().filter_map(in_page).unzip();
        let mut damaged = Vec::new();
        live.read(&extents, &mut |position, data| {
            let ((item, head), extent) = (&heads[position], extents[position]);
            match data {
                Some(data) => page.items[*item].1 = Pointer { head, extent }.value(data),
                None => damaged.push((*item, Pointer { head, extent })),
            }
            Ok(())
        })?;
        let mut result = Ok(());
        for (item, pointer) in damaged {
            let (key, value) = &mut page.items[item];
            // All are read, so that they are repaired together.
            result = self.read_damaged(key, pointer, beyond).map(|found| *value = found).and(result);
        }
        if self.young.has_headers() {
            page.items
                .iter_mut()
                .for_each(|(key, value)| *value = self.young.update(key, std::mem::take(value)));
        }
        result.map(|()| page)
    }
}

impl Drop for View {
    fn drop(&mut self) {
        // SAFETY: the snapshot belongs to this database, and no iterator uses it any more.
        unsafe { ffi::rocksdb_release_snapshot(self.live.database().as_raw_ptr(), self.snapshot) };
    }
}

/// An iterator with its options. The database, the end key, the snapshot and `left_out` must outlive it.
struct Walk {
    options: *mut ffi::rocksdb_readoptions_t,
    iterator: *mut ffi::rocksdb_iterator_t,
}

impl Walk {
    fn new(database: &DB, left_out: &&[u64], end: &[u8], snapshot: *const ffi::rocksdb_snapshot_t) -> Walk {
        // SAFETY: only this iterator uses the options, and they are freed after it. They refer to `database`,
        // `left_out` and `end`, which the caller borrows until the iteration ends.
        unsafe {
            let options = ffi::rocksdb_readoptions_create();
            ffi::rocksdb_readoptions_set_iterate_upper_bound(
                options,
                end.as_ptr().cast::<c_char>(),
                end.len(),
            );
            // These keys are read once, and would evict frequently used ones from the cache.
            ffi::rocksdb_readoptions_set_fill_cache(options, 0);
            ffi::rocksdb_readoptions_set_allow_unprepared_value(options, 1);
            ffi::rocksdb_readoptions_set_snapshot(options, snapshot);
            if !left_out.is_empty() {
                let state = ptr::from_ref(left_out).cast_mut().cast::<c_void>();
                ffi::rocksdb_readoptions_set_table_filter(options, state, None, Some(is_included));
            }
            let iterator = ffi::rocksdb_create_iterator(database.as_raw_ptr(), options);
            Walk { options, iterator }
        }
    }

    /// Returns the current key and value, which are valid until the iterator moves.
    fn item(&self) -> Option<(&[u8], &[u8])> {
        // SAFETY: the iterator is valid. RocksDB keeps the current item until the iterator moves, and the
        // borrow of `self` prevents that while the result is in use.
        unsafe {
            if ffi::rocksdb_iter_valid(self.iterator) == 0 {
                return None;
            }
            let (mut key_bytes, mut value_bytes) = (0, 0);
            let key = ffi::rocksdb_iter_key(self.iterator, &raw mut key_bytes);
            let value = ffi::rocksdb_iter_value(self.iterator, &raw mut value_bytes);
            Some((slice(key, key_bytes), slice(value, value_bytes)))
        }
    }

    fn visit(&self, start: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), String> {
        skip_perf_counts();
        // SAFETY: the iterator is valid, and so is `start` for the duration of the call.
        unsafe { ffi::rocksdb_iter_seek(self.iterator, start.as_ptr().cast::<c_char>(), start.len()) };
        while let Some((key, value)) = self.item() {
            // Values in blob files appear as empty.
            if visit(key, (!value.is_empty()).then_some(value)) == ControlFlow::Break(()) {
                break;
            }
            // SAFETY: the iterator is valid, and `key` and `value` are not used after this.
            unsafe { ffi::rocksdb_iter_next(self.iterator) };
        }
        let mut error = ptr::null_mut();
        // SAFETY: the iterator is valid, and the error comes from RocksDB.
        unsafe {
            ffi::rocksdb_iter_get_error(self.iterator, &raw mut error);
            take_error(error)
        }
    }

    /// Returns the value of a key that the iterator has found in a snapshot.
    fn get(&self, database: &DB, key: &[u8]) -> Result<Bytes, String> {
        let (mut error, mut bytes) = (ptr::null_mut(), 0);
        // SAFETY: all pointers are valid during the calls. The value is copied before it is freed.
        unsafe {
            let (database, at) = (database.as_raw_ptr(), key.as_ptr().cast::<c_char>());
            let pinned = ffi::rocksdb_get_pinned(database, self.options, at, key.len(), &raw mut error);
            take_error(error)?;
            if pinned.is_null() {
                return Err("Corruption: a scan found a key that a lookup does not find".to_owned());
            }
            let data = ffi::rocksdb_pinnableslice_value(pinned, &raw mut bytes);
            let value = Bytes::copy_from_slice(slice(data, bytes));
            ffi::rocksdb_pinnableslice_destroy(pinned);
            Ok(value)
        }
    }
}

/// # Safety
/// `error` must be null, or a string that RocksDB has allocated. It is freed.
pub(super) unsafe fn take_error(error: *mut c_char) -> Result<(), String> {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: guaranteed by the caller.
    unsafe {
        let text = CStr::from_ptr(error).to_string_lossy().into_owned();
        ffi::rocksdb_free(error.cast());
        Err(text)
    }
}

impl Drop for Walk {
    fn drop(&mut self) {
        // SAFETY: `new` created both. They are freed once, in the order that RocksDB requires.
        unsafe {
            ffi::rocksdb_iter_destroy(self.iterator);
            ffi::rocksdb_readoptions_destroy(self.options);
        }
    }
}

/// Returns whether an iteration reads a table.
///
/// # Safety
/// `left_out` must point to a `&[u64]`, and `properties` to those of a table.
unsafe extern "C" fn is_included(
    left_out: *mut c_void,
    properties: *const ffi::rocksdb_table_properties_t,
) -> c_uchar {
    // SAFETY: guaranteed by the caller.
    let (left_out, table) =
        unsafe { (*left_out.cast::<&[u64]>(), ffi::rocksdb_table_properties_orig_file_number(properties)) };
    c_uchar::from(!left_out.contains(&table))
}

/// # Safety
/// `data` must point to `length` bytes that outlive the result, or `length` must be 0.
unsafe fn slice<'a>(data: *const c_char, length: usize) -> &'a [u8] {
    match length {
        0 => &[],
        // SAFETY: guaranteed by the caller.
        _ => unsafe { std::slice::from_raw_parts(data.cast::<u8>(), length) },
    }
}
