//! The memory that a configuration lets a node use, compared with the memory that the node can get.

use std::fs;

use super::{Finding, Limits, MIB};
use crate::config::{Config, EngineKind};
use crate::host::command_memory::{FREE_BYTES, POOL_PART, STEP_BYTES, STEPS_MAX, large_script_bytes};
use crate::host::{APPLY_THREADS, IO_MEMORY_BYTES, SCRIPTS_RUNNING_MAX, descriptors, ring};
use crate::width::{u64_of, usize_of};

/// Code, libraries, stacks, the queue of log lines, the scrubber's list of 12 MiB, and the buffers of flushes and compactions.
const PROCESS_BYTES: u64 = 96 * MIB;
/// Buffers and pointers of two passes of the collector of value files. Keys that are over 16 times as long as their
/// values can make it hold up to a segment.
const COLLECTOR_BYTES: u64 = 32 * MIB;
/// The state of a connection, and the part of its buffers that is too small to be counted.
const CONNECTION_BYTES: u64 = 16 << 10;
/// The allocator rounds sizes up, and keeps freed pages for some seconds: all other memory divided by this.
const ALLOCATOR_PART: u64 = 8;

/// The texts and the compiled scripts that a script thread usually keeps, and its stack.
const SCRIPT_THREAD_BYTES: u64 = 16 * MIB;
/// The thread that tries short scripts beside long ones: their values and writes, and what it usually keeps.
const TRIAL_THREAD_BYTES: u64 = 12 * MIB;
/// The published messages that a core keeps.
const MESSAGES_BYTES: u64 = 16 * MIB;
/// The prepared parts of transactions of one shard at their limit, in two copies. They count once for each core: parts
/// end within milliseconds unless a shard is down, and a node with small queues prepares fewer.
const PARTS_BYTES: u64 = 32 * MIB;
/// So many dumps or backups may each keep a full write buffer from being freed: see `core/requests/views.rs`.
const LARGE_VIEWS_MAX: u64 = 2;

impl Config {
    /// Returns the limit on the memory of one Redis command or transaction. Its reply may take a quarter of that, which
    /// must hold two values.
    pub fn command_memory_bytes(&self) -> usize {
        let least = usize_of(8 * self.limits.value_bytes_max.max(8 * MIB)).div_ceil(STEP_BYTES);
        (usize_of(self.limits.client_bytes_max) / STEP_BYTES).max(least).min(STEPS_MAX) * STEP_BYTES
    }

    /// Returns the limit on the memory for the keys that Redis clients cache.
    pub fn tracking_bytes_max(&self) -> u64 {
        self.limits.client_bytes_max / 16
    }

    /// Returns the limit on the memory of one running script. It shrinks with the queues of a small node.
    pub fn script_bytes_max(&self) -> u64 {
        self.limits.inflight_bytes_max.saturating_mul(2).clamp(32 * MIB, 256 * MIB)
    }
}

/// Limits on the memory of a node, in bytes.
struct Needs {
    /// Caches and the write buffer. They fill up in normal use.
    caches: u64,
    /// Requests, answers, messages, commands and scripts. They fill up only under overload, or if a client or node is slow.
    queues: u64,
    /// The recent writes that dumps and backups hold while they read.
    views: u64,
    /// The rest of the process.
    process: u64,
}

impl Needs {
    fn of(config: &Config) -> Needs {
        Needs::with_peers(config, listed_peers(config))
    }

    fn with_peers(config: &Config, peers: u64) -> Needs {
        let (cores, storage, limits) = (u64::from(config.cores()), &config.storage, &config.limits);
        let (stored, views, working) = match storage.engine {
            // The cache includes indexes, filters and the records that rebuilds have fetched. Large values may use the free
            // part of the write buffer. Writes wait only when the flushes of two databases are overdue, and each flush
            // copies its values once more.
            EngineKind::Rocksdb => {
                let (buffer, threads) = (storage.write_buffer_bytes, u64_of(config.store_threads()));
                let flushing = buffer.min((buffer / 8).max(64 * MIB)).saturating_mul(2 + threads);
                let reading = cores * u64_of(ring::CORE_MEMORY_BYTES);
                let working = flushing + reading + threads * COLLECTOR_BYTES;
                (storage.cache_bytes.saturating_add(buffer), buffer.saturating_mul(LARGE_VIEWS_MAX), working)
            }
            EngineKind::Memory => (0, 0, 0),
        };
        let caches = stored.saturating_add(cores.saturating_mul(config.wal.cache_bytes));
        // A core exchanges entries with one core of each other node. Reads, writes and waiting clients have the same
        // limit each, and the changes for watchers half of it.
        let peers = peers.saturating_mul(limits.peer_bytes_max);
        let of_a_core = peers.saturating_add(limits.inflight_bytes_max.saturating_mul(7) / 2);
        let scripts = u64_of(SCRIPTS_RUNNING_MAX) * (config.script_bytes_max() + SCRIPT_THREAD_BYTES);
        let of_a_core = of_a_core.saturating_add(scripts + TRIAL_THREAD_BYTES + MESSAGES_BYTES);
        // The requests that wait for locks count with their clients. So do the few parts of a node with the least queues.
        let parts = limits.inflight_bytes_max.saturating_sub(2 * limits.value_bytes_max.min(8 * MIB));
        let of_a_core = of_a_core.saturating_add(parts.min(PARTS_BYTES));
        let queues = cores.saturating_mul(of_a_core).saturating_add(client_bytes(config));
        // Commands count the overhead of their allocations themselves.
        let allocator = caches.saturating_add(queues) / ALLOCATOR_PART;
        let fixed = PROCESS_BYTES + cores * u64_of(IO_MEMORY_BYTES) + working;
        Needs {
            caches,
            queues: queues.saturating_add(command_bytes(config) + script_writes_bytes(config)),
            views,
            process: fixed.saturating_add(allocator),
        }
    }

