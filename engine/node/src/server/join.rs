//! Determines a node's role before anything is opened (founder, replacement, or joining an existing cluster),
//! and the cluster map that it starts with.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use net::map::ClusterMap;

use super::{ServeError, start_failed};
use crate::cluster::placement;
use crate::cluster::timeline::Timeline;
use crate::config::Config;
use crate::data_dir::founding::Decision;
use crate::data_dir::identity::{DataDir, Stage};
use crate::driver::{self, Listeners, NodeState};

/// Decides the role of a new data directory, and returns the map that the node starts with. `join` are the
/// binary addresses of a cluster to join; empty for a node that founds its cluster or already belongs to it.
pub(super) fn enter(
    config: &Arc<Config>,
    data: &DataDir,
    listeners: &Listeners,
    state: &NodeState,
    join: Vec<String>,
) -> Result<ClusterMap, ServeError> {
    let map = find_map(config, data, listeners, join)?;
    driver::copies::begin_run(config, data, &map, listeners, state)
        .map_err(|error| start_failed("the node", &error))?;
    Ok(map)
}

fn find_map(
    config: &Arc<Config>,
    data: &DataDir,
    listeners: &Listeners,
    join: Vec<String>,
) -> Result<ClusterMap, ServeError> {
    let node = config.node.id;
    let (known, is_lost) = match data.map() {
        // A damaged map can be fetched again from the nodes that the operator names.
        Err(error) if !join.is_empty() => {
            tracing::warn!(%error, "the saved cluster map cannot be used; requesting it from the cluster");
            (None, true)
        }
        known => (known?, false),
    };
    let is_new = data.stage() == Stage::New;
    let is_in = known.as_ref().is_some_and(|map| map.node(node).is_some());
    let alone = || ServeError::Alone { path: config.node.data_dir.clone() };
    match known {
        Some(map) if is_in => {
            if is_new {
                settle_joined(config, data, &map)?;
            } else if !join.is_empty() && map.nodes.len() == 1 {
                if !data.has_joined() {
                    return Err(alone());
                }
                tracing::warn!(
                    node,
                    "ignoring --join: this node is the only one of its cluster, and serves that cluster's data; to join \
                     another cluster, use an empty node.data_dir"
                );
            } else if !join.is_empty() {
                tracing::info!(node, "this node is already in the cluster, so it ignores --join");
            }
            Ok(map)
        }
        Some(_) if join.is_empty() => Err(ServeError::Left { node }),
        None if join.is_empty() => {
            if is_new {
                found(config, data, listeners)?;
            }
            Ok(placement::cluster_map(config))
        }
        None if !is_new && !is_lost && config.cluster.nodes.len() == 1 => Err(alone()),
        _ => join_cluster(config, data, listeners, join),
    }
}

fn join_cluster(
    config: &Arc<Config>,
    data: &DataDir,
    listeners: &Listeners,
    join: Vec<String>,
) -> Result<ClusterMap, ServeError> {
    let own = placement::own_entry(config, data.dir_status().store.0);
    let node = own.id;
    listeners.progress.set(format!("joining the cluster through {}", join.join(", ")));
    let held = (data.stage() != Stage::New).then(|| data.dir_status().timeline);
    let (map, timeline) = driver::join::run(config.clone(), own, held, join)
        .map_err(|error| start_failed("an executor", &error))?
        .map_err(|why| ServeError::NotAdded { node, why })?;
    if data.stage() == Stage::New {
        data.enter_timeline(timeline)?;
    }
    // After a crash from here on, the node finds the map and continues with it.
    data.save_map(&map)?;
    if data.stage() == Stage::New {
        settle_joined(config, data, &map)?;
    }
    tracing::info!(node, epoch = map.epoch, nodes = map.nodes.len(), "the cluster has added this node");
    if map.shards.iter().any(|shard| placement::copies(&shard.plan) == 1) {
        tracing::warn!(
            "shards of this cluster have one replica, so the loss of any disk loses data; when it has three nodes, run \
             `ringkv admin replicas 3`"
        );
    }
    Ok(map)
}

/// Records that the node has joined, and whether the cluster knew it with another data directory.
fn settle_joined(config: &Config, data: &DataDir, map: &ClusterMap) -> Result<(), ServeError> {
    let node = config.node.id;
    let lost = map.shards.iter().any(|shard| placement::is_placed(shard, node));
    if lost {
        tracing::warn!(node, data_dir = %config.node.data_dir.display(),
            "the cluster already has replicas on this node: this data directory replaces a lost one, and its replicas \
             get their data from the other nodes");
    }
    data.settle_joined(lost)?;
    Ok(())
}

/// Determines the node's role in the configured cluster before the first start of a data directory.
fn found(config: &Arc<Config>, data: &DataDir, listeners: &Listeners) -> Result<(), ServeError> {
    let replicas = config.cluster.replicas;
    if replicas > 1 && config.cluster.nodes.len() == 1 {
        return Err(ServeError::TooFewNodes { replicas });
    }
    let copy = |all: &[TcpListener]| {
        let copies = all.iter().map(TcpListener::try_clone).collect::<io::Result<Vec<_>>>();
        copies.map_err(|error| start_failed("a listener", &error))
    };
    let (binary, peer) = (copy(&listeners.binary)?, copy(&listeners.peer)?);
    let listeners = Listeners { binary, peer, progress: listeners.progress.clone() };
    let decision = driver::founding::run_on(config.clone(), data.dir_status(), listeners)
        .map_err(|error| start_failed("an executor", &error))?;
    let (stage, founders, timeline) = match decision {
        Decision::Founder { founders } => {
            tracing::info!(node = config.node.id, nodes = ?founders.keys(), "creating the cluster with these nodes");
            (Stage::Founding, founders, Timeline::FIRST)
        }
        Decision::Replacement { founders, timeline } => {
            tracing::warn!(node = config.node.id, data_dir = %config.node.data_dir.display(),
                "the cluster knows this node with another data directory: this data directory replaces the lost one, \
                 and its replicas get their data from the other nodes");
            (Stage::Replacing, founders, timeline)
        }
        Decision::Wait { .. } => unreachable!("asked until it is decided"),
    };
    data.enter_timeline(timeline)?;
    data.settle(stage, &founders)?;
    Ok(())
}
