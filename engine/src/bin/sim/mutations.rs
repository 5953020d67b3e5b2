//! Proves that the checkers work: runs every deliberate bug with many seeds until a checker finds it.
//!
//! A bug may end the process with an assertion. So each bug runs in separate processes, one after the other,
//! each starting at the seed after the one that ended its predecessor.

use std::io;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex};

use engine_sim::sim::Feature;
use raft::mutation::{ALL, set};

use super::{Arguments, jobs};

/// Result for one bug.
#[derive(Clone, Debug)]
struct Row {
    name: &'static str,
    /// First seed that found the bug, and the property or assertion that failed.
    first: Option<(u64, String)>,
    found: u64,
    run: u64,
}

/// Bugs that a simulated cluster hides, and the tests that find them.
const ELSEWHERE: &[(&str, &str)] = &[
    (
        "conf-change-before-commit",
        "found by raft/tests/properties; here a follower logs the change and the commit index it needs in one turn, \
         and a crash rarely separates them",
    ),
    (
        "lone-voter-breaks-lease",
        "found by raft/tests/properties and the script lease_alone; here a leader transfers its leadership before it \
         is removed, and thereby ends its lease",
    ),
];

/// Bugs that only a run with a backup can find. The search for them leaves out other seeds.
const OF_BACKUPS: &[&str] = &[
    "cut-ignores-commit",
    "cut-rounds-overlap",
    "cut-by-deposed-leader",
    "ship-uncommitted",
    "stored-before-durable",
    "base-without-sessions",
    "cut-omits-child",
    "prune-parent",
];

/// The same for runs with watchers.
const OF_WATCHES: &[&str] = &[
    "retry-notifies",
    "undone-command-notifies",
    "snapshot-hides-gap",
    "isolated-leader-holds",
    "child-overtakes-parent",
    "initial-lists-first",
    "parent-lists-child-keys",
];

/// The same for runs with transactions across shards.
const OF_TRANSACTIONS: &[&str] = &[
    "write-ignores-lock",
    "read-ignores-lock",
    "late-view-answers",
    "compute-ignores-finish",
    "late-prepare-commits",
    "sweep-ignores-lock",
    "split-ignores-locks",
    "flush-ignores-locks",
    "start-forgets-locks",
    "lock-ends-by-time",
    "question-sets-no-fence",
    "forget-before-finish",
    "reading-part-locks-nothing",
    "wait-in-any-order",
];

fn names() -> impl Iterator<Item = &'static str> {
    static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| ALL.iter().map(|it| it.name()).collect());
    NAMES.iter().map(String::as_str)
}

/// Activates a deliberate bug in all clusters simulated by this thread.
pub(super) fn build_in(name: Option<&str>) {
    set(name.map(|name| *ALL.iter().find(|it| it.name() == name).unwrap_or_else(|| refuse(name))));
}

/// Ends the process, because there is no bug with this name.
fn refuse(name: &str) -> ! {
    eprintln!("there is no mutation {name}; choose one of: {}", names().collect::<Vec<_>>().join(", "));
    std::process::exit(2);
}

/// Runs every bug, or those that `--mutate` lists. Prints the table, and fails if one survives.
pub(super) fn prove_mutations(arguments: &Arguments) -> ExitCode {
    let known = |name: &str| names().find(|known| *known == name).unwrap_or_else(|| refuse(name));
    let chosen: Vec<&'static str> = match &arguments.mutate {
        Some(only) => only.split(',').map(known).collect(),
        None => names().filter(|name| !is_elsewhere(name)).collect(),
    };
    let next = AtomicUsize::new(0);
    let rows = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs(arguments) {
            scope.spawn(|| {
                while let Some(name) = chosen.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let row = look_for(name, arguments).unwrap_or_else(|error| panic!("{name}: {error}"));
                    eprintln!("{}", line(&row));
                    rows.lock().expect("no thread panics and lives").push(row);
                }
            });
        }
    });
    let mut rows = rows.into_inner().expect("all threads have ended");
    rows.sort_by_key(|row| chosen.iter().position(|name| *name == row.name));
    println!("| mutation | found by seed | share of seeds | found by |\n|---|---|---|---|");
    rows.iter().for_each(|row| println!("{}", line(row)));
    ELSEWHERE.iter().for_each(|(name, place)| println!("| {name} | – | – | {place} |"));
    let survivors: Vec<&str> = rows.iter().filter(|row| row.first.is_none()).map(|row| row.name).collect();
    if survivors.is_empty() {
        println!("all {} mutations were found", rows.len());
        return ExitCode::SUCCESS;
    }
    println!("SURVIVED: {}", survivors.join(", "));
    ExitCode::FAILURE
}

