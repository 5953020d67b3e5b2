//! Which copies of a shard are known to be intact. Decisions that delete or spread a copy ask here.
//!
//! A replica is **intact** if it knows of no damage, no comparison disputes its data, and it has verified or received all of
//! them since the shard got its present placement. Silence means unknown. A move thus costs nothing, because its new replica has
//! just received everything; shrinking and splitting cost a scrub.
//!
//! ```text
//! leader    a voter is to go ─▶ Verify, in each round ──────────────────────▶ the voter is removed
//! member                           └─▶ flush, scrub, repair ─▶ Intact ──────┘
//! ```
//!
//! A follower that is halted or has damaged tables asks too, if its disk has no room for a copy beside its database. It **discards**
//! that database when its leader has verified all data since, and hears all voters. It keeps its log and its vote
//! (`super::absent`).
//!
//! Invariant: a voter is removed from a node only while a member that stays is intact. A shard is split only
//! while a majority is, because the child can repair nothing from the replicas of its parent.

use net::peer::repair::{Body, Unfit};
use raft::{Index, Nanos, NodeId, Term};

use super::healing::{Fitness, REFUSALS_MAX};
use super::{ApplyQueue, Clock, Health, Outputs, Raft, Repair, Replica};
use crate::cluster::replica_id::node_of;
use crate::machine::healing::Job;
use crate::store::StorageEngine;

/// Time for which a verification counts.
const VERIFIED_FOR: Nanos = Nanos::from_millis(600_000);
/// Number of the leader's rounds for which the answer of a member counts.
const ANSWER_ROUNDS: u32 = 2;
/// Time in which a member that has just received its data would have answered. Only then are the others asked to scrub.
const SCRUB_AFTER: Nanos = Nanos::from_millis(500);
/// Time after which a lost job is repeated.
const JOB_PAUSE: Nanos = Nanos::from_millis(5_000);
/// Time between two log lines about the wait.
const LOG_PAUSE: Nanos = Nanos::from_millis(10_000);
/// Number of copies that must find no room. After the first, the node collects its garbage.
const NO_ROOM_MIN: u32 = 2;
/// The same for a replica that still applies entries. It first tries to rebuild its tables, which deletes nothing.
const NO_ROOM_FOR_TABLES_MIN: u32 = REFUSALS_MAX + 1;

/// How far a replica is with verifying its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Verification {
    #[default]
    Unasked,
    /// It begins when this entry is applied, but not before this time.
    Due(Index, Nanos),
    Scrubbing,
    EndedAt(Nanos),
}

/// What a replica knows of its own copy, and as the leader of the others.
#[derive(Debug, Default)]
pub struct Copies {
    /// The epoch of the shard's placement for which the rest holds; `None` until the first one is known.
    placement: Option<u64>,
    own: Verification,
    /// The entry after which the last scrub was to begin.
    scrubbed_after: u64,
    /// Number of copies that have found no room since the replica needs one, and the commit index at the first.
    no_room: Option<(u32, Index)>,
    has_discarded: bool,
    /// True if a leader has found that this replica's data differ from those of the majority.
    pub is_disputed: bool,
    /// The members that are intact, each with the rounds since its answer; and the term in which this leader has asked.
    answers: Vec<(NodeId, u32)>,
    asked_in: Term,
    /// The start of this leader's wait for an intact member, and the time of its next log line.
    wait: Option<(Nanos, Nanos)>,
}

impl Copies {
    pub fn new(is_empty: bool, now: Nanos) -> Copies {
        let own = if is_empty { Verification::EndedAt(now) } else { Verification::Unasked };
        Copies { own, ..Copies::default() }
    }

    /// Forgets what was known before the placement of this epoch.
    pub(crate) fn follow_placement(&mut self, placement: u64) {
        if self.placement.replace(placement).is_some_and(|before| before != placement) {
            (self.own, self.answers, self.wait) = (Verification::Unasked, Vec::new(), None);
        }
    }

    /// Notes that a snapshot, which was verified on its arrival, has replaced the data.
    pub(crate) fn note_replaced(&mut self, now: Nanos) {
        (self.own, self.is_disputed, self.no_room) = (Verification::EndedAt(now), false, None);
        self.has_discarded = false;
    }

    /// Forgets a verification, because damage was found in the log since.
    pub fn doubt_log(&mut self) {
        if let Verification::EndedAt(_) = self.own {
            self.own = Verification::Unasked;
        }
    }

    /// Notes that a [`Job::Verify`] has begun the scrub.
    pub(crate) fn note_scrubbing(&mut self) {
        if let Verification::Due(index, _) = self.own {
            (self.own, self.scrubbed_after) = (Verification::Scrubbing, index.0);
        }
    }

