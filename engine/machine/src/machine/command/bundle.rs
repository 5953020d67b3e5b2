//! Bundles: entries with the puts of several requests. Raft, the log and the messages then cost per bundle.
//!
//! ```text
//! bundle = header put*                     the header of a command, with `FLAG_BUNDLE` and the number of puts
//! put    = flags u8 (as in a header) | reserved u8 | stored key length u16 | record length u16 | checksum u32
//!        | session? | stored key | record
//! ```
//!
//! The checksum is that of the record, or 0. Pointers to values need it, and the checksum of the entry is derived from it, so
//! the leader reads each value once, and the followers never.
//!
//! Invariant: every record carries the bundle's version. So the leader must not put a key into a bundle twice.

use bytes::Bytes;
use net::version::Level;
use wal::Checksum;

use super::compress::compressed;
use super::decode::{Cursor, DecodeError, u32_at, u64_at};
use super::key::{STORED_KEY_PREFIX_BYTES, StoredKey, slot_range_start};
use super::record::{RECORD_HEADER_BYTES, Record, compressed_header, header};
use super::{
    FLAG_BUNDLE, FLAG_SESSION, FLAG_SINCE, FORMAT, HEADER_BYTES, KeyPlace, SESSION_BYTES, SINCE_BYTES,
    Session,
};
use crate::width::usize_of;

/// Limit on the key and the value of a bundled put, together. A larger put gains nothing.
pub const BUNDLED_BYTES_MAX: usize = 32 << 10;
/// The most that a put adds to a bundle besides its key and its value.
pub const BUNDLED_OVERHEAD_BYTES: usize =
    PUT_HEADER_BYTES + SESSION_BYTES + SINCE_BYTES + STORED_KEY_PREFIX_BYTES + RECORD_HEADER_BYTES;
const PUT_HEADER_BYTES: usize = 10;
const CHECKSUM_AT: usize = 6;

/// One put, as input of [`encode_bundle`].
#[derive(Clone, Copy, Debug)]
pub struct NewPut<'a> {
    pub session: Option<Session>,
    pub place: KeyPlace,
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Milliseconds since the Unix epoch; 0 for never.
    pub expiry_ms: u64,
}

/// A decoded bundle; borrows from its payload.
#[derive(Clone, Copy, Debug)]
pub struct Bundle<'a> {
    /// The leader's clock at the proposal, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The version of every value: the index of the entry.
    pub version: u64,
    pub level: Level,
    count: usize,
    payload: &'a [u8],
}

/// One put of a bundle.
#[derive(Clone, Copy, Debug)]
pub struct BundledPut<'a> {
    pub session: Option<Session>,
    pub key: StoredKey<'a>,
    pub record: Record<'a>,
    /// The checksum of the record.
    pub checksum: Checksum,
}

impl<'a> Bundle<'a> {
    /// Returns the puts, in order.
    pub fn puts(&self) -> impl ExactSizeIterator<Item = BundledPut<'a>> + use<'a> {
        let mut cursor = Cursor { payload: self.payload, at: HEADER_BYTES };
        (0..self.count)
            .map(move |op| take_put(&mut cursor, op).expect("every put was checked when it was decoded"))
    }
}

