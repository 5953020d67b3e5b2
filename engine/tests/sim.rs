//! Runs simulated clusters: the seeds that once found a bug, and a fixed number of others.
//! Also checks that a run depends only on its seed.

use std::sync::atomic::{AtomicU64, Ordering};

use engine_sim::sim::{self, Options};
use engine_sim::sim::{Feature, Meetings, scale};

#[cfg(feature = "mutations")]
#[path = "searches/transactions.rs"]
mod the_checkers_of_transactions_can_fail;

/// Seeds that found a bug, each with a description.
const SEEDS: &str = include_str!("seeds.txt");

fn must_pass(seed: u64) {
    if let Some(failure) = sim::run(&Options::new(seed)).failure {
        panic!("{}", failure.text);
    }
}

/// Runs the seeds returned by `next` on two threads, until it returns `None`.
fn side_by_side(next: impl Fn() -> Option<u64> + Sync) {
    let run = || {
        while let Some(seed) = next() {
            must_pass(seed);
        }
    };
    std::thread::scope(|scope| {
        let threads = [scope.spawn(run), scope.spawn(run)];
        for thread in threads {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
    });
}

#[test]
fn more_cores_and_nodes_serve_more_writes() {
    let rate = |nodes, cores| scale::small_writes(nodes, cores).unwrap().writes_per_s;
    let [four, many_cores, many_nodes] = [rate(3, 4), rate(3, 32), rate(9, 4)];
    assert!(many_cores >= 6 * four && 10 * many_nodes >= 24 * four, "{four}, {many_cores}, {many_nodes}");
}

#[test]
fn more_nodes_replace_a_lost_one_sooner() {
    let [few, many] = [6, 24].map(|nodes| scale::repair(nodes).unwrap());
    assert!(10 * many <= 4 * few, "{few:?}, {many:?}");
}

#[test]
fn seeds_that_found_bugs_pass() {
    let kept: Vec<u64> = SEEDS
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with('#'))
        .map(|line| {
            let (seed, what) = line.split_once(' ').expect("a seed and what it found");
            assert!(!what.trim().is_empty(), "say what seed {seed} found");
            seed.parse().expect("a line begins with a seed")
        })
        .collect();
    let next = AtomicU64::new(0);
    side_by_side(|| {
        let at = next.fetch_add(1, Ordering::Relaxed);
        kept.get(usize::try_from(at).expect("few seeds")).copied()
    });
}

#[test]
fn other_seeds_pass() {
    let count = if std::env::var_os("RINGKV_SOAK").is_some() { 400 } else { 40 };
    let next = AtomicU64::new(0);
    side_by_side(|| {
        Some(next.fetch_add(1, Ordering::Relaxed)).filter(|at| *at < count).map(|at| 1_000_000 + at)
    });
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let mut hashes = Vec::new();
    let features = [Feature::Backup, Feature::Watchers, Feature::Surge].into_iter().zip([100, 200, 300]);
    for seed in (1..=5).chain(features.flat_map(|(feature, first)| feature.seeds(first).take(1))) {
        let once = sim::run(&Options::new(seed));
        let again = sim::run(&Options::new(seed));
        assert_eq!((once.hash, once.counts), (again.hash, again.counts), "seed {seed}");
        hashes.push(once.hash);
    }
    hashes.sort_unstable();
    hashes.dedup();
    assert_eq!(hashes.len(), 8, "every seed is another world");
}