    /// Forgets a verification from before an entry.
    pub(crate) fn demand_scrub_after(&mut self, index: u64) {
        if self.scrubbed_after < index && !matches!(self.own, Verification::Due(..)) {
            self.own = Verification::Unasked;
        }
    }

    /// Takes a member's answer.
    pub(crate) fn note_intact(&mut self, id: NodeId, placement: u64) {
        self.answers.retain(|(other, _)| *other != id);
        self.answers.extend((self.placement == Some(placement)).then_some((id, 0)));
    }

    /// Ends the verification when the data and the log of the core are scrubbed. A start would seal a replica whose log is damaged.
    pub(crate) fn follow_scrub(&mut self, engine: &dyn StorageEngine, is_log_intact: bool, now: Nanos) {
        if self.own == Verification::Scrubbing && is_log_intact && !engine.soundness().is_scrubbing {
            self.own = Verification::EndedAt(now);
        }
    }

    /// Panics unless the answers belong to a placement, and the data is discarded once.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        assert!(self.answers.is_empty() || self.placement.is_some(), "an answer holds for one placement");
        assert!(
            !self.has_discarded || self.no_room.is_none(),
            "a replica that has discarded its data seeks no more room"
        );
    }
}

impl Repair {
    /// Notes that the disk is short of so many bytes for a snapshot. The size of a database that cannot be opened is unknown.
    pub(crate) fn note_no_room(
        &mut self,
        raft: &Raft,
        apply: &ApplyQueue,
        short_bytes: u64,
        data_bytes: u64,
    ) {
        let would_fit = short_bytes <= data_bytes || apply.lacks_data;
        if self.needs_other_data(apply) && would_fit && !self.copies.has_discarded {
            self.copies.no_room.get_or_insert((0, raft.committed())).0 += 1;
        }
    }

    /// True if this replica asks its leader whether it may discard its database.
    pub fn seeks_room(&self, apply: &ApplyQueue) -> bool {
        let least = if apply.halt.is_some() { NO_ROOM_MIN } else { NO_ROOM_FOR_TABLES_MIN };
        self.copies.no_room.is_some_and(|(count, _)| count >= least)
    }

    fn needs_other_data(&self, apply: &ApplyQueue) -> bool {
        apply.halt.is_some() || self.healing.needs_copy
    }

    /// Ends that search if the replica no longer needs a copy.
    pub(crate) fn follow_room(&mut self, raft: &Raft, apply: &ApplyQueue) {
        if !self.needs_other_data(apply) || raft.is_leader() {
            self.copies.no_room = None;
        }
    }

    /// Begins the next round of that search. Returns the request for the leader.
    pub(crate) fn ask_for_room(&mut self, raft: &Raft, apply: &ApplyQueue) -> Option<Body> {
        let (_, after) = self.copies.no_room.filter(|_| self.seeks_room(apply))?;
        (self.copies.answers, self.copies.asked_in) = (Vec::new(), raft.term());
        Some(Body::Verify { placement: self.copies.placement?, after: after.0 })
    }
}

impl Health<'_> {
    /// True if the leader's answer allows to discard the database, and no rebuild is about to repair it.
    pub(crate) fn is_to_discard(&self, now: Nanos) -> bool {
        self.repair.seeks_room(self.apply)
            && (self.apply.halt.is_some() || !self.repair.healing.is_rebuild_ready)
            && self.raft.leader().is_some_and(|leader| self.is_intact(leader, now))
    }

    /// False on a leader whose shard may still need the database of a follower: the replicas differ, or another voter is silent
    /// or has none.
    pub(crate) fn can_spare(&self, asker: NodeId, is_silent: impl Fn(u64) -> bool) -> bool {
        let has_data =
            |id| !matches!(self.repair.healing.report_of(id), Some(Unfit::Halted { position: 0, .. }));
        let mut voters = self.raft.peers().filter(|peer| !peer.learner).map(|peer| peer.node);
        self.differing().iter().all(|node| *node == node_of(asker.0))
            && voters.all(|id| !is_silent(node_of(id.0)) && (has_data(id) || !has_data(asker)))
    }

    fn is_verified(&self, now: Nanos) -> bool {
        matches!(self.repair.copies.own, Verification::EndedAt(at) if now.since(at) < VERIFIED_FOR)
            && self.is_copyable(now)
            && !self.engine.is_damaged()
            && self.apply.halt.is_none()
    }

    /// True if this replica knows no reason why its data should not replace those of another.
    pub(crate) fn is_copyable(&self, now: Nanos) -> bool {
        self.fitness_of(self.raft.id(), now) == Fitness::Fit && self.engine.soundness().damaged_values == 0
    }

    /// True if this leader knows an intact member on one of these nodes.
    pub(crate) fn has_intact(&self, placed: &[u64], now: Nanos) -> bool {
        self.members.iter().any(|id| placed.contains(&node_of(id.0)) && self.is_intact(id, now))
    }

    /// True if this leader may let the voters copy their data: a majority is intact, or no wait would help. A single replica has
    /// no other copy, and a value that all of them have long been missing is lost.
    pub(crate) fn may_spread(&self, now: Nanos) -> bool {
        let voters = &self.members.conf.voters;
        voters.len() == 1
            || 2 * voters.iter().filter(|id| self.is_intact(**id, now)).count() > voters.len()
            || (voters.iter().all(|id| self.fitness_of(*id, now) == Fitness::Repairing)
                && self.repair.healing.is_futile())
    }

    fn is_intact(&self, id: NodeId, now: Nanos) -> bool {
        let Copies { answers, asked_in, .. } = &self.repair.copies;
        let has_answered = *asked_in == self.raft.term() && answers.iter().any(|(other, _)| *other == id);
        (has_answered || (id == self.raft.id() && self.is_verified(now)))
            && self.fitness_of(id, now) == Fitness::Fit
            && !self.differing().contains(&node_of(id.0))
    }
}

