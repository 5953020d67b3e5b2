//! Stored values: a fixed header, then the user's bytes.
//!
//! ```text
//! record = kind u8 | flags u8 | reserved u16 | expiry_ms u64 | version u64 | value     little-endian
//! ```
//!
//! In a record of kind 2 the value is compressed: see `compress`. In one of kind 3 it is the head of a collection, whose
//! type is in the upper bits of the flags. Those bits mean nothing in the other kinds, so no put can forge a collection.

use std::borrow::Cow;

use bytes::Bytes;
use thiserror::Error;

use super::compress;
use super::decode::u64_at;
use crate::machine::redis::{self, BodyId, Entry, Kind};
use crate::store::values::stand_in;
use crate::store::{
    COMPRESSED_KIND as KIND_COMPRESSED_STRING, HEAD_KIND, HEADER_BYTES, STRING_KIND as KIND_STRING,
};

/// Length of the header before the user's value.
pub const RECORD_HEADER_BYTES: usize = HEADER_BYTES;
const DAMAGED: RecordError = RecordError::Kind { found: KIND_COMPRESSED_STRING };
/// The error for a [lost](crate::store::values::lost) value.
pub const LOST: RecordError = RecordError::Kind { found: 0xFF };
/// What the client is told then.
pub const LOST_VALUE: &str =
    "the value of the key is lost, because it was damaged on all replicas; overwrite or delete the key";
/// The error for a head or a row that is missing or cannot be decoded.
pub(in crate::machine) const DAMAGED_COLLECTION: RecordError = RecordError::Kind { found: HEAD_KIND };

/// Reason why bytes are not a record: corruption, or data of a newer version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RecordError {
    /// The record is shorter than the header.
    #[error("a record has at least {RECORD_HEADER_BYTES} bytes, found {found}")]
    Short {
        /// Number of bytes.
        found: usize,
    },
    /// This version does not know the type, or the type says that the value is compressed and it cannot be expanded.
    #[error("value type {found} is unknown, or the value is damaged")]
    Kind {
        /// The type byte.
        found: u8,
    },
    /// Reserved bytes are not zero.
    #[error("reserved header bytes are {found:#06x} instead of zero")]
    Reserved {
        /// The value of the reserved bytes.
        found: u16,
    },
}

/// A stored value with its header, borrowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a>(&'a [u8]);

impl<'a> Record<'a> {
    /// Checks the header of `bytes`.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, RecordError> {
        let Some((header, _)) = bytes.split_first_chunk::<RECORD_HEADER_BYTES>() else {
            return Err(RecordError::Short { found: bytes.len() });
        };
        if !matches!(header[0], KIND_STRING | KIND_COMPRESSED_STRING | HEAD_KIND) {
            return Err(RecordError::Kind { found: header[0] });
        }
        let reserved = u16::from_le_bytes([header[2], header[3]]);
        if reserved != 0 {
            return Err(RecordError::Reserved { found: reserved });
        }
        Ok(Self(bytes))
    }

    /// Returns the header to store before a plain value.
    pub fn header(flags: u8, expiry_ms: u64, version: u64) -> [u8; RECORD_HEADER_BYTES] {
        header(flags, expiry_ms, version)
    }

    /// Header and value, exactly as stored.
    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// True if the value is the head of a collection.
    pub(crate) fn is_head(self) -> bool {
        self.0[0] == HEAD_KIND
    }

    /// The type of the value for Redis commands.
    pub(crate) fn redis_kind(self) -> Kind {
        if self.is_head() { Kind::of_flags(self.flags()) } else { Kind::String }
    }

    /// Returns a copy of the value, if it is the head of a collection.
    pub(in crate::machine) fn head(self) -> Option<Entry> {
        let data = self.is_head().then(|| Bytes::copy_from_slice(self.value()))?;
        Some(Entry { data, flags: self.flags(), expiry_ms: self.expiry_ms(), version: self.version() })
    }

    /// Returns the body of a collection that has one.
    pub(in crate::machine) fn body_id(self) -> Option<BodyId> {
        redis::head::body_of(&self.head()?)
    }

    /// The client's flags.
    pub fn flags(self) -> u8 {
        self.0[1]
    }

    /// Expiry time in milliseconds since the Unix epoch; 0 for never.
    pub fn expiry_ms(self) -> u64 {
        u64_at(self.0, 4)
    }

    /// Index of the entry that wrote the value.
    pub fn version(self) -> u64 {
        u64_at(self.0, 12)
    }

    /// True if the value is stored compressed.
    pub fn is_compressed(self) -> bool {
        self.0[0] == KIND_COMPRESSED_STRING
    }

    /// Returns the user's bytes, expanded if they are compressed.
    pub fn original(self) -> Result<Cow<'a, [u8]>, RecordError> {
        match self.is_compressed() {
            true if stand_in::is_lost(self.0) => Err(LOST),
            true => compress::expanded(self.value()).map(Cow::Owned).ok_or(DAMAGED),
            false => Ok(Cow::Borrowed(self.value())),
        }
    }

    /// The bytes after the header. They are the user's unless the value is compressed: see [`Self::original`].
    pub fn value(self) -> &'a [u8] {
        &self.0[RECORD_HEADER_BYTES..]
    }

    /// True if the value has not expired at `now_ms`. A value expires at its expiry time, not after it.
    pub fn is_visible(self, now_ms: u64) -> bool {
        let expiry_ms = self.expiry_ms();
        expiry_ms == 0 || now_ms < expiry_ms
    }
}

