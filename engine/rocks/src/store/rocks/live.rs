//! One open database.

mod ages;
mod checkpoint;
mod compact;
mod count;
mod errors;
mod flushed;
mod paused;
mod read;
mod scrub;
mod values;
mod write;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use bytes::Bytes;
use rocksdb::{DB, DBRawIterator, LiveFile, ReadOptions, ReadTier as RocksTier, WriteOptions};

pub(super) use self::errors::open_error;
use super::levels::Levels;
use super::rebuild::Fetched;
use super::retired::RetiredDatabase;
use super::shared::RocksShared;
use super::tidy::{Turn, lock};
use super::value_files::Reader;
use super::{damage, keys};
use crate::host::files;
use crate::host::ring::OpenFile;
use crate::store::tally::Tallies;
use crate::store::values::FileId;
use crate::store::values::findings::Findings;
use crate::store::values::ledger::{Leases, Ledger};
use crate::store::values::pointer::Pointer;
use crate::store::young::Young;
use crate::store::{
    APPLIED_KEY, Applied, IDENTITY_KEY, KeyVisitor, OpenError, SizeVisitor, StoreError, StoreStats, open_read,
};
use crate::width::u64_of;

/// The identity record has this, and then the format u32, little-endian.
const MAGIC: &[u8; 6] = b"RingKV";
/// The format of a database without pointers, and that from its first pointer on.
const FORMAT: u32 = 1;
const FORMAT_POINTERS: u32 = 2;
/// Added to either format once the database has [`crate::store::REDIS_TYPES_KEY`].
const FORMAT_STEP_REDIS_TYPES: u32 = 2;
const FORMAT_NEWEST: u32 = FORMAT_POINTERS + FORMAT_STEP_REDIS_TYPES;
/// A file that every database has.
const CURRENT: &str = "CURRENT";
/// The record of the applied position has index u64 and term u64, little-endian.
const APPLIED_BYTES: usize = 16;

/// An open database. It closes when the last `Arc` is dropped, and deletes its files if it was retired.
pub(super) struct Live {
    /// `Some` until this is dropped.
    database: Option<DB>,
    folder: PathBuf,
    generation: u64,
    /// The position returned by `applied`.
    applied: Mutex<Applied>,
    /// The index of the last batch in the database. Changes only while the ledger is locked.
    stored_index: AtomicU64,
    /// The writes that the database does not have yet. Never locked during disk I/O, because executors use it.
    young: RwLock<Young>,
    /// Held while the database is written, so that the tables of young values arrive in order.
    ledger: Mutex<Ledger>,
    leases: Leases,
    tallies: Tallies,
    unlinked: Mutex<Option<std::fs::File>>,
    files: Reader,
    /// The directory of the log whose segments the database may link.
    log: Option<PathBuf>,
    /// True if large values go into value files, and if some have.
    separates: AtomicBool,
    /// True if flushes add values to the cache.
    expects_reads: AtomicBool,
    has_pointers: AtomicBool,
    /// True if the database has [`crate::store::REDIS_TYPES_KEY`].
    has_redis_types: AtomicBool,
    /// The live bytes in value files.
    value_bytes: AtomicU64,
    /// The database's name in the cache of values, and the number of times that a table was frozen or pointers were replaced.
    cache_name: AtomicU64,
    cache_epoch: AtomicU64,
    /// False while the cache has never had anything of the database.
    is_cached: AtomicBool,
    /// Number of further lookups that leave blocks to the threads, because one has met a closed file.
    wary_lookups: AtomicU64,
    /// The shape, and whether new blocks are wanted in the cache. `None` if it was opened with small levels, until a flush sets it.
    levels: Mutex<Option<(Levels, bool)>>,
    /// See [`Levels::merged_flushes`].
    phase: u64,
    write_options: WriteOptions,
    read_memory: ReadOptions,
    read_all: ReadOptions,
    read_persisted: ReadOptions,
    /// Number of calls of `apply`.
    writes: AtomicU64,
    /// Held while the background thread of `tidy` works on the database.
    turn: Turn,
    reclaiming: Mutex<compact::Reclaiming>,
    compactions: paused::Compactions,
    damage: Mutex<scrub::Damage>,
    findings: Findings,
    flushed: flushed::Flushed,
    /// By the number of a table: an entry after which it has no write.
    written: Mutex<BTreeMap<u64, u64>>,
    /// Held during each step of a rebuild.
    pub(super) fetched: Mutex<Option<Fetched>>,
    /// True after the database was replaced or destroyed.
    retired: AtomicBool,
    /// Path of the files to delete, after the database was retired.
    remains: Mutex<PathBuf>,
    shared: RocksShared,
}

