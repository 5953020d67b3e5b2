//! Leaves out the damaged parts of a state machine.
//!
//! A collection that has lost a row is removed as a whole. Elsewhere a missing row is corruption, which would stop the
//! replay of the log, and later each replica that meets it.

use std::path::Path;

use bytes::Bytes;
use net::map::SlotRange;

use crate::host::files;
use crate::machine::command::StoredKey;
use crate::machine::directive::Space;
use crate::machine::{Machine, verify_collections};
use crate::store::{RocksEngine, RocksShared};

/// A collection that a recovery has removed, because parts of it could not be read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemovedKey {
    /// The shard.
    pub shard: u32,
    /// `sharded`, `one-shard`, or `library` for the stored scripts and functions.
    pub space: &'static str,
    /// The number of the database.
    pub namespace: u8,
    /// The key.
    pub key: Bytes,
}

impl RemovedKey {
    /// Returns `None` for a key outside of the shard's slots: a replica keeps those for a while after a split.
    pub(super) fn of(stored: &Bytes, shard: u32, slots: SlotRange) -> Option<RemovedKey> {
        let key = StoredKey::parse(stored).ok().filter(|key| slots.contains(key.owner_slot()))?;
        let space = match key.space() {
            Space::Sharded => "sharded",
            Space::OneShard => "one-shard",
            Space::Library => "library",
        };
        Some(RemovedKey { shard, space, namespace: key.namespace(), key: stored.slice_ref(key.user_key()) })
    }
}

/// Returns a machine with all that is intact of `damaged`, and the stored keys of the collections that are not.
/// `readable` is a folder for temporary use. `open` opens a copy of a store, in place of the one that it opened before.
pub(super) fn without_damage(
    damaged: Machine,
    readable: &Path,
    shared: Option<&RocksShared>,
    open: &dyn Fn(Option<&Path>) -> Result<Machine, String>,
) -> Result<(Machine, Vec<Bytes>), String> {
    let database = RocksEngine::first_database(readable);
    files::remove(readable).and_then(|()| files::ensure_dir(readable)).map_err(|error| error.to_string())?;
    damaged.engine().salvage(Some(&database)).map_err(|error| error.to_string())?;
    drop(damaged);
    let mut machine = open(Some(readable))?;
    let incomplete = verify_collections(machine.engine().as_ref()).map_err(|error| error.to_string())?;
    if !incomplete.is_empty() {
        // A write to the open machine would advance its position, at which the log must continue.
        drop(machine);
        let shared = shared.ok_or("only RocksDB has damaged parts")?;
        RocksEngine::remove_from_copy(&database, shared, &incomplete).map_err(|error| error.to_string())?;
        machine = open(Some(readable))?;
    }
    files::remove(readable).map_err(|error| error.to_string())?;
    Ok((machine, incomplete))
}
