//! `sim`: runs simulated clusters: one seed, or as many as fit a given time. `tools/sim` is the usual way to call it.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use engine_sim::sim::{self, Counts, Feature, Meetings, Options, Report, trace};

#[cfg(feature = "mutations")]
mod mutations;
#[cfg(feature = "mutations")]
use mutations::{build_in, prove_mutations};

/// From this number of runs on, each event must have met each state of a shard.
const MEETINGS_DUE: u64 = 1_500;

/// Runs whole clusters of RingKV in simulation, under faults and checkers.
#[derive(Parser, Debug)]
#[command(name = "sim")]
struct Arguments {
    /// Run this seed alone.
    #[arg(long, conflicts_with_all = ["sweep", "seeds"])]
    seed: Option<u64>,
    /// Print everything that happens.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Simulated seconds of faults in each world.
    #[arg(long, default_value_t = sim::SECONDS)]
    seconds: u64,
    /// Run seeds one after the other for so many real seconds.
    #[arg(long)]
    sweep: Option<u64>,
    /// Run so many seeds.
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed of several.
    #[arg(long, default_value_t = 1)]
    seed_from: u64,
    /// Leave out the seeds without this feature: overload, surge, growth, stalls, backup, watchers, compactions, crowd, transactions, dumps,
    /// loads, pops or connections.
    #[arg(long, value_parser = Feature::named)]
    with: Option<Feature>,
    /// Worlds at a time; all CPUs if not given.
    #[arg(long)]
    jobs: Option<usize>,
    /// Continue after a failed run (not possible if an assertion of the tested code ended the process).
    #[arg(long)]
    keep_going: bool,
    /// Build a deliberate bug in (needs the feature `mutations`).
    #[arg(long)]
    mutate: Option<String>,
    /// Look for every deliberate bug, or for those named with --mutate (separated by commas), and print how it was found
    /// (needs the feature `mutations`).
    #[arg(long)]
    mutations: bool,
    /// Print the rates and the repair times of large clusters; or only the rate for NODES,CORES, or the repair for NODES.
    #[arg(long, num_args = 0..=2, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=32))]
    scale: Option<Vec<u32>>,
    /// Seeds after which a bug that was not found has survived.
    #[arg(long, default_value_t = 1000)]
    seeds_max: u64,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    std::panic::set_hook(Box::new(|panic| {
        // Only this thread knows which seed it was running.
        let what = panic.to_string();
        eprintln!("{}", trace::report(&what).unwrap_or(what));
        std::process::exit(1);
    }));
    if let Some(only) = &arguments.scale {
        return print_scale(only).map_or_else(|violation| fail(&violation), |()| ExitCode::SUCCESS);
    }
    if arguments.mutations {
        return prove_mutations(&arguments);
    }
    match arguments.seed {
        Some(seed) => {
            build_in(arguments.mutate.as_deref());
            run_one(&arguments, seed)
        }
        None => sweep(&arguments),
    }
}

#[cfg(not(feature = "mutations"))]
fn prove_mutations(_: &Arguments) -> ExitCode {
    eprintln!("this build has no mutations; build it with --features mutations");
    ExitCode::FAILURE
}

#[cfg(not(feature = "mutations"))]
fn build_in(name: Option<&str>) {
    if name.is_some() {
        eprintln!("this build has no mutations; build it with --features mutations");
        std::process::exit(2);
    }
}

fn fail(why: &dyn std::fmt::Display) -> ExitCode {
    eprintln!("FAILED: {why}");
    ExitCode::FAILURE
}

fn print_scale(only: &[u32]) -> Result<(), Box<dyn std::error::Error>> {
    let (shapes, repairs) = match *only {
        [] => (vec![(3, 1), (3, 4), (3, 12), (3, 32), (30, 32)], vec![6, 12, 24]),
        [nodes] if nodes > 3 => (vec![], vec![nodes]),
        [nodes, cores] if nodes >= 3 => (vec![(nodes, cores)], vec![]),
        _ => return Err("three replicas need three nodes, and their repair four".into()),
    };
    for (nodes, cores) in shapes {
        let rate = sim::scale::small_writes(nodes.into(), cores).map_err(|it| it.to_string())?;
        let (writes, log_writes) = (rate.writes_per_s, rate.log_writes_per_thousand);
        println!("{nodes} nodes of {cores} cores: {writes} writes/s, {log_writes} log writes per 1,000");
    }
    for nodes in repairs {
        let time = sim::scale::repair(nodes.into()).map_err(|it| it.to_string())?;
        println!("{nodes} nodes: a lost one is replaced in {} s", time.as_secs());
    }
    Ok(())
}

