//! The forms that `ringkv admin` had in earlier releases. Scripts may still use them; the help does not show them.
//!
//! They keep their meaning of `--timeout`: the default is a minute, and it ends `--wait` and `--watch` too.

use std::process::ExitCode;

use anyhow::Result;
use clap::builder::ArgPredicate;
use clap::{Arg, Args};
use net::ClientError;
use net::protocol::Refusal;

use super::shard::{self, Action};
use super::{Change, refused};
use crate::cli::Client;

/// Seconds for which the earlier forms wait for one answer, however long `--timeout` is.
const ANSWER_MAX_S: u64 = 10;

/// The shard of a command: an argument without a name, or `--shard`.
#[derive(Debug, Args)]
pub struct Shard {
    /// The shard.
    #[arg(required = true)]
    shard: Option<u32>,
    // An argument is not required if one that conflicts with it is given.
    #[arg(long = "shard", hide = true, value_name = "SHARD", conflicts_with = "shard")]
    shard_option: Option<u32>,
}

impl Shard {
    /// Returns the shard, and whether it was given in the earlier form.
    pub fn resolve(self) -> (u32, bool) {
        let earlier = self.shard_option.inspect(|_| hint("--shard SHARD", "SHARD"));
        (earlier.or(self.shard).expect("one of the two is required"), earlier.is_some())
    }
}

/// Options of `add-replica` and `remove-replica`.
#[derive(Debug, Args)]
pub struct Replica {
    /// The shard.
    #[arg(long = "shard", value_name = "SHARD")]
    shard_option: u32,
    /// The node.
    #[arg(long)]
    node: u64,
    #[command(flatten)]
    change: Change,
}

impl Replica {
    /// Runs `remove-replica`, which always lowers the number of replicas.
    pub async fn remove(self, is_confirmed: bool) -> Result<ExitCode> {
        if !is_confirmed && !self.change.dry_run {
            let why = "this deletes a replica; to confirm it, add --yes".to_owned();
            return refused(self.shard_option, &ClientError::Refused(Refusal::Conflict { why }), "map");
        }
        self.run("remove-replica", Action::RemoveReplica).await
    }

    /// Runs the command with this name.
    pub async fn run(self, name: &str, action: fn(u64) -> Action) -> Result<ExitCode> {
        let Replica { shard_option: shard, node, change } = self;
        hint(&format!("admin {name}"), "admin move SHARD NODES");
        eprintln!("ringkv: hint: the change pins shard {shard} to its nodes, until `ringkv admin rebalance`");
        shard::run(shard, action(node), change, true).await
    }
}

/// Gives `--timeout` the default of the earlier forms if one of them is used.
pub fn earlier_timeout(timeout: Arg) -> Arg {
    timeout
        .default_value_if("shard_option", ArgPredicate::IsPresent, "60")
        .default_value_if("watch", "true", "60")
}

/// Connects to the cluster of a change. `is_earlier` is true for the earlier forms.
pub async fn connect(change: &Change, is_earlier: bool) -> Result<Client> {
    let mut cluster = change.access.cluster.clone();
    if is_earlier {
        cluster.timeout = cluster.timeout.min(ANSWER_MAX_S);
    }
    cluster.connect().await
}

/// Names the present form on standard error, so that the output stays the same for scripts.
pub fn hint(earlier: &str, present: &str) {
    eprintln!("ringkv: hint: `{earlier}` still works; the present form is `{present}`");
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::Admin;
    use crate::cli::{Arguments, Command};

    fn timeout(line: &str) -> Result<u64, clap::Error> {
        let words = ["ringkv", "admin"].into_iter().chain(line.split(' '));
        match Arguments::try_parse_from(words)?.command {
            Command::Admin(
                Admin::Compact { change, .. }
                | Admin::Rebalance { change }
                | Admin::AddReplica(super::Replica { change, .. }),
            ) => Ok(change.access.cluster.timeout),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn each_form_keeps_its_default_timeout() {
        for (line, seconds) in [
            ("compact 1 --wait", 10),
            ("rebalance --wait", 10),
            ("compact --shard 1 --wait", 60),
            ("compact --shard 1 --timeout 5", 5),
            ("rebalance --watch", 60),
            ("add-replica --shard 1 --node 2", 60),
        ] {
            assert_eq!(timeout(line).unwrap(), seconds, "{line}");
        }
    }

    #[test]
    fn a_shard_is_given_exactly_once() {
        for line in ["compact", "compact 1 --shard 1", "add-replica --node 2"] {
            assert!(timeout(line).is_err(), "{line}");
        }
    }
}
