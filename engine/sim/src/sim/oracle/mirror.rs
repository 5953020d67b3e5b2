//! A copy of one replica's log, updated incrementally, so that only changes need to be checked.

use std::collections::VecDeque;

use raft::testing::checker::Violation;
use raft::{Entry, Term};
use wal::disk::sim::{Landing, SimDisk};
use wal::{ReadError, StreamId, Wal};

use super::{Verdict, violated};
use crate::convert;
use crate::width::{u64_of, usize_of};

/// The copy: all entries after `base`.
pub struct Mirror {
    base: u64,
    base_term: Term,
    entries: VecDeque<Entry>,
}

impl Mirror {
    /// Creates an empty copy that starts at the log's first index.
    pub fn new(log: &Wal, stream: StreamId) -> Mirror {
        let base = log.first_index(stream) - 1;
        Mirror { base, base_term: Term(log.term(stream, base).unwrap_or(0)), entries: VecDeque::new() }
    }

    /// Index before the first entry.
    pub fn base(&self) -> u64 {
        self.base
    }

    /// Index of the last entry, or of the base.
    pub fn last(&self) -> u64 {
        self.base + u64_of(self.entries.len())
    }

    /// Returns an entry.
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.base + 1)?;
        self.entries.get(usize_of(at))
    }

    /// Returns the term of an entry or of the base.
    pub fn term(&self, index: u64) -> Option<Term> {
        if index == self.base { Some(self.base_term) } else { self.entry(index).map(|entry| entry.term) }
    }

    /// Returns the last of these entries that the disk would have after a crash. A log that rewrites the stream cannot tell.
    pub(crate) fn last_after_crash(&self, log: &Wal, stream: StreamId, mut disk: SimDisk) -> u64 {
        disk.crash_with(|_, _| Landing::Lost);
        let recovered = disk.recover(log.config()).expect("a damaged log is not rewritten");
        let found = Wal::new(log.config().clone(), recovered);
        let is_there = |index: &u64| found.term(stream, *index).ok().map(Term) == self.term(*index);
        (self.base..=self.last()).rev().find(is_there).unwrap_or(self.base)
    }

    /// Updates the copy from the log. Returns the index up to which entries are unchanged; all later ones are new.
    pub fn follow(&mut self, log: &Wal, stream: StreamId, disk: &SimDisk) -> Result<u64, Violation> {
        let (base, last) = (log.first_index(stream) - 1, log.last_index(stream));
        if base < self.base || base > self.last() {
            *self = Mirror::new(log, stream);
        }
        self.check_history(log, stream, disk)?;
        while self.base < base {
            let entry = self.entries.pop_front().expect("the base is inside");
            (self.base, self.base_term) = (entry.index.0, entry.term);
        }
        self.base_term = Term(log.term(stream, base).unwrap_or(self.base_term.0));
        let mut kept = self.last().min(last);
        while kept > base && log.term(stream, kept).ok().map(Term) != self.term(kept) {
            kept -= 1;
        }
        self.entries.truncate(usize_of(kept - base));
        while self.last() < last {
            let from = self.last() + 1;
            let entries = read(log, stream, from, last + 1, disk)?;
            self.entries.extend(entries);
        }
        Ok(kept)
    }

    /// Reads the entries that have moved to the history since the last update. Damage may make them unreadable.
    fn check_history(&self, log: &Wal, stream: StreamId, disk: &SimDisk) -> Verdict {
        let mut index = log.oldest_index(stream).max(self.base + 1);
        while let Some(plan) = log.plan_history_read(stream, index, u64::MAX)
            && let Ok(entries) = plan.decode(&disk.read(&plan))
        {
            for found in entries.into_iter().map(convert::raft_entry) {
                if self.entry(index).is_some_and(|own| own.term != found.term || own.data != found.data) {
                    let detail = format!("{stream} has another entry {index}, of term {}", found.term);
                    return violated("the history has the entries of the log", detail);
                }
                index += 1;
            }
        }
        Ok(())
    }
}

/// Reads at least one entry, starting at `low`.
fn read(log: &Wal, stream: StreamId, low: u64, high: u64, disk: &SimDisk) -> Result<Vec<Entry>, Violation> {
    let unreadable = |detail: String| Violation { property: "the log can be read back", detail };
    let entries = match log.entries(stream, low, high, u64::MAX) {
        Ok(entries) => entries,
        Err(ReadError::OnDisk) => {
            let plan = log.plan_read(stream, low, high, u64::MAX);
            let plan = plan.ok_or_else(|| unreadable(format!("entry {low} of {stream} is nowhere")))?;
            plan.decode(&disk.read(&plan)).map_err(|error| unreadable(error.to_string()))?
        }
        Err(error) => return Err(unreadable(format!("entry {low} of {stream}: {error:?}"))),
    };
    Ok(entries.into_iter().map(convert::raft_entry).collect())
}
