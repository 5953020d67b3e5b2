//! Damage of a database or its value files, found when its data is read or merged.
//!
//! A damaged database continues to serve what it can read. The file `DAMAGED` in its directory notes the damage until it
//! is repaired, so that the scrubber looks for it again after a start. A database that a snapshot has replaced takes the note
//! with it.

use std::fs;
use std::path::Path;

use rocksdb::{BlockBasedOptions, DB, Options, ReadOptions};

use super::live::identify;
use super::shared::RocksShared;
use super::value_files::Reader;
use super::{inventory, tables};
use crate::host::files;
use crate::store::values::Extent;
use crate::store::values::pointer::Pointer;
use crate::store::{OpenError, StoreError};
use crate::width::usize_of;

const NOTE: &str = "DAMAGED";
/// The detail of the note in a rebuilt database. It is no new damage.
pub(super) const REBUILT: &str = "the tables were rebuilt, and the values are not verified yet";
/// Parts of RocksDB's messages about a write that has failed.
const WRITES: [&str; 5] = ["While appending", "for appending", "While pwrite", "sync:", "While renaming"];
/// Size of each read. Data is read in the order of its keys, which is mostly that of the files.
const READ_AHEAD_BYTES: usize = 2 << 20;
/// Number of bytes between two calls of `pace`. The values among them are read at the same time.
const PACE_BYTES: usize = 1 << 20;

/// Receives the key and the stored pointer of a damaged value.
pub(super) type Found<'a> = dyn Fn(&[u8], &[u8]) + 'a;

/// True if an error of RocksDB is a sign of damage.
pub(super) fn is_reported(detail: &str) -> bool {
    detail.contains("Corruption:") || files::names_damage(detail)
}

/// Like [`is_reported`], for a database whose directory is not being deleted: a missing file is damage too.
pub(super) fn is_in_tables(detail: &str) -> bool {
    let is_missing = detail.contains("No such file or directory");
    is_reported(detail) || (is_missing && detail.split([' ', ':']).any(inventory::is_data))
}

/// True for the error of a write. It has the same codes as that of a read, but has lost no stored data.
pub(super) fn is_of_write(detail: &str) -> bool {
    WRITES.iter().any(|words| detail.contains(words))
}

/// True if damage was noted and the database has not been verified since.
pub(super) fn is_noted(database: &Path) -> bool {
    database.join(NOTE).exists()
}

/// Notes damage for the next start.
pub(super) fn note(database: &Path, detail: &str) {
    if detail != REBUILT {
        tracing::error!(
            path = %database.display(),
            detail,
            "data on this disk is damaged; check the disk; the node verifies all data of the shard, and repairs it from \
             the other replicas"
        );
    }
    if let Err(error) = fs::write(database.join(NOTE), detail) {
        tracing::warn!(path = %database.display(), %error, "cannot note the damage for the next start");
    }
}

/// Removes the note: everything can be read.
pub(super) fn forget(database: &Path) {
    if let Err(error) = files::remove(&database.join(NOTE)) {
        tracing::warn!(path = %database.display(), %error, "cannot remove the note about former damage");
    }
}

/// Reads everything in the database at `path`. The caches of this process are not used: they may hold what the disk has
/// lost.
pub(super) fn verify(
    path: &Path,
    shared: &RocksShared,
    pace: &dyn Fn(usize),
    found: &Found<'_>,
) -> Result<(), String> {
    read_all(&open_uncached(path, shared)?, path, shared, pace, found)
}

/// Opens a database for reading, such that each block comes from its file. Verifies the filters, which no iteration reads.
pub(super) fn open_uncached(path: &Path, shared: &RocksShared) -> Result<DB, String> {
    let (mut options, mut blocks) = (Options::default(), BlockBasedOptions::default());
    blocks.disable_cache();
    options.set_block_based_table_factory(&blocks);
    shared.limit_open_files(&mut options);
    inventory::check_record_types(path)?;
    let database = DB::open_for_read_only(&options, path, false)?;
    for table in database.live_files()? {
        tables::read_anew(&path.join(table.name.trim_start_matches('/')), false)?;
    }
    Ok(database)
}

