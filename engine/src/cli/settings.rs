//! The options that describe a node and its cluster, and how they are written into a configuration. `init`, `serve --data`
//! and `demo` share them.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use engine_node::config::{Address, Config};
use net::notation;
pub use net::notation::PORT;
use toml_edit::{DocumentMut, Item, Table, Value, value};

/// The shipped configuration, for three nodes on one machine.
pub const SHIPPED: &str = include_str!("../../../ringkv.toml");

/// The context of an error in a configuration that options have made.
pub const INVALID: &str = "the given values do not form a valid configuration";

#[derive(Clone, Debug, Default, Args)]
pub struct Settings {
    /// A node of the cluster; repeat this option for every node. PORT is the port of the binary protocol (default
    /// 7051, at most 7795). The other ports are derived from it: peers PORT + 10, Redis + 55740, HTTP + 1030,
    /// and for Redis clients of the namespaces + 56740 and + 57740. Default of `init`: three nodes on 127.0.0.1. Default of `serve`: one.
    #[arg(long = "node", value_name = "ID=HOST[:PORT]", value_parser = node)]
    pub nodes: Vec<Node>,
    /// The id of this node. Default of `init`: 1. Default of `serve`: the --node with the host name of this machine.
    #[arg(long)]
    pub id: Option<u64>,
    /// The IP address this node listens on, for example 0.0.0.0. Default: its host in --node.
    #[arg(long)]
    pub bind: Option<IpAddr>,
    /// Another host name or IP address under which clients reach the nodes, such as that of a load balancer.
    #[arg(long = "host", value_name = "HOST", value_parser = notation::host)]
    pub hosts: Vec<String>,
    /// The name of the cluster. Default: local.
    #[arg(long)]
    pub cluster: Option<String>,
    /// The number of executor threads of each node, or `auto`: three quarters of the CPUs that it has at each start. Default: auto;
    /// nodes that share a machine get fixed shares of it.
    #[arg(long, value_parser = cores)]
    pub cores: Option<Cores>,
    /// Do not pin the executor threads to CPUs. Give this if other busy programs share the machine.
    #[arg(long)]
    pub no_pin: bool,
    /// The number of shards when the cluster is created. Default: 16, or with several cores at least 3 for each.
    #[arg(long)]
    pub shards: Option<u32>,
    /// The number of replicas of each shard; 0: one on every first node, and up to 3 as nodes join. Default: 3 for `init` with three
    /// or more nodes, otherwise 0.
    #[arg(long)]
    pub replicas: Option<u32>,
    /// The storage engine. Default: rocksdb.
    #[arg(long, value_enum)]
    pub engine: Option<Engine>,
    /// Allow other machines to use the ports without authentication. Let only trusted machines reach them.
    #[arg(long)]
    pub open: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Engine {
    Rocksdb,
    Memory,
}

/// The value of `node.cores`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cores {
    Auto,
    Fixed(u32),
}

fn cores(argument: &str) -> Result<Cores, &'static str> {
    match argument {
        "auto" => Ok(Cores::Auto),
        number => number.parse().map(Cores::Fixed).map_err(|_| "write a number of cores, or auto"),
    }
}

/// A node and its binary address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub id: u64,
    pub address: Address,
}

/// The listeners of a node, and the distance of their ports from the port of the binary protocol.
const PORTS: [(&str, u16); 5] =
    [("binary", 0), ("peer", 10), ("resp", 56_740), ("resp_cluster", 57_740), ("http", 1_030)];
/// The same for the Redis port, which other nodes do not know.
pub(super) const ONE_SHARD: (&str, u16) = ("resp_one_shard", 55_740);

fn node(argument: &str) -> Result<Node, String> {
    let (id, place) = argument.split_once('=').ok_or("write ID=HOST or ID=HOST:PORT, such as 1=10.0.0.1")?;
    let (id, place) = (id.trim(), place.trim());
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
            "give a port from 1 to {}: the other ports are derived from it; for higher ones, edit the file that `init` writes",
            u16::MAX - largest_distance
        ));
    }
    Ok(Node { id, address })
}

impl Node {
    /// Returns a node on 127.0.0.1.
    pub fn local(id: u64, port: u16) -> Node {
        Node { id, address: at("127.0.0.1", port).parse().expect("an IP address with a port") }
    }

    /// Returns the ports of all its listeners.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        PORTS.into_iter().chain([ONE_SHARD]).map(|(_, distance)| self.address.port() + distance)
    }
}

/// Returns the shipped configuration, to be filled in.
pub fn shipped() -> DocumentMut {
    SHIPPED.parse().expect("the shipped configuration is valid TOML")
}

impl Settings {
    /// Returns these options without the addresses if a configuration has them already. Filling them in again would undo
    /// the user's changes to single ports, and open closed ones.
    pub fn without_addresses_of(&self, config: &Config) -> Settings {
        let is_listed = |node: &Node| {
            config.cluster.node(node.id).is_some_and(|it| it.binary == node.address.to_string())
        };
        let has_nodes = self.nodes.len() == config.cluster.nodes.len() && self.nodes.iter().all(is_listed);
        let has_all = (self.nodes.is_empty() || has_nodes)
            && self.id.is_none_or(|id| id == config.node.id)
            && self.bind.is_none_or(|ip| config.listen.binary.host().parse() == Ok(ip));
        match has_all {
            true => Settings { nodes: Vec::new(), id: None, bind: None, ..self.clone() },
            false => self.clone(),
        }
    }

