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
//! | 6 | Redis: sessions for programs, collections, databases in one shard, scripts, messages |
//! | 7 | Redis: higher limits, which undo a whole transaction; scripts in several entries; more encodings for `RESTORE`; waits of consumer groups; expiry keeps step with programs; early reads; computed updates. Listings, watches and exact expiry. The cluster map contains settings |
//! | 8 | a majority confirms that it is intact before a shard is split; a write that needs lost data fails alone. Watches get each write of a pipeline, and the expiry of a key that a write finds expired. The due times of fields are rounded. `HSETEX` has `NX` and `XX`. A listing can check the permission to delete its range. Transactions share the batches of a pipeline, and a read may try a write. Long strings have pages. `RINGKV.KEYSPACE` can return only the number of keys. Shards replay the writes of a Redis server, and report all changes for client tracking. Transactions span shards |
//! | 9 | the number of replicas rises as nodes join |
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

use std::fmt;

use serde::{Deserialize, Serialize};

/// A feature level: a number for everything that nodes must understand in the same way. The level of a cluster is
/// at most the lowest level of its nodes. Level 0 is that of all versions before there were levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub u16);

impl Level {
    /// True for the lowest level, which is not stored: versions before there were levels must find their own
    /// formats.
    #[must_use]
    pub fn is_lowest(&self) -> bool {
        *self == Level(0)
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The highest level of this version.
pub const NEWEST: Level = Level(9);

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

/// Programs have sessions and directives. Shards hold collections and one-shard databases, run scripts, and deliver
/// messages.
pub const REDIS_TYPES: Level = Level(6);

/// Commands, transactions and scripts have higher limits, and a transaction that meets one has no effect.
pub const REDIS_LIMITS: Level = Level(7);

/// Shards list ranges of keys and report changes. Expired keys are removed within a second.
pub const WATCH: Level = REDIS_LIMITS;

/// Replicas tell each other whether they are intact, and agree on entries that need data which all of them have lost.
pub const INTACT_COPIES: Level = Level(8);

/// Each command of a pipeline has its own changes, and a write reports the expired value that it has found. A position may lie
/// within an entry, so all replicas must list the same changes.
#[doc(hidden)] // Internal.
pub const EACH_CHANGE: Level = Level(8);

/// The due records of a hash's fields are rounded like those of keys.
#[doc(hidden)] // Internal.
pub const ROUNDED_FIELDS: Level = Level(8);

/// `HSETEX` has the options `NX` and `XX`.
#[doc(hidden)] // Internal.
pub const HSETEX_KEY_CONDITIONS: Level = Level(8);

/// `RINGKV.LIST` has the option `d`.
#[doc(hidden)] // Internal.
pub const CHECKED_DELETION: Level = Level(8);

/// A batch of a pipeline may contain transactions, and one with scripts also other commands and slots.
#[doc(hidden)] // Internal.
pub const SHARED_COMMITS: Level = Level(8);

/// A read may try commands that write.
#[doc(hidden)] // Internal.
pub const TRIALS: Level = Level(8);

/// In a one-shard database, `RINGKV.KEYSPACE` with the limit 0 returns only the number of keys.
#[doc(hidden)] // Internal.
pub const TALLIES: Level = Level(8);

/// A long string is stored in pages once it is edited in place, and may then exceed the limit on values.
#[doc(hidden)] // Internal.
pub const PAGED_STRINGS: Level = Level(8);

/// A program may replay the writes of a Redis server, and hold the expiry of a database.
#[doc(hidden)] // Internal.
pub const REPLAYS: Level = Level(8);

/// A node may poll all changes of a shard, for client tracking.
#[doc(hidden)] // Internal.
pub const TRACKING: Level = Level(8);

/// The controller follows the setting `leader-zones`, and nodes follow `idle-timeout`.
#[doc(hidden)] // Internal.
pub const ZONE_AND_TIMEOUT: Level = Level(8);

/// A transaction may use keys of several shards.
#[doc(hidden)] // Internal.
pub const TRANSACTIONS: Level = Level(8);

/// A session remembers that a watch for the absence of a key has failed.
#[doc(hidden)] // Internal.
pub const FAILED_WATCHES: Level = Level(8);

/// `RANDOMKEY` in a one-shard database can return any key, not only one of the first.
#[doc(hidden)] // Internal.
pub const ANY_RANDOM_KEY: Level = Level(8);

/// The controller raises the number of replicas as nodes join.
#[doc(hidden)] // Internal.
pub const GROWING_REPLICAS: Level = Level(9);

/// A database that follows a Redis server refuses the writes of other clients.
#[doc(hidden)] // Internal.
pub const EXCLUSIVE_MOVES: Level = Level(9);

/// New users have no channels, and nodes confirm each change of the users.
#[doc(hidden)] // Internal.
pub const STRICT_USERS: Level = Level(9);

/// Views of all shards open at one instant, and a load can raise the versions of a shard.
#[doc(hidden)] // Internal.
pub const WHOLE_DUMPS: Level = Level(9);

/// Commands and transactions keep their guarantees at every size that is accepted.
#[doc(hidden)] // Internal.
pub const LARGE_REQUESTS: Level = Level(9);

/// The level of a future version: it exists only in tests, for which `INCR` adds 2 since then. Nodes support it if
/// `cluster.level_max` names it, and the feature `mutations` is compiled in.
pub const FUTURE: Level = Level(NEWEST.0 + 1);
