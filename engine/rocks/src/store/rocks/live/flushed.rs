//! The file `FLUSHED` of a database: a position that its manifest has reached for certain.
//!
//! RocksDB takes a manifest that has lost its end for one whose last write was torn. It opens the older state and deletes
//! the newer tables, and the collector then deletes the newer value files. So the position is noted before the log or the
//! collector relies on a flush, and a database that is behind it counts as damaged. A lost compaction leaves the position as it
//! is, but shows in the files: the manifest lists some that are gone, and lacks those that have replaced them.
//!
//! The file has the index and the sequence number as u64, then their CRC32C, all little-endian. If it is missing or damaged,
//! any flush may have been relied on. The exception is a database of a release without this file, whose manifest ends with a whole
//! record: a crash during a flush leaves it a newer table, whose writes the log still has.
//!
//! Invariant: a database is opened for writing only after these checks, which change no file.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;

use rocksdb::DB;

use super::{Live, ages, identify, open_error};
use crate::host::files;
use crate::store::rocks::shared::RocksShared;
use crate::store::rocks::tidy::lock;
use crate::store::rocks::{inventory, tables};
use crate::store::values::ValueStore;
use crate::store::{OpenError, StoreError, open_read};

const FILE: &str = "FLUSHED";
/// The check needs few tables. With RocksDB's lowest limit, it does not open the others.
const OPEN_FILES_MAX: i32 = 20;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    /// The applied entry.
    index: u64,
    /// RocksDB's sequence number. It also rises when the collector moves values.
    sequence: u64,
}

impl Position {
    fn read(folder: &Path) -> Option<Position> {
        let bytes = fs::read(folder.join(FILE)).ok()?;
        let ([index, sequence], _) = bytes.as_chunks::<8>() else { return None };
        let position =
            Position { index: u64::from_le_bytes(*index), sequence: u64::from_le_bytes(*sequence) };
        (position.encode() == bytes).then_some(position)
    }

    fn encode(self) -> Vec<u8> {
        let numbers = [self.index.to_le_bytes(), self.sequence.to_le_bytes()].concat();
        [&numbers[..], &crc32c::crc32c(&numbers).to_le_bytes()].concat()
    }

    fn not_reached(self, folder: &Path) -> OpenError {
        lost_records(folder, &format!("it had reached entry {}", self.index))
    }

    /// Writes in place, which needs no space on a full disk.
    fn write(self, folder: &Path) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(folder.join(FILE))?;
        file.write_all_at(&self.encode(), 0)?;
        file.sync_data()
    }
}

fn lost_records(folder: &Path, why: &str) -> OpenError {
    OpenError::Corrupt { path: folder.to_owned(), detail: format!("its manifest has lost records; {why}") }
}

/// The position in the file of an open database.
pub(super) struct Flushed(Mutex<Position>);

impl Flushed {
    /// Fails unless the closed database at `folder` is one of RingKV, and its manifest is whole.
    pub(super) fn check(folder: &Path, shared: &RocksShared) -> Result<(), OpenError> {
        let (noted, database) = (Position::read(folder), Live::check_manifest(folder, shared)?);
        match (identify(&database, folder), noted) {
            (Ok((applied, _)), Some(noted)) if applied.index < noted.index => Err(noted.not_reached(folder)),
            // The identity record was there when the position was noted.
            (Err(OpenError::Foreign { .. }), Some(noted)) => Err(noted.not_reached(folder)),
            (identified, _) => identified.map(drop),
        }
    }

    /// Notes the position of a database that was just opened.
    pub(super) fn at(folder: &Path, index: u64, sequence: u64) -> Flushed {
        let flushed = Flushed(Mutex::new(Position::read(folder).unwrap_or_default()));
        flushed.raise(folder, index, sequence);
        flushed
    }

    fn raise(&self, folder: &Path, index: u64, sequence: u64) {
        let mut noted = lock(&self.0);
        let raised = Position { index: index.max(noted.index), sequence: sequence.max(noted.sequence) };
        if raised == *noted {
            return;
        }
        match raised.write(folder) {
            Ok(()) => *noted = raised,
            // Only the check is weaker, until the next attempt.
            Err(error) => tracing::debug!(path = %folder.display(), %error, "cannot note a flush"),
        }
    }
}

