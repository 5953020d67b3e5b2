use super::*;
use crate::cluster::topology::samples::founding;

const NODES: [u64; 3] = [1, 2, 3];

fn range(first: u16, last: u16) -> SlotRange {
    SlotRange { first, last }
}

/// Returns a founding replica with its log up to `last`, in a group on all nodes.
fn replica(map: &ClusterMap, shard: u32, last: (u64, u64)) -> ReplicaReport {
    ReplicaReport {
        shard,
        generation: 0,
        last,
        last_write: last,
        written_ms: 1,
        voters: [NODES.to_vec(), Vec::new()],
        slots: map.shard(shard).and_then(|info| info.slots),
        held_slots: map.shard(shard).and_then(|info| info.slots),
        is_intact: true,
        damaged_parts: 0,
        has_all_tables: false,
        wanted: Vec::new(),
        terms: Vec::new(),
        tip: Tip::default(),
    }
}

/// Returns the report of a node whose replicas all end at `last`.
fn report(node: u64, map: &ClusterMap, last: (u64, u64)) -> Report {
    Report {
        format: FORMAT,
        nonce: node << 8,
        cluster: "c".to_owned(),
        node,
        timeline: Timeline::FIRST,
        map: map.clone(),
        replicas: map.shards.iter().map(|info| replica(map, info.id, last)).collect(),
        commits: Commits::default(),
        pieces: Vec::new(),
        problems: Vec::new(),
    }
}

fn plan_of(reports: &[Report]) -> Result<Plan, PlanError> {
    Plan::of(reports, false)
}

fn later(nodes: &[u64]) -> Loss {
    Loss::LaterWrites { nodes: nodes.iter().copied().collect() }
}

#[test]
fn recovery_begins_between_earlier_and_later_restores() {
    let start = |index, now_us| {
        let mut plan = plan_of(&[report(3, &founding(), (4, index))]).expect("a plan");
        plan.follow_clock(now_us);
        plan.start.1
    };
    let (restored_us, now_us) = (1_800_000_000_000_000, 1_800_000_060_000_000);
    // A new cluster, a restored one, and one that an earlier release has restored and recovered.
    for index in [70, first_index(restored_us) + 70, restored_us + INDEX_GAP] {
        assert!((first_index(now_us - 1) + 1..first_index(now_us + 1)).contains(&start(index, now_us)));
        assert_eq!(start(index, 10_000_000), index + INDEX_GAP, "the clock is not set");
    }
    let ahead = first_index(now_us);
    assert_eq!([start(ahead, now_us), start(ahead, now_us + 1)], [ahead + INDEX_GAP, ahead + INDEX_GAP_MIN]);
}

#[test]
fn versions_rise_if_the_clock_is_behind_the_last_write() {
    let (founded_us, hour_us) = (1_800_000_000_000_000, 3_600_000_000);
    let mut left = report(3, &founding(), (4, first_index(founded_us) + 70));
    left.replicas[1].written_ms = (founded_us + 10 * hour_us) / 1000;
    for now_us in [0, founded_us - hour_us, founded_us + 1_000_000] {
        let mut plan = plan_of(std::slice::from_ref(&left)).expect("a plan");
        plan.follow_clock(now_us);
        assert!(plan.start.1 > first_index(founded_us + 100 * hour_us), "{now_us}");
    }
}

