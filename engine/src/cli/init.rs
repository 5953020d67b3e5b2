//! `ringkv init`: writes the shipped configuration with its comments, and fills in the given values and the sizes.

mod cluster;

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;
use engine_node::config::{Address, Config};
use engine_node::frontends::url;
use engine_node::width::usize_of;

use super::files::Place;
use super::settings::{self, Settings, set};
use super::sizing::{self, Machine, Request, Sizing};

#[derive(Debug, Args)]
pub struct Init {
    /// The file to write, or `-` for standard output. An existing file is never overwritten.
    #[arg(default_value = "ringkv.toml", value_parser = super::path())]
    file: PathBuf,
    /// Write the configurations and certificates of all nodes, and an administrator's profile, into this directory. If it
    /// already has a cluster, write the files of new nodes for that cluster.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["file", "id", "open"], value_parser = super::path())]
    out: Option<PathBuf>,
    /// Use certificates even if all nodes have loopback addresses. Otherwise such nodes get a cluster secret, and their
    /// clients need no login.
    #[arg(long, requires = "out")]
    tls: bool,
    /// The data directory of the node. A relative path begins at the directory of the configuration. Default:
    /// data/node-ID.
    #[arg(long)]
    data_dir: Option<String>,
    #[command(flatten)]
    settings: Settings,
    /// The memory that each node may use, such as 16GiB. Default: from the node's share of this machine, if it runs here.
    #[arg(long, value_name = "SIZE", value_parser = sizing::memory_bytes)]
    memory: Option<u64>,
    /// Choose no sizes: 1 core, 16 shards and about 6 GiB of memory on every machine, unless --cores or --shards is given.
    #[arg(long, conflicts_with = "memory")]
    no_sizing: bool,
}

/// The default number of replicas if there are enough nodes. Each further one makes all writes slower.
const REPLICAS: u32 = 3;

impl Init {
    pub(super) fn run(self) -> Result<ExitCode> {
        if let Some(dir) = self.out.clone() {
            return self.write_cluster(dir).map(|()| ExitCode::SUCCESS);
        }
        let id = self.settings.id.unwrap_or(1);
        let base = Config::parse(&self.text(id, None)?, &self.file)?;
        let sizing = self.size(&base, &[]);
        let text = self.text(id, sizing.as_ref())?;
        let report = sizing.map(|sizing| sizing.report).unwrap_or_default();
        let place = Place::of_output(&self.file);
        if place == Place::Standard {
            let comments: String = report.lines().flat_map(|line| ["# ", line, "\n"]).collect();
            print!("{comments}{text}");
            return Ok(ExitCode::SUCCESS);
        }
        let path = self.file.display();
        let is_new = matches!(place, Place::File(_));
        let mut file = match OpenOptions::new().append(true).create_new(is_new).open(&self.file) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                bail!("{path} exists and was not changed; choose another file name")
            }
            other => other.with_context(|| format!("cannot write {path}"))?,
        };
        file.write_all(text.as_bytes()).with_context(|| format!("cannot write {path}"))?;
        print!(
            "wrote {path}; check its settings, run `ringkv doctor --config {path}`, then `ringkv serve --config {path}`\n\
             To found a new cluster, also run `ringkv found --config {path}` once, for one of its nodes.\n{}{report}{}{}",
            redis_advice(&base, false),
            self.other_nodes(&base),
            replica_advice(&base)
        );
        Ok(ExitCode::SUCCESS)
    }

    /// Sizes the nodes whose files this command writes. `running` are the addresses of the cluster that they join.
    fn size(&self, base: &Config, running: &[String]) -> Option<Sizing> {
        let listed = || base.cluster.nodes.iter();
        let written = listed().filter(|node| self.out.is_some() || node.id == base.node.id);
        let written: Vec<Address> = written.filter_map(|node| node.binary.parse().ok()).collect();
        let on_host = |own: &Address| sizing::sharers(own, listed().map(|node| &node.binary).chain(running));
        let request = Request {
            cores: self.settings.cores,
            shards: self.settings.shards,
            memory_bytes: self.memory,
            no_pin: self.settings.no_pin,
            // The files are often written on an operator's own machine, which says nothing about the servers.
            machine: written.iter().any(sizing::is_here).then(Machine::this),
            sharers: written.iter().map(on_host).max().unwrap_or(1),
            decides_for_all: self.out.is_some() || usize_of(base.nodes_on_host()) == listed().len(),
        };
        let size = if running.is_empty() { sizing::size } else { sizing::size_added };
        (!self.no_sizing).then(|| size(base, &request))
    }

    /// Returns the configuration of a node, or an error if the given values are invalid.
    fn text(&self, id: u64, sizing: Option<&Sizing>) -> Result<String> {
        let mut document = settings::shipped();
        let replicas =
            self.settings.replicas.or((self.settings.nodes.len() >= usize_of(REPLICAS)).then_some(REPLICAS));
        Settings { id: Some(id), replicas, ..self.settings.clone() }.fill(&mut document)?;
        if let Some(sizing) = sizing {
            sizing.fill(&mut document);
        }
        let data_dir = self.data_dir.clone().unwrap_or_else(|| format!("data/node-{id}"));
        set(&mut document, "node", "data_dir", data_dir);
        let text = document.to_string();
        Config::parse(&text, &self.file).context(settings::INVALID)?;
        Ok(text)
    }

    /// Says which other nodes must run before this one serves. The default is three nodes, because scripts write their
    /// files with `--id` alone.
    fn other_nodes(&self, config: &Config) -> String {
        let others = config.cluster.nodes.iter().filter(|node| node.id != config.node.id);
        let others: Vec<String> = others.map(|node| node.id.to_string()).collect();
        if others.is_empty() {
            return "To add this node to a running cluster, give `serve` the addresses of its nodes with --join.\n".to_owned();
        }
        let instead = match self.settings.nodes.is_empty() {
            true => {
                "For a single node, run `ringkv serve --data DIR` instead. To try a cluster, run `ringkv demo`.\n"
            }
            false => "",
        };
        format!(
            "This is one of {} nodes. It serves only after the others ({}) have started too; write their files with --id.\n{instead}",
            config.cluster.nodes.len(),
            others.join(", ")
        )
    }
}

