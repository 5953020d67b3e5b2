//! Initial placement of shards: slot ranges, replicas, cores and preferred leaders.
//!
//! Each shard starts with `cluster.replicas` replicas. Their nodes, and the preferred leaders, rotate from shard
//! to shard, and the replicas on a node are spread over its cores. All nodes derive the same map from the same
//! configuration. Afterwards the controller ([`crate::cluster::controller`]) decides where shards are placed.
//!
//! The first map must stay as it is, because the founders may run different versions. If the numbers of nodes and
//! cores have a common divisor, it leaves cores without leaders. The controller corrects that at once: see [`planned`].

use net::map::{ClusterMap, META_SHARD, NodeInfo, ReplicaInfo, ShardInfo, ShardPlan, SlotRange};
use net::slot::SLOT_COUNT;

use super::level::Level;
use super::{replica_id, replicas};
use crate::config::{ClusterNode, Config};
use crate::width::usize_of;

pub mod plan;

/// Returns the slots of user shard `shard` (from 1) if `shards` of them divide all slots
/// evenly.
pub(crate) fn slot_range(shard: u32, shards: u32) -> SlotRange {
    assert!(shard >= 1 && shard <= shards, "user shards are numbered from 1");
    let bound = |position: u32| u64::from(position) * u64::from(SLOT_COUNT) / u64::from(shards);
    let slot = |slot: u64| u16::try_from(slot).expect("below 16384");
    SlotRange { first: slot(bound(shard - 1)), last: slot(bound(shard) - 1) }
}

/// Returns the core that hosts a shard's replica on a node with `cores` cores.
pub fn core_of(shard: u32, cores: u32) -> u32 {
    shard % cores
}

/// True if two cores of different nodes exchange messages. Each is given with the number of its node's cores.
///
/// They do if some shard number leads to both, or if one is a first core, which gets the reports of all. During a split, a
/// parent's replicas also supply values to the child's.
pub fn are_linked(map: &ClusterMap, (core, cores): (u32, u32), (other, other_cores): (u32, u32)) -> bool {
    let have = |own, others| core_of(own, cores) == core && core_of(others, other_cores) == other;
    let mut splits = map.shards.iter().filter_map(|shard| Some((shard.id, shard.plan.split?.into)));
    core == 0
        || other == 0
        || (0..other_cores).any(|round| core_of(core + round * cores, other_cores) == other)
        || splits.any(|(parent, child)| have(parent, child) || have(child, parent))
}

/// Returns the node that should lead a shard if all nodes are healthy. Rotates over the nodes, so that
/// leaders are spread evenly.
pub fn preferred_leader(shard: u32, nodes: &[u64]) -> u64 {
    *nodes.iter().min_by_key(|node| leader_rank(shard, **node, nodes)).expect("a cluster has nodes")
}

/// Returns a node's rank as leader of a shard; 0 is the preferred leader. The order of the other ranks
/// differs from shard to shard, so that the shards of a lost node are spread over all remaining nodes.
pub(crate) fn leader_rank(shard: u32, node: u64, nodes: &[u64]) -> usize {
    let place = nodes.iter().position(|other| *other == node).expect("a node of the cluster");
    let shard = usize_of(shard);
    match (place + nodes.len() - shard % nodes.len()) % nodes.len() {
        0 => 0,
        after => 1 + (after - 1 + shard / nodes.len()) % (nodes.len() - 1),
    }
}

/// Returns the nodes that vote, by rank: in the order of the placement, then by `leader_rank`.
pub fn ranked(shard: u32, members: &raft::ConfState, placed: &[u64]) -> Vec<u64> {
    let all = voter_nodes(members);
    let mut nodes = all.clone();
    nodes.sort_by_key(|node| match placed.iter().position(|other| other == node) {
        Some(turn) => (0, turn),
        None => (1, leader_rank(shard, *node, &all)),
    });
    nodes
}

/// Returns a node's election priority, by its rank among the voters: see [`raft::Config::priority`].
pub fn priority(node: u64, ranked: &[u64]) -> u8 {
    let Some(turn) = ranked.iter().position(|other| *other == node) else { return 0 };
    let below = turn * (usize::from(u8::MAX) / ranked.len());
    u8::MAX - u8::try_from(below).expect("a turn is below the number of nodes")
}

