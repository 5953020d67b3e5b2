//! The real caches under a changing division.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::*;
use crate::store::rocks::block_cache::Purpose;
use crate::store::rocks::logging::Logging;
use crate::store::rocks::{RocksEngine, RocksShared};
use crate::store::values::Located;
use crate::store::values::cache::KeyCache;
use crate::store::{Applied, EngineValueFiles, Lookup, ReadTier, StorageEngine, Write, WriteSet};
use crate::width::usize_of;

const MIB: usize = 1 << 20;

/// Returns caches of 64 MiB and a write buffer of as much. Blocks lack less than a step, so they always count as full.
fn caches() -> Caches {
    let config =
        RocksConfig { block_cache_bytes: 2 * MIB, blob_cache_bytes: 62 * MIB, ..RocksConfig::default() };
    let mut caches = Caches::new(&config, 64 * MIB);
    caches.values.divide(0, 1);
    caches.resize(64 * MIB);
    caches
}

/// Returns the capacity that RocksDB knows.
fn capacity(blocks: &BlockCache) -> usize {
    let (folder, mut tables) = (tempfile::tempdir().unwrap(), rocksdb::BlockBasedOptions::default());
    tables.set_block_cache(blocks.cache());
    let mut options = rocksdb::Options::default();
    options.set_block_based_table_factory(&tables);
    options.create_if_missing(true);
    let database = rocksdb::DB::open(&options, folder.path()).unwrap();
    usize_of(database.property_int_value("rocksdb.block-cache-capacity").unwrap().unwrap())
}

#[test]
fn caches_and_loans_stay_within_the_budget() {
    let mut caches = caches();
    for number in 0..2000 {
        caches.values.store(1, &Logging::key(number), Bytes::from(vec![0; 64 << 10]));
    }
    assert!(caches.values.used_bytes() > 100 << 20);
    assert!(caches.blocks.lend(Purpose::Rebuild, 0, MIB) && !caches.blocks.lend(Purpose::Rebuild, 0, 1));
    caches.blocks.misses.add(WINDOW_LOOKUPS_MIN - 1);
    caches.follow_load();
    assert_eq!(caches.division, Division::default(), "the window is too short");
    caches.blocks.misses.add(1);
    caches.follow_load();
    for spare_bytes in [64 * MIB, 0, 32 * MIB] {
        caches.resize(spare_bytes);
        let blocks = capacity(&caches.blocks);
        assert_eq!(blocks, MIB + (62 * MIB + spare_bytes) / 16);
        let values = usize_of(caches.values.used_bytes()) + caches.values.room_bytes();
        assert!(MIB + blocks + values <= 64 * MIB + spare_bytes, "{blocks} and {values}");
    }
    caches.blocks.resize(40 * MIB);
    caches.blocks.resize(0);
    assert_eq!(capacity(&caches.blocks), MIB);
    assert!(caches.blocks.lend(Purpose::Rebuild, MIB, 0));
    assert_eq!(capacity(&caches.blocks), 2 * MIB);
}

#[test]
fn pointers_give_their_memory_back() {
    let values = caches().values;
    let fill = || (0..100_000).for_each(|number| values.insert_pointer(1, &Logging::key(number), &[0; 21]));
    fill();
    let before = values.shared_bytes(0);
    values.limit_pointers(2);
    fill();
    assert!(values.shared_bytes(0) > before + 11 * MIB);
    let (_, used) = values.pointer_limit_and_used_bytes();
    values.limit_pointers(0);
    assert_eq!(values.pointer_limit_and_used_bytes(), (62 * MIB / 4, used));
}

#[test]
fn samples_estimate_lookups_that_alternate() {
    let blocks = BlockCache::new(MIB, MIB);
    (0..200_000).for_each(|number| blocks.note_lookup(|| number % 2 == 0));
    for count in [blocks.hits.sum(), blocks.misses.sum()] {
        assert!((95_000..105_000).contains(&count), "{count}");
    }
}

#[test]
fn reads_move_memory_to_blocks_and_back() {
    let (block_cache_bytes, blob_cache_bytes, memtables_bytes) = (MIB / 4, 4 * MIB, 8 * MIB);
    let config = RocksConfig {
        block_cache_bytes,
        blob_cache_bytes,
        memtables_bytes,
        blob_min_bytes: 2048,
        ..RocksConfig::default()
    };
    let (shared, folder) = (RocksShared::new(config).unwrap(), tempfile::tempdir().unwrap());
    let engine = RocksEngine::open(folder.path(), &shared).unwrap();
    let keys: Vec<_> = (0..5200).map(Logging::key).collect();
    // The small values stay in the tables, but are too long for the cache of values.
    let (small, large) = keys.split_at(1200);
    let store = |index, small: &[Vec<u8>], large: &[Vec<u8>]| {
        let values = small.iter().map(|key| (key, &[1_u8; 1100][..]));
        let values = values.chain(large.iter().map(|key| (key, &[2_u8; 4000][..])));
        let writes: Vec<_> = values.map(|(key, value)| Write::Put { key, value }).collect();
        let set = WriteSet { shared: &[], applied: Applied { index, term: 1 }, writes: &writes };
        engine.apply_logged(&set, &[]).unwrap();
        engine.flush().unwrap();
    };
    store(1, small, large);
    let read_until = |keys: &[Vec<u8>], is_done: &dyn Fn() -> bool| {
        let deadline = Instant::now() + Duration::from_secs(120);
        while !is_done() {
            assert!(Instant::now() < deadline, "{:?}", shared.value_stats());
            for key in keys {
                // An executor reads in this way, and so uses the cached pointers.
                match engine.locate(key).unwrap() {
                    Located::InFile(read) => {
                        let (extent, file) = (read.extent(), read.file().unwrap());
                        let data = file.read(extent.offset.into(), usize_of(extent.bytes)).unwrap();
                        assert!(read.finish(data.as_ref()).is_some());
                    }
                    Located::Known(Lookup::Found(_)) => {}
                    Located::Known(_) => {
                        assert!(matches!(engine.get(key, ReadTier::All), Ok(Lookup::Found(_))))
                    }
                }
            }
        }
    };
    read_until(small, &|| shared.value_stats().block_cache_bytes > 1 << 20);
    // Now only the flushes of leaders go into the cache.
    for (index, is_leader) in [(2, false), (3, true)] {
        engine.expect_reads(is_leader);
        store(index, &small[..1], &large[..1]);
        let found = engine.get(&small[0], ReadTier::Memory).unwrap();
        assert_eq!(matches!(found, Lookup::Found(_)), is_leader);
    }
    read_until(large, &|| shared.blocks().extra_bytes() == 0);
}
