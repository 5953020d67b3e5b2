//! Repair of damaged data from the other replicas of a shard, while it serves.
//!
//! ```text
//! a value is damaged ─▶ Wanted ─▶ Values ─▶ stored in a new file               `store::values::repair`
//! an entry fails ─▶ halt ─▶ the value is repaired ─▶ the entry is applied
//!                     ├─▶ it is damaged on all replicas ─▶ a marker replaces it            `replica::loss`
//!                     └─▶ no replica has the value any more ─┐
//! tables are damaged ─▶ pause ───────────────────────────────┴─▶ WantsCopy ─▶ the leader sends a snapshot
//!   └─▶ no copy can come ─▶ WantedSpan ─▶ Span ─▶ new tables ─▶ it can lead    `store::rocks::rebuild`
//! ```
//!
//! A replica that is halted or paused applies nothing. It still logs, votes and supplies values, and hands its leadership
//! over. Its **copy** is a snapshot that replaces only the state machine: the replica keeps its id, its vote and its log,
//! and passes over the entries that the copy covers. A single replica gives up instead: see `machine::halting`.
//!
//! A replica whose data differ from those of the majority is **disputed**: it hands its leadership over and sends no snapshot,
//! until it gets one or a leader finds it equal. `replica::intact` decides when a shard may give a replica up.
//!
//! Messages and jobs may be lost, so all are repeated.
//!
//! Invariant: a copy never takes a replica back to an earlier entry.

mod parent;

use net::peer::repair::{Body, Repair, Unfit};
use raft::mutation::Mutation;
use raft::{Nanos, NodeId, PeerState};

use super::lost::is_about_log;
use crate::cluster::replica_id;
use crate::core::cluster::facts::Facts;
use crate::core::groups::split;
use crate::core::local::local;
use crate::core::replica::healing::{Fitness, Stage};
use crate::core::replica::{Clock, Outputs, Replica};
use crate::core::shards::Shards;
use crate::core::{Core, Effect, Engine, ReplicaId, Scrub, SnapshotOffer, Transfer, usize_of};
use crate::machine::healing::{Done, Job};

/// Ticks between two checks of all replicas for damage, and between two messages to a disputed member.
const CHECK_TICKS: u32 = 4;
const ATTEMPT_TICKS: u32 = 10;
/// Pause between the first requests for values, and their number.
const FIRST_ASKS: (Nanos, u32) = (Nanos::from_millis(150), 8);
/// Pause between later ones, and between the repetitions of everything else.
const PAUSE: Nanos = Nanos::from_millis(1_000);
/// A replica that has been halted for this time asks for a copy.
const COPY_AFTER: Nanos = Nanos::from_millis(3_000);
/// The pause after a refused copy doubles so often.
const DOUBLINGS_MAX: u32 = 6;
/// A copy is no progress after so many have failed, each within this time after the previous one.
const FAILURES_MAX: (u32, Nanos) = (5, Nanos::from_millis(15_000));

/// The repairs of a core.
#[derive(Default)]
pub(crate) struct Healer {
    /// The replicas whose [`Stage`] is active, as of the last check.
    active: Vec<u32>,
    /// The one replica that is paused, so that the node needs room for one copy per core.
    paused: Option<ReplicaId>,
    /// The copy that a leader of this core is sending, with the Raft id of its receiver; and the earliest time of the next.
    sending: Option<(ReplicaId, u64)>,
    send_at: Nanos,
    /// Number of copies that have failed in a row.
    failures: u32,
    /// True if a leader of this core is halted.
    pub has_halted_leader: bool,
}

/// The other parts of the core.
pub(crate) struct Parts<'a> {
    facts: Facts<'a>,
    clock: Clock,
    queued_bytes: &'a mut u64,
    outputs: &'a mut Outputs,
    effects: &'a mut Vec<Effect>,
    late: &'a mut Vec<Effect>,
    scrub: &'a mut Scrub,
}

