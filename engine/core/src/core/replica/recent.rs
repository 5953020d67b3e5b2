//! The keys that a leader has written recently. They show which [early reads](early) of a batch are still true.
//!
//! Invariant: while `term` is the leader's, `keys` has every key that an entry after `complete_after` may write. So a read
//! of another key, at that index or later, has the same reply at the end of the log, unless a value has expired.
//!
//! Only puts, deletes and programs change what a read sees. A split refuses the batch instead, and the log of its child
//! continues behind every index at which the parent has read the child's keys.

use std::collections::VecDeque;

use net::protocol::Program;
use raft::mutation::AddedMutation;
use raft::{Index, Nanos, Term};

use super::{Change, Clock, Replica};
use crate::machine::directive::early::{self, Basis, Reduced};

/// Limit on the keys. The reads of a batch stay in its entry if more were written since they ran.
const KEYS_MAX: usize = 4096;
/// Time without an early read after which a leader stops recording, and frees the memory.
const IDLE: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
pub(super) struct RecentWrites {
    /// The term in which keys are recorded; `None` for a shard without early reads.
    term: Option<Term>,
    complete_after: u64,
    /// The index of an entry and the hash of a key, oldest first.
    keys: VecDeque<(u64, u64)>,
    read_at: Nanos,
}

impl RecentWrites {
    /// Records the keys of a new entry.
    #[inline]
    pub fn note_change(&mut self, index: Index, change: &Change<'_>) {
        match change {
            _ if self.term.is_none() => {}
            Change::Mutations { mutations, .. } => self.note(index, mutations.iter().map(|it| &it.key()[..])),
            Change::Program { program, .. } => {
                if !early::visit_written(program, &mut |hash| self.push(index, hash)) {
                    self.complete_after = index.0;
                    self.keys.clear();
                }
            }
        }
    }

    /// Like [`Self::note_change`], with the keys themselves.
    #[inline]
    pub fn note<'k>(&mut self, index: Index, keys: impl Iterator<Item = &'k [u8]>) {
        if self.term.is_some() {
            keys.for_each(|key| self.push(index, early::hash(key)));
        }
    }

    fn push(&mut self, index: Index, hash: u64) {
        if self.keys.len() == KEYS_MAX
            && let Some((oldest, _)) = self.keys.pop_front()
        {
            self.complete_after = oldest;
        }
        self.keys.push_back((index.0, hash));
    }

    pub fn tick(&mut self, now: Nanos) {
        if self.term.is_some() && now.since(self.read_at) >= IDLE {
            *self = RecentWrites::default();
        }
    }
}

impl Replica {
    /// Lets a leader record the keys of its next entries, because an early read has arrived.
    pub(crate) fn expect_batch(&mut self, now: Nanos) {
        let term = self.raft.is_leader().then(|| self.raft.term());
        if self.recent.term != term {
            let complete_after = self.raft.last_index().0;
            self.recent = RecentWrites { term, complete_after, ..RecentWrites::default() };
        }
        self.recent.read_at = now;
    }

    /// Returns a batch without those early reads that would have the same reply in the next entry; `None` if all must stay.
    pub(crate) fn reduce_batch(&mut self, program: &Program, clock: Clock) -> Option<Reduced> {
        let basis = Basis::of(program)?;
        let is_recorded = self.raft.is_leader()
            && self.knows_its_log()
            && self.recent.term == Some(self.raft.term())
            && (self.recent.complete_after..=self.raft.last_index().0).contains(&basis.index);
        if !is_recorded || self.stamp(clock)? >= basis.until_ms {
            return None;
        }
        let after = if AddedMutation::TrustEarlyRead.is_active() { u64::MAX } else { basis.index };
        let written = self.recent.keys.iter().rev().take_while(|(index, _)| *index > after);
        Some(basis.reduce(written.map(|(_, hash)| *hash)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_bounded_and_ends_when_idle() {
        let mut recent = RecentWrites { term: Some(Term(1)), ..RecentWrites::default() };
        recent.note(Index(5), std::iter::repeat_n(&b"k"[..], KEYS_MAX));
        assert_eq!(recent.complete_after, 0);
        recent.note(Index(6), std::iter::once(&b"k"[..]));
        assert_eq!((recent.complete_after, recent.keys.len()), (5, KEYS_MAX));
        recent.tick(IDLE);
        recent.note(Index(7), std::iter::once(&b"k"[..]));
        assert_eq!((recent.term, recent.keys.capacity()), (None, 0));
    }
}
