//! Applies the rest of a replica's log to a copy of its state machine.

use bytes::Bytes;
use raft::confchange::changed;
use raft::{ConfState, Entry, EntryKind};
use wal::StreamId;

use super::RecoverError;
use super::logs::CoreLog;
use super::salvage::WorkingCopy;
use super::skips::Skips;
use crate::cluster::level::Level;
use crate::cluster::replica_id;
use crate::machine::MachineEntry;
use crate::machine::command::SplitEntry;
use crate::{convert, core};

/// Applies the entries of a replica's log that its state machine lacks, up to `last`. The caller then replaces the
/// members and the slots with those of the recovered map.
pub(super) fn replay(
    copy: &mut WorkingCopy,
    log: Option<&CoreLog>,
    stream: StreamId,
    last: u64,
    supported: Level,
    skips: &mut Skips,
) -> Result<(), String> {
    loop {
        let next = copy.machine.applied().index + 1;
        let entries = log.map(|log| known(log.read(stream, next), stream, supported)).transpose();
        let mut entries = entries.map_err(|error| error.to_string())?.unwrap_or_default();
        entries.retain(|entry| entry.index.0 <= last);
        if entries.is_empty() {
            break;
        }
        apply(copy, entries, skips)?;
    }
    let applied = copy.machine.applied().index;
    if applied == last { Ok(()) } else { Err(format!("its log cannot be read after entry {applied}")) }
}

/// Applies the next entries.
pub(super) fn apply(copy: &mut WorkingCopy, entries: Vec<Entry>, skips: &mut Skips) -> Result<(), String> {
    let mut members = copy.machine.conf_state().clone();
    let mut entries = Vec::from_iter(entries.into_iter().map(|entry| machine_entry(entry, &mut members)));
    let applied = if skips.is_empty() && copy.salvage.is_none() {
        copy.machine.apply(&entries).map(drop)
    } else {
        entries.iter_mut().try_for_each(|entry| skips.apply(copy, entry))
    };
    applied.map_err(|error| error.to_string())
}

/// Converts entries of a log.
///
/// # Errors
/// If this version does not know one of them. A newer version has written it, and applying it would damage the data.
pub(super) fn known(
    entries: Vec<wal::Entry>,
    stream: StreamId,
    supported: Level,
) -> Result<Vec<Entry>, RecoverError> {
    let check = |entry: Entry| match core::is_known(&entry, supported) {
        true => Ok(entry),
        false => {
            Err(RecoverError::NewerEntry { shard: replica_id::of_stream(stream.0).0, index: entry.index.0 })
        }
    };
    entries.into_iter().map(convert::raft_entry).map(check).collect()
}

/// Converts an entry for the state machine, and follows its `members`. A split keeps its effect, which depends on the
/// members, so that the writes which it refused stay refused: their clients have sent them again as new ones. A trim has no
/// effect, because the child may be recovered from these keys. Nor has a change of the members that does not fit.
fn machine_entry(entry: Entry, members: &mut ConfState) -> MachineEntry {
    let mut entry = core::machine_entry(entry, false);
    let has_effect = match entry.kind {
        EntryKind::Normal => SplitEntry::decode(&entry.payload) != Some(SplitEntry::Trim),
        EntryKind::ConfChange => changed(members, &entry.payload).map(|next| *members = next).is_ok(),
        // It discards the parts of a large script.
        EntryKind::Noop => true,
    };
    if !has_effect {
        (entry.kind, entry.payload) = (EntryKind::Normal, Bytes::new());
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::encode_program;
    use crate::machine::{Domain, Machine};
    use net::map::SlotRange;
    use raft::Checksum;

    #[test]
    fn a_replay_narrows_the_slots_at_a_split_and_trims_nothing() {
        let mut members = ConfState { voters: vec![raft::NodeId(1)], ..ConfState::default() };
        let engine = std::sync::Arc::new(crate::store::MemEngine::new());
        let mut machine = Machine::open(engine, members.clone()).expect("a machine");
        let split = SplitEntry::Split { at: 100, into: 7, slots: SlotRange { first: 0, last: 199 } };
        for (index, split) in [(1, split), (2, SplitEntry::Trim)] {
            let (kind, payload) = (EntryKind::Normal.into(), split.encode());
            let entry = wal::Entry { term: 1, index, kind, payload, checksum: Checksum::UNKNOWN };
            machine.apply(&[machine_entry(convert::raft_entry(entry), &mut members)]).expect("applied");
        }
        let slots = SlotRange { first: 0, last: 99 };
        assert_eq!(machine.domain(), Some(Domain { slots, is_trimmed: false }));
    }

    #[test]
    fn a_replay_discards_the_parts_that_the_replicas_have_discarded() {
        let mut members = ConfState { voters: vec![raft::NodeId(1)], ..ConfState::default() };
        let engine = std::sync::Arc::new(crate::store::MemEngine::new());
        let mut machine = Machine::open(engine, members.clone()).expect("a machine");
        let part = Bytes::from([crate::machine::command::DISCARD_PARTS, &b"part"[..]].concat());
        let entries = [(1, EntryKind::Normal, part, 1), (2, EntryKind::Noop, Bytes::new(), 0)];
        for (index, kind, payload, parts) in entries {
            let (kind, checksum) = (kind.into(), Checksum::UNKNOWN);
            let entry = wal::Entry { term: 1, index, kind, payload, checksum };
            machine.apply(&[machine_entry(convert::raft_entry(entry), &mut members)]).expect("applied");
            let stored = crate::machine::staged::count_parts(machine.engine().as_ref());
            assert_eq!(stored.expect("readable"), parts);
        }
    }

    #[test]
    fn entries_of_newer_versions_are_refused() {
        let entry = |index, level| {
            let payload = encode_program(1, 2, Level(level), 9, [].into_iter(), [].into_iter());
            wal::Entry {
                term: 1,
                index,
                kind: EntryKind::Normal.into(),
                payload,
                checksum: Checksum::UNKNOWN,
            }
        };
        let stream = StreamId(replica_id::stream_id(3, 0));
        let read = |entries| known(entries, stream, Level(1));
        assert_eq!(read(vec![entry(7, 0), entry(8, 1)]).expect("both are known").len(), 2);
        let error = read(vec![entry(7, 0), entry(8, 2)]).expect_err("level 2 is newer");
        assert!(matches!(error, RecoverError::NewerEntry { shard: 3, index: 8 }), "{error}");
    }
}