impl Parts<'_> {
    fn begin_scrub(&mut self, replica: &Replica) {
        replica.engine.scrub();
        self.scrub.is_requested = true;
    }

    fn send(&mut self, replica: &Replica, node: u64, body: Body) {
        self.send_repair(node, Repair { shard: replica.id.shard, from: replica.raft.id().0, body });
    }

    fn send_repair(&mut self, node: u64, repair: Repair) {
        let (core, repair) = (self.facts.peers.core_for(node, repair.shard), Box::new(repair));
        self.late.extend(core.map(|core| Effect::SendRepair { node, core, repair }));
    }

    fn send_to_others(&mut self, replica: &Replica, body: &Body) {
        replica
            .members
            .others(&replica.raft)
            .iter()
            .for_each(|other| self.send(replica, replica_id::node_of(other.0), body.clone()));
    }
}

impl Core {
    /// Calls the healer.
    pub(crate) fn heal(&mut self, work: impl FnOnce(&mut Healer, &mut Shards, &mut Parts<'_>)) {
        let mut parts = Parts {
            facts: self.cluster.facts(&self.config, self.now),
            clock: self.clock(),
            queued_bytes: &mut self.lane.queued_bytes,
            outputs: &mut self.outputs,
            effects: &mut self.effects,
            late: &mut self.late_effects,
            scrub: &mut self.scrub,
        };
        work(&mut self.healer, &mut self.shards, &mut parts);
        self.pass_outputs();
    }

    pub(crate) fn tick_healing(&mut self) {
        let checks = self.cluster.clocks.every(CHECK_TICKS);
        if checks || !self.healer.active.is_empty() {
            self.heal(|healer, shards, parts| healer.tick(checks, shards, parts));
        }
        for shard in self.healer.active.clone() {
            self.creation.found_without_data(shard, self.clock(), self.shutdown.is_some(), &mut local!(self));
            if self.shards.get_mut(shard).is_some_and(Replica::skip_gap) {
                self.cluster.follow_membership(shard, &mut local!(self));
            }
        }
        if self.cluster.clocks.every(ATTEMPT_TICKS) {
            self.heal(|_, shards, parts| tell_disputed(shards, parts));
        }
    }

    /// Handles a message about damaged data or a damaged log.
    pub(crate) fn on_repair(&mut self, node: u64, repair: Repair) {
        let shard = repair.shard;
        if !is_about_log(&repair) {
            self.heal(|healer, shards, parts| healer.on_message(node, repair, shards, parts));
        } else if self.lost.refilling.on_message(node, repair, &self.cluster.peers, &mut local!(self)) {
            // A parked replica would only preview the entry.
            self.heal(|healer, shards, parts| healer.advance(shard, shards, parts));
        }
    }
}

impl Healer {
    /// True while a replica sends a copy that is likely to arrive, or installs a snapshot. A transfer that stalls fails.
    pub fn is_copying(&self, replica: &Replica) -> bool {
        let sends = self.sending.is_some_and(|(id, _)| id == replica.id) && self.failures < FAILURES_MAX.0;
        sends || replica.snapshots.is_installing()
    }

    fn tick(&mut self, checks: bool, shards: &mut Shards, parts: &mut Parts<'_>) {
        if checks {
            for replica in shards.hosted_mut() {
                replica.repair.healing.can_fetch = replica.members.has_others();
                replica.repair.healing.forget_old_reports(parts.facts.now);
                let is_damaged = replica.engine.is_damaged();
                if is_damaged || replica.repair.copies.is_disputed {
                    replica.repair.healing.stage.notice();
                }
            }
            self.active = shards.matching(|replica| replica.repair.healing.stage.is_active());
        }
        self.has_halted_leader = false;
        for shard in self.active.clone() {
            self.advance(shard, shards, parts);
        }
    }