fn is_elsewhere(name: &str) -> bool {
    ELSEWHERE.iter().any(|(elsewhere, _)| *elsewhere == name)
}

fn line(row: &Row) -> String {
    match &row.first {
        Some((seed, by)) => format!("| {} | {seed} | {} of {} | {by} |", row.name, row.found, row.run),
        None => format!("| {} | not in {} seeds | – | – |", row.name, row.run),
    }
}

fn look_for(name: &'static str, arguments: &Arguments) -> io::Result<Row> {
    let (from, seeds, seeds_max) = (arguments.seed_from, arguments.seeds.unwrap_or(50), arguments.seeds_max);
    let features: [(&[&str], &str); 7] = [
        (OF_BACKUPS, "backup"),
        (OF_WATCHES, "watchers"),
        (OF_TRANSACTIONS, "transactions"),
        (
            &["script-ignores-locks", "read-skips-check", "pipeline-goes-on", "message-leaves-its-log"],
            "connections",
        ),
        (&["view-skips-finish"], "dumps"),
        (&["split-forgets-lead"], "loads"),
        (&["part-pops-last-key"], "pops"),
    ];
    let with = features.into_iter().find(|it| it.0.contains(&name));
    let (with, feature) = (with.map(|it| it.1), with.and_then(|it| Feature::named(it.1).ok()));
    let from = feature.and_then(|feature| feature.seeds(from).next()).unwrap_or(from);
    // Returns the seed that follows so many of those that count.
    let after = |count: u64| {
        let mut counted = (from..).filter(|seed| feature.is_none_or(|feature| feature.is_in(*seed)));
        counted.nth(usize::try_from(count).expect("few seeds")).expect("the seeds do not end")
    };
    let (mut row, mut seed) = (Row { name, first: None, found: 0, run: seeds }, from);
    while seed < after(row.run) {
        match run(Some(name), with, seed, after(row.run) - seed)? {
            None => seed = after(row.run),
            Some((at, by)) => {
                // A seed that also fails without the bug proves nothing about it.
                if run(None, None, at, 1)?.is_some() {
                    return Err(io::Error::other(format!("seed {at} fails without any mutation")));
                }
                row.found += 1;
                row.first.get_or_insert((at, by));
                seed = at + 1;
            }
        }
        if seed == after(row.run) && row.first.is_none() {
            row.run = (row.run + seeds).min(seeds_max.max(row.run));
        }
    }
    Ok(row)
}

/// Runs seeds in a separate process, with one bug or without, up to the first failure. Returns its seed, and the
/// property or assertion that failed.
fn run(name: Option<&str>, with: Option<&str>, from: u64, seeds: u64) -> io::Result<Option<(u64, String)>> {
    let mutate = name.map(|name| ["--mutate", name]);
    let output = Command::new(std::env::current_exe()?)
        .args(mutate.iter().flatten())
        .args(with.iter().flat_map(|feature| ["--with", feature]))
        .args(["--jobs", "1", "--seed-from", &from.to_string(), "--seeds", &seeds.to_string()])
        .stdin(Stdio::null())
        .output()?;
    if output.status.success() {
        return Ok(None);
    }
    let text = String::from_utf8_lossy(&output.stderr);
    let mut lines = text.lines().skip_while(|line| !line.starts_with("seed "));
    let headline = lines.next().unwrap_or_default();
    let seed = headline.split(' ').nth(1).and_then(|seed| seed.parse().ok());
    let Some(seed) = seed else {
        return Err(io::Error::other(format!("ended without naming a seed:\n{text}")));
    };
    // The first line of an assertion gives its location, the next line its message.
    let what = headline.split_once("FAILED: ").map_or("", |(_, what)| what);
    let by = match what.split_once("panicked at ") {
        Some((_, place)) => format!("assertion at {}", place.rsplitn(3, ':').last().unwrap_or(place)),
        None => what.split(": ").next().unwrap_or(what).to_owned(),
    };
    Ok(Some((seed, by)))
}
