//! Redis' serialization format RDB: the payloads of DUMP and RESTORE, and whole snapshot files.
//!
//! ```text
//!   payload = type | value | version u16 | CRC-64 of everything before u64        little-endian
//!   string  = length, bytes
//!           | 0xC0 i8 | 0xC1 i16 | 0xC2 i32                         an integer, little-endian
//!           | 0xC3 compressed length, length, LZF data
//!   length  = 00 + 6 bits | 01 + 14 bits | 0x80 u32 | 0x81 u64      big-endian
//! ```
//!
//! DUMP writes version 10 (Redis 7.0) without compression, and Valkey's for a hash with expiring fields. Newer servers write other versions (Redis 7.2: 11,
//! Valkey 9: 80); [`in_known_version`] changes that number before a payload gets to a shard, so that all replicas,
//! also those of an older release, store the same. RESTORE runs in the state machine, so the set of encodings that
//! it accepts belongs to the feature level (`Dialect`).
//!
//! No input causes a panic, and memory is allocated only for bytes that have been read.

mod input;
pub(crate) mod packed;
mod snapshot;
mod value;

use std::ops::ControlFlow;

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc, Table};
use feature_level::Level;

use self::input::Input;
pub use self::snapshot::{Item, SnapshotError, Unsupported, read_snapshot};
pub(crate) use self::value::HASH_TTL_VALKEY;
pub use self::value::Piece;
use crate::arguments::integer;
use crate::{Kind, REPLY_BYTES_MAX};

/// The command that adds fields with their expiry times to a hash.
pub const HRESTORE: &str = "RINGKV.HRESTORE";
/// The command that removes expired fields. It must follow the last [`HRESTORE`] of a key.
pub const PURGE: &str = "RINGKV.PURGE";

static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
const TYPE_STRING: u8 = 0;
const VERSION: u16 = 10;
/// Valkey's own versions begin here. The lower ones are those of Redis.
pub(crate) const VALKEY_VERSION_MIN: u16 = 80;
const FOOTER_BYTES: usize = 10;
/// Maximum length of a 32-bit integer's text.
const INTEGER_TEXT_BYTES_MAX: usize = 11;

/// The meaning of type numbers. Redis and Valkey agree only up to 21.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    /// What RESTORE accepts at feature level 6: the types of Redis 7.4, and only streams whose counters are right.
    Level6,
    Redis,
    Valkey,
}

impl Dialect {
    fn of_payloads(level: Level) -> Dialect {
        if level.restores_newer_encodings() { Dialect::Redis } else { Dialect::Level6 }
    }
}

/// Reason why a payload is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RdbError {
    /// The payload has a newer version or a wrong checksum.
    Checksum,
    /// The payload does not hold a valid value.
    Format,
    /// The value cannot be stored.
    Unsupported(Unsupported),
}

/// Returns the payload of a string.
pub(crate) fn encode(value: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(value.len() + FOOTER_BYTES + 10);
    out.push(TYPE_STRING);
    put_string(&mut out, value);
    with_footer(out)
}

/// Returns the first byte of the payloads that DUMP writes for a type.
pub(crate) fn plain_type(kind: Kind) -> u8 {
    match kind {
        Kind::String | Kind::Paged => TYPE_STRING,
        Kind::List => value::LIST,
        Kind::Set => value::SET,
        Kind::Hash => value::HASH,
        Kind::SortedSet => value::ZSET_2,
        Kind::Stream => value::STREAM_2,
    }
}

pub(crate) fn put_string(out: &mut Vec<u8>, value: &[u8]) {
    match integer(value).filter(|_| value.len() <= INTEGER_TEXT_BYTES_MAX) {
        Some(number) if i8::try_from(number).is_ok() => put_integer(out, 0xc0, number, 1),
        Some(number) if i16::try_from(number).is_ok() => put_integer(out, 0xc1, number, 2),
        Some(number) if i32::try_from(number).is_ok() => put_integer(out, 0xc2, number, 4),
        _ => {
            put_length(out, value.len() as u64);
            out.extend_from_slice(value);
        }
    }
}

fn put_integer(out: &mut Vec<u8>, kind: u8, number: i64, bytes: usize) {
    out.push(kind);
    out.extend_from_slice(&number.to_le_bytes()[..bytes]);
}

pub(crate) fn put_length(out: &mut Vec<u8>, length: u64) {
    if let Ok(short @ 0..=0x3f) = u8::try_from(length) {
        out.push(short);
    } else if let Ok(middle @ 0..=0x3fff) = u16::try_from(length) {
        out.extend_from_slice(&(0x4000 | middle).to_be_bytes());
    } else if let Ok(long) = u32::try_from(length) {
        out.push(0x80);
        out.extend_from_slice(&long.to_be_bytes());
    } else {
        out.push(0x81);
        out.extend_from_slice(&length.to_be_bytes());
    }
}

