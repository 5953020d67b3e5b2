//! `CLUSTER`: the cluster map in the formats of Redis Cluster clients. A node is reported as a master of the
//! slots that it leads. Only a node that leads no slots is reported as a replica, of the shards that it holds.

use std::collections::BTreeSet;
use std::fmt::Write;

use bytes::Bytes;
use net::map::{ClusterMap, NodeInfo, ShardInfo, SlotRange};
use net::resp::Value;
use net::slot::slot_of;

use super::server_commands::text;
use super::session::Node;
use super::values::{bulk, help};
use crate::cluster::placement;

const NO_LEADER: &str = "CLUSTERDOWN Hash slot not served";
const DISABLED: &str = "ERR This instance has cluster support disabled";

/// Returns the redirection for a slot that this node does not serve, or the error that the slot has no
/// leader.
pub fn moved(slot: u16, leader: Option<u64>, node: &dyn Node) -> String {
    let address = leader.and_then(|leader| node.cluster_address(leader));
    match address.as_deref().and_then(host_and_port) {
        Some((host, port)) => format!("MOVED {slot} {host}:{port}"),
        None => NO_LEADER.to_owned(),
    }
}

/// Answers `CLUSTER`. On the plain port, which serves all keys itself, the answer is that of a Redis without
/// a cluster: some clients ask only to find out whether they must talk to other nodes too.
pub(super) fn cluster(subcommand: &str, args: &[Bytes], on_cluster_port: bool, node: &dyn Node) -> Value {
    if !on_cluster_port {
        return Value::error(DISABLED);
    }
    match subcommand {
        "keyslot" => Value::Integer(slot_of(&args[2]).into()),
        // A shard of Redis is a master with all its slots.
        "myid" | "myshardid" => Value::bulk(name_of(node.id())),
        "links" => links(&node.map(), node),
        "replicas" | "slaves" | "count-failure-reports" if !is_node(&node.map(), &args[2]) => {
            Value::error(format!("ERR Unknown node {}", args[2][..args[2].len().min(128)].escape_ascii()))
        }
        // `CLUSTER NODES` lists every node as a master, and nodes send no reports about each other.
        "replicas" | "slaves" => Value::Array(Vec::new()),
        "count-failure-reports" => Value::Integer(0),
        "slots" => slots(&node.map(), node),
        "shards" => shards(&node.map(), node),
        "nodes" => text(nodes(&node.map(), node)),
        "info" => text(info(&node.map(), node)),
        _ => help("CLUSTER", HELP),
    }
}

const HELP: &[&str] = &[
    "COUNTKEYSINSLOT <slot>",
    "    Return the number of keys in <slot>.",
    "GETKEYSINSLOT <slot> <count>",
    "    Return key names stored by current node in a slot.",
    "INFO",
    "    Return information about the cluster.",
    "KEYSLOT <key>",
    "    Return the hash slot for <key>.",
    "LINKS",
    "    Return the nodes to which this one is connected.",
    "MYID | MYSHARDID",
    "    Return the node id.",
    "NODES",
    "    Return cluster configuration seen by node. Output format:",
    "    <id> <ip:port> <flags> <master> <pings> <pongs> <epoch> <link> <slot> ...",
    "REPLICAS <node-id> | COUNT-FAILURE-REPORTS <node-id>",
    "    Return none: every node is a master, and detects failures itself.",
    "SLOTS",
    "    Return information about slots range mappings.",
    "SHARDS",
    "    Return information about slot range mappings and the nodes associated with them.",
];

/// Formats a node id for Redis clients: forty hexadecimal digits.
pub(super) fn name_of(node: u64) -> String {
    format!("{node:040x}")
}

fn is_node(map: &ClusterMap, name: &[u8]) -> bool {
    map.nodes.iter().any(|node| name_of(node.id).as_bytes() == name)
}

/// Answers `CLUSTER LINKS`, without the fields about buffers and times.
fn links(map: &ClusterMap, own: &dyn Node) -> Value {
    let linked = map.nodes.iter().filter(|node| node.id != own.id() && own.is_linked(node.id));
    let link = |node: &NodeInfo| {
        Value::Map(vec![(bulk("direction"), bulk("to")), (bulk("node"), bulk(name_of(node.id)))])
    };
    Value::Array(linked.map(link).collect())
}

/// Returns host and port of a node's Redis Cluster port; `None` if it is disabled.
fn endpoint(node: &NodeInfo) -> Option<(&str, u16)> {
    host_and_port(node.resp_cluster_addr.as_ref()?)
}

/// Splits an address. Redis writes IPv6 addresses without brackets (`::1:6379`), so its clients look for the
/// last colon, and would take brackets for a part of the name.
pub(super) fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}

/// Returns the node to which clients send the requests for a shard: its leader. If this node knows none, as
/// just after a start, it is the preferred leader, because clients expect an owner for every slot; that node
/// redirects them if necessary.
fn owner(shard: &ShardInfo) -> Option<u64> {
    let placed = || shard.plan.placed.iter().copied().find(|node| shard.replica_on(*node).is_some());
    let preferred = || {
        let nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
        (!nodes.is_empty()).then(|| placement::preferred_leader(shard.id, &nodes))
    };
    shard.leader.or_else(placed).or_else(preferred)
}

/// A shard that holds keys.
struct Served<'a> {
    slots: SlotRange,
    shard: &'a ShardInfo,
    owner: Option<u64>,
}

/// Returns the shards that hold keys, sorted by slots.
fn served<'a>(map: &'a ClusterMap) -> Vec<Served<'a>> {
    let served = |shard: &'a ShardInfo| Some(Served { slots: shard.slots?, shard, owner: owner(shard) });
    let mut served: Vec<_> = map.shards.iter().filter_map(served).collect();
    served.sort_by_key(|it| it.slots.first);
    served
}

