//! What is known of the damage of one database, and the steps in which the [scrubber](crate::store::rocks::scrubber)
//! verifies it.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::ops::Range;
use std::ptr;
use std::sync::MutexGuard;
use std::time::Instant;

use librocksdb_sys as ffi;
use rocksdb::AsRawPtr;

use super::{IDENTITY_KEY, Live, identity};
use crate::store::rocks::salvage::AFTER_ALL_KEYS;
use crate::store::rocks::shared::MANIFEST_BYTES;
use crate::store::rocks::tidy::lock;
use crate::store::rocks::value_files::Reader;
use crate::store::rocks::{damage, inventory, keys};
use crate::store::values::pointer::Pointer;
use crate::store::values::{FileId, ValueStore};
use crate::store::young::Table;
use crate::store::{Soundness, StoreError};
use crate::width::{u64_of, usize_of};

/// Limits of one step of a routine pass.
const STEP_BYTES: usize = 1 << 20;
const STEP_KEYS: usize = 16 << 10;
/// RocksDB's default of `max_manifest_space_amp_pct`.
const MANIFEST_GROWTH_PERCENT: &CStr = c"500";

/// Never locked during I/O.
#[derive(Default)]
pub struct Damage {
    /// The value files with damage. They are never recycled.
    pub files: BTreeSet<FileId>,
    /// True if tables or blob files cannot be read.
    pub in_tables: bool,
    /// True if there may be more damage than is known, and true during the pass that finds out.
    pub is_suspect: bool,
    pub is_checking: bool,
    /// True if an operator wants a pass, and true during that pass.
    pub is_requested: bool,
    pub is_hurried: bool,
    /// The keys that a routine pass may be reading. It is done with those before them, and has not seen those after them.
    verifying: Range<Vec<u8>>,
    /// True while one of the first attempts of a rebuild reads or writes all tables.
    pub is_rebuilding: bool,
    /// Number of attempts to rebuild the tables, and the earliest time of the next.
    pub rebuilds: u32,
    pub rebuild_at: Option<Instant>,
    /// The time at which a rebuild without further progress has stalled.
    pub rebuild_stalls_at: Option<Instant>,
    /// True while the directory has the note about damage.
    is_noted: bool,
    /// Number of complete passes since the database was opened.
    pub passes: u64,
    /// The start of the last complete pass, in seconds since 1970.
    pub verified_s: Option<u64>,
}

impl Damage {
    pub fn at_start(is_noted: bool) -> Damage {
        Damage { is_suspect: is_noted, is_noted, ..Damage::default() }
    }
}

