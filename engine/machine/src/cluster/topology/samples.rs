//! Cluster maps and changes for tests.

use proptest::prelude::*;

use super::*;

pub fn node(id: u64) -> NodeInfo {
    NodeInfo {
        id,
        binary_addr: format!("n{id}:1"),
        peer_addr: format!("n{id}:2"),
        cores: 2,
        ..NodeInfo::default()
    }
}

pub fn founding() -> ClusterMap {
    let mut map = unplaced();
    placement::place_founders(&mut map);
    map
}

/// Creates a map as earlier versions stored it.
pub(super) fn unplaced() -> ClusterMap {
    let shard = |id: u32, slots: Option<(u16, u16)>| ShardInfo {
        id,
        slots: slots.map(|(first, last)| SlotRange { first, last }),
        replicas: (1..=3).map(|node| ReplicaInfo { node, core: id % 2 }).collect(),
        leader: None,
        plan: ShardPlan { epoch: 1, founders: vec![1, 2, 3], ..ShardPlan::default() },
    };
    ClusterMap {
        users: Default::default(),
        settings: Default::default(),
        epoch: 1,
        nodes: (1..=3).map(node).collect(),
        shards: vec![shard(0, None), shard(1, Some((0, 8191))), shard(2, Some((8192, 16383)))],
        level: Level(0),
    }
}

/// Random changes; many of them do not fit the map.
pub fn whats() -> impl Strategy<Value = ChangeKind> {
    let nodes = || prop::collection::vec(1..7u64, 1..4);
    let places = prop::collection::vec((0..6u32, nodes(), any::<bool>()), 1..3);
    prop_oneof![
        3 => (1..7u64, any::<bool>()).prop_map(|(id, moved)| {
            let zone = moved.then(|| "z".to_owned());
            ChangeKind::PutNode(NodeInfo { zone, ..node(id) })
        }),
        1 => (1..7u64, any::<bool>()).prop_map(|(node, leaving)| ChangeKind::SetLeaving { node, leaving }),
        2 => (1..7u64).prop_map(|node| ChangeKind::RemoveNode { node }),
        6 => places.prop_map(|places| {
            let place = |(shard, mut nodes, pinned): (u32, Vec<u64>, bool)| {
                nodes.dedup();
                Place { shard, nodes, pinned }
            };
            ChangeKind::Place(places.into_iter().map(place).collect())
        }),
        1 => Just(ChangeKind::Unpin),
        3 => (1..6u32, 0..16384u16, 3..7u32)
            .prop_map(|(shard, at, into)| ChangeKind::BeginSplit { shard, split: Split { at, into } }),
        3 => (1..6u32).prop_map(|shard| ChangeKind::EndSplit { shard, nodes: Vec::new() }),
        1 => (0..3u16).prop_map(|level| ChangeKind::RaiseLevel { level: Level(level), replicas: None }),
    ]
}
