//! The division against a model of a node with the default memory.

use super::*;

const MIB: f64 = 1_048_576.0;
const BLOCKS_MIN: f64 = 160.0 * MIB;
const POINTERS_MAX: f64 = 120.0 * MIB;
const REST: f64 = 928.0 * MIB;

/// Reads of keys that take these bytes in each cache.
#[derive(Clone, Copy)]
struct Reads {
    count: f64,
    keys: f64,
    block_bytes: f64,
    value_bytes: f64,
    /// A cache for a share s of the keys answers s^exponent of the reads: 1 for uniform keys.
    exponent: f64,
}

const NONE: Reads = small(0.0, 1.0);

const fn small(count: f64, keys: f64) -> Reads {
    Reads { count, keys, block_bytes: 300.0, value_bytes: 0.0, exponent: 1.0 }
}

const fn large(count: f64, keys: f64) -> Reads {
    Reads { count, keys, block_bytes: 70.0, value_bytes: 4288.0, exponent: 1.0 }
}

impl Reads {
    fn hits(&self, cache_bytes: f64, key_bytes: f64) -> f64 {
        self.count * (cache_bytes / key_bytes / self.keys).min(1.0).powf(self.exponent)
    }
}

/// Returns what a window of reads of small and large values does. Blocks and values have filled their memory.
fn load(division: Division, small: Reads, large: Reads) -> Load {
    let limit_bytes = POINTERS_MAX / f64::from(1_u32 << division.halvings);
    let used_bytes = limit_bytes.min(large.keys * 192.0);
    let shared_bytes = REST - used_bytes;
    let (more, rest) = division.split(shared_bytes as usize);
    let full = |hits: f64, count: f64, bytes: f64| Usage {
        hits,
        misses: count - hits,
        limit_bytes: bytes,
        used_bytes: bytes,
    };
    let values = full(large.hits(rest as f64, large.value_bytes), large.count, rest as f64);
    // A lookup reaches a cache only if the earlier ones have missed.
    let share = if large.count == 0.0 { 0.0 } else { values.misses / large.count };
    let hits = large.hits(limit_bytes, 192.0) * share;
    let pointers = Usage { hits, misses: 0.0, limit_bytes, used_bytes };
    let (bytes, large) = (BLOCKS_MIN + more as f64, Reads { count: values.misses - hits, ..large });
    let hits = small.hits(bytes, small.block_bytes) + large.hits(bytes, large.block_bytes);
    Load { blocks: full(hits, small.count + large.count, bytes), pointers, values, shared_bytes }
}

/// Returns the division after some windows, and the number of its changes.
fn run(mut division: Division, windows: u32, small: Reads, large: Reads) -> (Division, u32) {
    let mut changes = 0;
    for _ in 0..windows {
        let next = division.after(&load(division, small, large));
        changes += u32::from((next.block_steps, next.halvings) != (division.block_steps, division.halvings));
        division = next;
    }
    (division, changes)
}

#[test]
fn small_values_get_what_they_need_and_keep_it() {
    let reads = small(1e4, 1.5e6);
    let (division, _) = run(Division::default(), 5, reads, NONE);
    assert_eq!(load(division, reads, NONE).blocks.misses, 0.0);
    assert_eq!(run(division, 1000, reads, NONE).1, 0);
    let (division, _) = run(division, 5, reads, large(1.0, 1e6));
    assert_eq!(run(division, 1000, reads, large(1.0, 1e6)).1, 0, "a few misses are not worth a trial");
}

#[test]
fn large_values_keep_their_memory_while_their_pointers_fit() {
    assert_eq!(run(Division::default(), 1000, NONE, large(3e4, 333e3)).1, 0);
}

#[test]
fn blocks_get_nearly_all_when_keys_do_not_fit() {
    for keys in [80e6, 1e10] {
        let (division, _) = run(Division::default(), 20, NONE, large(1e4, keys));
        assert_eq!((division.block_steps, division.halvings), (BLOCK_STEPS_MAX, HALVINGS_MAX));
        assert_eq!(run(division, 1000, NONE, large(1e4, keys)).1, 0);
    }
}

#[test]
fn memory_returns_when_the_load_changes() {
    let (division, _) = run(Division::default(), 20, NONE, large(1e4, 80e6));
    let (idle, _) = run(division, 20, NONE, large(3e4, 60e3));
    assert_eq!(load(idle, NONE, large(3e4, 60e3)).values.misses, 0.0);
    assert_eq!(idle.halvings, 0);
    // Blocks that have many hits in little memory give way only in a trial.
    let (busy, _) = run(division, PROTECTED_WINDOWS + 20, small(1e5, 1e3), large(1e4, 333e3));
    assert!(busy.block_steps <= 2 && busy.halvings == 0, "{busy:?}");
}

#[test]
fn hot_values_stay_beside_many_cold_keys() {
    let hot = large(3e4, 120e3);
    let (division, _) = run(Division::default(), 1000, small(1e3, 1e9), hot);
    assert_eq!(load(division, NONE, hot).values.misses, 0.0);
}

#[test]
fn mixed_reads_fill_the_cache_that_saves_more() {
    let (small, large) = (small(1e4, 1.5e6), large(1e4, 333e3));
    let (division, _) = run(Division::default(), 20, small, large);
    let load = load(division, small, large);
    assert!(load.blocks.misses == 0.0 && load.values.hits > 4e3, "{load:?}");
}

#[test]
fn blocks_grow_only_after_they_have_filled_their_memory() {
    let mut load = load(Division::default(), small(1e4, 1e7), NONE);
    load.blocks.used_bytes /= 2.0;
    assert_eq!(Division::default().after(&load), Division::default());
}

#[test]
fn values_without_hits_get_the_memory_of_idle_blocks() {
    let (division, _) = run(Division::default(), 20, small(1e4, 1e9), NONE);
    let mut load = load(division, NONE, NONE);
    load.values.misses = 100.0;
    assert_eq!(division.after(&load).block_steps, BLOCK_STEPS_MAX - 1);
}

#[test]
fn steady_loads_move_memory_only_in_rare_trials() {
    let sizes = [1e4, 3e5, 1.5e6, 1e7, 1e9];
    for (small_keys, large_keys) in sizes.into_iter().flat_map(|keys| sizes.map(|other| (keys, other))) {
        for (count, exponent) in [1e2, 1e4, 1e6].into_iter().flat_map(|it| [(it, 1.0), (it, 0.5), (it, 0.1)])
        {
            let small = Reads { exponent, ..small(count, small_keys) };
            let large = Reads { exponent, ..large(1e4, large_keys) };
            let (settled, _) = run(Division::default(), 2 * PROTECTED_WINDOWS, small, large);
            let (division, changes) = run(settled, 10 * PROTECTED_WINDOWS, small, large);
            assert!(changes <= 40, "{changes} for {small_keys}, {large_keys}, {count}, {exponent}");
            let (blocks, values) = division.split(1_000_003);
            assert!(blocks + values == 1_000_003 && values >= 1_000_003 / STEPS);
        }
    }
}