    fn total(&self) -> u64 {
        self.caches.saturating_add(self.queues).saturating_add(self.views).saturating_add(self.process)
    }
}

/// Returns the memory that the clients of a node may use in total.
fn client_bytes(config: &Config) -> u64 {
    let connections = u64_of(config.limits.connections_max).saturating_mul(CONNECTION_BYTES);
    // The allocator rounds sizes up by as much as a quarter. With `ALLOCATOR_PART`, this fifth makes over a third.
    let counted = config.limits.client_bytes_max;
    let counted = counted.saturating_add(counted / 5).saturating_add(config.tracking_bytes_max());
    counted.saturating_add(connections).saturating_add(in_transit_bytes(config))
}

/// Returns the memory of ordinary answers that have not reached their connection, where they are counted. Each exists in up
/// to two copies, and that of a program may contain two values.
fn in_transit_bytes(config: &Config) -> u64 {
    u64::from(config.cores()) * (4 * config.limits.value_bytes_max + 8 * MIB)
}

/// Returns the memory of the Redis commands that are running: see `command_memory`.
fn command_bytes(config: &Config) -> u64 {
    let limit = u64_of(config.command_memory_bytes());
    // Each replica may have an apply thread with a long command.
    let (cores, nodes) = (usize_of(config.cores()), config.cluster.nodes.len());
    let appliers =
        descriptors::shards_of(config, usize_of(config.cluster.shards), nodes).max(cores * APPLY_THREADS);
    let threads = appliers + cores * (SCRIPTS_RUNNING_MAX + usize_of(config.storage.reader_threads).max(2));
    // While one command is large, the changes of the previous one, or three copies of its reply, may be on their way.
    let results = (limit / 4 * 3).saturating_sub(in_transit_bytes(config));
    // These threads read ahead, and so do those for trials.
    let ahead = (threads + cores) * (ring::AHEAD_BUFFER_BYTES + ring::AHEAD_RESULT_BYTES);
    limit + limit / u64_of(POOL_PART) + results + u64_of(threads * FREE_BYTES + ahead)
}

/// Returns the memory of the writes and replies of scripts: one entry for each thread, one large script for each core
/// (`scripting/permit.rs`), and the one that the node executes (`machine/staged.rs`).
fn script_writes_bytes(config: &Config) -> u64 {
    let (cores, entries) =
        (u64::from(config.cores()), u64_of(SCRIPTS_RUNNING_MAX) * config.limits.value_bytes_max);
    cores * entries + (cores + 1) * u64_of(large_script_bytes(usize_of(config.script_bytes_max())))
}

fn listed_peers(config: &Config) -> u64 {
    u64_of(config.cluster.nodes.len().saturating_sub(1))
}

/// Returns the memory to plan for a node, without the data of the engine `memory`. It includes the queues of two to four
/// peers: a node may get peers that it does not list, and the queues of many are rarely full at once.
#[must_use]
pub fn needed_memory_bytes(config: &Config) -> u64 {
    Needs::with_peers(config, listed_peers(config).clamp(2, 4)).total()
}

/// Returns the memory that nodes can use on this host, or in the container or service of this process.
#[must_use]
pub fn usable_memory_bytes() -> Option<u64> {
    Some(usable(host_bytes()?, Limits::read().memory_bytes))
}

fn usable(host: u64, limit: Option<u64>) -> u64 {
    // The system needs a part of the host's memory.
    limit.filter(|limit| *limit < host).unwrap_or(host / 10 * 9)
}

