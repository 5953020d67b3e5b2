//! Hints for the CPU's cache. A command on a large collection spends much of its time waiting for memory, and the misses of
//! a search depend on each other. Prefetches overlap instead.

use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};

const LINE_BYTES: usize = 64;
const MEMORY_PAGE_BYTES: usize = 4096;
/// Usual size of the table of cells, with which a page begins.
const TABLE_BYTES: usize = 256;

/// Starts to load these bytes.
#[inline]
pub(crate) fn load_lines(bytes: &[u8]) {
    load_each(bytes, LINE_BYTES);
}

/// Prefetches the start of a row, and one line of each further memory page to fill the TLB. A keyspace should call it before
/// it clones the row, which waits for the reference count.
#[inline]
pub fn prefetch_row(row: &[u8]) {
    load_lines(&row[..row.len().min(TABLE_BYTES)]);
    load_each(&row[..row.len().min(8 * MEMORY_PAGE_BYTES)], MEMORY_PAGE_BYTES);
}

#[inline]
fn load_each(bytes: &[u8], step: usize) {
    // SAFETY: every x86-64 CPU has this instruction, and it changes no memory.
    let load = |byte: &u8| unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(byte).cast()) };
    bytes.iter().step_by(step).for_each(load);
    bytes.last().into_iter().for_each(load);
}