impl Live {
    pub fn damage(&self) -> MutexGuard<'_, Damage> {
        lock(&self.damage)
    }

    /// True if damage is known, or suspected.
    pub fn is_damaged(&self) -> bool {
        let damage = self.damage();
        damage.is_suspect || damage.is_checking || damage.in_tables || self.findings.count() > 0
    }

    pub fn soundness(&self, now_s: u64) -> Soundness {
        let damage = self.damage();
        Soundness {
            needs_copy: damage.in_tables,
            damaged_values: u64_of(self.findings.count()),
            repaired_values: self.findings.repaired(),
            is_scrubbing: damage.is_requested || damage.is_hurried,
            is_repairing: damage.is_rebuilding,
            scrubs: damage.passes,
            scrub_age_s: damage.verified_s.map(|verified_s| now_s.abs_diff(verified_s)),
        }
    }

    /// Notes a sign of damage. The scrubber then looks for more.
    pub fn suspect(&self, detail: &str) {
        self.damage().is_suspect = true;
        self.leave_note(detail);
    }

    fn leave_note(&self, detail: &str) {
        if !std::mem::replace(&mut self.damage().is_noted, true) {
            damage::note(&self.folder, detail);
        }
    }

    /// Removes the note about damage if none is left.
    pub(crate) fn tidy_note(&self) {
        // The pass may find more, and each new note logs an error.
        let is_hurried = self.damage().is_hurried;
        if !is_hurried && !self.is_damaged() && std::mem::take(&mut self.damage().is_noted) {
            damage::forget(&self.folder);
        }
    }

    /// Notes that the value behind a stored pointer cannot be read, and returns the error. `is_urgent` unless a pass over
    /// all keys has found it.
    pub fn damaged(&self, key: &[u8], stored: &[u8], is_urgent: bool) -> StoreError {
        let path = self.folder.clone();
        let file = Pointer::parse(key, stored).map(|pointer| pointer.extent.file);
        let Some(file) = file.filter(|_| !self.is_retired()) else { return StoreError::Destroyed { path } };
        let detail = format!("a value in {} is missing, or does not match its checksum", file.name());
        self.damage().files.insert(file);
        let is_new = self.findings.note(key, stored, is_urgent);
        self.damage().is_suspect |= (is_new && is_urgent) | self.findings.take_overflow();
        self.leave_note(&detail);
        StoreError::Corrupt { path, detail, key: Some(Box::new(bytes::Bytes::copy_from_slice(key))) }
    }

    /// Notes the keys that a routine pass is verifying. Waits for a flush, so that its renames and their check see the same keys.
    pub(crate) fn note_verifying(&self, start: &[u8], end: &[u8]) {
        let _ledger = self.ledger();
        self.damage().verifying = start.to_vec()..end.to_vec();
    }

    /// Verifies the renamed values of a table that was just stored, if damage may have been noted under their old keys, or the
    /// pass in progress may miss them. The caller has locked the ledger.
    pub(super) fn check_renames(&self, table: &Table) {
        let damage = self.damage();
        let (is_hurried, damaged_files) = (damage.is_hurried, damage.files.clone());
        let Range { start, end } = damage.verifying.clone();
        drop(damage);
        let (mut doubtful, mut extents) = (Vec::new(), Vec::new());
        for (key, renamed) in table.renames() {
            let extent = renamed.pointer(key).extent;
            let has_crossed = renamed.origin_max[..] >= start[..] && *key < end[..];
            if is_hurried || has_crossed || damaged_files.contains(&extent.file) {
                doubtful.push((key, &renamed.stored[..]));
                extents.push(extent);
            }
        }
        if extents.is_empty() {
            return;
        }
        let damaged = damage::damaged_values(&self.own_reader(), &extents);
        // After an error of the host, they wait for the next pass.
        self.damage().is_requested |= is_hurried && damaged.is_err();
        for position in damaged.unwrap_or_default() {
            drop(self.damaged(doubtful[position].0, doubtful[position].1, false));
        }
    }

    /// Stores the young renames if any points into a damaged file, because only a stored pointer can be repaired.
    pub fn store_renames(&self) {
        let damaged_files = self.damage().files.clone();
        let young = self.young().clone();
        if young.renames().any(|(key, renamed)| damaged_files.contains(&renamed.pointer(key).extent.file)) {
            // After an error, the flush that succeeds notes their damage again.
            let _ = self.store_young();
        }
    }

    /// Reads a value that is damaged in a checkpoint, if its key still points there. Notes whether it is damaged here too.
    pub(super) fn check_value(&self, key: &[u8], stored: &[u8]) {
        let _lease = self.leases().take();
        if let Some(Pointer { extent, .. }) = Pointer::parse(key, stored)
            && let Ok(Some(present)) = self.stored_value(key)
            && Pointer::parse(key, &present).is_some_and(|it| it.extent == extent)
            && matches!(self.files.read_one(extent), Ok(None))
        {
            drop(self.damaged(key, &present, true));
        }
    }

    /// Verifies all that a start may read, all tables and blob files, and that RocksDB still takes writes. Returns the number
    /// of bytes.
    pub(crate) fn scrub_tables(&self) -> Result<u64, StoreError> {
        let (database, failed) = (self.database(), |detail| self.table_failure(detail));
        self.scrub_flushed();
        let listed = inventory::list(database).map_err(failed)?;
        listed
            .iter()
            .try_for_each(|(name, bytes)| inventory::verify(database, name, *bytes))
            .map_err(failed)?;
        // With another release of the library, the tables were only opened.
        if !self.shared.finds_blocks() {
            keys::verify_tables(database).map_err(failed)?;
        }
        let bytes = listed.values().sum();
        match self.check_writable() {
            Err(error @ StoreError::Corrupt { .. }) => Err(error),
            _ => Ok(bytes),
        }
    }

    /// Replaces a damaged manifest. The open database knows all that it has lost, but the next start would not.
    pub(crate) fn repair_manifest(&self) -> Result<(), StoreError> {
        let database = self.database();
        let is_damaged = |(name, bytes): (&String, &u64)| {
            !inventory::is_data(name)
                && inventory::verify(database, name, *bytes).is_err_and(|it| damage::is_reported(&it))
        };
        if !inventory::list(database).map_err(|detail| self.table_failure(detail))?.iter().any(is_damaged) {
            return Ok(());
        }
        // A flush begins a new manifest if the present one has reached these limits.
        let limited = self.limit_manifest(0, c"0");
        let ledger = self.ledger();
        let written = database.put_opt(IDENTITY_KEY, identity(self.format()), &self.write_options);
        drop(ledger);
        let flushed = written.map_err(|error| self.error(&error)).and_then(|()| self.flush_stored());
        limited.and(flushed).and(self.limit_manifest(MANIFEST_BYTES, MANIFEST_GROWTH_PERCENT))?;
        tracing::info!(path = %self.folder.display(), "replaced the damaged manifest of a database");
        Ok(())
    }

    fn limit_manifest(&self, bytes: usize, growth_percent: &CStr) -> Result<(), StoreError> {
        let (bytes, mut error) = (CString::new(bytes.to_string()).expect("digits"), ptr::null_mut());
        let names = [c"max_manifest_file_size".as_ptr(), c"max_manifest_space_amp_pct".as_ptr()];
        let (database, values) = (self.database(), [bytes.as_ptr(), growth_percent.as_ptr()]);
        // SAFETY: the database is open, the strings outlive the call, and the error comes from RocksDB.
        let set = unsafe {
            ffi::rocksdb_set_db_options(
                database.as_raw_ptr(),
                2,
                names.as_ptr(),
                values.as_ptr(),
                &raw mut error,
            );
            keys::take_error(error)
        };
        set.map_err(|detail| self.failure(detail))
    }

    /// Verifies some values, from the key `start` on. Returns the next key, and the number of bytes.
    pub(crate) fn scrub_values(&self, start: &[u8]) -> Result<(Option<Vec<u8>>, u64), StoreError> {
        self.note_verifying(start, &AFTER_ALL_KEYS);
        let _lease = self.leases().take();
        let mut cursor = self.cursor_at(start);
        let (mut records, mut extents, mut bytes, mut keys) = (Vec::new(), Vec::new(), 0, 0);
        while let Some((key, stored)) = cursor.item().filter(|_| bytes < STEP_BYTES && keys < STEP_KEYS) {
            (bytes, keys) = (bytes + key.len() + stored.len(), keys + 1);
            if let Some(Pointer { extent, .. }) = self.pointer(key, stored) {
                bytes += usize_of(extent.bytes);
                records.push((key.to_vec(), stored.to_vec()));
                extents.push(extent);
            }
            cursor.next();
        }
        for position in damage::damaged_values(&self.own_reader(), &extents)? {
            drop(self.damaged(&records[position].0, &records[position].1, false));
        }
        cursor.status().map_err(|error| self.table_failure(error.into_string()))?;
        if let Some(next) = cursor.key() {
            self.note_verifying(next, next);
        }
        Ok((cursor.key().map(<[u8]>::to_vec), u64_of(bytes)))
    }

    /// Returns a reader that opens its files anew. Those that the node has open would hide the loss of their names.
    pub(crate) fn own_reader(&self) -> Reader {
        Reader::new(&self.folder, &self.shared)
    }

    /// Like [`Self::failure`], for an error of RocksDB itself, which knows no value files.
    pub(crate) fn table_failure(&self, mut detail: String) -> StoreError {
        if damage::is_in_tables(&detail) && !damage::is_reported(&detail) {
            detail.insert_str(0, "Corruption: ");
        }
        let error = self.failure(detail);
        // After `is_suspect`, so that a pass that is ending does not clear it.
        self.damage().in_tables |= matches!(error, StoreError::Corrupt { .. });
        error
    }
}
