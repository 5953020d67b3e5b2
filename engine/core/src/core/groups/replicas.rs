//! The life cycle of replicas: created when a leader invites this node, added to the group, removed from it.
//!
//! ```text
//!   Invite ──▶ CreateReplica ──▶ ReplicaCreated ──▶ Join, about every second ──▶ a member
//!   not a member (any more) ── Join, or a vote request ──▶ Gone ──▶ stream removed ── flushed
//!     ──▶ DestroyReplica
//! ```
//!
//! A replica that is not a member of its own configuration asks to join: a new replica, or a replica
//! that has applied its removal. The leader adds it or, once the other members no longer need it, answers `Gone`. A
//! replica that does not know of its removal gets the same answer to a vote request. The leader sends `Gone`
//! only if no replica of that node is a member, so the node also deletes the lost replicas that it has kept.
//!
//! Invariants:
//! - a replica never destroys itself on its own decision, not even if its own log says that it was removed:
//!   the other members may not have that on disk yet, and may need its vote;
//! - a directory is deleted only after the removal of the stream is flushed: a stream without a directory
//!   would be a replica that forgot its promises.

use net::peer::GroupBody;
use raft::{Index, NodeId, Term};
use wal::{StreamId, StreamState};

use super::creation::{Creation, Opening};
use super::split::forget_founding_stream;
use crate::cluster::{placement, replica_id};
use crate::core::cluster::ClusterState;
use crate::core::cluster::peers::Peers;
use crate::core::local::{Local, local};
use crate::core::replica::Replica;
use crate::core::{Core, CoreConfig, Effect, Engine, ReplicaId, ReplicaSeed, SplitMessage, usize_of};

impl Core {
    /// Starts a replica that was found at start-up or has just been created.
    pub(crate) fn start_replica(
        &mut self,
        id: ReplicaId,
        seed: ReplicaSeed,
    ) -> Result<(), raft::ConfigError> {
        let shard = id.shard;
        // A child shard that the map does not list yet may be among those found at start-up.
        self.shards.grow_to(usize_of(shard) + 1);
        let random = self.creation.random();
        let CoreConfig { node, raft, .. } = &self.config;
        // A replica holds its vote as if all leaders had leases, so nodes may differ in whether they use them.
        let holding = raft::Config { lease: true, host_mask: replica_id::PLACE_MAX, ..raft.clone() };
        let mut replica = Replica::start(id, seed, *node, &holding, &self.log.wal, random, self.now)?;
        replica.raft.limit_lease(self.cluster.peers.lease_limit(raft));
        if self.startup.doubts_logs() {
            replica.raft.doubt_log();
        }
        self.shards.insert(replica);
        self.cluster.follow_membership(shard, &mut local!(self));
        self.shards.wake(shard, self.now);
        Ok(())
    }

    /// Starts a new replica, whose state machine is now open. A replica that has run without one only gets its engine.
    pub(crate) fn on_replica_created(&mut self, id: ReplicaId, engine: Engine) {
        if let Some(replica) = self.shards.current_mut(id) {
            return replica.take_engine(engine.0);
        }
        let Some(Opening { generation, .. }) = self.creation.opened(id) else { return };
        // From now on the log says that this node has the replica. It promises nothing before that.
        let stream = StreamId(replica_id::stream_id(id.shard, generation));
        self.log.wal.borrow_mut().set_state(stream, StreamState::default());
        let seed = ReplicaSeed {
            shard: id.shard,
            generation,
            engine: engine.0,
            applied: Index::ZERO,
            applied_term: Term::ZERO,
            conf_state: placement::founders(&self.cluster.map, id.shard),
            topology: None,
            domain: None,
        };
        self.start_replica(id, seed).expect("the state of an empty replica is consistent");
        forget_founding_stream(id.shard, &self.shards, &self.log);
    }

    /// Handles a leader's message that this node's replica was removed from the group.
    pub(crate) fn on_gone(&mut self, shard: u32, to: u64, term: u64, index: u64) {
        let Some(replica) = self.shards.get_mut(shard) else { return };
        // The message is for another replica, or older than this one's membership.
        let stale = !replica.raft.believes_dismissal(Term(term)) || index < replica.raft.committed().0;
        if replica.raft.id() != NodeId(to) || stale {
            return;
        }
        if replica.members.note_removal(self.now) {
            return self.destroy(shard, "the shard's leader has removed it from the group");
        }
        self.shards.wake(shard, self.now);
    }

