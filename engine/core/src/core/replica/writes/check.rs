//! The invariants of a replica's writes, which the simulator checks.

use super::{Raft, Shape, Waiter, Writes};

impl Writes {
    /// Panics unless each waiter belongs to an entry of this replica that is still in its log, and all sums are right.
    /// Returns the bytes in flight.
    pub fn check(&self, raft: &Raft) -> u64 {
        let Writes { led_term, transferred, on_flush, on_commit, on_apply, proposed, .. } = self;
        let may_wait = *led_term == Some(raft.term()) || transferred.is_some();
        for Waiter { index, .. } in on_flush.iter().chain(on_commit).chain(on_apply) {
            assert!(may_wait && *index <= raft.last_index(), "a write waits for the lost entry {index}");
        }
        for queue in [on_flush, on_commit, on_apply] {
            assert!(
                queue.iter().is_sorted_by_key(|it| it.index),
                "writes wait in the order of their entries"
            );
        }
        let mut early = on_flush.iter().chain(on_commit);
        assert!(
            early.all(|it| !matches!(it.shape, Shape::Program)),
            "a program is answered only when it is applied"
        );
        assert!(
            proposed.iter().is_sorted_by(|one, next| one.index < next.index),
            "each entry is proposed once, in order"
        );
        assert!(self.proposed_committed <= proposed.len(), "only proposed entries count as committed");
        let mut committed = proposed.iter().take(self.proposed_committed);
        assert!(
            committed.all(|it| it.index <= raft.committed()),
            "an entry that counts as committed is committed"
        );
        let uncommitted_bytes: u64 = proposed.iter().skip(self.proposed_committed).map(|it| it.bytes).sum();
        assert_eq!(
            self.uncommitted_bytes, uncommitted_bytes,
            "the uncommitted bytes are those of the entries"
        );
        let work: u64 = proposed.iter().map(|it| it.work).sum();
        assert_eq!(self.proposed_work, work, "the proposed work is that of the entries");
        let outcomes: usize = proposed.iter().map(|it| it.outcomes).sum();
        assert_eq!(self.proposed_outcomes, outcomes, "sessions need room for the outcomes of all entries");
        let unbounded: u32 = proposed.iter().map(|it| u32::from(it.is_unbounded)).sum();
        assert_eq!(self.unbounded, unbounded, "each unbounded command counts until it is applied");
        proposed.iter().map(|entry| entry.bytes).sum()
    }
}