/// Reads all keys and values of the database in `folder`, including those in value files. The caller must keep these
/// files from being collected. Calls `pace` with the number of bytes from time to time, and `found` for each damaged
/// value. Returns an error as a message in the form of RocksDB's.
pub(super) fn read_all(
    database: &DB,
    folder: &Path,
    shared: &RocksShared,
    pace: &dyn Fn(usize),
    found: &Found<'_>,
) -> Result<(), String> {
    let (_, has_pointers) = identify(database, folder).map_err(|error| match error {
        OpenError::Corrupt { detail, .. } => {
            format!("Corruption: {}", detail.trim_start_matches("Corruption: "))
        }
        error => error.to_string(),
    })?;
    let reader = Reader::new(folder, shared);
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_readahead_size(READ_AHEAD_BYTES);
    let (mut cursor, mut values, mut bytes) = (database.raw_iterator_opt(options), Vec::new(), 0);
    let mut first_damaged = None;
    cursor.seek_to_first();
    while let Some((key, stored)) = cursor.item() {
        bytes += key.len() + stored.len();
        if let Some(Pointer { extent, .. }) = Pointer::parse(key, stored).filter(|_| has_pointers) {
            bytes += usize_of(extent.bytes);
            values.push((key.to_vec(), stored.to_vec(), extent));
        }
        if bytes >= PACE_BYTES {
            first_damaged = first_damaged.or(read_values(&reader, &std::mem::take(&mut values), found)?);
            pace(std::mem::take(&mut bytes));
        }
        cursor.next();
    }
    cursor.status()?;
    match first_damaged.or(read_values(&reader, &values, found)?) {
        None => Ok(()),
        Some(Extent { file, offset, .. }) => Err(format!(
            "Corruption: the value at offset {offset} of {} is damaged or missing",
            reader.path(file).display()
        )),
    }
}

/// Reads values, each given with its key and its stored pointer. Returns the first that is damaged.
fn read_values(
    reader: &Reader,
    values: &[(Vec<u8>, Vec<u8>, Extent)],
    found: &Found<'_>,
) -> Result<Option<Extent>, String> {
    let extents = Vec::from_iter(values.iter().map(|(.., extent)| *extent));
    let damaged = damaged_values(reader, &extents).map_err(|error| error.to_string())?;
    damaged.iter().for_each(|position| found(&values[*position].0, &values[*position].1));
    Ok(damaged.first().map(|position| extents[*position]))
}

/// Reads values, and returns the positions of those that are damaged or missing, in order.
pub(super) fn damaged_values(reader: &Reader, extents: &[Extent]) -> Result<Vec<usize>, StoreError> {
    let mut damaged = Vec::new();
    if !extents.is_empty() {
        reader.read(extents, &mut |position, data| {
            damaged.extend(data.is_none().then_some(position));
            Ok(())
        })?;
    }
    damaged.sort_unstable();
    Ok(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::rocks::logging::Logging;
    use crate::store::{EngineRepair, StorageEngine};

    #[test]
    fn only_damage_of_a_live_value_is_noted() {
        // In the first of several batches, and in the last.
        for number in [1, 499] {
            let replica = Logging::new();
            let places = replica.put(0..500, 1);
            replica.put(0..1, 2);
            replica.damage(places[0]);
            replica.engine.verify().expect("the value was overwritten");
            replica.damage(places[number]);
            let error = replica.engine.verify().expect_err("a damaged value");
            assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
            assert!(error.to_string().contains(&places[0].file.name()), "{error}");
            assert!(replica.engine.is_damaged() && is_noted(&replica.database()));
        }
    }

    #[test]
    fn all_damaged_values_of_a_checkpoint_go_to_the_repair() {
        let replica = Logging::new();
        let (places, copy) = (replica.put(0..800, 1), replica.folder.path().join("copy"));
        replica.engine.create_checkpoint(&copy).expect("a checkpoint");
        [1, 400, 799].into_iter().for_each(|number| replica.damage(places[number]));
        replica.put(400..401, 2);
        replica.engine.verify_checkpoint(&copy, &|_| ()).expect_err("damaged values");
        let mut keys = Vec::from_iter(
            replica.engine.wanted_values().expect("a list").values.into_iter().map(|it| it.key.to_vec()),
        );
        keys.sort_unstable();
        assert_eq!(keys, [Logging::key(1), Logging::key(799)]);
    }

    #[test]
    fn a_checkpoint_is_paced_and_needs_its_own_value_files() {
        let replica = Logging::new();
        let (places, copy) = (replica.put(0..800, 1), replica.folder.path().join("copy"));
        replica.engine.create_checkpoint(&copy).expect("a checkpoint");
        let paced = std::cell::Cell::new(0);
        replica.engine.verify_checkpoint(&copy, &|bytes| paced.set(paced.get() + bytes)).expect("all values");
        assert!(paced.get() >= 2 * PACE_BYTES, "{paced:?}");
        fs::remove_file(copy.join(places[0].file.name())).expect("a link");
        let error = replica.engine.verify_checkpoint(&copy, &|_| ()).expect_err("a missing file");
        assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
    }
}
