//! Divides the open files that the host allows between the engine and client connections.
//!
//! The engine comes first: a node that cannot open a table or a log segment fails, but a rejected client can
//! try another node. `ringkv doctor` uses the same computation as the start of a node.

use std::fmt;

use super::{PASSES_PER_STORE_THREAD, SCRIPT_THREADS_MAX};
use crate::config::{Config, EngineKind};
use crate::width::{u64_of, usize_of};

/// Libraries, listeners, the identity file, and HTTP probes before the node serves.
const PROCESS: u64 = 64;
/// Rings, event descriptors and directories of an executor and its threads.
const PER_CORE: u64 = 24;
/// For a core's reads of value files: the executor's ring and event descriptor, a ring for each of the threads `store`,
/// `keep` and `digest`, and files that the cache has evicted during a read.
const VALUE_READS_PER_CORE: u64 = 5 + 16;
/// For a core and another node: connections to the core with the same shards and between the first cores and all others, and
/// a second one while it reconnects.
const LINKS_PER_CORE: u64 = 3 + 1;
/// The clients with which a core forwards requests. Each has one connection to each node.
const FORWARDING_CLIENTS: usize = 4;
/// A snapshot transfer: socket, manifest, directory and data file, and the same again while the next one is
/// prepared.
const PER_SNAPSHOT: u64 = 8;
/// The value files and the ring of a snapshot that is being sent.
const VALUE_READS_PER_SNAPSHOT: u64 = 33;
/// Files that a database has open besides its tables.
const PER_DATABASE: u64 = 10;
/// Files that one compaction reads and writes.
const PER_BACKGROUND_JOB: u64 = 16;
/// Minimum number of open tables that RocksDB accepts.
const TABLES_MIN: u64 = 20;
/// With this many open tables, a database needs no limit: it holds about a hundred GiB.
const TABLES_ENOUGH: u64 = 2048;
/// With this many open tables, a database of any size works well: the tables that are read often stay open, and
/// opening another one takes much less than a millisecond.
const TABLES_GOOD: u64 = 256;
/// Value files that a node keeps open: at least, if clients compete for them, and at most. Each has the size of a
/// segment, so these are 1 GiB, 32 GiB and 64 TiB by default. A read of another one needs a reader thread.
const VALUE_FILES_MIN: u64 = 16;
const VALUE_FILES_GOOD: u64 = 512;
const VALUE_FILES_ENOUGH: u64 = 1 << 20;
/// Value files get this part of the descriptors before tables and clients get theirs.
const VALUE_FILES_PART: u64 = 8;
/// Minimum number of client connections for a useful node.
const CONNECTIONS_MIN: u64 = 16;
/// Connections above the limit that may be open while they are rejected.
const REFUSED_MAX: u64 = 256;

/// Division of the open files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// Limit on open files of the process.
    pub limit: u64,
    /// Files for the engine and the connections to other nodes.
    pub engine: u64,
    /// Client connections allowed.
    pub connections: usize,
    /// Client connections wanted by the configuration.
    pub connections_wanted: usize,
    /// Client connections possible regardless of the configuration, which may ask for more while the node
    /// runs.
    pub connections_affordable: usize,
    /// Connections above the limit that may be open while they are rejected.
    pub refused: usize,
    /// Limit on the open tables of each database; `None` for no limit.
    pub tables: Option<u32>,
    /// True if the limit is too low even for the minimum.
    pub is_short: bool,
}

/// A [`Share`], and the part of the engine's files that is for value files.
#[derive(Clone, Copy, Debug)]
pub struct Division {
    pub share: Share,
    /// Limit on the open value files of the node; 0 for an engine that has none.
    pub value_files: usize,
}