/// Encodes a bundle with one allocation of the exact size. Returns the payload and its checksum.
///
/// # Panics
/// If a put exceeds [`BUNDLED_BYTES_MAX`].
pub fn encode_bundle(
    time_ms: u64,
    version: u64,
    level: Level,
    compresses: bool,
    puts: &[NewPut<'_>],
) -> (Bytes, Checksum) {
    let packed: Vec<_> = puts.iter().map(|put| compresses.then(|| compressed(put.value)).flatten()).collect();
    let bytes = |(put, packed): (&NewPut<'_>, &Option<Vec<u8>>)| {
        let session = put.session.map_or(0, |it| SESSION_BYTES + it.since.map_or(0, |_| SINCE_BYTES));
        let record = RECORD_HEADER_BYTES + packed.as_ref().map_or(put.value.len(), Vec::len);
        PUT_HEADER_BYTES + session + STORED_KEY_PREFIX_BYTES + put.key.len() + record
    };
    let total = HEADER_BYTES + puts.iter().zip(&packed).map(bytes).sum::<usize>();
    let mut payload = Vec::with_capacity(total);
    payload.extend_from_slice(&[FORMAT, FLAG_BUNDLE]);
    payload.extend_from_slice(&level.0.to_le_bytes());
    payload.extend_from_slice(&u32::try_from(puts.len()).expect("a bundle has few puts").to_le_bytes());
    payload.extend_from_slice(&time_ms.to_le_bytes());
    payload.extend_from_slice(&version.to_le_bytes());
    // The checksum of the payload up to `summed`.
    let (mut crc, mut summed) = (0, 0);
    for (put, packed) in puts.iter().zip(&packed) {
        let (head, value) = match packed {
            Some(packed) => (compressed_header(0, put.expiry_ms, version), &packed[..]),
            None => (header(0, put.expiry_ms, version), put.value),
        };
        let start = payload.len();
        put_head(&mut payload, put, head.len() + value.len());
        let record = payload.len();
        payload.extend_from_slice(&head);
        payload.extend_from_slice(value);
        let checksum = Checksum::of(&payload[record..]);
        if checksum.is_known() {
            payload[start + CHECKSUM_AT..start + PUT_HEADER_BYTES].copy_from_slice(&checksum.0.to_le_bytes());
            crc =
                checksum.append_to(crc32c::crc32c_append(crc, &payload[summed..record]), &payload[record..]);
            summed = payload.len();
        }
    }
    assert_eq!(payload.len(), total, "the size of a bundle was computed wrong");
    let checksum = match summed {
        0 => Checksum::of(&payload),
        _ => Checksum(crc32c::crc32c_append(crc, &payload[summed..])),
    };
    (payload.into(), checksum)
}

/// Appends all of a put that comes before its record.
fn put_head(payload: &mut Vec<u8>, put: &NewPut<'_>, record_bytes: usize) {
    let narrow = |bytes: usize| u16::try_from(bytes).expect("a bundled put is small").to_le_bytes();
    let ([key_low, key_high], [record_low, record_high]) =
        (narrow(STORED_KEY_PREFIX_BYTES + put.key.len()), narrow(record_bytes));
    let flags = put.session.map_or(0, |session| FLAG_SESSION | session.since.map_or(0, |_| FLAG_SINCE));
    payload.extend_from_slice(&[flags, 0, key_low, key_high, record_low, record_high, 0, 0, 0, 0]);
    if let Some(Session { client, sequence, acked_below, since }) = put.session {
        payload.extend_from_slice([client, sequence, acked_below].map(u64::to_le_bytes).as_flattened());
        if let Some(since) = since {
            payload.extend_from_slice(&since.to_le_bytes());
        }
    }
    payload.extend_from_slice(&slot_range_start(put.place.namespace, put.place.slot));
    payload.extend_from_slice(put.key);
}

/// Returns the number of puts in a bundle; `None` for the payloads of other entries. Reads only the header.
pub fn bundled_puts(payload: &[u8]) -> Option<usize> {
    (payload.len() >= HEADER_BYTES && payload[..2] == [FORMAT, FLAG_BUNDLE])
        .then(|| usize_of(u32_at(payload, 4)))
}

/// Starts to load the heads of the puts in a bundle. Each head leads to the next one, so this assumes puts of equal size.
pub fn prefetch_puts(payload: &[u8]) {
    const HEAD_BYTES: usize = 96;
    let Some(count @ 1..) = bundled_puts(payload) else { return };
    let puts = &payload[HEADER_BYTES..];
    puts.chunks(HEAD_BYTES.max(puts.len() / count)).for_each(|put| cpu_cache::load_start(put, HEAD_BYTES));
}

/// Returns the clients of the sessions in a bundle. The payload is not checked, so they serve only as hints.
pub(crate) fn bundled_clients(payload: &[u8]) -> impl Iterator<Item = u64> {
    let mut cursor = Cursor { payload, at: HEADER_BYTES };
    let sessions = (0..bundled_puts(payload).unwrap_or(0)).map_while(move |_| {
        let header = cursor.take_array::<PUT_HEADER_BYTES>("a put's header").ok()?;
        let session = cursor.take_session(header[0]).ok()?;
        cursor.take(lengths_in(header).iter().sum(), "a put").ok().map(|_| session)
    });
    sessions.filter_map(|session| Some(session?.client))
}

/// Decodes a payload, and checks all of it. Returns `None` for the payloads of other entries.
pub fn decode_bundle(payload: &[u8]) -> Option<Result<Bundle<'_>, DecodeError>> {
    let (count, header) = (bundled_puts(payload)?, payload);
    let bundle = Bundle {
        time_ms: u64_at(header, 8),
        version: u64_at(header, 16),
        level: Level(u16::from_le_bytes([header[2], header[3]])),
        count,
        payload,
    };
    Some(check(&bundle).map(|()| bundle))
}

fn check(bundle: &Bundle<'_>) -> Result<(), DecodeError> {
    let mut cursor = Cursor { payload: bundle.payload, at: HEADER_BYTES };
    for op in 0..bundle.count {
        let found = take_put(&mut cursor, op)?.record.version();
        if found != bundle.version {
            return Err(DecodeError::Version { op, found, expected: bundle.version });
        }
    }
    match bundle.payload.len() - cursor.at {
        0 => Ok(()),
        bytes => Err(DecodeError::Trailing { bytes }),
    }
}

