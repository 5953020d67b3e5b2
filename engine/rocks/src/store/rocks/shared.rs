//! Shared by all databases of a node: caches, the memtable budget, background threads, and the reaper thread
//! that closes and deletes databases. Also defines the options of each database.

use std::ffi::c_int;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, Cache, ChecksumType,
    DBCompressionType, Env, LogLevel, Options, WriteBufferManager,
};

use super::block_cache::{BlockCache, Purpose};
use super::budget::Budget;
use super::caches::Caches;
use super::collector::{Collector, Occasion};
use super::config::{RocksConfig, ValueFileStats, ValuesConfig};
use super::levels::{Levels, MERGED_FLUSHES};
use super::live::Live;
use super::members::Members;
use super::rebuild::loan::Loan;
use super::retired::RetiredDatabase;
use super::scrubber::Scrubber;
use super::tidy::Tidier;
use super::value_cache::ValueCache;
use super::value_files::OpenFiles;
use crate::host::background;
use crate::host::space::Space;
use crate::store::{OpenError, StoreError, open_io};
use crate::width::u64_of;

/// Number of memtables of a database that may wait for their flush before RocksDB blocks writes. Admission
/// control limits their bytes long before; see [`crate::store::StoreStats::memtable_bytes`].
const MEMTABLES_MAX: c_int = 64;
/// Allocation unit of memtables, and so the minimum size of a replica's unflushed data in the node's budget.
/// With RocksDB's default of up to 1 MiB, a node with a hundred shards would flush a memtable at nearly every
/// write.
const ARENA_BLOCK_BYTES: usize = 64 << 10;
/// After a full disk, RocksDB continues only when its `write_buffer_size` is free. A larger batch still lies in one memtable.
const WRITE_BUFFER_BYTES_MAX: usize = 16 << 20;
/// Limit on the concurrent flushes and compactions.
const BACKGROUND_JOBS_MAX: u16 = 64;
/// Number of unmerged files at which RocksDB slows down or blocks writes: never reached.
const LEVEL0_NEVER: c_int = 1 << 20;
/// Size and number of RocksDB's info logs per database.
const INFO_LOG_BYTES: usize = 4 << 20;
const INFO_LOGS_KEPT: usize = 2;
/// Pointers are shorter than this. They must stay next to their keys, where a scan of the keys finds them.
const BLOB_BYTES_MIN: u64 = 64;
const BLOB_FILE_BYTES: u64 = 256 << 20;
/// Size of each read when garbage collection reads a blob file.
const BLOB_READAHEAD_BYTES: u64 = 1 << 20;
/// With buffered writes, the kernel is asked to start writing after this many bytes, so that the sync at the
/// end of a file has little to do.
const BYTES_PER_SYNC: u64 = 1 << 20;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// Size from which a MANIFEST is replaced, if most of it is history. It grows with every flush, and snapshots copy it.
pub(super) const MANIFEST_BYTES: usize = 1 << 20;
/// The part of `max_open_files` that RocksDB keeps for other files than tables and blob files.
const OTHER_FILES: u32 = 10;

/// The shared state of all databases; cheap to clone.
#[derive(Clone)]
pub struct RocksShared {
    parts: Arc<Parts>,
}

struct Parts {
    config: RocksConfig,
    blocks: Arc<BlockCache>,
    value_cache: Arc<ValueCache>,
    open_files: Arc<OpenFiles>,
    memtables: WriteBufferManager,
    members: Members,
    budget: Budget,
    collector: Arc<Collector>,
    scrubber: Arc<Scrubber>,
    rebuilding: Mutex<()>,
    link_guard: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    tidier: Tidier,
    env: Env,
    finds_blocks: bool,
    reaper: Sender<RetiredDatabase>,
}

impl RocksShared {
    /// Creates caches and threads. A process normally has one instance; several work too.
    pub fn new(config: RocksConfig) -> Result<Self, OpenError> {
        Self::with_threads(config, ValuesConfig::default(), 1)
    }

