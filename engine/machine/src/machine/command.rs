//! The payload of a Raft entry: a command of one or more mutations, a bundle of puts (`bundle.rs`), a program of Redis
//! commands ([`encode_program`]), a part of a large script (`parts.rs`), or a split of the shard ([`SplitEntry`]). The leader
//! stamps commands and programs with its time.
//!
//! The leader encodes a command once ([`encode`]), and every replica reads it in place ([`decode`]). Applying
//! copies nothing: keys already have their stored form, and values already have their stored header, so both
//! are slices of the payload.
//!
//! ```text
//! payload  = header session? op*  or  header session? route? program     all integers little-endian
//! header   = format u8 | flags u8 (bit 0: session, bit 1: program, bit 2: since,
//!            bit 3: work is bounded, bit 5: route) | level u16 | op count u32
//!          | time_ms u64 | version u64                                                 24 bytes
//! session  = client u64 | sequence u64 | acked_below u64 | since u64, with its flag    24 or 32 bytes
//! op       = kind u8 | expected u8 | has_new u8 | reserved u8
//!          | stored key length u32 | expected length u32 | record length u32           16 bytes
//!          | stored key | expected | record
//! ```
//!
//! Mutations carry their level from level 3 on, and 0 before: earlier versions refuse
//! any other number there.
//!
//! A payload that is only a header lets the state machine remove values that have expired by its time
//! ([`encode_removal`]).
//!
//! Invariants:
//! - `decode(encode(c))` returns `c`, and only payloads of an encoder decode: reserved bytes are zero, every
//!   length is exact, and no bytes follow.
//! - The operations of a decoded [`Command`] can be iterated without further errors.
//! - Every record of a command carries the command's version.

mod body;
mod bundle;
mod clock;
pub mod compress;
mod decode;
mod encode;
mod key;
mod parts;
mod program;
mod record;
mod split;

use net::version::Level;

pub use body::{COLLECTED_BODIES_MAX, decode_collect, encode_collect};
pub(super) use body::{OWNER_TAG, Owner, body_of_row, owned_body, owner_key, row_key, row_of};
pub use bundle::{
    BUNDLED_BYTES_MAX, BUNDLED_OVERHEAD_BYTES, NewPut, bundled_puts, decode_bundle, encode_bundle,
    prefetch_puts,
};
pub(crate) use bundle::{Bundle, BundledPut, bundled_clients};
pub use clock::ClockOffset;
pub use decode::{DecodeError, Ops, count_of, decode, level_of, only_puts, removal_time, time_of};
pub use encode::encode_mutations;
pub use encode::{encode, encode_removal};
pub(super) use key::HEADS_RANGE;
pub use key::SESSION_RANGE;
pub use key::{COMPARED_RANGE, DATA_RANGE, KEYS_RANGE, SLOT_LAST, namespace_range, slot_range_start};
pub use key::{KeyError, META_TAG, STORED_KEY_PREFIX_BYTES, StoredKey, StoredKeyBuf, slot_range_end};
pub(crate) use key::{session_client, session_key, slot_start_in};
pub(super) use parts::decode_part;
pub use parts::{DISCARD_PARTS, Parts};
pub use program::{NewCommand, NewWatched, Program, Watched, encode_program, program_bytes};
pub use program::{Stamp, encode_request, request_bytes};
pub(super) use record::DAMAGED_COLLECTION;
pub use record::{Body, Lengths};
pub use record::{LOST, LOST_VALUE};
pub use record::{RECORD_HEADER_BYTES, Record, RecordError};
pub use split::SplitEntry;

/// The client session of a write; retries carry the same client and sequence (thesis §6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// The client's id, chosen by the client at random.
    pub client: u64,
    /// The number of the write among those of its client; a retry repeats it.
    pub sequence: u64,
    /// The client has received the outcomes of all sequences below this one, so the state machine may forget
    /// them.
    pub acked_below: u64,
    /// A log position that the client knew before it first sent the write, so no entry up to it contains the
    /// write. `None` in entries of older versions: writes that the state machine does not remember then count
    /// as new.
    pub since: Option<u64>,
}

/// Condition of a compare-and-swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected<'a> {
    /// No visible value.
    Absent,
    /// A visible value of exactly this version.
    Version(u64),
    /// A visible value with exactly these bytes (the value alone, without its header).
    Value(&'a [u8]),
}

/// A value to write, as received from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewValue<'a> {
    /// The value.
    pub data: &'a [u8],
    /// Flags stored with the value, not interpreted. Reads return the lower four bits.
    pub flags: u8,
    /// Expiry time in milliseconds since the Unix epoch; 0 for never.
    pub expiry_ms: u64,
}

