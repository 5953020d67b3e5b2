//! Durability of the state machine, and compaction of the log.
//!
//! The leader of a shard proposes, through the log, the index that all replicas have. Each replica then drops
//! its log up to the lower of that index and its own durable applied position. So the log contains all
//! entries that a restart must replay and, within its limits, those that other replicas may still lack.
//!
//! Invariant: entries are dropped only if they are applied and durable in this replica's state machine.

#[cfg(feature = "sim")]
use raft::LogStorage;
use raft::{Index, Nanos, Term};

use super::{Raft, Replica};
use crate::machine::Bare;

/// Number of entries that a compaction must free to be worth a log entry.
pub(crate) const COMPACTION_ENTRIES_MIN: u64 = 256;
/// Pause between two durability queries of a replica; doubled while the position does not change.
const QUERY_PAUSE_MIN: Nanos = Nanos::from_millis(250);
const QUERY_PAUSE_MAX: Nanos = Nanos::from_millis(30_000);
/// Time in which a member that has returned gets the few entries of a quiet shard.
const ABSENCE_STAYS: Nanos = Nanos::from_millis(30_000);

/// The part of the log that a replica keeps, and the durable position of its state machine.
#[derive(Debug, Default)]
pub struct Retention {
    /// The last entry that survives a crash without the log.
    pub durable: Index,
    /// Index up to which the log has been dropped.
    pub compacted: Index,
    /// Index up to which no replica is waited for, according to the log itself.
    pub agreed: Index,
    /// Index up to which this leader has proposed to compact.
    proposed: Index,
    /// The entries after this one move to the history when they leave the log.
    needed_after: Option<Index>,
    /// The time until which a follower assumes that a member is absent.
    absence_until: Nanos,
    /// The last term in which the history became too large for members whose position is unknown.
    given_up_in: Option<Term>,
    /// True while a durability query is in flight.
    is_queried: bool,
    /// Time of the next durability query, the pause before it, and the applied index at the last one.
    query_at: Nanos,
    query_pause: Nanos,
    queried_index: Index,
}

impl Retention {
    /// Returns the state for a log that begins after `compacted`.
    pub fn new(durable: Index, compacted: Index) -> Retention {
        Retention { durable, compacted, agreed: compacted, ..Retention::default() }
    }

    /// Notes the index in an applied log-compaction entry, if there was one.
    pub fn agree(&mut self, index: Option<Index>) {
        self.agreed = self.agreed.max(index.unwrap_or_default());
    }

    /// Moves to an installed snapshot, from which the log continues.
    pub(crate) fn follow_snapshot(&mut self, index: Index) {
        (self.durable, self.compacted) = (index, index);
        (self.agreed, self.proposed) = (self.agreed.max(index), self.proposed.max(index));
    }

    /// Returns the highest index up to which all replicas have agreed, or were asked, to drop the log.
    pub fn target(&self) -> Index {
        self.agreed.max(self.proposed)
    }

    /// Stops waiting for members whose position is unknown, for the rest of a term. Returns true if that is new.
    pub fn give_up(&mut self, term: Term) -> bool {
        self.given_up_in.replace(term) != Some(term)
    }

    pub(crate) fn has_given_up(&self, term: Term) -> bool {
        self.given_up_in == Some(term)
    }

    /// Lets the next round query the durable position: something else may have flushed the state machine.
    pub(crate) fn query_soon(&mut self, now: Nanos) {
        self.query_at = now;
    }

    /// Handles the answer to a durability query.
    pub fn on_durable(&mut self, index: Index, now: Nanos) {
        self.is_queried = false;
        let pause = match index > self.durable {
            true => QUERY_PAUSE_MIN,
            false => Nanos(self.query_pause.0.saturating_mul(2)).min(QUERY_PAUSE_MAX),
        };
        self.query_pause = pause.max(QUERY_PAUSE_MIN);
        self.query_at = now.saturating_add(self.query_pause);
        // The apply thread may be ahead of the results that this core has received.
        self.durable = self.durable.max(index);
    }