    /// Like [`Self::new`], with options for the value files. Up to `threads` databases are flushed at the same time,
    /// and as many are collected.
    pub fn with_threads(
        config: RocksConfig,
        values: ValuesConfig,
        threads: usize,
    ) -> Result<Self, OpenError> {
        let failed = open_io(Path::new("(RocksDB)"));
        let (mut env, finds_blocks) = super::tables::env();
        start_threads(&mut env, &config, threads).map_err(failed)?;
        let (reaper, retired) = channel::<RetiredDatabase>();
        // The thread ends after the last engine was dropped, with the last sender.
        background::spawn("store-reaper".to_owned(), move || {
            retired.into_iter().for_each(RetiredDatabase::remove)
        })
        .map_err(failed)?;
        let members = Members::default();
        let caches = Caches::new(&config, Budget::young_bytes_max(&config));
        let (blocks, value_cache) = (Arc::clone(&caches.blocks), Arc::clone(&caches.values));
        let budget = Budget::start(&config, values.logged_bytes, threads, members.clone(), caches);
        let parts = Parts {
            blocks,
            value_cache,
            open_files: Arc::new(OpenFiles::new(values.open_files_max.max(1))),
            memtables: WriteBufferManager::new_write_buffer_manager(2 * config.memtables_bytes, false),
            budget: budget.map_err(failed)?,
            collector: Collector::start(values, threads, members.clone()).map_err(failed)?,
            scrubber: Scrubber::start(members.clone()).map_err(failed)?,
            members,
            rebuilding: Mutex::default(),
            link_guard: OnceLock::new(),
            tidier: Tidier::start().map_err(failed)?,
            config,
            env,
            finds_blocks,
            reaper,
        };
        Ok(Self { parts: Arc::new(parts) })
    }

    /// Returns the total size of the node's young values and memtables. Cheap.
    pub fn memtables_bytes(&self) -> usize {
        self.parts.budget.bytes() + self.parts.memtables.get_usage()
    }

    /// True if flushes do not keep up. Then a database must be flushed before more is applied to it. Cheap.
    pub fn is_over_budget(&self) -> bool {
        let config = &self.parts.config;
        self.memtables_bytes()
            > config.memtables_bytes + config.memtables_bytes.min(2 * config.memtable_bytes)
    }

    /// Returns statistics of the node's value files. Cheap.
    pub fn value_stats(&self) -> ValueFileStats {
        let stats = self.parts.scrubber.stats(self.parts.collector.stats());
        let block_cache_bytes = u64_of(self.parts.blocks.cache().get_usage());
        ValueFileStats { cache_bytes: self.parts.value_cache.used_bytes(), block_cache_bytes, ..stats }
    }

    /// Returns the rate to which the node's writes must slow down for the collector, if they must. Cheap.
    pub fn write_bytes_per_s(&self) -> Option<u64> {
        self.parts.collector.write_bytes_per_s()
    }

    /// Returns the greatest number of tables in the first level of a database, and of bytes that await its compactions. Cheap.
    pub fn compaction_backlog(&self) -> (u64, u64) {
        self.parts.budget.compaction_backlog()
    }

    /// Frees the garbage in the node's value files, as on a full disk. May block for long.
    pub fn collect_values(&self) -> Result<(), StoreError> {
        self.parts.collector.collect(Occasion::FullDisk)
    }

    /// Sets the time within which all data is verified; 0, the default, for never.
    pub fn set_scrub_interval_s(&self, seconds: u64) {
        self.parts.scrubber.interval_s.store(seconds, Ordering::Relaxed);
    }

    /// Makes the databases call `guard` before they link a log segment. If it returns false, they copy the values instead.
    /// Only the first call has an effect.
    pub fn guard_links(&self, guard: impl Fn() -> bool + Send + Sync + 'static) {
        self.parts.link_guard.get_or_init(|| Box::new(guard));
    }

    /// Lets the collector know when the disks of the node are nearly full. Only the first call has an effect.
    pub fn watch_space(&self, space: &Space) {
        self.parts.collector.space.get_or_init(|| space.clone());
    }

    /// True if lookups can run [without waiting](super::tables::without_waiting).
    pub(super) fn finds_blocks(&self) -> bool {
        self.parts.finds_blocks
    }

