//! The number of replicas follows the number of nodes, from feature level 9.
//!
//! A cluster has a **goal**: the number that the operator has chosen, or three. Each shard gets that many replicas, or one on
//! each node if there are fewer. So two nodes have two replicas: they survive no failure, but neither disk has the only copy.
//!
//! The number changes in the same epoch as the nodes. So the controller never spreads single replicas over nodes that have
//! room for copies, and no map shows a grown cluster as complete.
//!
//! Invariant: only a change that an operator has confirmed lowers the number (see [`reduction`]).

use std::sync::Arc;

use net::map::{ClusterMap, SettingChange, ShardInfo};

use super::level::GROWING_REPLICAS;
use super::placement::copies;
use super::topology::{ChangeKind, Topology};
use crate::width::usize_of;

/// The least number that survives the failure of a node. Each further replica makes all writes slower.
pub const DEFAULT: u32 = 3;

/// Stores the operator's choice, or removes it. Below level 9 a map has none.
pub fn choose(map: &mut ClusterMap, count: Option<u32>) {
    let count = count.filter(|_| map.level >= GROWING_REPLICAS);
    if count != map.settings.replicas {
        Arc::make_mut(&mut map.settings).replicas = count;
    }
}

/// Returns the number below three that the operator has chosen before the cluster reached level 9, which could not store it.
/// `configured` is this node's `cluster.replicas`.
///
/// Without evidence of a choice, the replicas rise: a needless copy costs space, and a missing one costs data.
pub fn chosen_earlier(topology: &Topology, configured: u32) -> Option<u32> {
    let least = |map: &ClusterMap| map.shards.iter().map(|shard| shard.plan.copies).min();
    let (count, first) = (least(topology.map())?, topology.base());
    let was_set =
        topology.changes().any(|it| matches!(&it.what, ChangeKind::Set(SettingChange::Replicas(_))));
    // By default, each founder gets a replica.
    let began_with_fewer = first.epoch == 1 && usize_of(least(first)?) < first.nodes.len();
    (count < DEFAULT && (configured == count || was_set || began_with_fewer)).then_some(count)
}

/// Returns the number of nodes that are not leaving.
pub fn staying(map: &ClusterMap) -> u32 {
    let count = map.nodes.iter().filter(|node| !node.leaving).count();
    u32::try_from(count).expect("nodes are numbered in 20 bits")
}

fn goal(map: &ClusterMap) -> u32 {
    map.settings.replicas.unwrap_or(DEFAULT)
}

/// True if [`grow`] may change shards when the map gets another node.
pub(super) fn may_grow(map: &ClusterMap) -> bool {
    let goal = goal(map);
    map.shards.iter().any(|shard| shard.plan.copies < goal)
}

/// Raises the number towards the goal. A pin to as many nodes as all shards had has chosen only the nodes, so it ends.
pub(super) fn grow(map: &mut ClusterMap) {
    if map.level < GROWING_REPLICAS {
        return;
    }
    let count = goal(map).min(staying(map));
    for ShardInfo { plan, .. } in map.shards.iter_mut().filter(|shard| shard.plan.copies < count) {
        plan.pinned &= !(usize_of(plan.copies)..usize_of(count)).contains(&plan.placed.len());
        plan.copies = count;
    }
}

/// True if [`shrink`] may change shards when another node leaves.
pub(super) fn may_shrink(map: &ClusterMap) -> bool {
    let staying = staying(map);
    map.shards.iter().any(|it| it.plan.copies >= staying || copies(&it.plan) >= usize_of(staying))
}

/// Lowers the number to that of the nodes that stay. The goal remains, so the next node that joins restores the replicas.
pub(super) fn shrink(map: &mut ClusterMap) {
    let count = staying(map);
    if map.level < GROWING_REPLICAS || count == 0 {
        return;
    }
    let before = map.shards.iter().map(|shard| shard.plan.copies).min().unwrap_or(0);
    if before > count.max(goal(map)) && map.settings.replicas.is_none() {
        choose(map, Some(before));
    }
    for ShardInfo { plan, .. } in &mut map.shards {
        plan.pinned &= plan.placed.len() <= usize_of(count);
        plan.copies = plan.copies.min(count);
    }
}

/// Describes the replicas that a change of the map deletes without a replacement, if there are any.
pub fn reduction(before: &ClusterMap, after: &ClusterMap) -> Option<String> {
    before.shards.iter().zip(&after.shards).find_map(|(before, after)| {
        let (id, from, to) = (before.id, copies(&before.plan), copies(&after.plan));
        (to < from).then(|| format!("this deletes replicas: shard {id} has {from}, and would keep {to}"))
    })
}

#[cfg(test)]
mod tests {
    use net::protocol::Assignment;

    use net::map::ShardPlan;

    use super::*;
    use crate::cluster::level::Level;
    use crate::cluster::settings::{self, REPLICAS};
    use crate::cluster::topology::samples::{founding, node};
    use crate::cluster::topology::{Change, Place, Recent, decided, digest};