    /// Does what is due for one replica.
    pub fn advance(&mut self, shard: u32, shards: &mut Shards, parts: &mut Parts<'_>) {
        let is_paused = |it: &Replica| it.repair.healing.stage == Stage::Paused;
        self.paused = self.paused.filter(|id| shards.current(*id).is_some_and(is_paused));
        let (Some(replica), now) = (shards.get_mut(shard), parts.facts.now) else { return };
        replica.repair.healing.stage.notice();
        continue_gaps(replica, parts);
        let (is_damaged, is_halted) = (replica.engine.is_damaged(), replica.apply.halted_for(now).is_some());
        survey(replica, is_damaged, parts);
        let may_pause = is_halted || self.paused.is_none_or(|id| id == replica.id);
        let source = copy_source(replica, now).filter(|_| may_pause);
        self.follow_pause(replica, source.is_some() && replica.repair.healing.needs_copy, now);
        park_or_resume(replica, is_halted, parts);
        if replica.may_discard(now) {
            let engine = Engine(replica.discard_data(now));
            parts.late.push(Effect::DiscardData { replica: replica.id, engine });
            (replica.repair.healing.refusals, replica.repair.healing.copy_at) =
                (0, now.saturating_add(PAUSE));
        }
        report(replica, source, parts);
        if !Mutation::AwaitLostValue.is_active() {
            replica.continue_loss(parts.clock, parts.outputs);
        }
        let fitness = replica.health().fitness_of(replica.raft.id(), now);
        self.has_halted_leader |= replica.raft.is_leader() && fitness == Fitness::Halted;
        let has_work =
            is_damaged || is_halted || replica.repair.copies.is_disputed || replica.repair.has_gap();
        let healing = &mut replica.repair.healing;
        if healing.stage == Stage::Repairing && !has_work {
            healing.stage.enter(Stage::Healthy);
            (healing.asks, healing.refusals, healing.wants) = Default::default();
        }
        shards.touch(shard);
    }

    /// Begins or ends the wait of a replica for a copy.
    fn follow_pause(&mut self, replica: &mut Replica, awaits_copy: bool, now: Nanos) {
        let (id, healing) = (replica.id, &mut replica.repair.healing);
        match (healing.stage, awaits_copy) {
            (Stage::Paused, false) => healing.stage.enter(Stage::Parked),
            (Stage::Paused, true) | (_, false) => {}
            (_, true) => {
                tracing::warn!(
                    shard = id.shard,
                    "the tables of this replica are damaged, so it waits for a snapshot"
                );
                (self.paused, healing.report_at) = (self.paused.or(Some(id)), now);
                healing.stage.enter(Stage::Paused);
            }
        }
    }

    /// Handles the result of a job.
    pub fn on_done(&mut self, id: ReplicaId, done: Done, shards: &mut Shards, parts: &mut Parts<'_>) {
        let (Some(replica), now) = (shards.current_mut(id), parts.facts.now) else { return };
        match done {
            Done::Wanted(values) if !values.is_empty() => {
                replica.repair.loss.note_wanted(replica.raft.id(), &values);
                parent::ask(replica, &values, parts);
                let (others, turn) =
                    (replica.members.others(&replica.raft), usize_of(replica.repair.healing.asks));
                replica.repair.healing.asks = replica.repair.healing.asks.wrapping_add(1);
                replica.repair.healing.wants.note_own(&values, &others, now);
                // The others keep the value that an entry has replaced only until their next flush.
                let count = if replica.apply.is_halted() { others.len() } else { 1 };
                let asked = others.iter().cycle().skip(turn % others.len().max(1)).take(count);
                for other in asked.collect::<Vec<_>>() {
                    parts.send(replica, replica_id::node_of(other.0), Body::Wanted(values.clone()));
                }
            }
            Done::Supplied(node, values) if !values.is_empty() => {
                parent::supply(replica, node, &values, parts);
                parts.send(replica, node, Body::Values(values))
            }
            Done::SuppliedSpan(node, Some(span)) => parts.send(replica, node, Body::Span(*span)),
            Done::Rebuilt(step) => {
                let Some(span) = replica.on_rebuilt(step, now) else { return };
                parts.send_to_others(replica, &Body::WantedSpan(span));
            }
            Done::Scrubbing => {
                replica.repair.copies.note_scrubbing();
                parts.scrub.is_requested |= parts.scrub.is_served;
            }
            Done::Renounced(asker, Some(own)) => {
                let Some((body, nodes)) = replica.on_renounced(asker, own) else { return };
                nodes.into_iter().for_each(|node| parts.send(replica, node, body.clone()));
            }
            Done::Restored(count @ 1..) => {
                tracing::info!(shard = id.shard, count, "repaired damaged values from another replica");
                let healing = &mut replica.repair.healing;
                (healing.asks, healing.ask_at, healing.retry_at) = (0, now, now);
                healing.wants = Default::default();
                self.advance(id.shard, shards, parts);
            }
            _ => {}
        }
    }

