//! The storage engine of a replica's state machine.

pub use engine_node::store::{
    Applied, KeyVisitor, Look, Lookup, META_TAG, MemEngine, OpenError, PendingScan, ReadTier, RocksConfig,
    RocksEngine, RocksShared, ScanPage, StateView, StorageEngine, StoreError, StoreStats, ValueFileStats,
    ValuesConfig, Write, WriteSet,
};

/// Tests that every storage engine must pass.
#[cfg(feature = "conformance")]
pub mod conformance {
    pub use engine_base::store::conformance::{
        Open, a_bad_checkpoint_changes_nothing, a_checkpoint_beside_writes_is_consistent,
        a_checkpoint_is_installed_whole, a_checkpoint_is_looked_into_and_left_as_it_is,
        a_checkpoint_keeps_its_place, a_consistent_read_sees_nothing_of_what_is_applied_meanwhile,
        a_destroyed_engine_is_gone, a_flush_makes_everything_durable, a_fresh_engine_is_empty,
        a_range_is_removed_with_all_in_it, an_install_leaves_nothing_old_in_memory,
        any_history_matches_the_model, conformance_tests, contents, memory_reads_never_lie,
        readers_beside_a_writer_see_whole_batches, readers_beside_an_install_see_one_state,
        scans_respect_their_limits, the_position_must_grow, values_outlive_what_they_came_from,
        what_is_reopened_is_a_prefix, writes_are_seen_in_order,
    };
}

/// A storage engine in memory.
pub mod mem {
    pub use engine_node::store::mem::MemEngine;
}

/// Value files of a snapshot that exist only as lists of their parts, and are gathered while they are sent.
pub mod parts {
    pub use engine_node::store::parts::PackedFile;
}

/// RocksDB as the storage engine.
pub mod rocks {
    pub use engine_node::store::rocks::{
        BlobCompression, RocksConfig, RocksEngine, RocksLibrary, RocksShared, ValueFileStats, ValuesConfig,
    };
}

/// Value files.
pub mod values {
    pub use engine_node::store::values::{Extent, FileId, LOGGED_BYTES_MIN, Located, Logged, ValueRead};
}
