//! The calls of earlier releases that change one replica, as moves of its shard.

use crate::client::ClientError;
use crate::protocol::{ClusterAccount, ClusterOp, Refusal};

/// Returns the move that gives `node` a replica. The preferred leader stays the same.
pub(crate) fn add_replica(account: &ClusterAccount, shard: u32, node: u64) -> Result<ClusterOp, ClientError> {
    let mut nodes = placed(account, shard)?;
    if nodes.contains(&node) {
        return conflict(format!("node {node} already has a replica of shard {shard}"));
    }
    nodes.push(node);
    Ok(ClusterOp::Move { shard, nodes, dry_run: false })
}

/// Returns the move that removes the replica of `node`.
pub(crate) fn remove_replica(
    account: &ClusterAccount,
    shard: u32,
    node: u64,
) -> Result<ClusterOp, ClientError> {
    let mut nodes = placed(account, shard)?;
    if !nodes.contains(&node) {
        return conflict(format!("node {node} has no replica of shard {shard}"));
    }
    nodes.retain(|other| *other != node);
    if nodes.is_empty() {
        return conflict(format!("node {node} has the only replica of shard {shard}"));
    }
    let op = ClusterOp::Move { shard, nodes, dry_run: false };
    let needs_consent = account.map.as_ref().is_some_and(|map| map.level >= feature_level::GROWING_REPLICAS);
    Ok(if needs_consent { op.confirmed() } else { op })
}

/// Returns the nodes where the shard belongs. Its present members would not do: they lack the changes that have
/// only begun.
fn placed(account: &ClusterAccount, shard: u32) -> Result<Vec<u64>, ClientError> {
    let map = account.map.as_ref().ok_or(ClientError::UnexpectedAnswer)?;
    let placed = &map.shard(shard).ok_or(ClientError::NoSuchShard)?.plan.placed;
    if placed.is_empty() {
        return conflict(format!("the cluster does not say where shard {shard} belongs; upgrade its nodes"));
    }
    Ok(placed.clone())
}

fn conflict<T>(why: String) -> Result<T, ClientError> {
    Err(ClientError::Refused(Refusal::Conflict { why }))
}
