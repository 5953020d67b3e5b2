//! Decodes payloads in place. One pass checks everything, so that iterating over the operations cannot fail.

use net::version::Level;
use thiserror::Error;

use super::key::{KeyError, StoredKey};
use super::record::{Record, RecordError};
use super::{
    Command, EXPECTED_ABSENT, EXPECTED_NONE, EXPECTED_VALUE, EXPECTED_VERSION, Expected, FLAG_BUNDLE,
    FLAG_PROGRAM, FLAG_ROUTE, FLAG_SESSION, FLAG_SINCE, FLAG_WORK_BOUND, FORMAT, HEADER_BYTES,
    KIND_COMPARE_AND_SWAP, KIND_DELETE, KIND_PUT, OP_HEADER_BYTES, Op, SESSION_BYTES, SINCE_BYTES, Session,
};
use crate::width::usize_of;

/// The flag combinations of commands and programs that this or an earlier version writes.
const KNOWN_FLAGS: [u8; 8] = [
    0,
    FLAG_SESSION,
    FLAG_SESSION | FLAG_SINCE,
    FLAG_PROGRAM,
    FLAG_PROGRAM | FLAG_WORK_BOUND,
    FLAG_PROGRAM | FLAG_WORK_BOUND | FLAG_ROUTE,
    FLAG_PROGRAM | FLAG_WORK_BOUND | FLAG_ROUTE | FLAG_SESSION | FLAG_SINCE,
    super::FLAGS_OF_STEP,
];

/// Returns the time of a command that removes expired values, or `None` for other payloads.
pub fn removal_time(payload: &[u8]) -> Option<u64> {
    let header: &[u8; HEADER_BYTES] = payload.try_into().ok()?;
    let (kind, rest) = header.split_first_chunk::<8>()?;
    (*kind == [FORMAT, 0, 0, 0, 0, 0, 0, 0]).then_some(())?;
    rest.first_chunk().map(|time_ms| u64::from_le_bytes(*time_ms))
}

/// Returns the leader's time in a command's header, or `None` for other payloads. Reads only the header.
pub fn time_of(payload: &[u8]) -> Option<u64> {
    let header = payload.first_chunk::<HEADER_BYTES>().filter(|header| header[0] == FORMAT)?;
    Some(u64_at(header, 8))
}

/// Returns the feature level of a command or program; `None` for all other payloads, and `Some(None)` if its format or
/// its flags are those of a newer version. Reads only the header.
pub fn level_of(payload: &[u8]) -> Option<Option<Level>> {
    let header = payload.first_chunk::<HEADER_BYTES>()?;
    match header[..4] {
        [FORMAT, flags, low, high] if flags == FLAG_BUNDLE || KNOWN_FLAGS.contains(&flags) => {
            Some(Some(Level(u16::from_le_bytes([low, high]))))
        }
        [FORMAT, ..] => Some(None),
        _ => None,
    }
}

/// Returns the level of a payload, and its number of mutations, puts or Redis commands. Reads only the header.
pub fn count_of(payload: &[u8]) -> Option<(Level, usize)> {
    level_of(payload)?.map(|level| (level, usize_of(u32_at(payload, 4))))
}

/// Returns the number of puts of a command that has nothing else. Reads only the headers.
pub fn only_puts(payload: &[u8]) -> Option<usize> {
    let (_, count) = count_of(payload).filter(|_| payload[1] & (FLAG_PROGRAM | FLAG_BUNDLE) == 0)?;
    let mut cursor = Cursor { payload, at: HEADER_BYTES };
    cursor.take_session(payload[1]).ok()?;
    for _ in 0..count {
        let header =
            cursor.take_array::<OP_HEADER_BYTES>("a header").ok().filter(|header| header[0] == KIND_PUT)?;
        cursor.take([4, 8, 12].map(|at| usize_of(u32_at(header, at))).iter().sum(), "a put").ok()?;
    }
    (count > 0).then_some(count)
}

