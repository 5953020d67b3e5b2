//! Returning leaderships to the preferred nodes: when the preferred leader of a shard is healthy again and
//! has caught up, the current one hands over (thesis §3.10). So a restarted node takes its share of the work.

use raft::Nanos;

use super::leaders::Reason;
use crate::cluster::replica_id::node_of;
use crate::core::cluster::peers::Peers;
use crate::core::local::Local;
use crate::core::overload::condition::Conditions;
use crate::core::replica::Replica;
use crate::core::replica::members::BEHIND_MAX;
use crate::core::storage::snapshots::Sending;

/// Ticks between two checks, and so between two transfers by one core: each pauses the writes of its shard
/// for about one round trip.
const CHECK_TICKS: u32 = 10;
/// Number of consecutive checks that must find the preferred leader healthy.
const HEALTHY_CHECKS: u32 = 6;
/// Silence after which a node no longer keeps a leadership at its history. A reboot takes less time.
const RETURNS_WITHIN: Nanos = Nanos::from_millis(600_000);

impl Conditions<'_> {
    /// Hands at most one leadership back to its preferred node.
    pub(crate) fn balance(&self, has_bad_disk: bool, sending: &Sending, local: &mut Local<'_>) {
        if !self.clocks.every(CHECK_TICKS) {
            return;
        }
        let mut handed_over = self.shutdown.is_some() || has_bad_disk;
        let is_due = |replica: &Replica| {
            hibernates_misplaced(replica, self) && !is_history_awaited(replica, self.facts.peers, local.now)
        };
        for shard in local.shards.matching(is_due) {
            local.shards.wake(shard, local.now);
        }
        for shard in local.shards.awake() {
            let replica = local.shards.replica(shard);
            let Some(preferred) = self.preferred(replica) else { continue };
            let is_healthy = replica.health().is_healthy(preferred, BEHIND_MAX)
                && self.may_follow(preferred, replica, Reason::Preference)
                && !replica.pacing.outpaces(&replica.apply.backlog, preferred)
                // The preferred node may lack the history, and would begin the transfer of a snapshot again.
                && !is_history_awaited(replica, self.facts.peers, local.now)
                && !sending.is_awaited(replica.id, local.now);
            let checks = local.shards.healthy_checks(shard);
            *checks = if is_healthy { *checks + 1 } else { 0 };
            if *checks < HEALTHY_CHECKS || handed_over {
                continue;
            }
            *checks = 0;
            handed_over = self.hand_over(shard, Reason::Preference, local);
        }
    }
}

/// True if a leader has a history for a member that is catching up, or that may return soon.
fn is_history_awaited(leader: &Replica, peers: &Peers, now: Nanos) -> bool {
    let mut behind = leader.raft.peers().filter(|peer| peer.match_index < leader.retention.compacted);
    leader.log().has_history()
        && behind.any(|peer| {
            let heard = peers.heard_at(node_of(peer.node.0), leader.id.shard);
            heard.is_some_and(|(at, _)| now.since(at) < RETURNS_WITHIN)
        })
}

/// True if a group hibernates under this node because its preferred leader was unfit, and that is fit again.
fn hibernates_misplaced(replica: &Replica, conditions: &Conditions<'_>) -> bool {
    let may_follow = |id| id != replica.raft.id() && conditions.may_follow(id, replica, Reason::Preference);
    !replica.is_awake && replica.raft.is_leader() && conditions.preferred(replica).is_some_and(may_follow)
}
