//! Snapshots: those that this core's leaders send to followers whose next entries are no longer in the log,
//! those that its followers install, and those that are taken to be kept.
//!
//! ```text
//!   leader    Ready.snapshots_needed ─▶ queue ─▶ SendSnapshot ─▶ SnapshotSent ─▶ report_snapshot
//!               ─▶ the follower continues from the log
//!   follower  SnapshotReceived ─▶ step ─▶ Ready.snapshot ─▶ apply queue empty ─▶ InstallSnapshot
//!               ─▶ SnapshotInstalled ─▶ log reset ─▶ on_snapshot_installed
//! ```
//!
//! After a crash between the replacement of the state machine's data and the reset of the log, the log ends
//! before the state machine, or has another entry at its position. The next start resets it.
//!
//! Invariants:
//! - while a snapshot is being installed, nothing of the replica is being applied, and it hands out no
//!   entries to apply;
//! - a received snapshot is installed or deleted, never forgotten.

use raft::mutation::Mutation;
use raft::{Index, LogStorage, Message, MessageBody, Nanos, NodeId, PeerState, PeerStatus, Term};

use super::history::History;
use crate::cluster::replica_id;
use crate::core::cluster::ClusterState;
use crate::core::cluster::peers::Peers;
use crate::core::local::Local;
use crate::core::replica::Replica;
use crate::core::shards::Shards;
use crate::core::{
    Arrival, Core, CoreConfig, Effect, Engine, Installed, ReceivedSnapshot, ReplicaId, SnapshotOffer,
    TakenSnapshot, Transfer,
};

/// Pause before the next attempt to send a snapshot; doubled each time the follower takes nothing.
const RETRY_PAUSE_MIN: Nanos = Nanos::from_millis(1_000);
const RETRY_PAUSE_MAX: Nanos = Nanos::from_millis(60_000);
/// Time for which the log keeps entries for a follower that was sent a snapshot, or a part of one, and makes
/// no progress.
const AWAITED_FOR: Nanos = Nanos::from_millis(300_000);
const _: () = assert!(AWAITED_FOR.0 > RETRY_PAUSE_MAX.0, "the log is kept until the next attempt");

/// Snapshots to send to followers, at most one for each follower, in the order in which they are to be sent.
#[derive(Default)]
pub(crate) struct Sending {
    pending: Vec<PendingSnapshot>,
}

/// A follower that needs a snapshot. It is removed from the list when it follows from the log again.
struct PendingSnapshot {
    replica: ReplicaId,
    to: NodeId,
    stage: Stage,
    pause: Nanos,
    /// Until this time the log keeps entries for the follower, whatever the stage. Otherwise the snapshot, or
    /// the part that it has, would be useless.
    awaited_until: Nanos,
    /// The follower's match index when `awaited_until` was last set.
    matched: Index,
    /// The log keeps the entries after this one; the snapshot reaches at least so far.
    index_min: Index,
    /// True if the follower has a part of that snapshot.
    is_begun: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    UnderWay,
    /// The snapshot was not sent. This is reported to Raft at the given time.
    Failed(Nanos),
    /// Raft knows the result, and asks again if necessary.
    Reported,
}

impl PendingSnapshot {
    fn is_of(&self, replica: ReplicaId, to: NodeId) -> bool {
        (self.replica, self.to) == (replica, to)
    }

    /// True if the log keeps entries for the follower. A snapshot that only waits for its turn is taken later.
    fn is_awaited(&self, now: Nanos) -> bool {
        self.stage == Stage::UnderWay || now < self.awaited_until
    }

    /// True if the follower, whose leader is `replica`, does not follow from the log yet. Extends the time for one
    /// that makes progress.
    fn is_needed(&mut self, replica: Option<&Replica>, log_bytes_kept: u64, now: Nanos) -> bool {
        let Some(leader) = replica.filter(|replica| replica.raft.is_leader()) else { return false };
        let Some(peer) = leader.raft.peers().find(|peer| peer.node == self.to) else { return false };
        if peer.match_index > self.matched && now < self.awaited_until {
            (self.matched, self.awaited_until) = (peer.match_index, now.saturating_add(AWAITED_FOR));
        }
        peer.state != PeerState::Replicate || leader.log().bytes_after(peer.match_index) > log_bytes_kept
    }
}

