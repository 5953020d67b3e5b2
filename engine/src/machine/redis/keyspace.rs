//! The interface of commands to one shard. The state machine implements it on the current batch, and reads
//! implement it on a replica's state.

use bytes::Bytes;

use crate::cluster::level::{self, Level};

/// Bit of [`Entry::flags`]: the value was written by a command that edits bytes in place (APPEND, SETRANGE,
/// SETBIT), and has the encoding `raw`.
pub const ENCODING_RAW: u8 = 1;

/// Bit of [`Entry::flags`]: the value is text even if it looks like an integer (INCRBYFLOAT), and has the
/// encoding `embstr` or `raw`, depending on its length.
pub const ENCODING_TEXT: u8 = 2;

/// Bit of [`Entry::flags`]: the value is an integer that Redis would not share (COPY); for OBJECT REFCOUNT.
pub const ENCODING_UNSHARED: u8 = 4;

/// A visible value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub data: Bytes,
    /// The `ENCODING_*` bits, which only OBJECT uses.
    pub flags: u8,
    /// Expiry time in milliseconds since the Unix epoch; 0 for never.
    pub expiry_ms: u64,
    /// Index of the log entry that wrote the value. Ignored by [`Keyspace::put`], because the state machine
    /// sets it.
    pub version: u64,
}

/// The keys of one shard in all namespaces, at one point in time.
pub trait Keyspace {
    /// Error of reading or changing the state.
    type Error;

    /// Returns the visible value of a key.
    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, Self::Error>;

    /// True if a key has a visible value. The value is not kept in memory, so there is no limit on the number
    /// of calls.
    fn exists(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Self::Error> {
        Ok(self.get(namespace, key)?.is_some())
    }

    /// Announces that these keys will be looked up. It changes no result.
    fn prefetch(&mut self, _namespace: u8, _keys: &[Bytes]) {}

    /// Stores a value, and replaces an existing one. A value that has expired by [`Keyspace::now_ms`] is
    /// stored too, but is never visible.
    fn put(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), Self::Error>;

    /// Counts bytes that a command is about to process, in addition to the values that it gets and puts.
    /// Called before the command changes anything.
    fn work(&mut self, _bytes: usize) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Removes a key, if it exists.
    fn delete(&mut self, namespace: u8, key: &[u8]) -> Result<(), Self::Error>;

    /// Returns what `WATCH` remembers of a key without a visible value. 0 means only that the key is absent; a keyspace
    /// that records removals returns a mark, by which it can tell later whether the key was written in between.
    fn absence(&mut self, _namespace: u8, _key: &[u8]) -> Result<u64, Self::Error> {
        Ok(0)
    }

    /// The time that determines which values have expired, in milliseconds since the Unix epoch. For a write
    /// it is the leader's stamp in the log entry, so all replicas agree; for a read it is the leader's time.
    /// It advances with real time, even if wall clocks are changed.
    fn now_ms(&self) -> u64;

    /// The difference between [`Keyspace::now_ms`] and the wall clocks. It converts between stored expiry
    /// times and times of day in commands and replies.
    fn ahead_ms(&self) -> i64 {
        0
    }

    /// The feature level that determines the meaning of commands. For a write it is part of the log entry, so all
    /// replicas agree.
    fn level(&self) -> Level {
        level::NEWEST
    }

    /// Size limit for stored values.
    fn value_bytes_max(&self) -> usize;
}
