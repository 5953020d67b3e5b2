//! The cluster map as clients and peers receive it, and its validated routing table.
//!
//! **Invariant**: a [`RoutingTable`] owns a checked map: slot ranges do not overlap, ids are unique, every
//! replica names a node of the map, every leader one of the shard's replicas.

mod settings;

pub use settings::{BackupRecord, SettingChange, Settings};

pub use crate::protocol::{decode_map, encode_map};
use crate::slot::SLOT_COUNT;
use crate::version::Level;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The shard that holds the map itself, and no keys.
pub const META_SHARD: u32 = 0;

/// Nodes, their addresses and cores, and the shards with their slots and replicas; versioned by an epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMap {
    /// Rises by one with each change. A change of leaders alone does not count.
    pub epoch: u64,
    /// All members.
    pub nodes: Vec<NodeInfo>,
    /// All shards, the meta shard among them.
    pub shards: Vec<ShardInfo>,
    /// The feature level as it is replicated and stored. It never falls. See [`ClusterMap::level_in_use`].
    pub level: Level,
    /// The users, by name. A client gets them only if it may list the users.
    pub users: Arc<BTreeMap<String, UserInfo>>,
    /// The settings. A client gets them with the users, and in the answers to operators.
    pub settings: Arc<Settings>,
}

/// One user.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserInfo {
    /// The epoch in which the user was created. It distinguishes the user from a removed one with the same name.
    pub created: u64,
    /// Permissions and password hashes, as Redis ACL rules that are separated by spaces.
    pub rules: String,
}

impl std::fmt::Debug for UserInfo {
    /// Leaves out the rules: password hashes must not appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UserInfo").field("created", &self.created).finish_non_exhaustive()
    }
}

/// One node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The id of the node.
    pub id: u64,
    /// `host:port` for clients of the binary protocol.
    pub binary_addr: String,
    /// `host:port` for other nodes.
    pub peer_addr: String,
    /// Number of cores; core ids are `0..cores`.
    pub cores: u32,
    /// `host:port` of the Redis port that serves the whole cluster; `None`: closed.
    pub resp_addr: Option<String>,
    /// `host:port` of the Redis port that redirects to leaders; `None`: closed.
    pub resp_cluster_addr: Option<String>,
    /// `host:port` of the HTTP port; `None`: closed.
    pub http_addr: Option<String>,
    /// The zone of the node: replicas of a shard are spread over zones. `None`: no zone.
    pub zone: Option<String>,
    /// Share of replicas in relation to the other nodes; 0 counts as 1.
    pub weight: u32,
    /// True if the node must give away all its replicas and then leave.
    pub leaving: bool,
    /// The id of the data directory; 0: unknown.
    pub store: u64,
}

/// One shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardInfo {
    /// The id of the shard; 0 is the meta shard.
    pub id: u32,
    /// The slots of the shard; `None` for the meta shard.
    pub slots: Option<SlotRange>,
    /// The replicas.
    pub replicas: Vec<ReplicaInfo>,
    /// The leading node, as far as the sender of the map knows.
    pub leader: Option<u64>,
    /// The controller's plan for the shard.
    pub plan: ShardPlan,
}

/// The controller's plan for a shard. The shard's leader reports the actual state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPlan {
    /// The epoch of the map in which this plan, or the shard's slots, last changed.
    pub epoch: u64,
    /// The nodes that should hold the replicas: first the preferred leader, then its successors in order.
    pub placed: Vec<u64>,
    /// True if an operator chose the nodes: then only the loss of a node moves the shard.
    pub pinned: bool,
    /// The nodes whose founding replicas were the first members; empty if no replica can begin from an empty
    /// log.
    pub founders: Vec<u64>,
    /// The intended number of replicas.
    pub copies: u32,
    /// The planned split of the shard.
    pub split: Option<Split>,
}

/// The split of a shard: the slots below `at` stay, the rest becomes the child shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The first slot of the child shard.
    pub at: u16,
    /// The id of the child shard.
    pub into: u32,
}

/// A contiguous range of slots, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SlotRange {
    /// First slot.
    pub first: u16,
    /// Last slot.
    pub last: u16,
}

impl From<(u16, u16)> for SlotRange {
    fn from((first, last): (u16, u16)) -> SlotRange {
        SlotRange { first, last }
    }
}

impl SlotRange {
    /// True if the range holds `slot`.
    #[must_use]
    pub fn contains(&self, slot: u16) -> bool {
        (self.first..=self.last).contains(&slot)
    }
}

/// The location of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReplicaInfo {
    /// The node.
    pub node: u64,
    /// The core of that node.
    pub core: u32,
}

/// Reasons why a map cannot be used for routing. Its sender is broken: keep the current map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// Two nodes share an id.
    #[error("node {0} appears twice")]
    DuplicateNode(u64),
    /// Two shards share an id.
    #[error("shard {0} appears twice")]
    DuplicateShard(u32),
    /// A slot range is reversed or leaves the slot space.
    #[error("shard {0} has an invalid slot range")]
    BadRange(u32),
    /// Two shards own a slot.
    #[error("shards {0} and {1} overlap")]
    Overlap(u32, u32),
    /// A replica is on a node the map does not list.
    #[error("shard {shard} refers to the unknown node {node}")]
    UnknownNode {
        /// The shard.
        shard: u32,
        /// The node.
        node: u64,
    },
}

