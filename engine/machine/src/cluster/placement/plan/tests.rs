use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

type Lists = Vec<Vec<u64>>;

/// Plans for nodes with one core each.
fn plan(nodes: &[PlacedNode], shards: &[PlacedShard]) -> Lists {
    plan_on_cores(nodes, &BTreeMap::new(), shards)
}

/// Counts the replicas of `after` that are not in `before`: each means copying a shard's data.
pub(super) fn movement(before: &[Vec<u64>], after: &[Vec<u64>]) -> usize {
    assert_eq!(before.len(), after.len(), "two placements of the same shards");
    let copied =
        |(before, after): (&Vec<u64>, &Vec<u64>)| after.iter().filter(|node| !before.contains(*node)).count();
    before.iter().zip(after).map(copied).sum()
}

fn node(id: u64) -> PlacedNode {
    PlacedNode { id, zone: String::new(), weight: 1, available: true }
}

fn nodes(ids: impl IntoIterator<Item = u64>) -> Vec<PlacedNode> {
    ids.into_iter().map(node).collect()
}

fn new_shards(count: u32, replicas: usize) -> Vec<PlacedShard> {
    (0..count).map(|id| PlacedShard { id, replicas, current: Vec::new(), pinned: false }).collect()
}

fn at(shards: &[PlacedShard], lists: &Lists) -> Vec<PlacedShard> {
    let place =
        |(shard, list): (&PlacedShard, &Vec<u64>)| PlacedShard { current: list.clone(), ..shard.clone() };
    shards.iter().zip(lists).map(place).collect()
}

fn available(nodes: &[PlacedNode]) -> Vec<&PlacedNode> {
    nodes.iter().filter(|node| node.available).collect()
}

fn load(lists: &Lists, node: u64) -> usize {
    lists.iter().filter(|list| list.contains(&node)).count()
}

/// Counts the user shards that a node leads.
fn led(lists: &Lists, node: u64) -> usize {
    lists[1..].iter().filter(|list| list.first() == Some(&node)).count()
}

fn total(lists: &Lists) -> usize {
    lists.iter().map(Vec::len).sum()
}

fn real(number: usize) -> f64 {
    f64::from(u32::try_from(number).unwrap())
}

fn distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> usize {
    items.into_iter().collect::<BTreeSet<T>>().len()
}

/// Each node's share by weight, with at most one replica of every shard: nodes that are too heavy get the
/// maximum.
fn shares(nodes: &[&PlacedNode], shards: usize, mut replicas: f64) -> Vec<f64> {
    let mut share = vec![None; nodes.len()];
    loop {
        let open: Vec<usize> = (0..nodes.len()).filter(|node| share[*node].is_none()).collect();
        let weight: f64 = open.iter().map(|node| f64::from(nodes[*node].weight)).sum();
        let of = |node: usize| replicas * f64::from(nodes[node].weight) / weight;
        let full: Vec<usize> = open.iter().copied().filter(|node| of(*node) > real(shards)).collect();
        if full.is_empty() {
            return (0..nodes.len()).map(|node| share[node].unwrap_or_else(|| of(node))).collect();
        }
        for node in full {
            share[node] = Some(real(shards));
            replicas -= real(shards);
        }
    }
}

/// Runs the planner and checks the properties of every plan.
fn checked(nodes: &[PlacedNode], shards: &[PlacedShard]) -> Lists {
    let lists = plan(nodes, shards);
    assert_eq!(lists.len(), shards.len());
    let available = available(nodes);
    let zone_of = |id: &u64| {
        let node = available.iter().find(|node| node.id == *id).expect("an available node");
        if node.zone.is_empty() { format!("alone {id}") } else { format!("zone {}", node.zone) }
    };
    let zones = distinct(available.iter().map(|node| zone_of(&node.id)));
    for (list, shard) in lists.iter().zip(shards) {
        assert_eq!(distinct(list), list.len(), "two replicas on one node: {list:?}");
        let spread = distinct(list.iter().map(zone_of));
        if shard.pinned {
            let stays = |node: &&u64| available.iter().any(|other| other.id == **node);
            let mut pinned: Vec<u64> = shard.current.iter().filter(stays).copied().collect();
            let mut seen = BTreeSet::new();
            pinned.retain(|node| seen.insert(*node));
            assert!(list.starts_with(&pinned), "{list:?} is pinned to {pinned:?}");
        } else {
            assert_eq!(list.len(), shard.replicas.min(available.len()));
            assert_eq!(spread, list.len().min(zones), "{list:?} could be in more zones");
        }
    }
    assert_eq!(plan(nodes, &at(shards, &lists)), lists, "not a fixed point");
    lists
}

