//! Manual compactions of a database, which give the disk space of deleted and overwritten values back.

use std::collections::BTreeSet;
use std::ffi::{c_char, c_int};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, ptr};

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, BottommostLevelCompaction};

use super::Live;
use crate::store::rocks::collector::Occasion;
use crate::store::rocks::garbage::{BlobFile, Gain};
use crate::store::rocks::salvage::AFTER_ALL_KEYS;
use crate::store::rocks::tidy::lock;
use crate::store::{META_TAG, StoreError, Write};

/// Limit on the compactions of one garbage collection. It needs several only if there is little disk space.
const STEPS_MAX: usize = 16;
/// RocksDB's `BlobGarbageCollectionPolicy::kForce`.
const MOVE_VALUES: c_int = 0;
/// A file in the database's directory, from the removal of a range until its space is reclaimed.
const NOTE: &str = "RECLAIM";
/// Pause after the removal of a range, in which a caller may begin to reclaim its space.
const REMOVAL_PAUSE: Duration = Duration::from_secs(2);
/// Pause after a reclaim has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);

/// The progress of reclaiming the space of removed ranges.
pub(super) struct Reclaiming {
    /// RocksDB's sequence number of the last removal. Views with a lower one still need the keys.
    sequence: u64,
    /// The ranges whose space is not reclaimed yet.
    ranges: BTreeSet<(Vec<u8>, Vec<u8>)>,
    /// The time from which [`Live::resume_reclaim`] tries again, if a reclaim is unfinished.
    resume_at: Option<Instant>,
    /// True if compactions are cancelled. They then end without an error.
    pub is_stopped: bool,
}

impl Reclaiming {
    pub(crate) fn noted_in(folder: &Path) -> Self {
        let resume_at = folder.join(NOTE).exists().then(Instant::now);
        // The note does not say which ranges were removed.
        let ranges = resume_at.map(|_| (vec![META_TAG], AFTER_ALL_KEYS.to_vec())).into_iter().collect();
        Self { sequence: 0, ranges, resume_at, is_stopped: false }
    }
}

impl Live {
    /// Merges all tables with keys from `start` to `end`, both included, down to the last level, which
    /// removes tombstones.
    pub(crate) fn compact_range(&self, start: &[u8], end: &[u8]) -> Result<(), StoreError> {
        self.compact(Some((start, end)), 0.0)
    }

    /// Rewrites everything except deleted keys and values. Moves values out of all blob files, whatever their
    /// age, because a blob file is deleted only when no key refers to it. What a view, an error or a stop prevents is left
    /// to [`Self::resume_reclaim`].
    pub fn reclaim(&self) -> Result<(), StoreError> {
        // Also after a failed flush, so that it is resumed.
        self.flush().and(self.drop_removed(true))?;
        self.collect_values(Occasion::Reclaim)
    }

    /// Reclaims the space of removed ranges, if any. Rewrites only their tables, and blob files only for their garbage. The
    /// collector attends to the value files by itself.
    pub(crate) fn resume_reclaim(&self) -> Result<(), StoreError> {
        let Reclaiming { sequence, resume_at, .. } = *lock(&self.reclaiming);
        // A removal is noted before it is written.
        let is_due = resume_at.is_some_and(|time| time <= Instant::now())
            && sequence <= self.database().latest_sequence_number();
        if is_due && !self.is_damaged() { self.drop_removed(false) } else { Ok(()) }
    }

