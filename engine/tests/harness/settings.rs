//! Settings of a test's cluster, and its configuration files.
//!
//! With the defaults, nodes are small and start quickly; timeouts are those of the shipped configuration.

use std::fmt::{Display, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

/// One mebibyte.
pub const MIB: u64 = 1 << 20;

/// Keys of `[raft]` for tests that remember a leader: it keeps its leadership if the disk stalls or the CPUs are busy. The
/// start of the cluster takes one election timeout.
pub const LEADERS_STAY: &str = "election_timeout_ms = 2000\nslow_write_ms = 0";

/// Settings of a cluster.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Number of nodes.
    pub nodes: u64,
    /// Number of user shards.
    pub shards: u32,
    /// Initial number of replicas per shard; 0 for one on every node.
    pub replicas: u32,
    /// Number of executors per node.
    pub cores: u32,
    /// Storage engine: `rocksdb` or `memory`.
    pub engine: &'static str,
    /// Limit on the length of a value.
    pub value_bytes_max: u64,
    /// Size of a log segment; a batch may take half of it.
    pub segment_bytes: u64,
    /// Size of a log, in segments, at which the storage engine is flushed.
    pub retained_segments: u64,
    /// Size of the storage engine's cache.
    pub cache_bytes: u64,
    /// Size of its write buffer.
    pub write_buffer_bytes: u64,
    /// Additional keys of `[storage]`, one per line.
    pub storage: &'static str,
    /// Limit on the bytes of writes in flight per core.
    pub inflight_bytes_max: u64,
    /// Limit on the bytes of answers queued per connection.
    pub connection_bytes_max: u64,
    /// Limit on the bytes of messages queued per peer.
    pub peer_bytes_max: u64,
    /// Limit on the client connections of a node.
    pub connections_max: usize,
    /// Limit on the time that a request may wait in the server.
    pub request_timeout_ms: u64,
    /// Additional keys of `[raft]`, one per line.
    pub raft: &'static str,
    /// I/O mode of the log: `direct` or `buffered`.
    pub wal_io: &'static str,
    /// See `Node::io_uring_error`.
    pub io_uring_error: Option<i32>,
    /// Keys of `[snapshot]`, one per line.
    pub snapshot: &'static str,
    /// Keys of `[resp]`, one per line.
    pub resp: &'static str,
    /// True if the nodes open the Redis port of the one-shard databases. Released binaries do not know its key.
    pub one_shard: bool,
    /// Log filter of the nodes.
    pub log_level: &'static str,
    /// Loopback address of the nodes.
    pub ip: IpAddr,
    /// Highest feature level; `None` for the highest that the binary supports.
    pub level_max: Option<u16>,
    /// Seconds between two comparisons of the data of replicas; `None` for the default.
    pub compare_interval_s: Option<u64>,
    /// True if leaders compress values; `None` for the node's default. It is off unless a test asks for it, because many
    /// tests fill logs, disks and queues with repeated bytes.
    pub compression: Option<bool>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            nodes: 3,
            shards: 4,
            replicas: 0,
            cores: 1,
            engine: "rocksdb",
            value_bytes_max: MIB,
            segment_bytes: 8 * MIB,
            retained_segments: 8,
            cache_bytes: 32 * MIB,
            write_buffer_bytes: 16 * MIB,
            storage: "",
            inflight_bytes_max: 16 * MIB,
            connection_bytes_max: 8 * MIB,
            peer_bytes_max: 16 * MIB,
            connections_max: 20_000,
            request_timeout_ms: 5_000,
            raft: "",
            wal_io: "direct",
            io_uring_error: std::env::var_os("RINGKV_TEST_EPOLL").map(|_| libc::EPERM),
            snapshot: "",
            resp: "",
            one_shard: false,
            log_level: "info",
            ip: Ipv4Addr::LOCALHOST.into(),
            level_max: None,
            compare_interval_s: None,
            compression: Some(false),
        }
    }
}

/// Addresses of one node.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// Address for clients with the binary protocol.
    pub binary: SocketAddr,
    /// Address for the other nodes.
    pub peer: SocketAddr,
    /// Address for Redis clients.
    pub resp: SocketAddr,
    /// Address for Redis Cluster clients.
    pub resp_cluster: SocketAddr,
    /// Address for HTTP.
    pub http: SocketAddr,
    /// Address for Redis clients of the one-shard databases.
    pub resp_one_shard: SocketAddr,
}

impl Addresses {
    /// Number of ports per node.
    pub const COUNT: usize = 6;

