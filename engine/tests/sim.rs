//! Runs simulated clusters: the seeds that once found a bug, and a fixed number of others.
//! Also checks that a run depends only on its seed.

use std::sync::Mutex;

use engine_sim::sim::{self, Counts, Feature, Meetings, Options, scale};

#[cfg(feature = "mutations")]
#[path = "searches/searches.rs"]
mod searches;

/// Seeds that found a bug, each with a description.
const SEEDS: &str = include_str!("seeds.txt");

/// Runs seeds that must pass, and returns the sum of their counts.
fn must_pass(seeds: impl IntoIterator<Item = u64>) -> Counts {
    let mut total = Counts::default();
    for seed in seeds {
        let report = sim::run(&Options::new(seed));
        assert!(report.failure.is_none(), "{}", report.failure.map(|it| it.text).unwrap_or_default());
        total.add(&report.counts);
    }
    total
}

/// Runs seeds that must pass on two threads.
fn side_by_side(seeds: impl Iterator<Item = u64> + Send) {
    let seeds = Mutex::new(seeds);
    let run = || must_pass(std::iter::from_fn(|| seeds.lock().expect("not poisoned").next()));
    std::thread::scope(|scope| {
        scope.spawn(run);
        run();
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
    let lines = SEEDS.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
    side_by_side(lines.map(|line| {
        let (seed, what) = line.split_once(' ').expect("a seed and what it found");
        assert!(!what.trim().is_empty(), "say what seed {seed} found");
        seed.parse().expect("a line begins with a seed")
    }));
}

#[test]
fn other_seeds_pass() {
    let count = if std::env::var_os("RINGKV_SOAK").is_some() { 400 } else { 40 };
    side_by_side(1_000_000..1_000_000 + count);
}

#[test]
fn nodes_change_their_cores_among_the_faults() {
    let counts = must_pass(Feature::Regrouping.seeds(1).take(4));
    assert!(counts.regroupings > 0, "{counts:?}");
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
    let mut total = Counts::default();
    let mut meetings = Meetings::default();
    // Runs with overload must not stand in for those with faults.
    for seed in (100..145).filter(|seed| !Feature::Overload.is_in(*seed)) {
        total.add(&must_pass([seed]));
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
    let total = must_pass(Feature::Backup.seeds(1).take(24));
    assert!(total.cuts_restored > 24 && total.cuts_through_parent > 0 && total.backup_gaps > 0, "{total:?}");
    assert!(total.backup_detours > 0, "{total:?}");
    assert!(total.runs_continued > 6, "restored clusters run: {total:?}");
}

#[test]
fn watchers_and_listers_get_their_keys() {
    let total = must_pass(Feature::Watchers.seeds(1).take(9));
    assert!(total.watch_events > 10 * total.watch_resets && total.keys_listed > 100, "{total:?}");
}

#[test]
fn transactions_commit_and_leaders_end_those_of_dead_coordinators() {
    let total = must_pass(Feature::Transactions.seeds(1).take(6));
    assert!(total.transactions > 100 && total.resolvers > 10, "{total:?}");
}

#[test]
fn connections_read_across_shards_and_move_keys() {
    let total = must_pass(Feature::Connections.seeds(1).take(5));
    assert!(total.reads_across > 50 && total.keys_moved > 2, "{total:?}");
}

#[test]
fn dumps_complete_and_loads_raise_versions_among_the_faults() {
    let total = must_pass(Feature::Dumps.seeds(1).filter(|seed| Feature::Loads.is_in(*seed)).take(4));
    assert!(total.dumps > 12 && total.raises > 12, "{total:?}");
}

#[test]
fn overloaded_clusters_slow_their_clients_down() {
    for seed in Feature::Overload.seeds(1).take(5) {
        let counts = must_pass([seed]);
        assert!(counts.writes_waited > 0, "seed {seed}: {counts:?}");
    }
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
