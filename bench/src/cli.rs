//! The command line, and its translation into a checked [`Plan`].
//!
//! Invariant: a [`Plan`] can be run as it is. Contradictions between options are found here, before a
//! connection is opened, and each error names the options that were given.

mod parse;

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Parser, Subcommand, ValueEnum};
use net::credentials::{Credentials, Profile, ProfileError};
use net::notation;
use net::protocol::{ReadConsistency, WriteConsistency};
use thiserror::Error;

use crate::keys::KEY_BYTES;
use crate::redis::RedisLoad;
use crate::runtime::Runtime;
use crate::ycsb::{self, Mix};
use crate::{random, values};
pub use parse::name_of;
use parse::{
    parse_endpoints, parse_exponent, parse_ratio, parse_seconds, parse_timeout_ms, parse_value_size,
    parse_warmup,
};

/// Number of decimal digits in a key, and with it the size of the largest key space.
const KEYS_MAX: u64 = 1_000_000_000_000;

/// Load generator for a RingKV cluster.
#[derive(Debug, Parser)]
#[command(name = "ringkv-bench", version = build_version::text!(), about, propagate_version = true)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    #[command(flatten)]
    Measure(Box<Measure>),
    /// Delete all keys of the form key:000000000585 in the given namespace, also if no run has written them.
    Clean(Cluster),
    /// Print a completion script for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory.
    #[command(hide = true)]
    ManualPages {
        /// The directory.
        dir: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub enum Measure {
    /// Measure writes.
    Write(Options),
    /// Measure reads. The keys are written first.
    Read {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        reads: ReadOptions,
    },
    /// Measure a mix of reads and writes. The keys are written first.
    Mixed {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        reads: ReadOptions,
        /// The share of reads, from 0 to 1.
        #[arg(long, value_name = "SHARE", default_value_t = 0.5, value_parser = parse_ratio)]
        read_ratio: f64,
    },
    /// Measure a core workload of YCSB. The keys are written first.
    ///
    /// The workload chooses the share of reads and the distribution of the keys. A record is one value.
    #[command(mut_arg("value_size", |size| size.default_value("1000")))]
    #[command(mut_arg("distribution", |it| it.hide(true)), mut_arg("zipf_exponent", |it| it.hide(true)))]
    Ycsb {
        /// The workload.
        #[arg(value_name = "WORKLOAD", ignore_case = true)]
        mix: Mix,
        /// Parsed only to be refused with a reason.
        #[arg(long, hide = true)]
        read_ratio: Option<String>,
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        reads: ReadOptions,
    },
    /// Measure Redis commands in database 0, without TLS or a password. The keys are written first.
    ///
    /// --endpoints lists the same Redis port of every node. Each node has clients of its own; on the cluster port they use
    /// the keys that it leads. --value-size is the size of a string, or of all fields or members of a key.
    #[command(mut_arg("value_size", |size| size.default_value("1000").value_parser(parse::parse_string_size)), mut_args(parse::hide_native))]
    Redis {
        /// The commands.
        load: RedisLoad,
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        reads: ReadOptions,
        /// Only write the keys.
        #[arg(long, conflicts_with = "no_load")]
        load_only: bool,
        /// For a Valkey with replicas: a pipeline ends when WAITAOF reports it synced on two servers.
        #[arg(long)]
        waitaof: bool,
    },
}

#[derive(Debug, Args)]
pub struct ReadOptions {
    /// Do not write the keys first. An earlier run must have written all of them.
    #[arg(long)]
    no_load: bool,
    /// Do not count missing keys as errors.
    #[arg(long)]
    allow_missing: bool,
}

/// The place of the keys.
#[derive(Debug, Args)]
pub struct Cluster {
    /// Client addresses (HOST or HOST:PORT) of the cluster, separated by commas. Default: those of --profile, or else of
    /// RINGKV_ENDPOINTS, or else 127.0.0.1:7051.
    #[arg(long, value_name = "A,B,C", value_parser = parse_endpoints)]
    endpoints: Vec<String>,
    /// The addresses and credentials to use: a profile in ~/.config/ringkv, a directory, or `none`. Default: the installed
    /// profile that lists the endpoints.
    #[arg(long, env = "RINGKV_PROFILE", value_name = "NAME|DIR")]
    profile: Option<PathBuf>,
    /// The namespace of the keys. Applications use 0 by default, and Redis clients reach up to 15, so give one from 16 to 255
    /// in a cluster with other data. Runs use 0 by default; `clean` has no default.
    #[arg(long, value_name = "N")]
    pub namespace: Option<u8>,
}

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    cluster: Cluster,
    /// The size of each value in bytes, or with a unit, such as 4KiB.
    #[arg(long, value_name = "BYTES", default_value_t = 4096, value_parser = parse_value_size)]
    value_size: u32,
    /// Take each value from a random position in this file. Repeat the option for several files; the first 64 MiB are
    /// used. Default: random bytes, which do not compress.
    #[arg(long, value_name = "FILE")]
    values_from: Vec<PathBuf>,
    /// The number of clients. Each has its own connections.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// The number of requests that each client keeps in flight.
    #[arg(long, value_name = "P", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pipeline: u32,
    /// The length of the measurement in seconds, or with a unit, such as 5m.
    #[arg(long, value_name = "S", default_value = "10", value_parser = parse_seconds)]
    seconds: Duration,
    /// The length of the warm-up before the measurement in seconds.
    #[arg(long, value_name = "S", default_value = "1", value_parser = parse_warmup)]
    warmup: Duration,
    /// Open loop: the total number of requests per second. The latency of a request is measured from the time when it
    /// was due. Without this option the loop is closed: a client sends the next request when an answer arrives.
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    rate: Option<u64>,
    /// The number of different keys.
    #[arg(long, value_name = "K", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    keys: u64,
    /// The size of each key in bytes. Longer keys end in letters that do not compress.
    #[arg(long, value_name = "BYTES", default_value_t = 16, value_parser = clap::value_parser!(u16).range(16..=4096))]
    key_size: u16,
    /// The distribution of the keys. Default: uniform.
    #[arg(long, value_enum)]
    distribution: Option<DistributionName>,
    /// The exponent of the zipf distribution. Default: 0.99.
    #[arg(long, value_name = "E", value_parser = parse_exponent)]
    zipf_exponent: Option<f64>,
    /// The consistency level: strong, leader or eventual for writes (default strong); linearizable, follower or stale
    /// for reads (default linearizable). A mixed load accepts one of each.
    #[arg(long, value_name = "LEVEL[,LEVEL]", value_enum, value_delimiter = ',')]
    consistency: Vec<Consistency>,
    /// Write the key into each value, and check every value that is read. This costs CPU time.
    #[arg(long)]
    verify: bool,
    /// The seed of the key sequence. The same seed gives the same keys. Default: another one in each run; the report
    /// shows it.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The number of threads. The clients are spread over them.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    threads: u32,
    /// The executor of the threads. Default: glommio if this process can use io_uring, otherwise tokio.
    #[arg(long, value_enum)]
    runtime: Option<Runtime>,
    /// The timeout of a request in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 10_000, value_parser = parse_timeout_ms)]
    timeout_ms: u64,
    /// Write the result to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write a chart of throughput and latency over time to this file (SVG).
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Print the progress every second, even if standard error is not a terminal.
    #[arg(long)]
    progress: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum DistributionName {
    /// All keys are equally likely.
    Uniform,
    /// A few keys get most requests.
    Zipf,
    /// One key after the other, from the first, repeatedly. The seed has no effect on the order.
    Sequential,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Consistency {
    Strong,
    Leader,
    Eventual,
    Linearizable,
    Follower,
    Stale,
}

/// The operations to measure.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Load {
    /// Writes only.
    Write,
    /// Reads only.
    Read,
    /// Reads and writes.
    Mixed {
        /// Share of reads, in 0..=1.
        read_ratio: f64,
    },
    /// A workload of YCSB.
    Ycsb(Mix),
    /// Commands on a Redis port.
    Redis(RedisLoad),
}

impl Load {
    /// Returns the name of the operation on the command line and in the report.
    pub fn name(self) -> String {
        match self {
            Self::Write => "write".to_owned(),
            Self::Read => "read".to_owned(),
            Self::Mixed { .. } => "mixed".to_owned(),
            Self::Ycsb(mix) => format!("ycsb-{}", name_of(&mix)),
            Self::Redis(load) => name_of(&load),
        }
    }

    fn writes(self) -> bool {
        !matches!(self, Self::Read | Self::Ycsb(Mix::C))
    }

    fn reads(self) -> bool {
        !matches!(self, Self::Write)
    }
}

/// Ways to choose keys from the key space.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Distribution {
    /// Independent draws, every key equally likely.
    Uniform,
    /// Independent draws, key of rank k with weight k^-exponent.
    Zipf {
        /// Skew, at least 0.
        exponent: f64,
    },
    /// One key after another.
    Sequential,
    /// YCSB's default: see [`ycsb::Scrambled`].
    Scrambled,
    /// Writes add keys, and reads prefer the newest.
    Latest,
}

