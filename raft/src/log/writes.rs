//! Writes that were handed to the disk and are not durable yet.
//!
//! An index alone does not say what is durable. A follower may append entry 7 of term 2, lose it to a leader
//! of term 3 that replaces it, and get the first one back from a leader of term 4 that never had the entry of
//! term 3:
//!
//! ```text
//!   Ready 1: append 7(t2)     Ready 2: drop from 7, append 7(t3)     Ready 3: drop from 7, append 7(t2)
//! ```
//!
//! When Ready 1 becomes durable, the log in memory does hold 7(t2); but a crash now may leave 7(t3) on disk,
//! so 7 must not be acknowledged before Ready 3 is durable. Therefore a truncation shortens the range of all
//! earlier writes, and the term of the remaining last entry is checked again when a write completes.

use std::collections::VecDeque;

use crate::types::{Index, NodeId, ReadyId, Term};

/// A write in progress: the state that is durable once its Ready is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Write {
    pub(crate) id: ReadyId,
    /// The last entry of the log as of this write, and its term, without the entries that later writes drop.
    pub(crate) tail: (Index, Term),
    /// The vote as of this write.
    pub(crate) ballot: (Term, Option<NodeId>),
}

/// The writes in progress, oldest first.
///
/// Invariant: `id` rises.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    under_way: VecDeque<Write>,
}

impl Writes {
    pub(super) fn push(&mut self, write: Write) {
        assert!(self.under_way.back().is_none_or(|last| last.id < write.id), "readys are numbered in order");
        self.under_way.push_back(write);
    }

    /// Shortens all writes in progress to `end`, whose term is `term`, because the log is truncated there.
    pub(super) fn cut(&mut self, end: Index, term: Term) {
        for write in &mut self.under_way {
            if write.tail.0 > end {
                write.tail = (end, term);
            }
        }
    }

    /// Notes that a snapshot of `index` replaced the log: of the writes in progress only the ballots still
    /// count.
    pub(super) fn restart(&mut self, index: Index, term: Term) {
        for write in &mut self.under_way {
            write.tail = (index, term);
        }
    }

    /// Marks everything up to Ready `id` as durable. Returns the newest completed write, which includes all
    /// before it.
    pub(super) fn complete(&mut self, id: ReadyId) -> Option<Write> {
        let mut newest = None;
        while self.under_way.front().is_some_and(|write| write.id <= id) {
            newest = self.under_way.pop_front();
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(id: u64, index: u64, term: u64) -> Write {
        Write { id: ReadyId(id), tail: (Index(index), Term(term)), ballot: (Term(term), None) }
    }

    #[test]
    fn a_truncation_shortens_only_earlier_writes() {
        let mut writes = Writes::default();
        writes.push(write(1, 7, 2));
        writes.cut(Index(6), Term(1));
        writes.push(write(2, 7, 3));
        writes.cut(Index(6), Term(1));
        writes.push(write(3, 7, 2));
        assert_eq!(writes.complete(ReadyId(1)).unwrap().tail, (Index(6), Term(1)));
        assert_eq!(writes.complete(ReadyId(1)), None);
        assert_eq!(writes.complete(ReadyId(3)).unwrap().tail, (Index(7), Term(2)));
    }

    #[test]
    fn completion_is_cumulative() {
        let mut writes = Writes::default();
        writes.push(write(1, 1, 1));
        writes.push(write(4, 5, 1));
        writes.push(write(6, 9, 1));
        assert_eq!(writes.complete(ReadyId(5)).unwrap().tail, (Index(5), Term(1)));
    }
}