impl Sending {
    /// Queues a snapshot for a follower that needs entries which the log no longer has.
    pub fn enqueue(&mut self, replica: ReplicaId, to: NodeId) {
        let pending = match self.pending.iter().position(|pending| pending.is_of(replica, to)) {
            Some(position) if self.pending[position].stage != Stage::Reported => return,
            // The follower goes to the end of the queue.
            Some(position) => PendingSnapshot { stage: Stage::Waiting, ..self.pending.remove(position) },
            None => PendingSnapshot {
                replica,
                to,
                stage: Stage::Waiting,
                pause: RETRY_PAUSE_MIN,
                awaited_until: Nanos::ZERO,
                matched: Index::ZERO,
                index_min: Index::ZERO,
                is_begun: false,
            },
        };
        self.pending.push(pending);
    }

    /// Begins to send the snapshots that wait, as far as the limit allows.
    pub fn send(
        &mut self,
        shards: &Shards,
        peers: &Peers,
        config: &CoreConfig,
        now: Nanos,
        effects: &mut Vec<Effect>,
    ) {
        while let Some(pending) = self.next_waiting(config.snapshots_sending_max) {
            let (id, to) = (pending.replica, pending.to);
            pending.stage = Stage::Reported;
            let Some(replica) = shards.current(id) else { continue };
            let node = replica_id::node_of(to.0);
            // Another leader may have brought it up to date in the meantime.
            let is_wanted = |peer: PeerStatus| peer.node == to && peer.state == PeerState::Snapshot;
            let Some(core) = peers.core_for(node, id.shard).filter(|_| replica.raft.peers().any(is_wanted))
            else {
                continue;
            };
            // The leader is about to hand over to a member whose data are right.
            if replica.repair.copies.is_disputed {
                pending.stage = Stage::Failed(now.saturating_add(RETRY_PAUSE_MIN));
                continue;
            }
            // An older snapshot would need much of the history. It is only worth that if it is partly sent.
            if !pending.is_begun || !pending.is_awaited(now) {
                pending.index_min = replica.retention.target().max(replica.retention.compacted);
            }
            let offer = SnapshotOffer {
                shard: id.shard,
                from: replica.raft.id().0,
                to: to.0,
                node,
                core,
                term: replica.raft.term().0,
                index_min: pending.index_min.0.max(replica.log().first_index().0 - 1),
            };
            tracing::info!(shard = id.shard, node, index_min = offer.index_min, "sending a snapshot");
            pending.stage = Stage::UnderWay;
            let engine = Engine(replica.engine.clone());
            effects.push(Effect::SendSnapshot { replica: id, engine, offer });
        }
    }

    /// Returns the next follower that waits, if fewer than `under_way_max` snapshots are being sent.
    fn next_waiting(&mut self, under_way_max: usize) -> Option<&mut PendingSnapshot> {
        let under_way = self.pending.iter().filter(|pending| pending.stage == Stage::UnderWay).count();
        self.pending.iter_mut().find(|pending| pending.stage == Stage::Waiting && under_way < under_way_max)
    }

    /// Notes the result of sending a snapshot.
    fn end(&mut self, replica: ReplicaId, to: NodeId, outcome: Transfer, now: Nanos) {
        let Some(pending) = self.pending.iter_mut().find(|pending| pending.is_of(replica, to)) else {
            return;
        };
        if outcome != Transfer::Refused {
            (pending.pause, pending.awaited_until) = (RETRY_PAUSE_MIN, now.saturating_add(AWAITED_FOR));
            pending.is_begun = outcome == Transfer::Broken;
        }
        // Raft would ask again at once, so the failure is reported later, when the cause may be gone.
        pending.stage = match outcome {
            Transfer::Complete => Stage::Reported,
            Transfer::Broken | Transfer::Refused => Stage::Failed(now.saturating_add(pending.pause)),
        };
        if outcome == Transfer::Refused {
            pending.pause = Nanos(pending.pause.0 * 2).min(RETRY_PAUSE_MAX);
        }
    }

