//! One RocksDB without replication or a network: the baseline of `tools/compare`.
//!
//! Writes are synced, and large values are in blob files. The database has the cache and the write buffer of
//! a node with default settings, and bypasses the page cache, so both have the same memory for values.
//!
//! ```text
//! cargo run --release --example rocksdb_baseline -- DIRECTORY
//! ```
//!
//! Each line of standard input is a load: `load|write|read|mixed KEYS VALUE_BYTES THREADS SECONDS`. `load`
//! writes each key once; the others choose keys uniformly. A thread has one request in flight. The answer is
//! one line of JSON. The database stays open between loads, as that of a server does.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use engine::config::Storage;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use rocksdb::{BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteOptions};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Values are slices of random bytes, and begin within this many of them.
const POOL_BYTES: usize = 2 << 20;
const MEMTABLES: u8 = 4;

fn main() -> anyhow::Result<()> {
    let argument = std::env::args().nth(1).context("usage: rocksdb_baseline DIRECTORY")?;
    let database = DB::open(&options()?, &argument).with_context(|| format!("cannot open {argument}"))?;
    let mut random = Xoshiro256PlusPlus::seed_from_u64(u64::from(std::process::id()));
    for line in std::io::stdin().lines() {
        let line = line?;
        let load = Load::parse(&line, &mut random).with_context(|| format!("invalid load {line:?}"))?;
        println!("{}", load.measure(&database, &mut random)?);
    }
    Ok(())
}

fn options() -> anyhow::Result<Options> {
    let node = Storage::default();
    let cache = Cache::new_lru_cache(usize::try_from(node.cache_bytes)?);
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(&cache);
    tables.set_bloom_filter(10.0, false);
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_block_based_table_factory(&tables);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(usize::try_from(node.write_buffer_bytes)? / usize::from(MEMTABLES));
    options.set_max_write_buffer_number(MEMTABLES.into());
    options.set_max_background_jobs(node.background_threads.try_into()?);
    options.set_enable_blob_files(true);
    options.set_min_blob_size(1024);
    options.set_enable_blob_gc(true);
    options.set_blob_compaction_readahead_size(1 << 20);
    options.set_blob_cache(&cache);
    options.set_use_direct_reads(true);
    options.set_use_direct_io_for_flush_and_compaction(true);
    // There are far more threads than CPUs. So a waiting writer must not spin, and the leader of a group
    // inserts all of its values instead of waking each writer for that.
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_allow_concurrent_memtable_write(false);
    Ok(options)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Load,
    Write,
    Read,
    Mixed,
}

struct Load {
    operation: Operation,
    keys: u64,
    value_bytes: usize,
    threads: usize,
    length: Duration,
    pool: Vec<u8>,
    /// The next key of [`Operation::Load`].
    next_key: AtomicU64,
}

impl Load {
    fn parse(line: &str, random: &mut impl Rng) -> anyhow::Result<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [operation, keys, value_bytes, threads, seconds] = words[..] else {
            bail!("expected load|write|read|mixed KEYS VALUE_BYTES THREADS SECONDS");
        };
        let operation = match operation {
            "load" => Operation::Load,
            "write" => Operation::Write,
            "read" => Operation::Read,
            "mixed" => Operation::Mixed,
            _ => bail!("the operation must be load, write, read or mixed"),
        };
        let (keys, value_bytes, threads) = (keys.parse()?, value_bytes.parse()?, threads.parse()?);
        ensure!(keys > 0 && threads > 0, "there must be a key and a thread");
        ensure!(value_bytes <= POOL_BYTES, "a value has at most {POOL_BYTES} bytes");
        let length = Duration::try_from_secs_f64(seconds.parse()?)?;
        let mut pool = vec![0; POOL_BYTES + value_bytes];
        random.fill_bytes(&mut pool);
        Ok(Self { operation, keys, value_bytes, threads, length, pool, next_key: AtomicU64::new(0) })
    }

    fn measure(&self, database: &DB, random: &mut impl Rng) -> anyhow::Result<serde_json::Value> {
        let begun = Instant::now();
        let mut latencies = std::thread::scope(|scope| {
            let start = |seed| scope.spawn(move || self.request_until_end(database, begun, seed));
            let threads: Vec<_> = (0..self.threads).map(|_| start(random.next_u64())).collect();
            let ended = threads.into_iter().map(|thread| thread.join().expect("the thread does not panic"));
            ended.collect::<anyhow::Result<Vec<_>>>()
        })?
        .concat();
        let seconds = begun.elapsed().as_secs_f64();
        let requests = latencies.len();
        ensure!(
            self.operation != Operation::Load || requests as u64 == self.keys,
            "only {requests} keys were written in {seconds:.0} s"
        );
        latencies.sort_unstable();
        let percentile = |percent: usize| latencies.get(requests * percent / 100).copied().unwrap_or(0);
        Ok(serde_json::json!({
            "requests": requests,
            "qps": requests as f64 / seconds,
            "p50_us": percentile(50),
            "p99_us": percentile(99),
        }))
    }

    /// Runs one thread. Returns the latencies of its requests in microseconds.
    fn request_until_end(&self, database: &DB, begun: Instant, seed: u64) -> anyhow::Result<Vec<u32>> {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let mut latencies = Vec::new();
        let mut sent = Instant::now();
        while sent - begun < self.length {
            let (number, is_read) = match self.operation {
                Operation::Load => (self.next_key.fetch_add(1, Ordering::Relaxed), false),
                Operation::Mixed => (random.next_u64() % self.keys, random.next_u32() < u32::MAX / 2),
                other => (random.next_u64() % self.keys, other == Operation::Read),
            };
            if number >= self.keys {
                break;
            }
            let key = format!("key:{number:012}");
            if is_read {
                let value = database.get_pinned(&key)?.with_context(|| format!("{key} is missing"))?;
                ensure!(value.len() == self.value_bytes, "{key} has {} bytes", value.len());
            } else {
                let offset = usize::try_from(random.next_u32())? % POOL_BYTES;
                database.put_opt(&key, &self.pool[offset..][..self.value_bytes], &synced)?;
            }
            let answered = Instant::now();
            latencies.push(u32::try_from((answered - sent).as_micros()).unwrap_or(u32::MAX));
            sent = answered;
        }
        Ok(latencies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_writes_the_keys_that_reads_need() -> anyhow::Result<()> {
        // The directory for temporary files may be in memory, where direct I/O fails.
        let folder = tempfile::tempdir_in(std::env::current_exe()?.parent().context("no parent")?)?;
        let database = DB::open(&options()?, folder.path())?;
        let mut random = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut run = |line: &str| Load::parse(line, &mut random)?.measure(&database, &mut random);
        assert!(run("read 100 4096 4 60").is_err_and(|error| error.to_string().ends_with("is missing")));
        assert!(run("load 100 4096 4 0").is_err_and(|error| error.to_string().starts_with("only 0 keys")));
        assert_eq!(run("load 100 4096 8 600")?["requests"], 100);
        database.flush()?;
        for operation in ["read", "mixed", "write"] {
            run(&format!("{operation} 100 4096 4 0.1"))?;
        }
        assert_eq!(database.iterator(rocksdb::IteratorMode::Start).count(), 100);
        assert_ne!(database.property_int_value("rocksdb.num-blob-files")?.unwrap_or(0), 0);
        for line in ["", "scan 1 1 1 1", "read 0 1 1 1", "read 1 1 0 1", "read 1 1 1 -1"] {
            assert!(run(line).is_err(), "{line:?}");
        }
        Ok(())
    }
}
