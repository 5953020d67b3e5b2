//! Shards that are larger than the setting `split-bytes`.
//!
//! ```text
//!   leader's core   the engine's figure is above the limit ─▶ the driver runs a survey ─▶ status of the core
//!   first core      its own status and those of its siblings ─▶ request to the controller, repeated
//! ```
//!
//! A request is the shard's report, in a message whose `term` is the slot at which to split. In all other reports it is 0.

use std::collections::BTreeMap;

use net::map::{ClusterMap, META_SHARD};
use net::peer::{GroupBody, GroupMessage};
use raft::Nanos;
use raft::mutation::Mutation;
use serde::Serialize;

use super::ClusterState;
use crate::cluster::controller::splits::REQUEST_PAUSE;
use crate::cluster::settings::{SPLIT_BYTES, SPLIT_INTERVAL};
use crate::core::local::Local;
use crate::core::replica::Replica;
use crate::core::shards::Shards;
use crate::core::{Core, Engine, ReplicaId};
use crate::machine::survey::{ShardSize, Survey};

/// The surveys of the shards that this core leads.
#[derive(Default)]
pub(crate) struct Sizes {
    surveyed: BTreeMap<u32, Surveyed>,
    requests_at: Nanos,
}

struct Surveyed {
    replica: ReplicaId,
    /// `None` if the data could not be read.
    size: Option<ShardSize>,
    at: Nanos,
    /// True if the survey before this one was above the limit too. One alone may have met a short peak.
    is_repeated: bool,
}

/// A shard above the limit, in the status of its leader's node.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Oversized {
    shard: u32,
    bytes: u64,
    middle_slot: u16,
    split_at: Option<u16>,
    #[serde(skip)]
    size: ShardSize,
}

impl Sizes {
    /// Returns the shards that this core leads, and has found too large.
    pub fn oversized(&self, map: &ClusterMap, shards: &Shards) -> Vec<Oversized> {
        let oversized = |surveyed: &Surveyed| {
            let (replica, size) = (shards.current(surveyed.replica)?, surveyed.size?);
            let ShardSize { slots, bytes, middle_slot, split_at } = size;
            let is_valid = replica.raft.is_leader()
                && replica.slots == Some(slots)
                && (surveyed.is_repeated || split_at.is_none());
            let shard = replica.id.shard;
            (is_valid && bytes > SPLIT_BYTES.get(map)?).then_some(Oversized {
                shard,
                bytes,
                middle_slot,
                split_at,
                size,
            })
        };
        self.surveyed.values().filter_map(oversized).collect()
    }

    /// Returns the replica that needs a survey most. Forgets the shards that seem small enough by now.
    fn next<'a>(
        &mut self,
        map: &ClusterMap,
        shards: &'a Shards,
        estimate: impl Fn(u32) -> u64,
        now: Nanos,
    ) -> Option<&'a Replica> {
        let (Some(limit), Some(interval)) = (SPLIT_BYTES.get(map), SPLIT_INTERVAL.get(map)) else {
            self.surveyed.clear();
            return None;
        };
        let is_large = |replica: &Replica| {
            let shard = replica.id.shard;
            // Until the trim, the figure of each half is that of the whole.
            let is_trimmed = !replica.splits.is_untrimmed || Mutation::SplitUntrimmed.is_active();
            let may_split = map.shard(shard).is_some_and(|info| info.slots.is_some() && !info.plan.pinned);
            replica.raft.is_leader() && may_split && is_trimmed && estimate(shard) > limit
        };
        self.surveyed.retain(|_, surveyed| {
            let fits = |replica: &Replica| surveyed.size.is_none_or(|size| replica.slots == Some(size.slots));
            shards.current(surveyed.replica).is_some_and(|replica| is_large(replica) && fits(replica))
        });
        // A request needs a second survey. Other results may last for ever, so they are checked less often.
        let due_at = |replica: &Replica| {
            self.surveyed.get(&replica.id.shard).map_or(Nanos::ZERO, |surveyed| {
                let requests =
                    surveyed.size.is_some_and(|size| size.bytes > limit && size.split_at.is_some());
                surveyed.at.saturating_add(Nanos(if requests {
                    interval / 2
                } else {
                    interval.saturating_mul(3)
                }))
            })
        };
        let due = shards.hosted().filter(|replica| is_large(replica) && due_at(replica) <= now);
        due.min_by_key(|replica| due_at(replica))
    }

    /// Asks the controller to split the node's large shards. A split needs space, so it does not ask while a disk is full.
    pub(crate) fn request_splits(
        &mut self,
        is_some_disk_full: bool,
        cluster: &mut ClusterState,
        local: &mut Local<'_>,
    ) {
        if local.config.core != 0 || local.now < self.requests_at || is_some_disk_full {
            return;
        }
        self.requests_at = local.now.saturating_add(REQUEST_PAUSE);
        let (from, Some(to)) = (local.config.node, local.shards.leader(META_SHARD)) else { return };
        let own = self.oversized(&cluster.map, local.shards);
        for Oversized { shard, split_at, size, .. } in own.into_iter().chain(cluster.siblings.oversized()) {
            let report = cluster
                .shard_reports
                .get(shard)
                .filter(|it| it.leader == from && it.slots == Some(size.slots));
            let (Some(report), Some(at)) = (report, split_at) else { continue };
            if to == from {
                cluster.control.on_split_request(&cluster.map, report, at.into(), local.now);
            } else {
                let (body, term) = (GroupBody::Reports(vec![report.clone()]), at.into());
                cluster
                    .peers
                    .push(to, GroupMessage { group: META_SHARD, from, to, term, body, time_ms: None });
            }
        }
    }
}

impl Core {
    /// Returns the survey that the driver should run now, if any. `estimate` is the size of a shard according to its engine.
    pub fn next_survey(&mut self, estimate: impl Fn(u32) -> u64) -> Option<(ReplicaId, Engine, Survey)> {
        let replica = self.sizes.next(&self.cluster.map, &self.shards, estimate, self.now)?;
        Some((replica.id, Engine(replica.engine.clone()), Survey::new(replica.slots?)))
    }

    /// Takes the result of a survey; `None` if it has failed.
    pub fn on_survey(&mut self, replica: ReplicaId, size: Option<ShardSize>) {
        let earlier = self.sizes.surveyed.get(&replica.shard).and_then(|earlier| earlier.size);
        let is_repeated =
            earlier.zip(SPLIT_BYTES.get(&self.cluster.map)).is_some_and(|(size, limit)| size.bytes > limit);
        self.sizes.surveyed.insert(replica.shard, Surveyed { replica, size, at: self.now, is_repeated });
    }
}
