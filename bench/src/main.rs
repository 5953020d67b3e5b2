//! `ringkv-bench`: black-box load for a RingKV cluster, through the client library or the Redis ports.
//!
//! ```text
//!  cli --> plan --> run (main thread) ==> driver (one runtime per thread) --> target (net), redis
//!                    |                      schedule, workload, keys, values: what to send and when
//!                    |                      sample: what was counted, second by second
//!                    v
//!                  timeline --> report: table, JSON, plot
//! ```
//!
//! Exit code 0 if requests were made and all succeeded, 1 if not, 2 for bad arguments. `bench/README.md`
//! explains how to get meaningful results.

mod clean;
mod cli;
mod run;

mod driver;
mod redis;
mod runtime;
mod target;

mod clock;
mod keys;
mod random;
mod schedule;
mod values;
mod workload;
mod ycsb;
mod zipf;

mod histogram;
mod sample;
mod timeline;

mod cpu;
mod interrupt;
mod progress;
mod report;

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, Parser};

use crate::cli::{Cli, Cluster, Command, Load, Plan};
use crate::report::{Report, json, plot, table};
use crate::runtime::Runtime;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The allocator's options. Values are spread over a pool of megabytes, so each would miss the TLB without huge pages.
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 11] = b"thp:always\0";

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Measure(options) => measure(options.plan().unwrap_or_else(|error| {
            Cli::command().error(clap::error::ErrorKind::ArgumentConflict, error).exit()
        })),
        Command::Clean(cluster) => clean(&cluster).map(|()| true),
        Command::Completions { shell } => print_completions(shell).map(|()| true),
        Command::ManualPages { dir } => write_manual_pages(&dir).map(|()| true),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            say(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Writes a message to standard error, which may be closed.
fn say(message: &str) {
    drop(writeln!(io::stderr(), "ringkv-bench: {message}"));
}

fn clean(cluster: &Cluster) -> anyhow::Result<()> {
    let namespace =
        cluster.namespace.context("give --namespace: applications may have keys of the same form")?;
    let deleted = Runtime::Tokio.block_on(clean::clean(cluster.profile()?, namespace))??;
    say(&format!("deleted {deleted} keys from namespace {namespace}"));
    Ok(())
}

/// Runs the plan and writes the reports. Returns true if everything succeeded.
fn measure(plan: Plan) -> anyhow::Result<bool> {
    // Check the files now, and not after an hour of measuring.
    for file in [&plan.json, &plan.svg].into_iter().flatten() {
        make_folder_of(file).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let Some(report) = run::run(plan)?.map(Report::of) else { return Ok(true) };
    // A closed stdout (`| head`) must not keep the files from being written.
    let printed = io::stdout().write_all(table::render(&report).as_bytes());
    let namespace = report.plan.namespace;
    say(&match report.plan.load {
        Load::Redis(_) => {
            "the keys stay in Redis database 0, and begin with string:{, hash:{, zset:{, list:{, edited:{ or account:{"
                .to_owned()
        }
        _ => format!(
            "the keys stay in namespace {namespace}; `ringkv-bench clean --namespace {namespace}` deletes them"
        ),
    });
    if let Some(file) = &report.plan.json {
        fs::write(file, json::render(&report)).with_context(|| format!("cannot write {}", file.display()))?;
    }
    if let Some(file) = &report.plan.svg {
        fs::write(file, plot::render(&report).context("cannot draw the chart")?)
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    match printed {
        // The reader needs no more output.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        printed => printed.context("cannot write to standard output")?,
    }
    Ok(report.is_clean())
}

fn print_completions(shell: clap_complete::Shell) -> anyhow::Result<()> {
    // The generator panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "ringkv-bench", &mut script);
    io::stdout().write_all(&script).context("cannot write to standard output")
}

fn write_manual_pages(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .with_context(|| format!("cannot write the manual pages into {}", dir.display()))
}

fn make_folder_of(file: &Path) -> anyhow::Result<()> {
    if let Some(folder) = file.parent() {
        fs::create_dir_all(folder)?;
    }
    anyhow::ensure!(!file.is_dir(), "it is a directory");
    Ok(())
}
