//! The configuration file.

pub use engine_node::config::{
    AddedKeys, Address, Changes, Cluster, ClusterNode, Config, ConfigError, EngineKind, Limits, Listen, Log,
    LogFormat, NODE_ID_MAX, Node, Origin, Password, Protection, RaftSection, Resp, Security, Snapshot,
    Storage, WalIo, WalSection,
};
