//! The sections of the configuration file, with their defaults and validation.

use std::path::PathBuf;

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use super::{Address, ConfigError, KIB, MIB, require, units, within};

/// `[node]`: identity, data directory and cores.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Id of the node in its cluster, from 1; never reused.
    pub id: u64,
    /// Directory for all data of this node.
    pub data_dir: PathBuf,
    /// Number of executor threads, each with its own write-ahead log and shards. Only `node.pin` pins them to CPUs.
    /// Ignored if `cpus` is given. `"auto"` is read as 1.
    #[serde(default = "one", deserialize_with = "cores")]
    pub cores: u32,
    /// CPUs to which the executor threads are pinned, one thread per CPU.
    #[serde(default)]
    pub cpus: Vec<usize>,
    /// Time that an idle executor spins before it sleeps, in microseconds; 0 to sleep at once.
    #[serde(default, deserialize_with = "units::us")]
    pub spin_us: u64,
    /// Time that a stopping node continues to serve requests while `/ready` reports that it is stopping, so
    /// that load balancers switch to other nodes.
    #[serde(default, deserialize_with = "units::ms")]
    pub drain_ms: u64,
    /// True if the node pins its executors where it has its CPUs to itself.
    #[serde(default)]
    pub pin: bool,
    /// False if the node does without io_uring even where it is available.
    #[serde(default = "yes")]
    pub io_uring: bool,
}

fn cores<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    let written = toml::Value::deserialize(from)?;
    let number = if written.as_str() == Some("auto") { Some(1) } else { written.as_integer() };
    number
        .and_then(|it| it.try_into().ok())
        .ok_or_else(|| D::Error::custom("write a number of cores, or \"auto\""))
}

fn yes() -> bool {
    true
}

impl Node {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        require(self.id != 0, "node.id", "0 is reserved; number the nodes from 1")?;
        require(
            (1..=512).contains(&self.cores) && self.cpus.len() <= 512,
            "node.cores",
            "give 1 to 512 cores, or \"auto\"",
        )?;
        require(self.drain_ms <= 600_000, "node.drain_ms", "give at most 600000 (ten minutes)")?;
        let mut cpus = self.cpus.clone();
        cpus.sort_unstable();
        cpus.dedup();
        require(
            cpus.len() == self.cpus.len(),
            "node.cpus",
            "a CPU is listed twice; pin at most one executor to each",
        )
    }
}

pub(super) fn one() -> u32 {
    1
}

/// `[listen]`: the addresses this node binds. For a host name, these are all addresses of the name that belong
/// to this machine.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    /// Address of the binary protocol.
    pub binary: Address,
    /// Address for the other nodes.
    pub peer: Address,
    /// Address for Redis clients without cluster support; disabled if absent.
    pub resp: Option<Address>,
    /// Address for Redis Cluster clients, which follow redirections; disabled if absent.
    pub resp_cluster: Option<Address>,
    /// Address of the HTTP interface and the status page; disabled if absent.
    pub http: Option<Address>,
    /// Address for Redis clients of the databases that are in one shard each; disabled if absent.
    pub resp_one_shard: Option<Address>,
}

impl Listen {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        // Clients must be able to tell this port from the plain one by its number: the two have different keys.
        let is_distinct =
            |own: &Address| own.port() != 0 && self.resp.as_ref().is_none_or(|it| it.port() != own.port());
        require(
            self.resp_one_shard.as_ref().is_none_or(is_distinct),
            "listen.resp_one_shard",
            "give a port other than 0 and that of listen.resp",
        )
    }
}

/// `[resp]`: the Redis protocol.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Resp {
    /// Password for AUTH; empty if none is required.
    pub password: Password,
    /// Allows the command DEBUG, which is meant for tests.
    pub debug_commands: bool,
    /// A file with the password, which is read into `password`.
    pub(super) password_file: Option<PathBuf>,
    /// The name of the master for the clients of Redis Sentinel.
    pub sentinel_name: String,
    /// Only checked: the shipped files of earlier releases have it as `false`.
    #[serde(rename = "split_transactions", deserialize_with = "without_splitting")]
    _split_transactions: (),
}

