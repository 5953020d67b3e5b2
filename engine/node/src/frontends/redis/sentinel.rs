//! `SENTINEL`: lets the clients of Redis Sentinel find a node that serves.
//!
//! Any node serves all keys. So each node is a sentinel that names **itself** as the master while it is ready, and no master
//! otherwise; the client then asks the next node. Two kinds of clients would not ask again:
//!
//! - Those whose connection stays open. A node that is cut off therefore closes the connections of the ports on which it has
//!   named itself. It has stopped naming itself seconds earlier, so no client is still on its way.
//! - Jedis, which waits for a message on [`SWITCH`]. A ready node therefore announces itself there when another node
//!   disconnects or falls silent, and after it has itself not been ready.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use flume::r#async::RecvFut;
use net::map::NodeInfo;
use net::resp::Value;

use super::Port;
use super::cluster::{host_and_port, name_of};
use super::session::{Node, Session};
use super::values::{bulk, help};
use super::vitals::Vitals;
use crate::config::{Address, Config};
use crate::lock;

/// The channel of announcements.
pub(super) const SWITCH: &[u8] = b"+switch-master";
/// Clients send their passwords to the addresses in the messages of these channels. So published ones are not delivered.
pub(super) const RESERVED: [&[u8]; 3] = [SWITCH, b"+sentinel", b"+reboot"];
/// Clients whose connections have closed get this time to reconnect. ioredis gives up for good if an announcement interrupts that.
const DELAY: Duration = Duration::from_secs(1);
/// An announcement is repeated after this time. The lost node may have named itself later, before it noticed its state.
const REPEAT: Duration = Duration::from_secs(3);

const OTHER_PORT: &str =
    "ERR SENTINEL works on the plain port (listen.resp) and the Redis port (listen.resp_one_shard)";
const HELP: &[&str] = &[
    "GET-MASTER-ADDR-BY-NAME <master-name>",
    "    Return the address of this node, if it is ready.",
    "MASTER <master-name>",
    "    Describe this node, if it is ready.",
    "MASTERS",
    "    List this node, if it is ready.",
    "MYID",
    "    Return the node id.",
    "REPLICAS <master-name>",
    "    Return an empty list: every node is a master.",
    "SENTINELS <master-name>",
    "    List the other nodes; none on the Redis port.",
];

/// A host and a port, as clients reach them.
type Endpoint = (String, u16);

/// The sentinel of a node. All cores share it.
#[derive(Debug, Default)]
pub(super) struct Sentinel {
    settings: OnceLock<Settings>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct Settings {
    name: String,
    plain: Option<Endpoint>,
    one_shard: Option<Endpoint>,
}

#[derive(Debug, Default)]
struct State {
    /// Number of other nodes that are connected and not silent.
    others: usize,
    /// The times of the next announcements, since the start of the process.
    due: Vec<Duration>,
    /// The local ports on which the node has named itself.
    named: BTreeSet<String>,
    /// Nothing is ever sent: an announcement closes the channel.
    announcement: Option<(flume::Sender<()>, flume::Receiver<()>)>,
}

impl Sentinel {
    /// Takes the name of the master and the node's addresses from its configuration.
    pub fn configure(&self, config: &Config) {
        let entry = config.cluster.node(config.node.id);
        let public = entry.and_then(|it| host_and_port(&it.binary));
        // A port without an address in the node's entry is reached like the binary port, if it listens in the same place.
        let endpoint = |listen: &Address| {
            let is_beside = listen.host() == config.listen.binary.host()
                || listen.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
            let host = public.filter(|_| is_beside).map_or(listen.host(), |(host, _)| host);
            (host.to_owned(), listen.port())
        };
        let listed = entry.and_then(|it| host_and_port(it.resp.as_deref()?));
        let listed = listed.map(|(host, port)| (host.to_owned(), port));
        self.settings.get_or_init(|| Settings {
            name: config.resp.sentinel_name.clone(),
            plain: listed.or_else(|| config.listen.resp.as_ref().map(endpoint)),
            one_shard: config.listen.resp_one_shard.as_ref().map(endpoint),
        });
    }

