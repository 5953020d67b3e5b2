//! Hibernation: ticks, and the groups that need them. An idle group hibernates, and costs nothing until it
//! wakes.
//!
//! If the leader of a group has had nothing to do for a while, and all members have the whole log, it makes
//! them hibernate, and hibernates too: there are no heartbeats, no election timers and no ticks. Instead
//! of the heartbeats of each group, the cores exchange signs of life for all groups together: a core that is
//! sent nothing else gets an empty frame per heartbeat interval
//! ([`send_signs_of_life`](crate::core::cluster::peers::Peers::send_signs_of_life)). A group wakes
//! - on any request but a stale read, and on any message;
//! - when the core of its leader falls silent, so that its members must elect another one.
//!
//! A hibernating group has no lease, even if the node uses leases.

use raft::Nanos;

use super::leaders::Reason;
use super::membership::placed;
use super::replicas::send_join;
use crate::cluster::{placement, replica_id};
use crate::core::Core;
use crate::core::cluster::ClusterState;
use crate::core::cluster::facts::Facts;
use crate::core::cluster::peers::Peers;
use crate::core::local::{Local, local};
use crate::core::overload::condition::{Conditions, conditions};
use crate::core::replica::Replica;
use crate::core::shards::Shards;
use crate::core::storage::snapshots::Sending;

/// Idle time, in election timeouts, after which a group hibernates.
const IDLE_TIMEOUTS: u32 = 3;

impl Core {
    /// Ticks every replica that is awake.
    pub(crate) fn tick_replicas(&mut self) {
        self.shards.stop_idle_ticks();
        for shard in self.shards.awake() {
            let replica = self.shards.replica_mut(shard);
            replica.tick(self.now, &mut self.outputs);
            if replica.raft.is_leader() {
                conditions!(self).hibernate_if_idle(shard, &self.sending, &mut local!(self));
            } else if replica.members.is_join_due(self.now) {
                send_join(replica, &mut self.cluster.peers);
            }
            self.shards.touch(shard);
        }
        self.pass_outputs();
    }
}

impl Conditions<'_> {
    /// Lets a leader's group hibernate if it may.
    fn hibernate_if_idle(&self, shard: u32, sending: &Sending, local: &mut Local<'_>) {
        let idle = local.config.raft.election_timeout().times(IDLE_TIMEOUTS);
        let now = local.now;
        let replica = local.shards.replica(shard);
        if !local.config.hibernate || now.since(replica.active_at) < idle || !replica.raft.can_hibernate() {
            return;
        }
        // First the preferred leader takes over, and pending membership changes are completed. While the
        // preferred leader is unfit, the group hibernates under another one; `core::groups::balance` wakes it.
        let members = &replica.members;
        let preferred =
            self.preferred(replica).filter(|it| self.may_follow(*it, replica, Reason::Preference));
        let own = preferred.is_none_or(|preferred| preferred == replica.raft.id());
        let settled = members.are_settled(placed(self.facts.map, shard));
        let busy = replica.snapshots.is_taking || sending.is_for(replica.id);
        if own && settled && !busy && replica.is_quiet() {
            local.shards.replica_mut(shard).raft.hibernate();
        }
    }
}

impl ClusterState {
    /// Checks whether the other cores respond, and shows them that this one does.
    pub(crate) fn watch_peers(&mut self, local: &mut Local<'_>) {
        let raft = &local.config.raft;
        let (pause, timeout) = (raft.tick.times(raft.heartbeat_ticks), raft.election_timeout());
        // The controller needs signs of life too, so they are sent even without hibernation.
        self.peers.send_signs_of_life(local.now, pause, local.effects);
        if local.config.hibernate {
            // A follower may be removed while it hibernates, and the only message that would have woken it may be lost;
            // after that it gets no messages. The question does not wake the group.
            for shard in local.shards.hibernating_to_check(local.now) {
                send_join(local.shards.replica(shard), &mut self.peers);
            }
        }
        for silent in self.peers.newly_silent(local.now, timeout) {
            local.shards.wake_led_from(silent, raft.election_ticks, local.now);
        }
    }
}

impl Shards {
    /// Wakes a replica that has just begun to hibernate if its leader's core has fallen silent in the
    /// meantime: nothing else would wake it.
    pub(crate) fn check_leader_core(&mut self, shard: u32, peers: &Peers, now: Nanos) {
        let leader = self.replica(shard).raft.leader().map(|id| replica_id::node_of(id.0));
        if leader.and_then(|leader| peers.heard_at(leader, shard)).is_some_and(|(_, silent)| silent) {
            self.wake(shard, now);
        }
    }

    fn wake_led_from(&mut self, (node, core, cores): (u64, u32, u32), election_ticks: u32, now: Nanos) {
        let hibernates_under = |replica: &Replica| {
            !replica.is_awake
                && replica.raft.leader().is_some_and(|id| replica_id::node_of(id.0) == node)
                && placement::core_of(replica.id.shard, cores) == core
        };
        for shard in self.matching(hibernates_under) {
            self.wake(shard, now);
            // The leader has been silent for an election timeout already. Without these ticks, a hibernating group would
            // need twice as long as an active group to elect another leader.
            let raft = &mut self.replica_mut(shard).raft;
            (1..election_ticks).for_each(|_| raft.tick(now));
        }
    }

    /// Updates the freshness of a hibernating follower. It is up to date as long as its leader's core is
    /// heard, because the leader would wake it for anything new.
    pub(crate) fn note_hibernating(&mut self, shard: u32, facts: Facts<'_>) {
        let Some(replica) = self.get_mut(shard) else { return };
        let leader = replica.raft.leader().map(|id| replica_id::node_of(id.0));
        let heard = match leader {
            _ if !replica.raft.is_dormant() => return,
            Some(node) if node == facts.config.node => Some(facts.now),
            Some(node) => facts.peers.heard_at(node, shard).map(|(heard, _)| heard),
            None => None,
        };
        if let Some(heard) = heard {
            replica.freshness.complete(replica.raft.applied(), heard);
        }
    }
}