/// Creates the initial cluster map from a configuration, without leaders.
pub fn cluster_map(config: &Config) -> ClusterMap {
    let nodes: Vec<NodeInfo> = config.cluster.nodes.iter().map(node_info).collect();
    let shard = |id| {
        let founders = founding_nodes(&nodes, config.cluster.replicas, id);
        let replica = |node: &NodeInfo| ReplicaInfo { node: node.id, core: core_of(id, node.cores) };
        let replicas: Vec<ReplicaInfo> = founders.map(replica).collect();
        let founders = replicas.iter().map(|replica| replica.node).collect();
        ShardInfo {
            id,
            slots: (id != META_SHARD).then(|| slot_range(id, config.cluster.shards)),
            replicas,
            leader: None,
            plan: ShardPlan { epoch: 1, founders, ..ShardPlan::default() },
        }
    };
    let shards = (META_SHARD..=config.cluster.shards).map(shard).collect();
    let mut map = ClusterMap { epoch: 1, nodes, shards, ..ClusterMap::default() };
    place_founders(&mut map);
    map
}

/// Returns the first map of a cluster that was founded at this feature level.
pub fn first_map(config: &Config, level: Level) -> ClusterMap {
    let mut map = ClusterMap { level, ..cluster_map(config) };
    let chosen = Some(config.cluster.replicas).filter(|count| (1..replicas::DEFAULT).contains(count));
    replicas::choose(&mut map, chosen);
    map
}

/// Places the shards that have no placement where they started. There are such shards in new maps, and in
/// stored maps of earlier versions.
pub fn place_founders(map: &mut ClusterMap) {
    for shard in map.shards.iter_mut().filter(|shard| shard.plan.placed.is_empty()) {
        let ShardPlan { placed, founders, copies, .. } = &mut shard.plan;
        placed.clone_from(founders);
        placed.sort_by_key(|node| leader_rank(shard.id, *node, founders));
        *copies = u32::try_from(founders.len()).expect("nodes are numbered in 20 bits");
    }
}

/// Returns the nodes on which each shard of a map should be placed, by rank: see `plan::plan_on_cores`.
pub fn planned(map: &ClusterMap, is_available: impl Fn(&NodeInfo) -> bool) -> Vec<Vec<u64>> {
    let node = |node: &NodeInfo| plan::PlacedNode {
        id: node.id,
        zone: node.zone.clone().unwrap_or_default(),
        weight: node.weight.max(1),
        available: is_available(node),
    };
    let shard = |shard: &ShardInfo| plan::PlacedShard {
        id: shard.id,
        replicas: copies(&shard.plan),
        current: shard.plan.placed.clone(),
        pinned: shard.plan.pinned,
    };
    let nodes: Vec<plan::PlacedNode> = map.nodes.iter().map(node).collect();
    let shards: Vec<plan::PlacedShard> = map.shards.iter().map(shard).collect();
    plan::plan_on_cores(&nodes, &map.nodes.iter().map(|node| (node.id, node.cores)).collect(), &shards)
}

/// Reorders the result of [`planned`], so that the nodes of the zones for leaders come first, and their cores share the leaders evenly.
pub(super) fn lead_from_zones(map: &ClusterMap, planned: &mut [Vec<u64>]) {
    let far = Vec::from_iter(
        map.nodes.iter().map(|node| node.id).filter(|node| super::settings::is_far(map, *node)),
    );
    let mut led = std::collections::BTreeMap::<(u64, Option<u32>), u64>::new();
    let is_free = |shard: &ShardInfo| !shard.plan.pinned && !far.is_empty();
    for (shard, nodes) in map.shards.iter().zip(planned).filter(|(shard, _)| is_free(shard)) {
        let size = |node: u64| map.node(node).map_or((1, 1), |node| (node.cores.max(1), node.weight.max(1)));
        let places = |node: u64| [(node, Some(core_of(shard.id, size(node).0))), (node, None)];
        let shares = |node: u64| {
            let [of_core, of_node] = places(node).map(|place| led.get(&place).map_or(0, |count| count << 20));
            [of_core * u64::from(size(node).0), of_node].map(|share| share / u64::from(size(node).1))
        };
        nodes.sort_by_key(
            |node| if far.contains(node) { (true, [0; 2], 0) } else { (false, shares(*node), *node) },
        );
        nodes
            .first()
            .into_iter()
            .flat_map(|node| places(*node))
            .for_each(|place| *led.entry(place).or_default() += 1);
    }
}

