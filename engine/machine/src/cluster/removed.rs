//! The ids of the nodes that have left the cluster, from feature level 9. They revoke the certificates of these nodes.
//!
//! That a node is missing in the map is not enough: a new node is missing too, and needs its certificate to join.
//!
//! Invariant: an id stays on the list for good, and counts only while the map has no such node. So an operator who adds the
//! node again makes its certificates valid again.

use std::collections::BTreeSet;
use std::sync::Arc;

use net::map::{ClusterMap, SettingChange};

use super::level::STRICT_USERS;
use super::topology::{ChangeKind, Topology};
use crate::config::Protection;

/// Returns the nodes whose certificates are revoked. Without TLS there are none, because all nodes share their credentials.
pub fn revoked(map: &ClusterMap, protection: Protection) -> BTreeSet<u64> {
    let has_tls = matches!(protection, Protection::Tls { .. });
    map.settings.removed_nodes.iter().copied().filter(|node| has_tls && map.node(*node).is_none()).collect()
}

/// Returns the reason why the certificate of a removed node is refused. Its holder learns of the removal from this text.
pub fn refusal(node: u64) -> String {
    format!("node {node} was removed from the cluster, so its certificate is revoked")
}

/// Puts a node on the list. Below level 9 a map has none.
pub(super) fn record(map: &mut ClusterMap, node: u64) {
    if map.level >= STRICT_USERS {
        Arc::make_mut(&mut map.settings).removed_nodes.insert(node);
    }
}

/// Returns the change that lists the nodes which left before level 9, as far as the history reaches.
pub fn record_earlier(topology: &Topology) -> Option<ChangeKind> {
    let nodes = topology.changes().filter_map(|change| match change.what {
        ChangeKind::RemoveNode { node } => Some(node),
        _ => None,
    });
    let map = topology.map();
    let all: BTreeSet<u64> = nodes.chain(map.settings.removed_nodes.iter().copied()).collect();
    (all != map.settings.removed_nodes && map.level >= STRICT_USERS)
        .then_some(ChangeKind::Set(SettingChange::RemovedNodes(all)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::topology::samples::{founding, node};
    use crate::cluster::topology::{Change, Recent, digest};

    const TLS: Protection = Protection::Tls { open: false };

    fn apply(topology: &mut Topology, what: ChangeKind) {
        let mut map = ClusterMap::clone(topology.map());
        let (change, mut recent) = (Change { epoch: map.epoch + 1, what }, Recent::of(&map));
        recent.apply(&mut map, &change).unwrap();
        assert_eq!(recent.digest(), digest(&map));
        topology.apply(&change).unwrap();
    }

    fn add_and_remove(topology: &mut Topology, id: u64) {
        apply(topology, ChangeKind::PutNode(node(id)));
        apply(topology, ChangeKind::RemoveNode { node: id });
    }

    #[test]
    fn nodes_are_revoked_from_their_removal_until_they_are_added_again() {
        let mut topology = Topology::new(founding(), [].into()).unwrap();
        add_and_remove(&mut topology, 4);
        assert!(topology.map().entries().is_empty(), "earlier releases must get the same map");
        assert_eq!(record_earlier(&topology), None);

        apply(&mut topology, ChangeKind::RaiseLevel { level: STRICT_USERS, replicas: None });
        add_and_remove(&mut topology, 15);
        assert_eq!(revoked(topology.map(), TLS), [15].into());
        let earlier = record_earlier(&topology).expect("node 4 is missing");
        apply(&mut topology, earlier);
        assert_eq!((revoked(topology.map(), TLS), record_earlier(&topology)), ([4, 15].into(), None));
        assert!(revoked(topology.map(), Protection::Secret).is_empty());

        apply(&mut topology, ChangeKind::PutNode(node(4)));
        assert_eq!((revoked(topology.map(), TLS), record_earlier(&topology)), ([15].into(), None));
    }
}
