//! The shards that requests to this node can reach: the basis of its probes.
//!
//! A known leader proves little. The last report names it for a while after it has gone, and a hibernating leader does not
//! notice that its followers are gone. So a shard counts only while the node has contact with the leader and with a majority
//! of the voters. Nodes without a vote do not count at all.

use std::collections::BTreeSet;

use net::map::{META_SHARD, ShardInfo};
use raft::mutation::Mutation;

use crate::core::Core;
use crate::core::cluster::facts::Facts;
use crate::core::shards::Shards;

/// The part of the cluster that a node reaches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reach {
    /// Number of shards that hold keys.
    pub shards: usize,
    /// All shards without a reachable leader and majority, in order. The meta shard may be among them.
    pub unserved: Vec<u32>,
    /// The nodes with replicas of those shards with which this node has no contact.
    pub missing: BTreeSet<u64>,
}

impl Reach {
    /// Returns the unserved shards that hold keys.
    pub fn unserved_with_keys(&self) -> &[u32] {
        self.unserved.strip_prefix(&[META_SHARD]).unwrap_or(&self.unserved)
    }

    /// Returns the reason why requests should go to other nodes, if there is one.
    ///
    /// A few unserved shards are no reason: the other nodes probably cannot serve them either, and requests for all other
    /// shards would have nowhere to go.
    pub fn obstacle(&self) -> Option<String> {
        let (unserved, shards) = (self.unserved_with_keys().len(), self.shards);
        if 2 * unserved < shards {
            return None;
        }
        let missing: Vec<String> = self.missing.iter().map(u64::to_string).collect();
        Some(match missing.is_empty() {
            true => format!("{unserved} of {shards} shards have no known leader"),
            false => format!(
                "{unserved} of {shards} shards have no known leader or no majority; no contact with node {}",
                missing.join(", ")
            ),
        })
    }
}

impl Core {
    /// Returns the part of the cluster that this core reaches. `is_linked` is true for the nodes to which it has a
    /// connection.
    pub fn reach(&self, is_linked: impl Fn(u64) -> bool) -> Reach {
        let facts = self.cluster.facts(&self.config, self.now);
        facts.reach(&self.shards, is_linked)
    }
}

impl Facts<'_> {
    pub fn reach(&self, shards: &Shards, is_linked: impl Fn(u64) -> bool) -> Reach {
        let others = self.peers.nodes().filter(|node| is_linked(*node) && !self.peers.is_silent(*node));
        let contacts: BTreeSet<u64> = others.chain([self.config.node]).collect();
        let is_served = |shard: &ShardInfo| {
            let has_majority = self.reports.get(shard.id).is_none_or(|report| {
                let reached = report.voters.iter().filter(|node| contacts.contains(*node)).count();
                let needs_all = Mutation::UnservedWithoutAllVoters.is_active();
                if needs_all { reached == report.voters.len() } else { 2 * reached > report.voters.len() }
            });
            has_majority && shards.leader(shard.id).is_some_and(|leader| contacts.contains(&leader))
        };
        let unserved: Vec<&ShardInfo> = self.map.shards.iter().filter(|shard| !is_served(shard)).collect();
        let holders = unserved.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.node);
        Reach {
            shards: self.map.shards.iter().filter(|shard| shard.slots.is_some()).count(),
            unserved: unserved.iter().map(|shard| shard.id).collect(),
            missing: holders.filter(|node| !contacts.contains(node)).collect(),
        }
    }
}