/// Reason why a payload is not a command. The log is checksummed, so this is a bug or an entry of a newer
/// version. The replica must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The payload ends inside a part.
    #[error("the payload is truncated at byte {at}: {part} needs {needed} more bytes")]
    Truncated {
        /// The truncated part.
        part: &'static str,
        /// Byte offset at which the part begins or continues.
        at: usize,
        /// Number of missing bytes; there may be more.
        needed: usize,
    },
    /// This version does not know the layout.
    #[error("unknown command format {found}")]
    Format {
        /// The format byte.
        found: u8,
    },
    /// This version does not know the flags.
    #[error("unknown command flags {found:#04x}")]
    Flags {
        /// The flags byte.
        found: u8,
    },
    /// Reserved bytes are not zero.
    #[error("reserved bytes at {at} are not zero")]
    Reserved {
        /// Their byte offset.
        at: usize,
    },
    /// This version does not know the operation, or its parts contradict its type.
    #[error("operation {op} at byte {at} is malformed: {what}")]
    Op {
        /// Number of the operation, from 0.
        op: usize,
        /// Byte offset of the operation.
        at: usize,
        /// Description of the error.
        what: &'static str,
    },
    /// The key is not a stored data key.
    #[error("operation {op}: {source}")]
    Key {
        /// Number of the operation, from 0.
        op: usize,
        /// The error in the key.
        source: KeyError,
    },
    /// The header of a record is invalid.
    #[error("operation {op}: {source}")]
    Record {
        /// Number of the operation, from 0.
        op: usize,
        /// The error in the record.
        source: RecordError,
    },
    /// The version of a record differs from that of its command.
    #[error("operation {op} writes version {found}, but its command has version {expected}")]
    Version {
        /// Number of the operation, from 0.
        op: usize,
        /// The record's version.
        found: u64,
        /// The command's version.
        expected: u64,
    },
    /// Unexpected bytes follow the last operation.
    #[error("{bytes} unexpected bytes after the last operation")]
    Trailing {
        /// Number of unexpected bytes.
        bytes: usize,
    },
}

/// Decodes a payload. The command and its operations borrow from it.
pub fn decode(payload: &[u8]) -> Result<Command<'_>, DecodeError> {
    let mut cursor = Cursor { payload, at: 0 };
    let header = cursor.take_array::<HEADER_BYTES>("the header")?;
    if header[0] != FORMAT {
        return Err(DecodeError::Format { found: header[0] });
    }
    if !KNOWN_FLAGS.contains(&header[1]) {
        return Err(DecodeError::Flags { found: header[1] });
    }
    let is_program = header[1] & FLAG_PROGRAM != 0;
    let level = Level(u16::from_le_bytes([header[2], header[3]]));
    if level != Level(0) && !level.records_removals() && !is_program {
        return Err(DecodeError::Reserved { at: 2 });
    }
    let count = u32_at(header, 4);
    let time_ms = u64_at(header, 8);
    let version = u64_at(header, 16);
    let session = cursor.take_session(header[1])?;
    let mut ops = Ops { payload, at: cursor.at, remaining: count };
    let mut program = None;
    if !is_program {
        for op in 0..usize_of(count) {
            let decoded = cursor.take_op(op)?;
            check_version(op, &decoded, version)?;
        }
    } else {
        program = Some(cursor.take_program(count)?);
        ops.remaining = 0;
    }
    match payload.len() - cursor.at {
        0 => Ok(Command { time_ms, version, level, session, program, ops }),
        bytes => Err(DecodeError::Trailing { bytes }),
    }
}

/// The operations of a decoded payload, in order.
#[derive(Clone, Debug)]
pub struct Ops<'a> {
    payload: &'a [u8],
    at: usize,
    remaining: u32,
}

impl<'a> Iterator for Ops<'a> {
    type Item = Op<'a>;

    fn next(&mut self) -> Option<Op<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        let mut cursor = Cursor { payload: self.payload, at: self.at };
        let op = cursor.take_op(0).expect("decode checked every operation of this payload");
        self.at = cursor.at;
        Some(op)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (usize_of(self.remaining), Some(usize_of(self.remaining)))
    }
}

impl ExactSizeIterator for Ops<'_> {}

fn check_version(op: usize, decoded: &Op<'_>, expected: u64) -> Result<(), DecodeError> {
    let record = match decoded {
        Op::Put { record, .. } => Some(record),
        Op::CompareAndSwap { new, .. } => new.as_ref(),
        Op::Delete { .. } => None,
    };
    match record.map(|record| record.version()) {
        Some(found) if found != expected => Err(DecodeError::Version { op, found, expected }),
        _ => Ok(()),
    }
}

