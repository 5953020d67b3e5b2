//! The data directory of a node, and what is decided from it at a start.

/// Replaces everything in a data directory at once, and keeps the former contents.
pub mod contents {
    pub use engine_node::data_dir::contents::{
        DRAFT, free_name, is_kept, is_underway, kept, kept_name, labels, lock, remove, remove_spares,
        replace, resume,
    };
}

/// Decides whether a node with a new data directory may help to found its cluster.
pub mod founding {
    pub use engine_node::data_dir::founding::{Decision, decide, members};
}

/// Identity of a data directory.
pub mod identity {
    pub use engine_node::data_dir::identity::{
        DataDir, DataDirError, DirStatus, Stage, StoreId, check, lock, stage_of, write_recovered,
        write_recovered_from,
    };
}

/// The identity of a node's cluster, by which clients and gateways recognize it.
pub mod lineage {
    pub use engine_node::data_dir::lineage::identity;
}

/// Checks that a core's log directory belongs to this core.
pub mod log_owner {
    pub use engine_node::data_dir::log_owner::{
        Evidence, Owner, Verdict, examine, has_segments, judge, read, write,
    };
}

/// The cluster map in a node's data directory.
pub mod map_file {
    pub use engine_node::data_dir::map_file::{MapFileError, missing, read, write};
}

/// Operations on the data directory of a stopped node.
pub mod offline {
    pub use engine_node::data_dir::offline::{Aside, Loss, OfflineError, accept_loss, list, remove, restore};
}

/// Replica directories of one core.
pub mod replica_dirs {
    pub use engine_node::data_dir::replica_dirs::{ReplicaDirError, ReplicaDirs, engine_kind};

    /// Directories set aside.
    pub mod aside {
        pub use engine_node::data_dir::replica_dirs::aside::{name, of_name};
    }
}

/// Snapshots of a replica on disk.
pub mod snapshot {
    pub use engine_node::data_dir::snapshot::{
        FileReader, Incoming, InstallError, Manifest, ManifestError, PinnedSnapshot, ReceiveError,
        SnapshotFile, SnapshotStore, TakeError, TakenTo,
    };
}

/// Creates the engine of a child shard's replica from a copy of the parent's engine.
pub mod split_copy {
    pub use engine_node::data_dir::split_copy::{Open, SplitCopyError, clear, make};
}

/// Recoveries that were undone.
pub mod undone {
    pub use engine_node::data_dir::undone::{add, contains};
}