/// The size of a string of which only the header was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lengths {
    /// The length of the user's value.
    pub original_bytes: usize,
    /// The length of [`Record::value`].
    pub stored_bytes: usize,
}

/// The bytes after the header of a record. Compressed ones are expanded when they are first needed.
#[derive(Clone, Debug)]
pub enum Body {
    Plain(Bytes),
    Compressed { stored: Bytes, original_bytes: usize, original: Option<Bytes> },
}

impl Body {
    pub fn compressed(stored: Bytes) -> Result<Body, RecordError> {
        let original_bytes = compress::original_bytes(&stored).ok_or(DAMAGED)?;
        Ok(Body::Compressed { stored, original_bytes, original: None })
    }

    /// Returns the body of a lost value's marker or stand-in.
    pub(crate) fn lost(stored: Bytes) -> Body {
        Body::Compressed { stored, original_bytes: 0, original: None }
    }

    pub(crate) fn is_lost(&self) -> bool {
        matches!(self, Body::Compressed { original_bytes: 0, .. })
    }

    /// Returns the length of the user's value.
    pub(crate) fn original_bytes(&self) -> usize {
        match self {
            Body::Plain(data) => data.len(),
            Body::Compressed { original_bytes, .. } => *original_bytes,
        }
    }

    /// True if [`Self::original`] has to expand the value.
    pub(crate) fn needs_expanding(&self) -> bool {
        matches!(self, Body::Compressed { original: None, .. })
    }

    /// Returns the user's value.
    pub fn original(&mut self) -> Result<Bytes, RecordError> {
        match self {
            Body::Plain(data) | Body::Compressed { original: Some(data), .. } => Ok(data.clone()),
            Body::Compressed { original_bytes: 0, .. } => Err(LOST),
            Body::Compressed { stored, original, .. } => {
                Ok(original.insert(compress::expanded(stored).ok_or(DAMAGED)?.into()).clone())
            }
        }
    }

    /// Returns the user's value. A plain one costs no reference count.
    pub(crate) fn into_original(mut self) -> Result<Bytes, RecordError> {
        if let Body::Plain(data) = self { Ok(data) } else { self.original() }
    }

    /// Returns the two parts of the record to store.
    pub fn record(&self, flags: u8, expiry_ms: u64, version: u64) -> ([u8; RECORD_HEADER_BYTES], &[u8]) {
        match self {
            Body::Plain(data) => {
                let mut header = header(flags, expiry_ms, version);
                if Kind::of_flags(flags) != Kind::String {
                    header[0] = HEAD_KIND;
                }
                (header, data)
            }
            Body::Compressed { stored, .. } => (compressed_header(flags, expiry_ms, version), stored),
        }
    }
}

/// Returns the header of a plain value.
pub(super) fn header(flags: u8, expiry_ms: u64, version: u64) -> [u8; RECORD_HEADER_BYTES] {
    let mut header = [0; RECORD_HEADER_BYTES];
    header[0] = KIND_STRING;
    header[1] = flags;
    header[4..12].copy_from_slice(&expiry_ms.to_le_bytes());
    header[12..].copy_from_slice(&version.to_le_bytes());
    header
}

/// Returns the header of a compressed value.
pub(super) fn compressed_header(flags: u8, expiry_ms: u64, version: u64) -> [u8; RECORD_HEADER_BYTES] {
    let mut header = header(flags, expiry_ms, version);
    header[0] = KIND_COMPRESSED_STRING;
    header
}
