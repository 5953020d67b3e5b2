//! Operator requests to the leader of a shard: transfer its leadership, take a snapshot, compact the log, or
//! describe the group.

use net::protocol::{AdminAccepted, AdminOp, Answer, Refusal};
use raft::{NodeId, TransferError};

use crate::cluster::replica_id;
use crate::core::Busy;
use crate::core::cluster::control::conflict;
use crate::core::local::Local;
use crate::core::overload::condition::Conditions;
use crate::core::replica::Replica;
use crate::core::storage::history::Policy;
use crate::core::storage::{compaction, snapshots};

/// Starts the requested operation, or refuses it with a reason.
pub(crate) fn administer(
    shard: u32,
    op: AdminOp,
    conditions: &Conditions<'_>,
    policy: Policy<'_>,
    local: &mut Local<'_>,
) -> Result<Answer, Refusal> {
    let epoch = conditions.facts.map.epoch;
    let replica = local.shards.replica(shard);
    if !replica.raft.is_leader() {
        return Err(replica.not_leader(epoch));
    }
    // A transfer depends on which members are active. A group that hibernated must find that out first.
    if matches!(op, AdminOp::TransferLeader { .. }) && replica.raft.is_waking() {
        local.shards.wake(shard, local.now);
        return Err(Busy::Transfer.refusal());
    }
    local.shards.activate(shard, local.now);
    let best = conditions.best(local.shards.replica(shard), |_| true);
    let replica = local.shards.replica_mut(shard);
    let accepted = match op {
        AdminOp::TransferLeader { node } => transfer(replica, node, best)?,
        AdminOp::TakeSnapshot => {
            let index = snapshots::take_snapshot(replica, local.now, local.effects);
            AdminAccepted { index: Some(index.0), node: None }
        }
        AdminOp::Compact => {
            compaction::propose(replica, 1, policy);
            compaction::query_durable(replica, true, local.now, local.effects);
            // All replicas will drop the log up to this index.
            AdminAccepted { index: Some(replica.retention.target().0), node: None }
        }
        AdminOp::Describe => return Ok(Answer::Shard(replica.describe())),
    };
    Ok(Answer::AdminAccepted(accepted))
}

fn transfer(
    replica: &mut Replica,
    node: Option<u64>,
    best: Option<NodeId>,
) -> Result<AdminAccepted, Refusal> {
    let to = match node {
        Some(node) => {
            let on_node = |id: &&NodeId| replica_id::node_of(id.0) == node;
            replica.members.conf.voters.iter().find(on_node).copied()
        }
        None => best,
    };
    let Some(to) = to else {
        return conflict(match node {
            Some(node) => format!("node {node} has no voting replica of the shard"),
            None => "no other voter is able to lead the shard; check the other nodes".to_owned(),
        });
    };
    let node = replica_id::node_of(to.0);
    if replica.raft.peers().any(|peer| peer.node == to && !peer.active) {
        return conflict(format!("no contact with node {node}; start the node first, or choose another one"));
    }
    match replica.raft.transfer_leader(to) {
        Ok(()) | Err(TransferError::AlreadyLeader) => Ok(AdminAccepted { index: None, node: Some(node) }),
        Err(TransferError::InProgress { .. }) => Err(Busy::Transfer.refusal()),
        Err(error) => conflict(error.to_string()),
    }
}
