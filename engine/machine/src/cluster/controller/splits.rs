//! Automatic splits. The node of a shard's leader measures it, and repeats a request while it is too large
//! (`core::cluster::sizes`). The controller decides whether and when the shard is split.
//!
//! Shards cannot be merged, and a split interrupts half of the keys for a moment. So a split begins only if:
//! - the request has lasted for half of `split-interval`, and no split was seen for all of it. A new leader of the meta
//!   shard does not know the last split, and waits that long;
//! - the shard is not pinned, nothing has to move, and all nodes with replicas answer;
//! - no core gets more than `REPLICAS_PER_CORE_MAX` replicas.

use std::collections::BTreeMap;

use net::map::{ClusterMap, ShardInfo, SlotRange, Split};
use raft::Nanos;

use super::View;
use crate::cluster::placement::core_of;
use crate::cluster::settings::{SPLIT_BYTES, SPLIT_INTERVAL};
use crate::cluster::topology::ChangeKind;

/// Time between two requests for one shard.
pub const REQUEST_PAUSE: Nanos = Nanos::from_millis(1_000);
/// Time after which a request that was not repeated is void.
const REQUEST_LASTS: Nanos = Nanos::from_millis(5_000);
/// Each replica is a database with its own files and buffers.
const REPLICAS_PER_CORE_MAX: usize = 32;

/// The requests for splits.
#[derive(Clone, Debug, Default)]
pub(super) struct Splits {
    requests: BTreeMap<u32, Request>,
    /// The value of `split-bytes` for which they were made.
    limit: Option<u64>,
    /// The last time at which the map showed a split.
    last_split: Option<Nanos>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    slots: SlotRange,
    at: u16,
    since: Nanos,
    repeated: Nanos,
}

impl Splits {
    /// Takes a request to split a shard with these slots at slot `at`. Ignores one that does not fit the map.
    pub fn on_request(&mut self, map: &ClusterMap, shard: u32, slots: SlotRange, at: u16, now: Nanos) {
        if map.shard(shard).and_then(|shard| shard.slots) == Some(slots)
            && slots.first < at
            && at <= slots.last
        {
            let earlier = self.requests.get(&shard).filter(|earlier| earlier.slots == slots);
            let since = earlier.map_or(now, |earlier| earlier.since);
            self.requests.insert(shard, Request { slots, at, since, repeated: now });
        }
    }

    /// Takes note of splits in progress, and drops the requests that are void.
    pub fn follow(&mut self, view: &View<'_>) {
        if view.map.shards.iter().any(|shard| shard.plan.split.is_some()) {
            self.last_split = Some(view.now);
        }
        let limit = SPLIT_BYTES.get(view.map);
        let is_same = std::mem::replace(&mut self.limit, limit) == limit && limit.is_some();
        self.requests.retain(|shard, request| {
            let fits = view.map.shard(*shard).is_some_and(|shard| shard.slots == Some(request.slots));
            is_same && fits && view.now.since(request.repeated) < REQUEST_LASTS
        });
    }

    /// Returns the split that is due, if any. Call it only if no move is waiting.
    pub fn next(&self, view: &View<'_>) -> Option<ChangeKind> {
        let interval = Nanos(SPLIT_INTERVAL.get(view.map)?);
        let rested = self.last_split.map_or(view.led_for, |last| view.now.since(last));
        let is_calm = |shard: &ShardInfo| {
            view.reports.contains_key(&shard.id)
                && !view.is_moving(shard)
                && view.all_answer(&shard.plan.placed)
        };
        if self.requests.is_empty() || rested < interval || !view.map.shards.iter().all(is_calm) {
            return None;
        }
        let into = u32::try_from(view.map.shards.len()).expect("shards are numbered in 20 bits");
        let is_due = |(shard, request): &(&u32, &Request)| {
            let may_split = |shard: &ShardInfo| {
                !shard.plan.pinned && shard.plan.placed.iter().all(|node| has_room(view.map, *node, into))
            };
            view.now.since(request.since).0 >= interval.0 / 2
                && view.map.shard(**shard).is_some_and(may_split)
        };
        let (shard, request) =
            self.requests.iter().filter(is_due).min_by_key(|(_, request)| request.since)?;
        Some(ChangeKind::BeginSplit { shard: *shard, split: Split { at: request.at, into } })
    }
}

/// True if the core of a node that would get a replica of `child` may have one more.
pub fn has_room(map: &ClusterMap, node: u64, child: u32) -> bool {
    let Some(cores) = map.node(node).map(|node| node.cores) else { return false };
    let is_there = |shard: &&ShardInfo| {
        core_of(shard.id, cores) == core_of(child, cores) && shard.plan.placed.contains(&node)
    };
    map.shards.iter().filter(is_there).count() < REPLICAS_PER_CORE_MAX
}