    pub(super) fn may_link(&self) -> bool {
        self.parts.link_guard.get().is_none_or(|guard| guard())
    }

    /// Registers an opened database with the background threads.
    pub(super) fn enter(&self, live: &Arc<Live>) {
        self.parts.members.enter(live);
        self.parts.tidier.enter(live);
    }

    /// Ends the flushes and the collection of a database.
    pub(super) fn leave(&self, live: &Arc<Live>) {
        self.parts.members.leave(live);
    }

    pub(super) fn config(&self) -> &RocksConfig {
        &self.parts.config
    }

    pub(super) fn collector(&self) -> &Collector {
        &self.parts.collector
    }

    /// Held while a rebuild reads a whole database, so that rebuilds occupy only one of the node's reader threads.
    pub(super) fn rebuilding(&self) -> &Mutex<()> {
        &self.parts.rebuilding
    }

    /// Returns an empty loan from the block cache.
    pub(super) fn loan(&self, purpose: Purpose) -> Loan {
        Loan::new(Arc::clone(&self.parts.blocks), purpose)
    }

    pub(super) fn scrubber(&self) -> &Scrubber {
        &self.parts.scrubber
    }

    pub(super) fn blocks(&self) -> &BlockCache {
        &self.parts.blocks
    }

    pub(super) fn value_cache(&self) -> &ValueCache {
        &self.parts.value_cache
    }

    pub(super) fn open_files(&self) -> Arc<OpenFiles> {
        Arc::clone(&self.parts.open_files)
    }

    pub(super) fn budget(&self) -> &Budget {
        &self.parts.budget
    }

    /// Sets the limit on the open files of one database.
    pub(super) fn limit_open_files(&self, options: &mut Options) {
        let Some(limit) = self.parts.config.open_tables_max else { return };
        // The cache of open files has 2^bits parts, and RocksDB rounds the size of each part up.
        let cached = limit.saturating_sub(OTHER_FILES).max(1);
        let bits = (cached / 32).max(1).ilog2().min(6);
        options.set_table_cache_num_shard_bits(bits.cast_signed());
        options.set_max_open_files((OTHER_FILES + (cached >> bits << bits)).cast_signed());
    }

    pub(super) fn reaper(&self) -> &Sender<RetiredDatabase> {
        &self.parts.reaper
    }

    /// Returns the options of one database.
    pub(super) fn options(&self) -> Result<Options, rocksdb::Error> {
        self.options_for(Levels::Large, 0)
    }

    pub(super) fn options_for(&self, levels: Levels, phase: u64) -> Result<Options, rocksdb::Error> {
        let parts = &self.parts;
        let config = &parts.config;
        // Otherwise closing a database would flush its memtables, which slows down dropping a replica, and
        // hides in tests what a crash would lose. The crate has no setter for this option. Parsing a string
        // creates new options, so it must come first.
        let sizes = levels.sizes().map(|(name, value)| format!(";{name}={value}")).concat();
        let merged = levels.merged_flushes(phase);
        let mut options = Options::default().get_options_from_string(format!(
            "avoid_flush_during_shutdown=true;{MERGED_FLUSHES}={merged}{sizes}"
        ))?;
        options.set_env(&parts.env);
        options.set_write_buffer_manager(&parts.memtables);
        options.set_max_background_jobs(c_int::from(
            config.background_jobs.min(BACKGROUND_JOBS_MAX).cast_signed(),
        ));
        set_write_path(&mut options, config);
        set_no_stalls(&mut options);
        set_blobs(&mut options, config, parts.value_cache.blobs());
        set_tables(&mut options, parts.blocks.cache(), levels);
        self.limit_open_files(&mut options);
        set_housekeeping(&mut options);
        Ok(options)
    }
}

