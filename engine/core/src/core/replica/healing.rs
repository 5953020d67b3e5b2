//! One replica's part in the repair of damaged data: see `core::damage::healing`.

mod stage;

use net::peer::repair::{Span, Unfit};
use net::protocol::Refusal;
use raft::{Nanos, NodeId, PeerState, PeerStatus};

pub use self::stage::Stage;
use super::apply::{Halted, Mode};
use super::loss::Wants;
use super::read_task::Query;
use super::{Clock, Health, Output, Outputs, Replica};
use crate::machine::healing::Job;
use crate::store::values::repair::Rebuild;

/// A shorter halt has no consequences: most end after one round trip.
const BRIEF_HALT: Nanos = Nanos::from_millis(300);
/// A repair of values that takes longer makes a replica unfit. The repair counts as ended when none has been missing for as long.
const BRIEF_REPAIR: Nanos = Nanos::from_millis(2_000);
/// Number of requests without a repair, in about ten seconds, after which a replica expects none.
const FUTILE_ASKS: u32 = 16;
/// Time for which the report of an unfit member is valid.
const REPORT_STAYS: Nanos = Nanos::from_millis(3_000);
/// A replica rebuilds its tables if its leader has been unfit for this time, in which an intact member would have taken over.
const REBUILD_AFTER: Nanos = Nanos::from_millis(3_000);
/// After so many refused copies a follower expects none: a disk may have no room for a snapshot.
pub(super) const REFUSALS_MAX: u32 = 3;
/// Pause between two steps of a rebuild, and after a failed rebuild.
const REBUILD_PAUSES: (Nanos, Nanos) = (Nanos::from_millis(1_000), Nanos::from_millis(15_000));

const _: () = assert!(BRIEF_HALT.0 < REBUILD_AFTER.0, "an intact member can take over before a rebuild");

/// How well a replica could lead, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// It applies no entries.
    Halted,
    /// Its data differ from those of the majority.
    Disputed,
    /// It cannot read all keys, or send a snapshot.
    Damaged,
    /// Some reads wait for the repair of their values.
    Repairing,
    Fit,
}

/// The state of a replica's repair.
#[derive(Debug, Default)]
pub struct Healing {
    /// True if there are other members.
    pub can_fetch: bool,
    pub stage: Stage,
    /// True if only a snapshot can repair the data.
    pub needs_copy: bool,
    /// The times of the next request for values, the next attempt to apply, the next report, and the next request for a snapshot.
    pub ask_at: Nanos,
    pub retry_at: Nanos,
    pub report_at: Nanos,
    pub copy_at: Nanos,
    /// Number of requests for values since the last repair, and of refused snapshots.
    pub asks: u32,
    pub refusals: u32,
    /// The values that it has asked for since the last repair.
    pub wants: Wants,
    /// The node whose replica of the future child waits for values.
    pub asking_child: Option<u64>,
    /// While the replica rebuilds its tables: the time of the next step, and true if it applies nothing for that.
    rebuild_at: Option<Nanos>,
    pub(super) is_rebuild_ready: bool,
    /// The first and the last time at which values were missing in the present repair.
    lacks_values: Option<(Nanos, Nanos)>,
    /// The unfit members, each with the time of its report.
    unfit: Vec<(u64, Unfit, Nanos)>,
}

impl Healing {
    /// Takes the report of another member.
    pub(crate) fn note_unfit(&mut self, id: u64, unfit: Unfit, now: Nanos) {
        self.unfit.retain(|(other, ..)| *other != id);
        self.unfit.push((id, unfit, now));
    }

    pub(crate) fn forget_old_reports(&mut self, now: Nanos) {
        self.unfit.retain(|(.., at)| now.since(*at) < REPORT_STAYS);
    }

    pub(super) fn report_of(&self, id: NodeId) -> Option<Unfit> {
        self.unfit.iter().find(|(other, ..)| *other == id.0).map(|(_, unfit, _)| *unfit)
    }

    /// True if the others have been asked many times for the damaged values, and have supplied none.
    pub(super) fn is_futile(&self) -> bool {
        self.asks >= FUTILE_ASKS
    }

    /// Follows a repair of values. Many damaged values are found and repaired in several passes.
    pub(crate) fn note_values(&mut self, is_damaged: bool, are_missing: bool, now: Nanos) {
        let repair = self.lacks_values.filter(|(_, last)| is_damaged && now.since(*last) < BRIEF_REPAIR);
        self.lacks_values =
            if are_missing { Some((repair.map_or(now, |(first, _)| first), now)) } else { repair };
    }

