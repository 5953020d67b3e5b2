//! Compactions that meet damage. By default, RocksDB then refuses all writes, which would stop a shard that has no other
//! replica. Here only its own compactions pause, until the scrubber finds the tables intact.
//!
//! The damaged table stays, so a lookup of its lost keys keeps failing, and never finds an older value. The flushes since then
//! are merged with each other, so that their number stays small.

use std::collections::BTreeSet;
use std::ffi::{CString, c_void};
use std::ptr;
use std::sync::{Arc, Mutex};

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, LiveFile, Options};

use super::Live;
use crate::store::StoreError;
use crate::store::rocks::damage;
use crate::store::rocks::keys::take_error;
use crate::store::rocks::salvage::table_in;
use crate::store::rocks::tidy::lock;

/// RocksDB's `BackgroundErrorReason::kCompaction`.
const IN_COMPACTION: u32 = 1;
/// A merge takes at least this many tables.
const MERGED_MIN: usize = 4;

/// The error of the last compaction that has met damage, until the database has noted it.
type Failure = Mutex<Option<String>>;

/// The compactions of one database.
pub(super) struct Compactions {
    failure: Arc<Failure>,
    /// The tables that no merge may read. Compactions are paused while there are any.
    avoided: Mutex<BTreeSet<u64>>,
}

impl Compactions {
    /// Watches the compactions of the database that gets these options.
    pub(super) fn watch(options: &mut Options) -> Compactions {
        extern "C" fn ignore<A>(_: *mut c_void, _: A) {}
        extern "C" fn ignore_job<A>(_: *mut c_void, _: *mut ffi::rocksdb_t, _: A) {}
        let failure = Arc::<Failure>::default();
        // SAFETY: the options own the listener, which owns a reference to `failure` until it calls `release`.
        unsafe {
            let listener = ffi::rocksdb_eventlistener_create(
                Arc::into_raw(Arc::clone(&failure)).cast_mut().cast(),
                Some(release),
                Some(ignore_job),
                Some(ignore_job),
                Some(ignore_job),
                Some(ignore_job),
                Some(ignore),
                Some(ignore),
                Some(ignore_job),
                Some(on_error),
                Some(ignore),
                Some(ignore),
            );
            ffi::rocksdb_options_add_eventlistener(options.as_raw_ptr(), listener);
        }
        Compactions { failure, avoided: Mutex::default() }
    }
}

unsafe extern "C" fn release(failure: *mut c_void) {
    // SAFETY: `watch` has made the pointer, and the listener does not use it again.
    drop(unsafe { Arc::from_raw(failure.cast::<Failure>()) });
}

/// Takes the error from RocksDB if a compaction has met damage. Such a compaction has changed nothing.
unsafe extern "C" fn on_error(failure: *mut c_void, reason: u32, status: *mut ffi::rocksdb_status_ptr_t) {
    let mut error = ptr::null_mut();
    // SAFETY: the status is valid during the call, the error comes from RocksDB, and `watch` has made `failure`.
    unsafe {
        ffi::rocksdb_status_ptr_get_error(status, &raw mut error);
        if let Err(detail) = take_error(error)
            && reason == IN_COMPACTION
            && damage::is_in_tables(&detail)
            && !damage::is_of_write(&detail)
        {
            ffi::rocksdb_reset_status(status);
            *lock(&*failure.cast::<Failure>()) = Some(detail);
        }
    }
}

impl Live {
    /// Notes the damage that a compaction has met, and pauses or resumes the compactions. Returns true if they are paused.
    pub(crate) fn follow_compactions(&self) -> bool {
        let mut avoided = lock(&self.compactions.avoided);
        let (was_paused, failure) = (!avoided.is_empty(), lock(&self.compactions.failure).take());
        if let Some(detail) = failure {
            // The errors of blob files name no table.
            let newest = || table_in(&self.flushes().first()?.name);
            avoided.insert(table_in(&detail).or_else(newest).unwrap_or(0));
            drop(self.table_failure(detail));
        } else if was_paused && !self.damage().in_tables {
            avoided.clear();
        }
        let is_paused = !avoided.is_empty();
        if is_paused != was_paused
            && let Err(error) =
                self.database().set_options(&[("disable_auto_compactions", is_paused.to_string().as_str())])
        {
            tracing::warn!(path = %self.folder.display(), %error, "cannot pause or resume compactions");
        }
        is_paused
    }

    /// Returns the number of tables in the first level, and the bytes that await their compaction. Returns `None` while
    /// compactions are paused, because fewer writes would not help them.
    pub fn compaction_backlog(&self) -> Option<[u64; 2]> {
        let stats =
            self.stats().ok().filter(|_| lock(&self.compactions.avoided).is_empty() && !self.is_retired())?;
        Some([stats.level0_files, stats.compaction_pending_bytes])
    }

    /// Returns the tables of the first level, newest first.
    fn flushes(&self) -> Vec<LiveFile> {
        self.tables().unwrap_or_default().into_iter().filter(|table| table.level == 0).collect()
    }

    /// Merges the newest tables into one, while compactions are paused or far behind. A table joins only if it is at most twice as large as
    /// the newer ones together, so each key is rewritten a few times.
    pub(crate) fn merge_flushes(&self) -> Result<(), StoreError> {
        let (avoided, mut names, mut bytes) = (lock(&self.compactions.avoided).clone(), Vec::new(), 0);
        for table in self.flushes() {
            let is_avoided = table_in(&table.name).is_none_or(|number| avoided.contains(&number));
            if is_avoided || (bytes > 0 && table.size > 2 * bytes) {
                break;
            }
            bytes += table.size;
            names.push(CString::new(table.name).expect("the name comes from a C string"));
        }
        if names.len() < MERGED_MIN {
            return Ok(());
        }
        let (names, mut error) = (Vec::from_iter(names.iter().map(|name| name.as_ptr())), ptr::null_mut());
        // SAFETY: the database is open, the names outlive the call, and the other arguments may be null.
        let merged = unsafe {
            ffi::rocksdb_compact_files(
                self.database().as_raw_ptr(),
                ptr::null(),
                names.as_ptr(),
                names.len(),
                0,
                0,
                ptr::null_mut(),
                ptr::null_mut(),
                ptr::null_mut(),
                &raw mut error,
            );
            take_error(error)
        };
        // A compaction of RocksDB may have taken some of these tables, or the level for the result.
        let is_taken = |detail: &str| {
            ["being compacted", "does not exist", "same output level", "to up level"]
                .iter()
                .any(|it| detail.contains(it))
        };
        merged.or_else(|detail| if is_taken(&detail) { Ok(()) } else { Err(self.table_failure(detail)) })
    }
}