/// Read position in a payload.
pub(super) struct Cursor<'a> {
    pub(super) payload: &'a [u8],
    pub(super) at: usize,
}

impl<'a> Cursor<'a> {
    #[inline(always)]
    pub(super) fn take(&mut self, bytes: usize, part: &'static str) -> Result<&'a [u8], DecodeError> {
        let rest = &self.payload[self.at..];
        if rest.len() < bytes {
            return Err(DecodeError::Truncated { part, at: self.at, needed: bytes - rest.len() });
        }
        self.at += bytes;
        Ok(&rest[..bytes])
    }

    #[inline(always)]
    pub(super) fn take_array<const N: usize>(
        &mut self,
        part: &'static str,
    ) -> Result<&'a [u8; N], DecodeError> {
        let bytes = self.take(N, part)?;
        Ok(bytes.first_chunk().expect("take gives as many bytes as asked for"))
    }

    /// Takes a session, if `flags` say that one follows.
    #[inline(always)]
    pub(super) fn take_session(&mut self, flags: u8) -> Result<Option<Session>, DecodeError> {
        if flags & FLAG_SESSION == 0 {
            return Ok(None);
        }
        let session = self.take_array::<SESSION_BYTES>("the session")?;
        let [client, sequence, acked_below] = [0, 8, 16].map(|at| u64_at(session, at));
        let since = match flags & FLAG_SINCE {
            0 => None,
            _ => Some(u64::from_le_bytes(*self.take_array::<SINCE_BYTES>("the session")?)),
        };
        Ok(Some(Session { client, sequence, acked_below, since }))
    }

    #[inline(always)]
    fn take_op(&mut self, op: usize) -> Result<Op<'a>, DecodeError> {
        let at = self.at;
        let header = self.take_array::<OP_HEADER_BYTES>("an operation's header")?;
        let malformed = |what| DecodeError::Op { op, at, what };
        if header[3] != 0 {
            return Err(DecodeError::Reserved { at: at + 3 });
        }
        let has_new = match header[2] {
            0 => false,
            1 => true,
            _ => return Err(malformed("the record marker is not 0 or 1")),
        };
        let [key_bytes, expected_bytes, record_bytes] = [4, 8, 12].map(|at| usize_of(u32_at(header, at)));
        if !has_new && record_bytes != 0 {
            return Err(malformed("unexpected record"));
        }
        let key = StoredKey::parse(self.take(key_bytes, "a key")?)
            .map_err(|source| DecodeError::Key { op, source })?;
        let expected = self.take(expected_bytes, "an expected value")?;
        let record = self.take(record_bytes, "a record")?;
        let new = match has_new {
            false => None,
            true => Some(Record::parse(record).map_err(|source| DecodeError::Record { op, source })?),
        };
        let expected = parse_expected(header[1], expected).map_err(malformed)?;
        match (header[0], expected, new) {
            (KIND_PUT, None, Some(record)) => Ok(Op::Put { key, record }),
            (KIND_DELETE, None, None) => Ok(Op::Delete { key }),
            (KIND_COMPARE_AND_SWAP, Some(expected), new) => Ok(Op::CompareAndSwap { key, expected, new }),
            (KIND_PUT | KIND_DELETE | KIND_COMPARE_AND_SWAP, ..) => {
                Err(malformed("its parts do not match its type"))
            }
            _ => Err(malformed("unknown type")),
        }
    }
}

fn parse_expected(kind: u8, bytes: &[u8]) -> Result<Option<Expected<'_>>, &'static str> {
    match (kind, bytes) {
        (EXPECTED_NONE, []) => Ok(None),
        (EXPECTED_ABSENT, []) => Ok(Some(Expected::Absent)),
        (EXPECTED_VALUE, value) => Ok(Some(Expected::Value(value))),
        (EXPECTED_VERSION, version) => match version.try_into() {
            Ok(version) => Ok(Some(Expected::Version(u64::from_le_bytes(version)))),
            Err(_) => Err("an expected version is 8 bytes"),
        },
        (EXPECTED_NONE | EXPECTED_ABSENT, _) => Err("unexpected expected-value field"),
        _ => Err("unknown type of condition"),
    }
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}
