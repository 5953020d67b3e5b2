//! Positions of the membership changes in the log that are not handed out yet.
//!
//! A configuration takes effect when it is applied, so a node may run for election with an old one. That is
//! safe as long as the node is at most one configuration behind, because quorums of consecutive
//! configurations intersect. Two rules ensure this. First, a node does not stand for election while it knows
//! of a committed change that it has not applied. Second, a node that holds a change knows that the previous
//! change is committed: the leader applied the previous change before it proposed the new one, and records
//! that in the entry (its *floor*). Without the second rule, this could happen to a node that never received
//! a commit index:
//!
//! ```text
//!   node 3:  configuration {1,2,3}   log: … +4 +5        campaigns, and wins with 2 of {1,2,3}
//!   the others: {1,2,3,4,5}          commit an entry with 1, 4 and 5 meanwhile
//! ```
//!
//! To keep the second rule after a crash, a change is written to disk after a hard state whose commit index
//! reaches its floor.

use std::collections::VecDeque;

use crate::entry::{Entry, EntryKind};
use crate::types::Index;

/// The membership changes after the last entry handed out.
///
/// Invariant: `known` rises in index.
#[derive(Debug)]
pub(super) struct ConfEntries {
    /// The end of the recovered log: which of its entries are changes is unknown without reading them.
    unread: Index,
    /// Index and floor of each later change.
    known: VecDeque<(Index, Index)>,
}

impl ConfEntries {
    /// Creates the list; `recovered` is the end of the log at the start.
    pub(super) fn new(recovered: Index) -> ConfEntries {
        ConfEntries { unread: recovered, known: VecDeque::new() }
    }

    /// Notes an appended entry. Returns the index up to which it proves the log committed.
    pub(super) fn push(&mut self, entry: &Entry) -> Index {
        if entry.kind != EntryKind::ConfChange {
            return Index::ZERO;
        }
        let floor = crate::confchange::floor(&entry.data).min(entry.index.prev());
        self.known.push_back((entry.index, floor));
        floor
    }

    /// Forgets the changes from `from` on, because the log is truncated there.
    pub(super) fn truncate(&mut self, from: Index) {
        self.unread = self.unread.min(from.prev());
        while self.known.back().is_some_and(|(index, _)| *index >= from) {
            self.known.pop_back();
        }
    }

    /// Forgets the changes up to `index`, because they were handed out.
    pub(super) fn hand_out(&mut self, index: Index) {
        while self.known.front().is_some_and(|(known, _)| *known <= index) {
            self.known.pop_front();
        }
    }

    /// True if a change may lie in `(handed_out, committed]`.
    pub(super) fn may_lie_within(&self, handed_out: Index, committed: Index) -> bool {
        let unread = handed_out < self.unread && handed_out < committed;
        unread || self.known.front().is_some_and(|(index, _)| *index <= committed)
    }

    /// True if the kinds of all entries after `handed_out` are known.
    pub(super) fn are_read(&self, handed_out: Index) -> bool {
        self.unread <= handed_out
    }

    /// Returns the first change at or after `from` whose floor lies past `commit`.
    pub(super) fn first_above(&self, from: Index, commit: Index) -> Option<Index> {
        let above = |(index, floor): &&(Index, Index)| *index >= from && *floor > commit;
        self.known.iter().find(above).map(|(index, _)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::confchange::{ConfChange, ConfChangeStep};
    use crate::types::{NodeId, Term};
    use checksum::Checksum;

    fn change(index: u64, floor: u64) -> Entry {
        let data = ConfChange::one(ConfChangeStep::AddLearner(NodeId(9))).encode_after(Index(floor));
        Entry {
            term: Term(1),
            index: Index(index),
            kind: EntryKind::ConfChange,
            data,
            checksum: Checksum::UNKNOWN,
        }
    }

    #[test]
    fn a_change_is_remembered_until_it_is_handed_out_or_truncated() {
        let mut entries = ConfEntries::new(Index(4));
        assert!(entries.may_lie_within(Index(3), Index(5)), "entry 4 was not read");
        assert!(!entries.may_lie_within(Index(4), Index(9)));
        assert_eq!(entries.push(&change(6, 3)), Index(3));
        assert_eq!(entries.push(&change(8, 6)), Index(6));
        assert!(!entries.may_lie_within(Index(4), Index(5)));
        assert!(entries.may_lie_within(Index(4), Index(6)));
        entries.truncate(Index(8));
        entries.hand_out(Index(6));
        assert!(!entries.may_lie_within(Index(6), Index(9)));
    }

    #[test]
    fn a_floor_past_the_commit_holds_a_change_back() {
        let mut entries = ConfEntries::new(Index(0));
        entries.push(&change(6, 3));
        entries.push(&change(8, 6));
        assert_eq!(entries.first_above(Index(1), Index(2)), Some(Index(6)));
        assert_eq!(entries.first_above(Index(7), Index(2)), Some(Index(8)));
        assert_eq!(entries.first_above(Index(1), Index(6)), None);
        assert_eq!(entries.push(&change(9, 12)), Index(8), "a change proves nothing of itself");
    }
}
