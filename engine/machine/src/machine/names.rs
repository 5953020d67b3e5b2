//! The names of RingKV's own commands, which only programs contain. `docs/internals/commands.md` has their arguments and replies.
//!
//! Those that say how a program runs are in [`directive`](super::directive).

// Commands of the table, which run like those of Redis.

/// The first command of a program that is a part of a pipeline.
pub const BATCH: &str = "RINGKV.BATCH";
/// The mark of a transaction in such a program.
pub const MULTI: &str = "RINGKV.MULTI";
/// A condition of a transaction across shards.
pub const IF: &str = "RINGKV.IF";
pub const VERSION: &str = "RINGKV.VERSION";
pub const WATCH: &str = "RINGKV.WATCH";
pub const EXPORT: &str = "RINGKV.EXPORT";
pub const XRESTORE: &str = "RINGKV.XRESTORE";
pub const LAST_ID: &str = "RINGKV.LASTID";
pub const GROUP: &str = "RINGKV.GROUP";
/// The parts of a `COPY` or `MOVE` between two Redis databases.
pub const COPY_IN: &str = "RINGKV.COPYIN";
pub const MOVE_IN: &str = "RINGKV.MOVEIN";
pub const MOVE_OUT: &str = "RINGKV.MOVEOUT";

/// Only sweeps run it.
pub const PURGE: &str = "RINGKV.PURGE";
/// A result of a [computed](super::computed) program. Only entries have it.
pub const RECORD: &str = "RINGKV.RECORD";

// Requests to a replica, each the only command of its program.

pub const KEYSPACE: &str = "RINGKV.KEYSPACE";
pub const FLUSH: &str = "RINGKV.FLUSH";
pub const WAIT: &str = "RINGKV.WAIT";
pub const MESSAGES: &str = "RINGKV.MESSAGES";
pub use net::keys::changes::CHANGES;
pub use net::keys::list::LIST;

// Requests to a node. The port of the binary protocol answers them; they reach no shard.

pub const SUBSCRIBERS: &str = "RINGKV.SUBSCRIBERS";
pub const OVERVIEW: &str = "RINGKV.OVERVIEW";
pub const CONTENDED: &str = "RINGKV.CONTENDED";
