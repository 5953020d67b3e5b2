//! The cluster map as replicated state: the log of the meta shard contains changes to the map, and each
//! applied change creates one epoch.
//!
//! A [`Topology`] is the map and its recent changes, a pure function of the changes applied. The nodes adopt
//! each epoch (`core`), and the controller ([`crate::cluster::controller`]) decides on the next change.
//! Reports from shard leaders (leaders, members) are not part of it: they are collected again after each start.
//!
//! Invariants:
//! - a change applies only to the epoch that it was made for; a change that does not fit has no effect, on
//!   all replicas alike;
//! - shards are numbered without gaps, the meta shard is 0, and each slot belongs to exactly one user shard;
//! - a shard is placed only on nodes of the map, at most once on each.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use net::map::{
    ClusterMap, NodeInfo, ReplicaInfo, SettingChange, ShardInfo, ShardPlan, SlotRange, Split, UserInfo,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use thiserror::Error;

use super::level::{self, Level};
use super::{placement, removed, replicas, settings, tag};
use crate::width::usize_of;

mod recent;
pub mod sound;

pub use recent::{Recent, Touched, decided, digest};

/// Minimum number of changes to keep. Operators can ask for the map of an earlier epoch, and replicas of the
/// meta shard rebuild the map from the changes when they start.
const HISTORY_MIN: usize = 1024;
/// Number of changes to drop at a time. They are applied to the base map, which is then stored again as a
/// whole.
const FORGOTTEN_AT_ONCE: usize = 1024;

/// A change of the cluster map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Epoch that the change creates.
    pub epoch: u64,
    /// The change itself.
    #[serde(serialize_with = "encode_kind", deserialize_with = "decode_kind")]
    pub what: ChangeKind,
}

/// In the log, a [`ChangeKind::Set`] is the change of an entry among the users.
fn encode_kind<S: Serializer>(what: &ChangeKind, serializer: S) -> Result<S::Ok, S::Error> {
    let ChangeKind::Set(change) = what else { return what.serialize(serializer) };
    let (name, user) = change.entry();
    ChangeKind::SetUser { name, user }.serialize(serializer)
}

fn decode_kind<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ChangeKind, D::Error> {
    let what = ChangeKind::deserialize(deserializer)?;
    let ChangeKind::SetUser { name, user } = &what else { return Ok(what) };
    Ok(SettingChange::of_entry(name, user.as_ref()).map_or(what, ChangeKind::Set))
}

/// Desired placement of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The shard.
    pub shard: u32,
    /// Its nodes: first the preferred leader, then its successors in order.
    pub nodes: Vec<u64>,
    /// True if an operator chose this placement.
    pub pinned: bool,
}

/// Kinds of changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// Create the cluster with this map.
    Found(Box<ClusterMap>),
    /// Add a node or update its entry.
    PutNode(NodeInfo),
    /// Mark a node as leaving, so that its replicas move elsewhere, or undo that.
    SetLeaving {
        /// The node.
        node: u64,
        /// True to leave, false to stay.
        leaving: bool,
    },
    /// Remove a node from the map.
    RemoveNode {
        /// The node.
        node: u64,
    },
    /// Place shards on other nodes, or change the order of their nodes.
    Place(Vec<Place>),
    /// Remove the pins of all shards.
    Unpin,
    /// Begin to split a shard.
    BeginSplit {
        /// The shard.
        shard: u32,
        /// The first slot and the id of the child.
        split: Split,
    },
    /// Complete a split: add the child to the map, placed like its parent.
    EndSplit {
        /// The shard.
        shard: u32,
        /// The nodes of the shard. Only entries of earlier releases have them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        nodes: Vec<u64>,
    },
    /// Raise the feature level of the cluster: all its nodes support the new one.
    RaiseLevel {
        /// The new level.
        level: Level,
        /// Only when the cluster reaches level 9: see [`replicas::chosen_earlier`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replicas: Option<u32>,
    },
    /// Create, replace or remove a user.
    SetUser {
        /// The name.
        name: String,
        /// The user; `None` removes it.
        user: Option<UserInfo>,
    },
    /// Change a setting or a record of the cluster. Only a whole [`Change`] can encode it.
    #[serde(skip)]
    Set(SettingChange),
}

