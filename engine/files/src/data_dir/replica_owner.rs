//! Checks that the directory of a replica belongs to this node and to its shard. The directories of founding replicas have
//! the same names on all nodes and in all clusters, and a database does not say whose it is.
//!
//! ```text
//!   core-0/shard-3/OWNER                     crc32c of the rest (u32, little-endian), and the store id and the shard as JSON
//!   core-0/shard-3/store/db-00000001/OWNER   the same, because a database may be swapped alone
//!   core-0/shard-3/store/OWNER               instead, for the memory engine
//! ```
//!
//! A directory without an intact file is accepted and gets one: earlier releases wrote none. Its database is
//! accepted too, because a recovery and a fork give a database to a new owner.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::runs::{checked, read_checked};
use super::{listing, log_owner, map_file};
use crate::cluster::level::{self, Level};
use crate::cluster::replica_id;
use crate::host::files;
use crate::store::DATABASE_PREFIX;

const NAME: &str = "OWNER";
/// The memory engine of an earlier release refuses the file, so it gets one only when the node cannot go back to these.
const MEMORY_LEVEL: Level = level::GROWING_REPLICAS;

fn expected(log: &Path, shard: u32) -> Option<(u64, u32)> {
    Some((log_owner::read(log).ok()??.store.0, shard))
}

fn read(dir: &Path) -> Option<(u64, u32)> {
    read_checked(&dir.join(NAME))
}

/// Returns the directory of the replica's present database, or that of a memory engine which has the file.
fn database(dir: &Path) -> Option<PathBuf> {
    let store = dir.join("store");
    let names = files::names(&store).ok()?.into_iter();
    let newest = names.filter(|name| name.starts_with(DATABASE_PREFIX)).max().map(|name| store.join(name));
    newest.or_else(|| store.join(NAME).exists().then_some(store))
}

/// Fails if the directory or its database names another owner than that of the core's `log`, or another shard.
pub fn check(dir: &Path, log: &Path, shard: u32) -> Result<(), String> {
    let Some((named, own)) = read(dir).zip(expected(log, shard)) else { return Ok(()) };
    match [Some(named), database(dir).and_then(|it| read(&it))].into_iter().flatten().find(|it| *it != own) {
        Some(found) => Err(format!(
            "{} holds shard {} of the data directory with store = {:016x}, but this data directory has store = {:016x}: \
             directories or mounts were swapped. Put this node's own directory back. If that is lost, move this \
             one away and run `ringkv data accept-loss`: the node then gets the shard from the other nodes",
            dir.display(),
            found.1,
            found.0,
            own.0
        )),
        None => Ok(()),
    }
}

/// Names the owner in a directory and in its database, where none is named. That needs no sync, because each start tries
/// again.
pub fn note(dir: &Path, log: &Path, shard: u32) -> io::Result<()> {
    let Some(own) = expected(log, shard) else { return Ok(()) };
    let (bytes, is_named) = (checked(&own)?, read(dir).is_some());
    if let Some(database) = database(dir) {
        match read(&database) {
            // The former owner must not return after a crash. The file may be a hard link into the former data.
            Some(former) if former != own && !is_named => files::replace(&database.join(NAME), &bytes)?,
            Some(_) => {}
            None => {
                files::if_present(fs::remove_file(database.join(NAME)))?;
                fs::write(database.join(NAME), &bytes)?;
            }
        }
    }
    if is_named { Ok(()) } else { fs::write(dir.join(NAME), bytes) }
}

/// Gives the memory engine in a directory of this node its first file, if the saved map allows that.
pub fn note_memory(dir: &Path, log: &Path, shard: u32) -> io::Result<()> {
    let is_unnamed = database(dir).is_none();
    let Some(own) = read(dir).filter(|named| is_unnamed && Some(*named) == expected(log, shard)) else {
        return Ok(());
    };
    let map = dir.ancestors().nth(2).and_then(|data_dir| map_file::read(data_dir).ok()?);
    if map.is_some_and(|map| map.level >= MEMORY_LEVEL) {
        fs::write(dir.join("store").join(NAME), checked(&own)?)?;
    }
    Ok(())
}

/// Calls [`note_memory`] for the replicas of a core, after a map with this level was saved. Each start tries again what fails.
pub(super) fn note_all_memory(core: &Path, level: Level) {
    if level >= MEMORY_LEVEL {
        for (shard, generation) in listing::replicas(core).unwrap_or_default() {
            let _ = note_memory(&core.join(replica_id::folder(shard, generation)), &core.join("wal"), shard);
        }
    }
}

/// Deletes the owners in the directories of a core, durably, before its data directory gets another id.
pub(crate) fn forget_all(core: &Path) -> io::Result<()> {
    let dirs =
        files::names(core)?.into_iter().filter(|name| name.contains("shard-")).map(|name| core.join(name));
    dirs.filter(|dir| dir.is_dir())
        .try_for_each(|dir| files::remove_file(&dir.join(NAME)).and_then(|()| files::sync(&dir)))
}
