//! The keys, bytes and requests of each shard, from the status of the nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use net::protocol::ClusterAccount;
use serde::{Deserialize, Serialize};

use crate::cli::{Client, executor};

/// Time for which a node's status is awaited. The map must be shown also while nodes are down.
const PATIENCE: Duration = Duration::from_secs(2);

/// The load of a replica, or of a whole shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct Load {
    pub shard: u32,
    pub keys: u64,
    pub bytes: u64,
    pub reads_per_s: Option<f64>,
    pub writes_per_s: Option<f64>,
}

/// By shard. A shard is missing if none of its nodes has reported its load.
pub type Loads = BTreeMap<u32, Load>;

#[derive(Deserialize)]
struct Status {
    node: u64,
    /// Nodes of earlier releases report none.
    #[serde(default)]
    load: Vec<Load>,
}

/// Asks all nodes that the cluster has contact with.
pub async fn ask(client: &Client, account: &ClusterAccount) -> Loads {
    let Some(map) = &account.map else { return Loads::new() };
    let heard = map.nodes.iter().filter(|node| !account.silent_ms.contains_key(&node.id));
    let asked = heard.map(|node| {
        let (client, address) = (client.clone(), node.binary_addr.clone());
        async move {
            let status = executor::within(PATIENCE, client.status(&address)).await?.ok()?;
            serde_json::from_slice::<Status>(&status).ok()
        }
    });
    let statuses: Vec<Status> = executor::together(asked).await.into_iter().flatten().collect();
    combine(&statuses, |shard| map.shard(shard)?.leader)
}

/// Adds up the requests of all replicas, because followers answer reads too. The size is that on the leader, if it has
/// answered. Otherwise the rates are unknown: those of the followers would let a busy shard look idle.
fn combine(statuses: &[Status], leader_of: impl Fn(u32) -> Option<u64>) -> Loads {
    let mut replicas: BTreeMap<u32, Vec<(u64, Load)>> = BTreeMap::new();
    for Status { node, load } in statuses {
        load.iter().for_each(|load| replicas.entry(load.shard).or_default().push((*node, *load)));
    }
    let of_shard = |(shard, all): (u32, Vec<(u64, Load)>)| {
        let leader = all.iter().find(|(node, _)| leader_of(shard) == Some(*node));
        let sum = |rate: fn(&Load) -> Option<f64>| {
            let sum: f64 = all.iter().filter_map(|(_, load)| rate(load)).sum();
            leader.map(|_| (sum * 10.0).round() / 10.0)
        };
        let (reads_per_s, writes_per_s) = (sum(|load| load.reads_per_s), sum(|load| load.writes_per_s));
        (shard, Load { reads_per_s, writes_per_s, ..leader.unwrap_or(&all[0]).1 })
    };
    replicas.into_iter().map(of_shard).collect()
}

impl Load {
    /// Formats the keys, the size and the requests per second.
    pub fn cells(&self) -> [String; 3] {
        let rate = match self.reads_per_s.zip(self.writes_per_s).map(|(reads, writes)| reads + writes) {
            None => "-".to_owned(),
            Some(rate) if rate > 0.0 && rate < 10.0 => format!("{rate:.1}"),
            Some(rate) => format!("{rate:.0}"),
        };
        [self.keys.to_string(), indicatif::HumanBytes(self.bytes).to_string(), rate]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_adds_requests_and_needs_the_leader() {
        let load = |shard, keys: u64, reads_per_s: Option<f64>| Load {
            shard,
            keys,
            bytes: 10 * keys,
            reads_per_s,
            writes_per_s: reads_per_s.map(|_| 0.0),
        };
        let statuses = [
            Status { node: 1, load: vec![load(1, 5, Some(2.0)), load(2, 9, Some(1.0))] },
            Status { node: 2, load: vec![load(1, 7, Some(30.0))] },
            Status { node: 3, load: vec![load(1, 6, Some(0.5))] },
            serde_json::from_str(r#"{"node": 4, "cores": []}"#).expect("the status of an earlier release"),
        ];
        let loads = combine(&statuses, |shard| Some(2 * u64::from(shard)));
        assert_eq!(loads, Loads::from([(1, load(1, 7, Some(32.5))), (2, load(2, 9, None))]));
        assert_eq!(loads[&2].cells(), ["9", "90 B", "-"]);
    }
}
