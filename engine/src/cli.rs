//! The command line: `serve`, and a client for people and scripts.
//!
//! Exit codes of all commands: 0 success, 1 the key does not exist, a check failed, or the change was
//! refused, 2 wrong usage, 3 failure, 4 the outcome of a change is unknown, or it did not complete
//! in time. `transaction` also has 5: it has taken effect, but one of its commands has failed.

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use net::protocol::NAMESPACES;
use net::tokio::Client;
use net::{ClientConfig, ClientError, ConnectError, Profile, notation};

use crate::output::Stdout;
use database::{Database, Space};

mod admin;
mod backup;
mod cert;
mod data;
mod database;
mod debug_bundle;
mod demo;
mod doctor;
mod dump;
mod executor;
mod files;
mod found;
mod http;
mod init;
mod keys;
mod load;
mod lock;
mod manual_pages;
mod node_dir;
mod profiles;
mod progress;
mod recover;
mod restore;
mod scan;
mod serve;
mod settings;
mod setup_dir;
mod sizing;
mod status;
mod text;
mod transaction;
mod used_dirs;
mod user;
mod watch;

/// Exit code of a failure.
pub const FAILURE: u8 = 3;
/// Exit code of a [`Usage`] error.
const USAGE: u8 = 2;
/// Exit code of a change with an unknown outcome.
const UNKNOWN: u8 = 4;
/// Default of `--timeout`.
const TIMEOUT_S: u64 = 10;
/// Commands of other programs, and ours for the same job.
const MEANT: [(&[&str], &str); 6] = [
    (&["import"], "load"),
    (&["export", "save", "snapshot"], "dump"),
    (&["put"], "set"),
    (&["delete", "remove", "rm"], "del"),
    (&["txn", "multi"], "transaction"),
    (&["keys", "list", "ls"], "scan"),
];

/// RingKV: a sharded, replicated, strongly consistent key-value store.
///
/// Exit codes: 0 success; 1 the key does not exist, a check failed, or the change was refused; 2 wrong usage; 3
/// failure; 4 the outcome of a change is unknown, or it did not complete in time.
#[derive(Debug, Parser)]
#[command(name = "ringkv", version = build_version::text!())]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