/// Checks that every node holds its share, rounded down or up. This is much stricter than the documented 10
/// %.
fn assert_balanced(nodes: &[PlacedNode], lists: &Lists) {
    let nodes = available(nodes);
    for (node, share) in nodes.iter().zip(shares(&nodes, lists.len(), real(total(lists)))) {
        let load = real(load(lists, node.id));
        assert!((load - share).abs() < 0.9999, "{load} replicas, not {share:.1}, on {node:?}");
    }
}

/// Checks that no chain of leader changes brings two nodes of equal weight closer to each other, using
/// Warshall's transitive closure of "leads a shard that the other holds".
fn assert_leaders_even(nodes: &[PlacedNode], lists: &Lists) {
    let ids: Vec<u64> = available(nodes).iter().map(|node| node.id).collect();
    let place = |id: &u64| ids.iter().position(|other| other == id).unwrap();
    let mut reaches = vec![vec![false; ids.len()]; ids.len()];
    for list in &lists[1..] {
        list.iter().for_each(|node| reaches[place(&list[0])][place(node)] = true);
    }
    for middle in 0..ids.len() {
        for from in 0..ids.len() {
            if reaches[from][middle] {
                let onward = reaches[middle].clone();
                reaches[from].iter_mut().zip(onward).for_each(|(reached, more)| *reached |= more);
            }
        }
    }
    let led: Vec<usize> = ids.iter().map(|node| led(lists, *node)).collect();
    for from in 0..ids.len() {
        for to in (0..ids.len()).filter(|to| reaches[from][*to]) {
            assert!(
                led[from] <= led[to] + 1,
                "{} leads {}, {} only {}",
                ids[from],
                led[from],
                ids[to],
                led[to]
            );
        }
    }
}

/// Checks that the shards of a lost leader are spread evenly over the nodes that share them.
fn assert_successors_even(nodes: &[PlacedNode], lists: &Lists) {
    for leader in nodes {
        let led: Vec<&Vec<u64>> = lists[1..].iter().filter(|list| list.first() == Some(&leader.id)).collect();
        let inherited = |successor: u64| led.iter().filter(|list| list.get(1) == Some(&successor)).count();
        let successors =
            led.iter().flat_map(|list| &list[1..]).map(|successor| (*successor, inherited(*successor)));
        let counts: BTreeMap<u64, usize> = successors.collect();
        for list in led.iter().filter(|list| list.len() > 2) {
            let even = list[2..].iter().all(|other| counts[&list[1]] <= counts[other] + 1);
            assert!(even, "{list:?}: {counts:?}");
        }
    }
}

fn assert_good(nodes: &[PlacedNode], lists: &Lists) {
    assert_balanced(nodes, lists);
    assert_leaders_even(nodes, lists);
    assert_successors_even(nodes, lists);
}

/// Returns the minimum number of copies that brings all nodes from these lists to their shares.
fn least_movement(nodes: &[PlacedNode], before: &Lists, replicas: usize) -> usize {
    let nodes = available(nodes);
    let wanted = before.len() * replicas.min(nodes.len());
    let lacks = |(node, share): (&&PlacedNode, f64)| (share - real(load(before, node.id))).max(0.0);
    let lacking: f64 = nodes.iter().zip(shares(&nodes, before.len(), real(wanted))).map(lacks).sum();
    let kept: usize = nodes.iter().map(|node| load(before, node.id)).sum();
    let lacking = (0..=wanted).find(|moved| real(*moved) >= lacking).unwrap();
    lacking.max(wanted.saturating_sub(kept))
}

