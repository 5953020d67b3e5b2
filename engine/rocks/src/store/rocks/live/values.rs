//! A database and its directory as a [`ValueStore`].

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::{fs, io};

use bytes::Bytes;
use rocksdb::WriteBatch;

use super::Live;
use crate::host::files;
use crate::store::rocks::block_cache::Purpose;
use crate::store::rocks::keys;
use crate::store::rocks::rebuild::loan::Loan;
use crate::store::rocks::salvage::AFTER_ALL_KEYS;
use crate::store::rocks::tidy::lock;
use crate::store::rocks::value_files::{self, Draft, Unnamed};
use crate::store::values::cache::follow_moves;
use crate::store::values::catalog::Scratch;
use crate::store::values::findings::Findings;
use crate::store::values::ledger::{Leases, Ledger};
use crate::store::values::pass::Pass;
use crate::store::values::{self, Arrival, Extent, FileId, ValueStore, pointer};
use crate::store::young::headers::Header;
use crate::store::young::renames::Renamed;
use crate::store::{KeyVisitor, Lookup, StoreError};

/// Limit on the size of a new value file, well below that of the offsets in pointers.
const FILE_BYTES_MAX: u64 = 256 << 20;

impl Live {
    /// True if the database may have pointers.
    pub fn has_pointers(&self) -> bool {
        self.has_pointers.load(Ordering::SeqCst)
    }

    /// Returns the directory of the log; `None` if the collector must leave the database alone.
    pub fn log(&self) -> Option<&Path> {
        self.log.as_deref().filter(|_| !self.is_retired())
    }

    pub fn examine(&self, file: FileId) -> Option<fs::Metadata> {
        fs::metadata(self.files.path(file)).ok()
    }

    /// Returns the inode of each value file in the directory.
    pub fn inodes(&self) -> BTreeMap<FileId, u64> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| Some((FileId::of_name(entry.file_name().to_str()?)?, entry.ino())))
            .collect()
    }

    /// True if damage keeps the database from emptying a file. Each round would try again, in place of other files.
    pub(crate) fn cannot_empty(&self, file: FileId) -> bool {
        let damage = self.damage();
        damage.in_tables || (damage.files.contains(&file) && self.findings.count() > 0)
    }

    /// Returns the live bytes in value files, at most. Does not block.
    pub fn value_bytes(&self) -> u64 {
        self.value_bytes.load(Ordering::Relaxed)
    }

    /// True if the next flush puts large values into value files.
    pub fn separates(&self) -> bool {
        self.separates.load(Ordering::Relaxed)
    }

    /// Begins a pass, with the memory for reading the catalog. If the block cache cannot spare that, the pass scans.
    pub(crate) fn begin_pass(&self, victims: BTreeSet<FileId>) -> (Pass<Live>, Loan) {
        let (mut pass, mut loan) = (Pass::begin(self, victims.clone()), self.shared.loan(Purpose::Sweep));
        if !loan.grow(pass.sweep_bytes()) {
            // The first pass has not ended, so it leaves no catalog to read.
            pass = Pass::begin(self, victims);
        }
        (pass, loan)
    }

    /// Updates [`Self::value_bytes`].
    pub fn publish(&self, ledger: &Ledger) {
        self.value_bytes.store(ledger.live_bytes(), Ordering::Relaxed);
    }

    /// Returns the file whose name was dropped last. Closing it frees its space, if it has no other name.
    pub(crate) fn take_unlinked(&self) -> Option<fs::File> {
        lock(&self.unlinked).take()
    }

    fn io_error(&self, error: &io::Error) -> StoreError {
        self.failure(format!("cannot write a value file: {error}"))
    }

    /// Gives a file to the log, if it can become a segment. Returns true if it did.
    fn offer(&self, file: FileId) -> bool {
        let collector = self.shared.collector();
        let fits = |found: fs::Metadata| {
            found.len() == collector.segment_bytes() && values::may_recycle(found.nlink())
        };
        let log = self.log().filter(|_| collector.spares_max() > 0 && self.examine(file).is_some_and(fits));
        log.is_some_and(|log| {
            matches!(wal::disk::spares::offer(log, &self.files.path(file), collector.spares_max()), Ok(true))
        })
    }
}

impl ValueStore for Live {
    type Draft = Draft;

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    fn leases(&self) -> &Leases {
        &self.leases
    }

    fn file_bytes(&self) -> u64 {
        self.shared.collector().segment_bytes().min(FILE_BYTES_MAX)
    }

