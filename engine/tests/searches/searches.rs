//! Searches for deliberate bugs, which prove that the checkers can fail.

mod transactions;

use engine_sim::sim::{self, Feature, Options, Plan, SECOND};
use raft::mutation::Mutation::{self, *};

/// Stands for every property, and for the assertions in the machines themselves.
const ANY: &str = "any";
const SUM: &str = "the accounts have a constant sum";

/// Demands that one of the seeds violates `property` with the bug, and passes without it.
fn must_find(mutation: Mutation, seeds: impl IntoIterator<Item = u64>, property: &str) {
    must_find_with(|_| {}, mutation, seeds, property);
}

/// The same, with a `change` of each plan that makes a rare bug frequent.
fn must_find_with(
    change: fn(&mut Plan),
    mutation: Mutation,
    seeds: impl IntoIterator<Item = u64>,
    property: &str,
) {
    let failure_of = move |seed| sim::run_changed(&Options::new(seed), change).failure;
    let found = seeds.into_iter().find(|&seed| {
        let world = std::thread::spawn(move || {
            raft::mutation::set(Some(mutation));
            failure_of(seed).map(|it| it.violation.property)
        });
        world.join().unwrap_or(Some(ANY)).is_some_and(|violated| property == ANY || violated == property)
    });
    let seed = found.unwrap_or_else(|| panic!("{mutation:?} was not found"));
    println!("seed {seed} finds {mutation:?}");
    if let Some(failure) = failure_of(seed) {
        panic!("{}", failure.text);
    }
}

#[test]
fn leader_that_ignores_its_followers_is_found() {
    must_find(
        IgnoreFollowersBacklog,
        Feature::Overload.seeds(1).take(30),
        "the backlog of a majority is bounded",
    );
}

#[test]
fn node_that_never_catches_up_is_found() {
    must_find(
        NeverCatchUp,
        Feature::Overload.seeds(1).take(30),
        "a node that returns catches up under overload",
    );
}

#[test]
fn wrong_routes_are_found() {
    // A relay can break only among four or more nodes.
    let seeds = (1..=300).filter(|seed| Plan::new(*seed, SECOND).nodes > 3);
    must_find(KeepBrokenRelay, seeds, "a broken link stops nothing");
}

/// Some runs with overload have a node that returns under load, and then loses its disks.
#[test]
fn leader_that_drops_its_log_during_a_transfer_is_found() {
    must_find(DropLogOfTransfer, Feature::Overload.seeds(1).take(40), "a repair costs what was lost");
}

#[test]
fn the_checkers_of_growth_can_fail() {
    for (mutation, property) in [
        (MetaKeepsReplicas, "all shards get their number of replicas"),
        (ShrinkOntoSilentNode, "a shard shrinks to nodes that answer"),
        (SplitUntrimmed, "only a large shard is split, and near its middle"),
    ] {
        must_find(mutation, Feature::Growth.seeds(1).take(20), property);
    }
    must_find(RemoveVotingNode, Feature::Growth.seeds(182).take(40), "a removed node has no vote");
}

#[test]
fn the_checkers_of_the_log_can_fail() {
    must_find(ServeTruncatedEntry, 1..=200, "the history has the entries of the log");
    must_find(HoleHidesVote, 1..=200, "a hole hides no promise");
}

#[test]
fn the_checkers_of_repairs_can_fail() {
    must_find(RepairRevivesKey, 18..=200, "a pointer leads to the value of its key");
    must_find(SkipFailedEntry, 18..=200, "equal state at equal applied index");
}

#[test]
fn the_checkers_of_tallies_shared_commits_and_trials_can_fail() {
    must_find(TallyAssumesNewKey, 1..=200, "a tally has the number of keys");
    must_find(HalfUndoneTransaction, 59..=300, "a pipeline takes effect in its order");
    must_find(TrialHidesWrite, 1..=200, "a read sees one moment of its duration");
}

#[test]
fn the_checker_of_followers_can_fail() {
    for bug in [ReplayRepeats, SweepIgnoresHold] {
        must_find(bug, 1..=200, "a replayed write takes effect once, and stays");
    }
}

#[test]
fn the_checkers_of_short_reads_can_fail() {
    must_find(ShortReadIgnoresExpiry, 71..=300, "keys expire in time");
}