impl Live {
    pub(super) fn check_record_types(folder: &Path) -> Result<(), OpenError> {
        inventory::check_record_types(folder)
            .map_err(|detail| OpenError::Corrupt { path: folder.to_owned(), detail })
    }

    /// Opens the closed database at `folder` for reading. Fails if RocksDB would delete files that may be needed.
    pub(crate) fn check_manifest(folder: &Path, shared: &RocksShared) -> Result<DB, OpenError> {
        Live::check_record_types(folder)?;
        let opened = shared.options().and_then(|mut options| {
            options.set_max_open_files(OPEN_FILES_MAX);
            DB::open_for_read_only(&options, folder, false)
        });
        let database = opened.map_err(|error| open_error(folder, &error))?;
        let listed = inventory::list(&database).map_err(io::Error::other).map_err(open_read(folder))?;
        let names = files::names(folder).map_err(open_read(folder))?;
        let mut unlisted =
            names.iter().filter(|name| inventory::is_data(name) && !listed.contains_key(*name));
        // With a limit on open files, RocksDB would notice that only after it has deleted the others.
        if let Some(missing) = listed.keys().find(|name| inventory::is_data(name) && !names.contains(name))
            && let Some(other) = unlisted.next()
        {
            return Err(lost_records(folder, &format!("it lists {missing}, which is gone, but not {other}")));
        }
        let sequence = database.latest_sequence_number();
        // A table that a crash has left unfinished cannot be read.
        let is_newer =
            |name: &String| tables::read_anew(&folder.join(name), false).is_ok_and(|it| it > sequence);
        let predates_notes = !names.iter().any(|name| [FILE, ages::FILE].contains(&name.as_str()));
        match Position::read(folder) {
            None if predates_notes && inventory::has_whole_manifest(folder) => Ok(database),
            Some(noted) if sequence < noted.sequence => Err(noted.not_reached(folder)),
            None if unlisted.any(is_newer) => Err(lost_records(folder, "a table has later writes")),
            _ => Ok(database),
        }
    }

    /// Writes the file again if it is missing or damaged.
    pub(super) fn scrub_flushed(&self) {
        let noted = lock(&self.flushed.0);
        if let Ok(file) = File::open(self.folder.join(FILE)) {
            files::forget_pages(&file, 0, 0);
        }
        if Position::read(&self.folder) != Some(*noted) && !self.is_retired() {
            let path = self.folder.join(FILE);
            match files::replace(&path, &noted.encode()) {
                Ok(()) => {
                    tracing::warn!(path = %path.display(), "a file was damaged or missing, and is written again")
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot write a damaged file again")
                }
            }
        }
    }

    /// Notes that the entry `index`, and all writes up to `sequence`, are durable.
    pub(super) fn note_flushed(&self, index: u64, sequence: u64) {
        // Another database may get the path of a retired one.
        if !self.is_retired() {
            self.flushed.raise(&self.folder, index, sequence);
        }
    }

    /// Flushes the memtables, and notes that.
    pub(super) fn flush_stored(&self) -> Result<(), StoreError> {
        let (index, sequence) = (self.stored_index(), self.database().latest_sequence_number());
        self.database().flush().map_err(|error| self.error(&error))?;
        self.note_flushed(index, sequence);
        Ok(())
    }