impl Distribution {
    /// Returns the name of the distribution on the command line and in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Zipf { .. } => "zipf",
            Self::Sequential => "sequential",
            Self::Scrambled => "scrambled-zipf",
            Self::Latest => "latest",
        }
    }
}

/// All settings of a run, checked.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The operations to measure.
    pub load: Load,
    /// host:port of some nodes of the cluster, at least one.
    pub endpoints: Vec<String>,
    /// The namespace of the keys.
    pub namespace: u8,
    /// TLS, and the identity of the clients.
    pub credentials: Credentials,
    /// The size of each value in bytes.
    pub value_bytes: usize,
    /// The files from which values are taken; none for random values.
    pub values_from: Vec<PathBuf>,
    /// The contents of these files.
    pub content: Option<Bytes>,
    /// Clients over all threads.
    pub clients: u32,
    /// Requests in flight per client.
    pub pipeline: u32,
    /// Length of the measurement.
    pub window: Duration,
    /// Load before the measurement.
    pub warmup: Duration,
    /// The requests per second of an open loop, over all clients; `None`: closed loop.
    pub rate: Option<NonZeroU64>,
    /// Size of the key space, at least 1.
    pub keys: u64,
    /// The size of each key in bytes.
    pub key_bytes: usize,
    /// The way to choose keys.
    pub distribution: Distribution,
    /// The condition for acknowledging a write.
    pub write_level: WriteConsistency,
    /// The guarantee for the result of a read.
    pub read_level: ReadConsistency,
    /// True if every key is written once before the measurement.
    pub preload: bool,
    /// True if the run ends when the keys are written.
    pub load_only: bool,
    /// True if Redis commands count as answered only after `WAITAOF`.
    pub waitaof: bool,
    /// True if a missing key is an answer, not an error.
    pub allow_missing: bool,
    /// True if values are stamped, and checked when they are read.
    pub verify: bool,
    /// Seed of the key sequence.
    pub seed: u64,
    /// Threads, at most as many as clients.
    pub threads: u32,
    /// The executor that was asked for.
    pub runtime: Option<Runtime>,
    /// Time after which a request has failed.
    pub request_timeout: Duration,
    /// File for the JSON report.
    pub json: Option<PathBuf>,
    /// File for the plot.
    pub svg: Option<PathBuf>,
    /// True if progress is reported even without a terminal.
    pub progress: bool,
}