impl Live {
    /// Creates a durable database with an identity record at `folder`, and closes it.
    pub(super) fn create(folder: &Path, shared: &RocksShared) -> Result<(), OpenError> {
        let failed = |error| open_error(folder, &error);
        let mut options = shared.options().map_err(failed)?;
        options.create_if_missing(true);
        options.set_error_if_exists(true);
        let database = DB::open(&options, folder).map_err(failed)?;
        database.put_opt(IDENTITY_KEY, identity(FORMAT), &write_options()).map_err(failed)?;
        database.flush().map_err(failed)
    }

    /// Opens the database at `folder`. `log` is the directory of its log.
    pub(super) fn open(
        folder: &Path,
        generation: u64,
        log: Option<&Path>,
        shared: &RocksShared,
    ) -> Result<Self, OpenError> {
        let names = files::names(folder).map_err(open_read(folder))?;
        let ledger = Ledger::open(names.iter().filter_map(|name| FileId::of_name(name)));
        let tables = names.iter().filter(|name| name.ends_with(".sst")).count();
        let levels = Levels::at_start(ledger.is_unknown(), tables);
        // The phase stays the same over restarts, so that no compaction becomes due by one.
        let inode = std::fs::metadata(folder).map_or(0, |about| about.ino());
        let phase = u64::from(crc32c::crc32c(&inode.to_le_bytes()));
        let mut options = shared.options_for(levels, phase).map_err(|error| open_error(folder, &error))?;
        let compactions = paused::Compactions::watch(&mut options);
        flushed::Flushed::check(folder, shared)?;
        let database = DB::open(&options, folder).map_err(|error| open_error(folder, &error))?;
        let (applied, has_pointers) = identify(&database, folder)?;
        // A crash may have left files before the first pointer was durable. The collector must see them too.
        let has_pointers = has_pointers || ledger.is_unknown();
        let flushed = flushed::Flushed::at(folder, applied.index, database.latest_sequence_number());
        let has_redis_types = format_of(&database, folder)? > FORMAT_POINTERS;
        let mut ledger = ledger.at(applied.index, has_pointers);
        let written = ages::read(folder, &names, applied.index, &mut ledger);
        Ok(Self {
            database: Some(database),
            folder: folder.to_owned(),
            generation,
            applied: Mutex::new(applied),
            stored_index: AtomicU64::new(applied.index),
            young: RwLock::default(),
            ledger: Mutex::new(ledger),
            leases: Leases::default(),
            tallies: Tallies::default(),
            unlinked: Mutex::default(),
            files: Reader::sharing(folder, shared, shared.open_files()),
            log: log.map(Path::to_owned),
            separates: AtomicBool::new(has_pointers),
            expects_reads: AtomicBool::new(true),
            has_pointers: AtomicBool::new(has_pointers),
            has_redis_types: AtomicBool::new(has_redis_types),
            value_bytes: AtomicU64::new(0),
            cache_name: AtomicU64::new(shared.value_cache().new_name()),
            cache_epoch: AtomicU64::new(0),
            is_cached: AtomicBool::new(false),
            wary_lookups: AtomicU64::new(0),
            levels: Mutex::new((!levels.is_small()).then_some((levels, false))),
            phase,
            write_options: write_options(),
            read_memory: read_options(RocksTier::BlockCache),
            read_all: read_options(RocksTier::All),
            read_persisted: read_options(RocksTier::Persisted),
            writes: AtomicU64::new(0),
            turn: Turn::default(),
            reclaiming: Mutex::new(compact::Reclaiming::noted_in(folder)),
            compactions,
            damage: Mutex::new(scrub::Damage::at_start(damage::is_noted(folder))),
            findings: Findings::default(),
            flushed,
            written: Mutex::new(written),
            fetched: Mutex::default(),
            retired: AtomicBool::new(false),
            remains: Mutex::new(PathBuf::new()),
            shared: shared.clone(),
        })
    }

    /// Fails unless there is a database at `folder`, valid or not.
    pub(super) fn check_is_at(folder: &Path) -> Result<(), OpenError> {
        let detail = "the directory contains no database";
        let missing = || OpenError::Foreign { path: folder.to_owned(), detail: detail.to_owned() };
        folder.join(CURRENT).exists().then_some(()).ok_or_else(missing)
    }