    /// Notes the ranges that the next write removes. The flush that makes it durable also syncs the directory.
    pub(super) fn note_removal(&self, writes: &[Write<'_>]) {
        let mut reclaiming = lock(&self.reclaiming);
        reclaiming.sequence = self.database().latest_sequence_number() + 1;
        reclaiming.resume_at.get_or_insert(Instant::now() + REMOVAL_PAUSE);
        reclaiming.ranges.extend(writes.iter().filter_map(|write| match *write {
            Write::DeleteRange { start, end } if start < end => Some((start.to_vec(), end.to_vec())),
            _ => None,
        }));
        if let Err(error) = fs::write(self.folder.join(NOTE), []) {
            tracing::warn!(path = %self.folder.display(), %error, "cannot note deleted keys for the next start");
        }
    }

    /// Drops removed keys from the tables, and their values from the blob files.
    fn drop_removed(&self, rewrites_all: bool) -> Result<(), StoreError> {
        let mut reclaiming = lock(&self.reclaiming);
        let (sequence, ranges) = (reclaiming.sequence, reclaiming.ranges.clone());
        // The figure is 0 without a view.
        let is_viewed = (1..sequence).contains(&self.figure("rocksdb.oldest-snapshot-sequence")?);
        reclaiming.resume_at = is_viewed.then(Instant::now);
        drop(reclaiming);
        if is_viewed {
            return Ok(());
        }
        let merged = match rewrites_all {
            true => self.compact(None, 1.0),
            false => ranges.iter().try_for_each(|(start, end)| self.compact_range(start, end)),
        };
        // A manual compaction skips the tables that a regular one writes meanwhile, and that one moves no values.
        let dropped = merged.and_then(|()| self.collect_garbage(Gain::RECLAIM));
        let mut reclaiming = lock(&self.reclaiming);
        if dropped.is_err() {
            reclaiming.resume_at = Some(Instant::now() + FAILURE_PAUSE);
        } else if reclaiming.sequence == sequence && !reclaiming.is_stopped {
            reclaiming.ranges.clear();
            // A note that stays only costs a compaction after the next start.
            let _ = fs::remove_file(self.folder.join(NOTE));
        }
        dropped
    }

    /// Merges the tables as far as keys have changed, which removes deleted keys and all unused blob files. Then rewrites
    /// blob files with garbage, as far as the free space allows.
    pub fn reclaim_removed(&self) -> Result<(), StoreError> {
        self.flush()?;
        // Value files come first: freeing one may take no space at all.
        let collected = self.collect_values(Occasion::FullDisk);
        // Many entries write only records of the state machine, which are at the start of the first table.
        let tables = self.tables()?;
        let last_level = tables.iter().map(|table| table.level).max().unwrap_or(0).max(1);
        let changed = tables.iter().filter(|table| table.level < last_level || table.num_deletions > 0);
        if let Some(end) = changed.filter_map(|table| table.end_key.as_deref()).max() {
            self.compact_range(&[META_TAG], end)?;
        }
        self.collect_garbage(Gain::FULL_DISK).and(collected)
    }

    /// Collects the value files of the whole node, because the database shares them with others.
    fn collect_values(&self, occasion: Occasion) -> Result<(), StoreError> {
        if self.has_pointers() { self.shared.collector().collect(occasion) } else { Ok(()) }
    }

    /// Rewrites the oldest blob files while that has the wanted gain.
    pub fn collect_garbage(&self, gain: Gain) -> Result<(), StoreError> {
        for _ in 0..STEPS_MAX {
            let blobs = self.blob_files()?;
            // The other half is for flushes, and for the rewrites of other cores.
            let Ok(space) = self.space() else { break };
            let (gain, room_bytes) = (gain.given(space.free, space.total), space.free / 2);
            let count =
                gain.files_to_rewrite(&blobs, self.figure("rocksdb.live-sst-files-size")?, room_bytes);
            if count == 0 {
                break;
            }
            let float = |count| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
            // RocksDB multiplies the share by the number of files, and rounds down.
            self.compact(None, ((float(count) + 0.5) / float(blobs.len())).min(1.0))?;
        }
        Ok(())
    }

    /// Returns the blob files, oldest first.
    pub(crate) fn blob_files(&self) -> Result<Vec<BlobFile>, StoreError> {
        let text = self.database().property_value("rocksdb.sstables").map_err(|error| self.error(&error))?;
        Ok(BlobFile::listed_in(&text.unwrap_or_default()))
    }

    /// Merges the tables of a key range, or all, down to the last level. Moves their values out of the `oldest` share of
    /// the blob files. The crate `rocksdb` cannot set that share for one compaction, so this uses the C interface.
    fn compact(&self, range: Option<(&[u8], &[u8])>, oldest: f64) -> Result<(), StoreError> {
        self.check_writable()?;
        let errors = self.figure("rocksdb.background-errors")?;
        let raw = |key: Option<&[u8]>| {
            key.map_or((ptr::null(), 0), |key| (key.as_ptr().cast::<c_char>(), key.len()))
        };
        let (start, end) = (raw(range.map(|range| range.0)), raw(range.map(|range| range.1)));
        // SAFETY: the database is open, the keys outlive the call, and the options are freed once, after it.
        unsafe {
            let options = ffi::rocksdb_compactoptions_create();
            ffi::rocksdb_compactoptions_set_exclusive_manual_compaction(options, 0);
            let last_level = BottommostLevelCompaction::ForceOptimized as u8;
            ffi::rocksdb_compactoptions_set_bottommost_level_compaction(options, last_level);
            ffi::rocksdb_compactoptions_set_blob_garbage_collection_policy(options, MOVE_VALUES);
            ffi::rocksdb_compactoptions_set_blob_garbage_collection_age_cutoff(options, oldest);
            ffi::rocksdb_compact_range_opt(
                self.database().as_raw_ptr(),
                options,
                start.0,
                start.1,
                end.0,
                end.1,
            );
            ffi::rocksdb_compactoptions_destroy(options);
        }
        // The call drops its status. Most errors stop all writes; the others, such as a lack of space, are only counted.
        self.check_writable()?;
        if self.figure("rocksdb.background-errors")? > errors {
            let kind = if self.follow_compactions() { "Corruption: " } else { "" };
            return Err(
                self.failure(format!("{kind}a compaction failed; the file LOG in this directory says why"))
            );
        }
        Ok(())
    }
}