    /// Reports failed snapshots to Raft when their pause is over, and forgets followers that need none any
    /// more.
    pub fn tick(&mut self, shards: &mut Shards, log_bytes_kept: u64, now: Nanos) {
        self.pending.retain_mut(|pending| {
            pending.stage != Stage::Reported
                || pending.is_needed(shards.current(pending.replica), log_bytes_kept, now)
        });
        for pending in &mut self.pending {
            if matches!(pending.stage, Stage::Failed(due) if due <= now) {
                pending.stage = Stage::Reported;
                report(shards, pending.replica, pending.to, false, now);
            }
        }
    }

    /// True if a follower of this replica is being sent a snapshot, or waits for one.
    pub(crate) fn is_for(&self, replica: ReplicaId) -> bool {
        let mut own = self.pending.iter().filter(|pending| pending.replica == replica);
        own.any(|pending| matches!(pending.stage, Stage::Waiting | Stage::UnderWay))
    }

    /// True if the log of this replica keeps entries for a follower that is being sent a snapshot, or was
    /// sent one and does not follow from the log yet.
    pub fn is_awaited(&self, replica: ReplicaId, now: Nanos) -> bool {
        let mut own = self.pending.iter().filter(|pending| pending.replica == replica);
        own.any(|pending| pending.is_awaited(now))
    }

    /// Returns the entry after which the log is kept for such a follower.
    pub(crate) fn kept_after(&self, replica: ReplicaId, to: NodeId, now: Nanos) -> Option<Index> {
        let pending =
            self.pending.iter().find(|pending| pending.is_of(replica, to) && pending.is_awaited(now))?;
        (!Mutation::DropLogOfTransfer.is_active()).then_some(pending.index_min)
    }

    /// True if a follower needs a snapshot, and has not received all of it.
    pub fn is_due(&self, replica: ReplicaId, to: NodeId) -> bool {
        self.pending.iter().any(|pending| pending.is_of(replica, to) && pending.stage != Stage::Reported)
    }

    /// Allows an immediate new attempt for the followers on a node that is connected again.
    pub(crate) fn on_peer_linked(&mut self, node: u64, now: Nanos) {
        for pending in self.pending.iter_mut().filter(|pending| replica_id::node_of(pending.to.0) == node) {
            if let Stage::Failed(due) = &mut pending.stage {
                (*due, pending.pause) = ((*due).min(now), RETRY_PAUSE_MIN);
            }
        }
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, config: &CoreConfig) {
        for PendingSnapshot { replica, to, .. } in &self.pending {
            let count = self.pending.iter().filter(|it| it.is_of(*replica, *to)).count();
            assert_eq!(count, 1, "a follower gets one snapshot at a time");
        }
        let under_way = self.pending.iter().filter(|it| it.stage == Stage::UnderWay).count();
        assert!(under_way <= config.snapshots_sending_max, "the transfers are bounded in number");
    }
}

impl Core {
    /// Handles the result of sending a snapshot.
    pub(crate) fn on_snapshot_sent(&mut self, id: ReplicaId, to: u64, outcome: Transfer) {
        self.heal(|healer, shards, parts| healer.on_sent((id, to), outcome, shards, parts));
        self.sending.end(id, NodeId(to), outcome, self.now);
        if outcome == Transfer::Complete {
            report(&mut self.shards, id, NodeId(to), true, self.now);
            self.shards.current_mut(id).into_iter().for_each(|replica| replica.digests.note_copied(to));
        }
        self.sending.send(&self.shards, &self.cluster.peers, &self.config, self.now, &mut self.effects);
    }
}