    /// Returns the position of the database at `folder`, and the value of `key`. Does not change the
    /// database.
    pub(super) fn peek(
        folder: &Path,
        key: &[u8],
        shared: &RocksShared,
    ) -> Result<(Applied, Option<Bytes>), OpenError> {
        let failed = |error| open_error(folder, &error);
        // Opening would create the directory, for the info log.
        Self::check_is_at(folder)?;
        Self::check_record_types(folder)?;
        let peek = || {
            let options = shared.options().map_err(failed)?;
            let database = DB::open_for_read_only(&options, folder, false).map_err(failed)?;
            let (applied, has_pointers) = identify(&database, folder)?;
            let Some(stored) = database.get(key).map_err(failed)? else { return Ok((applied, None)) };
            let Some(pointer) = Pointer::parse(key, &stored).filter(|_| has_pointers) else {
                return Ok((applied, Some(stored.into())));
            };
            let (path, read) = (folder.to_owned(), Reader::new(folder, shared).read_one(pointer.extent));
            match read {
                Ok(Some(data)) => Ok((applied, Some(pointer.value(data.as_ref())))),
                Ok(None) => Err(OpenError::Corrupt {
                    path,
                    detail: format!("{} is damaged", pointer.extent.file.name()),
                }),
                Err(error) => Err(OpenError::Io { path, detail: error.to_string() }),
            }
        };
        let peeked = peek();
        // The info log is not part of the database, and reading a snapshot must not change it.
        super::folder::remove_info_logs(folder)?;
        peeked
    }

    /// Reads everything in the database at `path`, which has the same files as this one.
    pub(super) fn verify_checkpoint(&self, path: &Path, pace: &dyn Fn(usize)) -> Result<(), StoreError> {
        let found = |key: &[u8], stored: &[u8]| self.check_value(key, stored);
        let verified =
            damage::verify(path, &self.shared, pace, &found).map_err(|detail| self.failure(detail));
        super::folder::remove_info_logs(path).map_err(|error| self.failure(error.to_string()))?;
        verified
    }

    /// Reads everything, and notes whether anything is damaged.
    pub(super) fn verify(&self) -> Result<(), StoreError> {
        let _lease = self.leases.take();
        damage::read_all(self.database(), &self.folder, &self.shared, &|_| (), &|_, _| ())
            .map_err(|detail| self.failure(detail))?;
        let mut damage = self.damage();
        (damage.is_suspect, damage.is_checking, damage.in_tables) = (false, false, false);
        drop(damage);
        self.findings.clear();
        self.tidy_note();
        Ok(())
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn applied(&self) -> Applied {
        *lock(&self.applied)
    }

    pub(super) fn applied_durable(&self) -> Result<Applied, StoreError> {
        let record = self.database().get_pinned_opt(APPLIED_KEY, &self.read_persisted);
        match record.map_err(|error| self.error(&error))? {
            None => Ok(Applied::default()),
            Some(record) => decode_applied(&record)
                .inspect(|applied| self.note_flushed(applied.index, 0))
                .map_err(|detail| StoreError::corrupt(&self.folder, detail)),
        }
    }

    pub(super) fn visit_keys(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut KeyVisitor<'_>,
    ) -> Result<(), StoreError> {
        let young = self.young().clone();
        let stored = |visit: &mut KeyVisitor<'_>| {
            keys::visit(self.database(), &[], start, end, &mut |key, stored| {
                visit(key, self.inline(key, stored))
            })
        };
        young.visit(start, end, visit, stored).map_err(|detail| self.table_failure(detail))
    }

    pub(super) fn visit_sizes(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut SizeVisitor<'_>,
    ) -> Result<(), StoreError> {
        let young = self.young().clone();
        let stored = |visit: &mut KeyVisitor<'_>| keys::visit(self.database(), &[], start, end, visit);
        let mut sized = |key: &[u8], stored: Option<&[u8]>| {
            let pointer = match stored {
                Some(stored) => self.pointer(key, stored),
                None => young.renamed(key).map(|renamed| renamed.pointer(key)),
            };
            match pointer {
                Some(Pointer { head, extent }) => {
                    visit(key, head.len() + crate::width::usize_of(extent.bytes))
                }
                // A value in a blob file of an earlier release has no known length.
                None => visit(key, stored.map_or(crate::store::values::COPIED_BYTES_MIN, <[u8]>::len)),
            }
        };
        young.visit(start, end, &mut sized, stored).map_err(|detail| self.table_failure(detail))
    }