/// Returns a new cluster's map with the followers of each node's shards on all other nodes in turn.
///
/// Founders share shards only with their neighbours, so those few would have to send all data of a lost node.
pub fn scattered(map: &ClusterMap) -> ClusterMap {
    let (mut map, count) = (map.clone(), map.nodes.len());
    for ShardInfo { id, plan, .. } in map.shards.iter_mut().skip(1) {
        let (first, followers) = (usize_of(*id) % count, copies(plan).saturating_sub(1));
        if followers > 0 && count - 1 > 2 * followers {
            let turn = usize_of(*id) / count * followers;
            let steps = (turn..turn + followers).map(|turn| 1 + turn % (count - 1));
            plan.placed =
                [0].into_iter().chain(steps).map(|step| map.nodes[(first + step) % count].id).collect();
        }
    }
    map
}

/// Returns the desired number of nodes of a shard.
pub fn copies(plan: &ShardPlan) -> usize {
    if plan.pinned { plan.placed.len() } else { usize_of(plan.copies) }
}

/// Converts a node of the configuration to its entry in the map.
pub fn node_info(node: &ClusterNode) -> NodeInfo {
    NodeInfo {
        id: node.id,
        binary_addr: node.binary.clone(),
        peer_addr: node.peer.clone(),
        cores: node.cores,
        resp_addr: node.resp.clone(),
        resp_cluster_addr: node.resp_cluster.clone(),
        http_addr: node.http.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
        ..NodeInfo::default()
    }
}

/// Returns this node's entry for the cluster map.
pub fn own_entry(config: &Config, store: u64) -> NodeInfo {
    NodeInfo { store, ..node_info(config.this_node()) }
}

/// True if a shard has a replica on a node, or is placed there.
pub fn is_placed(shard: &ShardInfo, node: u64) -> bool {
    shard.replica_on(node).is_some() || shard.plan.placed.contains(&node)
}

/// Returns the nodes on which a shard starts, ordered by id. `replicas` 0 means all nodes.
fn founding_nodes(nodes: &[NodeInfo], replicas: u32, shard: u32) -> impl Iterator<Item = &NodeInfo> {
    let count = if replicas == 0 { nodes.len() } else { usize_of(replicas) };
    let first = usize_of(shard) % nodes.len();
    let chosen = move |place: usize| (place + nodes.len() - first) % nodes.len() < count;
    nodes.iter().enumerate().filter(move |(place, _)| chosen(*place)).map(|(_, node)| node)
}

/// Returns the initial members of a shard's group if it starts with an empty log: a replica of the founding
/// generation on each of its founding nodes. Empty for unknown shards and for those created later: their
/// replicas start from a snapshot.
pub fn founders(map: &ClusterMap, shard: u32) -> raft::ConfState {
    let founders = map.shard(shard).map_or(&[][..], |info| &info.plan.founders);
    let id = |node: &u64| raft::NodeId(replica_id::raft_id(*node, replica_id::FOUNDING));
    raft::ConfState { voters: founders.iter().map(id).collect(), ..raft::ConfState::default() }
}

/// Returns the slots of a shard before its first split. The children of splits have no founders, and a shard keeps its
/// first slot, so the slots end where those of the next founding shard begin. For a child, returns its slots in the map.
pub fn founding_slots(map: &ClusterMap, shard: u32) -> Option<SlotRange> {
    let info = map.shard(shard)?;
    let slots = info.slots?;
    if info.plan.founders.is_empty() {
        return Some(slots);
    }
    let founding = map.shards.iter().filter(|other| !other.plan.founders.is_empty());
    let next =
        founding.filter_map(|other| Some(other.slots?.first)).filter(|first| *first > slots.first).min();
    Some(SlotRange { first: slots.first, last: next.unwrap_or(SLOT_COUNT) - 1 })
}

