//! Decides whether a node with a new data directory may help to found its cluster.
//!
//! A data directory that was lost (new disk, deleted files) looks like an unused one, but the node
//! may have voted and acknowledged writes with the lost one. So every data directory gets a random id when it
//! is created, and the cluster records the ids of its founding directories. Only these may start replicas
//! whose logs begin at the first entry. A node with any other directory starts empty replicas, and the
//! leaders of the shards add them as new members.
//!
//! Invariants:
//! - a node becomes a founder only if it has the [permission](super::permission) and every other node has answered
//!   that it is not settled either, or if a settled node lists exactly this directory as a founder's; if any settled
//!   node lists another directory for it, the node is a replacement;
//! - a settled node never decides again;
//! - of settled nodes with different timelines, only those with the newest one count: the others hold data
//!   from before the cluster was recovered.

use std::collections::{BTreeMap, BTreeSet};

use super::identity::{DirStatus, StoreId};
use crate::cluster::level::{FLOOR, Level};
use crate::cluster::timeline::Timeline;

/// Next step of an unsettled node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Ask again: some nodes have not answered, or no node has the permission.
    Wait {
        /// The nodes that have not answered, in ascending order.
        missing: Vec<u64>,
    },
    /// Start with the replicas of the first placement.
    Founder {
        /// Directory of every node.
        founders: BTreeMap<u64, StoreId>,
    },
    /// Start with empty replicas and ask to be added: the cluster was founded with another directory of this
    /// node.
    Replacement {
        /// Directory of every founding node, as far as known.
        founders: BTreeMap<u64, StoreId>,
        /// Timeline of the cluster.
        timeline: Timeline,
    },
}

/// Returns the timeline of the cluster, and the answers of the nodes that belong to it: of settled nodes, only those
/// with the newest timeline count.
pub fn members<'a>(
    answers: impl Iterator<Item = (u64, &'a DirStatus)>,
) -> (Timeline, BTreeMap<u64, &'a DirStatus>) {
    let mut settled: BTreeMap<u64, &DirStatus> = answers.filter(|(_, answer)| answer.settled).collect();
    let timeline = settled.values().map(|answer| answer.timeline).max().unwrap_or_default();
    settled.retain(|_, answer| answer.timeline == timeline);
    (timeline, settled)
}

/// Returns the next step of node `node` with the directory `store`. `others` are the other nodes of the
/// configuration; `answers` holds the answers received so far; `may_found` is true if this node has the permission.
pub fn decide(
    node: u64,
    store: StoreId,
    others: &BTreeSet<u64>,
    answers: &BTreeMap<u64, DirStatus>,
    may_found: bool,
) -> Decision {
    let (timeline, members) = members(others.iter().filter_map(|other| Some((*other, answers.get(other)?))));
    let settled: Vec<&DirStatus> = members.into_values().collect();
    // If any settled node does not list this directory as a founder's, treat it as a replacement: it may have
    // lost votes.
    if let Some(other) = settled.iter().find(|dir_status| dir_status.founders.get(&node) != Some(&store)) {
        return Decision::Replacement { founders: other.founders.clone(), timeline };
    }
    if let Some(fellow) = settled.first() {
        return Decision::Founder { founders: fellow.founders.clone() };
    }
    let missing: Vec<u64> = others.iter().copied().filter(|other| !answers.contains_key(other)).collect();
    if !missing.is_empty() || !may_found {
        return Decision::Wait { missing };
    }
    let mut founders: BTreeMap<u64, StoreId> =
        others.iter().map(|other| (*other, answers[other].store)).collect();
    founders.insert(node, store);
    Decision::Founder { founders }
}