/// Options that contradict each other. Each message names the options to change.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum PlanError {
    /// The profile cannot be read.
    #[error(transparent)]
    Profile(#[from] ProfileError),
    /// Neither the options nor the profile name a node.
    #[error("{0}; give the addresses of the cluster with --endpoints")]
    NoEndpoints(String),
    /// The variable with the addresses has an invalid one.
    #[error("RINGKV_ENDPOINTS: {0}")]
    Variable(String),
    /// A read level was given for a load without reads, or a write level for one without writes.
    #[error("--consistency {level} applies to {kind}s, but `{load}` makes no {kind}s")]
    ConsistencyWithoutUse {
        /// The level as given.
        level: String,
        /// "read" or "write".
        kind: &'static str,
        /// The load's name.
        load: String,
    },
    /// Two levels for the same kind of request.
    #[error("--consistency accepts only one level for {kind}s")]
    ConsistencyTwice {
        /// "read" or "write".
        kind: &'static str,
    },
    /// A stamped value needs room for the stamp.
    #[error("--verify needs a --value-size of at least {min} bytes")]
    ValueTooSmallToVerify {
        /// Bytes a stamp takes.
        min: usize,
    },
    /// The files for values cannot be used.
    #[error("--values-from: {0}")]
    Content(String),
    /// An option of the client library was given for a Redis load.
    #[error("`redis` does not support {0}")]
    NotForRedis(&'static str),
    /// An option would change what a workload of YCSB defines.
    #[error(
        "`ycsb` chooses the share of reads and the distribution of the keys; leave out {0}, or use `mixed`"
    )]
    NotForYcsb(&'static str),
    /// Workload E was chosen.
    #[error("there is no `ycsb e`: it scans short ranges of keys, but keys are hashed over all shards")]
    NoRanges,
    /// The keys that workload D inserts need numbers too.
    #[error("`ycsb d` adds keys, so --keys must be at most {}", KEYS_MAX / 2)]
    NoRoomForInserts,
    /// Threads without a client would idle, and the report would show too many threads.
    #[error("--threads {threads} is larger than --clients {clients}; each thread needs at least one client")]
    MoreThreadsThanClients {
        /// Number of threads requested.
        threads: u32,
        /// Number of clients requested.
        clients: u32,
    },
}

