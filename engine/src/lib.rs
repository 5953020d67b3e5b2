//! The RingKV server: composes Raft, the write-ahead log, the network and the storage engines.
//!
//! ```text
//!   sim         whole clusters on simulated time, under faults (feature `sim`)
//!   server      starts and stops a node: checks, ports, recovery, signals
//!   frontends   Redis and HTTP: sessions and routes, and the sockets they are served on
//!   driver      the async code: carries events to a core's machine and its effects out
//!   core        one core's machine, a function of (state, event); `core::replica` is one shard's part of it
//!   scripting   runs Lua scripts on a leader's state, and turns them into programs for the log
//!   convert     conversions between the types of the crates
//!   access      users, their permissions, the audit log, and the cluster's certificates
//!   data_dir    everything under `node.data_dir`: identity, cluster map, replicas, snapshots
//!   machine     the replicated state machine: what an entry of the log does, Redis commands included
//!   store       the storage engines: ordered maps of bytes
//!   cluster     the cluster map: its changes, where shards belong, and the controller
//!   host        the process and its host: limits, free space, files, log lines, fatal errors
//!   config      the configuration file
//!   width       conversions between lengths in memory and 64-bit numbers
//! ```
//!
//! A module uses only modules below it in this list; `tests/tidy.rs` checks that.
//!
//! This crate is the released API. It exports items of the internal crates by name, so that nothing else becomes public.

#[cfg(feature = "conformance")]
pub use engine_base::conformance_tests;

pub mod access;
pub mod cluster;
pub mod config;
pub mod convert;
pub mod core;
pub mod data_dir;
pub mod driver;
pub mod frontends;
pub mod host;
pub mod machine;
pub mod scripting;
pub mod server;
#[cfg(feature = "sim")]
pub mod sim;
pub mod store;
pub mod width;