impl Replica {
    /// Continues the verification for a leader's request. Returns true if this replica is intact.
    pub(crate) fn verify(&mut self, placement: u64, after: u64, clock: Clock, outputs: &mut Outputs) -> bool {
        let now = clock.now;
        // One of the two nodes has an older map.
        if self.repair.copies.placement != Some(placement) {
            return false;
        }
        self.repair.copies.own = match self.repair.copies.own {
            Verification::EndedAt(at) if now.since(at) >= VERIFIED_FOR => Verification::Unasked,
            Verification::Unasked if after > 0 => Verification::Due(Index(after), now),
            other => other,
        };
        if let Verification::Due(index, at) = self.repair.copies.own
            && self.raft.applied() >= index
            && now >= at
        {
            self.repair.copies.own = Verification::Due(index, now.saturating_add(JOB_PAUSE));
            self.begin_repair_job(Job::Verify, clock, outputs);
        }
        self.health().is_verified(now)
    }

    /// Ends that search if the answer allows it, and nothing uses the database. Returns true if it did.
    pub(crate) fn may_discard(&mut self, now: Nanos) -> bool {
        let is_idle = self.apply.is_parked() && self.apply.is_drained() && !self.snapshots.is_receiving();
        let is_unneeded = is_idle && !self.raft.is_leader() && self.snapshots.arrivals.is_empty();
        let may_discard = self.health().is_to_discard(now) && is_unneeded;
        self.repair.copies.has_discarded |= may_discard;
        self.repair.copies.no_room.take_if(|_| may_discard).is_some()
    }

    /// Returns the request that this leader sends to the members on the nodes in `placed`, if a voter on another node is to go, or the
    /// shard `is_to_split`.
    pub(crate) fn ask_for_intact(
        &mut self,
        placed: &[u64],
        is_to_split: bool,
        clock: Clock,
        outputs: &mut Outputs,
    ) -> Option<Body> {
        assert!(self.raft.is_leader(), "only a leader decides that a voter may go");
        let (now, own) = (clock.now, self.raft.id());
        let goes = |id: &NodeId| !placed.contains(&node_of(id.0));
        let is_same_term =
            std::mem::replace(&mut self.repair.copies.asked_in, self.raft.term()) == self.raft.term();
        self.repair.copies.answers.retain_mut(|(_, rounds)| {
            *rounds += 1;
            is_same_term && *rounds <= ANSWER_ROUNDS
        });
        self.repair.copies.wait.take_if(|_| !is_same_term);
        let shrinks = !placed.is_empty() && self.members.conf.voters.iter().any(goes);
        let awaits_split = is_to_split && !self.health().may_spread(now);
        if !shrinks && !is_to_split {
            self.repair.copies.wait = None;
            return None;
        }
        let mut after = 0;
        // While a new replica is to come, it will be the intact one.
        if awaits_split || (shrinks && self.members.vote_on(placed) && !self.health().has_intact(placed, now))
        {
            let (since, log_at) = self.repair.copies.wait.get_or_insert((now, now.saturating_add(LOG_PAUSE)));
            after =
                if awaits_split || now.since(*since) >= SCRUB_AFTER { self.raft.committed().0 } else { 0 };
            if now >= *log_at {
                *log_at = now.saturating_add(LOG_PAUSE);
                tracing::warn!(
                    shard = self.id.shard,
                    nodes = ?placed,
                    "the shard shrinks or is split when its replicas on these nodes have verified their data, and are intact"
                );
            }
        }
        let placement = self.repair.copies.placement?;
        if !goes(&own) {
            self.verify(placement, after, clock, outputs);
        }
        Some(Body::Verify { placement, after })
    }
}
