//! The allocator of a node. A benchmark that measures large allocations includes this file too.

use std::ffi::c_char;

/// One allocator for Rust and RocksDB. The values of a node are constantly allocated on one thread and freed
/// on another, which fragments the system's allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Options that jemalloc reads when the process starts. Memory freed by memtables is needed again within
/// seconds, so it is returned to the system late and in the background; returning it at once would cost a
/// page fault per 4 KiB of every write. Huge pages are disabled, because clearing them usually costs more
/// than they save in address translation. An entry with a value of 4 KiB takes 5 KiB. The default slab has only four of
/// those, so that nearly every allocation would have to find another slab.
#[unsafe(export_name = "malloc_conf")]
static MALLOC_CONF: Option<&'static c_char> =
    // SAFETY: the literal ends with a zero byte and lives as long as the program.
    Some(unsafe {
        &*c"thp:never,background_thread:true,dirty_decay_ms:30000,muzzy_decay_ms:0,narenas:4,slab_sizes:4097-5120:20"
            .as_ptr()
    });