fn without_splitting<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
    const WHY: &str =
        "resp.split_transactions no longer exists, because every transaction is atomic; remove this key";
    if bool::deserialize(deserializer)? { Err(serde::de::Error::custom(WHY)) } else { Ok(()) }
}

impl Default for Resp {
    fn default() -> Self {
        Self {
            password: Password::default(),
            debug_commands: false,
            password_file: None,
            sentinel_name: "mymaster".to_owned(),
            _split_transactions: (),
        }
    }
}

impl Resp {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let is_word =
            !self.sentinel_name.is_empty() && self.sentinel_name.bytes().all(|it| it.is_ascii_graphic());
        require(is_word, "resp.sentinel_name", "give a name of ASCII characters without spaces")
    }
}

/// A password. It is never shown.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Password(pub(super) String);

impl Password {
    /// Returns the password, or `None` if none is required.
    pub fn reveal(&self) -> Option<&str> {
        (!self.0.is_empty()).then_some(self.0.as_str())
    }
}

impl std::fmt::Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "hidden" })
    }
}

/// `[raft]`: timing and flow control.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftSection {
    /// Length of one tick.
    #[serde(deserialize_with = "units::ms")]
    pub tick_ms: u64,
    /// Minimum election timeout; the actual one is a random value between this and twice this.
    #[serde(deserialize_with = "units::ms")]
    pub election_timeout_ms: u64,
    /// Time between heartbeats.
    #[serde(deserialize_with = "units::ms")]
    pub heartbeat_ms: u64,
    /// Leaders answer linearizable reads with a lease instead of asking a majority. That needs clocks that never stop.
    pub lease_reads: bool,
    /// Has no effect. `ringkv init` of earlier releases wrote `lease = true` into every file, so it is nobody's choice.
    pub lease: bool,
    /// Maximum difference of the clock rates of two nodes for which leases are safe, in parts per million.
    pub clock_drift_ppm: u32,
    /// Maximum size of an AppendEntries message.
    #[serde(deserialize_with = "units::bytes")]
    pub append_bytes_max: u64,
    /// Maximum number of AppendEntries messages in flight per follower and shard.
    pub inflight_messages_max: usize,
    /// Maximum bytes of entries in flight per follower and shard.
    #[serde(deserialize_with = "units::bytes")]
    pub inflight_bytes_max: u64,
    /// Maximum log size of a shard that is kept for slow replicas. A replica that needs older entries gets a
    /// snapshot.
    #[serde(deserialize_with = "units::bytes")]
    pub log_bytes_max: u64,
    /// Groups without requests stop their heartbeats.
    pub hibernate: bool,
    /// Duration of a log write above which this node transfers its leaderships to other nodes; 0 to disable
    /// this.
    #[serde(deserialize_with = "units::ms")]
    pub slow_write_ms: u64,
    /// Difference between this node's wall clock and those of the other nodes above which it transfers its
    /// leaderships; 0 to disable this.
    #[serde(deserialize_with = "units::ms")]
    pub clock_skew_max_ms: u64,
}

impl Default for RaftSection {
    fn default() -> Self {
        Self {
            tick_ms: 50,
            election_timeout_ms: 500,
            heartbeat_ms: 100,
            lease_reads: false,
            lease: false,
            clock_drift_ppm: 50_000,
            append_bytes_max: MIB,
            inflight_messages_max: 256,
            inflight_bytes_max: 8 * MIB,
            log_bytes_max: 256 * MIB,
            hibernate: true,
            slow_write_ms: 500,
            clock_skew_max_ms: 10_000,
        }
    }
}

impl RaftSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("raft.tick_ms", self.tick_ms, 1..=1000)?;
        require(self.heartbeat_ms >= self.tick_ms, "raft.heartbeat_ms", "must be at least raft.tick_ms")?;
        require(
            (3 * self.heartbeat_ms..=600_000).contains(&self.election_timeout_ms),
            "raft.election_timeout_ms",
            "must be at least three heartbeats and at most 600000",
        )?;
        require(
            self.clock_drift_ppm <= 500_000,
            "raft.clock_drift_ppm",
            "leases are useless above 500000; lower it, and set raft.lease_reads = false",
        )?;
        require(
            (4 * KIB..=self.inflight_bytes_max).contains(&self.append_bytes_max),
            "raft.inflight_bytes_max",
            "must be at least raft.append_bytes_max, and that at least 4096",
        )?;
        require(
            self.append_bytes_max <= 64 * MIB,
            "raft.append_bytes_max",
            "must be at most 64 MiB, the maximum frame size",
        )?;
        require(self.inflight_messages_max >= 1, "raft.inflight_messages_max", "must be at least 1")?;
        require(self.log_bytes_max >= MIB, "raft.log_bytes_max", "must be at least 1 MiB")?;
        require(
            self.slow_write_ms == 0 || self.slow_write_ms >= self.tick_ms,
            "raft.slow_write_ms",
            "must be 0 or at least raft.tick_ms",
        )
    }
}