    /// Handles a message from a node.
    pub fn on_message(&mut self, node: u64, repair: Repair, shards: &mut Shards, parts: &mut Parts<'_>) {
        let (Repair { shard, from, body }, now) = (repair, parts.facts.now);
        let Some(replica) = shards.get_mut(shard) else { return };
        if from == parent::RELATIVE {
            return parent::on_message(replica, node, body, parts);
        }
        // Each member may be asked: its data are those of the shard at some entry.
        if replica_id::node_of(from) != node || !replica.members.others(&replica.raft).contains(&NodeId(from))
        {
            return;
        }
        let is_from_leader = replica.raft.leader() == Some(NodeId(from));
        match body {
            Body::Wanted(wanted) => {
                replica.repair.loss.note_wanted(NodeId(from), &wanted);
                replica.repair.healing.wants.note_other(NodeId(from), &wanted);
                replica.begin_repair_job(Job::Supply(node, wanted), parts.clock, parts.outputs)
            }
            Body::Values(values) if replica.repair.healing.stage.is_active() => {
                replica.repair.loss.note_markers(&replica.raft, &replica.apply, &values);
                replica.begin_repair_job(Job::Restore(values), parts.clock, parts.outputs);
            }
            Body::Unfit(unfit) => {
                replica.repair.healing.note_unfit(from, unfit, now);
                if matches!(unfit, Unfit::Halted { .. })
                    && let Some(body) = split::awaited(replica, parts.facts)
                {
                    parts.send(replica, node, body);
                }
            }
            Body::HasSplit { at, into } => replica.splits.passed = Some((at, into)),
            Body::Compared { agrees } if is_from_leader => replica.repair.copies.is_disputed = !agrees,
            Body::Verify { placement, after } => {
                // A follower's need comes without a new placement.
                if !is_from_leader {
                    replica.repair.copies.demand_scrub_after(after);
                }
                replica.repair.copies.follow_scrub(replica.engine.as_ref(), parts.scrub.is_log_intact(), now);
                let is_intact = replica.verify(placement, after, parts.clock, parts.outputs);
                if is_intact
                    && replica.health().can_spare(NodeId(from), |node| parts.facts.peers.is_silent(node))
                {
                    parts.send(replica, node, Body::Intact { placement });
                }
            }
            Body::Intact { placement } => replica.repair.copies.note_intact(NodeId(from), placement),
            Body::Renounce(held) if is_from_leader && replica.apply.halt.is_some() => {
                replica.begin_repair_job(Job::Renounce(Some(node), held), parts.clock, parts.outputs);
            }
            Body::Renounced(held) => replica.repair.loss.note_renounced(NodeId(from), &held),
            Body::WantsCopy { index } => self.send_copy(replica, from, index, parts),
            Body::NoCopy if now >= replica.repair.healing.copy_at => {
                let healing = &mut replica.repair.healing;
                healing.refusals = (healing.refusals + 1).min(DOUBLINGS_MAX);
                healing.copy_at = now.saturating_add(PAUSE.times(1 << healing.refusals));
            }
            Body::Scrub => parts.begin_scrub(replica),
            Body::WantedSpan(wanted) => {
                replica.begin_repair_job(Job::SupplySpan(node, Box::new(wanted)), parts.clock, parts.outputs);
            }
            Body::Span(span) => {
                replica.begin_repair_job(Job::TakeSpan(Box::new(span)), parts.clock, parts.outputs);
            }
            Body::Values(_) | Body::NoCopy | Body::Compared { .. } | Body::Renounce(_) => {}
            // See `core::damage::lost::refilling`.
            Body::WantedEntry { .. } | Body::Entry { .. } | Body::NewerLog { .. } => {}
        }
    }

