use super::samples::*;
use super::*;

fn begun() -> Topology {
    Topology::found(&Change { epoch: 1, what: ChangeKind::Found(Box::new(founding())) })
        .expect("a founding change")
}

fn after(topology: &mut Topology, what: ChangeKind) -> Result<Accepted, ChangeError> {
    let epoch = topology.map().epoch + 1;
    topology.apply(&Change { epoch, what })
}

fn end_split(shard: u32) -> ChangeKind {
    ChangeKind::EndSplit { shard, nodes: Vec::new() }
}

fn placed(shard: u32, nodes: &[u64]) -> ChangeKind {
    ChangeKind::Place(vec![Place { shard, nodes: nodes.to_vec(), pinned: false }])
}

#[test]
fn changes_go_through_the_log_and_other_payloads_are_none() {
    let change = Change { epoch: 7, what: placed(1, &[2, 3]) };
    assert_eq!(Change::decode(&change.encode()), Some(change));
    assert_eq!(Change::decode(b""), None);
    assert_eq!(Change::decode(&[tag::MAP_CHANGE, b'{']), None);
    assert_eq!(Change::decode(&crate::machine::command::encode(1, 2, None, &[])), None);
}

#[test]
fn what_earlier_versions_stored_is_read_with_a_placement() {
    let found = Change { epoch: 1, what: ChangeKind::Found(Box::new(unplaced())) };
    assert_eq!(Topology::found(&found).as_ref(), Some(&begun()));
    assert_eq!(Topology::new(unplaced(), VecDeque::new()), Ok(begun()));
    let end_split = br#"{"epoch":3,"what":{"end_split":{"shard":2,"nodes":[1,2,3]}}}"#;
    let change = Change { epoch: 3, what: ChangeKind::EndSplit { shard: 2, nodes: vec![1, 2, 3] } };
    assert_eq!(Change::decode(&[&[tag::MAP_CHANGE][..], &end_split[..]].concat()), Some(change));
}

