//! The committed entries of a replica that wait for the apply lane.
//!
//! While the replica waits for a repair, its queue is **parked**. It then counts neither for the core's limit nor as a backlog,
//! so that the other shards continue. Further entries then stay in the log, and a leader takes no writes.

use std::collections::VecDeque;

use raft::{Entry, EntryKind, Index, Nanos, Term};
use wal::Checksum;

use super::{Backlog, Raft, bare, work_of};
use crate::machine::command::{bundled_puts, only_puts, prefetch_puts};
use crate::machine::{Bare, MachineEntry};

/// More entries would leave the CPU's cache again before they are applied.
const PREFETCHED_ENTRIES: usize = 32;
/// A pause of this length ends a stream of commits.
const STREAM_PAUSE: Nanos = Nanos::from_millis(5);
/// A stream is steady after this time, so a short burst of writes does not wait.
const STREAM_TIME_MIN: Nanos = Nanos::from_millis(20);

/// Committed entries that wait for the apply lane.
#[derive(Debug, Default)]
pub struct ApplyQueue {
    pub(crate) entries: VecDeque<Entry>,
    pub(crate) backlog: Backlog,
    /// Time since which the first of `entries` has been waiting.
    pub since: Nanos,
    /// True while a task with entries of this replica is in flight.
    pub(super) is_busy: bool,
    /// True if the next entry is one that this version does not know: see `core::cluster::levels`.
    pub(super) meets_unknown: bool,
    /// The entry that cannot be applied because of damage, and the time of its first failure.
    pub(crate) halt: Option<(Index, Nanos)>,
    is_parked: bool,
    /// True while the replica has no database (`replica::absent`). The queue then stays parked.
    pub(crate) lacks_data: bool,
    /// The last entry of the last installed snapshot.
    pub(crate) covered: Index,
    /// The last time at which a task has published a message.
    pub published_at: Option<Nanos>,
    /// The last time at which a request needed the state.
    pub read_at: Option<Nanos>,
    /// The puts that were queued since the queue was empty; `None` after any other entry.
    pub(super) puts: Option<usize>,
    /// True if the last batch may have had more than puts.
    has_commands: bool,
    /// The times of the first and the last commit of the latest stream.
    stream: (Nanos, Nanos),
}

impl ApplyQueue {
    /// True if another commit is likely, although the client may not have sent its write yet.
    pub(crate) fn has_steady_stream(&self, now: Nanos) -> bool {
        let (first, last) = self.stream;
        now.since(last) < STREAM_PAUSE && last.since(first) >= STREAM_TIME_MIN
    }

    /// True if nothing is being applied: all committed entries are, or the queue is parked.
    pub fn is_drained(&self) -> bool {
        (self.entries.is_empty() || self.is_parked) && !self.is_busy
    }

    /// True if the next task may have entries of this replica. Only one at a time has, so that they are
    /// applied in order.
    pub fn is_ready(&self) -> bool {
        !self.entries.is_empty() && !self.is_busy && !self.is_parked
    }

    pub fn holds(&self, index: Index) -> bool {
        self.entries.iter().any(|entry| entry.index == index)
    }

    /// True if the next entry cannot be applied, and so none of the later ones.
    pub fn is_halted(&self) -> bool {
        self.meets_unknown || self.halt.is_some()
    }

    /// True if that is because this version does not know it.
    pub(crate) fn meets_unknown_entry(&self) -> bool {
        self.meets_unknown
    }

    /// True while a task with entries of this replica is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Takes note that a task has got a batch.
    pub(crate) fn note_batch(&mut self) {
        self.has_commands = self.puts.is_none();
    }

    /// Takes note that the batch in flight takes long. If it has only puts, the cause is the disk, and concerns all shards.
    pub(crate) fn note_long(&mut self) {
        self.backlog.is_long |= self.is_busy && self.has_commands;
    }

    pub fn is_parked(&self) -> bool {
        self.is_parked
    }

    pub(super) fn covers(&self, entry: &Entry) -> bool {
        entry.index <= self.covered
    }

    /// Parks the queue. Returns the bytes that no longer count.
    pub fn park(&mut self) -> u64 {
        if std::mem::replace(&mut self.is_parked, true) {
            return 0;
        }
        self.backlog.discard(self.entries.iter().map(|entry| work_of(&entry.data)).sum());
        self.entries.iter().map(entry_bytes).sum()
    }

    /// Lets the entries be applied again. Returns their bytes.
    pub fn unpark(&mut self, now: Nanos) -> u64 {
        assert!(self.is_parked, "the entries of a queue that is not parked count already");
        if self.lacks_data {
            return 0;
        }
        self.is_parked = false;
        let entries = std::mem::take(&mut self.entries);
        self.push(entries.into(), now)
    }

