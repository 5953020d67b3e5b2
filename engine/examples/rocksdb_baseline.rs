//! One RocksDB without replication or a network: the baseline of `tools/compare`.
//!
//! Writes are synced, and large values are in blob files. The database bypasses the page cache. Unless
//! they are given, its cache and its write buffer are those of a node with default settings.
//!
//! ```text
//! cargo run --release --example rocksdb_baseline -- DIRECTORY [CACHE_BYTES WRITE_BUFFER_BYTES]
//! ```
//!
//! Each line of standard input is a load: `OPERATION KEYS VALUE_BYTES THREADS SECONDS`. `load` writes each
//! key once; `write`, `read` and `mixed` choose keys uniformly; `ycsb-a`, `ycsb-b` and `ycsb-c` choose them
//! as `ringkv-bench` does. A thread has one request in flight. The answer is one line of JSON. The database
//! stays open between loads, as that of a server does.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use engine_node::config::Storage;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use rocksdb::{BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteOptions};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Values are slices of random bytes, and begin within this many of them.
const POOL_BYTES: usize = 2 << 20;
const MEMTABLES: u8 = 4;
/// A latency is counted by its bits as an `f32` without so many at the end, which leaves a precision of 3 %.
/// A list of all latencies would take the memory of the cache.
const DROPPED_BITS: u32 = 18;
const BUCKETS: usize = 1 << (31 - DROPPED_BITS);

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (directory, node) = match arguments.as_slice() {
        [directory] => (directory, Storage::default()),
        [directory, cache, buffer] => {
            let (cache_bytes, write_buffer_bytes) = (cache.parse()?, buffer.parse()?);
            (directory, Storage { cache_bytes, write_buffer_bytes, ..Storage::default() })
        }
        _ => bail!("usage: rocksdb_baseline DIRECTORY [CACHE_BYTES WRITE_BUFFER_BYTES]"),
    };
    let database =
        DB::open(&options(&node)?, directory).with_context(|| format!("cannot open {directory}"))?;
    let mut random = Xoshiro256PlusPlus::seed_from_u64(u64::from(std::process::id()));
    for line in std::io::stdin().lines() {
        let line = line?;
        let load = Load::parse(&line, &mut random).with_context(|| format!("invalid load {line:?}"))?;
        println!("{}", load.measure(&database, &mut random)?);
    }
    Ok(())
}

fn options(node: &Storage) -> anyhow::Result<Options> {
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
    Uniform { read_percent: u64 },
    Ycsb { read_percent: u64 },
}