/// `[wal]`: the write-ahead log of each core.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WalSection {
    /// Method of writing the log files.
    pub io: WalIo,
    /// Size of a segment file.
    #[serde(deserialize_with = "units::bytes")]
    pub segment_bytes: u64,
    /// Size at which a batch is written. A single larger record is written alone.
    #[serde(deserialize_with = "units::bytes")]
    pub batch_bytes_max: u64,
    /// Maximum number of concurrent batch writes.
    pub inflight_max: usize,
    /// Number of spare segments kept ready.
    pub pool_min: usize,
    /// Number of unused segments that are kept for reuse instead of being deleted.
    pub pool_max: usize,
    /// Size of the cache of recent entries, for followers and for applying.
    #[serde(deserialize_with = "units::bytes")]
    pub cache_bytes: u64,
    /// Log size at which the state machine is flushed so that the log can be purged.
    #[serde(deserialize_with = "units::bytes")]
    pub retain_bytes: u64,
}

/// Method of writing the files of the write-ahead log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WalIo {
    /// Bypasses the page cache; each write is durable when it returns.
    Direct,
    /// Writes to the page cache and then syncs; for file systems without O_DIRECT.
    Buffered,
}

impl Default for WalSection {
    fn default() -> Self {
        Self {
            io: WalIo::Direct,
            segment_bytes: 64 * MIB,
            batch_bytes_max: MIB,
            inflight_max: 4,
            pool_min: 4,
            pool_max: 20,
            cache_bytes: 128 * MIB,
            retain_bytes: 1024 * MIB,
        }
    }
}

impl WalSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        require(
            self.segment_bytes >= MIB && self.segment_bytes.is_multiple_of(4 * KIB),
            "wal.segment_bytes",
            "must be a multiple of 4096 and at least 1 MiB",
        )?;
        require(
            self.batch_bytes_max >= 4 * KIB && self.batch_bytes_max + 64 * KIB <= self.segment_bytes,
            "wal.batch_bytes_max",
            "must be at least 4096, and 64 KiB smaller than wal.segment_bytes",
        )?;
        within("wal.inflight_max", self.inflight_max, 1..=64)?;
        require(
            (1..=self.pool_max).contains(&self.pool_min),
            "wal.pool_min",
            "must be at least 1 and at most wal.pool_max",
        )?;
        require(
            self.retain_bytes >= 4 * self.segment_bytes,
            "wal.retain_bytes",
            "must be at least four segments (4 × wal.segment_bytes)",
        )
    }
}

/// `[snapshot]`: snapshots of the state machine, and their transfer.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Snapshot {
    /// Time between two snapshots of a shard with changes, in seconds; 0 to disable periodic snapshots.
    #[serde(deserialize_with = "units::s")]
    pub interval_s: u64,
    /// Amount of new log entries of a shard that triggers a snapshot, in bytes; 0 to disable this.
    #[serde(deserialize_with = "units::bytes")]
    pub threshold_bytes: u64,
    /// Number of snapshots to keep per shard; 0 to keep none.
    pub keep: u32,
    /// Limit on the rate at which the node sends snapshots, in bytes per second; 0 for no limit. The default holds
    /// only while clients use the node, unless the file states it.
    #[serde(deserialize_with = "units::bytes")]
    pub send_bytes_per_s: u64,
    /// The same for the snapshots that the node receives.
    #[serde(deserialize_with = "units::bytes")]
    pub receive_bytes_per_s: u64,
    /// Maximum number of snapshots that the node sends at the same time, and of those that it receives.
    pub concurrent_max: u32,
}