/// Returns the nodes whose replicas vote, or will vote after the current membership change, ordered by id.
pub fn voter_nodes(members: &raft::ConfState) -> Vec<u64> {
    replica_id::nodes_of(members.voters.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_every_slot_once() {
        for shards in [1, 2, 3, 16, 17, 1000, 4096] {
            let mut next = 0;
            for shard in 1..=shards {
                let SlotRange { first, last } = slot_range(shard, shards);
                assert_eq!(u32::from(first), next, "shard {shard} of {shards}");
                assert!(last >= first);
                next = u32::from(last) + 1;
            }
            assert_eq!(next, u32::from(SLOT_COUNT));
        }
    }

    #[test]
    fn founding_slots_include_those_of_all_later_children() {
        let shard = |id, first, last, founders: &[u64]| ShardInfo {
            id,
            slots: (id != META_SHARD).then_some(SlotRange { first, last }),
            plan: ShardPlan { founders: founders.to_vec(), ..ShardPlan::default() },
            ..ShardInfo::default()
        };
        // Shard 1 was split twice, and shard 2 once.
        let shards = vec![
            shard(0, 0, 0, &[1]),
            shard(1, 0, 99, &[1]),
            shard(2, 8192, 8999, &[1]),
            shard(3, 200, 8191, &[]),
            shard(4, 100, 199, &[]),
            shard(5, 9000, 16383, &[]),
        ];
        let map = ClusterMap { shards, ..ClusterMap::default() };
        let found =
            [0, 1, 2, 4, 9].map(|shard| founding_slots(&map, shard).map(|slots| (slots.first, slots.last)));
        assert_eq!(found, [None, Some((0, 8191)), Some((8192, 16383)), Some((100, 199)), None]);
    }

    #[test]
    fn shards_begin_on_as_many_nodes_as_wanted_and_spread_over_all() {
        let nodes: Vec<NodeInfo> = (1..=4)
            .map(|id| NodeInfo {
                id,
                binary_addr: String::new(),
                peer_addr: String::new(),
                cores: 1,
                ..NodeInfo::default()
            })
            .collect();
        let on = |replicas, shard| -> Vec<u64> {
            founding_nodes(&nodes, replicas, shard).map(|node| node.id).collect()
        };
        assert_eq!([on(3, 0), on(3, 1), on(3, 2), on(3, 3)], [[1, 2, 3], [2, 3, 4], [1, 3, 4], [1, 2, 4]]);
        assert_eq!((on(0, 5), on(1, 5)), (vec![1, 2, 3, 4], vec![2]));
    }

    #[test]
    fn links_grow_with_the_cores_and_serve_every_shard_and_split() {
        let mut map = ClusterMap::default();
        let count = |map: &ClusterMap, cores: u32| {
            (0..cores * cores)
                .filter(|pair| are_linked(map, (pair / cores, cores), (pair % cores, cores)))
                .count()
        };
        assert_eq!([1, 2, 8, 32].map(|cores| count(&map, cores)), [1, 4, 22, 94]);
        for (shard, cores, others) in (0..60).flat_map(|shard| [(shard, 4, 6), (shard, 6, 4), (shard, 3, 5)])
        {
            assert!(are_linked(&map, (core_of(shard, cores), cores), (core_of(shard, others), others)));
        }
        let plan = ShardPlan { split: Some(net::map::Split { at: 1, into: 11 }), ..ShardPlan::default() };
        map.shards.push(ShardInfo { id: 2, plan, ..ShardInfo::default() });
        assert_eq!(count(&map, 8), 24);
        assert!(are_linked(&map, (2, 8), (3, 8)) && are_linked(&map, (3, 8), (2, 8)));
    }

    #[test]
    fn leaders_and_cores_spread_evenly() {
        let nodes = [1, 2, 3];
        let mut led = [0; 4];
        for shard in 1..=15 {
            led[usize::try_from(preferred_leader(shard, &nodes)).unwrap()] += 1;
        }
        assert_eq!(led, [0, 5, 5, 5]);
        // If node 1 is lost, each of the other nodes takes over half of its shards.
        let successors_of = |successor| {
            let inherits = |shard: &u32| {
                leader_rank(*shard, 1, &nodes) == 0 && leader_rank(*shard, successor, &nodes) == 1
            };
            (0..12).filter(inherits).count()
        };
        assert_eq!((successors_of(2), successors_of(3)), (2, 2));
        assert_eq!([0, 1, 2].map(|turn| priority(nodes[turn], &nodes)), [255, 170, 85]);
        assert_eq!((priority(9, &[9]), priority(8, &[9])), (255, 0));
        let voters = nodes.iter().map(|node| raft::NodeId(replica_id::raft_id(*node, 0))).collect();
        let members = raft::ConfState { voters, ..raft::ConfState::default() };
        assert_eq!(ranked(1, &members, &[]), [2, 3, 1]);
        assert_eq!(ranked(1, &members, &[3, 9, 1]), [3, 1, 2], "members on other nodes come last");
        assert_eq!((0..8).map(|shard| core_of(shard, 4)).collect::<Vec<_>>(), [0, 1, 2, 3, 0, 1, 2, 3]);
    }
}
