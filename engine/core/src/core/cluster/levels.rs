//! Feature levels ([`crate::cluster::level`]): raising that of the cluster, and replicas whose log contains an entry
//! that this node does not know.
//!
//! Such an entry means that this version runs in a cluster with a higher feature level. The replica stops applying just
//! before the entry, keeps its log, hands its leadership over (`healing`), and continues after an upgrade. The other shards of the node are not affected.

use std::collections::BTreeMap;

use raft::mutation::Mutation;

use super::facts::Facts;
use crate::cluster::level::{FLOOR, GROWING_REPLICAS, Level};
use crate::cluster::replicas;
use crate::cluster::topology::{ChangeKind, Topology};
use crate::core::replica::Replica;

impl Facts<'_> {
    /// Returns the highest feature level of each node in the map, as the nodes reported it. The list lacks nodes that
    /// are not connected: they may come back with another version.
    pub(crate) fn levels(&self) -> BTreeMap<u64, Level> {
        let silent = self.silent_nodes();
        let is_heard =
            |node| silent.get(&node).is_some_and(|time| *time < self.config.raft.election_timeout());
        let level = |node: u64| match self.peers.process(node) {
            _ if node == self.config.node => Some(self.config.level),
            process => process.filter(|it| it.is_connected && is_heard(node)).map(|process| process.level),
        };
        self.map.nodes.iter().filter_map(|node| Some((node.id, level(node.id)?))).collect()
    }

    /// Returns the change that raises the feature level, if all nodes of the cluster support a higher one.
    pub(crate) fn next_level(&self, topology: Option<&Topology>) -> Option<ChangeKind> {
        let levels = self.levels();
        let knows_all = levels.len() == self.map.nodes.len() || Mutation::RaiseLevelEarly.is_active();
        let lowest = match Mutation::RaiseLevelEarly.is_active() {
            true => levels.values().max(),
            false => levels.values().min(),
        };
        // No node below the floor is admitted, so an absent one cannot keep the map there.
        let level = lowest.copied().filter(|_| knows_all).unwrap_or(FLOOR).max(FLOOR);
        // The first map of this node may differ from that in the log.
        let present = topology.map_or(self.map.level, |topology| topology.map().level);
        if level <= present {
            return None;
        }
        let begins_growth = present < GROWING_REPLICAS && level >= GROWING_REPLICAS;
        let chosen = |topology| replicas::chosen_earlier(topology, self.config.tuning.replicas);
        Some(ChangeKind::RaiseLevel { level, replicas: topology.filter(|_| begins_growth).and_then(chosen) })
    }
}

/// Stops a replica whose next entry this version cannot apply. Returns the bytes that no longer wait to be applied.
pub(crate) fn halt(replica: &mut Replica) -> u64 {
    let (shard, index) = (replica.id.shard, replica.raft.applied().0 + 1);
    tracing::error!(
        shard,
        index,
        "the log contains an entry of a newer version of RingKV, so this replica stops before it; upgrade this node"
    );
    replica.apply.clear()
}
