//! The Redis commands on the keys of a shard, as pure functions of the keyspace, the arguments and the given
//! time.
//!
//! The state machine executes writes when their log entry is applied; reads run on a replica's state. Both
//! use the same implementation of each command. The same program, state and time give the same changes and
//! the same replies.
//!
//! ```text
//!   table      the existing commands, their arity and keys; COMMAND
//!   execute    runs one command: checks it against the table and calls its function, which `commands!` names
//!     strings  numbers  bits  bitfield  lcs  keys  expiry  dump
//!       arguments  extended (80-bit floats)  rdb (DUMP's format)
//!   keyspace   the interface of commands to the shard
//! ```
//!
//! Replies and errors equal those of Redis 7.0.15 byte for byte; `tools/redis-differential` compares them with
//! a real server. Intended differences:
//!
//! - Strings are the only value type. There are no type errors, and RESTORE rejects other types as bad data.
//! - The last use of a key is not recorded, so OBJECT IDLETIME returns 0.
//! - DUMP does not compress; RESTORE accepts compressed data.
//! - [`Keyspace::value_bytes_max`] takes the place of `proto-max-bulk-len`. BITFIELD must not exceed it even
//!   by the width of a field. MGET returns an error for more than [`REPLY_BYTES_MAX`].
//! - Client bytes that are quoted in an error and are not UTF-8 become U+FFFD.

mod arguments;
mod bitfield;
mod bits;
mod dump;
mod erased;
mod execute;
mod expiry;
mod extended;
pub mod glob;
mod keys;
mod keyspace;
mod lcs;
mod numbers;
mod rdb;
mod strings;
pub mod table;

pub use arguments::WRONG_TYPE;
pub use execute::{REPLY_BYTES_MAX, execute};
pub use keys::{NAMESPACES, object_help};
pub use keyspace::{
    BodyId, Collections, ENCODING_RAW, ENCODING_TEXT, ENCODING_UNSHARED, Entry, KeyPage, Keyspace, Kind,
    Message,
};
pub use rdb::in_known_version;

#[cfg(test)]
mod tests;
