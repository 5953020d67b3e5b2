//! The cluster map, and who changes it.

/// The shard controller.
pub mod controller {
    pub use engine_node::cluster::controller::{Controller, HEARD_WITHIN, View};

    /// Detects shards that should move but make no progress.
    pub mod stuck {}
}

/// The feature level of a node.
pub mod level {
    pub use engine_node::cluster::level::{
        BATCHES, BUNDLES, COMPRESSION, DIGESTS, FUTURE, Level, NEWEST, REDIS_TYPES, REMOVALS, USERS,
        VALUE_FILES, supported,
    };
}

/// Initial placement of shards.
pub mod placement {
    pub use engine_node::cluster::placement::{
        cluster_map, core_of, founders, founding_slots, is_placed, leader_rank, node_info, own_entry,
        place_founders, planned, preferred_leader, priority, ranked, slot_range, voter_nodes,
    };

    /// Computes which nodes should hold the replicas of each shard and which of them should lead.
    pub mod plan {
        pub use engine_node::cluster::placement::plan::{
            PlacedNode, PlacedShard, movement, plan, plan_on_cores,
        };
    }
}

/// Plans how a cluster continues after a majority of its disks was lost, from reports about the data that are left.
pub mod recovery {
    pub use engine_node::cluster::recovery::{
        FORMAT, Loss, Plan, PlanError, RecoveredShard, ReplicaReport, Report, list,
    };
}

/// The three names of a replica.
pub mod replica_id {
    pub use engine_node::cluster::replica_id::{
        FOUNDING, GENERATION_MAX, PLACE_MAX, folder, generation_from, generation_of, node_of, of_folder,
        of_stream, raft_id, stream_id,
    };
}

/// Decides whether a node may stop.
pub mod stop_check {
    pub use engine_node::cluster::stop_check::{PAUSE, StopCheck};
}

/// Timelines.
pub mod timeline {
    pub use engine_node::cluster::timeline::{Timeline, conflict};
}

/// The cluster map as replicated state.
pub mod topology {
    pub use engine_node::cluster::topology::{
        Accepted, Change, ChangeError, ChangeKind, Place, Recent, Topology, Touched, decided, digest,
    };

    /// Validation of cluster maps.
    pub mod sound {
        pub use engine_node::cluster::topology::sound::{check, check_node};
    }
}