#[test]
fn shard_is_incomplete_unless_a_current_copy_has_each_damaged_range() {
    let map = founding();
    let damaged = |node, last, keys: [u8; 2]| {
        let mut report = report(node, &map, last);
        let replica = &mut report.replicas[1];
        (replica.damaged_parts, replica.wanted) = (1, vec![(Hex(vec![keys[0]]), Hex(vec![keys[1]]))]);
        report
    };
    let incomplete = |other: Option<Report>| {
        let reports = Vec::from_iter([damaged(1, (4, 70), [1, 3])].into_iter().chain(other));
        plan_of(&reports).expect("a plan").incomplete_shards()
    };
    assert_eq!(incomplete(None), [1]);
    assert!(incomplete(Some(damaged(2, (4, 70), [3, 5]))).is_empty());
    assert_eq!(incomplete(Some(damaged(2, (4, 70), [2, 5]))), [1]);
    assert_eq!(incomplete(Some(damaged(2, (4, 60), [3, 5]))), [1]);
    // The source has no write after entry 65, but has dropped more of its log than the other copy.
    for (last, expected) in [((4, 65), vec![]), ((4, 64), vec![1]), ((3, 66), vec![1])] {
        let mut reports = [damaged(1, (4, 70), [1, 3]), damaged(2, last, [3, 5])];
        (reports[0].replicas[1].last_write, reports[0].replicas[1].terms) = ((4, 65), vec![(4, 66)]);
        reports[1].replicas[1].last_write = (3, 50);
        assert_eq!(plan_of(&reports).expect("a plan").incomplete_shards(), expected);
    }
}

#[test]
fn shard_is_incomplete_if_a_damaged_log_had_more_entries_or_no_replica_is_left() {
    let mut left = report(1, &founding(), (4, 70));
    for (end, expected) in [(Some((4, 70)), vec![]), (Some((4, 71)), vec![1]), (None, vec![1])] {
        left.pieces = vec![Piece { shard: 1, base: None, entries: Vec::new(), end }];
        assert_eq!(plan_of(std::slice::from_ref(&left)).expect("a plan").incomplete_shards(), expected);
    }
    left.pieces.clear();
    left.replicas.remove(1);
    assert_eq!(plan_of(&[left]).expect("a plan").incomplete_shards(), [1]);
}

#[test]
fn other_copies_are_the_donors_of_a_damaged_source() {
    let map = founding();
    let mut all = [report(1, &map, (4, 70)), report(2, &map, (4, 70)), report(3, &map, (3, 60))];
    let source = &mut all[0].replicas[1];
    (source.damaged_parts, source.wanted) = (1, vec![(Hex(vec![1]), Hex(vec![2]))]);
    source.terms = vec![(2, 40), (4, 55)];
    all[1].replicas[1].damaged_parts = ReplicaReport::REBUILT;
    let plan = plan_of(&all).expect("a plan");
    let donors = Vec::from_iter(plan.shards[1].donors.iter().map(|(node, _)| *node));
    assert_eq!((plan.shards[1].node, donors, plan.shards[2].donors.len()), (1, vec![3, 2], 0));
    let entries = [(2, 30), (1, 20), (2, 54), (3, 54), (3, 60), (4, 70), (4, 71)];
    let agreed = entries.map(|entry| all[0].replicas[1].agrees_with(entry));
    assert_eq!(agreed, [true, false, true, false, false, true, false]);
}

#[test]
fn transactions_that_a_shard_lacks_are_counted() {
    let map = founding();
    let (mut left, slot) = (report(1, &map, (4, 70)), map.shards[2].slots.expect("a user shard").first);
    left.commits.committed =
        [(1, 70), (2, 71)].map(|(id, index)| (Commits::key(id), vec![(slot, index)])).into();
    left.commits.decided =
        [(2, 71), (3, 75)].map(|(id, index)| (Commits::key(id), vec![(slot, index)])).into();
    let plan = plan_of(&[left]).expect("a plan");
    assert_eq!([1, 2].map(|shard| plan.shards[shard].torn_transactions), [0, 2]);
    assert!(plan.commits.names(1, (slot, 70)) && !plan.commits.names(1, (slot, 69)));
    assert!(!plan.commits.names(3, (slot, 75)), "its checks may have failed");
}