fn host_bytes() -> Option<u64> {
    total_bytes(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// Compares the needs of a node with the memory of the host, or with the limit of its control group if that is lower.
pub(super) fn check(config: &Config, limit: Option<u64>) -> Finding {
    match host_bytes() {
        Some(host) => judge(config, host, limit),
        None => Finding::unknown("memory", "/proc/meminfo cannot be read"),
    }
}

fn judge(config: &Config, host: u64, limit: Option<u64>) -> Finding {
    let (needs, limit) = (Needs::of(config), limit.filter(|limit| *limit < host));
    let [total, caches, queues, views, process] =
        [needs.total(), needs.caches, needs.queues, needs.views, needs.process]
            .map(|bytes| bytes.div_ceil(MIB));
    let [cache, buffer, log] =
        [config.storage.cache_bytes, config.storage.write_buffer_bytes, config.wal.cache_bytes];
    let (stored, views) = match config.storage.engine {
        EngineKind::Rocksdb => (
            format!("storage.cache_bytes {}, storage.write_buffer_bytes {}, ", cache / MIB, buffer / MIB),
            format!("{views} for dumps and backups, "),
        ),
        EngineKind::Memory => Default::default(),
    };
    let parts = format!("{stored}wal.cache_bytes {} per core", log / MIB);
    let found = format!(
        "{} MiB{}; the node may use {total} MiB{}: {caches} for caches ({parts}), {queues} for clients, queues and \
         scripts, {views}{process} for the process",
        limit.unwrap_or(host) / MIB,
        if limit.is_some() { " (the limit of the container or service)" } else { "" },
        if config.storage.engine == EngineKind::Memory { " besides its data" } else { "" },
    );
    let remedy = "give the node more memory, or lower storage.cache_bytes, storage.write_buffer_bytes, wal.cache_bytes, \
                  limits.client_bytes_max or limits.connections_max; the kernel ends a process that exceeds its memory";
    match limit {
        Some(limit) if needs.caches > limit => Finding::fault("memory", found, remedy),
        _ if needs.total() > usable(host, limit) => Finding::advice("memory", found, remedy),
        _ => Finding::good("memory", found),
    }
}

fn total_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::super::Verdict::{Advice, Fault, Good};
    use super::*;

    #[test]
    fn the_lower_of_host_and_container_counts() {
        let config =
            Config::parse(include_str!("../../../../../ringkv.toml"), "ringkv.toml".as_ref()).unwrap();
        let (total, large) = (Needs::of(&config).total(), 1 << 40);
        assert_eq!(judge(&config, large, None).verdict, Good);
        assert_eq!(judge(&config, large, Some(total)).verdict, Good);
        assert_eq!(judge(&config, large, Some(total - 1)).verdict, Advice);
        assert_eq!(judge(&config, large, Some(256 * MIB)).verdict, Fault);
        assert_eq!(judge(&config, total, Some(large)).verdict, Advice);
        let found = judge(&config, large, None).found;
        let parts = "storage.cache_bytes 640, storage.write_buffer_bytes 512, wal.cache_bytes 128 per core";
        assert!(found.contains(&format!("1280 for caches ({parts})")), "{found}");
        assert!(found.contains("1024 for dumps and backups"), "{found}");
        assert_eq!(total_bytes("MemTotal:       16 kB\nMemFree: 1 kB"), Some(16 * 1024));
    }

    #[test]
    fn memory_of_commands_follows_that_of_clients() {
        let mut config =
            Config::parse(include_str!("../../../../../ringkv.toml"), "ringkv.toml".as_ref()).unwrap();
        assert_eq!(config.command_memory_bytes(), crate::host::command_memory::DEFAULT_BYTES);
        for (client, value, expected) in
            [(32, 8, 64), (32, 1, 64), (300, 8, 288), (256, 64, 512), (9000, 8, 992)]
        {
            (config.limits.client_bytes_max, config.limits.value_bytes_max) = (client * MIB, value * MIB);
            assert_eq!(u64_of(config.command_memory_bytes()), expected * MIB);
            assert!(command_bytes(&config) > expected * MIB);
        }
    }

    #[test]
    fn manual_has_the_totals_of_the_shipped_configuration() {
        let mut config =
            Config::parse(include_str!("../../../../../ringkv.toml"), "ringkv.toml".as_ref()).unwrap();
        let manual = include_str!("../../../../../docs/sizing.md").replace(',', "");
        for cores in [1, 2, 4, 8] {
            config.node.cores = cores;
            let needs = Needs::with_peers(&config, 2);
            let row = format!("| {cores} | {} | {} |", needs.caches / MIB, needs.total().div_ceil(MIB));
            assert!(manual.contains(&row), "{row}");
            assert!(
                cores > 1 || needs.total() <= 6400 * MIB,
                "the limit in tools/packaging/chart/values.yaml"
            );
        }
    }
}