fn assert_moved_little(moved: usize, ideal: usize) {
    assert!(5 * moved <= 6 * ideal + 5, "{moved} replicas moved, ideal are {ideal}");
}

fn shard_counts() -> impl Strategy<Value = u32> {
    prop_oneof![16..64_u32, 64..512_u32, 512..=4096_u32]
}

#[derive(Clone, Debug)]
enum Change {
    Join(u64),
    Leave(Vec<prop::sample::Index>),
    Replace(prop::sample::Index),
}

fn changes() -> impl Strategy<Value = Vec<Change>> {
    let index = any::<prop::sample::Index>;
    let change = prop_oneof![
        2 => (1..8_u64).prop_map(Change::Join),
        2 => prop::collection::vec(index(), 1..6).prop_map(Change::Leave),
        1 => index().prop_map(Change::Replace),
    ];
    prop::collection::vec(change, 1..8)
}

/// Applies a change; leaves at least three nodes.
fn apply(change: &Change, nodes: &mut Vec<PlacedNode>, next_id: &mut u64) {
    let joins = match change {
        Change::Join(count) => *count,
        Change::Leave(_) => 0,
        Change::Replace(_) => 1,
    };
    let leaves = match change {
        Change::Join(_) => &[][..],
        Change::Leave(places) => places,
        Change::Replace(place) => std::slice::from_ref(place),
    };
    nodes.retain(|node| node.available);
    for place in leaves {
        let place = place.index(nodes.len());
        if available(nodes).len() > 3 {
            nodes[place].available = false;
        }
    }
    nodes.extend((*next_id..*next_id + joins).map(node));
    *next_id += joins;
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn new_shards_are_balanced(count in 3..=100_u64, shards in shard_counts(), replicas in 1..=5_usize) {
        let nodes = nodes(1..=count);
        let lists = checked(&nodes, &new_shards(shards, replicas));
        assert_good(&nodes, &lists);
    }

    #[test]
    fn weights_are_kept_to(
        weights in prop::collection::vec(prop_oneof![1..=4_u32, 50..=400_u32], 3..40),
        more in prop::collection::vec(1..=200_u32, 1..4),
        shards in shard_counts(),
    ) {
        let weighed = |(id, weight): (u64, &u32)| PlacedNode { weight: *weight, ..node(id) };
        let all: Vec<PlacedNode> = (1..).zip(weights.iter().chain(&more)).map(weighed).collect();
        let before = checked(&all[..weights.len()], &new_shards(shards, 3));
        assert_balanced(&all[..weights.len()], &before);
        let after = checked(&all, &at(&new_shards(shards, 3), &before));
        assert_balanced(&all, &after);
        assert_moved_little(movement(&before, &after), least_movement(&all, &before, 3));
    }

    #[test]
    fn joins_move_the_share_of_the_new_nodes(
        count in 3..=100_u64,
        joining in 1..=20_u64,
        shards in shard_counts(),
        replicas in 1..=5_usize,
    ) {
        let shards = new_shards(shards, replicas);
        let before = checked(&nodes(1..=count), &shards);
        let all = nodes(1..=count + joining);
        let after = checked(&all, &at(&shards, &before));
        assert_good(&all, &after);
        let share: usize = (count + 1..=count + joining).map(|node| load(&after, node)).sum();
        if total(&after) == total(&before) {
            assert_moved_little(movement(&before, &after), share);
            prop_assert!(real(share) <= real(total(&after)) * 1.2 * joining as f64 / (count + joining) as f64 + 20.0);
        }
    }

    #[test]
    fn a_leaving_node_moves_only_its_own_replicas(
        count in 4..=100_u64,
        leaving in 1..=20_u64,
        shards in shard_counts(),
        replicas in 1..=5_usize,
        drained: bool,
    ) {
        let leaving = leaving.min(count - 3);
        let shards = new_shards(shards, replicas);
        let mut all = nodes(1..=count);
        let before = checked(&all, &shards);
        let held: usize = (1..=leaving).map(|node| load(&before, node)).sum();
        if drained {
            all.iter_mut().take(usize::try_from(leaving).unwrap()).for_each(|node| node.available = false);
        } else {
            all.retain(|node| node.id > leaving);
        }
        let after = checked(&all, &at(&shards, &before));
        all.retain(|node| node.id > leaving);
        assert_good(&all, &after);
        assert_moved_little(movement(&before, &after), held);
    }

    #[test]
    fn sequences_of_changes_keep_the_balance_and_move_little(
        count in 3..=30_u64,
        changes in changes(),
        shards in 16..600_u32,
    ) {
        let (mut nodes, mut next_id) = (nodes(1..=count), count + 1);
        let shards = new_shards(shards, 3);
        let mut lists = checked(&nodes, &shards);
        for change in changes {
            apply(&change, &mut nodes, &mut next_id);
            let next = checked(&nodes, &at(&shards, &lists));
            assert_good(&nodes, &next);
            assert_moved_little(movement(&lists, &next), least_movement(&nodes, &lists, 3));
            lists = next;
        }
    }

    #[test]
    fn a_plan_carried_out_in_part_is_taken_up(
        count in 3..=30_u64,
        change in changes(),
        shards in 16..600_u32,
        parts in prop::collection::vec(any::<u64>(), 1..5),
    ) {
        let (mut nodes, mut next_id) = (nodes(1..=count), count + 1);
        let shards = new_shards(shards, 3);
        let mut lists = checked(&nodes, &shards);
        apply(&change[0], &mut nodes, &mut next_id);
        let ideal = least_movement(&nodes, &lists, 3);
        let mut moved = 0;
        for seed in parts {
            let target = checked(&nodes, &at(&shards, &lists));
            let is_done = |shard: u64| ring::mix(seed ^ shard).is_multiple_of(2);
            let next: Lists =
                (0..).zip(lists.iter().zip(target)).map(|(shard, (old, new))| if is_done(shard) { new } else { old.clone() }).collect();
            moved += movement(&lists, &next);
            lists = next;
        }
        let last = checked(&nodes, &at(&shards, &lists));
        assert_good(&nodes, &last);
        assert_moved_little(moved + movement(&lists, &last), ideal);
    }

    #[test]
    fn any_placement_is_brought_to_balance(
        count in 3..=12_u64,
        heavy in 1..=3_u32,
        seed: u64,
        shards in 16..200_u32,
        replicas in 1..=5_usize,
    ) {
        let mut nodes = nodes(1..=count);
        nodes[0].weight = heavy;
        let mut shards = new_shards(shards, replicas);
        for shard in &mut shards {
            // Prefer small ids, so that some nodes hold much and some nothing.
            let place = |rank: u64| 1 + ring::mix(seed ^ ring::mix(u64::from(shard.id) << 8 | rank)) % (count * count);
            shard.current = (0..4 * count).map(place).map(|place| 1 + (count * count - place).isqrt()).collect();
            shard.current.retain(|node| *node <= count);
            let mut seen = BTreeSet::new();
            shard.current.retain(|node| seen.insert(*node));
            shard.current.truncate(replicas);
        }
        let before: Lists = shards.iter().map(|shard| shard.current.clone()).collect();
        let after = checked(&nodes, &shards);
        assert_balanced(&nodes, &after);
        assert_moved_little(movement(&before, &after), least_movement(&nodes, &before, replicas));
    }

    #[test]
    fn replicas_follow_new_and_removed_zones(
        in_each in prop::collection::vec(1..=4_u64, 2..6),
        shards in 16..200_u32,
        replicas in 2..=5_usize,
        order in prop::collection::vec(any::<prop::sample::Index>(), 1..6),
    ) {
        let zoned = |(zone, count): (u64, &u64)| {
            let ids = zone * 10..zone * 10 + count;
            ids.map(move |id| PlacedNode { zone: format!("zone-{zone}"), ..node(id) }).collect::<Vec<_>>()
        };
        let mut nodes: Vec<PlacedNode> = (0..).zip(&in_each).flat_map(zoned).collect();
        let shards = new_shards(shards, replicas);
        let mut lists = Lists::new();
        lists.resize(shards.len(), Vec::new());
        for toggled in order {
            let zone = format!("zone-{}", toggled.index(in_each.len()));
            nodes.iter_mut().filter(|node| node.zone == zone).for_each(|node| node.available = !node.available);
            lists = checked(&nodes, &at(&shards, &lists));
            assert_leaders_even(&nodes, &lists);
        }
    }

    #[test]
    fn the_spread_over_zones_precedes_the_balance_within_them(
        zones in prop::collection::vec(0..5_u8, 3..40),
        then in prop::collection::vec(0..6_u8, 0..8),
        leaving in 0..3_usize,
        shards in 16..600_u32,
        replicas in 1..=6_usize,
    ) {
        // Zone 0 means no zone.
        let name = |zone: u8| if zone == 0 { String::new() } else { format!("zone-{zone}") };
        let zoned = |(id, zone): (u64, &u8)| PlacedNode { zone: name(*zone), ..node(id) };
        let all: Vec<PlacedNode> = (1..).zip(zones.iter().chain(&then)).map(zoned).collect();
        let shards = new_shards(shards, replicas);
        let mut lists = checked(&all[..zones.len()], &shards);
        for nodes in [&all[..zones.len()], &all, &all[leaving..]] {
            lists = checked(nodes, &at(&shards, &lists));
            assert_leaders_even(nodes, &lists);
            assert_successors_even(nodes, &lists);
            for zone in 1..6 {
                let loads = nodes.iter().filter(|node| node.zone == name(zone)).map(|node| load(&lists, node.id));
                let (least, most) = (loads.clone().min().unwrap_or(0), loads.max().unwrap_or(0));
                prop_assert!(most <= least + 1, "zone {}: {} to {}", zone, least, most);
            }
        }
    }

    #[test]
    fn zones_of_one_size_cost_neither_balance_nor_movement(
        zones in 3..=6_u64,
        per_zone in 1..=10_u64,
        shards in 16..600_u32,
    ) {
        let zoned = |id: u64| PlacedNode { zone: format!("zone-{}", id % zones), ..node(id) };
        let shards = new_shards(shards, 3);
        let few: Vec<PlacedNode> = (0..zones * per_zone).map(zoned).collect();
        let many: Vec<PlacedNode> = (0..zones * (per_zone + 1)).map(zoned).collect();
        let before = checked(&few, &shards);
        let grown = checked(&many, &at(&shards, &before));
        let shrunk = checked(&few, &at(&shards, &grown));
        for (nodes, from, to) in [(&few, &before, &before), (&many, &before, &grown), (&few, &grown, &shrunk)] {
            assert_balanced(nodes, to);
            assert_moved_little(movement(from, to), least_movement(nodes, from, 3));
        }
    }

    #[test]
    fn pinned_shards_stay_and_the_others_make_up_for_them(
        count in 3..=20_u64,
        pins in prop::collection::vec((any::<prop::sample::Index>(), prop::collection::vec(1..=22_u64, 1..4)), 0..40),
        gone in 0..3_usize,
        shards in 16..300_u32,
    ) {
        let nodes = nodes(1..=count);
        let mut shards = new_shards(shards, 3);
        for (place, list) in pins {
            let place = place.index(shards.len());
            // Some of these nodes never existed, and one may be listed twice.
            (shards[place].current, shards[place].pinned) = (list, true);
        }
        let mut lists = checked(&nodes, &shards);
        let left = &nodes[gone.min(nodes.len() - 3)..];
        lists = checked(left, &at(&shards, &lists));
        // The leader of a pinned shard has no alternative.
        let choices = |(shard, list): (&PlacedShard, &Vec<u64>)| if shard.pinned { vec![list[0]] } else { list.clone() };
        assert_leaders_even(left, &shards.iter().zip(&lists).map(choices).collect());
        let is_free = |node: u64| shards.iter().zip(&lists).any(|(shard, list)| !shard.pinned && list.contains(&node));
        let loads = left.iter().filter(|node| is_free(node.id)).map(|node| load(&lists, node.id));
        // A node that holds only pinned shards may hold more than the others.
        let most = loads.max().unwrap_or(0);
        for node in left {
            prop_assert!(load(&lists, node.id) + 1 >= most, "{node:?} holds {}, others {most}", load(&lists, node.id));
        }
    }

    #[test]
    fn any_input_is_planned(
        nodes in prop::collection::vec((0..30_u64, 0..4_u8, 0..=5_u32, any::<bool>()), 0..20),
        shards in prop::collection::vec((0..=7_usize, prop::collection::vec(0..35_u64, 0..6), prop::bool::weighted(0.1)), 0..80),
    ) {
        let nodes: Vec<PlacedNode> = nodes
            .into_iter()
            .map(|(id, zone, weight, available)| PlacedNode { id, zone: "z".repeat(usize::from(zone)), weight, available })
            .collect();
        let shards: Vec<PlacedShard> = (0..)
            .zip(shards)
            .map(|(id, (replicas, current, pinned))| PlacedShard { id, replicas, current, pinned })
            .collect();
        let lists = plan(&nodes, &shards);
        prop_assert_eq!(&plan(&nodes, &at(&shards, &lists)), &lists, "not a fixed point");
        let mut reversed = nodes.clone();
        reversed.sort_by_key(|node| node.id);
        reversed.dedup_by_key(|node| node.id);
        let sorted = plan(&reversed, &shards);
        reversed.reverse();
        prop_assert_eq!(plan(&reversed, &shards), sorted, "the order of the nodes mattered");
    }
}