/// Converts a payload with a newer version. Returns every other payload unchanged, also one with a type that only Valkey has:
/// without its version, it would be taken for a type of Redis.
pub fn in_known_version(payload: Bytes) -> Bytes {
    let Some((body, version, checksum)) = parts(&payload) else { return payload };
    let is_valkeys_own = version >= VALKEY_VERSION_MIN
        && body.first().is_some_and(|&code| code > value::HASH_TTL_VALKEY && code != snapshot::FUNCTION);
    // The release candidates of Redis 7.4 gave this number to another encoding.
    let is_draft = version < VALKEY_VERSION_MIN && body.first() == Some(&HASH_TTL_VALKEY);
    if version <= VERSION
        || is_valkeys_own
        || is_draft
        || CHECKSUM.checksum(&payload[..body.len() + 2]) != checksum
    {
        return payload;
    }
    with_footer(body.to_vec())
}

/// Splits a payload into the serialized value, its version and the checksum.
fn parts(payload: &[u8]) -> Option<(&[u8], u16, u64)> {
    let (body, footer) = payload.split_last_chunk::<FOOTER_BYTES>()?;
    let version = u16::from_le_bytes([footer[0], footer[1]]);
    let checksum = u64::from_le_bytes(footer[2..].try_into().expect("eight bytes"));
    Some((body, version, checksum))
}

/// Appends the version and the checksum.
pub(crate) fn with_footer(out: Vec<u8>) -> Bytes {
    with_version(out, VERSION)
}

pub(crate) fn with_version(mut out: Vec<u8>, version: u16) -> Bytes {
    out.extend_from_slice(&version.to_le_bytes());
    let checksum = CHECKSUM.checksum(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out.into()
}

/// Returns a payload without its footer.
fn checked(payload: &[u8], version_max: u16) -> Result<&[u8], RdbError> {
    let (body, version, checksum) = parts(payload).ok_or(RdbError::Checksum)?;
    if version > version_max || CHECKSUM.checksum(&payload[..body.len() + 2]) != checksum {
        return Err(RdbError::Checksum);
    }
    Ok(body)
}

/// Returns the type that a payload claims to hold, unless that is a string.
pub(crate) fn collection_kind(payload: &[u8], level: Level) -> Option<Kind> {
    value::kind(*payload.first()?, Dialect::of_payloads(level)).filter(|&kind| kind != Kind::String)
}

/// Returns the string in a payload. Decompression stops at the limit, whatever length the payload states.
pub(crate) fn decode(payload: &[u8], value_bytes_max: usize) -> Result<Bytes, RdbError> {
    let mut value = checked(payload, VERSION)?.strip_prefix(&[TYPE_STRING]).ok_or(RdbError::Format)?;
    let mut input = Input::of_payload(&mut value, value_bytes_max);
    input.string(usize::MAX).map_err(|_| RdbError::Format)?.ok_or(RdbError::Unsupported(Unsupported::TooLong))
}

/// Passes the pieces of the collection in a payload to `visit`. If that breaks, the result is an error.
pub(crate) fn decode_collection(
    payload: &[u8],
    level: Level,
    element_bytes_max: usize,
    hold: &dyn Fn(usize) -> bool,
    visit: &mut dyn FnMut(Piece) -> ControlFlow<()>,
) -> Result<(), RdbError> {
    let (dialect, version_max) = match Dialect::of_payloads(level) {
        Dialect::Redis if payload.first() == Some(&HASH_TTL_VALKEY) => (Dialect::Valkey, VALKEY_VERSION_MIN),
        dialect => (dialect, VERSION),
    };
    let (&code, mut value) = checked(payload, version_max)?.split_first().ok_or(RdbError::Format)?;
    let mut input = Input::of_payload(&mut value, REPLY_BYTES_MAX);
    input.hold = hold;
    // Strings and pending entries are read into growing vectors.
    input.reserve(3 * payload.len()).map_err(|_| RdbError::Format)?;
    let problem = match code {
        HASH_TTL_VALKEY if dialect == Dialect::Level6 => Some(Unsupported::FieldExpiry),
        _ => {
            value::read(&mut input, code, dialect, element_bytes_max, visit).map_err(|_| RdbError::Format)?
        }
    };
    problem.map(RdbError::Unsupported).map_or(Ok(()), Err)
}

/// Returns the payload of FUNCTION DUMP for the code of these libraries.
pub fn encode_libraries(codes: &[Bytes]) -> Bytes {
    let mut out = Vec::new();
    for code in codes {
        out.push(snapshot::FUNCTION);
        put_string(&mut out, code);
    }
    with_footer(out)
}

/// Returns the code of the libraries in a payload of FUNCTION DUMP, at most `bytes_max` in all, or the error reply.
pub fn decode_libraries(payload: &[u8], mut bytes_max: usize) -> Result<Vec<Bytes>, &'static str> {
    const INVALID: &str = "ERR failed loading the given functions payload";
    let mut body = checked(payload, VERSION).map_err(|_| "ERR DUMP payload version or checksum are wrong")?;
    let (mut input, mut codes) = (Input::of_payload(&mut body, bytes_max), Vec::new());
    while let Ok(code) = input.byte() {
        if code != snapshot::FUNCTION {
            return Err("ERR given type is not a function");
        }
        let code = input.string(bytes_max).ok().flatten().filter(|code| !code.is_empty()).ok_or(INVALID)?;
        bytes_max = bytes_max.checked_sub(code.len()).ok_or(INVALID)?;
        codes.push(code);
    }
    Ok(codes)
}

#[cfg(test)]
mod tests;
