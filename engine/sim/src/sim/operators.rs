//! Simulated operators: nodes that join, leave and come back, and shards that are placed manually or split.
//!
//! A node that is not a founder does the same as `ringkv serve --join`: it asks the leader of the meta shard
//! repeatedly to add it, and starts with the map of a node whose map contains it.

use std::sync::Arc;

use net::map::{ClusterMap, META_SHARD, NodeInfo};
use net::protocol::{ClusterOp, Op, Request};
use net::types::RequestId;

use super::chaos::{ADMIN, Chaos};
use super::oracle::Verdict;
use super::plan::MS;
use super::trace::note;
use super::world::{Happening, Place, World};
use crate::core::ApplyBatch;
use crate::data_dir::identity::Stage;

/// Time between two join requests of a node.
const JOIN_PAUSE: u64 = 500 * MS;
/// Limit on the number of splits in a run.
const SPLITS_MAX: u32 = 3;
/// Limit on the time that a replica takes to copy its state machine in a split.
const SPLIT_TIME_MAX: u64 = 800 * MS;

impl World {
    /// True if a node belongs to the initial cluster.
    pub(super) fn is_founder(&self, node: usize) -> bool {
        self.nodes[node].id <= self.setup.plan.nodes
    }

    /// Schedules the joins of the other nodes.
    pub(super) fn plan_joins(&mut self) {
        for node in 0..self.nodes.len() {
            if !self.is_founder(node) {
                let at = self.streams.members.below(self.setup.plan.length / 2);
                self.after(at, Happening::Chaos(Chaos::Join(node)));
            }
        }
    }

    /// Lets a node ask to join until it is added.
    pub(super) fn join(&mut self, node: usize) -> Verdict {
        if self.nodes[node].has_joined {
            return Ok(());
        }
        let Some(map) = self.map_with(self.nodes[node].id) else {
            let (id, cores) = (self.nodes[node].id, self.setup.plan.cores);
            let info = NodeInfo { id, cores, weight: 1, ..NodeInfo::default() };
            self.operate(ClusterOp::Join { node: info });
            self.after(JOIN_PAUSE, Happening::Chaos(Chaos::Join(node)));
            return Ok(());
        };
        note!(self.now, self.nodes[node].id, 0, "joins");
        self.counts.joined += 1;
        let joining = &mut self.nodes[node];
        joining.has_joined = true;
        joining.directory.stage = Stage::Running;
        joining.map = Some(map);
        self.start_node(node)
    }

    /// Returns the newest map of a running node that contains the given node.
    pub(super) fn map_with(&self, id: u64) -> Option<Arc<ClusterMap>> {
        let maps = self.nodes.iter().filter(|node| node.up).filter_map(|node| node.map.clone());
        maps.filter(|map| map.node(id).is_some()).max_by_key(|map| map.epoch)
    }

    /// Sends a random operator request.
    pub(super) fn operate_somehow(&mut self) {
        let rng = &mut self.streams.members;
        let nodes = self.nodes.len();
        let node = self.nodes[rng.index(nodes)].id;
        let shards = self.oracle.shards();
        let op = match rng.below(5) {
            0 => ClusterOp::Leave { node, stay: false, dry_run: false },
            1 => ClusterOp::Leave { node, stay: true, dry_run: false },
            2 => {
                let shard = rng.below_u32(shards);
                let mut ids: Vec<u64> = self.nodes.iter().map(|node| node.id).collect();
                // Three random nodes in random order; some may not be in the cluster.
                while ids.len() > 3 {
                    ids.remove(rng.index(ids.len()));
                }
                let turn = rng.index(ids.len());
                ids.rotate_left(turn);
                ClusterOp::Move { shard, nodes: ids, dry_run: false }
            }
            3 if shards <= self.setup.plan.shards + SPLITS_MAX => {
                let shard = 1 + rng.below_u32(shards - 1);
                ClusterOp::Split { shard, at: None, dry_run: false }
            }
            _ => ClusterOp::Rebalance { dry_run: false },
        };
        self.operate(op);
    }