    /// Writes the given options into a valid configuration. Other keys keep their values, except for `security.open`: only
    /// its option may expose a node.
    pub fn fill(&self, document: &mut DocumentMut) -> Result<()> {
        self.fill_cluster(document)?;
        if let Some(id) = self.id {
            set(document, "node", "id", whole(id)?);
        }
        if self.id.is_some() || self.bind.is_some() || !self.nodes.is_empty() {
            forget_closed_ports(document);
            for (name, address) in own_addresses(document)? {
                let host = self.bind.map_or_else(|| address.host().to_owned(), |ip| ip.to_string());
                set(document, "listen", name, at(&host, address.port()));
            }
            move_one_shard(document)?;
        }
        if let Some(cores) = self.cores {
            set_cores(document, cores);
        }
        if self.no_pin {
            set(document, "node", "pin", false);
        }
        if let Some(engine) = self.engine {
            let name = match engine {
                Engine::Rocksdb => "rocksdb",
                Engine::Memory => "memory",
            };
            set(document, "storage", "engine", name);
        }
        if !self.hosts.is_empty() {
            let names = self.hosts.iter().filter(|host| host.parse::<IpAddr>().is_err());
            set(document, "security", "http_hosts", names.collect::<Value>());
        }
        set(document, "security", "open", self.open);
        Ok(())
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
        Ok(())
    }
}

/// Removes the ports that `[listen]` lacks from this node's entry, so that they stay closed, and no client is sent there.
fn forget_closed_ports(document: &mut DocumentMut) {
    let closed = PORTS.map(|(name, _)| document["listen"].get(name).is_none().then_some(name));
    let id = document["node"]["id"].as_integer();
    let tables =
        document["cluster"]["nodes"].as_array_of_tables_mut().into_iter().flat_map(|it| it.iter_mut());
    for own in tables.filter(|table| table.get("id").and_then(Item::as_integer) == id) {
        closed.iter().flatten().for_each(|name| drop(own.remove(name)));
    }
}

/// Lets the Redis port follow the binary port. A configuration without it does not get it. It is closed if its number is
/// that of another port on the same host: nodes whose ports are 1,000 apart must still start in any order.
fn move_one_shard(document: &mut DocumentMut) -> Result<()> {
    let (name, distance) = ONE_SHARD;
    let address_in = |table: &Item, key: &str| table.get(key)?.as_str()?.parse::<Address>().ok();
    let (Some(binary), Some(_)) =
        (address_in(&document["listen"], "binary"), address_in(&document["listen"], name))
    else {
        return Ok(());
    };
    let own = own_addresses(document)?;
    let tables = document["cluster"]["nodes"].as_array_of_tables().context("the nodes are tables")?;
    let listed = tables
        .iter()
        .flat_map(|table| PORTS.map(|(key, _)| table.get(key)?.as_str()?.parse::<Address>().ok()));
    let beside: Vec<u16> = listed
        .flatten()
        .filter(|other| own.iter().any(|(_, own)| own.host() == other.host()))
        .map(|it| it.port())
        .collect();
    match binary.port().checked_add(distance).filter(|port| !beside.contains(port)) {
        Some(port) => set(document, "listen", name, at(binary.host(), port)),
        None => drop(document["listen"].as_table_like_mut().and_then(|listen| listen.remove(name))),
    }
    Ok(())
}

/// Returns the addresses of this node as seen by the other nodes, by listener.
fn own_addresses(document: &DocumentMut) -> Result<Vec<(&'static str, Address)>> {
    let id = document["node"]["id"].as_integer().context("node.id is a number")?;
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

pub fn set_cores(document: &mut DocumentMut, cores: Cores) {
    match cores {
        Cores::Auto => set(document, "node", "cores", "auto"),
        Cores::Fixed(number) => set(document, "node", "cores", i64::from(number)),
    }
}

/// Sets a key of a section.
pub fn set(document: &mut DocumentMut, section: &str, key: &str, new: impl Into<Value>) {
    if let Some(table) = document.entry(section).or_insert_with(toml_edit::table).as_table_mut() {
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
    use super::*;

    #[test]
    fn blanks_in_a_node_are_ignored() {
        assert_eq!(node("1 = 127.0.0.1 "), Ok(Node::local(1, PORT)));
    }

    #[test]
    fn help_names_the_highest_port() {
        let help = Settings::augment_args(clap::Command::new("init")).render_long_help().to_string();
        assert!(help.split_whitespace().any(|word| word == "7795)."), "{help}");
        assert!(node("1=10.0.0.1:7795").is_ok() && node("1=10.0.0.1:7796").is_err());
    }

    #[test]
    fn removed_listener_stays_closed() {
        let mut document = shipped();
        document["listen"].as_table_mut().unwrap().remove("http");
        Settings { nodes: vec![Node::local(1, 7000)], ..Settings::default() }.fill(&mut document).unwrap();
        let config = Config::parse(&document.to_string(), "test".as_ref()).unwrap();
        assert!(config.listen.http.is_none() && config.listen.resp.is_some());
        assert!(document["cluster"]["nodes"][0].get("http").is_none());
    }

    #[test]
    fn invalid_nodes_are_refused() {
        for wrong in ["10.0.0.1", "1=a b", "1=", "1=10.0.0.1:65000", "x=10.0.0.1"] {
            assert!(node(wrong).is_err(), "{wrong}");
        }
    }
}