/// Returns the nodes that own slots. Clients assume one role per node: an owner that was also listed as a
/// replica would get no requests for the slots that it leads. redis-py keeps the role of a node's first entry, and would leave
/// it out of `SCAN` and `FLUSHALL`; node-redis closes the connection to a master that it finds among the replicas.
fn owners(served: &[Served<'_>]) -> BTreeSet<u64> {
    served.iter().filter_map(|it| it.owner).collect()
}

/// Returns the nodes with a replica of a shard that own no slots.
fn replicas<'a>(
    map: &'a ClusterMap,
    shard: &'a ShardInfo,
    owners: &BTreeSet<u64>,
) -> impl Iterator<Item = &'a NodeInfo> {
    let others = shard.replicas.iter().filter(|replica| !owners.contains(&replica.node));
    others.filter_map(|replica| map.node(replica.node))
}

/// Answers `CLUSTER SLOTS`, which has no field for the health of a replica: clients read from each that it lists.
fn slots(map: &ClusterMap, own: &dyn Node) -> Value {
    let described = |node: &NodeInfo| {
        let (host, port) = endpoint(node)?;
        let metadata = Value::Map(Vec::new());
        let name = Value::bulk(name_of(node.id));
        Some(Value::Array(vec![bulk(host), Value::Integer(port.into()), name, metadata]))
    };
    let served = served(map);
    let owners = owners(&served);
    let entries = served.iter().filter_map(|Served { slots, shard, owner }| {
        let owner = described(map.node((*owner)?)?)?;
        let range = [Value::Integer(slots.first.into()), Value::Integer(slots.last.into()), owner];
        let running = replicas(map, shard, &owners).filter(|node| own.is_linked(node.id));
        let others = running.filter_map(described);
        Some(Value::Array(range.into_iter().chain(others).collect()))
    });
    Value::Array(entries.collect())
}

/// Answers `CLUSTER SHARDS`. A shard of Redis is a master with all its slots, and clients keep one entry per master.
fn shards(map: &ClusterMap, own: &dyn Node) -> Value {
    let described = |node: &NodeInfo, role: &str| {
        let (host, port) = endpoint(node)?;
        let health = if own.is_linked(node.id) { "online" } else { "fail" };
        Some(Value::Map(vec![
            (bulk("id"), Value::bulk(name_of(node.id))),
            (bulk("port"), Value::Integer(port.into())),
            (bulk("ip"), bulk(host)),
            (bulk("endpoint"), bulk(host)),
            (bulk("role"), bulk(role)),
            (bulk("replication-offset"), Value::Integer(0)),
            (bulk("health"), bulk(health)),
        ]))
    };
    let served = served(map);
    let owners = owners(&served);
    let entries = owners.iter().map(|&id| {
        let owner = map.node(id).and_then(|node| described(node, "master"));
        // Clients read any slot of the entry from its replicas.
        let has_all = |node: &&NodeInfo| {
            let mut led = served.iter().filter(|it| it.owner == Some(id));
            !owners.contains(&node.id) && led.all(|it| it.shard.replica_on(node.id).is_some())
        };
        let others = map.nodes.iter().filter(has_all).filter_map(|node| described(node, "replica"));
        let ends = owned(&served, id).into_iter().flat_map(|range| [range.first, range.last]);
        let slots = ends.map(|slot| Value::Integer(slot.into())).collect();
        Value::Map(vec![
            (bulk("slots"), Value::Array(slots)),
            (bulk("nodes"), Value::Array(owner.into_iter().chain(others).collect())),
        ])
    });
    Value::Array(entries.collect())
}

/// Returns the slot ranges that a node owns; adjacent ranges are joined.
fn owned(served: &[Served<'_>], node: u64) -> Vec<SlotRange> {
    let mut ranges: Vec<SlotRange> = Vec::new();
    for Served { slots, .. } in served.iter().filter(|it| it.owner == Some(node)) {
        match ranges.last_mut() {
            Some(last) if last.last + 1 == slots.first => last.last = slots.last,
            _ => ranges.push(*slots),
        }
    }
    ranges
}

fn nodes(map: &ClusterMap, own: &dyn Node) -> String {
    let mut lines = String::new();
    let served = served(map);
    for node in &map.nodes {
        let Some((host, port)) = endpoint(node) else { continue };
        let bus = node.peer_addr.rsplit_once(':').map_or("0", |(_, port)| port);
        let (flags, link) = match own.is_linked(node.id) {
            true if node.id == own.id() => ("myself,master", "connected"),
            true => ("master", "connected"),
            false => ("master,fail", "disconnected"),
        };
        let name = name_of(node.id);
        write!(lines, "{name} {host}:{port}@{bus} {flags} - 0 0 {} {link}", map.epoch).expect("a string");
        for SlotRange { first, last } in owned(&served, node.id) {
            match first == last {
                true => write!(lines, " {first}"),
                false => write!(lines, " {first}-{last}"),
            }
            .expect("a string");
        }
        lines.push('\n');
    }
    lines
}

fn info(map: &ClusterMap, own: &dyn Node) -> String {
    let served = served(map);
    let slots = |with_leader: bool| {
        let counted = served.iter().filter(|it| !with_leader || it.shard.leader.is_some());
        counted.map(|it| u32::from(it.slots.last - it.slots.first) + 1).sum::<u32>()
    };
    let (assigned, ok) = (slots(false), slots(true));
    let size = owners(&served).len();
    let is_up = own.registry().vitals.down().is_none();
    let state = if is_up && assigned == ok && ok > 0 { "ok" } else { "fail" };
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{assigned}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{size}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n",
        assigned - ok,
        map.nodes.len(),
        epoch = map.epoch,
    )
}