    /// Returns what is stored under a key, unless it is a pointer.
    pub(super) fn inline<'a>(&self, key: &[u8], stored: Option<&'a [u8]>) -> Option<&'a [u8]> {
        stored.filter(|stored| self.pointer(key, stored).is_none())
    }

    /// Number of writes since the database was opened.
    pub(super) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Lock that is held while the background thread of `tidy` works on the database.
    pub(super) fn turn(&self) -> Turn {
        self.turn.clone()
    }

    /// Number of tombstones that were not flushed yet.
    pub(super) fn removals_in_memory(&self) -> Result<u64, StoreError> {
        let young = u64_of(self.young().removals());
        Ok(young
            + self.figure("rocksdb.num-deletes-active-mem-table")?
            + self.figure("rocksdb.num-deletes-imm-mem-tables")?)
    }

    /// Metadata of all tables.
    pub(super) fn tables(&self) -> Result<Vec<LiveFile>, StoreError> {
        self.database().live_files().map_err(|error| self.error(&error))
    }

    /// Cancels flushes and compactions, and waits until they have ended.
    pub(super) fn stop_background_work(&self) {
        lock(&self.reclaiming).is_stopped = true;
        self.database().cancel_all_background_work(true);
    }

    /// Marks the database as replaced or destroyed. Errors of later reads do not indicate a disk problem,
    /// because the files are about to be renamed.
    pub(super) fn mark_retired(&self) {
        self.retired.store(true, Ordering::Release);
    }

    fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Releases the database, which must be marked as retired. After the last reader has dropped it, the
    /// reaper thread closes it and deletes `remains`. That may take long, and the apply thread has other
    /// replicas to serve.
    pub(super) fn retire(this: Arc<Self>, remains: PathBuf) {
        assert!(this.retired.load(Ordering::Acquire), "reads must know before the files go");
        *lock(&this.remains) = remains;
    }

    pub(super) fn stats(&self) -> Result<StoreStats, StoreError> {
        let read = |name: &str| self.figure(name);
        let young = self.young();
        let (young_bytes, young_values) = (young.bytes(), young.values());
        drop(young);
        Ok(StoreStats {
            memtable_bytes: u64_of(young_bytes) + read("rocksdb.cur-size-all-mem-tables")?,
            immutable_memtables: read("rocksdb.num-immutable-mem-table")?,
            table_bytes: read("rocksdb.total-sst-files-size")?,
            blob_bytes: read("rocksdb.total-blob-file-size")? + self.value_bytes(),
            blob_garbage_bytes: read("rocksdb.live-blob-file-garbage-size")?,
            keys_estimate: u64_of(young_values) + read("rocksdb.estimate-num-keys")?,
            compaction_pending_bytes: read("rocksdb.estimate-pending-compaction-bytes")?,
            level0_files: self.level0_files()?,
            flushes_running: read("rocksdb.num-running-flushes")?,
            compactions_running: read("rocksdb.num-running-compactions")?,
            background_errors: read("rocksdb.background-errors")?,
            write_stopped: read("rocksdb.is-write-stopped")? != 0,
        })
    }

    /// Returns the size of the blob files; 0 if it is unknown.
    pub(super) fn blob_bytes(&self) -> u64 {
        self.figure("rocksdb.live-blob-file-size").unwrap_or(0)
    }

    /// Returns the size of the database's file system.
    pub(super) fn space(&self) -> std::io::Result<files::Space> {
        files::space(&self.folder)
    }

    fn figure(&self, name: &str) -> Result<u64, StoreError> {
        let value = self.database().property_int_value(name);
        Ok(value.map_err(|error| self.error(&error))?.unwrap_or(0))
    }

    fn level0_files(&self) -> Result<u64, StoreError> {
        self.figure("rocksdb.num-files-at-level0")
    }

    pub(super) fn database(&self) -> &DB {
        self.database.as_ref().expect("a database is open until it is dropped")
    }

    /// Returns a cursor over the stored records from `start` on, which leaves the cache as it is. Unlike a walk over the
    /// keys, it reads the values in blob files.
    pub(super) fn cursor_at(&self, start: &[u8]) -> DBRawIterator<'_> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut cursor = self.database().raw_iterator_opt(options);
        cursor.seek(start);
        cursor
    }

    fn error(&self, error: &rocksdb::Error) -> StoreError {
        self.table_failure(error.to_string())
    }

    /// Converts RocksDB's message to an error.
    pub(super) fn failure(&self, detail: String) -> StoreError {
        let path = self.folder.clone();
        // The files of a retired database are being deleted, so an error of a late reader says nothing about
        // the disk.
        if self.is_retired() {
            return StoreError::Destroyed { path };
        }
        match () {
            () if damage::is_reported(&detail) => {
                self.suspect(&detail);
                StoreError::corrupt(path, detail)
            }
            () if detail.contains("No space left on device") => StoreError::NoSpace { path, detail },
            // After this error RocksDB rejects all writes until the database is reopened, so waiting for
            // space would never end.
            () if detail.contains("Disk quota exceeded") => {
                let detail = detail.replace("Disk quota exceeded", "the disk quota is used up; raise it");
                StoreError::Io { path, detail }
            }
            () => StoreError::Io { path, detail },
        }
    }

    /// Returns what the reaper must close and delete, if the database was retired.
    fn take_retired(&mut self, value_files: Vec<Arc<OpenFile>>) -> Option<RetiredDatabase> {
        if !self.is_retired() {
            return None;
        }
        let folder = std::mem::take(&mut *lock(&self.remains));
        let young = self.young().clone();
        let ledger = std::mem::take(&mut *lock(&self.ledger));
        self.database
            .take()
            .map(|database| RetiredDatabase::new(database, young, ledger, value_files, folder))
    }
}