#[test]
fn the_same_plan_for_ever() {
    // If the hashes changed, a new version would place new shards differently than an old one.
    let lists = plan(&nodes(1..=5), &new_shards(6, 3));
    let expected = [[2, 5, 1], [2, 3, 5], [3, 4, 5], [1, 3, 2], [4, 3, 2], [5, 1, 4]];
    assert_eq!(lists, expected);
}

#[test]
fn movement_counts_the_copies_to_be_made() {
    let before = vec![vec![1, 2, 3], vec![1, 2, 3], vec![]];
    assert_eq!(movement(&before, &[vec![3, 1, 2], vec![1, 4, 5], vec![6]]), 3);
    assert_eq!(movement(&before, &before), 0);
}

#[test]
fn without_an_available_node_no_shard_has_a_place() {
    let gone = [PlacedNode { available: false, ..node(1) }];
    assert_eq!(plan(&gone, &at(&new_shards(2, 3), &vec![vec![1], vec![]])), [[]; 2] as [[u64; 0]; 2]);
    assert_eq!(plan(&[], &[]), Lists::new());
}

#[test]
fn the_second_replica_leads_after_the_loss_of_the_first() {
    let all = nodes(1..=6);
    let shards = new_shards(600, 3);
    let before = plan(&all, &shards);
    let after = plan(&all[1..], &at(&shards, &before));
    let inherits = |(before, after): (&Vec<u64>, &Vec<u64>)| before[0] != 1 || before[1] == after[0];
    let kept = before.iter().zip(&after).filter(|lists| inherits(*lists)).count();
    assert!(kept >= 590, "only {kept} of 600");
}

#[test]
fn a_zone_holds_no_majority_that_it_need_not() {
    // Five replicas in zones of 5, 2 and 2 nodes: 2 + 2 + 1 instead of 3 + 1 + 1, so that any zone may be
    // lost.
    let zone =
        |id: u64| ["a", "a", "a", "a", "a", "b", "b", "c", "c"][usize::try_from(id).unwrap()].to_owned();
    let nodes: Vec<PlacedNode> = (0..9).map(|id| PlacedNode { zone: zone(id), ..node(id) }).collect();
    for list in checked(&nodes, &new_shards(100, 5)) {
        let in_a = list.iter().filter(|node| zone(**node) == "a").count();
        assert!((1..=2).contains(&in_a), "{list:?}");
    }
}
