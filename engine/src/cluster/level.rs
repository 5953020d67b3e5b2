//! Feature levels: they let nodes of different versions work in one cluster, as during a rolling upgrade.
//!
//! Every change that earlier versions would not carry out identically belongs to a level: a new kind of log entry, a
//! new field in one, a new Redis command, or another meaning of an existing one. Each node supports all levels up to
//! its own, which it sends when it connects. The cluster map contains the level of the cluster. The controller raises
//! it when all nodes of the map support a higher one, and nothing lowers it again.
//!
//! | level | what is new |
//! |---|---|
//! | 0 | the versions before there were levels |
//! | 1 | replicas compare digests of their state |
//! | 2 | the cluster map contains users |
//! | 3 | replicas record the versions of removed values, for `WATCH`; mutations carry their level; batches of a pipeline may end early |
//! | 4 | large values stay in log segments, so replicas and snapshots contain value files |
//! | 5 | the puts of one turn share a log entry; values may be compressed |
//!
//! To change the meaning of anything that replicas execute, raise [`NEWEST`], add a constant and a line to the table,
//! and execute entries of lower levels as before: the log still contains them, and leaders still write them until all
//! nodes are upgraded.
//!
//! Invariants:
//! - a leader writes nothing into a log that belongs to a higher level than that of its cluster map;
//! - entries carry the level whose meaning applies to them, so each replica executes them identically, whatever map it
//!   has and whenever it replays them;
//! - a node takes no part in a cluster of a level that it does not support.

pub use net::version::Level;

use crate::config::Config;

/// The highest level of this version.
pub const NEWEST: Level = Level(5);

/// Replicas compare digests of their state.
pub const DIGESTS: Level = Level(1);

/// The cluster map contains users.
pub const USERS: Level = Level(2);

/// Replicas record the versions of removed values, so that `WATCH` notices a key that was created and removed.
pub const REMOVALS: Level = Level(3);

/// A program for a pipeline may end before a command whose reply may not fit.
pub const BATCHES: Level = REMOVALS;

/// Large values stay in log segments, as value files. A snapshot contains these files, so every node must be able to
/// read them before any replica uses them.
pub const VALUE_FILES: Level = Level(4);

/// The puts that a shard gets in one turn share a log entry.
pub const BUNDLES: Level = Level(5);

/// Leaders compress values, which stay compressed in entries and records.
pub const COMPRESSION: Level = BUNDLES;

/// The level of a future version: it exists only in tests, for which `INCR` adds 2 since then. Nodes support it if
/// `cluster.level_max` names it, and the feature `mutations` is compiled in.
pub const FUTURE: Level = Level(NEWEST.0 + 1);

/// Returns the highest level that a node with this configuration supports.
pub fn supported(config: &Config) -> Level {
    let highest = if cfg!(feature = "mutations") { FUTURE } else { NEWEST };
    config.cluster.level_max.map_or(NEWEST, |max| highest.min(Level(max)))
}