impl Division {
    /// Divides `limit` open files for a node that holds `shards` replicas in a cluster of `nodes` nodes.
    pub fn new(config: &Config, shards: usize, nodes: usize, limit: u64) -> Division {
        // The snapshot that is being verified is one more database.
        let (shards, nodes) = (u64_of(shards).max(1) + 1, u64_of(nodes));
        let cores = u64::from(config.cores());
        let wal = &config.wal;
        // A log keeps its spares and 16 more segments open. It opens older ones for each read.
        let segments = 4 * wal.retain_bytes.div_ceil(wal.segment_bytes) + u64_of(wal.pool_max) + 4;
        let fixed = PROCESS
            + cores * (PER_CORE + segments)
            + cores * nodes.saturating_sub(1) * LINKS_PER_CORE
            + 2 * u64_of(forwarding_connections(config.cores(), usize_of(nodes)))
            + u64::from(config.snapshot.concurrent_max) * 2 * PER_SNAPSHOT;
        let of_rocksdb = |files: u64| if config.storage.engine == EngineKind::Rocksdb { files } else { 0 };
        let threads = u64::from(config.storage.background_threads);
        // Each flush and each pass of the collector has a ring.
        let store_rings = config.store_threads() * (1 + PASSES_PER_STORE_THREAD);
        // So has each reader thread, each script thread, and the thread for trials.
        let thread_rings = u64::from(config.storage.reader_threads) + u64_of(SCRIPT_THREADS_MAX) + 1;
        // An apply thread works only while all before it have a job, so no more of them have a ring than there are replicas.
        let apply_rings = shards;
        let reads = cores * (VALUE_READS_PER_CORE + thread_rings)
            + apply_rings
            + u64::from(config.snapshot.concurrent_max) * VALUE_READS_PER_SNAPSHOT
            + u64_of(store_rings);
        let databases = shards * (PER_DATABASE + TABLES_MIN) + threads * PER_BACKGROUND_JOB + reads;
        let left = limit.saturating_sub(fixed + of_rocksdb(databases + VALUE_FILES_MIN));
        let wanted = u64_of(config.limits.connections_max);
        let spare = left.saturating_sub(wanted.saturating_add(REFUSED_MAX));
        // If there is not enough for all, each database gets TABLES_GOOD, but all together at most half. Extra
        // tables and value files get what the clients leave.
        let values_enough = of_rocksdb(VALUE_FILES_ENOUGH - VALUE_FILES_MIN);
        let values_good = (VALUE_FILES_GOOD - VALUE_FILES_MIN).min(left / VALUE_FILES_PART);
        let values_first = values_good.max(spare / VALUE_FILES_PART).min(values_enough);
        let tables_enough = of_rocksdb(shards * (TABLES_ENOUGH - TABLES_MIN));
        let tables_good = (shards * (TABLES_GOOD - TABLES_MIN)).min(left / 2);
        let for_tables = spare.saturating_sub(values_first).max(tables_good).min(tables_enough);
        // Half of the rest stays free, for a configuration that asks for more connections later.
        let for_values = (spare.saturating_sub(for_tables) / 2).max(values_first).min(values_enough);
        let for_clients = left - for_tables - for_values;
        let refused = (for_clients / 5).min(REFUSED_MAX);
        let connections = (for_clients - refused).min(wanted);
        let tables = TABLES_MIN + for_tables / shards;
        let share = Share {
            limit,
            engine: limit - connections - refused,
            connections: usize_of(connections.max(CONNECTIONS_MIN.min(wanted))),
            connections_wanted: config.limits.connections_max,
            connections_affordable: usize_of((for_clients - refused).max(CONNECTIONS_MIN)),
            refused: usize_of(refused),
            tables: (for_tables < tables_enough).then(|| u32::try_from(tables).expect("a few thousand")),
            is_short: connections < CONNECTIONS_MIN.min(wanted),
        };
        Division { share, value_files: usize_of(of_rocksdb(VALUE_FILES_MIN) + for_values) }
    }

    /// Like [`Division::new`], with the number of shards that the configuration gives the node.
    pub fn of_config(config: &Config, limit: u64) -> Division {
        let nodes = config.cluster.nodes.len();
        let shards = usize::try_from(config.cluster.shards).expect("validated: at most 4096");
        Division::new(config, shards_of(config, shards, nodes), nodes, limit)
    }
}

impl Share {
    /// Divides `limit` open files for a node that holds `shards` replicas in a cluster of `nodes` nodes.
    pub fn new(config: &Config, shards: usize, nodes: usize, limit: u64) -> Share {
        Division::new(config, shards, nodes, limit).share
    }

    /// Like [`Share::new`], with the number of shards that the configuration gives the node.
    pub fn of_config(config: &Config, limit: u64) -> Share {
        Division::of_config(config, limit).share
    }

    /// True if the node gets less than the configuration asks for.
    pub fn is_limited(&self) -> bool {
        self.connections < self.connections_wanted || self.tables.is_some()
    }
}

/// Returns the number of connections on which a node gets forwarded requests, if all nodes have as many cores. It makes as many.
pub fn forwarding_connections(cores: u32, nodes: usize) -> usize {
    usize_of(cores) * nodes * FORWARDING_CLIENTS
}

/// Returns the number of replicas that a node should be prepared for, in a cluster with `shards` user shards:
/// its share plus half, to cover the loss of another node.
pub fn shards_of(config: &Config, shards: usize, nodes: usize) -> usize {
    let all = shards + 1;
    let copies = match usize::try_from(config.cluster.replicas).unwrap_or(usize::MAX) {
        0 => nodes,
        copies => copies.min(nodes),
    };
    (all * copies * 3).div_ceil(2 * nodes.max(1)).min(all)
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Share { limit, engine, connections, connections_wanted, tables, .. } = self;
        write!(f, "{limit} allowed: {engine} for the storage engine, {connections} for client connections")?;
        if connections < connections_wanted {
            write!(f, " (limits.connections_max is {connections_wanted})")?;
        }
        if let Some(tables) = tables {
            write!(f, "; each shard keeps at most {tables} tables open")?;
        }
        Ok(())
    }
}

