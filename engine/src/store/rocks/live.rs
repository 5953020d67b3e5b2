//! One open database.

mod compact;
mod write;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{DB, DBPinnableSlice, ErrorKind, LiveFile, ReadOptions, ReadTier as RocksTier, WriteOptions};

use super::pinned::Pinned;
use super::shared::{RetiredDatabase, RocksShared};
use super::tidy::Turn;
use super::{damage, keys};
use crate::store::young::Young;
use crate::store::{
    Applied, KeyVisitor, Look, Lookup, META_TAG, OpenError, ReadTier, StoreError, StoreStats,
};
use crate::width::u64_of;

/// Key of the applied position: index u64, term u64, little-endian.
const APPLIED_KEY: [u8; 2] = [META_TAG, b'a'];
/// Key of the identity record: the magic, then the format u32, little-endian.
const IDENTITY_KEY: [u8; 2] = [META_TAG, b'i'];
const MAGIC: &[u8; 6] = b"RingKV";
const FORMAT: u32 = 1;
/// A file that every database has.
const CURRENT: &str = "CURRENT";
/// Values up to this size are copied instead of pinned. That costs the same, and does not keep the database
/// open.
const COPY_BYTES_MAX: usize = 1024;
const APPLIED_BYTES: usize = 16;

/// An open database. It closes when the last `Arc` is dropped, and deletes its files if it was retired.
pub(super) struct Live {
    /// `Some` until this is dropped.
    database: Option<DB>,
    folder: PathBuf,
    generation: u64,
    /// The position returned by `applied`.
    applied: Mutex<Applied>,
    /// The writes that the database does not have yet. Never locked during disk I/O, because executors use it.
    young: RwLock<Young>,
    /// Held while young values are written to the database, so that the tables arrive in order.
    storing: Mutex<()>,
    write_options: WriteOptions,
    read_memory: ReadOptions,
    read_all: ReadOptions,
    read_persisted: ReadOptions,
    /// Number of calls of `apply`.
    writes: AtomicU64,
    /// Held while the background thread of `tidy` works on the database.
    turn: Turn,
    /// True if damage was found: see [`super::damage`].
    pub(super) is_damaged: AtomicBool,
    /// True after the database was replaced or destroyed.
    retired: AtomicBool,
    /// Path of the files to delete, after the database was retired.
    remains: Mutex<PathBuf>,
    reaper: Sender<RetiredDatabase>,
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
        let mut identity = MAGIC.to_vec();
        identity.extend_from_slice(&FORMAT.to_le_bytes());
        database.put_opt(IDENTITY_KEY, identity, &write_options()).map_err(failed)?;
        database.flush().map_err(failed)
    }

    /// Opens the database at `folder`.
    pub(super) fn open(folder: &Path, generation: u64, shared: &RocksShared) -> Result<Self, OpenError> {
        let options = shared.options().map_err(|error| open_error(folder, &error))?;
        let database = DB::open(&options, folder).map_err(|error| open_error(folder, &error))?;
        let applied = identify(&database, folder)?;
        Ok(Self {
            database: Some(database),
            folder: folder.to_owned(),
            generation,
            applied: Mutex::new(applied),
            young: RwLock::default(),
            storing: Mutex::default(),
            write_options: write_options(),
            read_memory: read_options(RocksTier::BlockCache),
            read_all: read_options(RocksTier::All),
            read_persisted: read_options(RocksTier::Persisted),
            writes: AtomicU64::new(0),
            turn: Turn::default(),
            is_damaged: AtomicBool::new(damage::is_noted(folder)),
            retired: AtomicBool::new(false),
            remains: Mutex::new(PathBuf::new()),
            reaper: shared.reaper(),
            shared: shared.clone(),
        })
    }

    /// True if there is a database at `folder`, valid or not.
    pub(super) fn is_at(folder: &Path) -> bool {
        folder.join(CURRENT).exists()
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
        if !Self::is_at(folder) {
            return Err(OpenError::Foreign {
                path: folder.to_owned(),
                detail: "the directory contains no database".to_owned(),
            });
        }
        let peek = || {
            let options = shared.options().map_err(failed)?;
            let database = DB::open_for_read_only(&options, folder, false).map_err(failed)?;
            let applied = identify(&database, folder)?;
            Ok((applied, database.get(key).map_err(failed)?.map(Bytes::from)))
        };
        let peeked = peek();
        // The info log is not part of the database, and reading a snapshot must not change it.
        super::folder::remove_info_logs(folder)?;
        peeked
    }

    /// Reads everything in the database at `path`, which has the same files as this one.
    pub(super) fn verify_checkpoint(&self, path: &Path, pace: &dyn Fn(usize)) -> Result<(), StoreError> {
        let verified = damage::verify(path, &self.shared, pace).map_err(|error| self.error(&error));
        super::folder::remove_info_logs(path).map_err(|error| self.failure(error.to_string()))?;
        verified
    }

    /// Reads everything, and notes whether anything is damaged.
    pub(super) fn verify(&self) -> Result<(), StoreError> {
        damage::read_all(self.database(), &|_| ()).map_err(|error| self.error(&error))?;
        self.is_damaged.store(false, Ordering::Relaxed);
        damage::forget(&self.folder);
        Ok(())
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn applied(&self) -> Applied {
        *self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn applied_durable(&self) -> Result<Applied, StoreError> {
        let record = self.database().get_pinned_opt(APPLIED_KEY, &self.read_persisted);
        match record.map_err(|error| self.error(&error))? {
            None => Ok(Applied::default()),
            Some(record) => decode_applied(&record)
                .map_err(|detail| StoreError::Corrupt { path: self.folder.clone(), detail }),
        }
    }

    pub(super) fn get(this: &Arc<Self>, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        if let Some(found) = this.young().get(key) {
            return Ok(found);
        }
        Self::lookup(this, this.database().get_pinned_opt(key, this.tier(tier)))
    }

    /// Returns the young values, and a snapshot of the database as of the same moment.
    pub(super) fn snapshot<'a, S>(&'a self, take: impl FnOnce(&'a DB) -> S) -> (Young, S) {
        let young = self.young();
        (young.clone(), take(self.database()))
    }

    pub(super) fn read_consistently(this: &Arc<Self>, read: &mut dyn FnMut(&Look<'_>)) {
        let (young, snapshot) = this.snapshot(DB::snapshot);
        let options = |tier| {
            let mut options = read_options(tier);
            options.set_snapshot(&snapshot);
            options
        };
        let (memory, all) = (options(RocksTier::BlockCache), options(RocksTier::All));
        read(&|key, tier| {
            let options = match tier {
                ReadTier::Memory => &memory,
                ReadTier::All => &all,
            };
            young
                .get(key)
                .map_or_else(|| Self::lookup(this, this.database().get_pinned_opt(key, options)), Ok)
        });
    }

    pub(super) fn visit_keys(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut KeyVisitor<'_>,
    ) -> Result<(), StoreError> {
        let young = self.young().clone();
        let visited =
            young.visit(start, end, visit, |visit| keys::visit(self.database(), &[], start, end, visit));
        visited.map_err(|detail| self.failure(detail))
    }

    pub(super) fn create_checkpoint(&self, path: &Path) -> Result<(), StoreError> {
        self.store_young()?;
        let checkpoint = Checkpoint::new(self.database()).map_err(|error| self.error(&error))?;
        checkpoint.create_checkpoint(path).map_err(|error| self.error(&error))?;
        let parent = path.parent().unwrap_or(Path::new("."));
        std::fs::File::open(parent)
            .and_then(|parent| parent.sync_all())
            .map_err(|error| StoreError::Io { path: parent.to_owned(), detail: error.to_string() })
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
        self.database().cancel_all_background_work(true);
    }

    /// Marks the database as replaced or destroyed. Errors of later reads do not indicate a disk problem,
    /// because the files are about to be renamed.
    pub(super) fn mark_retired(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// Releases the database, which must be marked as retired. After the last reader has dropped it, the
    /// reaper thread closes it and deletes `remains`. That may take long, and the apply thread has other
    /// replicas to serve.
    pub(super) fn retire(this: Arc<Self>, remains: PathBuf) {
        assert!(this.retired.load(Ordering::Acquire), "reads must know before the files go");
        *this.remains.lock().unwrap_or_else(PoisonError::into_inner) = remains;
    }

    pub(super) fn stats(&self) -> Result<StoreStats, StoreError> {
        let read = |name: &str| self.figure(name);
        let young = self.young().clone();
        Ok(StoreStats {
            memtable_bytes: u64_of(young.bytes()) + read("rocksdb.cur-size-all-mem-tables")?,
            immutable_memtables: read("rocksdb.num-immutable-mem-table")?,
            table_bytes: read("rocksdb.total-sst-files-size")?,
            blob_bytes: read("rocksdb.total-blob-file-size")?,
            blob_garbage_bytes: read("rocksdb.live-blob-file-garbage-size")?,
            keys_estimate: u64_of(young.values()) + read("rocksdb.estimate-num-keys")?,
            compaction_pending_bytes: read("rocksdb.estimate-pending-compaction-bytes")?,
            level0_files: self.level0_files()?,
            flushes_running: read("rocksdb.num-running-flushes")?,
            compactions_running: read("rocksdb.num-running-compactions")?,
            background_errors: read("rocksdb.background-errors")?,
            write_stopped: read("rocksdb.is-write-stopped")? != 0,
        })
    }

    fn figure(&self, name: &str) -> Result<u64, StoreError> {
        let value = self.database().property_int_value(name);
        Ok(value.map_err(|error| self.error(&error))?.unwrap_or(0))
    }

    /// RocksDB returns this property only as text.
    fn level0_files(&self) -> Result<u64, StoreError> {
        let value = self.database().property_value("rocksdb.num-files-at-level0");
        let value = value.map_err(|error| self.error(&error))?;
        Ok(value.and_then(|value| value.parse().ok()).unwrap_or(0))
    }

    pub(super) fn database(&self) -> &DB {
        self.database.as_ref().expect("a database is open until it is dropped")
    }

    fn tier(&self, tier: ReadTier) -> &ReadOptions {
        match tier {
            ReadTier::Memory => &self.read_memory,
            ReadTier::All => &self.read_all,
        }
    }

    fn lookup(
        this: &Arc<Self>,
        found: Result<Option<DBPinnableSlice<'_>>, rocksdb::Error>,
    ) -> Result<Lookup, StoreError> {
        match found {
            Ok(None) => Ok(Lookup::Missing),
            Ok(Some(slice)) if slice.len() <= COPY_BYTES_MAX => {
                Ok(Lookup::Found(Bytes::copy_from_slice(&slice)))
            }
            Ok(Some(slice)) => Ok(Lookup::Found(Bytes::from_owner(Pinned::new(this, slice)))),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Lookup::NotInMemory),
            Err(error) => Err(this.error(&error)),
        }
    }

    fn error(&self, error: &rocksdb::Error) -> StoreError {
        self.failure(error.to_string())
    }

    /// Converts RocksDB's message to an error.
    pub(super) fn failure(&self, detail: String) -> StoreError {
        let path = self.folder.clone();
        // The files of a retired database are being deleted, so an error of a late reader says nothing about
        // the disk.
        if self.retired.load(Ordering::Acquire) {
            return StoreError::Destroyed { path };
        }
        if damage::is_reported(&detail) && !self.is_damaged.swap(true, Ordering::Relaxed) {
            damage::note(&self.folder, &detail);
        }
        match () {
            () if detail.starts_with("Corruption:") => StoreError::Corrupt { path, detail },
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
    fn take_retired(&mut self) -> Option<RetiredDatabase> {
        if !self.retired.load(Ordering::Acquire) {
            return None;
        }
        let folder = std::mem::take(&mut *self.remains.lock().unwrap_or_else(PoisonError::into_inner));
        let young = self.young().clone();
        self.database.take().map(|database| RetiredDatabase { database, young, folder })
    }
}

impl Drop for Live {
    fn drop(&mut self) {
        // The last owner may be an executor, which closing and deleting would block.
        let retired = self.take_retired();
        self.change_young(std::mem::take);
        if let Some(retired) = retired
            && let Err(unsent) = self.reaper.send(retired)
        {
            unsent.0.remove();
        }
    }
}

/// Checks that RingKV created the database, and returns its position.
fn identify(database: &DB, folder: &Path) -> Result<Applied, OpenError> {
    let path = || folder.to_owned();
    let read = |key| database.get_pinned(key).map_err(|error| open_error(folder, &error));
    let Some(identity) = read(IDENTITY_KEY)? else {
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
    if found != FORMAT {
        return Err(OpenError::Newer { path: path(), found, known: FORMAT });
    }
    match read(APPLIED_KEY)? {
        None => Ok(Applied::default()),
        Some(record) => decode_applied(&record).map_err(|detail| OpenError::Corrupt { path: path(), detail }),
    }
}

/// Parts of RocksDB's messages about valid files that this build cannot read.
const UNREADABLE: [&str; 7] = [
    "unsupported",
    "not supported",
    "unrecognized",
    "future feature",
    "newer version",
    "unknown footer version",
    "unknown header version",
];

/// Parts of RocksDB's messages about a database that another process, or this one, has open.
const LOCKED: [&str; 2] = ["while lock file", "lock hold by current process"];

/// Converts the error of opening a database. Only real damage is [`OpenError::Corrupt`], because it causes
/// the replica to be removed. Databases that another version or another host can open are not damaged.
fn open_error(folder: &Path, error: &rocksdb::Error) -> OpenError {
    let (path, detail) = (folder.to_owned(), error.to_string());
    // The path may contain any of the words below.
    let message = detail.replace(&*folder.to_string_lossy(), "").to_lowercase();
    // RocksDB reports a missing CURRENT file as an invalid argument, because it may not create the database.
    let lacks_files = message.contains("no such file or directory") || message.contains("does not exist");
    match error.kind() {
        _ if UNREADABLE.iter().any(|words| message.contains(words)) => OpenError::Unreadable { path, detail },
        ErrorKind::Corruption | ErrorKind::NotFound => OpenError::Corrupt { path, detail },
        _ if lacks_files => OpenError::Corrupt { path, detail },
        ErrorKind::InvalidArgument | ErrorKind::NotSupported => OpenError::Unreadable { path, detail },
        _ if LOCKED.iter().any(|words| message.contains(words)) => OpenError::Locked { path, detail },
        _ => OpenError::Io { path, detail },
    }
}

fn encode_applied(applied: Applied) -> [u8; APPLIED_BYTES] {
    let mut record = [0; APPLIED_BYTES];
    record[..8].copy_from_slice(&applied.index.to_le_bytes());
    record[8..].copy_from_slice(&applied.term.to_le_bytes());
    record
}

fn decode_applied(record: &[u8]) -> Result<Applied, String> {
    let wrong = || {
        format!("the record of the applied position has {} bytes instead of {APPLIED_BYTES}", record.len())
    };
    let record = <[u8; APPLIED_BYTES]>::try_from(record).map_err(|_| wrong())?;
    let word = |at: usize| {
        let mut word = [0; 8];
        word.copy_from_slice(&record[at..at + 8]);
        u64::from_le_bytes(word)
    };
    Ok(Applied { index: word(0), term: word(8) })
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