/// Reasons why a change does not fit the map.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChangeError {
    /// The map has changed in the meantime.
    #[error("the change is for epoch {wanted}, but the cluster map is at epoch {found}; try again")]
    Epoch {
        /// Epoch that the change would create.
        wanted: u64,
        /// Epoch of the map.
        found: u64,
    },
    /// The node does not exist.
    #[error("the cluster has no node {0}")]
    NoNode(u64),
    /// The shard does not exist.
    #[error("the cluster has no shard {0}")]
    NoShard(u32),
    /// A shard is still placed on the node.
    #[error("node {node} still has a replica of shard {shard}")]
    StillPlaced {
        /// The node.
        node: u64,
        /// The shard.
        shard: u32,
    },
    /// The change is invalid in itself.
    #[error("{0}")]
    Nonsense(&'static str),
}

impl Change {
    /// Encodes the change as the payload of a log entry.
    pub fn encode(&self) -> Bytes {
        let mut payload = vec![tag::MAP_CHANGE];
        serde_json::to_writer(&mut payload, self).expect("plain data can be written");
        payload.into()
    }

    /// Decodes the change in a log entry; `None` for any other payload, and for a change with a kind or a field that
    /// this version does not know.
    ///
    /// A new field of a change or of the map needs `#[serde(default)]`, because old entries lack it, and a new feature
    /// level, because earlier versions do not know it.
    pub fn decode(payload: &[u8]) -> Option<Change> {
        let json: Value = serde_json::from_slice(payload.strip_prefix(&[tag::MAP_CHANGE])?).ok()?;
        let change = Change::deserialize(&json).ok()?;
        // Decoding ignores unknown fields. Without them, this node's map would differ from those of the others.
        has_fields(&serde_json::to_value(&change).ok()?, &json).then_some(change)
    }

    /// The lowest feature level of nodes that can apply the change.
    pub fn level(&self) -> Level {
        match &self.what {
            ChangeKind::RaiseLevel { level, .. } => *level,
            ChangeKind::Found(map) => map.level,
            _ => level::FLOOR,
        }
    }

    /// Applies the change to the map. On an error the map is unchanged.
    pub fn apply(&self, map: &mut ClusterMap) -> Result<(), ChangeError> {
        if self.epoch != map.epoch + 1 {
            return Err(ChangeError::Epoch { wanted: self.epoch, found: map.epoch });
        }
        match &self.what {
            ChangeKind::Found(_) => return nonsense("the cluster already exists"),
            ChangeKind::PutNode(node) => {
                put_node(map, node)?;
                replicas::grow(map);
            }
            ChangeKind::SetLeaving { node, leaving } => {
                node_mut(map, *node)?.leaving = *leaving;
                if *leaving { replicas::shrink(map) } else { replicas::grow(map) }
            }
            ChangeKind::RemoveNode { node } => remove_node(map, *node)?,
            ChangeKind::Place(places) => place(map, places, self.epoch)?,
            ChangeKind::Unpin => map.shards.iter_mut().for_each(|shard| shard.plan.pinned = false),
            ChangeKind::BeginSplit { shard, split } => begin_split(map, *shard, *split, self.epoch)?,
            ChangeKind::EndSplit { shard, .. } => end_split(map, *shard, self.epoch)?,
            ChangeKind::RaiseLevel { level, .. } if *level <= map.level => {
                return nonsense("the cluster has this feature level already");
            }
            ChangeKind::RaiseLevel { level, replicas: chosen } => {
                map.level = *level;
                if chosen.is_some() {
                    replicas::choose(map, *chosen);
                }
                replicas::grow(map);
            }
            ChangeKind::Set(SettingChange::Replicas(count)) => settings::set_replicas(map, *count)?,
            ChangeKind::Set(change) => Arc::make_mut(&mut map.settings).apply(change.clone()),
            ChangeKind::SetUser { name, user } => {
                let users = Arc::make_mut(&mut map.users);
                users.remove(name);
                users.extend(user.clone().map(|user| (name.clone(), user)));
            }
        }
        map.epoch = self.epoch;
        Ok(())
    }
}

