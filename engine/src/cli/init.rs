//! `ringkv init`: writes the shipped configuration with its comments, and fills in the given values.

mod cluster;

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use engine::config::{Address, Config};
use toml_edit::{DocumentMut, Item, Table, Value, value};

use super::files::Place;

/// The shipped configuration, for three nodes on one machine.
pub(super) const SHIPPED: &str = include_str!("../../../ringkv.toml");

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
    /// Another host name or IP address under which clients reach the nodes, such as that of a load balancer.
    #[arg(long = "host", value_name = "HOST", requires = "out")]
    hosts: Vec<String>,
    /// A node of the cluster; repeat this option for every node. PORT is the port of the binary protocol (default
    /// 7051). The other ports are derived from it: peers PORT + 10, Redis + 56740, Redis Cluster + 57740, HTTP + 1030.
    #[arg(long = "node", value_name = "ID=HOST[:PORT]", value_parser = node)]
    nodes: Vec<Node>,
    /// The id of the node that this configuration is for.
    #[arg(long, default_value_t = 1)]
    id: u64,
    /// The IP address this node listens on, if it differs from its host in --node; for example 0.0.0.0.
    #[arg(long)]
    bind: Option<IpAddr>,
    /// The data directory of the node. A relative path begins at the directory of the configuration.
    #[arg(long)]
    data_dir: Option<String>,
    /// The name of the cluster.
    #[arg(long)]
    cluster: Option<String>,
    /// The number of executor threads of each node.
    #[arg(long)]
    cores: Option<u32>,
    /// The number of shards when the cluster is created.
    #[arg(long)]
    shards: Option<u32>,
    /// The number of replicas of each shard when the cluster is created; 0: one on every node.
    #[arg(long)]
    replicas: Option<u32>,
    /// The storage engine.
    #[arg(long, value_enum)]
    engine: Option<Engine>,
    /// Allow other machines to use the ports without authentication. Let only trusted machines reach them.
    #[arg(long)]
    open: bool,
    /// The password of Redis clients, as earlier releases took it.
    #[arg(long, hide = true, conflicts_with = "out")]
    password: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Engine {
    Rocksdb,
    Memory,
}

/// A node and its binary address.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Node {
    id: u64,
    address: Address,
}

const PORT: u16 = 7051;
/// The listeners of a node, and the distance of their ports from the port of the binary protocol.
const PORTS: [(&str, u16); 5] =
    [("binary", 0), ("peer", 10), ("resp", 56_740), ("resp_cluster", 57_740), ("http", 1_030)];

fn node(argument: &str) -> Result<Node, String> {
    let (id, place) = argument.split_once('=').ok_or("write ID=HOST or ID=HOST:PORT, such as 1=10.0.0.1")?;
    let id = id.parse().map_err(|_| format!("`{id}` is not a node id"))?;
    // A bare IPv6 address has no port, although it has colons.
    let with_port = match place.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{PORT}"),
        Err(_) if place.contains(':') && !place.ends_with(']') => place.to_owned(),
        Err(_) => format!("{place}:{PORT}"),
    };
    let address: Address = with_port.parse()?;
    let (_, largest_distance) = PORTS[3];
    if address.port() == 0 || address.port().checked_add(largest_distance).is_none() {
        return Err(format!(
            "give a port from 1 to {}: the other ports are derived from it",
            u16::MAX - largest_distance
        ));
    }
    Ok(Node { id, address })
}