/// Returns the feature level of a founder's first map. Each new node offers the highest level that it supports, and each settled
/// one that of its own first map. So a founder that has not heard all nodes follows one that has.
///
/// A founder that supports only the floor may be of an earlier release, whose first map has level 0 whatever the others offer.
/// All founders then begin with that map. They use the floor nevertheless.
pub fn first_level(supported: Level, offers: impl IntoIterator<Item = Level>) -> Level {
    Some(offers.into_iter().fold(supported, Level::min)).filter(|level| *level > FLOOR).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founders_begin_at_the_level_that_all_offer() {
        let first = |own, offers: &[u16]| first_level(Level(own), offers.iter().copied().map(Level)).0;
        assert_eq!([first(9, &[]), first(10, &[9, 10]), first(9, &[10, 10])], [9; 3]);
        assert_eq!([first(8, &[9, 9]), first(9, &[8, 9]), first(9, &[0])], [0; 3]);
    }

    const MINE: StoreId = StoreId(10);

    fn others() -> BTreeSet<u64> {
        [2, 3].into()
    }

    fn founders(own: u64) -> BTreeMap<u64, StoreId> {
        [(1, StoreId(own)), (2, StoreId(20)), (3, StoreId(30))].into()
    }

    fn unsettled(store: u64) -> DirStatus {
        let timeline = Timeline::FIRST;
        DirStatus { store: StoreId(store), settled: false, founders: BTreeMap::new(), timeline }
    }

    fn settled(store: u64, founders: BTreeMap<u64, StoreId>) -> DirStatus {
        DirStatus { store: StoreId(store), settled: true, founders, timeline: Timeline::FIRST }
    }

    fn replacement(founders: BTreeMap<u64, StoreId>) -> Decision {
        Decision::Replacement { founders, timeline: Timeline::FIRST }
    }

    fn decided(answers: impl IntoIterator<Item = (u64, DirStatus)>) -> Decision {
        decide(1, MINE, &others(), &answers.into_iter().collect(), true)
    }

    #[test]
    fn a_node_alone_founds_at_once() {
        let alone = decide(1, MINE, &BTreeSet::new(), &BTreeMap::new(), true);
        assert_eq!(alone, Decision::Founder { founders: [(1, MINE)].into() });
    }

    #[test]
    fn node_without_the_permission_only_follows() {
        let waits = Decision::Wait { missing: Vec::new() };
        assert_eq!(decide(1, MINE, &BTreeSet::new(), &BTreeMap::new(), false), waits);
        let mut answers = BTreeMap::from([(2, unsettled(20)), (3, unsettled(30))]);
        assert_eq!(decide(1, MINE, &others(), &answers, false), waits);
        answers.insert(2, settled(20, founders(10)));
        assert_eq!(decide(1, MINE, &others(), &answers, false), Decision::Founder { founders: founders(10) });
    }

    #[test]
    fn founding_waits_for_answers_of_all_nodes() {
        assert_eq!(decided([]), Decision::Wait { missing: vec![2, 3] });
        assert_eq!(decided([(3, unsettled(30))]), Decision::Wait { missing: vec![2] });
        let all = decided([(2, unsettled(20)), (3, unsettled(30))]);
        assert_eq!(all, Decision::Founder { founders: founders(10) });
    }

    #[test]
    fn a_settled_node_that_names_this_directory_is_enough() {
        let named = Decision::Founder { founders: founders(10) };
        assert_eq!(decided([(2, settled(20, founders(10)))]), named);
        assert_eq!(decided([(2, settled(20, founders(10))), (3, unsettled(30))]), named);
    }

    #[test]
    fn a_directory_that_was_not_there_is_a_replacement() {
        let replacement = replacement(founders(11));
        assert_eq!(decided([(2, settled(20, founders(11)))]), replacement);
        assert_eq!(decided([(2, settled(20, founders(11))), (3, unsettled(30))]), replacement);
        // A cluster from before founders were recorded lists none.
        let unnamed = decided([(2, settled(20, BTreeMap::new()))]);
        assert_eq!(unnamed, Decision::Replacement { founders: BTreeMap::new(), timeline: Timeline::FIRST });
    }

    #[test]
    fn among_contradicting_founders_the_cautious_one_counts() {
        // The directory was lost between the decisions of the two others.
        let torn = decided([(2, settled(20, founders(10))), (3, settled(30, founders(11)))]);
        assert_eq!(torn, replacement(founders(11)));
    }

    #[test]
    fn after_a_recovery_only_the_recovered_nodes_count() {
        let timeline = Timeline::FIRST.next(5);
        // Node 2 has come back with its old disk, which names this directory among the founders.
        let old = settled(20, founders(10));
        let recovered = DirStatus { timeline, ..settled(30, BTreeMap::new()) };
        let expected = Decision::Replacement { founders: BTreeMap::new(), timeline };
        assert_eq!(decided([(2, old), (3, recovered)]), expected);
    }

    #[test]
    fn only_settled_nodes_of_the_newest_timeline_are_members() {
        let timeline = Timeline::FIRST.next(5);
        let recovered = DirStatus { timeline, ..settled(30, BTreeMap::new()) };
        let unused = DirStatus { timeline: timeline.next(6), ..unsettled(40) };
        let answers = [(2, settled(20, founders(10))), (3, recovered), (4, unused)];
        let (found, members) = members(answers.iter().map(|(node, answer)| (*node, answer)));
        assert_eq!((found, members.into_keys().collect::<Vec<u64>>()), (timeline, vec![3]));
    }

    #[test]
    fn answers_of_unknown_nodes_are_ignored() {
        assert_eq!(decided([(9, settled(90, founders(11)))]), Decision::Wait { missing: vec![2, 3] });
    }
}
