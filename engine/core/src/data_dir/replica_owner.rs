//! Checks that the directory of a replica belongs to this node and to its shard. The directories of founding replicas have
//! the same names on all nodes and in all clusters, and a database does not say whose it is.
//!
//! ```text
//!   core-0/shard-3/OWNER   crc32c of the rest (u32, little-endian), and the store id and the shard as JSON
//! ```
//!
//! A directory without an intact file is accepted and gets one: earlier releases wrote none.

use std::path::Path;
use std::{fs, io};

use super::log_owner;
use super::runs::{checked, read_checked};
use crate::host::files;

const NAME: &str = "OWNER";

fn expected(log: &Path, shard: u32) -> Option<(u64, u32)> {
    Some((log_owner::read(log).ok()??.store.0, shard))
}

/// Fails if the directory names another owner than that of the core's `log`, or another shard.
pub fn check(dir: &Path, log: &Path, shard: u32) -> Result<(), String> {
    match read_checked::<(u64, u32)>(&dir.join(NAME)).zip(expected(log, shard)) {
        Some((found, own)) if found != own => Err(format!(
            "{} holds shard {} of the data directory with store = {:016x}, but this data directory has store = {:016x}: \
             directories or mounts were swapped. Put this node's own directory back. If that is lost, move the foreign \
             one away and run `ringkv data accept-loss`: the node then gets the shard from the other nodes",
            dir.display(),
            found.1,
            found.0,
            own.0
        )),
        _ => Ok(()),
    }
}

/// Names the owner in a directory that names none. It needs no sync, because each start tries again.
pub fn note(dir: &Path, log: &Path, shard: u32) -> io::Result<()> {
    let path = dir.join(NAME);
    match expected(log, shard).filter(|_| read_checked::<(u64, u32)>(&path).is_none()) {
        Some(own) => fs::write(path, checked(&own)?),
        None => Ok(()),
    }
}

/// Deletes the owners in the directories of a core, durably, before its data directory gets another id.
pub fn forget_all(core: &Path) -> io::Result<()> {
    let dirs =
        files::names(core)?.into_iter().filter(|name| name.contains("shard-")).map(|name| core.join(name));
    dirs.filter(|dir| dir.is_dir())
        .try_for_each(|dir| files::remove_file(&dir.join(NAME)).and_then(|()| files::sync(&dir)))
}