impl fmt::Display for Division {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.share)?;
        if self.share.tables.is_some() {
            write!(f, ", and the node {} value files", self.value_files)?;
        }
        Ok(())
    }
}

/// Returns the limit on open files of this process.
pub fn limit() -> u64 {
    rlimit::Resource::NOFILE.get().map_or(1024, |(soft, _)| soft)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn config() -> Config {
        Config::parse(include_str!("../../../../ringkv.toml"), Path::new("ringkv.toml")).expect("it ships")
    }

    #[test]
    fn a_high_limit_limits_nothing() {
        let Division { share, value_files } = Division::of_config(&config(), 1 << 20);
        assert!(!share.is_limited() && !share.is_short, "{share:?}");
        assert_eq!((share.connections, share.tables), (20_000, None));
        assert!(value_files > 400_000, "{value_files}");
        assert!(
            share.connections_affordable > 100_000,
            "the configuration may ask for more later: {share:?}"
        );
    }

    #[test]
    fn the_engine_comes_first() {
        let config = config();
        let mut before = 0;
        for limit in [0, 100, 1024, 4096, 20_000, 65_536, 1 << 20, u64::MAX] {
            let Division { share, value_files } = Division::of_config(&config, limit);
            assert!(share.connections >= before && share.connections <= 20_000, "{share:?}");
            before = share.connections;
            if !share.is_short {
                let clients = u64_of(share.connections + share.refused);
                assert!(share.engine + clients <= limit, "{share:?}");
                let tables = share.tables.map_or(TABLES_ENOUGH, u64::from);
                let stored = 18 * (tables + PER_DATABASE) + u64_of(value_files);
                assert!(share.engine >= stored + PROCESS && value_files >= 16, "{share:?}");
            }
        }
        let small = Share::of_config(&config, 1024);
        assert!(small.is_limited() && !small.is_short, "17 shards run with 1024 open files: {small:?}");
        assert!(small.to_string().contains("limits.connections_max is 20000"), "{small}");
        assert!(Share::of_config(&config, 256).is_short);
    }

    #[test]
    fn where_files_are_scarce_tables_leave_most_of_them_to_clients() {
        let Division { share, value_files } = Division::of_config(&config(), 20_000);
        assert!(share.connections > 14_000, "{share:?}");
        assert_eq!((share.tables, value_files), (Some(256), 512));
    }

    #[test]
    fn a_usual_limit_keeps_thousands_of_value_files_open() {
        let Division { share, value_files } = Division::of_config(&config(), 65_536);
        assert!(!share.is_limited() && value_files > 4096, "{share:?}");
    }

    #[test]
    fn a_store_thread_gets_rings_for_its_flush_and_both_passes() {
        let least_limit = |cores| {
            let mut config = config();
            config.node.cores = cores;
            (0..4096).find(|limit| !Share::new(&config, 1, 1, *limit).is_short).expect("enough files")
        };
        // The third core brings the second store thread.
        let [one, two, three] = [1, 2, 3].map(least_limit);
        assert_eq!((three - two) - (two - one), 3);
    }

    #[test]
    fn script_and_apply_threads_get_rings() {
        let least_limit = |engine, cores, shards| {
            let mut config = config();
            (config.storage.engine, config.node.cores) = (engine, cores);
            (0..4096).find(|limit| !Share::new(&config, shards, 1, *limit).is_short).expect("enough files")
        };
        let per_core = |engine| least_limit(engine, 2, 1) - least_limit(engine, 1, 1);
        // Only RocksDB reads through rings.
        let for_reads = per_core(EngineKind::Rocksdb) - per_core(EngineKind::Memory);
        let readers = u64::from(config().storage.reader_threads);
        assert_eq!(for_reads - VALUE_READS_PER_CORE - readers, 5, "four script threads, and one for trials");
        let per_replica = least_limit(EngineKind::Rocksdb, 1, 2) - least_limit(EngineKind::Rocksdb, 1, 1);
        assert_eq!(per_replica - PER_DATABASE - TABLES_MIN, 1, "each may have an apply thread");
    }

    #[test]
    fn a_node_of_many_holds_a_part_of_the_shards() {
        let mut config = config();
        config.cluster.replicas = 3;
        assert_eq!(shards_of(&config, 16, 3), 17);
        assert_eq!(shards_of(&config, 999, 30), 150);
    }
}