    /// Panics unless the steps of a repair are consistent.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        assert!(
            !self.is_rebuild_ready || self.rebuild_at.is_some(),
            "a replica that stops for a rebuild has a next step"
        );
        let ids = std::collections::BTreeSet::from_iter(self.unfit.iter().map(|(id, ..)| id));
        assert_eq!(ids.len(), self.unfit.len(), "a report replaces the last one of its member");
    }
}

impl Health<'_> {
    /// Returns the fitness of a member, as far as this replica knows it.
    pub(crate) fn fitness_of(&self, id: NodeId, now: Nanos) -> Fitness {
        match self.unfitness_of(id, now) {
            Some(Unfit::Halted { .. }) => Fitness::Halted,
            Some(Unfit::Disputed) => Fitness::Disputed,
            Some(Unfit::Damaged) => Fitness::Damaged,
            Some(Unfit::Repairing) => Fitness::Repairing,
            None => Fitness::Fit,
        }
    }

    /// Returns what is wrong with a member, as far as this replica knows it.
    pub(crate) fn unfitness_of(&self, id: NodeId, now: Nanos) -> Option<Unfit> {
        if id == self.raft.id() { self.unfitness(now) } else { self.repair.healing.report_of(id) }
    }

    /// Returns what is wrong with this replica.
    pub(crate) fn unfitness(&self, now: Nanos) -> Option<Unfit> {
        let Healing { stage, is_rebuild_ready, needs_copy, lacks_values, .. } = self.repair.healing;
        if self.apply.halted_for(now).is_some_and(|time| time >= BRIEF_HALT) {
            return Some(Unfit::Halted {
                position: self.data_position(),
                replayed: self.repair.loss.replayed.0,
            });
        }
        // The leader must know that a replica which seeks room still has data: see `can_spare`.
        let is_paused = stage == Stage::Paused && !self.repair.seeks_room(self.apply);
        // A follower does not say that it rebuilds, or its leader would rebuild too.
        if self.apply.meets_unknown_entry() || is_paused || (is_rebuild_ready && self.raft.is_leader()) {
            return Some(Unfit::Halted { position: 0, replayed: 0 });
        }
        match lacks_values {
            _ if self.repair.copies.is_disputed => Some(Unfit::Disputed),
            _ if needs_copy => Some(Unfit::Damaged),
            Some((first, last)) if last.since(first) >= BRIEF_REPAIR => Some(Unfit::Repairing),
            _ => None,
        }
    }

    /// Returns the last entry in the data; 0 if there are none, because such a replica cannot end a halt.
    fn data_position(&self) -> u64 {
        if self.apply.lacks_data { 0 } else { self.apply.position(self.raft).0 }
    }

    /// True if this leader is the only voter, and is damaged. It must get no learner: it cannot send a snapshot, and with
    /// another member it cannot give up on an entry.
    pub(super) fn must_stay_alone(&self) -> bool {
        self.members.conf.voters == [self.raft.id()]
            && !self.members.is_joint()
            && (self.apply.halt.is_some() || self.engine.is_damaged())
    }

    /// True if a leader that [must stay alone](Self::must_stay_alone) should remove its learners. One that follows the log
    /// stays: it may have applied what the leader cannot.
    pub(super) fn drops_learners(&self) -> bool {
        !self.members.conf.learners.is_empty()
            && self.must_stay_alone()
            && self.raft.peers().all(|peer| peer.state == PeerState::Snapshot)
    }

    /// True if this voter has damaged tables, and can expect no snapshot. A rebuild stops the leader's clients, so it leaves
    /// that to the followers, unless they are halted or lack its log: they may then be too far behind to use its records.
    fn must_rebuild(&self, now: Nanos) -> bool {
        let is_able =
            self.repair.healing.can_fetch && self.members.is_voter() && !self.snapshots.is_receiving();
        let Some(leader) = self.raft.leader().filter(|_| self.repair.healing.needs_copy && is_able) else {
            return false;
        };
        if leader != self.raft.id() {
            return self.fitness_of(leader, now) != Fitness::Fit
                || self.repair.healing.refusals >= REFUSALS_MAX;
        }
        let fitness = |peer: PeerStatus| match peer.state {
            PeerState::Snapshot if peer.active => Fitness::Halted,
            _ => self.fitness_of(peer.node, now),
        };
        let any_is = |wanted| self.raft.peers().any(|peer| !peer.learner && fitness(peer) == wanted);
        any_is(Fitness::Halted) && !any_is(Fitness::Damaged)
    }
}

