use net::map::{ClusterMap, NodeInfo, ShardInfo, ShardPlan};

use crate::cluster::placement::plan::tests::movement;
use crate::cluster::placement::{core_of, founding_nodes, place_founders, planned};
use crate::width::usize_of;

const CORES: [u32; 6] = [2, 3, 4, 5, 6, 16];

fn node(id: u64, cores: u32) -> NodeInfo {
    NodeInfo { id, cores, weight: 1, ..NodeInfo::default() }
}

/// Returns the map with which all versions found a cluster.
fn founded(cores: &[u32], replicas: u32, shards: u32) -> ClusterMap {
    let nodes: Vec<NodeInfo> = (1..).zip(cores).map(|(id, cores)| node(id, *cores)).collect();
    let shard = |id| {
        let founders = founding_nodes(&nodes, replicas, id).map(|node| node.id).collect();
        ShardInfo { id, plan: ShardPlan { founders, ..ShardPlan::default() }, ..ShardInfo::default() }
    };
    let mut map = ClusterMap { shards: (0..=shards).map(shard).collect(), nodes, ..ClusterMap::default() };
    place_founders(&mut map);
    map
}

fn placed(map: &ClusterMap) -> Vec<Vec<u64>> {
    map.shards.iter().map(|shard| shard.plan.placed.clone()).collect()
}

/// Carries out the plan, and returns the number of replicas that it copies.
fn settle(map: &mut ClusterMap) -> usize {
    let (before, after) = (placed(map), planned(map, |_| true));
    map.shards.iter_mut().zip(&after).for_each(|(shard, nodes)| shard.plan.placed.clone_from(nodes));
    assert_eq!(planned(map, |_| true), after, "not a fixed point");
    movement(&before, &after)
}

/// Counts for each core of each node the user shards whose placement and node pass the test.
fn per_core(map: &ClusterMap, counts: impl Fn(&[u64], u64) -> bool) -> Vec<Vec<usize>> {
    let of_node = |node: &NodeInfo| {
        let mut cores = vec![0; usize_of(node.cores)];
        for shard in map.shards[1..].iter().filter(|shard| counts(&shard.plan.placed, node.id)) {
            cores[usize_of(core_of(shard.id, node.cores))] += 1;
        }
        cores
    };
    map.nodes.iter().map(of_node).collect()
}

fn led(map: &ClusterMap) -> Vec<Vec<usize>> {
    per_core(map, |placed, node| placed[0] == node)
}

fn held(map: &ClusterMap) -> Vec<Vec<usize>> {
    per_core(map, |placed, node| placed.contains(&node))
}

fn totals(counts: &[Vec<usize>]) -> Vec<usize> {
    counts.iter().map(|cores| cores.iter().sum()).collect()
}