    fn send_copy(&mut self, replica: &Replica, to: u64, position: u64, parts: &mut Parts<'_>) {
        let (Parts { facts, .. }, node, shard) = (&*parts, replica_id::node_of(to), replica.id.shard);
        // A member that passes over a split makes no replica of the child.
        let is_unable =
            !replica.health().is_copyable(facts.now) || facts.reports.is_splitting(replica, facts.map);
        if is_unable {
            return parts.send(replica, node, Body::NoCopy);
        }
        let follows = replica.raft.peers().any(|peer| peer.node.0 == to && peer.state != PeerState::Snapshot);
        let is_due =
            self.sending.is_none() && facts.now >= self.send_at && replica.raft.applied().0 >= position;
        let Some(core) = facts.peers.core_for(node, shard).filter(|_| follows && is_due) else { return };
        let (from, term, index_min) =
            (replica.raft.id().0, replica.raft.term().0, replica.log().copy_index_min(position));
        tracing::info!(shard, node, index_min, "sending a snapshot to replace damaged data");
        self.sending = Some((replica.id, to));
        if facts.now >= self.send_at.saturating_add(FAILURES_MAX.1) {
            self.failures = 0;
        }
        assert!(index_min >= position, "a copy never takes a replica back to an earlier entry");
        let offer = SnapshotOffer { shard, from, to, node, core, term, index_min };
        parts.effects.push(Effect::SendSnapshot {
            replica: replica.id,
            engine: Engine(replica.engine.clone()),
            offer,
        });
    }