impl Arguments {
    /// Parses the arguments of the process, or ends it.
    pub fn of_process() -> Arguments {
        Arguments::try_parse().unwrap_or_else(|mut error| {
            let typed = std::env::args_os().nth(1).unwrap_or_default();
            let meant = MEANT.iter().find(|(others, _)| others.iter().any(|other| typed == *other));
            if let Some((_, meant)) = meant.filter(|_| error.kind() == ErrorKind::InvalidSubcommand) {
                error.insert(ContextKind::SuggestedSubcommand, ContextValue::String((*meant).to_owned()));
            }
            error.exit()
        })
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster on this machine for trying RingKV out, until Ctrl-C.
    Demo(demo::Demo),
    /// Run a node: a single one with `--data DIR`, or any node with `--config FILE`.
    Serve(serve::Serve),
    /// Let a node found a new cluster. Run this once, for any one of its nodes, before or after you start them.
    ///
    /// Nodes with empty data directories wait until a member of their cluster finds them, or until one of them has this
    /// permission. The founding uses it up. Exit code 1 if the node has data.
    Found(found::Found),
    /// Print the value of a key. Exit code 1 if the key does not exist.
    Get(keys::Get),
    /// Set a key.
    Set(keys::Set),
    /// Delete keys. Exit code 1 if one of them did not exist.
    Del(keys::Del),
    /// Add to the number stored at a key and print the sum. A missing key counts as 0.
    Incr(keys::Incr),
    /// Run Redis commands on any keys as one atomic step, and print their replies. Exit code 1 if a condition is false.
    ///
    /// The commands run only if all conditions are true. A command that fails does not undo the others; the exit code is then 5.
    Transaction(transaction::Transaction),
    /// List keys. With --values, exit code 1 if a value is lost.
    Scan(scan::Scan),
    /// Print the changes of a key, or of all keys with a prefix, until Ctrl-C.
    ///
    /// If changes were missed, it prints `reset`, the present keys, and `synced`.
    Watch(watch::Watch),
    /// Run a command while holding a lock, which is renewed in the background.
    ///
    /// The lock is held until all processes that the command has started have ended. The exit code is that of the command; 1
    /// if --wait has passed; 4 if the lock was lost, which stops the command. Give options before the command.
    Lock(lock::Lock),
    /// Run the command of `ringkv lock`, which starts this itself.
    #[command(hide = true)]
    Guard(lock::Guard),
    /// Show nodes, shards and leaders. Exit code 1 if a node does not answer or is behind, a shard has no leader, or a
    /// replica is at fault.
    Status(status::Status),
    /// Show the status repeatedly until interrupted. The exit code is that of the last status.
    WatchStatus(status::Watch),
    /// Inspect and change nodes, shards and replicas.
    ///
    /// Exit codes: 0 the change has started (with --wait: is complete); 1 refused, nothing was changed; 2
    /// wrong usage; 3 failure; 4 the outcome is unknown, or the change did not complete in time.
    #[command(subcommand)]
    Admin(admin::Admin),
    /// Back the cluster up to a folder or to S3, once or continuously.
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Make the data directory of a node of a new cluster from a backup, as of any instant in it.
    ///
    /// It replaces nothing, and the same command continues after an interruption. docs/backup.md describes how to restore
    /// several nodes, and how to get single keys back.
    Restore(restore::Restore),
    /// Write all keys, scripts and functions to a file, as of one instant. Exit code 1 if it lacks a key whose value is lost.
    Dump(dump::Dump),
    /// Write the keys of a dump, of a Redis snapshot (--rdb) or of a running Redis (redis://HOST) into the cluster.
    Load(load::Load),
    /// Write a configuration file with comments, or with --out all files of a secured cluster.
    Init(init::Init),
    /// Add, change, list and remove users.
    #[command(subcommand)]
    User(user::UserCommand),
    /// Issue and renew the certificates in a directory written by `ringkv init --out`.
    #[command(subcommand)]
    Cert(cert::Cert),
    /// Check whether this machine can run a node, and print what to fix. Exit code 1 if it cannot.
    Doctor(doctor::Doctor),
    /// Write one archive for a bug report: versions, status, cluster map and metrics of all nodes. It contains no
    /// secrets, keys or values. Exit code 1 if no node answered.
    DebugBundle(debug_bundle::DebugBundle),
    /// Repair the data directory of a stopped node: replicas that were set aside, and missing data. Or make a
    /// separate cluster of copies.
    #[command(subcommand)]
    Data(data::Data),
    /// Continue a cluster after a majority of its disks was lost, with the data of the remaining nodes.
    ///
    /// Run this on each node that still has its data, while all nodes are stopped. It shows what may be missing, and
    /// asks before it changes anything. If several nodes have their data, write a report on each of them first
    /// (--report), and give all reports to each of them. docs/recovery.md says when to use this command.
    Recover(recover::Recover),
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

/// Options for connecting to the cluster.
#[derive(Clone, Debug, Args)]
pub(crate) struct Cluster {
    /// Client addresses (HOST or HOST:PORT) of some or all nodes. Default: those of the profile, or 127.0.0.1:7051.
    #[arg(long, value_delimiter = ',', env = "RINGKV_ENDPOINTS")]
    endpoints: Vec<String>,
    /// The addresses and credentials to use: a profile in ~/.config/ringkv, a directory, or `none`. Default: the installed
    /// profile of the cluster. To log in with a password, set RINGKV_USER, RINGKV_PASSWORD and RINGKV_CA_FILE.
    #[arg(long, env = "RINGKV_PROFILE", value_name = "NAME|DIR")]
    profile: Option<PathBuf>,
    /// Seconds to wait for an answer, or a time with a unit, such as 2m.
    #[arg(long, default_value_t = TIMEOUT_S, value_parser = seconds(1..=u64::MAX))]
    timeout: u64,
}

/// Options of all commands about keys.
#[derive(Clone, Debug, Args)]
pub(crate) struct Data {
    #[command(flatten)]
    cluster: Cluster,
    /// The namespace of the keys, from 0 to 255. With --one-shard, the Redis database, from 0 to 15.
    #[arg(long, default_value_t = 0)]
    namespace: u8,
    /// Use the keys of Redis clients: the Redis database with the number --namespace.
    #[arg(long)]
    one_shard: bool,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Text for people.
    Text,
    /// JSON: one document, or one per line.
    Json,
}

impl Output {
    /// Prints a result in this format.
    fn show(self, document: &serde_json::Value, text: impl FnOnce() -> String) {
        match self {
            Output::Text => println!("{}", text()),
            Output::Json => println!("{document}"),
        }
    }
}

/// Consistency of a read, as an option.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum ReadLevel {
    /// The leader answers; the result includes every write acknowledged before.
    Linearizable,
    /// Any replica answers, after it has caught up with the leader; as fresh as linearizable.
    Follower,
    /// Any replica answers at once; the result may be old.
    Stale,
}

impl From<ReadLevel> for net::protocol::ReadConsistency {
    fn from(level: ReadLevel) -> Self {
        match level {
            ReadLevel::Linearizable => Self::Linearizable,
            ReadLevel::Follower => Self::Follower,
            ReadLevel::Stale => Self::Stale,
        }
    }
}

/// Consistency of a write, as an option.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum WriteLevel {
    /// When a majority of the replicas has it on disk.
    Strong,
    /// When the leader has it on disk.
    Leader,
    /// When the leader has it in memory.
    Eventual,
}

