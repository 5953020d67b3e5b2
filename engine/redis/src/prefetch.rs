//! Hints for the CPU's cache. A command on a large collection spends much of its time waiting for memory, and the misses of
//! a search depend on each other. Prefetches overlap instead.

const LINE_BYTES: usize = 64;
const MEMORY_PAGE_BYTES: usize = 4096;
/// Usual size of the table of cells, with which a page begins.
const TABLE_BYTES: usize = 256;

/// Starts to load the line in which a value begins.
#[inline]
pub(crate) fn load_line<T>(value: &T) {
    cpu_cache::load_line(value);
}

/// Starts to load these bytes.
#[inline]
pub(crate) fn load_lines(bytes: &[u8]) {
    load_each::<LINE_BYTES>(bytes);
}

/// Returns the items, and loads the start of their `bytes` a group at a time. After a sort, these lie anywhere in memory.
pub(crate) fn loading<T>(items: &[T], bytes: impl Fn(&T) -> &[u8]) -> impl Iterator<Item = &T> {
    const GROUP_ITEMS: usize = 32;
    items.chunks(GROUP_ITEMS).flat_map(move |group| {
        for item in group {
            let all = bytes(item);
            load_lines(&all[..all.len().min(LINE_BYTES)]);
        }
        group
    })
}

/// Prefetches the start of a row, and one line of each further memory page to fill the TLB. A keyspace should call it before
/// it clones the row, which waits for the reference count.
#[inline]
pub fn prefetch_row(row: &[u8]) {
    load_each::<MEMORY_PAGE_BYTES>(&row[..row.len().min(8 * MEMORY_PAGE_BYTES)]);
    load_lines(&row[..row.len().min(TABLE_BYTES)]);
}

#[inline]
fn load_each<const STEP: usize>(bytes: &[u8]) {
    let (steps, rest) = bytes.as_chunks::<STEP>();
    steps.iter().for_each(load_line);
    rest.first().into_iter().chain(bytes.last()).for_each(load_line);
}
