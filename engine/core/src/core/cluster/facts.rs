//! What a core knows about its cluster, as one read-only argument for the parts that decide on it.

use std::collections::BTreeMap;

use net::map::{ClusterMap, META_SHARD, NodeInfo};
use raft::Nanos;

use super::peers::Peers;
use super::shard_reports::ShardReports;
use crate::core::CoreConfig;

/// The map, the other nodes and the reports of leaders, at one time.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub config: &'a CoreConfig,
    pub map: &'a ClusterMap,
    pub peers: &'a Peers,
    pub reports: &'a ShardReports,
    pub now: Nanos,
}

impl Facts<'_> {
    /// Returns the time since the last message from each of the other nodes. It is also valid on a new
    /// leader, because all nodes listen all the time.
    pub(crate) fn silent_nodes(&self) -> BTreeMap<u64, Nanos> {
        let heard = self.map.nodes.iter().filter(|node| node.id != self.config.node);
        let silent = |node: &NodeInfo| {
            let (heard, _) = self.peers.heard_at(node.id, META_SHARD)?;
            Some((node.id, self.now.since(heard)))
        };
        heard.filter_map(silent).collect()
    }
}