    /// A cluster that begins at level 8, and whose changes are also applied as another node gets them.
    struct Cluster(Topology);

    impl Cluster {
        fn founded(nodes: u64, replicas: u64) -> Cluster {
            let mut map =
                ClusterMap { nodes: (1..=nodes).map(node).collect(), level: Level(8), ..founding() };
            for shard in &mut map.shards {
                shard.plan = ShardPlan { founders: (1..=replicas).collect(), ..ShardPlan::default() };
            }
            Cluster(Topology::found(&Change { epoch: 1, what: ChangeKind::Found(Box::new(map)) }).unwrap())
        }

        /// Returns the number of replicas of each shard after the change.
        fn change(&mut self, what: ChangeKind) -> Vec<usize> {
            let mut copy = ClusterMap::clone(self.0.map());
            let change = Change::decode(&Change { epoch: copy.epoch + 1, what }.encode()).unwrap();
            let mut recent = Recent::of(&copy);
            recent.apply(&mut copy, &change).unwrap();
            self.0.apply(&change).unwrap();
            assert_eq!((decided(&copy), recent.digest()), (decided(self.0.map()), digest(&copy)));
            copy.shards.iter().map(|shard| copies(&shard.plan)).collect()
        }

        fn upgrade(&mut self, configured: u32) -> Vec<usize> {
            let replicas = chosen_earlier(&self.0, configured);
            self.change(ChangeKind::RaiseLevel { level: GROWING_REPLICAS, replicas })
        }

        fn join(&mut self, id: u64) -> Vec<usize> {
            self.change(ChangeKind::PutNode(node(id)))
        }

        fn set_leaving(&mut self, node: u64, leaving: bool) -> Vec<usize> {
            self.change(ChangeKind::SetLeaving { node, leaving })
        }

        fn set(&mut self, count: u32) -> Vec<usize> {
            let what = settings::change(&Assignment::new(REPLICAS, count), self.0.map(), usize::MAX);
            self.change(what.unwrap().expect("it has an effect"))
        }

        fn pin(&mut self, shard: u32, nodes: &[u64]) {
            self.change(ChangeKind::Place(vec![Place { shard, nodes: nodes.to_vec(), pinned: true }]));
        }
    }

    #[test]
    fn replicas_rise_to_three_as_nodes_join() {
        let mut cluster = Cluster::founded(1, 1);
        assert_eq!(cluster.upgrade(0), [1; 3]);
        assert_eq!([2, 3, 4].map(|id| cluster.join(id)), [[2; 3], [3; 3], [3; 3]]);
    }

    #[test]
    fn chosen_number_stays() {
        let mut set = Cluster::founded(1, 1);
        set.upgrade(0);
        set.set(1);
        let mut configured = Cluster::founded(1, 1);
        configured.upgrade(1);
        for mut cluster in [set, configured] {
            assert_eq!([2, 3].map(|id| cluster.join(id)), [[1; 3]; 2]);
            assert_eq!(cluster.set(2), [2; 3]);
            assert_eq!(cluster.join(4), [2; 3]);
        }
    }

    #[test]
    fn upgraded_cluster_grows_unless_its_number_was_chosen() {
        let grown = || {
            let mut cluster = Cluster::founded(1, 1);
            assert_eq!([2, 3].map(|id| cluster.join(id)), [[1; 3]; 2], "level 8 adds no replicas");
            cluster
        };
        assert_eq!([0, 3, 1].map(|configured| grown().upgrade(configured)), [[3; 3], [3; 3], [1; 3]]);
        let mut lowered = grown();
        lowered.set(3);
        lowered.set(1);
        assert_eq!(lowered.upgrade(0), [1; 3]);
        assert_eq!(Cluster::founded(3, 2).upgrade(0), [2; 3]);
        assert_eq!(Cluster::founded(5, 5).upgrade(0), [5; 3]);
    }

    #[test]
    fn replicas_return_after_a_node_has_left() {
        for nodes in [2, 3, 5] {
            let mut cluster = Cluster::founded(nodes, nodes);
            let all = cluster.upgrade(0);
            let before = cluster.0.map().clone();
            assert_eq!(cluster.set_leaving(2, true), [all[0] - 1; 3]);
            assert!(reduction(&before, cluster.0.map()).is_some());
            assert_eq!(cluster.set_leaving(2, false), all);
            cluster.set_leaving(2, true);
            assert_eq!(cluster.join(9), all);
        }
    }

    #[test]
    fn pin_ends_unless_it_has_chosen_a_number() {
        let mut cluster = Cluster::founded(2, 2);
        cluster.upgrade(0);
        cluster.pin(1, &[2, 1]);
        cluster.pin(2, &[2]);
        assert_eq!(cluster.join(3), [3, 3, 1]);
        cluster.pin(1, &[1, 2, 3]);
        assert_eq!(cluster.set_leaving(3, true), [2, 2, 1]);
    }
}
