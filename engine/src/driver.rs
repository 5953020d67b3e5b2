//! The only async code of the engine.

pub use engine_node::driver::{
    ConnectionSlot, CoreParts, Cores, Hosted, Listeners, Mesh, MeshMessage, NodeState, PortKind, Progress,
    Protocol, State, Store, StoreParams, Transfers, tuning, wire_limits,
};

/// Serves a connection of a front end.
pub type ServeFrontend = Box<dyn Fn(PortKind, std::os::fd::OwnedFd, ConnectionSlot)>;

/// The memory of all client connections of a node.
pub mod client_memory {
    pub use engine_node::driver::client_memory::set_purge;
}

/// Starting glommio executors.
pub mod executor {
    pub use engine_node::driver::executor::{pause, run_client, start_core, together, within};
}

/// Joining an existing cluster.
pub mod join {
    pub use engine_node::driver::join::{Running, running};
}
