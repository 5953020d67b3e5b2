//! The ports of the front ends. The driver only passes their connections between the cores.

/// What a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Redis(Port),
    Http,
}

/// The Redis ports of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Serves the sharded databases, and forwards requests.
    Plain,
    /// Serves the sharded databases, and redirects clients.
    Cluster,
    /// Serves the databases that are in one shard each, and forwards requests.
    OneShard,
}

/// A connection for a front end.
pub enum Visitor {
    New(Service, std::os::fd::OwnedFd),
    /// The front end of another core has packed it.
    Moving(Box<dyn std::any::Any + Send>),
}