#[test]
fn faults_do_happen() {
    let mut total = sim::Counts::default();
    let mut meetings = Meetings::default();
    // Runs with overload must not stand in for those with faults.
    for seed in (100..145).filter(|seed| !Feature::Overload.is_in(*seed)) {
        let report = sim::run(&Options::new(seed));
        assert!(report.failure.is_none());
        total.add(&report.counts);
        meetings.add(&Meetings::of_last_run());
    }
    // Only a long sweep fills each cell.
    assert!(meetings.unseen().is_empty(), "{:?}\n{meetings}", meetings.unseen());
    assert!(meetings.faults().len() < Meetings::default().faults().len() / 2, "{meetings}");
    assert!(
        total.maps > 10 && total.map_changes > 10,
        "the map travels whole, and by its changes: {total:?}"
    );
    assert!(
        total.values_logged > 1_000 && total.values_read > 50 && total.moved_bytes > 100_000,
        "large values stay in the log, are read from files, and are moved: {total:?}"
    );
    assert!(
        total.bundles > 200 && total.bundled_puts > 2 * total.bundles && total.compressed > 200,
        "puts share entries, and values are compressed: {total:?}"
    );
    assert!(
        total.writes_waited > 100 && total.writes_refused > 0 && total.backlog_reports > 50,
        "followers fall behind, and writes wait at gates: {total:?}"
    );
    assert!(total.computed > 200, "leaders compute updates of cold keys: {total:?}");
}

#[test]
fn stopped_clocks_cause_stale_reads_only_with_leases() {
    let run = |seed, lease| {
        let change = |plan: &mut sim::Plan| {
            (plan.raft.lease, plan.time.freeze, plan.time.hides_freezes) = (lease, 2 * sim::SECOND, true);
            // Some clients must write through the next leader, while others still read from the paused one.
            (plan.workload.clients, plan.workload.keys, plan.workload.patience) = (6, 2, sim::SECOND / 4);
            (plan.crashes.interval, plan.network.partition, plan.network.loss) = (0, 0, 0);
            (plan.workload.bursts, plan.workload.lull, plan.workload.think) = (0, 0, sim::SECOND / 20);
        };
        engine_sim::sim::run_changed(&Options { seconds: 10, ..Options::new(seed) }, change).failure
    };
    let is_stale = |seed: &u64| run(*seed, true).is_some_and(|it| it.violation.property == "linearizability");
    let heavy = [Feature::Overload, Feature::Surge, Feature::Growth, Feature::Backup, Feature::Transactions];
    let is_light = |seed: &u64| {
        !heavy.iter().any(|it| it.is_in(*seed))
            && sim::Plan::new(*seed, sim::SECOND).workload.value_bytes <= 200
    };
    let seed = (1..=500).filter(is_light).find(is_stale).expect("a leader trusts its lease after a pause");
    assert_eq!(run(seed, false).map(|it| it.text), None);
}

#[test]
fn backups_are_restored() {
    let mut total = sim::Counts::default();
    for seed in Feature::Backup.seeds(1).take(24) {
        let report = sim::run(&Options::new(seed));
        assert!(report.failure.is_none(), "{}", report.failure.map(|it| it.text).unwrap_or_default());
        total.add(&report.counts);
    }
    assert!(total.cuts_restored > 24 && total.cuts_through_parent > 0 && total.backup_gaps > 0, "{total:?}");
    assert!(total.backup_detours > 0, "{total:?}");
    assert!(total.runs_continued > 6, "restored clusters run: {total:?}");
}

#[test]
fn watchers_and_listers_get_their_keys() {
    let mut total = sim::Counts::default();
    for seed in Feature::Watchers.seeds(1).take(9) {
        let report = sim::run(&Options::new(seed));
        assert!(report.failure.is_none(), "{}", report.failure.map(|it| it.text).unwrap_or_default());
        total.add(&report.counts);
    }
    assert!(total.watch_events > 10 * total.watch_resets && total.keys_listed > 100, "{total:?}");
}

#[test]
fn transactions_commit_and_leaders_end_those_of_dead_coordinators() {
    let mut total = sim::Counts::default();
    for seed in Feature::Transactions.seeds(1).take(6) {
        let report = sim::run(&Options::new(seed));
        assert!(report.failure.is_none(), "{}", report.failure.map(|it| it.text).unwrap_or_default());
        total.add(&report.counts);
    }
    assert!(total.transactions > 100 && total.resolvers > 10, "{total:?}");
}

#[test]
fn overloaded_clusters_slow_their_clients_down() {
    for seed in Feature::Overload.seeds(1).take(5) {
        let report = sim::run(&Options::new(seed));
        assert!(report.failure.is_none(), "{}", report.failure.map(|it| it.text).unwrap_or_default());
        assert!(report.counts.writes_waited > 0, "seed {seed}: {:?}", report.counts);
    }
}

