//! `ringkv data`: repairs, moves or forks the data directory of a stopped node.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use engine_node::config::Config;
use engine_node::data_dir::identity::{self, DataDir, Forked};
use engine_node::data_dir::offline::{self, Aside, Loss};
use serde_json::json;

use super::Output;

#[derive(Debug, Subcommand)]
pub enum Data {
    /// List the replicas that were set aside when the node started: damaged replicas, and directories that belong to no
    /// replica.
    ///
    /// The node removes them once it has new replicas in their place. This command also works while the node is
    /// running.
    List(Common),
    /// Use a replica that was set aside again, with its log and its vote, at the next start. Its replacement is set
    /// aside instead.
    Restore {
        /// The name shown by `ringkv data list`.
        name: String,
        #[command(flatten)]
        common: Common,
    },
    /// Delete a replica that was set aside. This cannot be undone.
    Remove {
        /// The name shown by `ringkv data list`.
        name: String,
        #[command(flatten)]
        common: Common,
    },
    /// Let the node start although logs or directories are missing. Use this only if they are lost for good.
    ///
    /// The next start creates new replicas, which get their data from the other nodes. Do this on one node at a time: a
    /// shard must keep more than half of its replicas.
    AcceptLoss(Common),
    /// Confirm that a copied or recovered node has moved to the addresses in its configuration.
    ///
    /// Its original must never start again. For a test system or an exercise, use `ringkv data fork` instead.
    Move(Common),
    /// Make a copy of a data directory part of a separate cluster, such as a test system.
    ///
    /// Give the configurations of all copies the same new cluster.id, and their new addresses. Then run this on each
    /// copy, and start them all. It deletes nothing, and continues after an interruption.
    Fork {
        /// Fork a directory that looks like an original, as the snapshot of a disk does. It cannot return to its cluster.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
pub struct Common {
    /// The configuration file of the node.
    #[arg(long)]
    config: PathBuf,
    /// The output format.
    #[arg(long, value_enum, default_value = "text")]
    output: Output,
}

impl Data {
    pub(super) fn run(self) -> Result<ExitCode> {
        match self {
            Data::List(common) => {
                let asides = offline::list(&Config::load(&common.config)?)?;
                common.output.show(&json!({ "set_aside": asides }), || list(&asides));
            }
            Data::Restore { name, common } => {
                let config = Config::load(&common.config)?;
                let aside = offline::restore(&config, &name)?;
                common.output.show(&json!({ "restored": aside }), || {
                    format!(
                        "the node will use {name} in {} as its replica of shard {} at the next start",
                        config.node.data_dir.display(),
                        aside.shard
                    )
                });
            }
            Data::Remove { name, common } => {
                let config = Config::load(&common.config)?;
                let aside = offline::remove(&config, &name)?;
                common.output.show(&json!({ "removed": aside }), || {
                    format!("removed {name} from {}", config.node.data_dir.display())
                });
            }
            Data::AcceptLoss(common) => {
                let config = Config::load(&common.config)?;
                let losses = offline::accept_loss(&config)?;
                common.output.show(&json!({ "accepted": losses }), || accepted(&config, &losses));
            }
            Data::Move(common) => {
                let config = Config::load(&common.config)?;
                let (dir, address) = (&config.node.data_dir, &config.this_node().peer);
                ensure!(
                    identity::stage_of(dir)?.is_some(),
                    "{} is not the data directory of a node; check node.data_dir",
                    dir.display()
                );
                DataDir::claim(&config)?.confirm_move(address)?;
                common.output.show(&json!({ "moved_to": address }), || {
                    format!(
                        "node {} in {} may start at {address}; never start its original again",
                        config.node.id,
                        dir.display()
                    )
                });
            }
            Data::Fork { yes, common } => {
                let config = Config::load(&common.config)?;
                let result = identity::fork(&config, yes)?;
                common.output.show(&json!({ "forked": result }), || forked(&config, &result));
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn list(asides: &[Aside]) -> String {
    if asides.is_empty() {
        return "no replica is set aside".to_owned();
    }
    let mut text = format!("{:<32} {:>5} {:>6} {:>15}", "NAME", "CORE", "SHARD", "BYTES");
    for Aside { name, core, shard, bytes } in asides {
        text += &format!("\n{name:<32} {core:>5} {shard:>6} {bytes:>15}");
    }
    text
}

fn accepted(config: &Config, losses: &[Loss]) -> String {
    let dir = config.node.data_dir.display();
    if losses.is_empty() {
        return format!("no data is missing; nothing was changed in {dir}");
    }
    let lines = losses.iter().map(|Loss { core, shard }| match shard {
        Some(shard) => format!("core {core}: accepted the loss of the replica of shard {shard}"),
        None => format!("core {core}: accepted the loss of the log, and with it of all replicas of the core"),
    });
    let lines: Vec<String> = lines.collect();
    format!(
        "{}\nthe node in {dir} will get the data from the other nodes at the next start",
        lines.join("\n")
    )
}

fn forked(config: &Config, Forked { from, changed, nodes }: &Forked) -> String {
    let (node, cluster) = (config.node.id, &config.cluster.id);
    if !changed {
        return format!(
            "node {node} was already forked from `{from}` to `{cluster}`; nothing was changed. To fork it again, set \
             another cluster.id"
        );
    }
    let unlisted = nodes.iter().filter(|node| config.cluster.node(**node).is_none());
    let advice = unlisted
        .map(|node| format!("\nadd node {node} to [[cluster.nodes]], with the addresses of its copy"));
    format!(
        "node {node} in {} now belongs to the cluster `{cluster}`, with the data that it had in `{from}`\n\
         the new cluster serves once its nodes {nodes:?} are all forked and started; it has no backup{}",
        config.node.data_dir.display(),
        advice.collect::<String>()
    )
}