    /// Destroys a replica of this node.
    pub(crate) fn destroy(&mut self, shard: u32, why: &'static str) {
        let epoch = self.cluster.map.epoch;
        let Some(mut replica) = self.shards.remove(shard) else { return };
        let raft_id = replica.raft.id().0;
        tracing::info!(shard, raft_id, why, "removing this node's replica of the shard");
        self.lane.proposed_bytes -= replica.abandon(epoch, &mut self.outputs);
        self.pass_outputs();
        for into in replica.splits.abandoned_children(&replica.apply) {
            self.creation.send_split_message(into, SplitMessage::ChildNotMade { into }, &mut local!(self));
        }
        self.lane.queued_bytes -= replica.apply.clear();
        if let Some(snapshot) = replica.snapshots.take_waiting() {
            self.effects.push(Effect::DropSnapshot { snapshot });
        }
        let lsn = self.log.wal.borrow_mut().remove(replica.log().stream());
        let generation = replica_id::generation_of(raft_id);
        let engine = Engine(replica.engine.clone());
        self.log.delete_after(lsn, Effect::DestroyReplica { replica: replica.id, generation, engine });
        let node = self.config.node;
        if let Some(info) = self.cluster.map.shards.get_mut(usize_of(shard)) {
            info.replicas.retain(|replica| replica.node != node);
        }
        self.cluster.follow_group(shard, &mut local!(self));
        self.cluster.siblings.need_status = true;
        if self.lost.contains(shard) {
            self.lost.forget(shard, &self.shards, &mut self.log, &mut self.effects);
        }
        self.effects.extend(self.log.due_deletions());
    }
}

impl Creation {
    /// Creates an empty replica, unless the node has one. It gets a new generation if none is given.
    pub(crate) fn create(
        &mut self,
        shard: u32,
        generation: Option<u64>,
        is_stopping: bool,
        local: &mut Local<'_>,
    ) {
        assert!(local.config.hosts(shard), "a replica is created on the core of its shard");
        let is_coming = self.is_opening(shard) || self.is_expected(shard);
        if is_coming || is_stopping || local.shards.get(shard).is_some() {
            return;
        }
        let generation = generation.unwrap_or_else(|| replica_id::generation_from(self.random()));
        let replica = self.next_id(shard);
        tracing::info!(shard, generation, "creating a replica on request of the shard's leader");
        self.open(Opening { id: replica, generation, leads: false, time: None });
        local.effects.push(Effect::CreateReplica { replica, generation });
    }
}

impl ClusterState {
    /// Handles a replica's request to join. The leader of its group adds it if it replaces a lost replica of
    /// its node, or if a replica is wanted on that node.
    pub(crate) fn on_join(&mut self, shard: u32, from: u64, local: &mut Local<'_>) {
        let Some(replica) = local.shards.get(shard) else { return };
        if replica.members.iter().any(|id| id.0 == from) {
            return;
        }
        // The group may hibernate while its leader's disks were replaced: then the leader's node runs,
        // but the leader does not.
        local.shards.wake(shard, local.now);
        let replica = local.shards.replica_mut(shard);
        if !replica.raft.is_leader() {
            return;
        }
        let node = replica_id::node_of(from);
        let takes_a_place = replica.members.on_node(node).next().is_some();
        if !takes_a_place && !replica.members.invited.contains(&node) {
            reply_removed(replica, from, &mut self.peers);
        } else if replica.add_learner(NodeId(from)) {
            local.shards.touch(shard);
        }
    }
}

/// Asks to join the group, or whether the replica is still a member.
pub(crate) fn send_join(replica: &Replica, peers: &mut Peers) {
    for node in peers.nodes().collect::<Vec<u64>>() {
        peers.push(node, replica.message(node, GroupBody::Join));
    }
}

/// Answers a replica that it was removed from the group, if this core leads the group and a quorum knows of
/// the removal. Returns true if it did.
pub(crate) fn reply_removed(replica: &Replica, from: u64, peers: &mut Peers) -> bool {
    // The node may have set a member aside and run the replica that this member had replaced.
    let node = replica_id::node_of(from);
    if replica.members.on_node(node).next().is_some() || !replica.raft.dismisses(NodeId(from)) {
        return false;
    }
    let body = GroupBody::Gone { index: replica.members.index.0 };
    peers.push(node, replica.message(from, body));
    true
}
