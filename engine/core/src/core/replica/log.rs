//! Raft's view of its log: one stream of the core's write-ahead log, with its history.

use std::cell::RefCell;
use std::rc::Rc;

use raft::{Entry, Fetch, Index, LogReadError, LogStorage, RawNode, Term};
use wal::{ReadError, ReadPlan, StreamId, Wal};

use super::Replica;
use crate::convert;
use crate::machine::Place;
use crate::store::values::{FileId, LOGGED_BYTES_MIN};

/// The Raft state of a replica.
pub type Raft = RawNode<WalLog>;

/// One stream of the core's log. All appended entries are visible here at once, flushed or not.
pub struct WalLog {
    wal: Rc<RefCell<Wal>>,
    stream: StreamId,
}

impl WalLog {
    /// Returns a view of `stream`.
    pub fn new(wal: Rc<RefCell<Wal>>, stream: StreamId) -> WalLog {
        WalLog { wal, stream }
    }

    /// Returns the stream.
    pub fn stream(&self) -> StreamId {
        self.stream
    }

    /// Returns the size of the stream in the log, without its history.
    pub fn bytes(&self) -> u64 {
        self.wal.borrow().stream_bytes(self.stream)
    }

    /// Returns the index up to which the stream can be dropped so that about `kept` bytes of it stay.
    pub(crate) fn index_beyond(&self, kept: u64) -> Index {
        let bytes = self.bytes();
        if bytes <= kept {
            return Index::ZERO;
        }
        let (first, last) = (self.wal.borrow().first_index(self.stream), self.last_index().0);
        // Entries of one shard have similar sizes.
        let entries = u128::from(last + 1 - first) * u128::from(kept) / u128::from(bytes);
        Index(last - u64::try_from(entries).expect("a part of what there is"))
    }

    /// Returns about the bytes of the entries after `index`, in the log and in the history.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        let wal = self.wal.borrow();
        let last = wal.last_index(self.stream);
        let entries = last + 1 - wal.first_index(self.stream);
        let in_log =
            u128::from(wal.stream_bytes(self.stream)) * u128::from(last.saturating_sub(index.0).min(entries));
        let in_log = u64::try_from(in_log / u128::from(entries.max(1))).expect("a part of what there is");
        in_log + wal.history_bytes_after(self.stream, index.0)
    }

    pub fn has_history(&self) -> bool {
        self.first_index().0 < self.wal.borrow().first_index(self.stream)
    }

    /// Drops the entries up to `index` from the log. Those after `needed_after` move to the history. Returns false if the log
    /// does not know that entry, or if the history must wait until a rewrite is on disk.
    pub fn compact_to(&self, index: Index, needed_after: Option<Index>) -> bool {
        let mut wal = self.wal.borrow_mut();
        if needed_after.is_some() && wal.rewriting() == Some(self.stream) {
            return false;
        }
        let (term, after) = (wal.term(self.stream, index.0), needed_after.map_or(u64::MAX, |it| it.0));
        term.map(|term| wal.compact_into_history(self.stream, index.0, term, after)).is_ok()
    }

    /// Forgets the history, except for the entries after `needed_after`.
    pub fn forget_history(&self, needed_after: Option<Index>) {
        self.wal.borrow_mut().forget_history(self.stream, needed_after.map_or(u64::MAX, |it| it.0));
    }

    /// Drops all entries, and continues after the last one of an installed snapshot.
    pub fn reset(&self, index: Index, term: Term) {
        self.wal.borrow_mut().reset(self.stream, index.0, term.0);
    }

    /// Returns where a committed entry lies on disk; `None` if it is too short to have a large value.
    pub(crate) fn place(&self, entry: &Entry) -> Option<Place> {
        if entry.data.len() < LOGGED_BYTES_MIN {
            return None;
        }
        let place = self.wal.borrow().payload_place(self.stream, entry.index.0)?;
        let file = FileId::of_segment(place.segment.0, place.seed)?;
        Some(Place { index: entry.index.0, file, offset: place.offset, checksum: entry.checksum })
    }

    /// Returns the location of entries on disk; `None` if they were dropped.
    pub fn plan_read(&self, fetch: &Fetch) -> Option<ReadPlan> {
        let wal = self.wal.borrow();
        wal.plan_read(self.stream, fetch.low.0, fetch.high.0, fetch.bytes_max)
            .or_else(|| wal.plan_history_read(self.stream, fetch.low.0, fetch.bytes_max))
    }

    /// Returns the lowest index of a snapshot that may replace the data of a member at `position`.
    pub(crate) fn copy_index_min(&self, position: u64) -> u64 {
        position.max(self.first_index().0 - 1)
    }
}

impl LogStorage for WalLog {
    fn first_index(&self) -> Index {
        Index(self.wal.borrow().oldest_index(self.stream))
    }

    fn last_index(&self) -> Index {
        Index(self.wal.borrow().last_index(self.stream))
    }

    fn term(&self, index: Index) -> Result<Term, LogReadError> {
        // A log that was always empty has no stream yet. The position before the first entry has term 0.
        if index == Index::ZERO && self.first_index() == Index(1) {
            return Ok(Term::ZERO);
        }
        let wal = self.wal.borrow();
        let term = wal
            .term(self.stream, index.0)
            .or_else(|error| wal.history_term(self.stream, index.0).ok_or(error));
        term.map(Term).map_err(convert::log_read_error)
    }

    fn entries(&self, low: Index, high: Index, bytes_max: u64) -> Result<Vec<Entry>, LogReadError> {
        let entries = self.wal.borrow().entries(self.stream, low.0, high.0, bytes_max);
        let entries = entries.map_err(|error| match error {
            ReadError::Compacted if low >= self.first_index() => LogReadError::Pending,
            error => convert::log_read_error(error),
        })?;
        Ok(entries.into_iter().map(convert::raft_entry).collect())
    }

    fn is_writable(&self) -> bool {
        !self.wal.borrow().lacks_segment()
    }
}

impl Replica {
    /// Returns this replica's stream of the core's log.
    pub fn log(&self) -> &WalLog {
        self.raft.storage()
    }

    /// Returns about the bytes of the committed entries that wait to be applied; 0 while they wait for a repair.
    pub(crate) fn unapplied_bytes(&self) -> u64 {
        if self.apply.is_halted() || self.apply.is_parked() {
            return 0;
        }
        self.log()
            .bytes_after(self.raft.applied())
            .saturating_sub(self.log().bytes_after(self.raft.committed()))
    }

    /// True if this is a leader with more unapplied bytes than it would admit: it was elected while it was behind.
    pub(crate) fn leads_late(&self, inflight_bytes_max: u64) -> bool {
        self.raft.is_leader() && self.unapplied_bytes() > inflight_bytes_max
    }
}
