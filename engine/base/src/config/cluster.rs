//! `[cluster]` and `[[cluster.nodes]]`: the nodes of the cluster, with their addresses, and its shards.

use net::version::FLOOR;
use serde::Deserialize;

use super::sections::one;
use super::{Address, ConfigError, NODE_ID_MAX, invalid, require, units};

/// `[cluster]`: the nodes of the cluster, and its shards.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// Name of the cluster. Nodes of clusters with different names refuse to connect.
    pub id: String,
    /// Number of shards that hold keys; fixed when the cluster is created.
    #[serde(default = "default_shards")]
    pub shards: u32,
    /// Initial number of replicas of each shard, each on another node; 0 for one on every node.
    #[serde(default)]
    pub replicas: u32,
    /// Time without contact to a node after which its replicas are replaced on other nodes, in seconds; 0 to
    /// never replace them.
    #[serde(default = "default_replace_after_s", deserialize_with = "units::s")]
    pub replace_after_s: u64,
    /// Maximum number of moving shards that one node sends at the same time, and that one node receives.
    #[serde(default = "default_moves_max")]
    pub moves_max: usize,
    /// Highest feature level that this node uses; `None`: the highest that this version supports. The cluster keeps a
    /// lower level until no node has this key, and can be downgraded until then.
    pub level_max: Option<u16>,
    /// All nodes when the cluster is created. A node that joins later needs only its own entry.
    pub nodes: Vec<ClusterNode>,
}

/// `[[cluster.nodes]]`: one node, with its addresses as seen by clients and other nodes.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterNode {
    /// Id of the node.
    pub id: u64,
    /// Address of its binary protocol, as clients reach it.
    pub binary: String,
    /// Address of its peer protocol, as the other nodes reach it.
    pub peer: String,
    /// Address of its Redis protocol, as clients reach it.
    pub resp: Option<String>,
    /// Address of its Redis protocol for Redis Cluster clients; redirections contain it.
    pub resp_cluster: Option<String>,
    /// Address of its HTTP interface, as clients reach it.
    pub http: Option<String>,
    /// Its number of executor threads, until it has told the cluster.
    #[serde(default = "one")]
    pub cores: u32,
    /// Its zone. The replicas of a shard are distributed over different zones.
    pub zone: Option<String>,
    /// Its share of the replicas, relative to the other nodes.
    #[serde(default = "one")]
    pub weight: u32,
}

impl Cluster {
    /// Returns the node with this id.
    pub fn node(&self, id: u64) -> Option<&ClusterNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        require((1..=64).contains(&self.id.len()), "cluster.id", "give the cluster a name of 1 to 64 bytes")?;
        require(
            (1..=4096).contains(&self.shards),
            "cluster.shards",
            format!("{} shards; give 1 to 4096", self.shards),
        )?;
        require(
            self.level_max.is_none_or(|max| max >= FLOOR.0),
            "cluster.level_max",
            format!(
                "this version needs at least {FLOOR}; set that or remove the key, and see docs/upgrades.md"
            ),
        )?;
        require(!self.nodes.is_empty(), "cluster.nodes", "list every node in a [[cluster.nodes]] table")?;
        let nodes = self.nodes.len();
        // A node that is listed alone may be about to join a cluster.
        if nodes > 1 && usize::try_from(self.replicas).is_ok_and(|replicas| replicas > nodes) {
            return invalid(
                "cluster.replicas",
                format!("{} on {nodes} nodes; give at most {nodes}", self.replicas),
            );
        }
        require(self.moves_max >= 1, "cluster.moves_max", "must be at least 1: with 0 no shard could move")?;
        self.nodes.iter().enumerate().try_for_each(|(place, node)| node.validate(&self.nodes[..place]))
    }
}

impl ClusterNode {
    /// Removes the blanks around the addresses.
    pub(super) fn trim(&mut self) {
        let optional = [&mut self.resp, &mut self.resp_cluster, &mut self.http].into_iter().flatten();
        for address in optional.chain([&mut self.binary, &mut self.peer]) {
            *address = address.trim().to_owned();
        }
    }

    fn validate(&self, before: &[ClusterNode]) -> Result<(), ConfigError> {
        require(self.id != 0, "cluster.nodes.id", "0 is reserved; number the nodes from 1")?;
        require(
            self.id <= NODE_ID_MAX,
            "cluster.nodes.id",
            format!("{} is too large: at most {NODE_ID_MAX}", self.id),
        )?;
        if before.iter().any(|other| other.id == self.id) {
            return invalid("cluster.nodes.id", format!("node {} is listed twice", self.id));
        }
        require((1..=512).contains(&self.cores), "cluster.nodes.cores", "give 1 to 512 cores")?;
        let addresses = [
            ("cluster.nodes.binary", Some(&self.binary)),
            ("cluster.nodes.peer", Some(&self.peer)),
            ("cluster.nodes.resp", self.resp.as_ref()),
            ("cluster.nodes.resp_cluster", self.resp_cluster.as_ref()),
            ("cluster.nodes.http", self.http.as_ref()),
        ];
        for (key, text) in addresses {
            let Some(text) = text else { continue };
            let address: Address = text.parse().map_err(|why| ConfigError::Invalid { key, why })?;
            if matches!(address.host(), "0.0.0.0" | "::") {
                let why = format!("`{text}` is no address that others can reach; it is only for [listen]");
                return invalid(key, why);
            }
        }
        Ok(())
    }
}

fn default_shards() -> u32 {
    16
}

fn default_replace_after_s() -> u64 {
    1800
}

fn default_moves_max() -> usize {
    2
}