#[test]
fn a_single_node_continues_with_what_it_has() {
    let map = founding();
    let plan = plan_of(&[report(3, &map, (4, 70))]).expect("a plan");
    assert_eq!((plan.known_epoch, plan.lost_nodes()), (map.epoch, [1, 2].into()));
    assert!(plan.start.0 > 4 && plan.start.1 > 70 + (1 << 39) && plan.map.epoch > map.epoch + 1000);
    assert_eq!(plan.timeline.recoveries(), 1);
    for (shard, info) in plan.shards.iter().zip(&plan.map.shards) {
        assert_eq!((shard.node, &shard.loss), (3, &later(&[1, 2])));
        assert_eq!(shard.source.is_some(), shard.shard != META_SHARD);
        assert_eq!((&info.plan.founders[..], info.replicas.len()), (&[3][..], 1));
        let placed: BTreeSet<u64> = info.plan.placed.iter().copied().collect();
        assert_eq!((placed, info.plan.copies), (NODES.into(), 3), "the lost replicas will be replaced");
    }
    assert_eq!(crate::cluster::topology::sound::check(&plan.map), Ok(()));
}

#[test]
fn the_most_advanced_log_is_used_as_in_an_election() {
    let map = founding();
    let (mut one, mut two) = (report(1, &map, (4, 70)), report(2, &map, (4, 70)));
    // A later term counts more than a longer log.
    (one.replicas[1].last, two.replicas[1].last) = ((3, 900), (4, 10));
    (one.replicas[1].last_write, two.replicas[1].last_write) = ((3, 900), (4, 10));
    (one.replicas[2].last, two.replicas[2].last) = ((4, 71), (4, 70));
    one.replicas[2].last_write = (4, 71);
    one.replicas
        .iter_mut()
        .chain(&mut two.replicas)
        .for_each(|replica| replica.voters[0] = vec![1, 2, 3, 4, 5]);
    let plan = plan_of(&[one.clone(), two.clone()]).expect("a plan");
    assert_eq!((plan.shards[1].node, plan.shards[2].node), (2, 1));
    assert_eq!(plan.shards[1].loss, later(&[3, 4, 5]));
    let homes: BTreeSet<u64> = plan.shards.iter().map(|shard| shard.node).collect();
    assert_eq!(homes, [1, 2].into(), "equal shards are spread");
    assert_eq!(plan_of(&[two, one]), Ok(plan), "the order of the reports does not matter");
}

#[test]
fn damaged_and_missing_replicas_do_not_count_for_the_majority() {
    let map = founding();
    let all = [report(1, &map, (4, 70)), report(2, &map, (4, 70))];
    assert_eq!(plan_of(&all), Err(PlanError::NothingLost([1, 2].into())));
    let mut damaged = all.clone();
    damaged[0].problems.push("IDENTITY is damaged".to_owned());
    let plan = plan_of(&damaged).expect("node 1 cannot start");
    assert!(plan.shards.iter().all(|shard| shard.loss == Loss::Nothing));
    let mut damaged = all.clone();
    damaged[1].replicas[1].is_intact = false;
    damaged[1].replicas[1].last = (4, 90);
    damaged[1].replicas[1].last_write = (4, 90);
    damaged[0].replicas.remove(2);
    damaged[1].replicas.remove(2);
    let plan = plan_of(&damaged).expect("a plan");
    assert_eq!((plan.shards[1].node, &plan.shards[1].loss), (2, &later(&[2, 3])));
    assert_eq!(plan.shards[2].loss, Loss::Everything { nodes: NODES.into() });
    assert!(plan.shards[2].source.is_none() && plan.map.shards[2].plan.founders == [plan.shards[2].node]);
    let rest = plan.shards.iter().filter(|shard| ![1, 2].contains(&shard.shard));
    assert!(rest.clone().count() > 0 && rest.clone().all(|shard| shard.loss == Loss::Nothing));
    // During a membership change, both configurations need a majority.
    let mut joint = all;
    joint.iter_mut().for_each(|report| report.replicas[1].voters[1] = vec![3, 4, 5]);
    assert_eq!(plan_of(&joint).expect("a plan").shards[1].loss, later(&[3, 4, 5]));
}

