//! Runs simulated clusters: the seeds that once found a bug, and a fixed number of others.
//! Also checks that a run depends only on its seed.

use std::sync::atomic::{AtomicU64, Ordering};

use engine::sim::{self, Options};

/// Seeds that found a bug, each with a description.
const SEEDS: &str = include_str!("seeds.txt");
/// These have a backup, apart from every tenth one.
const BACKUP_SEEDS: std::ops::Range<u64> = 7_000_001..7_000_500;
/// These have watchers, apart from every tenth one.
const WATCH_SEEDS: std::ops::Range<u64> = 8_000_001..8_000_500;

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
    for seed in [1, 2, 3, 4, 5, 6, BACKUP_SEEDS.start, WATCH_SEEDS.start] {
        let (once, added) = sim::run_with_counts(&Options::new(seed));
        let (again, added_again) = sim::run_with_counts(&Options::new(seed));
        assert_eq!((once.hash, once.counts, added), (again.hash, again.counts, added_again), "seed {seed}");
        hashes.push(once.hash);
    }
    hashes.sort_unstable();
    hashes.dedup();
    assert_eq!(hashes.len(), 8, "every seed is another world");
}

#[test]
fn faults_do_happen() {
    let mut total = sim::Counts::default();
    let mut added = sim::AddedCounts::default();
    // Runs with overload must not stand in for those with faults.
    for seed in (100..145).filter(|seed| seed % 10 != 0) {
        let (report, counts) = sim::run_with_counts(&Options::new(seed));
        assert!(report.failure.is_none());
        total.add(&report.counts);
        added.add(&counts);
    }
    assert!(total.crashes > 10 && total.partitions > 10 && total.committed > 1_000, "{total:?}");
    assert!(
        total.maps > 10 && total.map_changes > 10,
        "the map travels whole, and by its changes: {total:?}"
    );
    assert!(
        added.values_logged > 1_000 && added.values_read > 50 && added.moved_bytes > 100_000,
        "large values stay in the log, are read from files, and are moved: {added:?}"
    );
    assert!(
        added.bundles > 200 && added.bundled_puts > 2 * added.bundles && added.compressed > 200,
        "puts share entries, and values are compressed: {added:?}"
    );
    assert!(
        added.writes_waited > 100 && added.writes_refused > 0 && added.backlog_reports > 50,
        "followers fall behind, and writes wait at gates: {added:?}"
    );
    assert!(added.computed > 200, "leaders compute updates of cold keys: {added:?}");
}

#[test]
fn backups_are_restored() {
    let mut added = sim::AddedCounts::default();
    for seed in BACKUP_SEEDS.filter(|seed| !seed.is_multiple_of(10)).take(24) {
        let (report, counts) = sim::run_with_counts(&Options::new(seed));
        assert!(report.failure.is_none(), "{}", report.failure.map(|it| it.text).unwrap_or_default());
        added.add(&counts);
    }
    assert!(added.cuts_restored > 24 && added.cuts_through_parent > 0 && added.backup_gaps > 0, "{added:?}");
}

#[test]
fn watchers_and_listers_get_their_keys() {
    let mut added = sim::AddedCounts::default();
    for seed in WATCH_SEEDS.take(9) {
        let (report, counts) = sim::run_with_counts(&Options::new(seed));
        assert!(report.failure.is_none(), "{}", report.failure.map(|it| it.text).unwrap_or_default());
        added.add(&counts);
    }
    assert!(added.watch_events > 10 * added.watch_resets && added.keys_listed > 100, "{added:?}");
}

/// Every tenth seed has overload instead of faults. These have one scenario each.
#[test]
fn overloaded_clusters_slow_their_clients_down() {
    for seed in [10, 20, 30, 40] {
        let (report, added) = sim::run_with_counts(&Options::new(seed));
        assert!(report.failure.is_none(), "{}", report.failure.map(|it| it.text).unwrap_or_default());
        assert!(added.writes_waited > 0, "seed {seed}: {added:?}");
    }
}

#[cfg(feature = "mutations")]
#[test]
fn leader_that_ignores_its_followers_is_found() {
    raft::mutation::set_added(Some(raft::mutation::AddedMutation::IgnoreFollowersBacklog));
    let failure = sim::run(&Options::new(10)).failure;
    raft::mutation::set_added(None);
    assert_eq!(failure.map(|it| it.violation.property), Some("the backlog of a majority is bounded"));
}

