//! Leaves out entries that no replica can apply: `ringkv recover --skip`.
//!
//! A recovery makes each shard from one replica, and all others get snapshots of that. So no replica of the recovered
//! cluster can have applied an entry that another has skipped.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::EntryKind;

use crate::machine::MachineEntry;
use crate::machine::command::{SplitEntry, decode};

/// The entries to skip in the log of one shard.
#[derive(Default)]
pub(super) struct Skips {
    shard: u32,
    /// The indexes that the replay has not reached.
    pending: BTreeSet<u64>,
    /// The client and the sequence of each skipped write. Its client got no answer, so the log probably has retries.
    writes: BTreeSet<(u64, u64)>,
    has_skipped: bool,
}

impl Skips {
    /// Takes the entries of `shard` from pairs of a shard and an index.
    pub fn of(shard: u32, all: &[(u32, u64)]) -> Skips {
        let pending = all.iter().filter(|(of, _)| *of == shard).map(|(_, index)| *index).collect();
        Skips { shard, pending, ..Skips::default() }
    }

    /// True if the log is replayed as it is.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty() && !self.has_skipped
    }

    /// Empties the next entry of the replay, if it is to be skipped.
    pub fn pass(&mut self, entry: &mut MachineEntry) -> Result<(), String> {
        let (shard, index) = (self.shard, entry.index);
        let is_named = self.pending.remove(&index);
        // The plan of the recovery relies on these.
        if entry.kind != EntryKind::Normal || SplitEntry::decode(&entry.payload).is_some() {
            return if is_named {
                Err(format!("entry {index} is no write, and cannot be skipped"))
            } else {
                Ok(())
            };
        }
        let command = decode(&entry.payload).ok();
        let is_program = command.as_ref().is_some_and(|command| command.program.is_some());
        let write = command.and_then(|command| command.session).map(|it| (it.client, it.sequence));
        if is_named || write.is_some_and(|write| self.writes.contains(&write)) {
            tracing::warn!(shard, index, is_retry = !is_named, "skipping an entry");
            self.writes.extend(write);
            (self.has_skipped, entry.payload) = (true, Bytes::new());
        } else if self.has_skipped && is_program {
            // No replica has come this far, so this one may be fatal too.
            tracing::warn!(shard, index, "applying an entry for the first time");
        }
        Ok(())
    }

    /// Fails if the replay has not met an entry.
    pub fn finish(&self) -> Result<(), String> {
        let Some(index) = self.pending.first() else { return Ok(()) };
        Err(format!(
            "entry {index} cannot be skipped: the replica has applied it already, or its log ends earlier"
        ))
    }
}

#[cfg(test)]
mod tests {
    use net::map::SlotRange;

    use super::*;
    use crate::machine::command::{KeyPlace, Mutation, Session, encode};

    fn write(index: u64, sequence: u64) -> MachineEntry {
        let delete = Mutation::Delete { place: KeyPlace { namespace: 0, slot: 42 }, key: b"k" };
        let session = Session { client: 7, sequence, acked_below: 1, since: Some(0) };
        let payload = encode(1, index, Some(session), &[delete]);
        MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: false }
    }

    #[test]
    fn entry_is_skipped_with_its_retries() {
        let mut skips = Skips::of(3, &[(3, 11), (4, 12)]);
        let mut entries = [write(10, 1), write(11, 2), write(12, 3), write(13, 2)];
        assert!(skips.finish().is_err());
        entries.iter_mut().for_each(|entry| skips.pass(entry).expect("a write"));
        assert_eq!(entries.map(|entry| entry.payload.is_empty()), [false, true, false, true]);
        assert_eq!(skips.finish(), Ok(()));
    }

    #[test]
    fn split_cannot_be_skipped() {
        let split = SplitEntry::Split { at: 100, into: 7, slots: SlotRange { first: 0, last: 199 } };
        let mut entry = MachineEntry { payload: split.encode(), ..write(5, 1) };
        assert!(Skips::of(3, &[(3, 5)]).pass(&mut entry).is_err());
    }
}
