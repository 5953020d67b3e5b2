//! Determines a node's role before anything is opened (founder, replacement, or joining an existing cluster),
//! and the cluster map that it starts with.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use net::map::ClusterMap;

use super::{ServeError, start_failed};
use crate::cluster::level::{FLOOR, Level, REGROUPING};
use crate::cluster::placement;
use crate::cluster::timeline::Timeline;
use crate::config::{Config, ConfigError};
use crate::data_dir::founding::Decision;
use crate::data_dir::identity::{DataDir, Stage};
use crate::data_dir::permission;
use crate::driver::founding::Outcome;
use crate::driver::join::Through;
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
    let (dir, was_new) = (&config.node.data_dir, data.stage() == Stage::New);
    let map = find_map(config, data, listeners, join)?;
    if map.level < FLOOR && (!was_new || data.stage() == Stage::Replacing) {
        check_versions(config, data, &map)?;
        if !was_new {
            data.note_floor()?;
        }
    }
    // The node with the permission calls the other founders. It is busy by now, and would let their calls wait.
    let follows = was_new && data.stage() == Stage::Founding && permission::read(dir).is_none();
    permission::remove(dir).map_err(|error| start_failed("the node", &error))?;
    driver::copies::begin_run(config, data, &map, listeners, state)
        .map_err(|error| start_failed("the node", &error))?;
    if !follows {
        driver::copies::hold_roll_call(config, data, &map, listeners, state)
            .map_err(|error| start_failed("the node", &error))?;
    }
    Ok(map)
}

/// Refuses to start while another node runs a release that could not apply the entries of this one. The directory stays open to
/// that release.
fn check_versions(config: &Arc<Config>, data: &DataDir, map: &ClusterMap) -> Result<(), ServeError> {
    let own = placement::own_entry(config, data.dir_status().store.0);
    let found = driver::join::incompatible(config.clone(), own, map);
    match found.map_err(|error| start_failed("an executor", &error))? {
        Some(why) => Err(ServeError::Earlier(why)),
        None => Ok(()),
    }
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
        None if join.is_empty() && is_new => find_cluster(config, data, listeners),
        None if join.is_empty() => Ok(placement::first_map(config, data.history().first_level)),
        None if !is_new && !is_lost && config.cluster.nodes.len() == 1 => Err(alone()),
        _ => join_cluster(config, data, listeners, Through::Given(join)),
    }
}

fn join_cluster(
    config: &Arc<Config>,
    data: &DataDir,
    listeners: &Listeners,
    through: Through,
) -> Result<ClusterMap, ServeError> {
    let own = placement::own_entry(config, data.dir_status().store.0);
    let node = own.id;
    let (Through::Given(join) | Through::Claim(join)) = &through;
    listeners.progress.set(format!("joining the cluster through {}", join.join(", ")));
    let held = (data.stage() != Stage::New).then(|| data.dir_status().timeline);
    let (map, timeline) = driver::join::run(config.clone(), own, held, through, copy(&listeners.peer)?)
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

fn copy(listeners: &[TcpListener]) -> Result<Vec<TcpListener>, ServeError> {
    let copies = listeners.iter().map(TcpListener::try_clone).collect::<io::Result<Vec<_>>>();
    copies.map_err(|error| start_failed("a listener", &error))
}

/// Waits until a new data directory founds a cluster, or has found its own. Returns the map to start with.
fn find_cluster(
    config: &Arc<Config>,
    data: &DataDir,
    listeners: &Listeners,
) -> Result<ClusterMap, ServeError> {
    let (peer, progress) = (copy(&listeners.peer)?, listeners.progress.clone());
    let outcome = driver::founding::run(config.clone(), data.dir_status(), peer, progress);
    let (decision, level) = match outcome.map_err(|error| start_failed("an executor", &error))? {
        Outcome::Decided(decision, level) => (decision, level),
        Outcome::Claimed(endpoints) => {
            // The cluster exists, even if it is down at the next start.
            permission::remove(&config.node.data_dir).map_err(|error| start_failed("the node", &error))?;
            return join_cluster(config, data, listeners, Through::Claim(endpoints));
        }
    };
    let (stage, founders, timeline) = match decision {
        Decision::Founder { founders } if founders.len() == 1 && config.cluster.replicas > 1 => {
            return Err(ServeError::TooFewNodes { replicas: config.cluster.replicas });
        }
        Decision::Founder { founders }
            if founders.len() > 1 && level < REGROUPING && !config.lists_own_cores() =>
        {
            let why = format!(
                "the cluster would begin at feature level {level}, where a node cannot tell the others its cores; give node.cores a \
                 number, and write it as `cores` into the node's entry in [[cluster.nodes]] on all nodes"
            );
            return Err(ConfigError::Invalid { key: "node.cores", why }.into());
        }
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
    // A replacement learns the level from the cluster's map.
    let level = if stage == Stage::Founding { level } else { Level(0) };
    data.settle(stage, &founders, level)?;
    Ok(placement::first_map(config, level))
}