    /// Like [`Self::park`], and puts the entries of a batch back.
    pub(crate) fn take_back(&mut self, entries: Vec<MachineEntry>) -> u64 {
        assert!(!self.is_busy, "a batch comes back when its task has ended");
        let bytes = self.park();
        for MachineEntry { index, term, kind, payload: data, .. } in entries.into_iter().rev() {
            let (index, term) = (Index(index), Term(term));
            self.entries.push_front(Entry { term, index, kind, data, checksum: Checksum::UNKNOWN });
        }
        bytes
    }

    /// True if a digest entry is waiting.
    pub(crate) fn has_digest_entry(&self) -> bool {
        self.entries.iter().any(|entry| matches!(bare(entry), Some(Bare::Digest(_))))
    }

    /// Queues committed and flushed entries. Returns the bytes that count. After an unknown entry, they stay in the log.
    pub fn push(&mut self, entries: Vec<Entry>, now: Nanos) -> u64 {
        let follows =
            self.entries.back().zip(entries.first()).is_none_or(|(last, next)| last.index < next.index);
        assert!(follows, "entries enter the apply lane once, in index order");
        if self.meets_unknown | self.is_parked {
            self.entries.extend(entries.into_iter().filter(|_| !self.meets_unknown));
            return 0;
        }
        self.stream = (if now.since(self.stream.1) < STREAM_PAUSE { self.stream.0 } else { now }, now);
        if self.entries.is_empty() {
            (self.since, self.puts) = (now, Some(0));
        }
        self.puts =
            self.puts.and_then(|puts| entries.iter().try_fold(puts, |puts, it| Some(puts + puts_in(it)?)));
        let bytes = entries.iter().map(entry_bytes).sum();
        if let Some(last) = entries.last() {
            self.backlog.push(last.index, entries.iter().map(|entry| work_of(&entry.data)).sum(), now);
        }
        self.entries.extend(entries);
        bytes
    }

    /// Starts to load the next entries, which have left the CPU's cache while they waited.
    pub(super) fn prefetch(&self) {
        let next = self.entries.iter().take(PREFETCHED_ENTRIES);
        next.clone().for_each(|entry| cpu_cache::load_line(entry.data.as_ptr()));
        next.for_each(|entry| prefetch_puts(&entry.data));
    }

    /// Drops the waiting entries, and returns their bytes. Entries that a task has taken are counted when the
    /// task completes.
    pub fn clear(&mut self) -> u64 {
        let bytes = self.park();
        self.entries.clear();
        self.is_parked = false;
        bytes
    }

    /// Returns the time for which the next entry has been failing.
    pub fn halted_for(&self, now: Nanos) -> Option<Nanos> {
        self.halt.map(|(_, since)| now.since(since))
    }

    /// True if further entries must stay in the log, because the queue counts for no limit. The replica only previews them: it
    /// must know its members to get a repair, and to be electable.
    pub(crate) fn awaits_repair(&self) -> bool {
        self.is_parked() || self.halt.is_some()
    }

    /// Returns the last entry in the state machine, while no batch is in flight.
    pub fn position(&self, raft: &Raft) -> Index {
        raft.applied().max(self.covered)
    }

    /// Panics unless the queue agrees with Raft and with its backlog.
    #[cfg(feature = "sim")]
    pub(crate) fn check(&self, raft: &Raft) {
        assert!(
            self.entries.iter().all(|it| it.index <= raft.committed()),
            "only committed entries are applied"
        );
        assert!(self.covered <= raft.committed(), "a snapshot contains only committed entries");
        assert!(self.is_parked || !self.lacks_data, "a replica without a database applies nothing");
        assert!(
            self.entries.is_empty() || !self.meets_unknown,
            "the entries after an unknown one stay in the log"
        );
        let queued = self.entries.iter().filter(|_| !self.is_parked);
        let work: u64 = queued.map(|it| work_of(&it.data)).sum();
        assert!(
            work == self.backlog.work || (self.is_busy && work < self.backlog.work),
            "the backlog is the work of the queue and of the batch in flight"
        );
    }
}

/// Returns the size of an entry in byte-bounded queues: its payload and an overhead.
pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    const OVERHEAD: u64 = 64;
    u64::try_from(entry.data.len()).expect("an entry fits the address space") + OVERHEAD
}

/// Returns the number of puts in an entry that has nothing else; `None` for other entries.
fn puts_in(entry: &Entry) -> Option<usize> {
    let data = (entry.kind == EntryKind::Normal).then_some(&entry.data)?;
    bundled_puts(data).or_else(|| only_puts(data))
}
