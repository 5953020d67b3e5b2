//! Starts a node.

pub use engine_node::server::{ServeError, serve};

/// Recovers a cluster that has lost a majority of its disks.
pub mod recover {
    pub use engine_node::server::recover::{
        Findings, LostKey, RecoverError, Recovery, Resumed, delete_former, resume, undo,
    };
}