/// Maps a uniform draw from `[0, 1)` to a key, as `bench/src/ycsb.rs` does and explains.
fn scrambled(unit: f64, keys: u64) -> u64 {
    const RANKS: f64 = 10_000_000_001.0;
    const ZETA: f64 = 26.469_028_201_783_02;
    static ETA: LazyLock<f64> =
        LazyLock::new(|| (1.0 - (2.0 / RANKS).powf(0.01)) / (1.0 - (1.0 + 0.5_f64.powf(0.99)) / ZETA));
    let rank = if unit * ZETA < 1.0 + 0.5_f64.powf(0.99) {
        u64::from(unit * ZETA >= 1.0)
    } else {
        (RANKS * (*ETA * (unit - 1.0) + 1.0).powi(100)) as u64
    };
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    rank.to_le_bytes().into_iter().fold(0xcbf2_9ce4_8422_2325_u64, step).cast_signed().unsigned_abs() % keys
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
            bail!("expected OPERATION KEYS VALUE_BYTES THREADS SECONDS");
        };
        let operation = match operation {
            "load" => Operation::Load,
            "write" => Operation::Uniform { read_percent: 0 },
            "read" => Operation::Uniform { read_percent: 100 },
            "mixed" => Operation::Uniform { read_percent: 50 },
            "ycsb-a" => Operation::Ycsb { read_percent: 50 },
            "ycsb-b" => Operation::Ycsb { read_percent: 95 },
            "ycsb-c" => Operation::Ycsb { read_percent: 100 },
            _ => bail!("the operation must be load, write, read, mixed, ycsb-a, ycsb-b or ycsb-c"),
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
        let by_thread = std::thread::scope(|scope| {
            let start = |seed| scope.spawn(move || self.request_until_end(database, begun, seed));
            let threads: Vec<_> = (0..self.threads).map(|_| start(random.next_u64())).collect();
            let ended = threads.into_iter().map(|thread| thread.join().expect("the thread does not panic"));
            ended.collect::<anyhow::Result<Vec<_>>>()
        })?;
        let seconds = begun.elapsed().as_secs_f64();
        let counts: Vec<u64> =
            (0..BUCKETS).map(|bucket| by_thread.iter().map(|it| it[bucket]).sum::<u64>()).collect();
        let requests: u64 = counts.iter().sum();
        ensure!(
            self.operation != Operation::Load || requests == self.keys,
            "only {requests} keys were written in {seconds:.0} s"
        );
        Ok(serde_json::json!({
            "requests": requests,
            "qps": requests as f64 / seconds,
            "p50_us": percentile(&counts, 50),
            "p99_us": percentile(&counts, 99),
        }))
    }

    /// Runs one thread. Returns the number of its requests for each bucket of latencies.
    fn request_until_end(&self, database: &DB, begun: Instant, seed: u64) -> anyhow::Result<Vec<u64>> {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let mut counts = vec![0; BUCKETS];
        let mut sent = Instant::now();
        while sent - begun < self.length {
            let draw = random.next_u64();
            let (number, read_percent) = match self.operation {
                Operation::Load => (self.next_key.fetch_add(1, Ordering::Relaxed), 0),
                Operation::Uniform { read_percent } => (draw % self.keys, read_percent),
                Operation::Ycsb { read_percent } => {
                    (scrambled((draw >> 11) as f64 / (1_u64 << 53) as f64, self.keys), read_percent)
                }
            };
            if number >= self.keys {
                break;
            }
            let key = format!("key:{number:012}");
            if random.next_u64() % 100 < read_percent {
                let value = database.get_pinned(&key)?.with_context(|| format!("{key} is missing"))?;
                ensure!(value.len() == self.value_bytes, "{key} has {} bytes", value.len());
            } else {
                let offset = usize::try_from(random.next_u32())? % POOL_BYTES;
                database.put_opt(&key, &self.pool[offset..][..self.value_bytes], &synced)?;
            }
            let answered = Instant::now();
            counts[bucket_of(answered - sent)] += 1;
            sent = answered;
        }
        Ok(counts)
    }
}

fn bucket_of(latency: Duration) -> usize {
    ((latency.as_secs_f32() * 1e6).to_bits() >> DROPPED_BITS) as usize
}

/// Returns a latency in microseconds; 0 without requests.
fn percentile(counts: &[u64], percent: u64) -> f32 {
    let mut faster = counts.iter().sum::<u64>() * percent / 100;
    for (bucket, &count) in (0_u32..).zip(counts) {
        if faster < count {
            return f32::from_bits(bucket << DROPPED_BITS);
        }
        faster -= count;
    }
    0.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ycsb_keys_are_those_of_the_other_generators() {
        assert_eq!(
            [0.0, 0.05, 0.1, 0.5, 0.7].map(|unit| scrambled(unit, 1_000_000)),
            [377_211, 966_620, 995_587, 280_260, 418_938]
        );
    }

    #[test]
    fn percentiles_are_close_to_the_latencies() {
        let mut counts = vec![0; BUCKETS];
        (1..=100).for_each(|ms| counts[bucket_of(Duration::from_millis(ms))] += 1);
        assert!((49_000.0..=51_000.0).contains(&percentile(&counts, 50)));
        assert!((97_000.0..=100_000.0).contains(&percentile(&counts, 99)));
    }

    #[test]
    fn load_writes_the_keys_that_reads_need() -> anyhow::Result<()> {
        // The directory for temporary files may be in memory, where direct I/O fails.
        let folder = tempfile::tempdir_in(std::env::current_exe()?.parent().context("no parent")?)?;
        let database = DB::open(&options(&Storage::default())?, folder.path())?;
        let mut random = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut run = |line: &str| Load::parse(line, &mut random)?.measure(&database, &mut random);
        assert!(run("read 100 4096 4 60").is_err_and(|error| error.to_string().ends_with("is missing")));
        assert!(run("load 100 4096 4 0").is_err_and(|error| error.to_string().starts_with("only 0 keys")));
        assert_eq!(run("load 100 4096 8 600")?["requests"], 100);
        database.flush()?;
        for operation in ["read", "mixed", "write", "ycsb-a", "ycsb-b", "ycsb-c"] {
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