/// True if `known` has all fields of `json`. It may have more: earlier versions did not write all fields. A field that
/// is empty in `json` may be missing in `known`: not all fields are written then.
///
/// The types cannot refuse unknown fields themselves: they are also part of messages, where newer versions may add some.
fn has_fields(known: &Value, json: &Value) -> bool {
    match (known, json) {
        (Value::Object(known), Value::Object(json)) => json.iter().all(|(name, value)| {
            known.get(name).map_or_else(|| is_empty(value), |known| has_fields(known, value))
        }),
        (Value::Array(known), Value::Array(json)) => {
            known.len() == json.len() && known.iter().zip(json).all(|(known, json)| has_fields(known, json))
        }
        _ => known == json,
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(value) => value.as_u64() == Some(0),
        Value::String(value) => value.is_empty(),
        Value::Array(value) => value.is_empty(),
        Value::Object(_) => false,
    }
}

fn nonsense<T>(why: &'static str) -> Result<T, ChangeError> {
    Err(ChangeError::Nonsense(why))
}

fn node_mut(map: &mut ClusterMap, id: u64) -> Result<&mut NodeInfo, ChangeError> {
    map.nodes.iter_mut().find(|node| node.id == id).ok_or(ChangeError::NoNode(id))
}

fn shard_mut(map: &mut ClusterMap, id: u32) -> Result<&mut ShardInfo, ChangeError> {
    let position = usize_of(id);
    map.shards.get_mut(position).filter(|shard| shard.id == id).ok_or(ChangeError::NoShard(id))
}

fn put_node(map: &mut ClusterMap, node: &NodeInfo) -> Result<(), ChangeError> {
    if node.id == 0 || node.id > super::replica_id::PLACE_MAX || node.cores == 0 {
        return nonsense("a node needs an id from 1 to 1048575 and at least one core");
    }
    match map.nodes.iter_mut().find(|known| known.id == node.id) {
        Some(known) if known.cores != node.cores && map.level < level::REGROUPING => nonsense(
            "the number of cores of a node cannot change until all nodes are upgraded; give node.cores the number that \
             `ringkv admin map` shows, and empty the new data directory",
        ),
        Some(known) => {
            // Only operators may change this field.
            let leaving = known.leaving;
            *known = NodeInfo { leaving, ..node.clone() };
            for shard in &mut map.shards {
                let own = shard.replicas.iter_mut().filter(|replica| replica.node == node.id);
                own.for_each(|replica| replica.core = placement::core_of(shard.id, node.cores));
            }
            Ok(())
        }
        None => {
            map.nodes.push(NodeInfo { leaving: false, ..node.clone() });
            map.nodes.sort_by_key(|node| node.id);
            Ok(())
        }
    }
}

fn remove_node(map: &mut ClusterMap, id: u64) -> Result<(), ChangeError> {
    node_mut(map, id)?;
    if let Some(shard) = map.shards.iter().find(|shard| shard.plan.placed.contains(&id)) {
        return Err(ChangeError::StillPlaced { node: id, shard: shard.id });
    }
    map.nodes.retain(|node| node.id != id);
    removed::record(map, id);
    // The replica lists are reports, and the leaders have not sent new ones yet.
    map.shards.iter_mut().for_each(|shard| shard.replicas.retain(|replica| replica.node != id));
    Ok(())
}

fn place(map: &mut ClusterMap, places: &[Place], epoch: u64) -> Result<(), ChangeError> {
    for place in places {
        let mut nodes = place.nodes.clone();
        nodes.sort_unstable();
        nodes.dedup();
        if nodes.is_empty() || nodes.len() != place.nodes.len() {
            return nonsense("give at least one node for a shard, and each node only once");
        }
        if let Some(unknown) = nodes.iter().find(|id| map.node(**id).is_none()) {
            return Err(ChangeError::NoNode(*unknown));
        }
        if map.shard(place.shard).is_none() {
            return Err(ChangeError::NoShard(place.shard));
        }
    }
    for place in places {
        let plan = &mut shard_mut(map, place.shard)?.plan;
        *plan = ShardPlan { epoch, placed: place.nodes.clone(), pinned: place.pinned, ..plan.clone() };
    }
    Ok(())
}

fn begin_split(map: &mut ClusterMap, id: u32, split: Split, epoch: u64) -> Result<(), ChangeError> {
    if map.shards.iter().any(|shard| shard.plan.split.is_some()) {
        return nonsense("another shard is being split; wait until that is complete");
    }
    let next = u32::try_from(map.shards.len()).expect("shard ids have 20 bits");
    if split.into != next || u64::from(next) > super::replica_id::PLACE_MAX {
        return nonsense("the new shard must have the next free shard id");
    }
    let shard = shard_mut(map, id)?;
    let Some(slots) = shard.slots else { return nonsense("the meta shard has no slots") };
    if split.at <= slots.first || split.at > slots.last {
        return nonsense("the split slot must be one of the shard's slots, and not the first");
    }
    shard.plan.split = Some(split);
    shard.plan.epoch = epoch;
    Ok(())
}