    /// Adds a random node to the placement of a random shard, or removes it from there.
    pub(super) fn change_members(&mut self) {
        let shard = self.streams.members.below_u32(self.oracle.shards());
        let node = self.some_node_id();
        let Some(info) = self.newest_map().shard(shard) else { return };
        let mut nodes = info.plan.placed.clone();
        match nodes.iter().position(|placed| *placed == node) {
            Some(place) => drop(nodes.remove(place)),
            None => nodes.insert(self.streams.members.index(nodes.len() + 1), node),
        }
        if nodes.is_empty() || !self.may_place(shard, &nodes) {
            return;
        }
        self.counts.member_changes += 1;
        self.operate(ClusterOp::Move { shard, nodes, dry_run: false });
    }

    /// Splits a random shard.
    pub(super) fn split_some_shard(&mut self) {
        let shards = self.oracle.shards();
        if shards <= self.setup.plan.shards + SPLITS_MAX {
            let shard = 1 + self.streams.splits.below_u32(shards - 1);
            self.operate(ClusterOp::Split { shard, at: None, dry_run: false });
        }
    }

    /// Returns the additional time that these batches take. A split copies a state machine, which may take long. Meanwhile the
    /// leadership may pass to a replica that has the split in its log, but has not applied it.
    pub(super) fn disturb_split(&mut self, place: Place, batches: &[ApplyBatch]) -> u64 {
        let Some(shard) = batches.iter().find(|batch| batch.is_split()).map(|batch| batch.replica.shard)
        else {
            return 0;
        };
        if self.healed {
            return 0;
        }
        if self.leader_of(shard) == Some(place.node) && self.streams.splits.coin() {
            let delay = self.streams.splits.below(20 * MS);
            self.after(delay, Happening::Chaos(Chaos::TransferOf(shard)));
        }
        self.streams.splits.below(SPLIT_TIME_MAX)
    }

    /// Sends an operator request to the leader of the meta shard.
    pub(super) fn operate(&mut self, mut op: ClusterOp) {
        let Some(node) = self.leader_of(META_SHARD).filter(|node| self.nodes[*node].up) else { return };
        note!(self.now, self.nodes[node].id, 0, "operator");
        if let ClusterOp::Move { shard, nodes, .. } = &op {
            self.wanted.insert(*shard, nodes.clone());
            op = op.confirmed();
        }
        let op = Op::Cluster(op);
        let request = Request { id: RequestId(u64::MAX), shard: META_SHARD, epoch: 1, namespace: 0, op };
        self.push_request(node, ADMIN, request);
    }

    /// Returns the newest map of the running nodes.
    pub(super) fn newest_map(&self) -> &ClusterMap {
        let maps = self.nodes.iter().filter(|node| node.up).filter_map(|node| node.map.as_deref());
        maps.max_by_key(|map| map.epoch).unwrap_or(&self.setup.map)
    }

    /// Returns a difference between the cluster and its map, if any.
    pub(super) fn misplaced(&self) -> Option<String> {
        let newest = self.newest_map();
        let behind = self.nodes.iter().find(|node| {
            let known = node.map.as_deref().map_or(1, |map| map.epoch);
            node.up && newest.node(node.id).is_some() && known < newest.epoch
        });
        if let Some(node) = behind {
            return Some(format!("node {} does not have the cluster map of epoch {}", node.id, newest.epoch));
        }
        if let Some(shard) = newest.shards.iter().find(|shard| shard.plan.split.is_some()) {
            return Some(format!("shard {} has not been split yet", shard.id));
        }
        newest.shards.iter().find_map(|shard| {
            let mut placed = shard.plan.placed.clone();
            placed.sort_unstable();
            let voters = crate::cluster::placement::voter_nodes(&self.conf_state(shard.id)?);
            (placed != voters)
                .then(|| format!("shard {} is placed on {placed:?} and has voters on {voters:?}", shard.id))
        })
    }
}