#[test]
fn intact_data_are_preferred_and_damage_is_never_hidden() {
    let map = founding();
    let mut all = [report(1, &map, (4, 70)), report(2, &map, (4, 70))];
    all[0].problems.push("the data of shard 1 has damaged parts".to_owned());
    all[0].replicas[1].damaged_parts = 3;
    let plan = plan_of(&all).expect("a plan");
    let chosen = |plan: &Plan| (plan.shards[1].node, plan.shards[1].loss.clone());
    assert_eq!(chosen(&plan), (2, Loss::Nothing), "the logs end at the same entry");

    all[0].replicas[1].last = (5, 71);
    assert_eq!(
        chosen(&plan_of(&all).expect("a plan")),
        (2, Loss::Nothing),
        "a new leader's entry has no data"
    );

    // Each choice loses something.
    all[0].replicas[1].last_write = (5, 71);
    let plan = plan_of(&all).expect("a plan");
    assert_eq!(chosen(&plan), (1, Loss::DamagedParts { parts: 3, nodes: BTreeSet::new() }));
    assert_eq!(plan.shards[1].intact, Some((2, all[1].replicas[1].clone())));
    let other = Plan::of(&all, true).expect("a plan");
    assert_eq!((chosen(&other), &other.shards[1].intact), ((2, later(&[1])), &None));
    assert_ne!(plan.timeline, other.timeline, "nodes with different plans do not join");

    // With the third voter, it is known whether the later entry was committed.
    for (last, node) in [((4, 60), 2), ((5, 71), 3)] {
        let plan = plan_of(&[&all[..], &[report(3, &map, last)]].concat()).expect("a plan");
        assert_eq!((plan.shards[1].node, &plan.shards[1].intact), (node, &None));
    }

    let plan = Plan::of(&all[..1], true).expect("a plan");
    assert_eq!(chosen(&plan), (1, Loss::DamagedParts { parts: 3, nodes: [2, 3].into() }));
    assert_eq!(plan.shards[1].intact, None);
}

#[test]
fn splits_are_completed_or_cancelled_as_the_replicas_have_it() {
    let mut map = founding();
    let shards = u32::try_from(map.shards.len()).expect("few");
    let slots = map.shards[1].slots.expect("a user shard");
    let middle = slots.first + 100;
    map.shards[1].plan.split = Some(net::map::Split { at: middle, into: shards });
    let waiting = report(1, &map, (4, 70));
    let plan = plan_of(std::slice::from_ref(&waiting)).expect("a plan");
    assert!(plan.map.shards.len() == map.shards.len() && plan.map.shards[1].plan.split.is_none());

    let mut applied = waiting.clone();
    applied.replicas[1].slots = Some(range(slots.first, middle - 1));
    let upper = Some(range(middle, slots.last));
    let child = ReplicaReport { slots: upper, held_slots: upper, ..replica(&map, shards, (4, 71)) };
    // The split is only in the log yet, so there is no child.
    let plan = plan_of(std::slice::from_ref(&applied)).expect("a plan");
    let made = plan.shards.last().expect("the child");
    assert_eq!((made.shard, made.source.as_ref()), (shards, Some(&applied.replicas[1])));
    applied.replicas.push(child.clone());
    let plan = plan_of(&[applied]).expect("a plan");
    assert_eq!(crate::cluster::topology::sound::check(&plan.map), Ok(()));
    assert_eq!(plan.map.shards.last().and_then(|info| info.slots), child.slots);
    assert_eq!(plan.shards.last().and_then(|shard| shard.source.clone()), Some(child));
}

#[test]
fn rebuilt_replica_is_the_last_resort() {
    let map = founding();
    let mut all = [report(1, &map, (4, 90)), report(2, &map, (4, 70))];
    all[0].replicas[1].damaged_parts = ReplicaReport::REBUILT;
    let salvaged = Loss::DamagedParts { parts: 3, nodes: [1, 3].into() };
    for (parts, loss) in [(0, later(&[1, 3])), (3, salvaged)] {
        all[1].replicas[1].damaged_parts = parts;
        for prefer_intact in [false, true] {
            let plan = Plan::of(&all, prefer_intact).expect("a plan");
            assert_eq!((plan.shards[1].node, &plan.shards[1].loss), (2, &loss));
        }
    }
    let plan = plan_of(&all[..1]).expect("a plan");
    assert_eq!(plan.shards[1].source.as_ref(), Some(&all[0].replicas[1]));
}

