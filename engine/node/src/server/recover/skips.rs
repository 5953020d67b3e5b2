//! Leaves out entries that no replica can apply: `ringkv recover --skip`.
//!
//! A recovery makes each shard from one replica, and all others get snapshots of that. So no replica of the recovered
//! cluster can have applied an entry that another has skipped.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::EntryKind;

use super::salvage::WorkingCopy;
use crate::host::fatal::LAST_WORDS_MAX;
use crate::host::logging;
use crate::machine::command::{SplitEntry, decode};
use crate::machine::transaction::{Kind, Step};
use crate::machine::{ApplyError, MachineEntry, puts_in};

/// The entries to skip in the log of one shard.
#[derive(Default)]
pub(super) struct Skips {
    shard: u32,
    /// The indexes that are not skipped yet.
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

    /// Applies the next entry of the replay, or skips it. A skipped finish of a transaction still drops its part: otherwise
    /// the next leader would finish that part again.
    pub fn apply(&mut self, copy: &mut WorkingCopy, entry: &mut MachineEntry) -> Result<(), ApplyError> {
        let whole = entry.clone();
        self.pass(entry);
        let step = decode(&whole.payload).ok().and_then(|command| Step::logged(&command.program?));
        if entry.payload.is_empty() && step.is_some_and(|step| step.kind == Kind::Finish) {
            return copy.machine.apply_dropping(&whole);
        }
        copy.apply(entry)
    }

    /// Empties an entry, if it is to be skipped.
    fn pass(&mut self, entry: &mut MachineEntry) {
        let (shard, index) = (self.shard, entry.index);
        // The plan of the recovery relies on the other kinds.
        let is_write = entry.kind == EntryKind::Normal && SplitEntry::decode(&entry.payload).is_none();
        let is_named = is_write && self.pending.remove(&index);
        let session = decode(&entry.payload).ok().filter(|_| is_write).and_then(|command| command.session);
        let write = session.map(|session| (session.client, session.sequence));
        if is_named || write.is_some_and(|write| self.writes.contains(&write)) {
            let writes = puts_in(entry);
            tracing::warn!(shard, index, writes, is_retry = !is_named, "skipping an entry");
            self.writes.extend(write);
            (self.has_skipped, entry.payload) = (true, Bytes::new());
        } else if self.has_skipped && !entry.payload.is_empty() {
            // No replica has come this far, so this one may end the process too.
            tracing::warn!(shard, index, "applying an entry for the first time");
            logging::flush(LAST_WORDS_MAX);
        }
    }

    /// Returns the shard and the index of each entry that was not skipped, because it was applied already or is no write.
    pub fn missed(&self) -> Vec<(u32, u64)> {
        self.pending.iter().map(|index| (self.shard, *index)).collect()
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
        entries.iter_mut().for_each(|entry| skips.pass(entry));
        assert_eq!(entries.map(|entry| entry.payload.is_empty()), [false, true, false, true]);
        assert!(skips.pending.is_empty());
    }

    #[test]
    fn split_cannot_be_skipped() {
        let split = SplitEntry::Split { at: 100, into: 7, slots: SlotRange { first: 0, last: 199 } };
        let mut entry = MachineEntry { payload: split.encode(), ..write(5, 1) };
        Skips::of(3, &[(3, 5)]).pass(&mut entry);
        assert_eq!(entry.payload, split.encode());
    }
}