impl From<WriteLevel> for net::protocol::WriteConsistency {
    fn from(level: WriteLevel) -> Self {
        match level {
            WriteLevel::Strong => Self::Strong,
            WriteLevel::Leader => Self::Leader,
            WriteLevel::Eventual => Self::Eventual,
        }
    }
}

/// Runs the command.
pub fn run(arguments: Arguments) -> Result<ExitCode> {
    match arguments.command {
        Command::Demo(demo) => demo.run(),
        Command::Serve(serve) => serve.run(),
        Command::Found(found) => found.run(),
        Command::Get(get) => on_executor(get.run()),
        Command::Set(set) => on_executor(set.run()),
        Command::Del(del) => on_executor(del.run()),
        Command::Incr(incr) => on_executor(incr.run()),
        Command::Transaction(transaction) => on_executor(transaction.run()),
        Command::Scan(scan) => on_executor(scan.run()),
        Command::Watch(watch) => on_executor(watch.run()),
        Command::Lock(lock) => on_executor(lock.run()),
        Command::Guard(guard) => guard.run(),
        Command::Status(status) => on_executor(status.run()),
        Command::WatchStatus(watch) => on_executor(watch.run()),
        Command::Admin(admin) => on_executor(admin::run(admin)),
        Command::Backup(backup) => on_executor(backup.run()),
        Command::Restore(restore) => on_executor(restore.run()),
        Command::Dump(dump) => on_executor(dump.run()),
        Command::Load(load) => on_executor(load.run()),
        Command::Init(init) => init.run(),
        Command::User(user) => on_executor(user.run()),
        Command::Cert(cert) => cert.run(),
        Command::Doctor(doctor) => doctor.run(),
        Command::DebugBundle(bundle) => on_executor(bundle.run()),
        Command::Data(data) => data.run(),
        Command::Recover(recover) => recover.run(),
        Command::ManualPages { dir } => manual_pages::run(&dir),
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Arguments::command(), "ringkv", &mut Stdout);
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Wrong arguments that the parser cannot recognize.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Usage(String);

/// A refusal that a repetition does not change, so a supervisor should not start the command again.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Declined(String);

/// Returns the exit code for an error.
pub fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<ClientError>() {
        Some(ClientError::Indeterminate { .. }) => UNKNOWN,
        _ if error.is::<Usage>() => USAGE,
        _ if error.is::<Declined>() => 1,
        _ => FAILURE,
    }
}

/// Returns the parser of a namespace.
fn namespace() -> clap::builder::RangedI64ValueParser<u8> {
    clap::value_parser!(u8).range(..i64::from(NAMESPACES))
}

/// Returns the parser of a number of seconds, which may have another unit.
fn seconds(range: RangeInclusive<u64>) -> impl TypedValueParser<Value = u64> {
    move |text: &str| match notation::time_in(text, Duration::from_secs(1))? {
        seconds if seconds < *range.start() => Err(format!("give at least {} s", range.start())),
        seconds if seconds > *range.end() => Err(format!("give at most {} s", range.end())),
        seconds => Ok(seconds),
    }
}