/// Starts RocksDB's threads. Otherwise they would inherit the settings of the thread that opens the first
/// database, which is pinned to a core that serves clients. Flushes have normal priority, because they free
/// memory that writes need; compactions have lower priority.
fn start_threads(env: &mut Env, config: &RocksConfig, flushes_min: usize) -> std::io::Result<()> {
    let jobs = c_int::from(config.background_jobs.clamp(1, BACKGROUND_JOBS_MAX).cast_signed());
    let flushes = (jobs / 4).max(1);
    let flushes_min = c_int::try_from(flushes_min).expect("a few threads");
    let mut compacting = env.clone();
    let start = |nicer, start: &mut (dyn FnMut() + Send)| {
        std::thread::scope(|scope| {
            let body = move || {
                background::give_way(nicer);
                start();
            };
            std::thread::Builder::new().name("rocksdb".to_owned()).spawn_scoped(scope, body).map(drop)
        })
    };
    start(0, &mut || env.set_high_priority_background_threads(flushes.max(flushes_min)))?;
    start(background::COMPACTION_NICER, &mut || {
        compacting.set_low_priority_background_threads((jobs - flushes).max(1));
    })
}

/// There is one writer and no log, so all optimizations for concurrent writers are disabled.
fn set_write_path(options: &mut Options, config: &RocksConfig) {
    options.set_write_buffer_size(config.memtable_bytes.min(WRITE_BUFFER_BYTES_MAX));
    options.set_arena_block_size(ARENA_BLOCK_BYTES.min(config.memtable_bytes / 8));
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_enable_pipelined_write(false);
    options.set_use_direct_io_for_flush_and_compaction(config.direct_writes);
    options.set_bytes_per_sync(BYTES_PER_SYNC);
}

/// Admission control applies backpressure, so RocksDB must neither slow down nor block writes.
fn set_no_stalls(options: &mut Options) {
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    options.set_level_zero_slowdown_writes_trigger(LEVEL0_NEVER);
    options.set_level_zero_stop_writes_trigger(LEVEL0_NEVER);
    // Zero means no limit.
    options.set_soft_pending_compaction_bytes_limit(0);
    options.set_hard_pending_compaction_bytes_limit(0);
}

fn set_blobs(options: &mut Options, config: &RocksConfig, cache: &Cache) {
    options.set_enable_blob_files(true);
    options.set_min_blob_size(config.blob_min_bytes.max(BLOB_BYTES_MIN));
    options.set_blob_file_size(BLOB_FILE_BYTES);
    options.set_blob_compression_type(DBCompressionType::None);
    options.set_enable_blob_gc(true);
    // Otherwise garbage collection would read each value separately and bypass the page cache, with one disk
    // access per value.
    options.set_blob_compaction_readahead_size(BLOB_READAHEAD_BYTES);
    // No compaction moves values only because their file is old.
    options.set_blob_gc_age_cutoff(0.0);
    options.set_blob_gc_force_threshold(0.5);
    options.set_blob_cache(cache);
}

fn set_tables(options: &mut Options, cache: &Cache, levels: Levels) {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(cache);
    tables.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    tables.set_format_version(6);
    tables.set_checksum_type(ChecksumType::XXH3);
    // Indexes and filters grow with the number of keys, so they must count against the cache. They are divided into
    // blocks, which the cache prefers to data; a miss then reads one block, and not megabytes.
    tables.set_cache_index_and_filter_blocks(true);
    tables.set_cache_index_and_filter_blocks_with_high_priority(true);
    tables.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    tables.set_partition_filters(true);
    tables.set_pin_top_level_index_and_filter(true);
    // Tables of older versions are not divided. Their indexes and filters stay in the cache until they are rewritten.
    tables.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
    if levels != Levels::Large {
        tables.set_partition_pinning_tier(BlockBasedTablePinningTier::FlushAndSimilar);
    }
    options.set_block_based_table_factory(&tables);
    options.set_compression_type(DBCompressionType::Lz4);
    // The first two levels are rewritten so often that compression does not pay off.
    options.set_min_level_to_compress(2);
}

/// Readers never have to close a table or delete its file. Statistics, dumps and verbose logs are disabled.
fn set_housekeeping(options: &mut Options) {
    options.set_avoid_unnecessary_blocking_io(true);
    // All cores open several databases at once, and RocksDB aborts if it cannot start a thread.
    options.set_max_file_opening_threads(2);
    options.set_log_level(LogLevel::Warn);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options.set_keep_log_file_num(INFO_LOGS_KEPT);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_max_manifest_file_size(MANIFEST_BYTES);
}
