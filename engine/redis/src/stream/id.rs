//! The id of an entry: milliseconds and a sequence number.

use bytes::{Buf, Bytes};
use resp::Value;

use crate::arguments::{Halt, complaint, integer, word};

/// Redis refuses longer ids, even if they only have leading zeros.
const TEXT_BYTES_MAX: usize = 127;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(u128);

impl Id {
    pub(crate) const MIN: Id = Id(0);
    pub(crate) const MAX: Id = Id(u128::MAX);
    pub(crate) const BYTES: usize = 16;

    pub(crate) fn new(ms: u64, sequence: u64) -> Id {
        Id(u128::from(ms) << 64 | u128::from(sequence))
    }

    pub(crate) fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub(crate) fn sequence(self) -> u64 {
        self.0 as u64
    }

    pub(crate) fn next(self) -> Option<Id> {
        self.0.checked_add(1).map(Id)
    }

    /// Returns bytes that sort like the ids. RDB files have the same.
    pub(crate) fn key(self) -> [u8; Id::BYTES] {
        self.0.to_be_bytes()
    }

    pub(crate) fn of_bytes(bytes: [u8; Id::BYTES]) -> Id {
        Id(u128::from_be_bytes(bytes))
    }

    /// Removes an id from the start of stored bytes.
    pub(crate) fn take(bytes: &mut &[u8]) -> Option<Id> {
        bytes.try_get_u128().ok().map(Id)
    }

    /// Returns the id with which a key ends.
    pub(crate) fn of_key(key: &[u8]) -> Option<Id> {
        key.last_chunk().copied().map(Id::of_bytes)
    }

    pub(crate) fn text(self) -> Bytes {
        format!("{}-{}", self.ms(), self.sequence()).into()
    }

    pub(crate) fn reply(self) -> Value {
        Value::Bulk(self.text())
    }

    /// Parses `ms-sequence`, or `ms` for its first id.
    pub(crate) fn parse(text: &[u8]) -> Result<Id, Halt> {
        Id::parse_with(text, 0)
    }

    /// Like [`Id::parse`], but also accepts `-` and `+`. `ms` alone gets the given sequence number.
    pub(crate) fn parse_bound(text: &[u8], sequence: u64) -> Result<Id, Halt> {
        match word(text) {
            b"-" => Ok(Id::MIN),
            b"+" => Ok(Id::MAX),
            _ => Id::parse_with(text, sequence),
        }
    }

    /// Parses the start of an interval, which `(` excludes.
    pub(crate) fn parse_start(text: &[u8]) -> Result<Id, Halt> {
        let Some(excluded) = text.strip_prefix(b"(") else { return Id::parse_bound(text, 0) };
        Id::parse(excluded)?.next().ok_or(complaint("ERR invalid start ID for the interval"))
    }

    /// Parses the end of an interval, which `(` excludes.
    pub(crate) fn parse_end(text: &[u8]) -> Result<Id, Halt> {
        let Some(excluded) = text.strip_prefix(b"(") else { return Id::parse_bound(text, u64::MAX) };
        let previous = Id::parse_with(excluded, u64::MAX)?.0.checked_sub(1);
        previous.map(Id).ok_or(complaint("ERR invalid end ID for the interval"))
    }

    fn parse_with(text: &[u8], sequence: u64) -> Result<Id, Halt> {
        let mut parts = word(text).splitn(2, |&byte| byte == b'-').map(unsigned);
        match (parts.next().flatten(), parts.next().unwrap_or(Some(sequence))) {
            (Some(ms), Some(sequence)) if text.len() <= TEXT_BYTES_MAX => Ok(Id::new(ms, sequence)),
            _ => Err(complaint("ERR Invalid stream ID specified as stream command argument")),
        }
    }
}

/// Parses a part of an id. As in Redis, leading spaces, zeros and a plus sign are accepted.
fn unsigned(text: &[u8]) -> Option<u64> {
    match integer(text) {
        Some(number) => number.try_into().ok(),
        None => str::from_utf8(text.trim_ascii_start()).ok()?.parse().ok(),
    }
}
