//! The recent changes of a core's copy of the map, for nodes that are slightly behind, and a digest of the
//! map, which ensures that a change is applied only to the map that it was made for.
//!
//! The digest covers only the decided part of the map. Each core fills in the members and leaders of shards
//! from reports; no change depends on them.
//!
//! Invariant: the digest always matches the current map. Updating it costs time in proportion to the change,
//! not to the map.

use std::collections::VecDeque;

use net::map::{ClusterMap, NodeInfo, SettingChange, ShardInfo, ShardPlan, UserInfo};
use net::peer::{MAP_CHANGES_MAX, MapChange};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::{Change, ChangeError, ChangeKind};
use crate::cluster::level::Level;
use crate::cluster::replicas;
use crate::width::u64_of;

/// Limit on the total size of the remembered changes.
const BYTES_MAX: usize = 1 << 20;
/// Approximate size of a node or shard in an encoded map.
const PART_BYTES: usize = 128;

/// Recent changes of one copy of the map, and its digest.
pub struct Recent {
    digest: u64,
    /// Changes of consecutive epochs, up to the epoch of the map.
    changes: VecDeque<MapChange>,
    bytes: usize,
}

impl Recent {
    /// Starts with a map that was received as a whole.
    pub fn of(map: &ClusterMap) -> Recent {
        Recent { digest: digest(map), changes: VecDeque::new(), bytes: 0 }
    }

    /// The digest of the map.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Applies a change to the map and remembers it. On an error nothing changes.
    pub fn apply(&mut self, map: &mut ClusterMap, change: &Change) -> Result<Touched, ChangeError> {
        let touched = Touched::by(&change.what, map);
        let before = touched.digest(map);
        change.apply(map)?;
        let remembered = MapChange { digest: self.digest, change: change.encode() };
        self.digest = self.digest.wrapping_sub(before).wrapping_add(touched.digest(map));
        self.bytes += remembered.change.len();
        self.changes.push_back(remembered);
        while self.changes.len() > MAP_CHANGES_MAX || self.bytes > BYTES_MAX {
            let oldest = self.changes.pop_front().expect("there are some");
            self.bytes -= oldest.change.len();
        }
        Ok(touched)
    }

    /// Returns the changes since an epoch; `None` if some were dropped, or if sending the whole map is
    /// cheaper.
    pub fn since(&self, epoch: u64, map: &ClusterMap) -> Option<Vec<MapChange>> {
        let lacks = usize::try_from(map.epoch.checked_sub(epoch)?).ok()?;
        let first = self.changes.len().checked_sub(lacks)?;
        let changes: Vec<MapChange> = self.changes.range(first..).cloned().collect();
        let bytes: usize = changes.iter().map(|change| change.change.len()).sum();
        (bytes <= PART_BYTES * (map.nodes.len() + map.shards.len())).then_some(changes)
    }
}

/// Parts of the map that a change may affect, beside the level and the settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// Nodes that exist before or after the change.
    pub nodes: Vec<u64>,
    /// Shards, without duplicates.
    pub shards: Vec<u32>,
    /// A user that exists before or after the change.
    pub user: Option<String>,
}

impl Touched {
    /// Returns the parts that a change will affect if it is applied to `map`.
    fn by(what: &ChangeKind, map: &ClusterMap) -> Touched {
        let shards = |mut shards: Vec<u32>| {
            shards.sort_unstable();
            shards.dedup();
            Touched { shards, ..Touched::default() }
        };
        let counts = |may_change: bool| Touched {
            shards: if may_change { map.shards.iter().map(|shard| shard.id).collect() } else { Vec::new() },
            ..Touched::default()
        };
        match what {
            ChangeKind::RaiseLevel { .. } => counts(replicas::may_grow(map)),
            ChangeKind::Set(SettingChange::Replicas(_)) => counts(true),
            ChangeKind::Found(_) | ChangeKind::Set(_) => Touched::default(),
            ChangeKind::SetUser { name, .. } => Touched { user: Some(name.clone()), ..Touched::default() },
            ChangeKind::PutNode(NodeInfo { id, .. })
            | ChangeKind::SetLeaving { node: id, leaving: false } => {
                Touched { nodes: vec![*id], ..counts(replicas::may_grow(map)) }
            }
            ChangeKind::SetLeaving { node, .. } => {
                Touched { nodes: vec![*node], ..counts(replicas::may_shrink(map)) }
            }
            ChangeKind::RemoveNode { node } => Touched { nodes: vec![*node], ..Touched::default() },
            ChangeKind::Place(places) => shards(places.iter().map(|place| place.shard).collect()),
            ChangeKind::Unpin => {
                let pinned = map.shards.iter().filter(|shard| shard.plan.pinned);
                shards(pinned.map(|shard| shard.id).collect())
            }
            ChangeKind::BeginSplit { shard, .. } => shards(vec![*shard]),
            ChangeKind::EndSplit { shard, .. } => {
                let split = map.shard(*shard).and_then(|info| info.plan.split);
                shards(split.map(|split| split.into).into_iter().chain([*shard]).collect())
            }
        }
    }