#[test]
fn the_checkers_of_last_copies_can_fail() {
    let rotting = |first| (first..2_000).filter(|seed| Plan::new(*seed, SECOND).store.values.rot > 0);
    must_find(RemoveUnverified, rotting(1), "no last intact copy is deleted");
    must_find(AwaitLostValue, rotting(1), "a lost key fails alone");
}

#[test]
fn the_checkers_of_probes_can_fail() {
    must_find(ReadyBeforeApply, 7..=200, "a ready node has caught up");
    must_find(UnservedWithoutAllVoters, 7..=200, "probes show which shards serve");
}

#[test]
fn the_checkers_of_cold_reads_can_fail() {
    must_find(
        RerunIgnoresTrim,
        Feature::Stalls.seeds(1).take(300),
        "a read that waits sees no trimmed state",
    );
    must_find(UnreadKeyIsMissing, 1..=60, "stale reads show a prefix");
}

#[test]
fn stale_caches_are_found() {
    must_find(CacheKeepsRemovedKey, 1..=60, "a cache equals the stored state");
    must_find(CacheMissesMove, 1..=60, "a cache equals the stored state");
}

#[test]
fn the_checkers_of_backups_can_fail() {
    for (mutation, property) in [
        (CutIgnoresCommit, "a cut is an instant of the run"),
        (CutRoundsOverlap, "a cut is an instant of the run"),
        (CutByDeposedLeader, "a cut is an instant of the run"),
        (ShipUncommitted, "a backup gets only committed entries"),
        (StoredBeforeDurable, "a leader hears only of durable entries as stored"),
        (BaseWithoutSessions, "a listed cut can be restored"),
        (CutOmitsChild, "a cut has each slot once"),
        (PruneParent, "a listed cut can be restored"),
    ] {
        must_find(mutation, Feature::Backup.seeds(1).take(400), property);
    }
}

#[test]
fn the_checkers_of_watches_can_fail() {
    for (mutation, property) in [
        (RetryNotifies, "a watch reports only committed changes"),
        (UndoneCommandNotifies, "a watch reports only committed changes"),
        (SnapshotHidesGap, "no gap is silent"),
        (InitialListsFirst, "no gap is silent"),
        (ChildOvertakesParent, "a child's changes follow its parent's"),
        (IsolatedLeaderHolds, "a deposed leader keeps no watcher waiting"),
        (ParentListsChildKeys, "a listing shows the present keys"),
    ] {
        must_find(mutation, Feature::Watchers.seeds(1).take(400), property);
    }
}

/// Tests a few of the deliberate bugs; `tools/sim --mutations` runs all of them.
#[test]
fn the_checkers_can_fail() {
    for mutation in [AckBeforeFlush, LoseTruncate, ReorderApply] {
        must_find(mutation, 1..=20, ANY);
    }
}

/// Also proves that damaged replicas get copies.
#[test]
fn copy_that_resets_the_log_is_found() {
    must_find(CopyResetsLog, 11..=200, ANY);
}

#[test]
fn the_checkers_of_pipelines_can_fail() {
    must_find(RetryReadsAgain, 230..=1_000, "session exactly-once");
}

#[test]
fn update_that_is_computed_on_a_stale_key_is_found() {
    must_find(ComputeOnStaleKey, 1..=60, "a computed entry equals its program");
}

/// Also proves that the applications pop, rename, run scripts and wait.
#[test]
fn the_checkers_of_queues_can_fail() {
    // An application has only some of the types.
    for mutation in [CollectUnchecked, ScriptWithoutWatch, LostWakeUp] {
        must_find(mutation, 1..=200, ANY);
    }
}

#[test]
fn regrouping_that_drops_a_vote_is_found() {
    must_find(
        RegroupingDropsVote,
        Feature::Regrouping.seeds(1).take(30),
        "a regrouping keeps votes and entries",
    );
}

#[test]
fn the_checkers_of_dumps_loads_and_pops_can_fail() {
    must_find(ViewSkipsFinish, Feature::Dumps.seeds(1).take(30), SUM);
    must_find(SplitForgetsLead, Feature::Loads.seeds(1).take(30), "versions never fall");
    must_find(PartPopsLastKey, Feature::Pops.seeds(1).take(30), "a pop tries its keys in their order");
}
