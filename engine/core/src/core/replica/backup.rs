//! A leader's part in a backup: the hold of its commit index for a cut, and the position of the backup in its log.
//!
//! A backup process asks all shards for a hold, and when all have answered, for a confirmation. If all confirm, no shard
//! has committed anything between its two answers. So their indexes were the cluster's state between the two rounds.
//!
//! Invariant: only the confirmation gives safety. The hold makes it likely, and may end at any time.

use net::protocol::Refusal;
use raft::{Index, LogStorage, Nanos, Term};

use super::{Raft, Replica, Retention};
use crate::cluster::backup::wire::HOLD_MS_MAX;

#[derive(Debug, Default)]
pub(crate) struct Backup {
    held_until: Option<Nanos>,
    /// The last entry that the backup has stored, as far as the leader of this term knows.
    stored: Option<(Term, Index)>,
}

impl Backup {
    /// Holds the commit index of this leader. Further requests do not prolong a hold.
    pub(crate) fn hold(&mut self, raft: &mut Raft, ms: u64, now: Nanos) {
        assert!(raft.is_leader(), "only a leader holds its commit index");
        if ms > 0 {
            self.held_until.get_or_insert(now.saturating_add(Nanos::from_millis(ms.min(HOLD_MS_MAX))));
            raft.hold_commit(true);
        }
    }

    pub(super) fn expire_hold(&mut self, raft: &mut Raft, now: Nanos) {
        if self.held_until.is_some_and(|until| until <= now) {
            self.release(raft);
        }
    }

    fn release(&mut self, raft: &mut Raft) {
        self.held_until = None;
        raft.hold_commit(false);
    }

    /// Returns the last entry that the backup has stored. A new leader assumes that it needs all that the last one has kept,
    /// as far as it has that: the first of these entries may have left its log before the backup began.
    pub(crate) fn stored(&self, raft: &Raft, retention: &Retention) -> Index {
        let known = self.stored.filter(|(term, _)| *term == raft.term());
        let dropped = Index(raft.storage().first_index().0.saturating_sub(1));
        known.map_or(retention.agreed.max(dropped), |(_, index)| index)
    }

    pub(crate) fn set_stored(&mut self, raft: &Raft, index: Index) {
        self.stored = Some((raft.term(), index));
    }
}

impl Replica {
    /// Ends the hold, and fails unless this leader's commit index is `index`. The caller must then confirm the leadership.
    pub(crate) fn end_hold(&mut self, index: Index) -> Result<(), Refusal> {
        assert!(self.raft.is_leader(), "only a leader confirms a cut");
        // The commit index of a new leader may be behind that of its predecessor.
        let is_unchanged = self.raft.committed() == index && self.knows_its_log();
        self.backup.release(&mut self.raft);
        is_unchanged.then_some(()).ok_or_else(|| Refusal::Conflict { why: "the hold has ended".to_owned() })
    }
}
