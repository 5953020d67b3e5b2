//! Searches for the deliberate bugs of transactions. Each search begins at a seed that has found its bug. It is a test of its own,
//! because it takes longer after a change of the product has given that seed another meaning.

use raft::mutation::Mutation;

use super::{Feature, Plan, SECOND, SUM, must_find, must_find_with};

const ORDER: &str = "strict serializability";
const PROMISE: &str = "a finish has the effect that its prepare has promised";

macro_rules! searches {
    ($($test:ident: $bug:ident, $first:literal, $property:expr;)*) => {$(
        #[test]
        fn $test() {
            must_find(Mutation::$bug, Feature::Transactions.seeds($first).take(400), $property);
        }
    )*};
}

searches! {
    write_ignores_lock: WriteIgnoresLock, 8, "answers are those of the state machine";
    read_ignores_lock: ReadIgnoresLock, 8, ORDER;
    late_prepare_commits: LatePrepareCommits, 141, PROMISE;
    sweep_ignores_lock: SweepIgnoresLock, 8, PROMISE;
    split_ignores_locks: SplitIgnoresLocks, 4, "a repaired cluster recovers";
    flush_ignores_locks: FlushIgnoresLocks, 8, PROMISE;
    start_forgets_locks: StartForgetsLocks, 3, "a replica knows its locks";
    lock_ends_by_time: LockEndsByTime, 24, SUM;
    question_sets_no_fence: QuestionSetsNoFence, 117, ORDER;
    reading_part_locks_nothing: ReadingPartLocksNothing, 3, PROMISE;
    wait_in_any_order: WaitInAnyOrder, 3, "no cycle of waits can form";
}

#[test]
fn checkers_of_connections_can_fail() {
    for (bug, property) in [
        (Mutation::ReadSkipsCheck, ORDER),
        (Mutation::PipelineGoesOn, "no command takes effect behind a failed one"),
        (Mutation::MessageLeavesItsLog, "the messages of a database are in one log"),
        (Mutation::ScriptIgnoresLocks, ORDER),
    ] {
        must_find(bug, Feature::Connections.seeds(1).take(60), property);
    }
}

fn without_outages(plan: &mut Plan) {
    (plan.crashes.interval, plan.network.partition, plan.network.loss) = (0, 0, 0);
    (plan.time.pause, plan.time.freeze, plan.upgrades) = (0, 0, false);
}

/// The bug needs a finish during the fetch of its key.
#[test]
fn compute_ignores_finish() {
    let slow_fetches = |plan: &mut Plan| {
        without_outages(plan);
        let store = &mut plan.store;
        (store.values.cold_keys, store.cold, store.values.slow_reads) = (1_000_000, 900_000, 900_000);
        store.apply = (100_000, SECOND / 50);
    };
    let (bug, seeds) = (Mutation::ComputeIgnoresFinish, Feature::Transactions.seeds(8));
    must_find_with(slow_fetches, bug, seeds.take(400), "a computed entry equals its program");
}

/// The bug needs transactions that are faster than a read.
#[test]
fn late_view_answers() {
    let fast_commits = |plan: &mut Plan| {
        without_outages(plan);
        (plan.network.delay, plan.store.apply) = ((20_000, 200_000), (100_000, SECOND / 1_000));
        (plan.disk.speed.latency_min_ns, plan.disk.speed.latency_max_ns, plan.disk.slow) =
            (20_000, 200_000, 0);
        (plan.members.change, plan.members.split, plan.store.cold) = (0, 0, 500_000);
        (plan.workload.clients, plan.workload.lull) = (1, 0);
        (plan.raft.lease, plan.time.hides_freezes) = (true, false);
    };
    must_find_with(
        fast_commits,
        Mutation::LateViewAnswers,
        Feature::Transactions.seeds(140).take(400),
        ORDER,
    );
}

/// The bug needs a finish that fails.
#[test]
fn forget_before_finish() {
    let outages = |plan: &mut Plan| {
        (plan.network.partition, plan.network.partition_length) = (3 * SECOND, 3 * SECOND);
        (plan.crashes.interval, plan.crashes.down, plan.upgrades) = (4 * SECOND, 3 * SECOND, false);
    };
    must_find_with(outages, Mutation::ForgetBeforeFinish, Feature::Transactions.seeds(68).take(400), ORDER);
}
