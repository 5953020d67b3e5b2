//! Which voter should lead a group: one ranking, and the transfers that follow it.
//!
//! `handover`, `balance` and `membership` only decide when a leader looks for a successor.
//!
//! Invariant: no transfer invites its reverse. A leadership moves only to a voter of a higher rank, or to the preferred one if that
//! has no flaw and no lower rank. So if all voters are equally bad, no leadership moves.

use net::peer::{Condition, repair::Unfit};
use raft::NodeId;

use super::membership::placed;
use crate::cluster::replica_id::node_of;
use crate::cluster::settings::is_far;
use crate::core::local::Local;
use crate::core::overload::condition::Conditions;
use crate::core::replica::Replica;
use crate::core::replica::healing::Fitness;
use crate::core::replica::members::BEHIND_MAX;
use crate::core::usize_of;

/// Number of entries by which the log of a successor may lag without delaying the transfer.
const NEAR_ENTRIES: u64 = 16;

/// Why a leader looks for a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Shutdown,
    Damage,
    /// The log is slow, or the disk is full.
    Disk,
    /// The core is behind in applying entries.
    Backlog,
    Clock,
    /// The leader's replica is to be removed.
    Removal,
    /// The preferred leader is healthy again.
    Preference,
}

/// How well a voter would lead. Higher is better, and an earlier field weighs more than all later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// False on a leader whose node shuts down. Other nodes see such a node as one with a slow log.
    keeps_running: bool,
    data: Fitness,
    /// The last entry that a halted voter has applied. Only the most advanced one can end the halt of all.
    position: u64,
    /// `None` for a damaged voter: nothing but its data may interrupt a repair with a transfer.
    host: Option<Host>,
}

/// The part of a rank that does not concern the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Host {
    /// False if its log cannot grow: it is slow, and has no room. Such a leader could not even send the snapshot for which a
    /// removal waits.
    can_write: bool,
    /// False if the voter is about to be removed.
    stays: bool,
    has_fast_log: bool,
    has_room: bool,
    has_right_clock: bool,
}

impl Rank {
    fn is_flawless(self) -> bool {
        self.host.is_some_and(|it| it.stays && it.has_fast_log && it.has_room && it.has_right_clock)
    }

    /// True if a leader of this rank may pass its leadership to a voter of the other.
    fn yields_to(self, other: Rank, reason: Reason) -> bool {
        let is_full = |rank: Rank| rank.host.is_some_and(|host| !host.has_room);
        match reason {
            Reason::Preference => other.is_flawless() && other >= self,
            // A backlog passes, but a full node would lead until its log cannot grow.
            Reason::Backlog if is_full(other) && !is_full(self) => false,
            _ => other > self,
        }
    }
}