impl Cluster {
    /// Returns the addresses, which are valid and at least one, and the credentials.
    ///
    /// # Errors
    /// If the profile or the variable cannot be used.
    pub fn profile(&self) -> Result<Profile, PlanError> {
        let (name, variable) = (self.profile.as_deref(), std::env::var("RINGKV_ENDPOINTS").ok());
        let given = or_default(notation::endpoint_list(&self.endpoints), name, variable.as_deref())?;
        let profile = Profile::find(name, given)?;
        let usable =
            notation::usable_endpoints(&profile.endpoints, |why| crate::say(&format!("warning: {why}")));
        Ok(Profile { endpoints: usable.map_err(PlanError::NoEndpoints)?, ..profile })
    }
}

impl Options {
    fn distribution_for(&self, load: Load) -> Result<Distribution, PlanError> {
        match (load, self.distribution) {
            (Load::Ycsb(_), Some(_)) => Err(PlanError::NotForYcsb("--distribution")),
            (Load::Ycsb(_), None) if self.zipf_exponent.is_some() => {
                Err(PlanError::NotForYcsb("--zipf-exponent"))
            }
            (Load::Ycsb(Mix::D), None) if self.keys > KEYS_MAX / 2 => Err(PlanError::NoRoomForInserts),
            (Load::Ycsb(Mix::D), None) => Ok(Distribution::Latest),
            (Load::Ycsb(_), None) => Ok(Distribution::Scrambled),
            (_, None | Some(DistributionName::Uniform)) => Ok(Distribution::Uniform),
            (_, Some(DistributionName::Zipf)) => {
                Ok(Distribution::Zipf { exponent: self.zipf_exponent.unwrap_or(ycsb::EXPONENT) })
            }
            (_, Some(DistributionName::Sequential)) => Ok(Distribution::Sequential),
        }
    }

    /// Checks the options for a Redis load, and chooses its runtime.
    fn for_redis(self) -> Result<Self, PlanError> {
        let Cluster { endpoints, profile, namespace } = &self.cluster;
        if endpoints.is_empty() {
            return Err(PlanError::NoEndpoints("the Redis ports have no default".to_owned()));
        }
        let unsupported = [
            ("--profile", profile.as_deref().is_some_and(|name| name != Path::new("none"))),
            ("--namespace", namespace.is_some()),
            ("--consistency", !self.consistency.is_empty()),
            ("--verify", self.verify),
            ("--key-size", usize::from(self.key_size) != KEY_BYTES),
            ("--runtime glommio", self.runtime == Some(Runtime::Glommio)),
        ];
        match unsupported.into_iter().find(|(_, given)| *given) {
            Some((option, _)) => Err(PlanError::NotForRedis(option)),
            None => Ok(Self { runtime: Some(Runtime::Tokio), ..self }),
        }
    }
}