/// Says where Redis clients connect to a node. `has_tls` tells whether it will get certificates.
fn redis_advice(config: &Config, has_tls: bool) -> String {
    match url::of_redis(config) {
        Some(url) if has_tls => {
            format!("Redis clients connect to {}\n", url.replacen("redis:", "rediss:", 1))
        }
        Some(url) => format!("Redis clients connect to {url}\n"),
        None => format!(
            "Node {} has no Redis port, because another node of its host has that port; set listen.resp_one_shard.\n",
            config.node.id
        ),
    }
}

/// Points out which failures the number of replicas survives.
pub(super) fn replica_advice(config: &Config) -> &'static str {
    match config.cluster.nodes.len() {
        1 | 2 if config.cluster.replicas == 0 => {
            "Each shard gets a replica on every node, up to three as nodes join. Only three survive the loss of a node.\n"
        }
        1 => "",
        _ if config.cluster.replicas == REPLICAS => {
            "Each shard gets three replicas, which survive the loss of one node. Give --replicas for another number.\n"
        }
        _ if [1, 2].contains(&config.cluster.replicas) => {
            "Each shard gets fewer than three replicas, so it stops when one of its nodes fails.\n"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Arguments, Command};
    use super::*;
    use crate::cli::settings::SHIPPED;
    use clap::{CommandFactory, Parser};
    use std::path::Path;

    fn text(arguments: &[&str]) -> Result<String> {
        let line = ["ringkv", "init"].iter().chain(arguments);
        let Command::Init(init) = Arguments::try_parse_from(line).unwrap().command else { panic!("init") };
        init.text(init.settings.id.unwrap_or(1), None)
    }

    fn config(arguments: &[&str]) -> Config {
        Config::parse(&text(arguments).unwrap(), Path::new("test")).unwrap()
    }

    #[test]
    fn the_default_is_the_shipped_configuration() {
        assert_eq!(text(&[]).unwrap(), SHIPPED);
    }

    #[test]
    fn options_are_filled_in_and_comments_are_kept() {
        let given = ["--id", "2", "--node", "1=10.0.0.1", "--node", "2=10.0.0.2:7000", "--bind", "0.0.0.0"];
        let more = ["--cores", "4", "--shards", "64", "--engine", "memory", "--open"];
        let all = [&given[..], &more[..]].concat();
        let made = config(&all);
        assert!(made.security.open && !config(&given).security.open);
        assert_eq!((made.node.id, made.node.cores, made.cluster.shards), (2, 4, 64));
        assert_eq!(made.listen.binary.to_string(), "0.0.0.0:7000");
        assert_eq!(made.listen.peer.to_string(), "0.0.0.0:7010");
        assert_eq!(made.listen.resp_one_shard.as_ref().unwrap().to_string(), "0.0.0.0:62740");
        let addresses: Vec<_> = made.cluster.nodes.iter().map(|node| node.binary.as_str()).collect();
        assert_eq!(addresses, ["10.0.0.1:7051", "10.0.0.2:7000"]);
        let text = text(&all).unwrap();
        let comments = |text: &str| text.lines().filter(|line| line.contains('#')).count();
        assert_eq!(comments(&text), comments(SHIPPED));
    }

    #[test]
    fn hosts_may_have_names_and_ipv6_addresses() {
        let made =
            config(&["--node", "1=node-1.ringkv", "--node", "2=fd00::2", "--node", "3=[fd00::3]:7000"]);
        let peers: Vec<_> = made.cluster.nodes.iter().map(|node| node.peer.as_str()).collect();
        assert_eq!(peers, ["node-1.ringkv:7061", "[fd00::2]:7061", "[fd00::3]:7010"]);
        assert_eq!(made.listen.http.unwrap().to_string(), "node-1.ringkv:8081");
        let bound = config(&["--node", "1=node-1", "--bind", "::"]);
        assert_eq!(bound.listen.binary.to_string(), "[::]:7051");
    }

    #[test]
    fn one_shard_port_yields_to_the_ports_of_other_nodes() {
        let port = |second: &str| {
            let made = config(&["--id", "2", "--node", "1=10.0.0.1:6051", "--node", second]);
            made.listen.resp_one_shard.as_ref().map(Address::port)
        };
        assert_eq!((port("2=10.0.0.1"), port("2=10.0.0.2")), (None, Some(62791)));
    }

    #[test]
    fn advice_has_the_redis_url() {
        let bound = config(&["--node", "1=kv1:7000", "--bind", "0.0.0.0"]);
        assert_eq!(redis_advice(&bound, true), "Redis clients connect to rediss://kv1:62740\n");
        let closed = config(&["--id", "2", "--node", "1=kv1:6051", "--node", "2=kv1"]);
        assert!(redis_advice(&closed, false).contains("set listen.resp_one_shard"));
    }

    #[test]
    fn clusters_of_other_sizes() {
        let nodes: Vec<String> = (1..=5).map(|id| format!("--node={id}=127.0.0.1:{}", 7050 + id)).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        assert_eq!(config(&nodes).cluster.nodes.len(), 5);
        let text = text(&nodes).unwrap();
        let places: Vec<_> = (1..=5).map(|id| text.find(&format!("\nid = {id}\nbinary"))).collect();
        assert!(places.is_sorted() && places.iter().all(Option::is_some), "{places:?}");
        assert_eq!(config(&nodes[..1]).cluster.nodes.len(), 1);
        assert_eq!([2, 3, 5].map(|count| config(&nodes[..count]).cluster.replicas), [0, 3, 3]);
        assert!(replica_advice(&config(&nodes)).contains("three replicas"));
        assert_eq!(config(&[&nodes[..], &["--replicas", "0"]].concat()).cluster.replicas, 0);
    }

    #[test]
    fn invalid_options_are_refused() {
        for arguments in [vec!["--id", "9"], vec!["--shards", "0"], vec!["--node=1=10.0.0.1", "--id", "2"]] {
            assert!(text(&arguments).is_err(), "{arguments:?}");
        }
    }

    #[test]
    fn help_states_the_shipped_defaults() {
        let (command, made) = (Arguments::command(), config(&[]));
        let defaults = [
            ("cluster", made.cluster.id.clone()),
            ("shards", format!("{}, or with several cores at least 3 for each", made.cluster.shards)),
            (
                "replicas",
                format!("3 for `init` with three or more nodes, otherwise {}", made.cluster.replicas),
            ),
            ("engine", made.storage.engine.to_string()),
        ];
        for (name, default) in defaults {
            let mut options = command.find_subcommand("init").unwrap().get_arguments();
            let help =
                options.find(|option| option.get_id() == name).unwrap().get_help().unwrap().to_string();
            assert!(format!("{help}.").contains(&format!("Default: {default}.")), "{help}");
        }
    }

    #[test]
    fn advice_names_the_growth() {
        assert_eq!(replica_advice(&config(&[])), "");
        assert!(replica_advice(&config(&["--node", "1=127.0.0.1"])).contains("as nodes join"));
    }
}