#[test]
fn rebuilt_replica_with_all_tables_is_used_for_its_later_writes() {
    for (last, prefer_intact, node) in [((4, 90), false, 1), ((4, 90), true, 2), ((4, 70), false, 2)] {
        let mut all = [report(1, &founding(), last), report(2, &founding(), (4, 70))];
        (all[0].replicas[1].damaged_parts, all[0].replicas[1].has_all_tables) =
            (ReplicaReport::REBUILT, true);
        assert_eq!(Plan::of(&all, prefer_intact).expect("a plan").shards[1].node, node);
    }
}

#[test]
fn a_lost_child_is_recovered_from_an_older_replica_of_its_parent() {
    let map = founding();
    // Node 1 was down when shard 1 was split, and nobody has the child.
    let old = report(1, &map, (4, 70));
    let mut split = map.clone();
    split.epoch += 2;
    let slots = split.shards[1].slots.expect("a user shard");
    split.shards[1].slots = Some(range(slots.first, slots.last - 1));
    let id = u32::try_from(map.shards.len()).expect("few");
    split.shards.push(ShardInfo {
        id,
        slots: Some(range(slots.last, slots.last)),
        ..split.shards[1].clone()
    });
    let mut new = report(2, &split, (5, 90));
    new.replicas.pop();
    new.replicas.iter_mut().for_each(|replica| replica.voters[0] = vec![2, 3, 4]);
    new.pieces = vec![Piece { shard: id, base: None, entries: Vec::new(), end: Some((1, 5)) }];
    let plan = plan_of(&[old.clone(), new]).expect("a plan");
    assert_eq!(plan.incomplete_shards(), [id], "only the log of the child is left");
    assert_eq!((plan.shards[1].node, plan.shards.len()), (2, split.shards.len()));
    let child = plan.shards.last().expect("the child");
    assert_eq!((child.node, child.source.as_ref()), (1, Some(&old.replicas[1])));
    assert_eq!(child.loss, later(&NODES));

    // A rebuilt child does not displace the parent.
    let mut rebuilt = report(2, &split, (5, 90));
    rebuilt.replicas.last_mut().expect("the child").damaged_parts = ReplicaReport::REBUILT;
    for prefer_intact in [false, true] {
        let plan = Plan::of(&[old.clone(), rebuilt.clone()], prefer_intact).expect("a plan");
        assert_eq!(plan.shards.last().expect("the child").source.as_ref(), Some(&old.replicas[1]));
    }

    // Node 1 has the new map, and an empty replica of the child that waits for a snapshot.
    let mut returned = Report { map: split.clone(), ..old.clone() };
    returned.replicas.push(replica(&split, id, (0, 0)));
    let plan = plan_of(&[returned]).expect("a plan");
    assert_eq!(plan.shards.last().expect("the child").source.as_ref(), Some(&old.replicas[1]));
}

#[test]
fn reports_that_do_not_belong_together_are_refused() {
    let map = founding();
    let good = report(1, &map, (4, 70));
    assert_eq!(plan_of(&[]), Err(PlanError::Nothing));
    assert_eq!(plan_of(&[report(1, &map, (0, 0))]), Err(PlanError::NoData([1].into())));
    assert_eq!(plan_of(&[good.clone(), good.clone()]), Err(PlanError::Twice(1)));
    let other = report(2, &map, (4, 70));
    let refused = |other: Report| plan_of(&[good.clone(), other]).expect_err("they differ");
    assert_eq!(refused(Report { format: 9, ..other.clone() }), PlanError::Format(2));
    assert!(matches!(refused(Report { cluster: "d".to_owned(), ..other.clone() }), PlanError::Clusters(..)));
    let recovered = Report { timeline: Timeline::FIRST.next(5), ..other };
    assert!(matches!(refused(recovered), PlanError::Timelines(1, 2)));
}