    fn visit_stored(&self, start: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), StoreError> {
        let visited = keys::visit(self.database(), &[], start, &AFTER_ALL_KEYS, visit);
        visited.map_err(|detail| self.table_failure(detail))
    }

    fn stored_value(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let stored = self.database().get_opt(key, &self.read_all).map_err(|error| self.error(&error))?;
        // Without value files, a value may look like a pointer.
        Ok(stored.filter(|it| self.has_pointers() || !pointer::is_ambiguous(key, it)).map(Bytes::from))
    }

    fn stored_index(&self) -> u64 {
        self.stored_index.load(Ordering::Acquire)
    }

    fn young_value(&self, key: &[u8]) -> (Option<Lookup>, Option<Header>, Option<u64>) {
        let young = self.young();
        (young.get(key), young.header(key), young.index())
    }

    fn renamed(&self, key: &[u8]) -> Option<Renamed> {
        self.young().renamed(key).cloned()
    }

    fn findings(&self) -> &Findings {
        &self.findings
    }

    fn note_damage(&self, key: &[u8], pointer: &[u8]) {
        let is_known = self.findings.contains(key, pointer);
        if let StoreError::Corrupt { detail, .. } = self.damaged(key, pointer, false)
            && !is_known
        {
            self.suspect(&detail);
        }
    }

    fn length_of(&self, file: FileId) -> u64 {
        match fs::metadata(self.files.path(file)) {
            Ok(about) => about.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            // A read decides.
            Err(_) => u64::MAX,
        }
    }

    fn repoint(&self, pointers: &[(&[u8], &[u8])]) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        pointers.iter().for_each(|(key, pointer)| batch.put(key, pointer));
        self.database().write_opt(batch, &self.write_options).map_err(|error| self.error(&error))?;
        // A read that has found an old pointer has cached it by now, or never will.
        self.change_young(|_| self.cache_epoch.fetch_add(1, Ordering::SeqCst));
        if self.is_cached.load(Ordering::SeqCst) {
            follow_moves(self.shared.value_cache(), self.cache_name.load(Ordering::SeqCst), pointers);
        }
        Ok(())
    }

    fn sync_stored(&self) -> Result<(), StoreError> {
        self.check_writable()?;
        self.flush_stored()
    }

    fn link(&self, file: FileId) -> bool {
        // A replica that cannot drop its names must not keep the new segments of the whole core.
        let is_stuck = self.damage().in_tables;
        let Some(log) = self.log().filter(|_| !is_stuck && self.shared.may_link()) else { return false };
        let segment = log.join(wal::file_name(wal::SegmentId(file.segment())));
        files::hard_link(&segment, &self.files.path(file)).is_ok()
    }

    fn create(&self) -> Result<(FileId, Draft), StoreError> {
        let file = FileId::from_random(value_files::random());
        let draft = Draft::create(self.files.path(file), self.shared.config().direct_writes);
        Ok((file, draft.map_err(|error| self.io_error(&error))?))
    }

    fn append(&self, draft: &mut Draft, data: &[u8]) -> Result<(), StoreError> {
        draft.append(data).map_err(|error| self.io_error(&error))
    }

    fn seal(&self, draft: Draft) -> Result<(), StoreError> {
        draft.seal().map_err(|error| self.io_error(&error))
    }

    fn create_scratch(&self) -> Option<Box<dyn Scratch>> {
        let space = self.shared.collector().space.get().cloned().unwrap_or_default();
        Some(Box::new(Unnamed::create(&self.folder, space, self.shared.loan(Purpose::List))?))
    }

    fn sync_names(&self) -> Result<(), StoreError> {
        files::sync(&self.folder).map_err(|error| self.io_error(&error))
    }

    fn read(&self, extents: &[Extent], arrival: &mut Arrival<'_>) -> Result<(), StoreError> {
        self.files.read(extents, arrival)
    }

    fn unlink(&self, file: FileId) {
        // In a directory that was copied without its links, another replica may be reading this replica's copy, even if
        // the cache of open files no longer has it.
        let is_read = self.files.close(file).is_some_and(|open| Arc::strong_count(&open) > 1)
            || self.shared.collector().has_copies();
        let had_damage = self.damage().files.remove(&file);
        if !is_read && !had_damage && self.offer(file) {
            return;
        }
        let path = self.files.path(file);
        // While the file is open, removing its last name frees nothing yet.
        let open = fs::OpenOptions::new().write(true).open(&path);
        if let Err(error) = files::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "cannot delete an empty value file; the next start tries again");
        }
        *lock(&self.unlinked) = open.ok().filter(|_| !is_read);
    }
}
