//! `ringkv admin`: shows and changes the nodes of the cluster, the placement of its shards, and their leaders,
//! snapshots and logs.
//!
//! All commands have the same form: first what the command is about (a shard, a node), as arguments without a
//! name, then options. Every change has the options of [`Change`].
//!
//! A change is sent once. The command then looks at the cluster repeatedly until that shows the
//! result. So a change is reported as complete only if the cluster confirms it.

mod cluster;
mod describe;
mod scrub;
mod shard;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::{Args, Subcommand};
use engine_node::cluster::settings::REPLICAS;
use net::ClientError;
use net::protocol::{Assignment, ClusterOp, Refusal};

use super::{Cluster, Output, UNKNOWN};
use shard::Action;

/// Exit code if the change was refused and nothing was changed.
const REFUSED: u8 = 1;
/// Time between two looks at a change in progress.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Time for which a command waits at least while the cluster does not answer: elections and restarts must not
/// end it.
const PATIENCE_MIN: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub enum Admin {
    /// Show the nodes, the placement, size and load of the shards, and the moves in progress.
    Map {
        /// Show the map of this earlier epoch.
        #[arg(long)]
        epoch: Option<u64>,
        #[command(flatten)]
        access: Access,
    },
    /// Show the replicas of a shard, as reported by its leader.
    Describe {
        /// The shard. If it is not given, all shards are shown.
        shard: Option<u32>,
        #[command(flatten)]
        access: Access,
    },
    /// Add a node to the cluster, or update its addresses, from its configuration file.
    ///
    /// Usually not needed, because a node does this when it starts. Start a new node with `ringkv serve --config FILE
    /// --join ADDR`, where ADDR is the client address of any node of the cluster.
    Join {
        /// The configuration file of the node.
        #[arg(long)]
        config: PathBuf,
        #[command(flatten)]
        change: Change,
    },
    /// Move all replicas of a node to other nodes, then remove it from the cluster.
    ///
    /// Once this command has succeeded, the node's process can be stopped, and its data deleted.
    Leave {
        /// The node.
        node: u64,
        /// Cancel an earlier `leave`: the node stays in the cluster.
        #[arg(long, alias = "stay")]
        cancel: bool,
        /// Confirm that replicas are deleted, if too few nodes remain for them. They return when nodes join.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Set the number of replicas of all shards. Three survive the failure of one node, and five that of two.
    ///
    /// Without this command, the number rises to three as nodes join. The shards serve meanwhile. A shard that `move`
    /// has pinned to another number of nodes loses its pin.
    Replicas {
        /// The number of replicas. The cluster needs at least as many nodes.
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
        /// Confirm that replicas are deleted, if the number is lower than before.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Show the settings of the cluster.
    Settings {
        #[command(flatten)]
        access: Access,
    },
    /// Change a setting of the cluster, such as `remove-after 24h` or `split-bytes 32GiB`.
    Set {
        /// The setting.
        #[arg(value_parser = engine_node::cluster::settings::ALL.map(|setting| setting.name))]
        name: String,
        /// A time or a size with its unit, names, or `off`.
        value: String,
        #[command(flatten)]
        change: Change,
    },
    /// Move a shard to the given nodes and pin it there. It gets one replica on each of them, and loses all others.
    Move {
        /// The shard.
        shard: u32,
        /// The nodes, the preferred leader first, such as 2,3,4.
        #[arg(value_delimiter = ',', num_args = 1, required = true, value_parser = |id: &str| id.trim().parse::<u64>())]
        nodes: Vec<u64>,
        /// Confirm that replicas are deleted, if these are fewer nodes than the shard has replicas.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Spread all shards evenly over the nodes, including shards pinned by `move`.
    ///
    /// No shard loses a replica: a shard to which `move` has added replicas stays pinned, and only its leader may change.
    Rebalance {
        #[command(flatten)]
        change: Change,
    },
    /// Split a shard in two.
    Split {
        /// The shard.
        shard: u32,
        /// The first slot of the new shard. If it is not given, the shard is split in the middle.
        #[arg(long)]
        at: Option<u16>,
        #[command(flatten)]
        change: Change,
    },
    /// Transfer the leadership of a shard to another node, until the preferred leader takes it back.
    TransferLeader {
        /// The shard.
        shard: u32,
        /// The new leader. If it is not given, the current leader chooses one.
        node: Option<u64>,
        #[command(flatten)]
        change: Change,
    },
    /// Take a snapshot of a shard on its leader.
    Snapshot {
        /// The shard.
        shard: u32,
        #[command(flatten)]
        change: Change,
    },
    /// Delete the log entries of a shard that no replica needs any more.
    Compact {
        /// The shard.
        shard: u32,
        #[command(flatten)]
        change: Change,
    },
    /// Verify the stored data of all replicas now, and repair what is damaged.
    ///
    /// The exit code is 1 if a node does not answer, or if damage is left.
    Scrub {
        #[command(flatten)]
        change: Change,
    },
}

/// Options of all commands that change something.
#[derive(Debug, Args)]
pub struct Change {
    /// Only show what the change would do.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Wait until the change is complete, and show its progress. This is the default; after `join`, `set` and `leave
    /// --cancel`, it waits for the moves that follow. Gives up if the cluster does not answer for a minute, or for --timeout if
    /// that is longer.
    #[arg(long)]
    wait: bool,
    /// Return as soon as the change has begun. Exit code 0 then does not mean that it is complete.
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    #[command(flatten)]
    access: Access,
}

impl Change {
    /// Lets a change that takes time wait for its end, so that exit code 0 means that it is complete.
    fn lasting(self) -> Change {
        Change { wait: !self.no_wait && !self.dry_run, ..self }
    }
}

#[derive(Debug, Args)]
pub struct Access {
    #[command(flatten)]
    pub(super) cluster: Cluster,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    pub(super) output: Output,
}

/// Runs the command.
pub async fn run(admin: Admin) -> Result<ExitCode> {
    let (op, change) = match admin {
        Admin::Map { epoch, access } => return cluster::show(epoch, access).await,
        Admin::Settings { access } => return cluster::settings::show(access).await,
        Admin::Describe { shard, access } => return describe::run(shard, access).await,
        Admin::TransferLeader { shard, node, change } => {
            return shard::run(shard, Action::TransferLeader(node), change.lasting()).await;
        }
        Admin::Snapshot { shard, change } => {
            return shard::run(shard, Action::Snapshot, change.lasting()).await;
        }
        Admin::Compact { shard, change } => {
            return shard::run(shard, Action::Compact, change.lasting()).await;
        }
        Admin::Scrub { change } => return scrub::run(change.lasting()).await,
        Admin::Join { config, change } => {
            let node = cluster::node_of(&config)?;
            if change.dry_run {
                return cluster::would_join(&node, change.access).await;
            }
            (ClusterOp::Join { node }, change)
        }
        Admin::Leave { node, cancel: stay, yes, change } => {
            let dry_run = change.dry_run;
            let change = if stay { change } else { change.lasting() };
            return cluster::run(ClusterOp::Leave { node, stay, dry_run }, yes, change).await;
        }
        Admin::Move { shard, nodes, yes, change } => {
            let op = ClusterOp::Move { shard, nodes, dry_run: change.dry_run };
            return cluster::run(op, yes, change.lasting()).await;
        }
        Admin::Replicas { count, yes, change } => {
            let replicas = Assignment::new(REPLICAS, count);
            (Assignment { dry_run: change.dry_run, may_reduce: yes, ..replicas }.op(), change.lasting())
        }
        Admin::Set { name, value, change } => {
            (Assignment { name, value, dry_run: change.dry_run, may_reduce: false }.op(), change)
        }
        Admin::Rebalance { change } => (ClusterOp::Rebalance { dry_run: change.dry_run }, change.lasting()),
        Admin::Split { shard, at, change } => {
            (ClusterOp::Split { shard, at, dry_run: change.dry_run }, change.lasting())
        }
    };
    cluster::run(op, false, change).await
}

/// Reasons for which a command stops waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
enum GivenUp {
    /// The cluster has not answered for this time; contains the last error.
    Unanswered(Duration, String),
    /// The user may not see the progress; contains the refusal.
    Denied(String),
    /// The change cannot be completed any more; contains the reason.
    Void(String),
}

/// The time for which a command waits for a cluster that does not answer.
struct Patience {
    limit: Duration,
    answered: Instant,
}

impl Patience {
    /// Returns the patience of a command that waits for its change; `None` if it does not wait.
    fn of(change: &Change) -> Option<Patience> {
        let timeout = Duration::from_secs(change.access.cluster.timeout);
        change.wait.then(|| Patience { limit: timeout.max(PATIENCE_MIN), answered: Instant::now() })
    }

    fn note_answer(&mut self) {
        self.answered = Instant::now();
    }

    /// Fails if the cluster has not answered for too long. `last` is the last error.
    fn check(&self, last: String) -> Result<(), GivenUp> {
        let silent = self.answered.elapsed() >= self.limit;
        if silent { Err(GivenUp::Unanswered(self.limit, last)) } else { Ok(()) }
    }

    /// Like [`Patience::check`], but fails at once if the user lacks a permission.
    fn check_error(&self, error: &ClientError) -> Result<(), GivenUp> {
        match error {
            ClientError::Refused(Refusal::Denied { why }) => Err(GivenUp::Denied(why.clone())),
            other => self.check(other.to_string()),
        }
    }
}

/// Reports why a command stopped waiting. `check` is the command that shows the state of the change.
fn given_up(why: GivenUp, check: &str) -> ExitCode {
    match why {
        GivenUp::Void(why) => {
            eprintln!("ringkv: {why}");
            ExitCode::from(REFUSED)
        }
        GivenUp::Denied(why) => {
            eprintln!(
                "ringkv: cannot wait for the change ({why}); it continues without this command: check with `ringkv admin \
                 {check}` as a user with the permission `metrics`"
            );
            ExitCode::from(UNKNOWN)
        }
        GivenUp::Unanswered(limit, last) => {
            eprintln!(
                "ringkv: the cluster has not answered for {} s ({last}); the change continues without this command: \
                 check with `ringkv admin {check}`",
                limit.as_secs()
            );
            ExitCode::from(UNKNOWN)
        }
    }
}

/// Reports why a change of a shard was not made, or that its outcome is unknown. `check` is the command that
/// shows its state.
fn refused(shard: u32, error: &ClientError, check: &str) -> Result<ExitCode> {
    match error {
        ClientError::Refused(Refusal::Conflict { why } | Refusal::Invalid { why }) => {
            eprintln!("ringkv: the change was refused, nothing was changed: {why}");
            Ok(ExitCode::from(REFUSED))
        }
        ClientError::Indeterminate { cause } => {
            eprintln!(
                "ringkv: the outcome of the change is unknown ({cause}); check with `ringkv admin {check}` before you \
                 repeat it"
            );
            Ok(ExitCode::from(UNKNOWN))
        }
        other => Err(failure(shard, other)),
    }
}

/// Converts the error of a request that had no effect.
fn failure(shard: u32, error: &ClientError) -> anyhow::Error {
    match error {
        ClientError::NoSuchShard => {
            anyhow!("the cluster has no shard {shard}; `ringkv status` lists them")
        }
        ClientError::TimedOut { last } => anyhow!(
            "the leader of shard {shard} did not answer in time ({last}), nothing was changed; check with `ringkv \
             status` that a majority of the shard's nodes is up"
        ),
        other => anyhow!("shard {shard}: {other}"),
    }
}