impl Measure {
    /// Checks the options against each other.
    ///
    /// # Errors
    /// The first contradiction found.
    pub fn plan(self) -> Result<Plan, PlanError> {
        let load_only = matches!(self, Self::Redis { load_only: true, .. });
        let waitaof = matches!(self, Self::Redis { waitaof: true, .. });
        let (load, options, preload, allow_missing) = match self {
            Self::Write(options) => (Load::Write, options, false, false),
            Self::Read { options, reads } => (Load::Read, options, !reads.no_load, reads.allow_missing),
            Self::Mixed { options, reads, read_ratio } => {
                (Load::Mixed { read_ratio }, options, !reads.no_load, reads.allow_missing)
            }
            Self::Ycsb { mix: Mix::E, .. } => return Err(PlanError::NoRanges),
            Self::Ycsb { read_ratio: Some(_), .. } => return Err(PlanError::NotForYcsb("--read-ratio")),
            Self::Ycsb { mix, options, reads, .. } => {
                (Load::Ycsb(mix), options, !reads.no_load, reads.allow_missing)
            }
            Self::Redis { load, options, reads, .. } => {
                (Load::Redis(load), options.for_redis()?, !reads.no_load, reads.allow_missing)
            }
        };
        let (write_level, read_level) = levels(load, &options.consistency)?;
        // Lossless: a value's size is at most 64 MiB, and usize has 64 bits here.
        let value_bytes = options.value_size as usize;
        if options.verify && value_bytes < values::STAMP_BYTES {
            return Err(PlanError::ValueTooSmallToVerify { min: values::STAMP_BYTES });
        }
        if options.threads > options.clients {
            return Err(PlanError::MoreThreadsThanClients {
                threads: options.threads,
                clients: options.clients,
            });
        }
        let distribution = options.distribution_for(load)?;
        let content = (!options.values_from.is_empty())
            .then(|| values::read_content(&options.values_from, value_bytes));
        let content = content.transpose().map_err(PlanError::Content)?;
        let Profile { endpoints, credentials } = options.cluster.profile()?;
        Ok(Plan {
            load,
            endpoints,
            namespace: options.cluster.namespace.unwrap_or(0),
            credentials,
            value_bytes,
            values_from: options.values_from,
            content,
            clients: options.clients,
            pipeline: options.pipeline,
            window: options.seconds,
            warmup: options.warmup,
            rate: options.rate.and_then(NonZeroU64::new),
            keys: options.keys,
            key_bytes: options.key_size.into(),
            distribution,
            write_level,
            read_level,
            preload,
            load_only,
            waitaof,
            allow_missing,
            verify: options.verify,
            seed: options.seed.unwrap_or_else(random::fresh_seed),
            threads: options.threads,
            runtime: options.runtime,
            request_timeout: Duration::from_millis(options.timeout_ms),
            json: options.json,
            svg: options.svg,
            progress: options.progress,
        })
    }
}

/// Fills in the endpoints unless the options name a cluster. Unlike `ringkv`, the load generator never falls back to the
/// only installed profile: that cluster may be in production.
fn or_default(
    given: Vec<String>,
    profile: Option<&Path>,
    variable: Option<&str>,
) -> Result<Vec<String>, PlanError> {
    if !given.is_empty() || profile.is_some_and(|name| name != Path::new("none")) {
        return Ok(given);
    }
    let list = variable.filter(|list| !list.is_empty()).unwrap_or(notation::DEFAULT_ENDPOINT);
    Ok(notation::endpoint_list(&[parse_endpoints(list).map_err(PlanError::Variable)?]))
}

fn levels(load: Load, given: &[Consistency]) -> Result<(WriteConsistency, ReadConsistency), PlanError> {
    let (mut write, mut read) = (None, None);
    for &level in given {
        let mut of_writes = |level| ("write", load.writes(), write.replace(level).is_some());
        let mut of_reads = |level| ("read", load.reads(), read.replace(level).is_some());
        let (kind, used, twice) = match level {
            Consistency::Strong => of_writes(WriteConsistency::Strong),
            Consistency::Leader => of_writes(WriteConsistency::Leader),
            Consistency::Eventual => of_writes(WriteConsistency::Eventual),
            Consistency::Linearizable => of_reads(ReadConsistency::Linearizable),
            Consistency::Follower => of_reads(ReadConsistency::Follower),
            Consistency::Stale => of_reads(ReadConsistency::Stale),
        };
        if !used {
            return Err(PlanError::ConsistencyWithoutUse { level: name_of(&level), kind, load: load.name() });
        }
        if twice {
            return Err(PlanError::ConsistencyTwice { kind });
        }
    }
    Ok((write.unwrap_or(WriteConsistency::Strong), read.unwrap_or(ReadConsistency::Linearizable)))
}

#[cfg(test)]
pub mod tests;