    /// Follows an observation of the node, which hears from `others`. Returns the ports whose connections must end.
    pub fn observe(&self, uptime: Duration, others: usize, vitals: &Vitals) -> BTreeSet<String> {
        let (is_ready, is_cut_off) = (vitals.is_ready(), vitals.is_cut_off());
        let mut state = lock(&self.state);
        if std::mem::replace(&mut state.others, others) > others || !is_ready {
            state.due = vec![uptime + DELAY, uptime + DELAY + REPEAT];
        }
        if is_ready && state.due.first().is_some_and(|due| *due <= uptime) {
            state.due.remove(0);
            state.announcement = None;
        }
        if is_cut_off { std::mem::take(&mut state.named) } else { BTreeSet::new() }
    }

    /// Returns a future that ends at the next announcement.
    pub(crate) fn next_announcement(&self) -> RecvFut<'static, ()> {
        let mut state = lock(&self.state);
        state.announcement.get_or_insert_with(|| flume::bounded(0)).1.clone().into_recv_async()
    }

    /// Returns the name of the master, and the node's address for the clients of a port.
    fn own(&self, port: Port) -> Option<(&str, &Endpoint)> {
        let settings = self.settings.get()?;
        let endpoint = match port {
            Port::Plain => settings.plain.as_ref(),
            Port::OneShard => settings.one_shard.as_ref(),
            Port::Cluster => None,
        };
        Some((settings.name.as_str(), endpoint?))
    }
}

impl Session {
    /// Answers `SENTINEL`. The number of arguments was checked.
    ///
    /// A node that is not ready does not describe itself with the flag `s_down`: node-redis would ask no other node.
    pub(super) fn sentinel(&self, subcommand: &str, args: &[Bytes], node: &dyn Node) -> Value {
        let sentinel = &node.registry().sentinel;
        let Some((name, (host, port))) = sentinel.own(self.port()) else { return Value::error(OTHER_PORT) };
        let is_known = args.get(2).is_none_or(|asked| asked[..] == *name.as_bytes());
        let master = || {
            let mut fields = described(name, (host.as_str(), *port), "master");
            fields.push((bulk("num-slaves"), bulk("0")));
            fields.push((bulk("num-other-sentinels"), bulk(lock(&sentinel.state).others.to_string())));
            Value::Map(fields)
        };
        match subcommand {
            "help" => help("SENTINEL", HELP),
            "myid" => bulk(name_of(node.id())),
            "masters" if self.names_node(node) => Value::Array(vec![master()]),
            "get-master-addr-by-name" if is_known && self.names_node(node) => {
                Value::Array(vec![bulk(host), bulk(port.to_string())])
            }
            "get-master-addr-by-name" => Value::NullArray,
            _ if !is_known => {
                Value::error(format!("ERR No such master with that name; resp.sentinel_name is '{name}'"))
            }
            "master" if self.names_node(node) => master(),
            "master" => Value::error("CLUSTERDOWN this node is not ready; ask another one"),
            // The cluster map lacks the addresses of the one-shard ports, and a wrong guess could lead to other keys.
            "sentinels" if self.port() == Port::Plain => other_sentinels(node),
            _ => Value::Array(Vec::new()),
        }
    }

    /// Returns the announcement for a subscriber of [`SWITCH`], if the node is ready. Its clients ignore the former address.
    pub(super) fn announcement(&self, node: &dyn Node) -> Option<Value> {
        let (name, (host, port)) = node.registry().sentinel.own(self.port())?;
        let text = format!("{name} {host} {port} {host} {port}");
        self.names_node(node).then(|| Value::Push(vec![bulk("message"), bulk(SWITCH), bulk(text)]))
    }

    /// True if the node may name itself. Notes that it does.
    fn names_node(&self, node: &dyn Node) -> bool {
        let is_ready = node.registry().vitals.is_ready();
        if is_ready {
            lock(&node.registry().sentinel.state).named.insert(self.row.local_port().to_owned());
        }
        is_ready
    }
}

fn other_sentinels(own: &dyn Node) -> Value {
    let entry = |other: &NodeInfo| {
        let flags = if own.is_linked(other.id) { "sentinel" } else { "s_down,sentinel,disconnected" };
        Some(Value::Map(described(&name_of(other.id), host_and_port(other.resp_addr.as_deref()?)?, flags)))
    };
    Value::Array(own.map().nodes.iter().filter(|other| other.id != own.id()).filter_map(entry).collect())
}

fn described(name: &str, (host, port): (&str, u16), flags: &str) -> Vec<(Value, Value)> {
    let port = port.to_string();
    let fields = [("name", name), ("ip", host), ("port", port.as_str()), ("flags", flags)];
    fields.into_iter().map(|(field, value)| (bulk(field), bulk(value))).collect()
}
