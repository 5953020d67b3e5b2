//! The number of replicas, the removal of dead nodes, and automatic splits.

use super::*;
use crate::cluster::level::FLOOR;
use crate::cluster::settings::{self, REPLICAS};
use net::protocol::Assignment;

fn seconds(count: u64) -> Nanos {
    Nanos::from_millis(count * 1_000)
}

impl World {
    /// Creates a settled cluster with settings, in which no node counts as dead.
    fn growing(nodes: u64, shards: u32) -> World {
        let mut world = World { replace_after: Nanos::ZERO, led_for: FOR_EVER, ..World::new(nodes, shards) };
        world.change(ChangeKind::RaiseLevel { level: FLOOR, replicas: None });
        world.settle();
        world
    }

    fn set(&mut self, name: &str, value: &str) {
        let what = settings::change(&Assignment::new(name, value), self.topology.map(), usize::MAX);
        self.change(what.unwrap().expect("it has an effect"));
    }

    fn replicas(&self) -> Vec<usize> {
        self.reports.values().map(|report| report.voters.len()).collect()
    }

    /// Repeats a request to split a shard, once a second. Returns the seconds after which a split was proposed.
    fn request_split(&mut self, shard: u32, at: u16, seconds_max: u64) -> Option<u64> {
        (0..seconds_max).find(|_| {
            let what = self.with_view(|controller, view| {
                let what = controller.next(view);
                controller.on_split_request(view.map, &view.reports[&shard], at, view.now);
                what
            });
            (self.now, self.led_for) =
                (self.now.saturating_add(seconds(1)), self.led_for.saturating_add(seconds(1)));
            matches!(what, Some(ChangeKind::BeginSplit { shard: it, split }) if it == shard && split.at == at)
        })
    }
}

#[test]
fn meta_shard_grows_first_and_shrinks_last() {
    let mut world = World::growing(5, 6);
    for (count, position) in [(5, 0), (3, 6), (1, 6)] {
        let before = world.topology.map().epoch + 1;
        world.set(REPLICAS, &count.to_string());
        world.settle();
        assert_eq!(world.replicas(), [count; 7]);
        let has_count = |shard: &&ShardInfo| shard.plan.placed.len() == count;
        let mut maps = (before..).map_while(|epoch| world.topology.at(epoch));
        let first = maps.find(|map| has_count(&&map.shards[0])).unwrap();
        assert_eq!(first.shards[1..].iter().filter(has_count).count(), position, "{count} replicas");
    }
}

#[test]
fn shard_shrinks_only_to_nodes_that_answer() {
    let mut world = World::growing(3, 6);
    world.silent.insert(2, seconds(3));
    world.set(REPLICAS, "1");
    world.settle();
    assert!(world.reports.values().all(|report| report.voters != [2]), "{:?}", world.reports);
    assert!(world.replicas().contains(&1) && world.replicas()[0] == 3, "{:?}", world.reports);
    world.silent.clear();
    world.settle();
    assert_eq!(world.replicas(), [1; 7]);
}

#[test]
fn dead_node_is_removed_only_if_that_is_set_and_it_is_replaced() {
    for (nodes, setting, is_removed) in
        [(4, None, false), (4, Some("2h"), false), (3, Some("1h"), false), (4, Some("1h"), true)]
    {
        let mut world = World { replace_after: seconds(60), ..World::growing(nodes, 6) };
        setting.into_iter().for_each(|time| world.set("remove-after", time));
        world.silent.insert(2, seconds(3_600));
        world.settle();
        assert_eq!(world.topology.map().node(2).is_none(), is_removed, "{nodes} nodes, {setting:?}");
        assert_eq!(world.replicas(), [3; 7]);
        assert!(world.topology.map().nodes.iter().all(|node| !node.leaving));
    }
}

#[test]
fn nodes_of_the_leader_zones_share_the_leaders() {
    let mut world = World::growing(3, 12);
    for (id, zone) in [(1, "near"), (2, "far"), (3, "near")] {
        world.change(ChangeKind::PutNode(NodeInfo { zone: Some(zone.to_owned()), ..node(id) }));
    }
    assert!(
        settings::change(&Assignment::new("leader-zones", "naer"), world.topology.map(), usize::MAX).is_err()
    );
    for (zones, wanted) in [("near", [6, 0, 6]), ("far", [0, 12, 0]), ("off", [4, 4, 4])] {
        world.set("leader-zones", zones);
        world.settle();
        let shards = &world.topology.map().shards[1..];
        let led = [1, 2, 3].map(|node| shards.iter().filter(|shard| shard.plan.placed[0] == node).count());
        assert_eq!(led, wanted, "{zones}");
    }
}

#[test]
fn dead_node_stays_if_too_few_would_remain() {
    let mut world = World::growing(4, 1);
    world.set(REPLICAS, "4");
    let place = |shard| Place { shard, nodes: vec![1, 2, 3], pinned: true };
    world.change(ChangeKind::Place(vec![place(0), place(1)]));
    world.set("remove-after", "1h");
    world.silent.insert(4, seconds(3_600));
    world.settle();
    assert!(world.held(4) == 0 && world.topology.map().node(4).is_some());
}

#[test]
fn split_needs_a_lasting_request_and_a_pause() {
    let mut world = World::growing(3, 2);
    assert_eq!(world.request_split(1, 100, 700), None, "splits are off");
    world.set("split-bytes", "1GiB");
    assert_eq!(world.request_split(1, 100, 200), None);
    world.now = world.now.saturating_add(seconds(10));
    assert_eq!(world.request_split(1, 100, 700), Some(300), "an interrupted request begins again");
    world.change(ChangeKind::BeginSplit { shard: 1, split: Split { at: 100, into: 3 } });
    assert_eq!(world.request_split(2, 9000, 1), None);
    world.change(ChangeKind::EndSplit { shard: 1, nodes: Vec::new() });
    [1, 3].into_iter().for_each(|shard| world.report(shard, vec![1, 2, 3]));
    // The child has the leader of its parent, so the controller first spreads the leaders.
    if let Some(order) = world.with_view(|controller, view| controller.next(view)) {
        world.change(order);
    }
    assert_eq!(world.request_split(2, 9000, 700), Some(599));
    (world.controller, world.led_for) = (Controller::default(), Nanos::ZERO);
    assert_eq!(world.request_split(2, 9000, 700), Some(600), "a new leader does not know the last split");
}

#[test]
fn split_waits_for_a_calm_cluster_with_room() {
    let obstacles: [fn(&mut World); 5] = [
        |world| world.change(ChangeKind::Place(vec![Place { shard: 1, nodes: vec![1, 2, 3], pinned: true }])),
        |world| world.silent = [(3, seconds(5))].into(),
        |world| world.reports.get_mut(&2).unwrap().learners.push(3),
        |world| world.change(ChangeKind::PutNode(node(4))),
        |world| *world = World::growing(3, 31),
    ];
    for (case, obstacle) in obstacles.into_iter().map(Some).chain([None]).enumerate() {
        let mut world = World::growing(3, 30);
        obstacle.into_iter().for_each(|obstacle| obstacle(&mut world));
        world.set("split-bytes", "1GiB");
        world.set("split-interval", "10s");
        assert_eq!(world.request_split(1, 9000, 20), None, "the slot is not one of the shard");
        assert_eq!(world.request_split(1, 100, 20).is_some(), obstacle.is_none(), "case {case}");
    }
}