    fn digest(&self, map: &ClusterMap) -> u64 {
        let nodes = self.nodes.iter().filter_map(|id| map.node(*id)).map(of_node);
        let shards = self.shards.iter().filter_map(|id| map.shard(*id)).map(of_shard);
        let user = self.user.as_ref().and_then(|name| map.users.get_key_value(name)).map(of_user);
        nodes.chain(shards).chain(user).fold(of_level_and_settings(map), u64::wrapping_add)
    }
}

/// Computes the digest of the decided part of a map: the sum over its nodes, shards and users, independent of their
/// order. Different maps of the same epoch have equal digests only by chance.
pub fn digest(map: &ClusterMap) -> u64 {
    let (nodes, shards) = (map.nodes.iter().map(of_node), map.shards.iter().map(of_shard));
    nodes
        .chain(shards)
        .chain(map.users.iter().map(of_user))
        .fold(of_level_and_settings(map), u64::wrapping_add)
}

fn of_level_and_settings(map: &ClusterMap) -> u64 {
    map.settings
        .entries()
        .map(|(name, entry)| of_user((&name, &entry)))
        .fold(of_level(map.level), u64::wrapping_add)
}

/// Adds nothing for the lowest level: versions without levels compute the same digest.
fn of_level(level: Level) -> u64 {
    let mut mixer = Mixer(3);
    mixer.number(level.0.into());
    if level.is_lowest() { 0 } else { mixer.0 }
}

/// Returns the map without the reported parts (members and leaders of shards).
pub fn decided(map: &ClusterMap) -> ClusterMap {
    let shard = |shard: &ShardInfo| ShardInfo { replicas: Vec::new(), leader: None, ..shard.clone() };
    ClusterMap { shards: map.shards.iter().map(shard).collect(), ..map.clone() }
}

fn of_node(node: &NodeInfo) -> u64 {
    let NodeInfo {
        id,
        binary_addr,
        peer_addr,
        cores,
        resp_addr,
        resp_cluster_addr,
        http_addr,
        zone,
        weight,
        leaving,
        store,
    } = node;
    let mut mixer = Mixer(1);
    mixer.numbers(&[*id, u64::from(*cores), u64::from(*weight), u64::from(*leaving), *store]);
    mixer.text(Some(binary_addr));
    mixer.text(Some(peer_addr));
    for text in [resp_addr, resp_cluster_addr, http_addr, zone] {
        mixer.text(text.as_deref());
    }
    mixer.0
}

fn of_user((name, user): (&String, &UserInfo)) -> u64 {
    let mut mixer = Mixer(4);
    mixer.number(user.created);
    mixer.text(Some(name));
    mixer.text(Some(&user.rules));
    mixer.0
}

fn of_shard(shard: &ShardInfo) -> u64 {
    let ShardInfo { id, slots, replicas: _, leader: _, plan } = shard;
    let ShardPlan { epoch, placed, pinned, founders, copies, split } = plan;
    let pair = |pair: Option<(u64, u64)>| pair.map_or([0, 0, 0], |(one, other)| [1, one, other]);
    let mut mixer = Mixer(2);
    mixer.numbers(&[u64::from(*id), *epoch, u64::from(*pinned), u64::from(*copies)]);
    mixer.numbers(&pair(slots.map(|slots| (slots.first.into(), slots.last.into()))));
    mixer.numbers(&pair(split.map(|split| (split.at.into(), split.into.into()))));
    mixer.numbers(placed);
    mixer.numbers(founders);
    mixer.0
}

/// Hashes numbers into 64 bits. Each input changes about half of the bits.
struct Mixer(u64);

impl Mixer {
    fn number(&mut self, number: u64) {
        self.0 = SplitMix64::seed_from_u64(self.0 ^ number).next_u64();
    }

    /// Adds the numbers and their count, so that what follows cannot be mistaken for another number of the
    /// list.
    fn numbers(&mut self, numbers: &[u64]) {
        self.number(u64_of(numbers.len()));
        numbers.iter().for_each(|number| self.number(*number));
    }

    fn text(&mut self, text: Option<&str>) {
        let Some(text) = text else { return self.number(u64::MAX) };
        self.number(u64_of(text.len()));
        for piece in text.as_bytes().chunks(8) {
            let mut bytes = [0; 8];
            bytes[..piece.len()].copy_from_slice(piece);
            self.number(u64::from_le_bytes(bytes));
        }
    }
}

#[cfg(test)]
mod tests;
