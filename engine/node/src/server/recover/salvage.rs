//! Copies of replicas that continue without their damaged parts.

use std::path::Path;
use std::sync::Arc;

use net::map::SlotRange;
use raft::ConfState;

use super::remains::{State, copy_store, open_copy};
use crate::data_dir::contents::DRAFT;
use crate::host::files;
use crate::machine::command::StoredKey;
use crate::machine::directive::Space;
use crate::machine::repair::{Gaps, Origin, Salvage};
use crate::machine::{ApplyError, Machine, MachineEntry, Repair};
use crate::store::rocks::Losses;
use crate::store::{RocksEngine, RocksShared, StorageEngine};

/// The directory in a core's draft that has the damaged database of the last copy.
pub(super) const ORIGINAL: &str = "original";

/// A key whose value a recovery could not read or compute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostKey {
    /// The shard.
    pub shard: u32,
    /// `sharded`, `one-shard`, or `library` for the stored scripts and functions.
    pub space: &'static str,
    /// The number of the database.
    pub namespace: u8,
    /// The key.
    pub key: Vec<u8>,
}

impl LostKey {
    /// Lists the lost keys within a shard's slots. A replica keeps others for a while after a split.
    pub(super) fn all(gaps: &Gaps, shard: u32, slots: Option<SlotRange>) -> Vec<LostKey> {
        let keys = gaps.lost_keys().filter_map(|stored| StoredKey::parse(stored).ok());
        let own = keys.filter(|key| slots.is_some_and(|slots| slots.contains(key.owner_slot())));
        let lost = |key: StoredKey<'_>| {
            let space = match key.space() {
                Space::Sharded => "sharded",
                Space::OneShard => "one-shard",
                Space::Library => "library",
            };
            LostKey { shard, space, namespace: key.namespace(), key: key.user_key().to_vec() }
        };
        own.map(lost).collect()
    }
}

/// A copy of a replica's state machine, to which a recovery applies entries.
pub(super) struct WorkingCopy {
    pub machine: Machine,
    /// What it lacks, if the replica is damaged.
    pub salvage: Option<Salvage>,
}

impl WorkingCopy {
    /// Copies all that can be read of `store` to the replica `held` of the core's draft directory. Only one damaged copy of a core
    /// may be open at a time.
    pub fn open(
        (store, state): (Option<&Path>, State),
        core: &Path,
        shared: Option<&RocksShared>,
        held: (u32, u64),
        members: &ConfState,
    ) -> Result<WorkingCopy, String> {
        let open = |store: Option<&Path>| {
            let opened = open_copy(store, core, shared, held, members, State::Intact);
            opened.map(|(machine, _)| machine).map_err(|error| error.to_string())
        };
        let Some(store) = store.filter(|_| state != State::Intact) else {
            return Ok(WorkingCopy { machine: open(store)?, salvage: None });
        };
        let shared = shared.ok_or("only RocksDB has damaged parts")?;
        let (original, readable) = (core.join(DRAFT).join(ORIGINAL), core.join(DRAFT).join("readable"));
        let database = RocksEngine::first_database(&readable);
        let copied = copy_store(Some(store), &original).and_then(|()| files::remove(&readable));
        copied.and_then(|()| files::ensure_dir(&readable)).map_err(|error| error.to_string())?;
        let original = original.join("store");
        let rebuilt = (state == State::NeedsRepair).then(|| RocksEngine::repair(&original, shared));
        let rebuilt = rebuilt.transpose().map_err(|error| error.to_string())?;
        let original = RocksEngine::open(&original, shared).map_err(|error| error.to_string())?;
        let losses = original.copy_readable(&database).map_err(|error| error.to_string())?;
        let stored = original.applied().map_err(|error| error.to_string())?.index;
        let mut salvage = Salvage::new(gaps_of(losses, rebuilt, stored), Arc::new(original));
        // A write to the open machine would advance its position, at which the log must continue.
        let write = |repairs: &[Repair]| RocksEngine::change_copy(&database, shared, repairs);
        salvage.prepare(open(Some(&readable))?, &write).map_err(|error| error.to_string())?;
        let machine = open(Some(&readable))?;
        files::remove(&readable).map_err(|error| error.to_string())?;
        Ok(WorkingCopy { machine, salvage: Some(salvage) })
    }

    /// Applies the next entry.
    pub fn apply(&mut self, entry: &MachineEntry) -> Result<(), ApplyError> {
        match &mut self.salvage {
            Some(salvage) => salvage.apply(&mut self.machine, entry),
            None => self.machine.apply(std::slice::from_ref(entry)).map(drop),
        }
    }

    /// Notes that no further entry follows.
    pub fn end_log(&mut self) -> Result<(), String> {
        let Some(salvage) = &mut self.salvage else { return Ok(()) };
        salvage.end_log(&self.machine).map_err(|error| error.to_string())
    }
}

/// Returns the gaps of a copy with these `losses`, of a database at the position `stored` that may have been `rebuilt` before.
fn gaps_of(losses: Losses, rebuilt: Option<Losses>, stored: u64) -> Gaps {
    let origin = match &rebuilt {
        None => Origin::Damaged,
        Some(rebuilt) if rebuilt.lacks_table => Origin::Outdated,
        Some(_) => Origin::Rebuilt,
    };
    let rebuilt = rebuilt.unwrap_or_default();
    let mut gaps = Gaps::new(origin, stored, [losses.ranges, rebuilt.ranges].concat());
    for (key, since, start) in losses.keys.iter().chain(&rebuilt.keys) {
        gaps.lose(key, *since, start);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use raft::EntryKind;

    use super::*;
    use crate::machine::command::{KeyPlace, Mutation, NewValue, Session, encode};
    use crate::machine::{MutationOutcome, Outcome};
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

        let copy =
            WorkingCopy::open((Some(&store), State::Damaged), folder.path(), Some(&shared), (1, 0), &members);
        let mut machine = copy.expect("salvaged").machine;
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