fn jobs(arguments: &Arguments) -> usize {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    arguments.jobs.unwrap_or(cpus).max(1)
}

fn options(arguments: &Arguments, seed: u64) -> Options {
    let mut options = Options { seconds: arguments.seconds, trace: arguments.trace, ..Options::new(seed) };
    if let Some(name) = &arguments.mutate {
        options.rerun.push_str(&format!(" --mutate {name}"));
    }
    if arguments.seconds != sim::SECONDS {
        options.rerun.push_str(&format!(" --seconds {}", arguments.seconds));
    }
    options
}

fn run_one(arguments: &Arguments, seed: u64) -> ExitCode {
    let begun = Instant::now();
    let report = sim::run(&options(arguments, seed));
    let simulated = Duration::from_nanos(report.simulated_ns);
    println!(
        "seed {seed}: {:.1} simulated seconds in {:.3} s, {} operations, trace hash {:#018x}\n{:?}",
        simulated.as_secs_f64(),
        begun.elapsed().as_secs_f64(),
        report.operations,
        report.hash,
        report.counts,
    );
    match report.failure {
        None => ExitCode::SUCCESS,
        Some(failure) => {
            eprintln!("{}", failure.text);
            ExitCode::FAILURE
        }
    }
}

/// Totals over all clusters of a sweep.
#[derive(Default)]
struct Total {
    worlds: u64,
    simulated_ns: u64,
    operations: u64,
    counts: Counts,
    meetings: Meetings,
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.worlds += 1;
        self.simulated_ns += report.simulated_ns;
        self.operations += report.operations;
        self.counts.add(&report.counts);
        self.meetings.add(&Meetings::of_last_run());
    }

    /// Prints the table of meetings. Returns false if it has faults that a longer sweep would not explain.
    fn check_meetings(&self, arguments: &Arguments) -> bool {
        let faults = self.meetings.faults();
        println!("{}", self.meetings);
        if self.worlds < MEETINGS_DUE || arguments.with.is_some() || arguments.seconds < sim::SECONDS {
            println!(
                "{} pairs have not met; a sweep of {MEETINGS_DUE} ordinary worlds demands all",
                faults.len()
            );
            return true;
        }
        faults.iter().for_each(|fault| eprintln!("FAILED: {fault}"));
        faults.is_empty()
    }
}

fn sweep(arguments: &Arguments) -> ExitCode {
    let begun = Instant::now();
    let jobs = jobs(arguments);
    let seconds = arguments.sweep.unwrap_or(if arguments.seeds.is_some() { u64::MAX / 2 } else { 60 });
    let until = Duration::from_secs(seconds);
    let last = arguments.seeds.map_or(u64::MAX, |seeds| arguments.seed_from + seeds - 1);
    let next = AtomicU64::new(
        arguments.with.and_then(|it| it.seeds(arguments.seed_from).next()).unwrap_or(arguments.seed_from),
    );
    let failed = AtomicBool::new(false);
    let total = Mutex::new(Total::default());
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                build_in(arguments.mutate.as_deref());
                while begun.elapsed() < until && (arguments.keep_going || !failed.load(Ordering::Relaxed)) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed > last {
                        break;
                    }
                    if arguments.with.is_some_and(|feature| !feature.is_in(seed)) {
                        continue;
                    }
                    let report = sim::run(&options(arguments, seed));
                    total.lock().expect("no thread panics and lives").add(&report);
                    if let Some(failure) = report.failure {
                        let text = match arguments.keep_going {
                            true => format!("seed {seed} FAILED: {}", failure.violation),
                            false => failure.text,
                        };
                        eprintln!("{text}");
                        failed.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let total = total.lock().expect("all threads have ended");
    let simulated = Duration::from_nanos(total.simulated_ns).as_secs_f64();
    let real = begun.elapsed().as_secs_f64();
    println!(
        "{} worlds from seed {}, {:.1} simulated hours in {real:.0} s on {jobs} CPUs: {:.0} simulated hours per real \
         hour, {:.0} simulated seconds per CPU second\n{} operations, {:?}",
        total.worlds,
        arguments.seed_from,
        simulated / 3600.0,
        simulated / real,
        simulated / real / f64::from(u32::try_from(jobs).unwrap_or(u32::MAX)),
        total.operations,
        total.counts,
    );
    let have_met = total.check_meetings(arguments);
    if failed.load(Ordering::Relaxed) || !have_met { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