/// Returns the parser of a path. A shell does not expand the `~` in `--out=~/shop`, or in quotes.
fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|typed| match typed.starts_with("~") {
        true => net::credentials::existing_path(Path::new(""), &typed),
        false => Ok(typed),
    })
}

/// Returns the bytes of an argument, because keys and values need not be text.
fn bytes(argument: OsString) -> Bytes {
    Bytes::from(argument.into_vec())
}

impl Cluster {
    async fn connect(self) -> Result<Client> {
        Ok(Client::connect(self.client_config()?).await.map_err(with_port_advice)?)
    }

    fn client_config(self) -> Result<ClientConfig> {
        let timeout = Duration::from_secs(self.timeout);
        let mut profile = Profile::find(self.profile.as_deref(), self.endpoints)?;
        if profile.endpoints.is_empty() {
            profile.endpoints.push(notation::DEFAULT_ENDPOINT.to_owned());
        }
        let warn = |why: &str| eprintln!("ringkv: warning: {why}");
        profile.endpoints = notation::usable_endpoints(&profile.endpoints, warn).map_err(Usage)?;
        Ok(ClientConfig {
            request_timeout: timeout,
            connect_timeout: timeout.min(Duration::from_secs(2)),
            ..profile.into()
        })
    }
}

/// Adds which port the command line needs, because a Redis or HTTP port looks like a node that does not answer. A
/// refused connection, a name without an address, or a starting node cannot be such a port. If TLS fails, the cause may also
/// be an installed profile, which the command uses without being asked to.
fn with_port_advice(error: ConnectError) -> ConnectError {
    match error {
        ConnectError::Unreachable { mut last }
            if !["Connection refused", "lookup", "the node is starting"]
                .iter()
                .any(|it| last.contains(it)) =>
        {
            if last.contains("TLS failed") {
                last += "; if the installed profile belongs to another cluster, add --profile none";
            }
            let advice = "--endpoints takes the addresses of `listen.binary`, not those for Redis or HTTP";
            ConnectError::Unreachable { last: format!("{last}; {advice}") }
        }
        other => other,
    }
}

impl Data {
    fn database(&self) -> Result<Database> {
        let space = if self.one_shard { Space::OneShard } else { Space::Sharded };
        Database { space, namespace: self.namespace }.checked()
    }

    /// Returns a client for the namespace.
    async fn connect(self) -> Result<Client> {
        Ok(self.cluster.connect().await?.with_namespace(self.namespace))
    }
}

/// Runs async work with the client library.
fn on_executor(work: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    engine_node::host::raise_limits();
    executor::run(work).context("cannot start the client")?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_of_the_command_line_is_sound() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn only_a_failure_of_tls_is_blamed_on_the_profile() {
        let advice = |last: &str| with_port_advice(ConnectError::Unreachable { last: last.into() });
        assert!(advice("a:1: TLS failed: corrupt message").to_string().contains("--profile none"));
        assert!(!advice("a:1: timed out").to_string().contains("--profile none"));
    }

    #[test]
    fn a_failed_lookup_is_not_blamed_on_the_port() {
        let error =
            ConnectError::Unreachable { last: "a:1: the lookup of the host name has not ended".into() };
        assert_eq!(with_port_advice(error.clone()), error);
    }

    #[test]
    fn times_take_units() {
        for (line, is_valid) in [
            ("get k --timeout 2m", true),
            ("get k --timeout 0", false),
            ("get k --timeout 500ms", false),
            ("status --wait 10m", true),
            ("watch-status --interval 5s", true),
            ("debug-bundle --interval 1h", true),
            ("debug-bundle --interval 2h", false),
            ("cert renew shop --days 90d", true),
        ] {
            let parsed = Arguments::try_parse_from(["ringkv"].into_iter().chain(line.split(' ')));
            assert_eq!(parsed.is_ok(), is_valid, "{line}");
        }
    }

    #[test]
    fn a_write_in_doubt_has_an_exit_code_of_its_own() {
        let doubt = anyhow::Error::from(ClientError::Indeterminate { cause: "lost".into() });
        assert_eq!(exit_code(&doubt), 4);
        assert_eq!(exit_code(&doubt.context("while loading")), 4);
        assert_eq!(exit_code(&ClientError::Closed.into()), 3);
    }
}