    /// Handles the end of any transfer of a snapshot.
    pub(crate) fn on_sent(
        &mut self,
        sent: (ReplicaId, u64),
        outcome: Transfer,
        shards: &Shards,
        parts: &mut Parts<'_>,
    ) {
        if self.sending.take_if(|sending| *sending == sent).is_none() {
            return;
        }
        self.failures = if outcome == Transfer::Complete { 0 } else { self.failures.saturating_add(1) };
        // A request may still be on its way.
        self.send_at = parts.facts.now.saturating_add(PAUSE);
        // A damaged value of this replica is usually repaired before the next request, so the receiver need not back off.
        let is_final =
            |it: &&Replica| outcome == Transfer::Refused && it.engine.soundness().damaged_values == 0;
        if let Some(replica) = shards.current(sent.0).filter(is_final) {
            parts.send(replica, replica_id::node_of(sent.1), Body::NoCopy);
        }
    }
}

/// Reads the damaged entries of a replica's log again, or asks the other members for them.
fn continue_gaps(replica: &mut Replica, parts: &mut Parts<'_>) {
    let (id, now) = (replica.id, parts.facts.now);
    let mut read = |fetch, plan| parts.effects.push(Effect::ReadWal { replica: id, fetch, plan });
    for request in replica.continue_gaps(now, &mut read) {
        parts.send_to_others(replica, &request);
    }
}

/// Takes note of the damage in a replica's data, and lists its damaged values if it is time to ask for them.
fn survey(replica: &mut Replica, is_damaged: bool, parts: &mut Parts<'_>) {
    let (healing, now) = (&mut replica.repair.healing, parts.facts.now);
    let soundness = replica.engine.soundness();
    healing.needs_copy = soundness.needs_copy;
    healing.note_values(is_damaged, soundness.damaged_values > 0, now);
    if is_damaged && now >= healing.ask_at {
        let pause = if healing.asks < FIRST_ASKS.1 { FIRST_ASKS.0 } else { PAUSE };
        healing.ask_at = now.saturating_add(pause);
        replica.begin_repair_job(Job::Survey, parts.clock, parts.outputs);
    }
}

/// Holds the entries of a replica back while its repair needs that, and lets them be tried again afterwards.
fn park_or_resume(replica: &mut Replica, is_halted: bool, parts: &mut Parts<'_>) {
    let (is_paused, now) = (replica.repair.healing.stage == Stage::Paused, parts.facts.now);
    replica.repair.follow_room(&replica.raft, &replica.apply);
    let waits = is_paused
        || replica.repair.gaps.ahead(&replica.raft).is_some()
        || replica.health().is_to_discard(now);
    if replica.continue_rebuild(parts.clock, parts.outputs) || waits {
        *parts.queued_bytes -= replica.apply.park();
    } else if replica.apply.is_parked()
        && !replica.snapshots.is_receiving()
        && (!is_halted || now >= replica.repair.healing.retry_at)
    {
        replica.repair.healing.retry_at = now.saturating_add(PAUSE);
        *parts.queued_bytes += replica.apply.unpark(now);
    }
    if !is_paused {
        replica.repair.healing.stage.enter(if replica.apply.is_parked() {
            Stage::Parked
        } else {
            Stage::Repairing
        });
    }
}

/// Lets all replicas of a shard verify their data.
pub(crate) fn scrub(replica: &Replica, parts: &mut Parts<'_>) {
    parts.begin_scrub(replica);
    parts.send_to_others(replica, &Body::Scrub);
}

/// Lets the leaders whose shards are to lose a voter or be split ask the members that stay whether they are intact.
pub(crate) fn ask_for_intact(shards: &mut Shards, parts: &mut Parts<'_>) {
    for shard in shards.awake() {
        let replica = shards.replica_mut(shard);
        let Some(plan) = parts.facts.map.shard(shard).map(|it| &it.plan).filter(|_| replica.raft.is_leader())
        else {
            continue;
        };
        let (placed, is_to_split) = (&plan.placed, plan.split.is_some_and(|it| replica.may_split(it.at)));
        replica.repair.copies.follow_scrub(
            replica.engine.as_ref(),
            parts.scrub.is_log_intact(),
            parts.facts.now,
        );
        let Some(body) = replica.ask_for_intact(placed, is_to_split, parts.clock, parts.outputs) else {
            continue;
        };
        for node in replica.members.nodes() {
            if node != parts.facts.config.node && placed.contains(&node) {
                parts.send(replica, node, body.clone());
            }
        }
    }
}

/// Lets the leaders tell the members whose data differ from those of the majority, and those of which that is no longer true.
fn tell_disputed(shards: &mut Shards, parts: &mut Parts<'_>) {
    let now = parts.facts.now;
    let is_known = |replica: &Replica, id| replica.health().fitness_of(id, now) == Fitness::Disputed;
    let has_dispute =
        |it: &Replica| !it.health().differing().is_empty() || it.members.iter().any(|id| is_known(it, id));
    for shard in shards.matching(|replica| replica.raft.is_leader() && has_dispute(replica)) {
        let replica = shards.replica_mut(shard);
        for id in replica.members.others(&replica.raft) {
            if let Some(agrees) =
                replica.health().agrees(id).filter(|agrees| *agrees == is_known(replica, id))
            {
                parts.send(replica, replica_id::node_of(id.0), Body::Compared { agrees });
            }
        }
        if let Some(agrees) = replica.health().agrees(replica.raft.id()) {
            replica.repair.copies.is_disputed = !agrees;
        }
    }
}

/// Returns the leader, if the replica should ask it for a copy.
fn copy_source(replica: &Replica, now: Nanos) -> Option<NodeId> {
    let healing = &replica.repair.healing;
    let is_needed =
        healing.needs_copy || replica.apply.halted_for(now).is_some_and(|time| time >= COPY_AFTER);
    let is_able =
        |id: &NodeId| *id != replica.raft.id() && replica.health().fitness_of(*id, now) == Fitness::Fit;
    replica.raft.leader().filter(|id| is_needed && healing.can_fetch && now >= healing.copy_at && is_able(id))
}

/// Tells the other members that the replica is unfit, if it is, and asks the `source` for a copy.
fn report(replica: &mut Replica, source: Option<NodeId>, parts: &mut Parts<'_>) {
    let now = parts.facts.now;
    let is_due = replica.repair.healing.can_fetch && now >= replica.repair.healing.report_at;
    let Some(unfit) = replica.health().unfitness(now).filter(|_| is_due) else { return };
    replica.repair.healing.report_at = now.saturating_add(PAUSE);
    parts.send_to_others(replica, &Body::Unfit(unfit));
    if let Some((leader, request)) =
        replica.raft.leader().zip(replica.repair.ask_for_room(&replica.raft, &replica.apply))
    {
        parts.send(replica, replica_id::node_of(leader.0), request);
    }
    // A batch in flight would overtake the copy.
    let is_ready =
        !replica.snapshots.is_receiving() && (replica.apply.is_drained() || replica.apply.is_halted());
    if let Some(leader) = source.filter(|_| is_ready) {
        let index = replica
            .apply
            .position(&replica.raft)
            .max(replica.repair.gaps.ahead(&replica.raft).map(|gap| gap.low).unwrap_or_default())
            .0;
        parts.send(replica, replica_id::node_of(leader.0), Body::WantsCopy { index });
    }
}