impl<'a> NewValue<'a> {
    /// Returns a value without flags that never expires.
    pub fn plain(data: &'a [u8]) -> Self {
        Self { data, flags: 0, expiry_ms: 0 }
    }
}

/// Location of a key: its namespace and its hash slot (computed by `net`'s slot function).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPlace {
    /// The namespace, for example a Redis database.
    pub namespace: u8,
    /// The hash slot, below 16384.
    pub slot: u16,
}

/// One mutation, as input of [`encode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation<'a> {
    /// Writes the value unconditionally.
    Put {
        /// Namespace and slot of the key.
        place: KeyPlace,
        /// The user's key.
        key: &'a [u8],
        /// The value to write.
        value: NewValue<'a>,
    },
    /// Removes the key.
    Delete {
        /// Namespace and slot of the key.
        place: KeyPlace,
        /// The user's key.
        key: &'a [u8],
    },
    /// If the condition holds, writes the key, or removes it if `new` is `None`.
    CompareAndSwap {
        /// Namespace and slot of the key.
        place: KeyPlace,
        /// The user's key.
        key: &'a [u8],
        /// The condition.
        expected: Expected<'a>,
        /// The new value; `None` removes the key.
        new: Option<NewValue<'a>>,
    },
}

/// One mutation, decoded from a payload; its parts are slices of the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op<'a> {
    /// Writes the record unconditionally.
    Put {
        /// The key in its stored form.
        key: StoredKey<'a>,
        /// Header and value, exactly as stored.
        record: Record<'a>,
    },
    /// Removes the key.
    Delete {
        /// The key in its stored form.
        key: StoredKey<'a>,
    },
    /// If the condition holds, writes the key, or removes it if `new` is `None`.
    CompareAndSwap {
        /// The key in its stored form.
        key: StoredKey<'a>,
        /// The condition.
        expected: Expected<'a>,
        /// Header and value to write; `None` removes the key.
        new: Option<Record<'a>>,
    },
}

/// A decoded payload; borrows from it.
#[derive(Clone, Debug)]
pub struct Command<'a> {
    /// The leader's clock at the proposal, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The version of every written value: the index of the entry that carries the command.
    pub version: u64,
    /// The feature level that determines the meaning of the command.
    pub level: Level,
    /// The session of the write, if the client uses deduplication.
    pub session: Option<Session>,
    /// The program, if the payload holds one instead of mutations.
    pub program: Option<Program<'a>>,
    ops: Ops<'a>,
}

impl Op<'_> {
    /// The key of the operation.
    pub fn key(&self) -> StoredKey<'_> {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::CompareAndSwap { key, .. } => *key,
        }
    }
}

impl<'a> Command<'a> {
    /// The mutations, in order; none for a program.
    pub fn ops(&self) -> Ops<'a> {
        self.ops.clone()
    }
}

/// The only known layout.
const FORMAT: u8 = crate::cluster::tag::COMMAND;
const FLAG_SESSION: u8 = 1;
/// Redis commands follow instead of mutations. A program has a session only with [`FLAG_ROUTE`].
const FLAG_PROGRAM: u8 = 2;
/// The program has a work limit. Programs in the log of an older version have none, because replaying must
/// repeat their first execution. Valid only with [`FLAG_PROGRAM`].
const FLAG_WORK_BOUND: u8 = 8;
/// The session contains [`Session::since`]. Valid only with [`FLAG_SESSION`].
const FLAG_SINCE: u8 = 4;
/// The puts of several requests follow instead of mutations. Valid only alone.
const FLAG_BUNDLE: u8 = 16;
/// The program says to which slots it was sent. From level 6 on; valid only with [`FLAG_WORK_BOUND`].
const FLAG_ROUTE: u8 = 32;
/// The program is a step of a transaction across shards. From level 8 on; valid only with all other flags of a program.
const FLAG_STEP: u8 = 128;
const FLAGS_OF_STEP: u8 = FLAG_PROGRAM | FLAG_WORK_BOUND | FLAG_ROUTE | FLAG_SESSION | FLAG_SINCE | FLAG_STEP;

/// True for the payload of a step of a transaction across shards.
#[inline]
pub fn is_step(payload: &[u8]) -> bool {
    payload.starts_with(&[FORMAT, FLAGS_OF_STEP])
}
const HEADER_BYTES: usize = 24;
const SESSION_BYTES: usize = 24;
const SINCE_BYTES: usize = 8;
const OP_HEADER_BYTES: usize = 16;
const KIND_PUT: u8 = 1;
const KIND_DELETE: u8 = 2;
const KIND_COMPARE_AND_SWAP: u8 = 3;
const EXPECTED_NONE: u8 = 0;
const EXPECTED_ABSENT: u8 = 1;
const EXPECTED_VERSION: u8 = 2;
const EXPECTED_VALUE: u8 = 3;

#[cfg(test)]
mod tests;
