//! `ringkv serve`: runs a node, from a configuration file or from options alone.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use engine_node::config::Config;
use engine_node::data_dir::identity::DataDirError;
use engine_node::data_dir::permission;
use engine_node::host::{self, fatal};
use engine_node::server::ServeError;

use super::node_dir::{Earlier, NodeDir};
use super::settings::{self, Node, PORT, Settings};
use super::sizing::{self, Machine, Request};
use super::used_dirs::UsedDir;
use super::{FAILURE, init};

#[derive(Debug, Args)]
#[command(
    override_usage = "ringkv serve --data <DIR> [OPTIONS]\n       ringkv serve --config <CONFIG> [--join <ADDR>]"
)]
pub struct Serve {
    /// The configuration file; `ringkv init` writes one with comments.
    #[arg(long, required_unless_present = "data", conflicts_with_all = ["data", "Settings"])]
    config: Option<PathBuf>,
    /// Keep the configuration and the data in this directory. The first start writes DIR/ringkv.toml, by default for a
    /// single node on 127.0.0.1, which then founds its cluster. Later starts write the given options into it and keep all else, but need --open again.
    #[arg(long, value_name = "DIR", value_parser = super::path())]
    data: Option<PathBuf>,
    /// Join a running cluster: client addresses (host:port) of some of its nodes. Ignored
    /// unless the data directory is new or its cluster map is lost.
    #[arg(long, value_name = "ADDR", value_delimiter = ',')]
    join: Vec<String>,
    #[command(flatten, next_help_heading = "Options for --data")]
    settings: Settings,
}

impl Serve {
    pub(super) fn run(self) -> Result<ExitCode> {
        let Some(dir) = &self.data else {
            let path = self.config.expect("clap requires it without --data");
            return Ok(end(engine_node::server::serve(Config::load(&path)?, self.join)));
        };
        let dir = NodeDir::new(dir)?;
        let earlier = dir.read()?;
        let used = UsedDir::of(dir.path());
        let is_first = earlier.is_none() && !used.may_be_used();
        self.configure(&dir, earlier.as_ref())?;
        let config = Config::load(&dir.config())?;
        let data_dir = config.node.data_dir.clone();
        // A list of nodes would stay in the command, and let them found again whenever all their disks are missing.
        let founds = is_first && self.join.is_empty() && config.cluster.nodes.len() == 1;
        if founds && !permission::has_data(&data_dir)? {
            permission::give(&data_dir, permission::LISTEN)?;
        }
        used.note(data_dir.clone()).context("cannot start a thread")?;
        let result = engine_node::server::serve(config, self.join);
        // Options that the node refuses must not stay in force at the next start.
        if let Err(
            ServeError::Open { .. }
            | ServeError::Listen { .. }
            | ServeError::TooFewNodes { .. }
            | ServeError::DataDir(DataDirError::InUse(_)),
        ) = result
        {
            // The error of the node is the one to report.
            let _ = dir.restore(earlier.as_ref());
            if is_first {
                used.forget();
            }
            if founds {
                let _ = permission::remove(&data_dir);
            }
        }
        Ok(end(result))
    }

    /// Writes the options into the configuration in `dir`.
    fn configure(&self, dir: &NodeDir, earlier: Option<&Earlier>) -> Result<()> {
        let mut settings = self.settings.clone();
        if settings.id.is_none() && !settings.nodes.is_empty() {
            settings.id = Some(own_id(&settings.nodes, &sizing::host_name())?);
        }
        if let Some(earlier) = earlier {
            return dir.write(&dir.next(earlier, &settings)?).map(drop);
        }
        if settings.nodes.is_empty() {
            ensure!(
                self.join.is_empty(),
                "a node that joins needs a new id, and an address that the others can reach: give --node ID=HOST"
            );
            settings.nodes.push(Node::local(settings.id.unwrap_or(1), PORT));
        }
        let mut document = dir.first(settings::shipped(), &settings)?;
        let base = Config::parse(&document.to_string(), &dir.config()).context(settings::INVALID)?;
        let request = Request {
            cores: settings.cores,
            shards: settings.shards,
            memory_bytes: None,
            no_pin: settings.no_pin,
            // Containers on one host do not see each other.
            machine: Some(Machine { may_be_shared: !host::has_memory_limit(), ..Machine::this() }),
            sharers: base.nodes_on_host(),
            // Even on one host, each node may run within limits of its own.
            decides_for_all: settings.nodes.len() == 1,
        };
        let sizing = if settings.nodes.len() == 1 && !self.join.is_empty() {
            sizing::size_added(&base, &request)
        } else {
            sizing::size(&base, &request)
        };
        sizing.fill(&mut document);
        let config = dir.write(&document)?;
        let advice = if self.join.is_empty() { init::replica_advice(&config) } else { "" };
        let found = match self.join.is_empty() && settings.nodes.len() > 1 {
            true => format!(
                "Only if the cluster has never run, run `ringkv found --data {}` once, for one node.\n",
                dir.path().display()
            ),
            false => String::new(),
        };
        let text = format!("wrote {}\n{}{found}{advice}", dir.config().display(), sizing.report);
        eprintln!("ringkv: {}", text.trim_end());
        Ok(())
    }
}

/// Ends the process at once after an error: other cores may still be running.
fn end(result: Result<(), ServeError>) -> ExitCode {
    if let Err(error) = result {
        let advice = match error {
            ServeError::DataDir(DataDirError::InUse(_)) => ", or give this node its own node.data_dir",
            _ => "",
        };
        fatal::fail_with(&format!("ringkv: {}{advice}\n", crate::with_causes(&error.into())), FAILURE);
    }
    ExitCode::SUCCESS
}

/// Finds this machine among the nodes, so that all pods of a StatefulSet can have the same arguments.
fn own_id(nodes: &[Node], host_name: &str) -> Result<u64> {
    let is_own = |node: &&Node| sizing::names_match(node.address.host(), host_name);
    match (nodes, &nodes.iter().filter(is_own).collect::<Vec<_>>()[..]) {
        ([only], _) => Ok(only.id),
        (_, [own]) => Ok(own.id),
        _ => bail!(
            "cannot tell from the host name `{host_name}` which --node this is; give its number with --id"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_selects_the_node() {
        let id = |hosts: &[&str], name| {
            let node = |(id, host)| Node { id, address: format!("{host}:1").parse().unwrap() };
            own_id(&(1..).zip(hosts).map(node).collect::<Vec<_>>(), name).ok()
        };
        assert_eq!(id(&["kv-10.kv", "kv-1.kv", "kv-2.kv"], "kv-1"), Some(2));
        assert_eq!(id(&["a", "b"], "b.example.com"), Some(2));
        assert_eq!(id(&["10.0.0.1"], "other"), Some(1));
        assert_eq!(id(&["a", "b"], "c"), None);
        assert_eq!(id(&["a", "b"], ""), None);
        assert_eq!(id(&["kv.east", "kv.west"], "kv"), None);
    }
}