impl Conditions<'_> {
    fn rank(&self, id: NodeId, group: &Replica) -> Rank {
        let (facts, is_own) = (self.facts, id == group.raft.id());
        let Condition { log_is_slow, disk_is_full } = self.of(id, group.id.shard);
        let host = Host {
            can_write: !(log_is_slow && disk_is_full),
            stays: !group.members.is_surplus(id, placed(facts.map, group.id.shard)),
            has_fast_log: !log_is_slow,
            has_room: !disk_is_full,
            has_right_clock: match is_own {
                true => !self.clocks.is_wrong,
                false => !self.clocks.is_wrong_at(node_of(id.0), facts.config.clock_skew_max_ms),
            },
        };
        let position = match group.health().unfitness_of(id, facts.now) {
            // A leader that only pauses, as for a rebuild, will go on by itself.
            Some(Unfit::Halted { .. }) if is_own && group.apply.halt.is_none() => u64::MAX,
            Some(Unfit::Halted { position, .. }) => position,
            _ => 0,
        };
        let data = group.health().fitness_of(id, facts.now);
        let keeps_running = !is_own || self.shutdown.is_none_or(|it| !it.ends_leadership(group));
        Rank { keeps_running, data, position, host: (data >= Fitness::Repairing).then_some(host) }
    }

    /// True if a leader may pass its leadership to this voter, if that keeps up.
    pub(crate) fn may_follow(&self, id: NodeId, leader: &Replica, reason: Reason) -> bool {
        let mut own = self.rank(leader.raft.id(), leader);
        // Only a removal checks that the voters that stay can do without this one.
        own.host.iter_mut().for_each(|host| host.stays |= reason != Reason::Removal);
        own.yields_to(self.rank(id, leader), reason)
    }

    /// Returns the voter that should lead. While the first choice is unfit, a leader outside the zones for leaders yields to a
    /// voter within them.
    pub fn preferred(&self, leader: &Replica) -> Option<NodeId> {
        let (first, is_far) =
            (leader.members.preferred_leader, |id: NodeId| is_far(self.facts.map, node_of(id.0)));
        let is_fit = |id: NodeId| {
            !self.facts.peers.is_silent(node_of(id.0)) && self.may_follow(id, leader, Reason::Preference)
        };
        // A pinned shard may prefer a leader outside the zones. If that yielded, it would get the shard back again and again.
        if first.is_none_or(|id| id == leader.raft.id() || is_fit(id)) || !is_far(leader.raft.id()) {
            return first;
        }
        leader.members.conf.voters.iter().copied().find(|id| !is_far(*id) && is_fit(*id)).or(first)
    }

    /// Returns the best of the voters that replicate a leader's log and are `allowed`.
    pub fn best(&self, leader: &Replica, allowed: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let replicates = |id: &NodeId| leader.raft.best_successor_of(|other| other == *id).is_some();
        let voters = leader.members.conf.voters.iter().copied().filter(|id| allowed(*id)).filter(replicates);
        let ranked = Vec::from_iter(voters.map(|id| (self.rank(id, leader), id)));
        let (top, _) = *ranked.iter().max()?;
        let is_best = |id: NodeId| ranked.contains(&(top, id));
        let voters = ranked.iter().map(|(_, id)| *id);
        let near =
            Vec::from_iter(voters.filter(|id| is_best(*id) && leader.health().is_healthy(*id, NEAR_ENTRIES)));
        // The shards take turns among the others, so that no node gets all of them.
        (leader.members.preferred_leader.filter(|id| near.contains(id)))
            .or_else(|| near.get(usize_of(leader.id.shard) % near.len().max(1)).copied())
            .or_else(|| leader.raft.best_successor_of(is_best))
    }

    /// Returns the voter to which a leader passes its leadership for this reason.
    pub fn successor(&self, leader: &Replica, reason: Reason) -> Option<NodeId> {
        self.best(leader, |id| {
            self.may_follow(id, leader, reason)
                && (reason != Reason::Removal || leader.health().is_healthy(id, BEHIND_MAX))
                && (reason != Reason::Preference || self.preferred(leader) == Some(id))
        })
    }

    /// Transfers a leadership if the ranking has a successor. Returns true if the transfer has begun; otherwise the caller tries again later.
    pub(crate) fn hand_over(&self, shard: u32, reason: Reason, local: &mut Local<'_>) -> bool {
        let leader = local.shards.replica(shard);
        // While a disk stays full, hibernating groups are not woken again and again without effect.
        if !leader.members.conf.voters.iter().any(|id| self.may_follow(*id, leader, reason)) {
            return false;
        }
        // The leader of a hibernating group does not know which voters are healthy. The answers to its first heartbeats show that.
        local.shards.activate(shard, local.now);
        let successor = self.successor(local.shards.replica(shard), reason);
        let raft = &mut local.shards.replica_mut(shard).raft;
        let Some(to) = successor.filter(|to| raft.transfer_leader(*to).is_ok()) else { return false };
        tracing::info!(shard, to = to.0, ?reason, "transferring the leadership");
        // The count is a sign of trouble, so it leaves the planned transfers out.
        local.counters.handovers += u64::from(!matches!(reason, Reason::Removal | Reason::Preference));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every rank of a running node, with two positions for a halted voter.
    fn ranks() -> Vec<Rank> {
        let rank = |data, position, host| Rank { keeps_running: true, data, position, host };
        let host = |bits: u8| {
            let [stays, has_fast_log, has_room, has_right_clock] = [8, 4, 2, 1].map(|bit| bits & bit != 0);
            Some(Host { can_write: has_fast_log || has_room, stays, has_fast_log, has_room, has_right_clock })
        };
        let damaged =
            [(Fitness::Halted, 0), (Fitness::Halted, 7), (Fitness::Disputed, 0), (Fitness::Damaged, 0)];
        // First those whose logs cannot grow.
        let rising = [0, 1, 8, 9, 2, 3, 4, 5, 6, 7, 10, 11, 12, 13, 14, 15];
        let working =
            [Fitness::Repairing, Fitness::Fit].map(|data| rising.map(|bits| rank(data, 0, host(bits))));
        damaged
            .map(|(data, position)| rank(data, position, None))
            .into_iter()
            .chain(working.into_iter().flatten())
            .collect()
    }

    #[test]
    fn ranks_rise_with_the_data_before_the_host() {
        assert!(ranks().is_sorted_by(|lower, higher| lower < higher));
    }

    #[test]
    fn no_transfer_invites_its_reverse() {
        use Reason::*;
        let reasons = [Shutdown, Damage, Disk, Backlog, Clock, Removal, Preference];
        for (one, other) in
            ranks().into_iter().flat_map(|one| ranks().into_iter().map(move |other| (one, other)))
        {
            for (there, back) in reasons.into_iter().flat_map(|there| reasons.map(|back| (there, back))) {
                // A group has one preferred leader.
                let is_possible = (there, back) != (Preference, Preference);
                let returns = one.yields_to(other, there) && other.yields_to(one, back);
                assert!(!(is_possible && returns), "{one:?} and {other:?}: {there:?}, then {back:?}");
            }
        }
    }
}
