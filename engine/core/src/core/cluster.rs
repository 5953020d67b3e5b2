//! What a core knows about its cluster: the map, the other nodes and cores, the groups of all shards, and the time.
//!
//! These depend on each other. A new map changes the peers and the members of groups, and a report changes the map's
//! lists of replicas. [`ClusterState`] keeps them in step; its methods lie in the module of their subject.

pub(super) mod clocks;
pub(super) mod control;
pub(super) mod duplicate_nodes;
pub(super) mod facts;
pub(super) mod levels;
pub(super) mod map_sync;
pub(super) mod peers;
pub(super) mod shard_reports;
pub(super) mod sizes;
pub(super) mod suspicion;

use net::map::ClusterMap;
use raft::Nanos;

use self::clocks::Clocks;
use self::control::Control;
use self::facts::Facts;
use self::map_sync::MapSync;
use self::peers::Peers;
use self::shard_reports::ShardReports;
use self::suspicion::Suspicion;
use super::CoreConfig;
use super::replica::Clock;
use super::status::Siblings;
use crate::cluster::routes::Link;

/// The cluster as one core knows it.
pub(crate) struct ClusterState {
    pub map: ClusterMap,
    pub map_sync: MapSync,
    pub control: Control,
    pub shard_reports: ShardReports,
    pub peers: Peers,
    pub suspicion: Suspicion,
    /// The driver's links to the other nodes, for the status.
    pub links: Vec<Link>,
    pub siblings: Siblings,
    pub clocks: Clocks,
}

impl ClusterState {
    pub fn new(map: ClusterMap, config: &CoreConfig) -> ClusterState {
        ClusterState {
            map_sync: MapSync::of(&map),
            control: Control::default(),
            shard_reports: ShardReports::default(),
            peers: Peers::new(&map, config.node, config.core, config.cores),
            suspicion: Suspicion::default(),
            links: Vec::new(),
            siblings: Siblings::default(),
            clocks: Clocks::default(),
            map,
        }
    }

    pub fn facts<'a>(&'a self, config: &'a CoreConfig, now: Nanos) -> Facts<'a> {
        Facts { config, map: &self.map, peers: &self.peers, reports: &self.shard_reports, now }
    }

    /// Returns the time and the map epoch of a turn.
    #[inline]
    pub fn clock(&self, config: &CoreConfig, now: Nanos) -> Clock {
        let (epoch, level) = (self.map.epoch, self.map.level_in_use());
        Clock { now, wall_ms: self.clocks.wall_ms(), epoch, level, compresses: config.compresses }
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, shards: &super::Shards) {
        assert!(
            self.map.shards.iter().zip(0..).all(|(it, id)| it.id == id),
            "the map lists its shards in order"
        );
        assert!(
            shards.numbers().len() >= self.map.shards.len(),
            "the core has room for all shards of the map"
        );
        self.map_sync.check_invariants(&self.map);
        self.shard_reports.check_invariants();
        self.peers.check_invariants(&self.map);
        self.control.check_invariants(&self.map);
    }
}