impl Default for Snapshot {
    fn default() -> Self {
        Self {
            interval_s: 0,
            threshold_bytes: 0,
            keep: 1,
            send_bytes_per_s: 100_000_000,
            receive_bytes_per_s: 100_000_000,
            concurrent_max: 2,
        }
    }
}

impl Snapshot {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let off_or_large =
            |key, bytes: u64| require(bytes == 0 || bytes >= MIB, key, "must be 0 or at least 1 MiB");
        off_or_large("snapshot.threshold_bytes", self.threshold_bytes)?;
        within("snapshot.keep", self.keep, 0..=64)?;
        off_or_large("snapshot.send_bytes_per_s", self.send_bytes_per_s)?;
        off_or_large("snapshot.receive_bytes_per_s", self.receive_bytes_per_s)?;
        within("snapshot.concurrent_max", self.concurrent_max, 1..=64)
    }
}

/// `[limits]`: limits on sizes and queues. A request that exceeds a size limit is refused as too large; one
/// that exceeds a queue limit, as busy.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Maximum size of a key.
    #[serde(deserialize_with = "units::bytes")]
    pub key_bytes_max: u64,
    /// Maximum size of a value.
    #[serde(deserialize_with = "units::bytes")]
    pub value_bytes_max: u64,
    /// Maximum bytes of writes that a core has accepted and not yet applied.
    #[serde(deserialize_with = "units::bytes")]
    pub inflight_bytes_max: u64,
    /// Maximum bytes of replies queued for a connection. At this limit, its further requests wait.
    #[serde(deserialize_with = "units::bytes")]
    pub connection_bytes_max: u64,
    /// Maximum bytes of messages queued for a peer. Further messages are dropped, and Raft sends them again.
    #[serde(deserialize_with = "units::bytes")]
    pub peer_bytes_max: u64,
    /// Maximum number of client connections.
    pub connections_max: usize,
    /// Time after which the server answers a waiting request with a timeout.
    #[serde(deserialize_with = "units::ms")]
    pub request_timeout_ms: u64,
    /// Maximum bytes of unread replies and unfinished requests, over all client connections of the node. Beyond this
    /// limit, the connections that hold most are closed.
    #[serde(deserialize_with = "units::bytes")]
    pub client_bytes_max: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            key_bytes_max: 64 * KIB,
            value_bytes_max: 16 * MIB,
            inflight_bytes_max: 64 * MIB,
            connection_bytes_max: 16 * MIB,
            peer_bytes_max: 64 * MIB,
            connections_max: 20_000,
            request_timeout_ms: 5_000,
            client_bytes_max: 512 * MIB,
        }
    }
}

impl Limits {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        require((1..=MIB).contains(&self.key_bytes_max), "limits.key_bytes_max", "give 1 to 1 MiB")?;
        require(
            (1..=64 * MIB).contains(&self.value_bytes_max),
            "limits.value_bytes_max",
            "give 1 to 64 MiB",
        )?;
        require(
            self.inflight_bytes_max >= 2 * self.value_bytes_max,
            "limits.inflight_bytes_max",
            "must be at least twice limits.value_bytes_max",
        )?;
        require(
            self.connection_bytes_max >= self.value_bytes_max
                && self.peer_bytes_max >= 2 * self.value_bytes_max,
            "limits.connection_bytes_max",
            "connection_bytes_max must be at least one maximum-size value, peer_bytes_max at least two",
        )?;
        require(
            self.connections_max >= 1 && self.request_timeout_ms >= 1,
            "limits.connections_max",
            "connections_max and request_timeout_ms must be at least 1",
        )?;
        require(
            self.client_bytes_max >= (4 * self.value_bytes_max).max(16 * MIB),
            "limits.client_bytes_max",
            "must be at least 16 MiB, and four times limits.value_bytes_max",
        )
    }
}

/// `[log]`: structured logs on standard error.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    /// `error`, `warn`, `info`, `debug`, `trace`, or a filter such as `info,raft=debug`.
    pub level: String,
    /// Format of the lines.
    pub format: LogFormat,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for Log {
    fn default() -> Self {
        Self { level: "info".to_owned(), format: LogFormat::Text }
    }
}