impl Init {
    pub(super) fn run(self) -> Result<ExitCode> {
        if let Some(dir) = self.out.clone() {
            return self.write_cluster(dir).map(|()| ExitCode::SUCCESS);
        }
        if self.password.is_some() {
            eprintln!(
                "ringkv: warning: other users of this machine can see the argument of --password; set `password` under \
                 [resp] in the file instead, or add users with `ringkv user add`"
            );
        }
        let text = self.text(self.id)?;
        let place = Place::of_output(&self.file);
        if place == Place::Standard {
            print!("{text}");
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
        println!(
            "wrote {path}; check its settings, run `ringkv doctor --config {path}`, then `ringkv serve --config {path}`"
        );
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the configuration of a node, or an error if the given values are invalid.
    fn text(&self, id: u64) -> Result<String> {
        let mut document: DocumentMut =
            SHIPPED.parse().context("the shipped configuration cannot be read")?;
        self.fill_cluster(&mut document)?;
        let own = own_addresses(&document, id)?;
        let given = self.bind;
        for (name, address) in own {
            let host = given.map_or_else(|| address.host().to_owned(), |ip| ip.to_string());
            set(&mut document, "listen", name, at(&host, address.port()));
        }
        set(&mut document, "node", "id", whole(id)?);
        let data_dir = self.data_dir.clone().unwrap_or_else(|| format!("data/node-{id}"));
        set(&mut document, "node", "data_dir", data_dir);
        if let Some(cores) = self.cores {
            set(&mut document, "node", "cores", i64::from(cores));
        }
        if let Some(engine) = self.engine {
            let name = match engine {
                Engine::Rocksdb => "rocksdb",
                Engine::Memory => "memory",
            };
            set(&mut document, "storage", "engine", name);
        }
        let names = self.hosts.iter().filter(|host| host.parse::<IpAddr>().is_err());
        set(&mut document, "security", "http_hosts", names.collect::<Value>());
        if self.open {
            set(&mut document, "security", "open", true);
        }
        if let Some(password) = &self.password {
            set(&mut document, "resp", "password", password.as_str());
        }
        let text = document.to_string();
        Config::parse(&text, &self.file).context("the given values do not form a valid configuration")?;
        Ok(text)
    }

    fn fill_cluster(&self, document: &mut DocumentMut) -> Result<()> {
        if let Some(name) = &self.cluster {
            set(document, "cluster", "id", name.as_str());
        }
        for (key, number) in [("shards", self.shards), ("replicas", self.replicas)] {
            if let Some(number) = number {
                set(document, "cluster", key, i64::from(number));
            }
        }
        let tables = document["cluster"]["nodes"].as_array_of_tables_mut().context("the nodes are tables")?;
        if !self.nodes.is_empty() {
            // The comments are at the first table.
            while tables.len() > self.nodes.len() {
                tables.remove(tables.len() - 1);
            }
            while tables.len() < self.nodes.len() {
                // Tables are written in the order of their positions, so a copy stays next to its original.
                let like = tables.get(tables.len() - 1).cloned().unwrap_or_default();
                tables.push(like);
            }
            for (table, node) in tables.iter_mut().zip(&self.nodes) {
                put(table, "id", whole(node.id)?);
                for (name, distance) in PORTS {
                    put(table, name, at(node.address.host(), node.address.port() + distance));
                }
            }
        }
        if let Some(cores) = self.cores {
            tables.iter_mut().for_each(|table| put(table, "cores", i64::from(cores)));
        }
        Ok(())
    }
}

/// Returns the addresses of this node as seen by the other nodes, by listener.
fn own_addresses(document: &DocumentMut, id: u64) -> Result<Vec<(&'static str, Address)>> {
    let id = whole(id)?;
    let tables = document["cluster"]["nodes"].as_array_of_tables().context("the nodes are tables")?;
    let own = tables.iter().find(|table| table.get("id").and_then(Item::as_integer) == Some(id));
    let own =
        own.with_context(|| format!("the configuration has no node {id}; add it with --node {id}=HOST"))?;
    let address = |(name, _): (&'static str, u16)| Some((name, own.get(name)?.as_str()?.parse().ok()?));
    Ok(PORTS.into_iter().filter_map(address).collect())
}

/// Formats the address of a host; IPv6 addresses get brackets.
fn at(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn whole(number: u64) -> Result<i64> {
    i64::try_from(number).with_context(|| format!("the number {number} is too large"))
}

fn set(document: &mut DocumentMut, section: &str, key: &str, new: impl Into<Value>) {
    if let Some(table) = document[section].as_table_mut() {
        put(table, key, new);
    }
}

/// Replaces a value. Keeps the comment after it, in the same column if possible.
fn put(table: &mut Table, key: &str, new: impl Into<Value>) {
    let mut new = new.into();
    if let Some(old) = table.get(key).and_then(Item::as_value) {
        let width = |value: &Value| value.clone().decorated("", "").to_string().len();
        let (before, after) = (width(old), width(&new));
        *new.decor_mut() = old.decor().clone();
        let comment = old.decor().suffix().and_then(|suffix| suffix.as_str()).unwrap_or_default();
        let spaces = comment.len() - comment.trim_start().len();
        if spaces > 0 {
            let spaces = (spaces + before).saturating_sub(after).max(1);
            new.decor_mut().set_suffix(format!("{:spaces$}{}", "", comment.trim_start()));
        }
    }
    table[key] = value(new);
}

#[cfg(test)]
mod tests {
    use super::super::{Arguments, Command};
    use super::*;
    use clap::Parser;
    use std::path::Path;

    fn text(arguments: &[&str]) -> Result<String> {
        let line = ["ringkv", "init"].iter().chain(arguments);
        let Command::Init(init) = Arguments::try_parse_from(line).unwrap().command else { panic!("init") };
        init.text(init.id)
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
    fn clusters_of_other_sizes() {
        let nodes: Vec<String> = (1..=5).map(|id| format!("--node={id}=127.0.0.1:{}", 7050 + id)).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        assert_eq!(config(&nodes).cluster.nodes.len(), 5);
        let text = text(&nodes).unwrap();
        let places: Vec<_> = (1..=5).map(|id| text.find(&format!("\nid = {id}\nbinary"))).collect();
        assert!(places.is_sorted() && places.iter().all(Option::is_some), "{places:?}");
        assert_eq!(config(&nodes[..1]).cluster.nodes.len(), 1);
    }

    #[test]
    fn invalid_options_are_refused() {
        for arguments in [vec!["--id", "9"], vec!["--shards", "0"], vec!["--node=1=10.0.0.1", "--id", "2"]] {
            assert!(text(&arguments).is_err(), "{arguments:?}");
        }
        for wrong in ["10.0.0.1", "1=a b", "1=", "1=10.0.0.1:65000", "x=10.0.0.1"] {
            assert!(node(wrong).is_err(), "{wrong}");
        }
    }
}
