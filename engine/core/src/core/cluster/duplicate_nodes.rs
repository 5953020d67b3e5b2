//! Detection of duplicate node ids: two processes with one id would take each other's connections and votes.
//! Every node sends the identity of its data directory when it connects. The cluster admits no node under an
//! id that is in use. A node that lost its disk may rejoin once no other process uses its id.

use net::map::{META_SHARD, NodeInfo};
use net::protocol::Refusal;
use raft::Nanos;

use super::facts::Facts;
use crate::cluster::controller::HEARD_WITHIN;

impl Facts<'_> {
    /// Refuses to admit a node if another process uses its id, with another data directory.
    ///
    /// If a connection to that process has just broken, it may have stopped or not. This is known only after
    /// it was silent for a while.
    pub(crate) fn check_id_is_free(&self, node: &NodeInfo) -> Result<(), Refusal> {
        let (store, is_up) = match self.peers.process(node.id) {
            _ if node.id == self.config.node => (self.config.store, true),
            Some(process) => (process.store, process.is_connected),
            None => return self.check_unconnected(node),
        };
        // Operators who describe a node do not know its data directory, and simulated nodes have none.
        if store == 0 || node.store == 0 || store == node.store {
            return Ok(());
        }
        let silent = self.peers.heard_at(node.id, META_SHARD).map(|(heard, _)| self.now.since(heard));
        let silent = silent.filter(|_| node.id != self.config.node).unwrap_or_default();
        if silent >= HEARD_WITHIN.max(self.config.raft.election_timeout()) {
            return Ok(());
        }
        let id = node.id;
        if is_up {
            let why = format!(
                "duplicate node id: another process already runs as node {id}, with another data directory; give the \
                 new node another node.id, or stop the old node first if the new one replaces it"
            );
            return Err(Refusal::Conflict { why });
        }
        let why = format!(
            "duplicate node id: another process ran as node {id} a moment ago, with another data directory; try again \
             when it has stopped"
        );
        Err(Refusal::Unavailable { why })
    }

    /// Checks the id of a node from which this core has seen no connection. That means nothing if the core
    /// has just started: the node in the map may be about to connect again.
    fn check_unconnected(&self, node: &NodeInfo) -> Result<(), Refusal> {
        let known = self.map.node(node.id).map_or(0, |known| known.store);
        let is_other = node.store != 0 && known != 0 && known != node.store;
        if !is_other || self.now.since(Nanos::ZERO) >= HEARD_WITHIN.max(self.config.raft.election_timeout()) {
            return Ok(());
        }
        let why = format!(
            "this node has just started and does not know yet whether another process runs as node {}; try again",
            node.id
        );
        Err(Refusal::Unavailable { why })
    }
}