fn range(counts: &[usize]) -> usize {
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

/// Checks a cluster of equal nodes. The replicas may differ by two: some cores have one shard more to choose
/// from than others, and the totals of the nodes include the meta shard.
fn assert_even(map: &ClusterMap) {
    let (led, held, shards) = (led(map), held(map), map.shards.len() - 1);
    assert!(range(&led.concat()) <= 1, "leaders of {shards} shards: {led:?}, replicas: {held:?}");
    assert!(range(&totals(&led)) <= 1, "leaders of {shards} shards: {led:?}");
    assert!(held.iter().all(|cores| range(cores) <= 2), "replicas of {shards} shards: {held:?}");
}

#[test]
fn three_nodes_lead_evenly_without_moving_data() {
    assert_eq!(led(&founded(&[3; 3], 0, 18)), [[6, 0, 0], [0, 6, 0], [0, 0, 6]], "the first map");
    for cores in CORES {
        for shards in (1..=100).chain([192, 1000]) {
            let mut map = founded(&[cores; 3], 0, shards);
            assert_eq!(settle(&mut map), 0);
            assert_even(&map);
            assert_eq!(map.shards[0].plan.placed, [1, 2, 3], "the meta shard stays");
        }
    }
}

#[test]
fn leaders_that_are_even_stay() {
    for (cores, shards) in [(1, 16), (2, 16), (4, 16), (4, 50), (16, 96)] {
        let mut map = founded(&[cores; 3], 0, shards);
        let leaders = |map: &ClusterMap| placed(map).iter().map(|nodes| nodes[0]).collect::<Vec<u64>>();
        let before = leaders(&map);
        settle(&mut map);
        assert_eq!(leaders(&map), before, "{cores} cores");
    }
}

#[test]
fn more_nodes_than_replicas_use_all_cores() {
    assert_eq!(held(&founded(&[5; 5], 3, 25))[0], [5, 0, 0, 5, 5], "the first map");
    for nodes in [4, 5, 6, 9] {
        for cores in CORES {
            for shards in [7, 16, 20, 25, 36, 48, 64, 80, 150] {
                let mut map = founded(&vec![cores; nodes], 3, shards);
                settle(&mut map);
                assert_even(&map);
            }
        }
    }
}

#[test]
fn unequal_nodes_lead_by_weight_and_evenly_on_their_cores() {
    for cores in [&[2, 3, 4][..], &[3, 3, 6], &[1, 16, 3], &[3, 6, 9], &[2, 4, 4, 8, 5]] {
        for shards in [16, 30, 48, 64, 100] {
            let mut map = founded(cores, 3, shards);
            settle(&mut map);
            let equal = led(&map);
            assert!(range(&totals(&equal)) <= 1 && equal.iter().all(|it| range(it) <= 1), "{equal:?}");
            map.nodes.iter_mut().for_each(|node| node.weight = node.cores);
            settle(&mut map);
            let weighted = led(&map);
            assert!(range(&weighted.concat()) <= 1, "{weighted:?}");
        }
    }
}

#[test]
fn splits_joins_and_leaves_keep_the_cores_even() {
    for cores in CORES {
        for shards in [16, 48, 100] {
            let mut map = founded(&[cores; 3], 0, shards);
            settle(&mut map);
            for id in 4..=7 {
                map.nodes.push(node(id, cores));
                let moved = settle(&mut map);
                assert_even(&map);
                let share = 3 * map.shards.len() / map.nodes.len();
                assert!(4 * moved <= 5 * share + 12, "{moved} replicas moved for a share of {share}");
                for parent in [1, 2, 1] {
                    let id = u32::try_from(map.shards.len()).unwrap();
                    map.shards.push(ShardInfo { id, ..map.shards[parent].clone() });
                    settle(&mut map);
                    assert_even(&map);
                }
            }
            while map.nodes.len() > 3 {
                let gone = map.nodes.remove(1).id;
                let share = placed(&map).iter().filter(|nodes| nodes.contains(&gone)).count();
                let moved = settle(&mut map);
                assert_even(&map);
                assert!(4 * moved <= 5 * share + 12, "{moved} replicas moved for a share of {share}");
            }
        }
    }
}

#[test]
fn shards_of_a_lost_node_spread_over_the_other_cores() {
    for cores in CORES {
        for shards in [16, 18, 48, 96, 100] {
            let mut map = founded(&[cores; 3], 0, shards);
            settle(&mut map);
            for lost in 1..=3 {
                let mut led = per_core(&map, |placed, node| placed[usize::from(placed[0] == lost)] == node);
                led.remove(usize::try_from(lost - 1).unwrap());
                assert!(led.iter().all(|cores| range(cores) <= 1), "without node {lost}: {led:?}");
                assert!(range(&led.concat()) <= 2, "without node {lost}: {led:?}");
            }
        }
    }
}

#[test]
fn exchanges_keep_zones_and_pins() {
    let mut map = founded(&[6; 6], 3, 72);
    map.nodes.iter_mut().for_each(|node| node.zone = Some(format!("zone-{}", node.id % 3)));
    map.shards[1..=6].iter_mut().for_each(|shard| shard.plan.pinned = true);
    let before = placed(&map);
    assert!(settle(&mut map) > 0);
    assert_even(&map);
    assert_eq!(placed(&map)[1..=6], before[1..=6]);
    for nodes in placed(&map) {
        assert!((0..3).all(|zone| nodes.iter().any(|node| node % 3 == zone)), "{nodes:?}");
    }
}

#[test]
fn large_cluster_is_spread() {
    let mut map = founded(&[16; 48], 3, 4096);
    settle(&mut map);
    assert_even(&map);
}