impl Replica {
    /// Returns how the next entries are applied.
    pub(super) fn mode(&self, next: &raft::Entry) -> Mode {
        if next.index <= self.apply.covered {
            return Mode::Covered;
        }
        let knows_members = || !self.raft.is_changing() || self.members.index == self.raft.last_index();
        match self.apply.halt.is_some()
            && !self.members.has_others()
            && self.raft.is_leader()
            && knows_members()
        {
            // The client of an entry from an earlier term may have been told that it has succeeded.
            true => Mode::GivesUp {
                may_fail: next.term == self.raft.term() && !self.writes.is_answered_early(next.index),
            },
            false if next.index == self.repair.loss.entry => Mode::AfterLoss,
            false => Mode::Ordinary,
        }
    }

    /// Takes back the entries of a batch that has failed, or ends a halt. Returns the bytes that no longer count as queued.
    pub(crate) fn follow_halt(&mut self, halted: Option<Box<Halted>>, now: Nanos) -> u64 {
        let (shard, index) = (self.id.shard, self.raft.applied().next());
        let Some(halted) = halted else {
            tracing::info!(shard, "the replica applies entries again");
            self.apply.halt = None;
            self.repair.loss.need(None);
            return 0;
        };
        if self.apply.halt.is_none_or(|(before, _)| before != index) {
            tracing::warn!(
                shard,
                index = index.0,
                why = halted.why,
                "cannot apply an entry, so this replica stops before it until its data is repaired"
            );
            self.apply.halt = Some((index, now));
            (self.repair.healing.asks, self.repair.healing.ask_at) = (0, now);
            // Nobody else could help.
            self.repair.healing.retry_at =
                if self.members.has_others() { now.saturating_add(BRIEF_HALT) } else { now };
        }
        self.repair.loss.need(halted.needed);
        if halted.is_child_made {
            self.splits.note_made(index);
        }
        self.apply.take_back(halted.entries)
    }

    /// Drops all applied entries, which the state machine has just made durable.
    pub(super) fn drop_applied_log(&mut self) {
        let index = self.raft.applied();
        self.retention.durable = self.retention.durable.max(index);
        // The history may still be kept for a former member, or since the time before the election.
        self.retention.keep_history(&self.raft, None);
        self.compact_to(index);
    }

    /// Completes an entry that this replica has given up on. No later member may apply it, so it leaves the log.
    pub(super) fn end_giving_up(&mut self, has_failed: bool, outputs: &mut Outputs) {
        let index = self.raft.applied();
        self.drop_applied_log();
        if has_failed {
            let why = "the write had no effect: it needs data that is damaged on the only replica; overwrite the key, \
                which the node's log names, with a put or SET";
            self.writes.refuse(index, Refusal::Conflict { why: why.to_owned() }, outputs);
        }
    }

    /// Starts the next step of a rebuild, if one is due. Returns true if the replica must apply nothing.
    pub(crate) fn continue_rebuild(&mut self, clock: Clock, outputs: &mut Outputs) -> bool {
        if !self.health().must_rebuild(clock.now) {
            (self.repair.healing.rebuild_at, self.repair.healing.is_rebuild_ready) = (None, false);
            return false;
        }
        if clock.now >= *self.repair.healing.rebuild_at.get_or_insert(clock.now.saturating_add(REBUILD_AFTER))
        {
            self.repair.healing.rebuild_at = Some(clock.now.saturating_add(REBUILD_PAUSES.0));
            let is_parked =
                self.repair.healing.is_rebuild_ready && self.apply.is_parked() && self.apply.is_drained();
            self.begin_repair_job(
                Job::Rebuild { is_halted: self.apply.is_halted(), is_parked },
                clock,
                outputs,
            );
        }
        self.repair.healing.is_rebuild_ready
    }

    /// Takes the result of a step. Returns what to ask the other members for.
    pub(crate) fn on_rebuilt(&mut self, step: Option<Rebuild>, now: Nanos) -> Option<Span> {
        if step == Some(Rebuild::HasEnded) {
            tracing::info!(
                shard = self.id.shard,
                "rebuilt the damaged tables with records of other replicas"
            );
        }
        let next_at = self.repair.healing.rebuild_at.as_mut().filter(|_| step != Some(Rebuild::Waits))?;
        if step.is_none() {
            *next_at = now.saturating_add(REBUILD_PAUSES.1);
        }
        self.repair.healing.is_rebuild_ready = step == Some(Rebuild::IsReady);
        let Some(Rebuild::Wants(span)) = step else { return None };
        Some(if self.apply.is_halted() {
            Span { last: self.apply.position(&self.raft).0, ..*span }
        } else {
            *span
        })
    }

    /// Starts a job. It may be dropped under overload.
    pub(crate) fn begin_repair_job(&self, job: Job, clock: Clock, outputs: &mut Outputs) {
        outputs.push(Output::Read(Box::new(self.own_task(Query::Repair(job), clock))));
    }
}