impl ClusterState {
    /// Offers a received snapshot to Raft, which decides whether it is needed.
    pub(crate) fn on_snapshot_received(
        &mut self,
        from: u64,
        to: u64,
        term: u64,
        snapshot: ReceivedSnapshot,
        local: &mut Local<'_>,
    ) {
        let (shard, to) = (snapshot.shard, NodeId(to));
        let replica = local.shards.get_mut(shard);
        match replica.filter(|replica| replica.raft.id() == to && !replica.snapshots.is_receiving()) {
            Some(replica) => {
                let body = MessageBody::Snapshot { meta: snapshot.meta.clone() };
                replica.snapshots.offer(snapshot);
                self.step(shard, Message { from: NodeId(from), to, term: Term(term), body }, None, local);
            }
            None => local.effects.push(Effect::DropSnapshot { snapshot }),
        }
    }

    /// Handles the result of installing a snapshot: either the state machine's data were replaced, or nothing
    /// changed.
    pub(crate) fn on_snapshot_installed(
        &mut self,
        id: ReplicaId,
        mut result: Result<Installed, ()>,
        local: &mut Local<'_>,
    ) {
        let Some(replica) = local.shards.current_mut(id) else { return };
        let topology = result.as_mut().ok().and_then(|installed| installed.topology.take());
        let is_installed = result.is_ok();
        replica.on_snapshot_installed(result, local.now);
        if is_installed {
            local.counters.snapshots_installed += 1;
            self.follow_membership(id.shard, local);
        }
        if let Some(topology) = topology {
            self.follow_topology(*topology, local);
        }
        local.shards.note_activity(id.shard, local.now);
    }
}

/// Tells Raft whether a snapshot was sent.
fn report(shards: &mut Shards, id: ReplicaId, to: NodeId, sent: bool, now: Nanos) {
    if let Some(replica) = shards.current_mut(id) {
        replica.raft.report_snapshot(to, sent);
        shards.note_activity(id.shard, now);
    }
}

impl Shards {
    /// Notes the start or the end of a transfer to this core.
    pub(crate) fn note_arrival(&mut self, arrival: Arrival, is_under_way: bool) {
        let Some(replica) = self.get_mut(arrival.shard) else { return };
        let arrivals = &mut replica.snapshots.arrivals;
        if is_under_way {
            arrivals.push(arrival);
        } else if let Some(position) = arrivals.iter().position(|it| *it == arrival) {
            arrivals.remove(position);
        }
    }

    /// Handles a snapshot that was refused because the disk is short of so many bytes.
    pub(crate) fn on_no_room(&mut self, shard: u32, short_bytes: u64, history: &History) {
        let Some(replica) = self.get_mut(shard) else { return };
        replica.repair.note_no_room(
            &replica.raft,
            &replica.apply,
            short_bytes,
            history.data_bytes.get(&shard).copied().unwrap_or(0),
        );
    }

    /// Handles the result of taking a snapshot.
    pub(crate) fn on_taken(&mut self, id: ReplicaId, snapshot: Option<TakenSnapshot>, now: Nanos) {
        let Some(replica) = self.current_mut(id) else { return };
        replica.snapshots.on_taken(snapshot);
        // Taking it may have made the state machine durable.
        replica.retention.query_soon(now);
    }
}

/// Continues with the received snapshot of a replica, as far as possible at the end of a turn.
pub(crate) fn advance_snapshot(replica: &mut Replica, effects: &mut Vec<Effect>) {
    if let Some(snapshot) = replica.snapshots.take_refused() {
        effects.push(Effect::DropSnapshot { snapshot });
    }
    if let Some(snapshot) = replica.snapshots.begin_install(&replica.apply) {
        tracing::info!(shard = replica.id.shard, index = snapshot.meta.index.0, "installing a snapshot");
        let engine = Engine(replica.engine.clone());
        effects.push(Effect::InstallSnapshot { replica: replica.id, engine, snapshot });
    }
}

/// Starts to take a snapshot of a replica, unless one is already being taken. Returns its index.
pub(crate) fn take_snapshot(replica: &mut Replica, now: Nanos, effects: &mut Vec<Effect>) -> Index {
    let index = replica.raft.applied();
    if replica.snapshots.begin_taking(&replica.raft, now) {
        effects.push(Effect::TakeSnapshot {
            replica: replica.id,
            engine: Engine(replica.engine.clone()),
            index,
        });
    }
    index
}
