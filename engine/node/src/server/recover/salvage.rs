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
use crate::machine::{Machine, Repair, verify_collections};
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
    let has_all_sessions = damaged.has_all_sessions();
    drop(damaged);
    let shared = shared.ok_or("only RocksDB has damaged parts")?;
    // A write to the open machine would advance its position, at which the log must continue.
    let write = |repairs: &[Repair]| RocksEngine::change_copy(&database, shared, repairs);
    let machine = open(Some(readable))?;
    let incomplete = verify_collections(machine.engine().as_ref()).map_err(|error| error.to_string())?;
    machine.repair_cleanup(&write).map_err(|error| error.to_string())?;
    let mut repairs: Vec<Repair> = incomplete.iter().map(|key| (key.clone(), None)).collect();
    if has_all_sessions {
        drop(machine);
    } else {
        repairs.extend(machine.into_session_repairs());
    }
    write(&repairs).map_err(|error| error.to_string())?;
    let machine = open(Some(readable))?;
    files::remove(readable).map_err(|error| error.to_string())?;
    Ok((machine, incomplete))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft::{ConfState, EntryKind};

    use super::super::remains::{State, open_copy};
    use super::*;
    use crate::machine::command::{KeyPlace, Mutation, NewValue, Session, encode};
    use crate::machine::{MachineEntry, MutationOutcome, Outcome};
    use crate::store::RocksConfig;

    /// Returns an entry with the first write of a client.
    fn put(index: u64, client: u64, since: u64) -> MachineEntry {
        let place = KeyPlace { namespace: 0, slot: 42 };
        let put = Mutation::Put { place, key: b"k", value: NewValue::plain(b"v") };
        let session = Session { client, sequence: 1, acked_below: 1, since: Some(since) };
        let payload = encode(1, index, Some(session), &[put]);
        MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: true }
    }

    /// Inverts bytes in the first half of the largest table.
    fn damage(store: &Path) {
        let entries = std::fs::read_dir(RocksEngine::first_database(store)).expect("a database").flatten();
        let tables = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(".sst"));
        let path =
            tables.max_by_key(|table| table.metadata().expect("a file").len()).expect("a table").path();
        let mut bytes = std::fs::read(&path).expect("a table");
        let at = bytes.len() * 2 / 5;
        bytes[at..at + 8].iter_mut().for_each(|byte| *byte = !*byte);
        std::fs::write(&path, bytes).expect("written");
    }

    #[test]
    fn a_state_with_damaged_sessions_is_salvaged_and_refuses_their_retries() {
        const CLIENTS: u64 = 3000;
        let folder = tempfile::tempdir().expect("a folder");
        let (store, members) = (folder.path().join("store"), ConfState::default());
        let shared = RocksShared::new(RocksConfig::default()).expect("the shared parts");
        let engine = Arc::new(RocksEngine::open(&store, &shared).expect("an engine"));
        let mut machine = Machine::open(engine, members.clone()).expect("a machine");
        let writes: Vec<MachineEntry> = (1..=CLIENTS).map(|client| put(client, client, 0)).collect();
        machine.apply(&writes).expect("applied");
        machine.engine().flush().expect("flushed");
        drop(machine);
        damage(&store);

        let open = |store: Option<&Path>, state: State| {
            let opened = open_copy(store, folder.path(), Some(&shared), (1, 0), &members, state);
            opened.map(|(machine, _)| machine).map_err(|error| error.to_string())
        };
        let damaged = open(Some(store.as_path()), State::Damaged).expect("it can be opened");
        let readable = folder.path().join("readable");
        let salvaged = without_damage(damaged, &readable, Some(&shared), &|store| open(store, State::Intact));
        let (mut machine, _) = salvaged.expect("salvaged");
        let retries: Vec<MachineEntry> =
            (1..=CLIENTS).map(|client| put(CLIENTS + client, client, 0)).collect();
        let outcomes = machine.apply(&retries).expect("applied").outcomes;
        assert!(outcomes.iter().any(|(_, outcome)| *outcome == Outcome::SessionExpired));
        for (index, outcome) in outcomes {
            let first = Outcome::One(MutationOutcome::Put { version: index - CLIENTS });
            assert!(outcome == first || outcome == Outcome::SessionExpired, "{index}: {outcome:?}");
        }
        let version = 2 * CLIENTS + 1;
        let outcomes = machine.apply(&[put(version, version, version - 1)]).expect("applied").outcomes;
        assert_eq!(outcomes, [(version, Outcome::One(MutationOutcome::Put { version }))]);
    }
}
