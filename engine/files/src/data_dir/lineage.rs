//! The identity of a node's cluster, by which clients and gateways recognize it: see [`ClusterIdentity`].
//!
//! | id | the nodes that know it |
//! |---|---|
//! | the data directory of a founder | the founders; all other nodes learn it from their first connection |
//! | the data directory of a node that joined | all nodes, from the cluster map |
//! | the timeline, after a recovery | all nodes of the recovered cluster |
//! | the ids from before a recovery | the recovered nodes, so that the clients of the cluster follow them |

use net::map::ClusterMap;
use net::protocol::ClusterIdentity;

use super::identity::{DirStatus, StoreId};
use crate::cluster::timeline::Timeline;

/// Returns the identity of the cluster of a node with this directory and this map. Returns `None` while the node knows
/// no id that other nodes know too: they would take it for another cluster.
pub fn identity(own: &DirStatus, former_ids: &[StoreId], map: &ClusterMap) -> Option<ClusterIdentity> {
    let is_listed = map.nodes.iter().any(|node| node.store == own.store.0);
    if own.founders.is_empty() && own.timeline == Timeline::FIRST && !is_listed {
        return None;
    }
    let stores = own.founders.values().chain(former_ids).chain([&own.store]).map(|store| store.0);
    let mut identity =
        ClusterIdentity::new(own.timeline.0, own.timeline.recoveries(), stores.chain([own.timeline.0]));
    identity.learn(map);
    Some(identity)
}

#[cfg(test)]
mod tests {
    use net::map::NodeInfo;

    use super::*;

    fn of(store: u64, founder: Option<u64>, timeline: Timeline, listed: &[u64]) -> Option<ClusterIdentity> {
        let founders = founder.map(|store| (1, StoreId(store))).into_iter().collect();
        let nodes = listed.iter().map(|store| NodeInfo { store: *store, ..NodeInfo::default() }).collect();
        let own = DirStatus { store: StoreId(store), settled: true, founders, timeline };
        identity(&own, &[], &ClusterMap { nodes, ..ClusterMap::default() })
    }

    #[test]
    fn nodes_of_one_cluster_have_an_id_in_common() {
        let first = Timeline::FIRST;
        let founder = of(10, Some(10), first, &[0, 20]).unwrap();
        let joined = of(20, None, first, &[0, 20]).unwrap();
        let replacement = of(11, Some(10), first, &[0]).unwrap();
        assert!(founder.is_same(&joined) && founder.is_same(&replacement));
        let founded_again = of(12, Some(12), first, &[0]).unwrap();
        assert!(!founder.is_same(&founded_again) && !joined.is_same(&founded_again));
        assert_eq!(of(13, None, first, &[0, 20]), None, "no other node knows its directory yet");

        let recovered = [30, 31].map(|store| of(store, None, first.next(5), &[0, 0]).unwrap());
        assert!(recovered[0].is_same(&recovered[1]) && !founder.is_same(&recovered[0]));
    }
}
