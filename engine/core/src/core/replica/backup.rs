//! A leader's part in a backup: the hold of its commit index for a cut, and the position of the backup in its log.
//!
//! A backup process asks all shards for a hold, and when all have answered, for a confirmation. If all confirm, no shard
//! has committed anything between its two answers. So their indexes were the cluster's state between the two rounds.
//!
//! Invariant: only the confirmation gives safety. The hold makes it likely, and may end at any time.

use net::protocol::Refusal;
use raft::{Index, LogStorage, Nanos, Term};

use super::Replica;
use crate::cluster::backup::wire::HOLD_MS_MAX;

#[derive(Debug, Default)]
pub(super) struct Backup {
    held_until: Option<Nanos>,
    /// The last entry that the backup has stored, as far as the leader of this term knows.
    stored: Option<(Term, Index)>,
}

impl Replica {
    /// Holds the commit index of this leader. Further requests do not prolong a hold.
    pub(crate) fn hold_commit(&mut self, ms: u64, now: Nanos) {
        if ms > 0 {
            self.backup.held_until.get_or_insert(now.saturating_add(Nanos::from_millis(ms.min(HOLD_MS_MAX))));
            self.raft.hold_commit(true);
        }
    }

    /// Ends the hold, and fails unless this leader's commit index is `index`. The caller must then confirm the leadership.
    pub(crate) fn end_hold(&mut self, index: Index) -> Result<(), Refusal> {
        // The commit index of a new leader may be behind that of its predecessor.
        let is_unchanged = self.raft.committed() == index && self.knows_its_log();
        self.release_commit();
        is_unchanged.then_some(()).ok_or_else(|| Refusal::Conflict { why: "the hold has ended".to_owned() })
    }

    pub(super) fn expire_hold(&mut self, now: Nanos) {
        if self.backup.held_until.is_some_and(|until| until <= now) {
            self.release_commit();
        }
    }

    fn release_commit(&mut self) {
        self.backup.held_until = None;
        self.raft.hold_commit(false);
    }

    /// Returns the last entry that the backup has stored. A new leader assumes that it needs all that the last one has kept,
    /// as far as it has that: the first of these entries may have left its log before the backup began.
    pub(crate) fn backup_stored(&self) -> Index {
        let known = self.backup.stored.filter(|(term, _)| *term == self.raft.term());
        let dropped = Index(self.log().first_index().0.saturating_sub(1));
        known.map_or(self.retention.agreed.max(dropped), |(_, index)| index)
    }

    pub(crate) fn set_backup_stored(&mut self, index: Index) {
        self.backup.stored = Some((self.raft.term(), index));
    }
}
