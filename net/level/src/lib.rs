//! Feature levels: they let nodes of different versions work in one cluster, as during a rolling upgrade.
//!
//! Every change that earlier versions would not carry out identically belongs to a level: a new kind of log entry, a
//! new field in one, a new Redis command, or another meaning of an existing one. Each node supports all levels up to
//! its own, which it sends when it connects. The cluster map contains the level of the cluster. The controller raises
//! it when all nodes of the map support a higher one, and nothing lowers it again.
//!
//! Every running node supports [`FLOOR`], and uses it even if its map has a lower level. Lower levels remain in stored maps, and
//! in the entries of logs and backups, which keep their meaning.
//!
//! To change the meaning of anything that replicas execute, raise [`NEWEST`], add a question to the table below, and execute
//! entries of lower levels as before. `engine/tests/releases/levels.rs` replays a recorded log of each level.
//!
//! Invariants:
//! - a leader writes nothing into a log that belongs to a higher level than its cluster uses;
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

/// The lowest level at which nodes run. Release e22ae1d0 is the first that supports it.
pub const FLOOR: Level = Level(8);

/// Defines one method for each question: true from this level on.
macro_rules! questions {
    ($($(#[$doc:meta])* $name:ident: $first:literal,)*) => {
        impl Level {$(
            $(#[$doc])*
            #[inline]
            #[must_use]
            pub const fn $name(self) -> bool {
                self.0 >= $first
            }
        )*}
    };
}

// What the level of an entry decides about its meaning. The table of Redis commands has the level of each command.
questions! {
    /// Replicas record the versions of removed values, for `WATCH`. Only from here on do mutations carry their level.
    records_removals: 3,
    /// A program for a pipeline may end before a command whose reply may not fit.
    ends_batches_early: 3,
    /// Programs have sessions and directives, and shards hold collections and one-shard databases.
    has_redis_types: 6,
    /// A command whose reply does not fit is undone, so that no popped element is lost.
    undoes_commands: 6,
    /// The limits of a program follow from a stamped limit on memory, and a transaction that meets one has no effect.
    limits_memory: 7,
    /// Commands read less and build other rows.
    is_economical: 7,
    /// Commands have the options that are newer than Redis 7.0.
    has_newer_options: 7,
    /// `RESTORE` accepts the encodings that are newer than Redis 7.4.
    restores_newer_encodings: 7,
    /// The writes of a large script span several entries.
    stages_scripts: 7,
    /// An entry may have the results of a program that the leader has computed.
    has_computed_programs: 7,
    /// `RINGKV.FLUSH` removes ranges of keys.
    flushes_ranges: 7,
    /// Each write of an entry counts towards the next removal of expired values.
    sweeps_by_writes: 7,
    /// The due record of a key may be rounded down.
    has_early_due_records: 7,
    /// The due records of a hash's fields are rounded like those of keys.
    rounds_field_times: 8,
    /// Each command of a pipeline has its own changes, and a write reports the expired value that it has found.
    reports_each_change: 8,
    /// A batch of a pipeline may contain transactions.
    batches_transactions: 8,
    /// A session remembers that a watch for the absence of a key has failed.
    remembers_failed_watches: 8,
    /// A long string is stored in pages once it is edited in place, and may then exceed the limit on values.
    has_paged_strings: 8,
    /// `HSETEX` has the options `NX` and `XX`.
    has_hsetex_key_conditions: 8,
    /// `RANDOMKEY` in a one-shard database can return any key, not only one of the first.
    picks_any_random_key: 8,
    /// A database that follows a Redis server refuses the writes of other clients.
    closes_followed_databases: 9,
    /// `BITOP` counts the memory of a source only until it has combined it with the result.
    releases_bitop_sources: 9,
    /// An `XREADGROUP` that finds nothing creates its consumer, or resets its idle time.
    sees_polling_consumers: 9,
    /// A write reports the expired value that it overwrites, even if it does not read it.
    reports_overwritten_expiries: 9,
    /// A transaction may use several Redis databases.
    spans_databases: 9,
}

/// The controller raises the number of replicas as nodes join.
pub const GROWING_REPLICAS: Level = Level(9);

/// A database that follows a Redis server refuses the writes of other clients.
pub const EXCLUSIVE_MOVES: Level = Level(9);

/// New users have no channels, and nodes confirm each change of the users.
pub const STRICT_USERS: Level = Level(9);

/// Views of all shards open at one instant, and a load can raise the versions of a shard.
pub const WHOLE_DUMPS: Level = Level(9);

/// Commands and transactions keep their guarantees at every size that is accepted.
pub const LARGE_REQUESTS: Level = Level(9);

/// A node can change its number of cores.
pub const REGROUPING: Level = Level(9);

/// The level of a future version: it exists only in tests, for which `INCR` adds 2 since then. Nodes support it if
/// `cluster.level_max` names it, and the feature `mutations` is compiled in.
pub const FUTURE: Level = Level(NEWEST.0 + 1);
