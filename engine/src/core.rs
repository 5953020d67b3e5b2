//! The logic of one core.

pub use engine_node::core::{
    Applied, ApplyBatch, BUCKETS, ConnectionId, Core, CoreConfig, CoreStatus, Counters, Digest, DigestTask,
    Durations, Effect, Engine, Event, Installed, MapNews, OpenedChild, Origin, ReadDone, ReadStart, ReadTask,
    ReceivedSnapshot, ReplicaId, ReplicaSeed, ShardStatus, SnapshotOffer, SplitMessage, Stages,
    TakenSnapshot, Transfer, Tuning,
};

/// Views.
pub mod views {
    pub use engine_node::core::views::{Export, Position, opening};
}
