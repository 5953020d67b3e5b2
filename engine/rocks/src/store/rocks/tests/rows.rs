//! Lookups of rows return no old state, and rows keep no memory that the budgets have given up.

use bytes::Bytes;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::values::shared;
use super::*;
use crate::store::{REDIS_TYPES_KEY, ROW_TAG};

const PAGE_BYTES: usize = 4000;
const CACHE_BYTES: usize = 4 << 20;

struct Rows {
    engine: RocksEngine,
    _folder: tempfile::TempDir,
}

fn key(row: u64) -> Vec<u8> {
    [&[ROW_TAG; 15][..], &row.to_be_bytes()].concat()
}

fn page(version: u64, bytes: usize) -> Bytes {
    (version << 8 | u64::from(redis::ROW_FORMAT)).to_le_bytes().repeat(bytes / 8).into()
}

impl Rows {
    fn open(shared: &RocksShared) -> Rows {
        let folder = tempfile::tempdir().unwrap();
        let rows = Rows { engine: RocksEngine::open(folder.path(), shared).unwrap(), _folder: folder };
        rows.write(Write::Put { key: &REDIS_TYPES_KEY, value: &[] }, &[]);
        rows
    }

    fn write(&self, write: Write<'_>, shared: &[Bytes]) {
        let applied = next(&self.engine);
        self.engine.apply_logged(&WriteSet { shared, applied, writes: &[write] }, &[]).unwrap();
    }

    fn put(&self, row: u64, page: Bytes) -> Bytes {
        self.write(Write::Put { key: &key(row), value: &page }, std::slice::from_ref(&page));
        page
    }

    fn get(&self, row: u64) -> Lookup {
        self.engine.get(&key(row), ReadTier::All).unwrap()
    }
}

#[test]
fn lookups_return_the_last_write() {
    let (shared, mut random) = (shared(0), SplitMix64::seed_from_u64(1));
    let mut databases = [(); 2].map(|()| (Rows::open(&shared), BTreeMap::new()));
    for step in 0..20_000 {
        let (rows, model) = &mut databases[usize::from(random.next_u32() % 2 == 0)];
        let row = random.next_u64() % 200 + [0, 1 << 32, 1 << 40][random.next_u32() as usize % 3];
        match random.next_u32() % 1000 {
            0 => rows.engine.flush().unwrap(),
            1 => {
                rows.write(Write::DeleteRange { start: &key(row), end: &key(row + 50) }, &[]);
                model.retain(|number, _| !(row..row + 50).contains(number));
            }
            2..50 => {
                rows.write(Write::Delete { key: &key(row) }, &[]);
                model.remove(&row);
            }
            die @ 50..300 => {
                _ = model.insert(row, rows.put(row, page(step, if die < 100 { 80 } else { PAGE_BYTES })))
            }
            _ => assert!(
                rows.get(row) == model.get(&row).cloned().map_or(Lookup::Missing, Lookup::Found),
                "step {step}"
            ),
        }
    }
}

#[test]
fn a_reader_never_caches_an_old_row() {
    let rows = Rows::open(&shared(CACHE_BYTES));
    let [changed, other] = [1, 2];
    rows.put(other, page(0, PAGE_BYTES));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for version in 0..30_000 {
                let written = rows.put(changed, page(version, PAGE_BYTES));
                if version % 3000 == 0 {
                    rows.engine.flush().unwrap();
                }
                assert!(rows.get(changed) == Lookup::Found(written), "version {version}");
            }
        });
        while !writer.is_finished() {
            rows.get(changed);
            assert!(rows.get(other) == Lookup::Found(page(0, PAGE_BYTES)));
        }
    });
}

#[test]
fn a_flush_frees_the_rows_that_the_cache_does_not_take() {
    let rows = Rows::open(&shared(CACHE_BYTES));
    let [small, large] = [rows.put(1, page(1, 80)), rows.put(2, page(2, PAGE_BYTES))];
    assert!(!small.is_unique());
    rows.engine.flush().unwrap();
    assert!(small.is_unique() && !large.is_unique());
}
