//! Validation of cluster maps. Maps built from the log are valid by construction; maps from other nodes are
//! checked, because a node relies on these properties: every slot has a shard, and every shard has a core on
//! each node.

use std::collections::BTreeSet;

use net::map::{ClusterMap, NodeInfo};
use net::slot::SLOT_COUNT;

use crate::cluster::replica_id::PLACE_MAX;

/// Same limit as in the configuration: each core costs memory.
const CORES_MAX: u32 = 512;
/// Limit on the length of an address or zone: every client receives all of them.
const TEXT_BYTES_MAX: usize = 256;

/// Rejects a node entry that no valid configuration produces. The error is the reason.
pub fn check_node(node: &NodeInfo) -> Result<(), &'static str> {
    if node.id == 0 || node.id > PLACE_MAX {
        return Err("a node has an invalid id");
    }
    if node.cores == 0 || node.cores > CORES_MAX {
        return Err("a node has an invalid number of cores");
    }
    let optional = [&node.resp_addr, &node.resp_cluster_addr, &node.http_addr, &node.zone];
    let texts = optional.into_iter().flatten().chain([&node.binary_addr, &node.peer_addr]);
    let is_short = texts.into_iter().all(|text| text.len() <= TEXT_BYTES_MAX);
    is_short.then_some(()).ok_or("an address or zone of a node is too long")
}

/// Rejects a map that no log produces. The error is the reason.
pub fn check(map: &ClusterMap) -> Result<(), &'static str> {
    if map.nodes.is_empty() {
        return Err("it has no nodes");
    }
    let mut ids = BTreeSet::new();
    for node in &map.nodes {
        check_node(node)?;
        if !ids.insert(node.id) {
            return Err("two nodes have the same id");
        }
    }
    let mut ranges = Vec::with_capacity(map.shards.len());
    for (position, shard) in map.shards.iter().enumerate() {
        if usize::try_from(shard.id) != Ok(position) || u64::from(shard.id) > PLACE_MAX {
            return Err("the shard ids are not consecutive");
        }
        if shard.slots.is_none() != (position == 0) {
            return Err("a user shard has no slots, or the meta shard has slots");
        }
        ranges.extend(shard.slots);
    }
    ranges.sort_unstable_by_key(|range| range.first);
    let mut next = 0;
    for range in ranges {
        if range.first != next || range.last < range.first || range.last >= SLOT_COUNT {
            return Err("a slot belongs to no shard or to several shards");
        }
        next = range.last + 1;
    }
    (next == SLOT_COUNT).then_some(()).ok_or("a slot belongs to no shard or to several shards")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::topology::samples::founding;

    #[test]
    fn a_map_that_a_node_could_not_work_by_is_refused() {
        assert_eq!(check(&founding()), Ok(()));
        let damage: [fn(&mut ClusterMap); 10] = [
            |map| map.nodes.clear(),
            |map| map.nodes[1].id = map.nodes[0].id,
            |map| map.nodes[0].id = PLACE_MAX + 1,
            |map| map.nodes[0].cores = 0,
            |map| map.nodes[0].zone = Some("z".repeat(TEXT_BYTES_MAX + 1)),
            |map| map.nodes[0].cores = u32::MAX,
            |map| drop(map.shards.pop()),
            |map| drop(map.shards.remove(0)),
            |map| map.shards[1].slots = None,
            |map| map.shards[1].slots.as_mut().unwrap().last += 1,
        ];
        for (case, damage) in damage.into_iter().enumerate() {
            let mut map = founding();
            damage(&mut map);
            assert!(check(&map).is_err(), "case {case}");
        }
        assert!(check(&ClusterMap::default()).is_err());
    }
}