impl Drop for Live {
    fn drop(&mut self) {
        self.retire_cache_name();
        // The last owner may be an executor, which closing and deleting would block.
        let open = lock(&self.ledger).names().filter_map(|file| self.files.close(file)).collect();
        let retired = self.take_retired(open);
        self.change_young(std::mem::take);
        if let Some(retired) = retired
            && let Err(unsent) = self.shared.reaper().send(retired)
        {
            unsent.0.remove();
        }
    }
}

/// Returns the identity record for a format.
fn identity(format: u32) -> Vec<u8> {
    [&MAGIC[..], &format.to_le_bytes()].concat()
}

/// Like [`Live::own_records`], with a format that fits any contents.
pub(super) fn own_records_of_unknown_format(applied: Applied) -> [([u8; 2], Vec<u8>); 2] {
    [(APPLIED_KEY, encode_applied(applied).to_vec()), (IDENTITY_KEY, identity(FORMAT_NEWEST))]
}

/// Checks that RingKV created the database. Returns its position, and whether it has pointers.
pub(super) fn identify(database: &DB, folder: &Path) -> Result<(Applied, bool), OpenError> {
    let has_pointers = matches!(format_of(database, folder)?, FORMAT_POINTERS | FORMAT_NEWEST);
    let record = database.get_pinned(APPLIED_KEY).map_err(|error| open_error(folder, &error))?;
    let applied = record.map_or(Ok(Applied::default()), |record| decode_applied(&record));
    Ok((applied.map_err(|detail| OpenError::Corrupt { path: folder.to_owned(), detail })?, has_pointers))
}

/// Returns the format in the identity record, if this version knows it.
fn format_of(database: &DB, folder: &Path) -> Result<u32, OpenError> {
    let path = || folder.to_owned();
    let Some(identity) = database.get_pinned(IDENTITY_KEY).map_err(|error| open_error(folder, &error))?
    else {
        return Err(OpenError::Foreign { path: path(), detail: "no identity record".to_owned() });
    };
    let Some(format) = identity.strip_prefix(MAGIC) else {
        let detail = "the identity record has an invalid prefix".to_owned();
        return Err(OpenError::Foreign { path: path(), detail });
    };
    let Ok(format) = <[u8; 4]>::try_from(format) else {
        let detail = "the identity record has an invalid length".to_owned();
        return Err(OpenError::Corrupt { path: path(), detail });
    };
    let found = u32::from_le_bytes(format);
    if !(FORMAT..=FORMAT_NEWEST).contains(&found) {
        return Err(OpenError::Newer { path: path(), found, known: FORMAT_NEWEST });
    }
    Ok(found)
}

fn encode_applied(applied: Applied) -> [u8; APPLIED_BYTES] {
    let mut record = [0; APPLIED_BYTES];
    record[..8].copy_from_slice(&applied.index.to_le_bytes());
    record[8..].copy_from_slice(&applied.term.to_le_bytes());
    record
}

pub(super) fn decode_applied(record: &[u8]) -> Result<Applied, String> {
    let ([index, term], []) = record.as_chunks::<8>() else {
        return Err(format!(
            "the record of the applied position has {} bytes instead of {APPLIED_BYTES}",
            record.len()
        ));
    };
    Ok(Applied { index: u64::from_le_bytes(*index), term: u64::from_le_bytes(*term) })
}

pub(super) fn write_options() -> WriteOptions {
    let mut options = WriteOptions::new();
    options.disable_wal(true);
    options
}

fn read_options(tier: RocksTier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(tier);
    options
}