    /// Removes the file of the closed database at `folder`. Returns the entry that it had reached, if that is known.
    pub(crate) fn forget_flushed(folder: &Path) -> io::Result<Option<u64>> {
        let noted = Position::read(folder);
        files::remove(&folder.join(FILE)).map(|()| noted.map(|noted| noted.index))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::store::StorageEngine;
    use crate::store::conformance::contents;
    use crate::store::rocks::RocksEngine;
    use crate::store::rocks::logging::Logging;

    /// Returns the manifest of a database, and its length.
    fn manifest(database: &Path) -> (PathBuf, u64) {
        let path = database.join(fs::read_to_string(database.join("CURRENT")).unwrap().trim());
        let bytes = fs::metadata(&path).unwrap().len();
        (path, bytes)
    }

    /// Removes what `change` has added to the manifest. Checks that the database is refused and keeps its files, and that a
    /// repair restores all keys.
    fn is_refused_and_repaired(replica: Logging, change: impl FnOnce(&Logging)) {
        let database = replica.database();
        // A compaction would delete the tables of the older state.
        let live = replica.engine.live().unwrap();
        live.database().set_options(&[("disable_auto_compactions", "true")]).unwrap();
        drop(live);
        let (path, bytes) = manifest(&database);
        change(&replica);
        let expected = contents(&replica.engine);
        let Logging { engine, shared, folder } = replica;
        drop(engine);
        File::options().write(true).open(path).unwrap().set_len(bytes + 3).unwrap();
        let names = || {
            Vec::from_iter(files::names(&database).unwrap().into_iter().filter(|it| !it.starts_with("LOG")))
        };
        let (root, before) = (folder.path().join("store"), names());
        let error = RocksEngine::open(&root, &shared).map(drop).expect_err("it is behind");
        assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
        assert_eq!(names(), before);
        let losses = RocksEngine::repair(&root, &shared).unwrap();
        assert_eq!((losses.parts, losses.lacks_table), (0, false));
        assert!(contents(&RocksEngine::open(&root, &shared).unwrap()) == expected);
    }

    #[test]
    fn manifest_without_a_flush_that_the_log_relies_on_is_damage() {
        is_refused_and_repaired(Logging::new(), |replica| {
            replica.put(0..20, 1);
            replica.put(10..30, 2);
            assert_eq!(replica.engine.applied_durable().unwrap().index, 2);
        });
    }

    #[test]
    fn manifest_without_a_flush_that_the_collector_relies_on_is_damage() {
        let replica = Logging::new();
        replica.put(0..20, 1);
        is_refused_and_repaired(replica, |replica| {
            let (live, key) = (replica.engine.live().unwrap(), Logging::key(3));
            let pointer = live.database().get(&key).unwrap().unwrap();
            live.repoint(&[(&key[..], &pointer[..])]).and_then(|()| live.sync_stored()).unwrap();
        });
    }

    #[test]
    fn database_of_an_earlier_release_opens_after_a_crash_in_a_flush() {
        let replica = Logging::new();
        replica
            .engine
            .live()
            .unwrap()
            .database()
            .set_options(&[("disable_auto_compactions", "true")])
            .unwrap();
        replica.put(0..20, 1);
        let database = replica.database();
        let (path, bytes) = manifest(&database);
        replica.put(10..30, 2);
        let Logging { engine, shared, folder } = replica;
        drop(engine);
        [FILE, ages::FILE].iter().for_each(|name| files::remove(&database.join(name)).unwrap());
        let open_with = |bytes| {
            File::options().write(true).open(&path).unwrap().set_len(bytes).unwrap();
            RocksEngine::open(&folder.path().join("store"), &shared)
        };
        assert!(matches!(open_with(bytes + 9), Err(OpenError::Corrupt { .. })));
        assert_eq!(open_with(bytes).unwrap().applied().unwrap().index, 1);
    }

    #[test]
    fn torn_manifest_and_damaged_note_are_no_damage() {
        let replica = Logging::new();
        replica.put(0..20, 1);
        replica.engine.applied_durable().unwrap();
        let database = replica.database();
        let Logging { engine, shared, folder } = replica;
        drop(engine);
        let applied = || RocksEngine::open(&folder.path().join("store"), &shared).unwrap().applied().unwrap();
        let (path, bytes) = manifest(&database);
        File::options().write(true).open(path).unwrap().write_all_at(&[1, 2, 3], bytes).unwrap();
        assert_eq!(applied().index, 1);
        fs::write(database.join(FILE), [0xEE; 20]).unwrap();
        assert_eq!(applied().index, 1);
    }
}