    /// Assigns these addresses to the ports of a node.
    pub fn of(free: &[SocketAddr]) -> Addresses {
        let &[binary, peer, resp, resp_cluster, http, resp_one_shard] = free else {
            panic!("not {} addresses", Self::COUNT)
        };
        Addresses { binary, peer, resp, resp_cluster, http, resp_one_shard }
    }

    /// Returns the same ports at another IP address.
    pub fn at(mut self, ip: IpAddr) -> Addresses {
        let Addresses { binary, peer, resp, resp_cluster, http, resp_one_shard } = &mut self;
        for address in [binary, peer, resp, resp_cluster, http, resp_one_shard] {
            address.set_ip(ip);
        }
        self
    }

    /// Returns the addresses that other nodes know, as lines of the configuration.
    fn lines(&self) -> String {
        let Addresses { binary, peer, resp, resp_cluster, http, .. } = self;
        format!(
            "binary = \"{binary}\"\npeer = \"{peer}\"\nresp = \"{resp}\"\nresp_cluster = \"{resp_cluster}\"\nhttp = \"{http}\"\n"
        )
    }
}

/// Returns a line of the configuration, or nothing: older binaries refuse keys that they do not know.
fn key(name: &str, value: Option<impl Display>) -> String {
    value.map(|value| format!("{name} = {value}\n")).unwrap_or_default()
}

impl Settings {
    /// Returns the default settings for one node with this number of shards.
    pub fn single(shards: u32) -> Settings {
        Settings { nodes: 1, shards, ..Settings::default() }
    }

    /// Returns the default settings with [`LEADERS_STAY`].
    pub fn steady() -> Settings {
        Settings { raft: LEADERS_STAY, ..Settings::default() }
    }

    /// Returns settings with which a few MiB of large values fill many value files, and exceed the caches.
    pub fn small_files() -> Settings {
        Settings {
            value_bytes_max: 3 * MIB / 8,
            segment_bytes: MIB,
            cache_bytes: 2 * MIB,
            write_buffer_bytes: 8 * MIB,
            storage: "replay_bytes = 1048576\nspace_percent = 150",
            ..Settings::default()
        }
    }

    /// Returns the largest write to a log: room for two values.
    pub fn batch_bytes_max(&self) -> u64 {
        (self.segment_bytes / 2 + MIB).min(self.segment_bytes - MIB / 16)
    }

    /// Returns the configuration of node `id`, which lists the given nodes, including itself.
    pub fn config(&self, id: u64, data_dir: &Path, listed: &[(u64, Addresses)]) -> String {
        let (_, own) = listed.iter().find(|(other, _)| *other == id).expect("a node lists itself");
        let Settings { shards, replicas, cores, engine, raft, wal_io, snapshot, resp, log_level, .. } = self;
        let mut text = format!(
            "[node]\nid = {id}\ndata_dir = {data_dir:?}\ncores = {cores}\n\n\
             [listen]\n{}{}\n\
             [cluster]\nid = \"tested\"\nshards = {shards}\nreplicas = {replicas}\n{}\n",
            own.lines(),
            key("resp_one_shard", self.one_shard.then(|| format!("\"{}\"", own.resp_one_shard))),
            key("level_max", self.level_max),
        );
        for (id, node) in listed {
            write!(text, "[[cluster.nodes]]\nid = {id}\n{}cores = {cores}\n\n", node.lines())
                .expect("writing to a string");
        }
        write!(
            text,
            "[resp]\ndebug_commands = true\n{resp}\n\n[raft]\n{raft}\n\n[snapshot]\n{snapshot}\n\n\
             [wal]\nio = \"{wal_io}\"\nsegment_bytes = {}\nbatch_bytes_max = {}\npool_min = 2\npool_max = 4\ncache_bytes = {}\n\
             retain_bytes = {}\n\n\
             [storage]\nengine = \"{engine}\"\ncache_bytes = {}\nwrite_buffer_bytes = {}\n{}\n{}{}\n\
             [limits]\nvalue_bytes_max = {}\ninflight_bytes_max = {}\nconnection_bytes_max = {}\n\
             peer_bytes_max = {}\nconnections_max = {}\nrequest_timeout_ms = {}\n\n\
             [log]\nlevel = \"{log_level}\"\n",
            self.segment_bytes,
            self.batch_bytes_max(),
            16 * MIB,
            self.retained_segments * self.segment_bytes,
            self.cache_bytes,
            self.write_buffer_bytes,
            self.storage,
            key("compare_interval_s", self.compare_interval_s),
            key("compression", self.compression),
            self.value_bytes_max,
            self.inflight_bytes_max,
            self.connection_bytes_max,
            self.peer_bytes_max,
            self.connections_max,
            self.request_timeout_ms,
        )
        .expect("writing to a string");
        text
    }
}