#[cfg(feature = "mutations")]
#[test]
fn node_that_never_catches_up_is_found() {
    raft::mutation::set_added(Some(raft::mutation::AddedMutation::NeverCatchUp));
    let failure = sim::run(&Options::new(80)).failure;
    raft::mutation::set_added(None);
    assert_eq!(
        failure.map(|it| it.violation.property),
        Some("a node that returns catches up under overload")
    );
}

#[cfg(feature = "mutations")]
#[test]
fn wrong_routes_are_found() {
    use raft::mutation::AddedMutation::{KeepBrokenRelay, TrustFlappingLink};
    // These begin with four or five nodes, and break links unless a node is leaving at their end.
    let seeds = [67, 2, 52, 53, 86, 111, 117, 157];
    for mutation in [KeepBrokenRelay, TrustFlappingLink] {
        raft::mutation::set_added(Some(mutation));
        let failure = seeds.iter().find_map(|seed| sim::run(&Options::new(*seed)).failure);
        raft::mutation::set_added(None);
        assert_eq!(
            failure.map(|it| it.violation.property),
            Some("a broken link stops nothing"),
            "{mutation:?}"
        );
    }
}

/// Every fiftieth seed has a node that returns under load, and then loses its disks.
#[cfg(feature = "mutations")]
#[test]
fn leader_that_drops_its_log_during_a_transfer_is_found() {
    must_pass(50);
    raft::mutation::set_added(Some(raft::mutation::AddedMutation::DropLogOfTransfer));
    let failure = sim::run(&Options::new(50)).failure;
    raft::mutation::set_added(None);
    assert_eq!(failure.map(|it| it.violation.property), Some("a repair costs what was lost"));
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_growth_can_fail() {
    use raft::mutation::AddedMutation::{
        MetaKeepsReplicas, RemoveVotingNode, ShrinkOntoSilentNode, SplitUntrimmed,
    };
    for (mutation, property) in [
        (MetaKeepsReplicas, "all shards get their number of replicas"),
        (ShrinkOntoSilentNode, "a shard shrinks to nodes that answer"),
        (RemoveVotingNode, "a removed node has no vote"),
        (SplitUntrimmed, "only a large shard is split, and near its middle"),
    ] {
        raft::mutation::set_added(Some(mutation));
        let failure = (9..200).step_by(20).find_map(|seed| sim::run(&Options::new(seed)).failure);
        raft::mutation::set_added(None);
        assert_eq!(failure.map(|it| it.violation.property), Some(property), "{mutation:?}");
    }
}

/// Demands that one of the seeds violates `property` with the bug, and passes without it.
#[cfg(feature = "mutations")]
fn must_find(mutation: raft::mutation::AddedMutation, seeds: impl IntoIterator<Item = u64>, property: &str) {
    let found = seeds.into_iter().find(|&seed| {
        let world = std::thread::spawn(move || {
            raft::mutation::set_added(Some(mutation));
            sim::run(&Options::new(seed)).failure.map(|it| it.violation.property)
        });
        world.join().is_ok_and(|violated| violated == Some(property))
    });
    must_pass(found.unwrap_or_else(|| panic!("{mutation:?} was not found")));
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_the_log_can_fail() {
    use raft::mutation::AddedMutation::{HoleHidesVote, ServeTruncatedEntry};
    must_find(ServeTruncatedEntry, 1..=200, "the history has the entries of the log");
    must_find(HoleHidesVote, 1..=200, "a hole hides no promise");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_repairs_can_fail() {
    use raft::mutation::AddedMutation::{RepairRevivesKey, SkipFailedEntry};
    must_find(RepairRevivesKey, 18..=200, "a pointer leads to the value of its key");
    must_find(SkipFailedEntry, 18..=200, "equal state at equal applied index");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_probes_can_fail() {
    use raft::mutation::AddedMutation::{ReadyBeforeApply, UnservedWithoutAllVoters};
    must_find(ReadyBeforeApply, 7..=200, "a ready node has caught up");
    must_find(UnservedWithoutAllVoters, 7..=200, "probes show which shards serve");
}

#[cfg(feature = "mutations")]
#[test]
fn split_at_a_large_slot_is_found() {
    let mutation = raft::mutation::AddedMutation::SplitAtLargeSlot;
    must_find(mutation, (29..200).step_by(40), "only a large shard is split, and near its middle");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_cold_reads_can_fail() {
    use raft::mutation::AddedMutation::{RerunIgnoresTrim, UnreadKeyIsMissing};
    must_find(RerunIgnoresTrim, (62..1_000).step_by(40), "a read that waits sees no trimmed state");
    must_find(UnreadKeyIsMissing, 1..=60, "stale reads show a prefix");
}

#[cfg(feature = "mutations")]
#[test]
fn stale_caches_are_found() {
    use raft::mutation::AddedMutation::{CacheKeepsRemovedKey, CacheMissesMove};
    must_find(CacheKeepsRemovedKey, 1..=60, "a cache equals the stored state");
    must_find(CacheMissesMove, 1..=60, "a cache equals the stored state");
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_backups_can_fail() {
    use raft::mutation::AddedMutation;
    for (mutation, property) in [
        (AddedMutation::CutIgnoresCommit, "a cut is an instant of the run"),
        (AddedMutation::CutRoundsOverlap, "a cut is an instant of the run"),
        (AddedMutation::CutByDeposedLeader, "a cut is an instant of the run"),
        (AddedMutation::ShipUncommitted, "a backup gets only committed entries"),
        (AddedMutation::StoredBeforeDurable, "a leader hears only of durable entries as stored"),
        (AddedMutation::BaseWithoutSessions, "a listed cut can be restored"),
        (AddedMutation::CutOmitsChild, "a cut has each slot once"),
        (AddedMutation::PruneParent, "a listed cut can be restored"),
    ] {
        must_find(mutation, BACKUP_SEEDS.filter(|seed| !seed.is_multiple_of(10)), property);
    }
}

/// Each search begins at a seed that has found its bug.
#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_watches_can_fail() {
    use raft::mutation::AddedMutation;
    for (mutation, first, property) in [
        (AddedMutation::RetryNotifies, 8_000_011, "a watch reports only committed changes"),
        (AddedMutation::UndoneCommandNotifies, 8_000_011, "a watch reports only committed changes"),
        (AddedMutation::SweepIsSilent, 8_000_011, "no gap is silent"),
        (AddedMutation::SnapshotHidesGap, 8_000_023, "no gap is silent"),
        (AddedMutation::InitialListsFirst, 8_000_011, "no gap is silent"),
        (AddedMutation::ChildOvertakesParent, 8_000_014, "a child's changes follow its parent's"),
        (AddedMutation::IsolatedLeaderHolds, 8_000_011, "a deposed leader keeps no watcher waiting"),
        (AddedMutation::ParentListsChildKeys, 8_000_011, "a listing shows the present keys"),
    ] {
        must_find(mutation, (first..WATCH_SEEDS.end).filter(|seed| !seed.is_multiple_of(10)), property);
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
            raft::mutation::set_added(Some(raft::mutation::AddedMutation::CopyResetsLog));
            sim::run(&Options::new(seed)).failure.is_some()
        });
        world.join().unwrap_or(true)
    });
    raft::mutation::set_added(None);
    must_pass(found.expect("some seed finds the bug"));
}

#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_pipelines_can_fail() {
    use raft::mutation::AddedMutation::{RetryReadsAgain, TrustEarlyRead};
    must_find(RetryReadsAgain, 1..=200, "session exactly-once");
    must_find(TrustEarlyRead, 1..=200, "a pipeline takes effect in its order");
}

#[cfg(feature = "mutations")]
#[test]
fn update_that_is_computed_on_a_stale_key_is_found() {
    must_find(
        raft::mutation::AddedMutation::ComputeOnStaleKey,
        1..=60,
        "a computed entry equals its program",
    );
}

/// Also proves that the applications pop, rename, run scripts and wait.
#[cfg(feature = "mutations")]
#[test]
fn the_checkers_of_queues_can_fail() {
    use raft::mutation::AddedMutation::{
        CollectUnchecked, FlushTakesAllRows, LostWakeUp, RetryPopsTwice, ScriptWithoutWatch,
    };
    let frequent = [RetryPopsTwice, CollectUnchecked, ScriptWithoutWatch, LostWakeUp].map(|it| (it, 20));
    // The last one needs two applications in one shard.
    for (mutation, seeds) in frequent.into_iter().chain([(FlushTakesAllRows, 100)]) {
        let found = (1..=seeds).any(|seed| {
            let world = std::thread::spawn(move || {
                raft::mutation::set_added(Some(mutation));
                sim::run(&Options::new(seed)).failure.is_some()
            });
            world.join().unwrap_or(true)
        });
        assert!(found, "{mutation:?} was not found in {seeds} seeds");
    }
}