#[cfg(feature = "mutations")]
#[test]
fn leader_that_ignores_its_followers_is_found() {
    let mutation = raft::mutation::Mutation::IgnoreFollowersBacklog;
    must_find(mutation, Feature::Overload.seeds(1).take(30), "the backlog of a majority is bounded");
}

#[cfg(feature = "mutations")]
#[test]
fn node_that_never_catches_up_is_found() {
    let mutation = raft::mutation::Mutation::NeverCatchUp;
    must_find(mutation, Feature::Overload.seeds(1).take(30), "a node that returns catches up under overload");
}

#[cfg(feature = "mutations")]
#[test]
fn wrong_routes_are_found() {
    use raft::mutation::Mutation::KeepBrokenRelay;
    // A relay can break only among four or more nodes.
    let seeds = || (1..=300).filter(|seed| sim::Plan::new(*seed, sim::SECOND).nodes > 3);
    must_find(KeepBrokenRelay, seeds(), "a broken link stops nothing");
}

/// Some runs with overload have a node that returns under load, and then loses its disks.
#[cfg(feature = "mutations")]
#[test]
fn leader_that_drops_its_log_during_a_transfer_is_found() {
    let mutation = raft::mutation::Mutation::DropLogOfTransfer;
    must_find(mutation, Feature::Overload.seeds(1).take(40), "a repair costs what was lost");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_growth_can_fail() {
    use raft::mutation::Mutation::{
        MetaKeepsReplicas, RemoveVotingNode, ShrinkOntoSilentNode, SplitUntrimmed,
    };
    for (mutation, property) in [
        (MetaKeepsReplicas, "all shards get their number of replicas"),
        (ShrinkOntoSilentNode, "a shard shrinks to nodes that answer"),
        (RemoveVotingNode, "a removed node has no vote"),
        (SplitUntrimmed, "only a large shard is split, and near its middle"),
    ] {
        must_find(mutation, Feature::Growth.seeds(1).take(20), property);
    }
}

/// Demands that one of the seeds violates `property` with the bug, and passes without it.
#[cfg(feature = "mutations")]
fn must_find(mutation: raft::mutation::Mutation, seeds: impl IntoIterator<Item = u64>, property: &str) {
    must_find_with(|_| {}, mutation, seeds, property);
}

/// The same, with a `change` of each plan that makes a rare bug frequent.
#[cfg(feature = "mutations")]
fn must_find_with(
    change: fn(&mut sim::Plan),
    mutation: raft::mutation::Mutation,
    seeds: impl IntoIterator<Item = u64>,
    property: &str,
) {
    let failure_of = move |seed| engine_sim::sim::run_changed(&Options::new(seed), change).failure;
    let found = seeds.into_iter().find(|&seed| {
        let world = std::thread::spawn(move || {
            raft::mutation::set(Some(mutation));
            failure_of(seed).map(|it| it.violation.property)
        });
        world.join().is_ok_and(|violated| violated == Some(property))
    });
    let seed = found.unwrap_or_else(|| panic!("{mutation:?} was not found"));
    println!("seed {seed} finds {mutation:?}");
    if let Some(failure) = failure_of(seed) {
        panic!("{}", failure.text);
    }
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_the_log_can_fail() {
    use raft::mutation::Mutation::{HoleHidesVote, ServeTruncatedEntry};
    must_find(ServeTruncatedEntry, 1..=200, "the history has the entries of the log");
    must_find(HoleHidesVote, 1..=200, "a hole hides no promise");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_repairs_can_fail() {
    use raft::mutation::Mutation::{RepairRevivesKey, SkipFailedEntry};
    must_find(RepairRevivesKey, 18..=200, "a pointer leads to the value of its key");
    must_find(SkipFailedEntry, 18..=200, "equal state at equal applied index");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_tallies_shared_commits_and_trials_can_fail() {
    use raft::mutation::Mutation::{HalfUndoneTransaction, TallyAssumesNewKey, TrialHidesWrite};
    must_find(TallyAssumesNewKey, 1..=200, "a tally has the number of keys");
    must_find(HalfUndoneTransaction, 1..=200, "a pipeline takes effect in its order");
    must_find(TrialHidesWrite, 1..=200, "a read sees one moment of its duration");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checker_of_followers_can_fail() {
    use raft::mutation::Mutation::{ReplayRepeats, SweepIgnoresHold};
    for bug in [ReplayRepeats, SweepIgnoresHold] {
        must_find(bug, 1..=200, "a replayed write takes effect once, and stays");
    }
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_short_reads_can_fail() {
    use raft::mutation::Mutation::ShortReadIgnoresExpiry;
    must_find(ShortReadIgnoresExpiry, 1..=200, "keys expire in time");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_last_copies_can_fail() {
    use raft::mutation::Mutation::{AwaitLostValue, RemoveUnverified};
    let rotting =
        |first| (first..2_000).filter(|seed| sim::Plan::new(*seed, sim::SECOND).store.values.rot > 0);
    must_find(RemoveUnverified, rotting(1), "no last intact copy is deleted");
    must_find(AwaitLostValue, rotting(1), "a lost key fails alone");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_probes_can_fail() {
    use raft::mutation::Mutation::{ReadyBeforeApply, UnservedWithoutAllVoters};
    must_find(ReadyBeforeApply, 7..=200, "a ready node has caught up");
    must_find(UnservedWithoutAllVoters, 7..=200, "probes show which shards serve");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_cold_reads_can_fail() {
    use raft::mutation::Mutation::{RerunIgnoresTrim, UnreadKeyIsMissing};
    must_find(
        RerunIgnoresTrim,
        Feature::Stalls.seeds(1).take(300),
        "a read that waits sees no trimmed state",
    );
    must_find(UnreadKeyIsMissing, 1..=60, "stale reads show a prefix");
}

#[cfg(feature = "mutations")]
#[test]
fn stale_caches_are_found() {
    use raft::mutation::Mutation::{CacheKeepsRemovedKey, CacheMissesMove};
    must_find(CacheKeepsRemovedKey, 1..=60, "a cache equals the stored state");
    must_find(CacheMissesMove, 1..=60, "a cache equals the stored state");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_backups_can_fail() {
    use raft::mutation::Mutation;
    for (mutation, property) in [
        (Mutation::CutIgnoresCommit, "a cut is an instant of the run"),
        (Mutation::CutRoundsOverlap, "a cut is an instant of the run"),
        (Mutation::CutByDeposedLeader, "a cut is an instant of the run"),
        (Mutation::ShipUncommitted, "a backup gets only committed entries"),
        (Mutation::StoredBeforeDurable, "a leader hears only of durable entries as stored"),
        (Mutation::BaseWithoutSessions, "a listed cut can be restored"),
        (Mutation::CutOmitsChild, "a cut has each slot once"),
        (Mutation::PruneParent, "a listed cut can be restored"),
    ] {
        must_find(mutation, Feature::Backup.seeds(1).take(400), property);
    }
}

/// Each search begins at a seed that has found its bug.
#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_watches_can_fail() {
    use raft::mutation::Mutation;
    for (mutation, first, property) in [
        (Mutation::RetryNotifies, 1, "a watch reports only committed changes"),
        (Mutation::UndoneCommandNotifies, 1, "a watch reports only committed changes"),
        (Mutation::SnapshotHidesGap, 1, "no gap is silent"),
        (Mutation::InitialListsFirst, 1, "no gap is silent"),
        (Mutation::ChildOvertakesParent, 1, "a child's changes follow its parent's"),
        (Mutation::IsolatedLeaderHolds, 1, "a deposed leader keeps no watcher waiting"),
        (Mutation::ParentListsChildKeys, 1, "a listing shows the present keys"),
    ] {
        must_find(mutation, Feature::Watchers.seeds(first).take(400), property);
    }
}

/// Tests a few of the deliberate bugs; `tools/sim --mutations` runs all of them.
#[cfg(feature = "mutations")]
#[test]
fn the_checkers_can_fail() {
    use raft::mutation::{Mutation, set};
    for mutation in [Mutation::AckBeforeFlush, Mutation::LoseTruncate, Mutation::ReorderApply] {
        let found = (1..=20).any(|seed| {
            let world = std::thread::spawn(move || {
                set(Some(mutation));
                sim::run(&Options::new(seed)).failure.is_some()
            });
            // An assertion in the machines themselves counts as well.
            world.join().unwrap_or(true)
        });
        assert!(found, "{mutation:?} was not found in 20 seeds");
    }
}

/// Also proves that damaged replicas get copies.
#[cfg(feature = "mutations")]
#[test]
fn copy_that_resets_the_log_is_found() {
    let found = (11..=200).find(|&seed| {
        let world = std::thread::spawn(move || {
            raft::mutation::set(Some(raft::mutation::Mutation::CopyResetsLog));
            sim::run(&Options::new(seed)).failure.is_some()
        });
        world.join().unwrap_or(true)
    });
    raft::mutation::set(None);
    must_pass(found.expect("some seed finds the bug"));
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_pipelines_can_fail() {
    use raft::mutation::Mutation::RetryReadsAgain;
    must_find(RetryReadsAgain, 230..=1_000, "session exactly-once");
}

#[cfg(feature = "mutations")]
#[test]
fn update_that_is_computed_on_a_stale_key_is_found() {
    must_find(raft::mutation::Mutation::ComputeOnStaleKey, 1..=60, "a computed entry equals its program");
}

#[test]
fn every_redis_command_succeeds_or_is_exempt() {
    use engine_sim::sim::commands::{Commands, EXEMPT, on_keys};
    use net::resp::Value;
    use redis::memory::Memory;
    use redis::table::{self, CommandFlags};

    let is_drawn = |name: &&String| !EXEMPT.iter().any(|(start, _)| name.starts_with(start));
    let mut missing =
        std::collections::BTreeSet::from_iter(on_keys().map(|spec| &spec.name).filter(is_drawn));
    let versions = |memory: &Memory| Vec::from_iter(memory.entries().map(|(.., entry)| entry.version));
    for seed in 0..200 {
        let (mut commands, mut memory) = (Commands::new(seed, "{tag}"), Memory::default());
        (commands.has_database, memory.is_one_shard) = (seed % 2 == 0, seed % 2 == 0);
        for step in 0..500 {
            memory.now_ms = 1_000_000 + 20 * step;
            commands.wall_ms = memory.now_ms;
            let (args, before) = (commands.draw(), versions(&memory));
            let spec = table::resolve(&args).unwrap_or_else(|error| panic!("{args:?}: {error}"));
            let has_result = match memory.run(0, &args) {
                Value::Error(_) | Value::Null | Value::NullArray => false,
                Value::Array(items) | Value::Set(items) => !items.is_empty(),
                _ => true,
            };
            if has_result && (spec.flags.contains(CommandFlags::READONLY) || versions(&memory) != before) {
                missing.remove(&spec.name);
            }
        }
    }
    assert!(missing.is_empty(), "{missing:?} never succeed; add words for their arguments, or exempt them");
    for (name, why) in EXEMPT {
        assert!(on_keys().any(|spec| spec.name.starts_with(name)), "no {name} is exempt because {why}");
    }
}

/// Also proves that the applications pop, rename, run scripts and wait.
#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_queues_can_fail() {
    use raft::mutation::Mutation::{CollectUnchecked, LostWakeUp, ScriptWithoutWatch};
    // An application has only some of the types.
    let seeds = 200;
    for mutation in [CollectUnchecked, ScriptWithoutWatch, LostWakeUp] {
        let found = (1..=seeds).any(|seed| {
            let world = std::thread::spawn(move || {
                raft::mutation::set(Some(mutation));
                sim::run(&Options::new(seed)).failure.is_some()
            });
            world.join().unwrap_or(true)
        });
        assert!(found, "{mutation:?} was not found in {seeds} seeds");
    }
}