impl ClusterMap {
    /// Returns the feature level that the nodes use: no node uses anything that nodes of this level do not know. A map of an
    /// earlier release is below the floor until the controller has raised it.
    #[inline]
    #[must_use]
    pub fn level_in_use(&self) -> Level {
        self.level.max(crate::version::FLOOR)
    }

    /// Returns the node with this id.
    #[must_use]
    pub fn node(&self, id: u64) -> Option<&NodeInfo> {
        // Maps from servers list the nodes in order.
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok();
        at.map(|position| &self.nodes[position]).or_else(|| self.nodes.iter().find(|node| node.id == id))
    }

    /// Returns the shard with this id.
    #[must_use]
    pub fn shard(&self, id: u32) -> Option<&ShardInfo> {
        // Maps from servers number the shards without gaps.
        let at = usize::try_from(id).ok().and_then(|position| self.shards.get(position));
        at.filter(|shard| shard.id == id).or_else(|| self.shards.iter().find(|shard| shard.id == id))
    }

    /// Checks the map and builds its routing table.
    ///
    /// # Errors
    /// [`MapError`] with the first contradiction found.
    pub fn into_routing(self) -> Result<RoutingTable, MapError> {
        RoutingTable::new(self)
    }
}

impl ShardInfo {
    /// Returns the replica on `node`.
    #[must_use]
    pub fn replica_on(&self, node: u64) -> Option<ReplicaInfo> {
        self.replicas.iter().copied().find(|replica| replica.node == node)
    }
}

/// A checked map with sorted slots, which finds the shard of a slot in O(log shards).
#[derive(Clone, Debug)]
pub struct RoutingTable {
    map: ClusterMap,
    /// (range, index into `map.shards`), by first slot.
    ranges: Vec<(SlotRange, usize)>,
}

impl RoutingTable {
    fn new(mut map: ClusterMap) -> Result<RoutingTable, MapError> {
        let mut nodes = BTreeSet::new();
        if let Some(node) = map.nodes.iter().find(|node| !nodes.insert(node.id)) {
            return Err(MapError::DuplicateNode(node.id));
        }
        let mut shards = BTreeSet::new();
        let mut ranges = Vec::with_capacity(map.shards.len());
        for (position, shard) in map.shards.iter_mut().enumerate() {
            if !shards.insert(shard.id) {
                return Err(MapError::DuplicateShard(shard.id));
            }
            if let Some(replica) = shard.replicas.iter().find(|replica| !nodes.contains(&replica.node)) {
                return Err(MapError::UnknownNode { shard: shard.id, node: replica.node });
            }
            let leader = shard.leader.take();
            lead(shard, leader.filter(|leader| nodes.contains(leader)));
            if let Some(range) = shard.slots {
                if range.first > range.last || range.last >= SLOT_COUNT {
                    return Err(MapError::BadRange(shard.id));
                }
                ranges.push((range, position));
            }
        }
        ranges.sort_by_key(|(range, _)| range.first);
        for pair in ranges.windows(2) {
            if pair[1].0.first <= pair[0].0.last {
                return Err(MapError::Overlap(map.shards[pair[0].1].id, map.shards[pair[1].1].id));
            }
        }
        Ok(RoutingTable { map, ranges })
    }

    /// Returns the map itself.
    #[must_use]
    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// Returns the map's epoch.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.map.epoch
    }

    /// Returns the shard that owns `slot`; `None` if no shard does.
    #[must_use]
    pub fn shard_of_slot(&self, slot: u16) -> Option<&ShardInfo> {
        let after = self.ranges.partition_point(|(range, _)| range.first <= slot);
        let (range, position) = self.ranges.get(after.checked_sub(1)?)?;
        range.contains(slot).then(|| &self.map.shards[*position])
    }

    /// Sets the leader of a shard; ignored unless it is a node of the map. Returns true if the known leader
    /// changed.
    pub fn set_leader(&mut self, shard: u32, leader: Option<u64>) -> bool {
        if leader.is_some_and(|node| self.map.node(node).is_none()) {
            return false;
        }
        let Some(info) = self.map.shards.iter_mut().find(|info| info.id == shard) else { return false };
        let changed = info.leader != leader;
        lead(info, leader);
        changed
    }
}

/// Makes a node of the map the leader of a shard. If the map lists no replica on that node, the replica is
/// newer than the map: leaders change without a new epoch. The replica is then added with core 0; any core
/// will do, because it forwards requests.
fn lead(shard: &mut ShardInfo, leader: Option<u64>) {
    if let Some(node) = leader
        && shard.replica_on(node).is_none()
    {
        shard.replicas.push(ReplicaInfo { node, core: 0 });
    }
    shard.leader = leader;
}

#[cfg(test)]
mod tests;
