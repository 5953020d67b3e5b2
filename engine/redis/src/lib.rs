//! The Redis commands on the keys of a shard, as pure functions of the keyspace, the arguments and the given
//! time.
//!
//! The state machine executes writes when their log entry is applied; reads run on a replica's state, and scripts on a
//! view of it. All use the same implementation of each command. The same program, state and time give the same changes
//! and the same replies.
//!
//! ```text
//!   table      the existing commands, their arity and keys; COMMAND
//!   execute    runs one command: checks it against the table and calls its function, which `commands!` names
//!     strings  numbers  bits  bitfield  lcs  hyperloglog          on strings
//!     list  hash  set  zset  geo  stream  sort  export            on collections
//!     keys  expiry  dump  database                                on any keys, or on none
//!       arguments  elements  extended (80-bit floats)  rdb (the format of DUMP and of snapshots)
//!   event      the keyspace notifications of commands
//!   held       counts the memory of a command
//!   head       the value under the key of a collection
//!   tree       the counted B+tree that holds the elements of every collection; `prefetch` speeds it up
//!   keyspace   the interface of commands to the shard; `memory` implements it without a disk
//!   resp2      commands reply in RESP3; this gives the shape of RESP2
//! ```
//!
//! Replies and errors equal those of Redis 7.0.15 byte for byte; `tools/verify/redis-differential` compares them with
//! a real server. Newer commands and options follow Valkey 9.1. Intended differences (`docs/redis-types.md` lists those of each type):
//!
//! - Blocking commands do not wait, and PUBLISH counts no subscribers. The gateway does both.
//! - The last use of a key is not recorded, so OBJECT IDLETIME returns 0.
//! - DUMP does not compress; RESTORE accepts compressed data.
//! - [`Keyspace::value_bytes_max`] takes the place of `proto-max-bulk-len`, except for long strings that are edited in place in
//!   a keyspace with collections. BITFIELD must not exceed its limit even by the width of a field. A reply or a temporary result above [`REPLY_BYTES_MAX`] is an error, unless the
//!   keyspace limits the memory of commands itself, as that of a shard does.
//! - Client bytes that are quoted in an error and are not UTF-8 become U+FFFD.

mod arguments;
mod bitfield;
mod bits;
mod database;
mod dump;
mod elements;
mod erased;
mod event;
mod execute;
mod expiry;
mod export;
mod extended;
mod geo;
pub mod glob;
mod hash;
pub mod head;
mod held;
mod hyperloglog;
mod keys;
mod keyspace;
mod lcs;
mod list;
pub mod memory;
mod numbers;
pub mod paged;
mod prefetch;
pub mod rdb;
pub mod resp2;
mod set;
mod sort;
mod stream;
mod strings;
pub mod table;
mod tree;
mod zset;

pub use arguments::{WRONG_TYPE, integer};
pub use event::Event;
pub use execute::{REPLY_BYTES_MAX, execute};
pub use keys::{NAMESPACES, OTHER_DATABASE, memory_help, object_help};
pub use keyspace::{
    BodyId, Collections, ENCODING_RAW, ENCODING_TEXT, ENCODING_UNSHARED, Entry, KeyPage, Keyspace, Kind,
    Message, ROW_FORMAT,
};
pub use prefetch::prefetch_row;
pub use rdb::{decode_libraries, encode_libraries, in_known_version};
pub use stream::entries_added;
pub use stream::stream_help;
pub use tree::paths;

#[cfg(test)]
mod tests;