fn end_split(map: &mut ClusterMap, id: u32, epoch: u64) -> Result<(), ChangeError> {
    let shard = shard_mut(map, id)?;
    let (Some(split), Some(slots)) = (shard.plan.split, shard.slots) else {
        return nonsense("the shard is not being split");
    };
    shard.plan.split = None;
    shard.slots = Some(SlotRange { first: slots.first, last: split.at - 1 });
    shard.plan.epoch = epoch;
    let plan = ShardPlan { founders: Vec::new(), ..shard.plan.clone() };
    let new = ShardInfo {
        id: split.into,
        slots: Some(SlotRange { first: split.at, last: slots.last }),
        replicas: shard.replicas.clone(),
        leader: None,
        plan,
    };
    let replicas = relocated(&new, map);
    map.shards.push(ShardInfo { replicas, ..new });
    Ok(())
}

/// Returns the shard's replicas, each with the core that hosts this shard on its node.
fn relocated(shard: &ShardInfo, map: &ClusterMap) -> Vec<ReplicaInfo> {
    let on = |replica: &ReplicaInfo| {
        let node = map.node(replica.node)?;
        Some(ReplicaInfo { node: node.id, core: placement::core_of(shard.id, node.cores) })
    };
    shard.replicas.iter().filter_map(on).collect()
}

/// The cluster map and the recent changes that led to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    map: Arc<ClusterMap>,
    /// The map before the remembered changes.
    base: Arc<ClusterMap>,
    changes: VecDeque<Change>,
}

/// Effect of an applied change on the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepted {
    /// Epochs whose changes were dropped and are now part of the base map.
    pub forgotten: Vec<u64>,
}

impl Topology {
    /// Restores a topology from its stored parts: the base map, and the changes made since.
    pub fn new(mut base: ClusterMap, changes: VecDeque<Change>) -> Result<Topology, ChangeError> {
        placement::place_founders(&mut base);
        let mut map = base.clone();
        changes.iter().try_for_each(|change| change.apply(&mut map))?;
        Ok(Topology { map: Arc::new(map), base: Arc::new(base), changes })
    }

    /// Creates the topology from a founding change; `None` for any other change.
    pub fn found(change: &Change) -> Option<Topology> {
        let ChangeKind::Found(map) = &change.what else { return None };
        let map = ClusterMap { epoch: change.epoch, ..(**map).clone() };
        Some(Topology::new(map, VecDeque::new()).expect("there are no changes"))
    }

    /// The map.
    pub fn map(&self) -> &Arc<ClusterMap> {
        &self.map
    }

    /// The map before the remembered changes.
    pub fn base(&self) -> &ClusterMap {
        &self.base
    }

    /// The remembered changes, oldest first.
    pub(super) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter()
    }

    /// Returns the map as of an epoch; `None` for a future epoch or one whose changes were dropped.
    pub fn at(&self, epoch: u64) -> Option<ClusterMap> {
        if epoch > self.map.epoch || epoch < self.base.epoch {
            return None;
        }
        let mut map = (*self.base).clone();
        for change in self.changes.iter().take_while(|change| change.epoch <= epoch) {
            change.apply(&mut map).expect("it was applied before");
        }
        Some(map)
    }

    /// Applies a change and adds it to the history.
    pub fn apply(&mut self, change: &Change) -> Result<Accepted, ChangeError> {
        change.apply(Arc::make_mut(&mut self.map))?;
        self.changes.push_back(change.clone());
        let mut forgotten = Vec::new();
        if self.changes.len() >= HISTORY_MIN + FORGOTTEN_AT_ONCE {
            let base = Arc::make_mut(&mut self.base);
            for oldest in self.changes.drain(..FORGOTTEN_AT_ONCE) {
                oldest.apply(base).expect("it was applied before");
                forgotten.push(oldest.epoch);
            }
        }
        Ok(Accepted { forgotten })
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod samples;
#[cfg(test)]
mod tests;