    /// Proposes that all replicas drop the entries up to `needless`, if these are at least `entries_min`; `None` stands for
    /// all. Returns true if it did.
    pub(crate) fn propose_compaction(
        &mut self,
        raft: &mut Raft,
        needless: Option<Index>,
        entries_min: u64,
    ) -> bool {
        let applied = raft.applied();
        let index = needless.unwrap_or(applied).min(applied);
        // The followers may keep many bytes for a member that is no longer awaited, even in a few entries.
        let entries_min =
            if raft.min_match_index().is_some_and(|held| held < index) { 1 } else { entries_min };
        let Retention { agreed, proposed, .. } = self;
        if index.0 < agreed.0 + entries_min || index <= *proposed {
            return false;
        }
        // A refused proposal is repeated in the next round.
        if raft.propose(Bare::Compaction(index.0).encode()).is_ok() {
            *proposed = index;
        }
        true
    }

    /// Keeps the entries after `needed_after` as history from now on, and forgets the others.
    pub(crate) fn keep_history(&mut self, raft: &Raft, needed_after: Option<Index>) {
        self.needed_after = needed_after;
        raft.storage().forget_history(needed_after);
    }

    /// Begins a query of the state machine's durable position, after a flush or not. Returns false if it is
    /// not worth one, or one is in flight.
    pub(crate) fn begin_durable_query(&mut self, raft: &Raft, flush: bool, now: Nanos) -> bool {
        let applied = raft.applied();
        if applied <= self.durable || self.is_queried {
            return false;
        }
        // Thousands of idle replicas must not repeat queries whose answer they know.
        let has_moved = applied.distance_from(self.queried_index) >= COMPACTION_ENTRIES_MIN;
        self.is_queried = flush || has_moved || now >= self.query_at;
        if self.is_queried {
            self.queried_index = applied;
        }
        self.is_queried
    }

    /// Panics unless the log and the history have what this replica takes them to have.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self, shard: u32, raft: &Raft) {
        let Retention { compacted, needed_after, .. } = self;
        assert!(
            raft.storage().first_index() <= compacted.next(),
            "shard {shard} lacks entries that it has not dropped"
        );
        assert!(
            needed_after.is_some() || !raft.storage().has_history(),
            "shard {shard} keeps a history for nobody"
        );
        assert!(*compacted <= raft.applied(), "shard {shard} has dropped entries that it has not applied");
        assert!(*compacted <= self.durable, "shard {shard} has dropped entries that a restart needs");
        assert!(self.target() <= raft.committed(), "shard {shard} is to drop entries that are not committed");
    }
}

impl Replica {
    /// Drops the entries that all replicas have agreed to drop, as far as this state machine has them
    /// durably.
    pub fn compact(&mut self) {
        let Retention { agreed, durable, .. } = self.retention;
        self.compact_to(agreed.min(durable));
    }

    /// Drops the entries up to `index`.
    pub fn compact_to(&mut self, index: Index) {
        // The state machine may be ahead of the applied index that Raft knows.
        let index = index.min(self.raft.applied());
        // A snapshot will replace this log, so it stays unchanged until then.
        if index <= self.retention.compacted || self.snapshots.is_receiving() {
            return;
        }
        assert!(index <= self.retention.durable, "shard {}: entries a restart would need", self.id.shard);
        if self.log().compact_to(index, self.retention.needed_after) {
            self.retention.compacted = index;
        }
    }

    /// Returns the entry after which a follower's leader probably keeps the log for some member: one on an `absent` node, or
    /// one that lags. Otherwise it would have proposed a compaction after `entries_min`, unless this follower has yet to reach that.
    pub(crate) fn withheld_after(&mut self, entries_min: u64, absent: &[u64], now: Nanos) -> Option<Index> {
        if absent.iter().any(|node| self.members.on_node(*node).next().is_some()) {
            self.retention.absence_until = now.saturating_add(ABSENCE_STAYS);
        }
        let Retention { agreed, absence_until, .. } = self.retention;
        let is_withheld = now < absence_until || self.raft.applied().distance_from(agreed) >= entries_min;
        (is_withheld && (!self.pacing.back.is_late() || self.log().has_history())).then_some(agreed)
    }

    /// Handles the answer to a durability query.
    pub fn on_durable(&mut self, index: Index, now: Nanos) {
        if index > self.retention.durable {
            self.apply.backlog.replay = Nanos::ZERO;
        }
        self.retention.on_durable(index, now);
    }
}
