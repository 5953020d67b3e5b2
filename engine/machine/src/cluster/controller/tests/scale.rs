//! Clusters of many nodes.

use super::*;

/// Returns twelve founders, each of which shares its shards only with its neighbours.
fn founded(entries: u64) -> World {
    let mut world = World::new(12, 96);
    let mut map = ClusterMap::clone(world.topology.map());
    for ShardInfo { id, plan, .. } in &mut map.shards {
        plan.founders = (0..3).map(|step| (u64::from(*id) + step) % 12 + 1).collect();
        plan.placed.clone_from(&plan.founders);
        world.report(*id, plan.founders.clone());
    }
    world.topology = Topology::found(&Change { epoch: 1, what: ChangeKind::Found(Box::new(map)) }).unwrap();
    world.reports.values_mut().for_each(|report| report.index = entries);
    world
}

fn partners(world: &World, node: u64) -> usize {
    let groups = world.reports.values().filter(|report| report.voters.contains(&node));
    BTreeSet::from_iter(groups.flat_map(|report| &report.voters)).len() - 1
}

#[test]
fn only_empty_shards_are_scattered_and_many_at_once() {
    for (entries, expected) in [(2, 11), (EMPTY_ENTRIES, 4)] {
        let mut world = founded(entries);
        // An operator may ask before the reports have arrived.
        let reports = std::mem::take(&mut world.reports);
        world.with_view(|controller, view| controller.progress(view));
        world.reports = reports;
        let changes = decisions(&mut world).len();
        for shard in world.moving() {
            world.report(shard, world.topology.map().shards[usize_of(shard)].plan.placed.clone());
        }
        assert!(changes < 6 && (1..=12).all(|node| partners(&world, node) == expected), "{changes} changes");
    }
}

#[test]
fn each_node_sends_and_receives_its_own_number_of_shards() {
    let mut world = founded(EMPTY_ENTRIES);
    world.silent.extend([1, 5, 9].map(|node| (node, FOR_EVER)));
    for report in world.reports.values_mut() {
        report.leader = *report.voters.iter().find(|node| *node % 4 != 1).unwrap();
    }
    decisions(&mut world);
    let of = |shard: &u32, view: &View<'_>| stuck::ends(view, *shard, placed(view, *shard));
    let moving = world.moving();
    let ends = world.with_view(|_, view| Vec::from_iter(moving.iter().flat_map(|shard| of(shard, view))));
    let most = ends.iter().map(|end| ends.iter().filter(|other| *other == end).count()).max();
    assert!(moving.len() > 8 && most == Some(2), "{ends:?}");
}