/// Returns the lengths of a put's key and record.
#[inline(always)]
fn lengths_in(header: &[u8; PUT_HEADER_BYTES]) -> [usize; 2] {
    [2, 4].map(|at| usize::from(u16::from_le_bytes([header[at], header[at + 1]])))
}

#[inline(always)]
fn take_put<'a>(cursor: &mut Cursor<'a>, op: usize) -> Result<BundledPut<'a>, DecodeError> {
    let at = cursor.at;
    let header = cursor.take_array::<PUT_HEADER_BYTES>("a put's header")?;
    if ![0, FLAG_SESSION, FLAG_SESSION | FLAG_SINCE].contains(&header[0]) {
        return Err(DecodeError::Flags { found: header[0] });
    }
    if header[1] != 0 {
        return Err(DecodeError::Reserved { at: at + 1 });
    }
    let [key_bytes, record_bytes] = lengths_in(header);
    let session = cursor.take_session(header[0])?;
    let key = StoredKey::parse(cursor.take(key_bytes, "a key")?)
        .map_err(|source| DecodeError::Key { op, source })?;
    let record = Record::parse(cursor.take(record_bytes, "a record")?);
    let record = record.map_err(|source| DecodeError::Record { op, source })?;
    Ok(BundledPut { session, key, record, checksum: Checksum(u32_at(header, CHECKSUM_AT)) })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{decode, level_of, time_of};
    use super::*;
    use crate::cluster::level::Level;

    type Parts = (Option<(u64, Option<u64>)>, Vec<u8>, Vec<u8>, u64);

    fn parts() -> impl Strategy<Value = Vec<Parts>> {
        let bytes = |sizes| prop::collection::vec(any::<u8>(), sizes);
        let value = prop_oneof![bytes(0..40), bytes(990..1100)];
        prop::collection::vec((any::<Option<(u64, Option<u64>)>>(), bytes(0..9), value, any::<u64>()), 0..5)
    }

    fn puts(parts: &[Parts]) -> Vec<NewPut<'_>> {
        let stamp = |(client, since)| Session { client, sequence: 3, acked_below: 2, since };
        let place = KeyPlace { namespace: 1, slot: 300 };
        (parts.iter())
            .map(|(session, key, value, expiry_ms)| NewPut {
                session: session.map(stamp),
                place,
                key,
                value,
                expiry_ms: *expiry_ms,
            })
            .collect()
    }

    proptest! {
        #[test]
        fn a_bundle_is_decoded_as_it_was_encoded(parts in parts()) {
            let puts = puts(&parts);
            let (payload, checksum) = encode_bundle(7, 9, Level(5), false, &puts);
            prop_assert_eq!(checksum.0, Checksum::of(&payload).0);
            prop_assert_eq!((time_of(&payload), level_of(&payload)), (Some(7), Some(Some(Level(5)))));
            prop_assert!(decode(&payload).is_err());
            let bundle = decode_bundle(&payload).expect("a bundle").expect("an encoder's payload");
            prop_assert_eq!((bundle.time_ms, bundle.version, bundle.puts().len()), (7, 9, puts.len()));
            prop_assert!(bundled_clients(&payload).eq(puts.iter().filter_map(|put| Some(put.session?.client))));
            for (found, put) in bundle.puts().zip(&puts) {
                prop_assert_eq!((found.session, found.key.user_key(), found.key.slot()), (put.session, put.key, 300));
                prop_assert_eq!(found.record.as_bytes(), [&header(0, put.expiry_ms, 9), put.value].concat());
                prop_assert_eq!(found.checksum.0, Checksum::of(found.record.as_bytes()).0);
            }
        }

        #[test]
        fn a_damaged_bundle_never_panics(parts in parts(), at: prop::sample::Index, flip in 1..=u8::MAX) {
            let mut payload = encode_bundle(7, 9, Level(5), false, &puts(&parts)).0.to_vec();
            let at = at.index(payload.len());
            prop_assert!(!matches!(decode_bundle(&payload[..at]), Some(Ok(_))));
            payload[at] ^= flip;
            // The hints are taken before a payload is checked.
            for unchecked in [&payload[..at], &payload] {
                prefetch_puts(unchecked);
                prop_assert!(bundled_clients(unchecked).count() <= unchecked.len() / SESSION_BYTES);
            }
            if let Some(Ok(bundle)) = decode_bundle(&payload) {
                prop_assert!(bundle.puts().all(|put| put.record.version() == bundle.version));
            }
        }
    }
}
