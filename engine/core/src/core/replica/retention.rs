//! Durability of the state machine, and compaction of the log.
//!
//! The leader of a shard proposes, through the log, the index that all replicas have. Each replica then drops
//! its log up to the lower of that index and its own durable applied position. So the log contains all
//! entries that a restart must replay and, within its limits, those that other replicas may still lack.
//!
//! Invariant: entries are dropped only if they are applied and durable in this replica's state machine.

use raft::mutation::{self, Mutation};
use raft::{Index, Nanos};

use super::Replica;
use crate::machine::Bare;

/// Number of entries that a compaction must free to be worth a log entry.
pub(crate) const COMPACTION_ENTRIES_MIN: u64 = 256;
/// Pause between two durability queries of a replica; doubled while the position does not change.
const QUERY_PAUSE_MIN: Nanos = Nanos::from_millis(250);
const QUERY_PAUSE_MAX: Nanos = Nanos::from_millis(30_000);

/// The part of the log that a replica keeps, and the durable position of its state machine.
#[derive(Debug, Default)]
pub struct Retention {
    /// The last entry that survives a crash without the log.
    pub durable: Index,
    /// Index up to which the log has been dropped.
    pub compacted: Index,
    /// Index up to which all replicas have the log, according to the log itself.
    agreed: Index,
    /// Index up to which this leader has proposed to compact.
    proposed: Index,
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
    pub fn follow_snapshot(&mut self, index: Index) {
        (self.durable, self.compacted) = (index, index);
        (self.agreed, self.proposed) = (self.agreed.max(index), self.proposed.max(index));
    }

    /// Returns the highest index up to which all replicas have agreed, or were asked, to drop the log.
    pub fn target(&self) -> Index {
        self.agreed.max(self.proposed)
    }

    /// Lets the next round query the durable position: something else may have flushed the state machine.
    pub fn query_soon(&mut self, now: Nanos) {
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
}

impl Replica {
    /// Proposes that all replicas drop the entries that none of them needs, if these are at least
    /// `entries_min`. The log is too large to wait for replicas that need entries up to `expendable`. Returns
    /// true if it did.
    pub fn propose_compaction(&mut self, expendable: Index, entries_min: u64) -> bool {
        let applied = self.raft.applied();
        // If a leader has no peers, no other replica needs its log.
        let held_by_all = self.raft.min_match_index().unwrap_or(applied);
        let index = held_by_all.max(expendable).min(applied);
        let Retention { agreed, proposed, .. } = &mut self.retention;
        // A few entries may be many bytes.
        let entries_min = if expendable > *agreed { 1 } else { entries_min };
        if index.0 < agreed.0 + entries_min || index <= *proposed {
            return false;
        }
        // A refused proposal is repeated in the next round.
        if self.raft.propose(Bare::Compaction(index.0).encode()).is_ok() {
            *proposed = index;
        }
        true
    }

    /// Drops the entries that all replicas have agreed to drop, as far as this state machine has them
    /// durably.
    pub fn compact(&mut self) {
        let Retention { agreed, durable, .. } = self.retention;
        let is_careless = mutation::active(Mutation::CompactPastDurable);
        self.compact_to(if is_careless { agreed } else { agreed.min(durable) });
    }

    /// Drops the entries up to `index`.
    pub fn compact_to(&mut self, index: Index) {
        // The state machine may be ahead of the applied index that Raft knows.
        let index = index.min(self.raft.applied());
        // A snapshot will replace this log, so it stays unchanged until then.
        if index <= self.retention.compacted || self.snapshots.is_receiving() {
            return;
        }
        let may_go = index <= self.retention.durable || mutation::active(Mutation::CompactPastDurable);
        assert!(may_go, "shard {}: entries a restart would need", self.id.shard);
        if self.log().compact_to(index) {
            self.retention.compacted = index;
        }
    }

    /// Handles the answer to a durability query.
    pub fn on_durable(&mut self, index: Index, now: Nanos) {
        if index > self.retention.durable {
            self.apply.backlog.replay = Nanos::ZERO;
        }
        self.retention.on_durable(index, now);
    }

    /// True if the log is over its limit, but keeps entries only because the state machine is not flushed.
    pub fn keeps_unflushed(&self, log_bytes_max: u64) -> bool {
        self.retention.agreed > self.retention.durable && self.log().bytes() > log_bytes_max
    }

    /// Begins a query of the state machine's durable position, after a flush or not. Returns false if it is
    /// not worth one, or one is in flight.
    pub fn begin_durable_query(&mut self, flush: bool, now: Nanos) -> bool {
        let (applied, retention) = (self.raft.applied(), &mut self.retention);
        if applied <= retention.durable || retention.is_queried {
            return false;
        }
        // Thousands of idle replicas must not repeat queries whose answer they know.
        let has_moved = applied.distance_from(retention.queried_index) >= COMPACTION_ENTRIES_MIN;
        retention.is_queried = flush || has_moved || now >= retention.query_at;
        if retention.is_queried {
            retention.queried_index = applied;
        }
        retention.is_queried
    }
}
