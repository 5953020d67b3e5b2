//! Checks that all copies of a map with the same epoch are equal to that of the meta shard's log, wherever
//! they came from. Only the decided part is compared: each core determines the members and leaders of shards
//! by itself.

use std::collections::BTreeMap;

use net::map::ClusterMap;

use super::{Verdict, violated};
use crate::cluster::topology::{Topology, decided};
use crate::core::Core;

const PROPERTY: &str = "one map of an epoch";

/// Compares maps with those of the log.
#[derive(Debug, Default)]
pub struct SameMap {
    /// The decided part of each map, by epoch.
    maps: BTreeMap<u64, ClusterMap>,
}

impl SameMap {
    /// Returns the checker for a restored cluster, whose nodes have this map before the log has it.
    pub(crate) fn starting_with(map: &ClusterMap) -> SameMap {
        SameMap { maps: BTreeMap::from([(map.epoch, decided(map))]) }
    }

    /// Checks the map of a replica of the meta shard, and records new epochs.
    pub fn observe_log(&mut self, node: u64, topology: &Topology) -> Verdict {
        let newest = topology.map().epoch;
        if let Some(known) = self.maps.get(&newest) {
            return same(node, known, topology.map());
        }
        let first = self.maps.keys().last().map_or(1, |epoch| epoch + 1);
        for epoch in first..=newest {
            let map = topology.at(epoch).expect("worlds are too short to forget maps");
            self.maps.insert(epoch, decided(&map));
        }
        Ok(())
    }

    /// Checks the map that a core uses.
    pub fn observe(&self, node: u64, core: &Core) -> Verdict {
        let map = core.known_map();
        // All nodes have the same configuration here, so each change must fit on every node.
        if core.counters().map_changes_refused > 0 {
            return violated(PROPERTY, format!("node {node} was sent a change that does not fit its map"));
        }
        match self.maps.get(&map.epoch) {
            Some(known) => same(node, known, map),
            None => violated(PROPERTY, format!("node {node} has a map of epoch {}, and no log", map.epoch)),
        }
    }
}

fn same(node: u64, known: &ClusterMap, map: &ClusterMap) -> Verdict {
    let found = decided(map);
    if found == *known {
        return Ok(());
    }
    violated(PROPERTY, format!("node {node} has {found:?}, the log {known:?}"))
}
