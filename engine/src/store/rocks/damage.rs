//! Damage of a database, found when its data is read or merged.
//!
//! A damaged database continues to serve what it can read. The file `DAMAGED` in its directory notes the damage, so that
//! the next start reads everything, and replaces the replica if the damage is still there. A database that a snapshot has
//! replaced takes the note with it.

use std::fs;
use std::path::Path;

use rocksdb::{BlockBasedOptions, DB, Options, ReadOptions};

use super::shared::RocksShared;
use crate::host::files;

const NOTE: &str = "DAMAGED";
/// Parts of RocksDB's messages about data that the disk has lost or changed.
const SIGNS: [&str; 3] = ["Corruption:", "Input/output error", "Structure needs cleaning"];
/// Size of each read. Data is read in the order of its keys, which is mostly that of the files.
const READ_AHEAD_BYTES: usize = 2 << 20;
/// Number of bytes between two calls of `pace`.
const PACE_BYTES: usize = 1 << 20;

/// True if an error of RocksDB is a sign of damage.
pub(super) fn is_reported(detail: &str) -> bool {
    SIGNS.iter().any(|sign| detail.contains(sign))
}

/// True if damage was noted and the database has not been verified since.
pub(super) fn is_noted(database: &Path) -> bool {
    database.join(NOTE).exists()
}

/// Notes damage for the next start.
pub(super) fn note(database: &Path, detail: &str) {
    tracing::error!(
        path = %database.display(),
        detail,
        "data on this disk is damaged; check the disk, and restart this node: it then reads all data of the shard, and \
         gets it from the other nodes if it is still damaged"
    );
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
pub(super) fn verify(path: &Path, shared: &RocksShared, pace: &dyn Fn(usize)) -> Result<(), rocksdb::Error> {
    let (mut options, mut tables) = (Options::default(), BlockBasedOptions::default());
    tables.disable_cache();
    options.set_block_based_table_factory(&tables);
    shared.limit_open_files(&mut options);
    read_all(&DB::open_for_read_only(&options, path, false)?, pace)
}

/// Reads all keys and values of a database. Calls `pace` with the number of bytes from time to time.
pub(super) fn read_all(database: &DB, pace: &dyn Fn(usize)) -> Result<(), rocksdb::Error> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_readahead_size(READ_AHEAD_BYTES);
    let (mut cursor, mut bytes) = (database.raw_iterator_opt(options), 0);
    cursor.seek_to_first();
    while let Some((key, value)) = cursor.item() {
        bytes += key.len() + value.len();
        if bytes >= PACE_BYTES {
            pace(std::mem::take(&mut bytes));
        }
        cursor.next();
    }
    cursor.status()
}