#[test]
fn fields_that_have_a_default_may_be_missing_and_unknown_ones_must_be_empty() {
    let decode = |more: &str| {
        let node = r#""id":4,"binary_addr":"n4:1","peer_addr":"n4:2","cores":2,"weight":0,"leaving":false,"store":0"#;
        let entry = format!(r#"{{"epoch":2,"what":{{"put_node":{{{node}{more}}}}}}}"#);
        Change::decode(&[&[tag::MAP_CHANGE][..], entry.as_bytes()].concat())
    };
    let change = Some(Change { epoch: 2, what: ChangeKind::PutNode(node(4)) });
    // `zone` and three addresses are missing.
    assert_eq!(decode(""), change);
    assert_eq!(decode(r#","rack":null"#), change);
    assert_eq!(decode(r#","rack":"r7""#), None);
}

#[test]
fn a_founding_change_needs_the_level_of_its_map() {
    let found = |level| ChangeKind::Found(Box::new(ClusterMap { level, ..founding() }));
    assert_eq!(Change { epoch: 1, what: found(Level(3)) }.level(), Level(3));
}

#[test]
fn a_change_fits_one_epoch_only() {
    let mut topology = begun();
    let change = Change { epoch: 2, what: ChangeKind::PutNode(node(4)) };
    assert!(topology.apply(&change).is_ok());
    assert_eq!(topology.apply(&change), Err(ChangeError::Epoch { wanted: 2, found: 2 }));
    assert_eq!((topology.map().epoch, topology.map().nodes.len()), (2, 4));
}

#[test]
fn replicas_follow_the_cores_of_their_node() {
    let mut topology = begun();
    after(&mut topology, ChangeKind::RaiseLevel { level: level::REGROUPING, replicas: None }).unwrap();
    let mut map = (**topology.map()).clone();
    map.shards[1].replicas = [1, 2].map(|node| ReplicaInfo { node, core: 1 }).to_vec();
    let what = ChangeKind::PutNode(NodeInfo { cores: 1, ..node(2) });
    Change { epoch: map.epoch + 1, what }.apply(&mut map).unwrap();
    assert_eq!(map.shards[1].replicas, [ReplicaInfo { node: 1, core: 1 }, ReplicaInfo { node: 2, core: 0 }]);
}

#[test]
fn a_node_joins_moves_and_leaves() {
    let mut topology = begun();
    after(&mut topology, ChangeKind::PutNode(node(4))).unwrap();
    after(&mut topology, ChangeKind::SetLeaving { node: 4, leaving: true }).unwrap();
    let moved = NodeInfo { binary_addr: "elsewhere:1".into(), ..node(4) };
    after(&mut topology, ChangeKind::PutNode(moved.clone())).unwrap();
    assert_eq!(
        topology.map().node(4),
        Some(&NodeInfo { leaving: true, ..moved }),
        "a leaving node that announces itself still leaves"
    );
    let cores = NodeInfo { cores: 3, ..node(4) };
    assert!(matches!(after(&mut topology, ChangeKind::PutNode(cores)), Err(ChangeError::Nonsense(_))));
    after(&mut topology, placed(1, &[4, 1, 2])).unwrap();
    let gone = ChangeKind::RemoveNode { node: 4 };
    assert_eq!(after(&mut topology, gone.clone()), Err(ChangeError::StillPlaced { node: 4, shard: 1 }));
    assert_eq!(
        after(&mut topology, ChangeKind::RemoveNode { node: 3 }),
        Err(ChangeError::StillPlaced { node: 3, shard: 0 }),
        "a founder"
    );
    after(&mut topology, placed(1, &[1, 2, 3])).unwrap();
    after(&mut topology, gone).unwrap();
    assert!(topology.map().node(4).is_none());
}

#[test]
fn a_shard_is_placed_on_known_nodes_once_each() {
    let mut topology = begun();
    for (shard, nodes) in [(1, vec![]), (1, vec![1, 1]), (1, vec![1, 9]), (7, vec![1])] {
        assert!(after(&mut topology, placed(shard, &nodes)).is_err(), "{shard} {nodes:?}");
    }
    let both = ChangeKind::Place(vec![
        Place { shard: 1, nodes: vec![2, 1], pinned: true },
        Place { shard: 2, nodes: vec![9], pinned: false },
    ]);
    assert!(after(&mut topology, both).is_err());
    assert_eq!(topology.map(), begun().map(), "all or nothing");
    after(&mut topology, ChangeKind::Place(vec![Place { shard: 1, nodes: vec![2, 1], pinned: true }]))
        .unwrap();
    let plan = &topology.map().shards[1].plan;
    assert_eq!((&plan.placed[..], plan.pinned, plan.copies, plan.epoch), (&[2, 1][..], true, 3, 2));
    after(&mut topology, ChangeKind::Unpin).unwrap();
    let plan = &topology.map().shards[1].plan;
    assert_eq!((plan.pinned, plan.copies), (false, 3), "it gets back what it had before the pin");
}

#[test]
fn a_node_that_has_left_is_listed_nowhere() {
    let mut topology = begun();
    let split = Split { at: 9000, into: 3 };
    after(&mut topology, ChangeKind::BeginSplit { shard: 2, split }).unwrap();
    after(&mut topology, end_split(2)).unwrap();
    after(&mut topology, ChangeKind::PutNode(node(4))).unwrap();
    let all = (0..=3).map(|shard| Place { shard, nodes: vec![1, 2, 4], pinned: false }).collect();
    after(&mut topology, ChangeKind::Place(all)).unwrap();
    after(&mut topology, ChangeKind::RemoveNode { node: 3 }).unwrap();
    // Reports from leaders are not in the log, so the map must be routable without them.
    let map = (**topology.map()).clone();
    assert!(map.shards.iter().all(|shard| shard.replica_on(3).is_none() && shard.replica_on(1).is_some()));
    map.into_routing().expect("a sound map");
}

#[test]
fn a_split_keeps_every_slot_owned_once() {
    let mut topology = begun();
    let split = Split { at: 9000, into: 3 };
    for (shard, split) in [
        (0, split),
        (1, split),
        (2, Split { at: 8192, into: 3 }),
        (2, Split { at: 16384, into: 3 }),
        (2, Split { into: 4, ..split }),
    ] {
        assert!(after(&mut topology, ChangeKind::BeginSplit { shard, split }).is_err(), "{shard} {split:?}");
    }
    assert!(after(&mut topology, end_split(2)).is_err());
    after(&mut topology, ChangeKind::BeginSplit { shard: 2, split }).unwrap();
    assert!(
        after(&mut topology, ChangeKind::BeginSplit { shard: 1, split: Split { at: 5, into: 3 } }).is_err()
    );
    after(&mut topology, end_split(2)).unwrap();
    let map = (**topology.map()).clone();
    assert_eq!(map.shards[2].slots, Some(SlotRange { first: 8192, last: 8999 }));
    assert_eq!(map.shards[3].slots, Some(SlotRange { first: 9000, last: 16383 }));
    assert_eq!(map.shards[3].replicas, (1..=3).map(|node| ReplicaInfo { node, core: 1 }).collect::<Vec<_>>());
    assert!(map.shards[3].plan.founders.is_empty() && map.shards[2].plan.split.is_none());
    assert_eq!(
        (&map.shards[2].plan.placed[..], &map.shards[3].plan.placed[..]),
        (&[3, 1, 2][..], &[3, 1, 2][..]),
        "the child is where its parent is"
    );
    let routing = map.into_routing().expect("a sound map");
    assert!((0..16384).all(|slot| routing.shard_of_slot(slot).is_some()));
}

#[test]
fn earlier_maps_are_available_within_the_history() {
    let mut topology = begun();
    let mut maps = vec![(**topology.map()).clone()];
    for step in 0..HISTORY_MIN + FORGOTTEN_AT_ONCE + 10 {
        let nodes = if step.is_multiple_of(2) { [1, 2, 3] } else { [3, 2, 1] };
        after(&mut topology, placed(1, &nodes)).unwrap();
        maps.push((**topology.map()).clone());
    }
    let last = maps.last().unwrap().epoch;
    for map in maps[FORGOTTEN_AT_ONCE..].iter().step_by(31).chain([maps.last().unwrap()]) {
        assert_eq!(topology.at(map.epoch).as_ref(), Some(map));
    }
    let base = topology.base().epoch;
    assert_eq!(base, 1 + u64::try_from(FORGOTTEN_AT_ONCE).unwrap());
    assert_eq!((topology.at(base - 1), topology.at(last + 1)), (None, None));
    assert_eq!(Topology::new(topology.base().clone(), topology.changes.clone()), Ok(topology));
}
