//! Passes that read the catalog. These engines have no log, so the collector leaves them alone.

use super::*;
use crate::host::space::Space;
use crate::store::rocks::block_cache::Purpose;
use crate::store::values::pass::{Pass, Stride};
use crate::store::values::pointer::Pointer;
use crate::store::values::release_file;

const STRIDE: Stride = Stride { keys: 8, bytes: 3 * 8000, pointers: 4 };

/// Runs a pass, and calls `between` after each step but the last. Returns the number of those calls.
fn run(live: &Live, victims: BTreeSet<FileId>, mut between: impl FnMut()) -> usize {
    let (mut pass, mut steps) = (Pass::begin(live, victims), 0);
    while !pass.step(live, STRIDE).expect("a step").is_done {
        between();
        steps += 1;
    }
    while release_file(live) {}
    steps
}

/// Asserts that a count finds the same bytes in each file as a scan.
fn check_count(live: &Live) {
    live.store_young().expect("store");
    run(live, BTreeSet::new(), || {});
    let mut scanned = BTreeMap::<FileId, u64>::new();
    let mut add = |key: &[u8], stored: Option<&[u8]>| {
        if let Some(Pointer { extent, .. }) = Pointer::parse(key, stored.unwrap_or_default()) {
            *scanned.entry(extent.file).or_default() += u64::from(extent.bytes);
        }
        std::ops::ControlFlow::Continue(())
    };
    live.visit_stored(&[1], &mut add).expect("a scan");
    let counted = BTreeMap::from_iter(live.ledger().files().map(|(file, need)| (file, need.counted)));
    assert_eq!(counted, scanned);
}

#[test]
fn only_the_first_pass_reads_the_small_values() {
    let (_folder, engine) = new_engine(0);
    let (live, keys) = (engine.live().expect("open"), Vec::from_iter((0..2000).map(key)));
    apply_logged(&engine, &Vec::from_iter(keys.iter().map(|key| Write::Put { key, value: b"small" })));
    let steps = [1, 2, 3].map(|version| {
        apply_logged(&engine, &[Write::Put { key: &key(version % 2), value: &value(0, version) }]);
        engine.flush().expect("flush");
        let victims = live.ledger().files().map(|(file, _)| file).collect();
        run(&live, victims, || {})
    });
    assert!(steps[0] >= 250 && steps[1] < 10 && steps[2] < 10, "{steps:?}");
    check_count(&live);
}

#[test]
fn a_catalog_takes_no_scarce_space() {
    let (folder, shared, space) =
        (tempfile::tempdir().expect("a temporary folder"), shared(0), Space::default());
    shared.watch_space(&space);
    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    let live = engine.live().expect("open");
    space.assume(200, 100);
    let scratch = live.create_scratch().expect("there is room");
    assert!(scratch.write(0, b"block"));
    space.assume(199, 100);
    assert!(!scratch.write(4096, b"block") && live.create_scratch().is_none());
}

#[test]
fn a_pass_scans_if_the_cache_cannot_lend_the_memory_for_a_sweep() {
    let (_folder, engine) = new_engine(0);
    let live = engine.live().expect("open");
    apply_logged(&engine, &[Write::Put { key: &key(0), value: &value(0, 1) }]);
    engine.flush().expect("flush");
    for (count, sweeps) in [(10, true), (50_000, false)] {
        run(&live, BTreeSet::new(), || {});
        let keys = Vec::from_iter((1..count).map(key));
        apply_logged(&engine, &Vec::from_iter(keys.iter().map(|key| Write::Put { key, value: b"small" })));
        engine.flush().expect("flush");
        assert!(live.ledger().catalog_bytes().is_some());
        let (mut pass, _loan) = live.begin_pass(BTreeSet::new());
        assert_eq!(pass.sweep_bytes() > 0, sweeps);
        while !pass.step(&live, Stride { keys: 1 << 16, ..STRIDE }).expect("a step").is_done {}
    }
    check_count(&live);
}

#[test]
fn a_catalog_borrows_its_block_list_from_the_cache() {
    const LIMIT_BYTES: usize = 1 << 20;
    let (folder, shared) = (tempfile::tempdir().expect("a temporary folder"), shared(0));
    let engine = RocksEngine::open(folder.path(), &shared).expect("open");
    let live = engine.live().expect("open");
    let flush = |number: u64| {
        apply_logged(&engine, &[Write::Put { key: &key(number), value: &value(number, 1) }]);
        engine.flush().expect("flush");
    };
    flush(0);
    check_count(&live);
    assert!(live.ledger().catalog_bytes().is_some());
    let mut others = shared.loan(Purpose::List);
    assert!(!others.grow(LIMIT_BYTES), "the catalog has a loan");
    while others.grow(32) {}
    assert!(
        shared.loan(Purpose::Sweep).grow(LIMIT_BYTES) && shared.loan(Purpose::Rebuild).grow(2 * LIMIT_BYTES)
    );
    flush(1);
    assert_eq!(live.ledger().catalog_bytes(), None, "the list cannot grow");
    assert!(others.grow(32), "the catalog has returned its loan");
    check_count(&live);
}

#[test]
fn counts_equal_scans_after_any_writes_beside_passes() {
    for seed in 0..3_u64 {
        let (_folder, engine) = new_engine(0);
        let (live, random) = (engine.live().expect("open"), std::cell::Cell::new(seed));
        let below = |bound: u64| {
            random.set(random.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
            (random.get() >> 33) % bound
        };
        let (mut expected, mut sweeps) = (BTreeMap::new(), 0);
        for _ in 0..12 {
            let mut write = || {
                let (number, kind) = (below(40), below(200));
                let (start, end, mut value) = (key(number), key(number + 1), value(number, below(1 << 30)));
                value[0] = 1;
                value.truncate(if kind < 70 { 16 } else { VALUE_BYTES });
                let write = match kind {
                    0 => Write::DeleteRange { start: &start, end: &end },
                    1..35 => Write::Delete { key: &start },
                    _ => Write::Put { key: &start, value: &value },
                };
                apply_logged(&engine, &[write]);
                expected.remove(&start);
                expected.extend((kind >= 35).then_some((start, value)));
                if below(4) == 0 {
                    live.store_young().expect("store");
                }
            };
            (0..12).for_each(|_| write());
            let victims = live.ledger().files().map(|(file, _)| file).filter(|_| below(3) == 0).collect();
            run(&live, victims, write);
            sweeps += usize::from(live.ledger().catalog_bytes().is_some());
            check_count(&live);
            assert!(contents(&engine) == expected, "seed {seed}");
        }
        assert!(sweeps >= 4, "seed {seed} has {sweeps} sweeps");
    }
}
