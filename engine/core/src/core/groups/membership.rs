//! Members of the groups: the consequences of every change for the core, and the rounds in which leaders
//! change them by themselves (`replica::members`).

use net::map::{ClusterMap, ReplicaInfo};
use net::peer::GroupBody;
use raft::mutation::Mutation;
use raft::{ConfState, Entry, EntryKind};

use super::leaders::Reason;
use crate::cluster::{placement, replica_id};
use crate::core::cluster::ClusterState;
use crate::core::damage::healing;
use crate::core::local::{Local, local};
use crate::core::overload::condition::conditions;
use crate::core::{Core, usize_of};

/// Ticks between two rounds.
const ROUND_TICKS: u32 = 5;

impl Core {
    /// Runs a leader's round for the groups that are awake.
    pub(crate) fn tick_membership(&mut self) {
        if !self.cluster.clocks.every(ROUND_TICKS) {
            return;
        }
        let is_troubled = self.log.is_slow || self.disks.has_no_room(&self.log);
        let verifies = !Mutation::RemoveUnverified.is_active();
        if verifies {
            self.heal(|_, shards, parts| healing::ask_for_intact(shards, parts));
        }
        for shard in self.shards.awake() {
            let replica = self.shards.replica_mut(shard);
            if !replica.raft.is_leader() {
                continue;
            }
            // The members whose replicas make the child shard stay until it has a leader.
            let is_splitting = self.cluster.shard_reports.is_splitting(replica, &self.cluster.map);
            let placed = if is_splitting { &[] } else { placed(&self.cluster.map, shard) };
            let answers = |node: &&u64| **node == self.config.node || !self.cluster.peers.is_silent(**node);
            let answering = placed.iter().filter(answers).count();
            let troubled = |node: &u64| match *node == self.config.node {
                true => is_troubled,
                false => self.cluster.peers.condition_of(*node, shard, self.now).is_troubled(),
            };
            let troubled: Vec<u64> = placed.iter().copied().filter(troubled).collect();
            let awaits_intact = verifies && !replica.health().has_intact(placed, self.now);
            for node in replica.reconcile_members(placed, answering, &troubled, awaits_intact, self.now) {
                // A node that has its replica ignores this.
                self.cluster.peers.push(node, replica.message(node, GroupBody::Invite));
            }
            if replica.health().must_leave(placed, &troubled, self.now) {
                conditions!(self).hand_over(shard, Reason::Removal, &mut local!(self));
            }
            self.shards.touch(shard);
        }
    }
}

impl ClusterState {
    /// Applies the committed configuration changes among `entries` at once; the state machine gets them
    /// later, in log order.
    pub(crate) fn apply_conf_changes(&mut self, shard: u32, entries: &[Entry], local: &mut Local<'_>) {
        let Some(last) = entries.last() else { return };
        // A replica gets the entries that it has previewed a second time.
        let members = &mut local.shards.replica_mut(shard).members;
        let known = members.index;
        members.index = known.max(last.index);
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange && entry.index > known)
        {
            let replica = local.shards.replica_mut(shard);
            if !replica.members.is_voter() {
                replica.members.promoted_at = entry.index;
            }
            let members = replica.raft.apply_conf_change(entry);
            tracing::info!(shard, index = entry.index.0, members = %nodes_in(&members), "the membership of the shard changed");
            self.follow_membership(shard, local);
        }
    }

    /// Updates the cluster map, the preferred leader and this replica's priority from the group's
    /// configuration.
    pub(crate) fn follow_membership(&mut self, shard: u32, local: &mut Local<'_>) {
        let replica = local.shards.replica_mut(shard);
        // The replica may have been created before its node's map listed the shard.
        let listed = self.map.shard(shard).and_then(|info| info.slots);
        replica.slots = replica.slots.or(listed);
        replica.members.follow(replica.id.shard, &replica.raft, placed(&self.map, shard));
        replica.repair.copies.follow_placement(self.map.shard(shard).map_or(0, |info| info.plan.epoch));
        self.shard_reports.due |= replica.raft.is_leader();
        self.follow_priority(shard, local);
        self.follow_group(shard, local);
        self.siblings.need_status = true;
    }
}

/// Sets the nodes that have replicas of a shard in a map.
pub(crate) fn list_replicas(map: &mut ClusterMap, shard: u32, members: &[u64]) {
    // A new child shard is not in the map yet.
    if usize_of(shard) >= map.shards.len() {
        return;
    }
    let nodes = members.iter().filter_map(|id| map.node(*id));
    let mut replicas: Vec<ReplicaInfo> = nodes
        .map(|node| ReplicaInfo { node: node.id, core: placement::core_of(shard, node.cores) })
        .collect();
    replicas.sort_unstable_by_key(|replica| replica.node);
    replicas.dedup();
    map.shards[usize_of(shard)].replicas = replicas;
}

/// Returns the nodes on which a shard is placed; empty for a new child shard, which is not in the map yet.
pub(crate) fn placed(map: &ClusterMap, shard: u32) -> &[u64] {
    map.shard(shard).map_or(&[], |info| &info.plan.placed)
}

/// Describes a configuration by the nodes of its members.
fn nodes_in(conf: &ConfState) -> String {
    let [voters, learners, outgoing] = [&conf.voters, &conf.learners, &conf.voters_outgoing]
        .map(|ids| ids.iter().map(|id| replica_id::node_of(id.0)).collect::<Vec<u64>>());
    format!("{{voters: {voters:?}, learners: {learners:?}, voters_outgoing: {outgoing:?}}}")
}
