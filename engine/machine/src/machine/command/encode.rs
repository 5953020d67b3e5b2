//! Encodes payloads with one allocation of the exact size and one copy of each value.

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::compress::compressed;
use super::key::{STORED_KEY_PREFIX_BYTES, slot_range_start};
use super::record::{RECORD_HEADER_BYTES, compressed_header, header};
use super::{
    EXPECTED_ABSENT, EXPECTED_NONE, EXPECTED_VALUE, EXPECTED_VERSION, Expected, FLAG_SESSION, FLAG_SINCE,
    FORMAT, HEADER_BYTES, KIND_COMPARE_AND_SWAP, KIND_DELETE, KIND_PUT, KeyPlace, Mutation, NewValue,
    OP_HEADER_BYTES, SESSION_BYTES, SINCE_BYTES, Session,
};
use crate::cluster::level::Level;

/// Encodes a command of level 0; see [`encode_mutations`].
pub fn encode(time_ms: u64, version: u64, session: Option<Session>, mutations: &[Mutation<'_>]) -> Bytes {
    encode_mutations(time_ms, version, Level(0), false, session, mutations)
}

/// Encodes a command. `time_ms` is the leader's clock (milliseconds since the Unix epoch), `version` the index that the entry
/// will get, `level` the feature level of the cluster. If it `compresses`, the values that gain from that are compressed.
///
/// # Panics
/// If a key, a value or the number of mutations does not fit 32 bits, or a slot does not exist. The servers'
/// limits on requests are far lower.
pub fn encode_mutations(
    time_ms: u64,
    version: u64,
    level: Level,
    compresses: bool,
    session: Option<Session>,
    mutations: &[Mutation<'_>],
) -> Bytes {
    let pack = |mutation| new_value(mutation).filter(|_| compresses).and_then(|value| compressed(value.data));
    let packed: SmallVec<[Option<Vec<u8>>; 1]> = mutations.iter().map(pack).collect();
    let ops = || mutations.iter().zip(packed.iter().map(Option::as_deref));
    let ops_bytes: usize = ops().map(|(mutation, packed)| mutation_bytes(mutation, packed)).sum();
    let total = HEADER_BYTES + session.map_or(0, session_bytes) + ops_bytes;
    let mut payload = BytesMut::with_capacity(total);
    payload.put_u8(FORMAT);
    payload.put_u8(match session {
        None => 0,
        Some(Session { since: None, .. }) => FLAG_SESSION,
        Some(Session { since: Some(_), .. }) => FLAG_SESSION | FLAG_SINCE,
    });
    payload.put_u16_le(if level.records_removals() { level.0 } else { 0 });
    payload.put_u32_le(length(mutations.len()));
    payload.put_u64_le(time_ms);
    payload.put_u64_le(version);
    if let Some(session) = session {
        payload.put_u64_le(session.client);
        payload.put_u64_le(session.sequence);
        payload.put_u64_le(session.acked_below);
        if let Some(since) = session.since {
            payload.put_u64_le(since);
        }
    }
    for (mutation, packed) in ops() {
        put_mutation(&mut payload, version, mutation, packed);
    }
    assert_eq!(payload.len(), total, "the size of a payload was computed wrong");
    payload.freeze()
}

/// Encodes a command that only advances the clock, so that the state machine removes values that have expired
/// by then.
pub fn encode_removal(time_ms: u64, version: u64) -> Bytes {
    encode(time_ms, version, None, &[])
}

fn session_bytes(session: Session) -> usize {
    SESSION_BYTES + if session.since.is_some() { SINCE_BYTES } else { 0 }
}

fn new_value<'m, 'a>(mutation: &'m Mutation<'a>) -> Option<&'m NewValue<'a>> {
    match mutation {
        Mutation::Put { value, .. } => Some(value),
        Mutation::Delete { .. } => None,
        Mutation::CompareAndSwap { new, .. } => new.as_ref(),
    }
}

fn mutation_bytes(mutation: &Mutation<'_>, packed: Option<&[u8]>) -> usize {
    let (key, expected) = match mutation {
        Mutation::Put { key, .. } | Mutation::Delete { key, .. } => (key, 0),
        Mutation::CompareAndSwap { key, expected, .. } => (key, expected_bytes(expected)),
    };
    OP_HEADER_BYTES + STORED_KEY_PREFIX_BYTES + key.len() + expected + record_bytes(mutation, packed)
}

/// Returns the size of the mutation's record; 0 if it has none.
fn record_bytes(mutation: &Mutation<'_>, packed: Option<&[u8]>) -> usize {
    new_value(mutation).map_or(0, |value| RECORD_HEADER_BYTES + packed.unwrap_or(value.data).len())
}

fn expected_bytes(expected: &Expected<'_>) -> usize {
    match expected {
        Expected::Absent => 0,
        Expected::Version(_) => 8,
        Expected::Value(value) => value.len(),
    }
}

/// `packed` is the compressed form of the mutation's new value, if it has one.
fn put_mutation(payload: &mut BytesMut, version: u64, mutation: &Mutation<'_>, packed: Option<&[u8]>) {
    let (kind, place, key, expected) = match mutation {
        Mutation::Put { place, key, .. } => (KIND_PUT, place, key, None),
        Mutation::Delete { place, key } => (KIND_DELETE, place, key, None),
        Mutation::CompareAndSwap { place, key, expected, .. } => {
            (KIND_COMPARE_AND_SWAP, place, key, Some(expected))
        }
    };
    put_op_header(payload, kind, expected, key.len(), record_bytes(mutation, packed));
    put_key(payload, *place, key);
    match expected {
        None | Some(Expected::Absent) => {}
        Some(Expected::Version(version)) => payload.put_u64_le(*version),
        Some(Expected::Value(value)) => payload.put_slice(value),
    }
    if let Some(value) = new_value(mutation) {
        let header = if packed.is_some() { compressed_header } else { header };
        payload.put_slice(&header(value.flags, value.expiry_ms, version));
        payload.put_slice(packed.unwrap_or(value.data));
    }
}

fn put_op_header(
    payload: &mut BytesMut,
    kind: u8,
    expected: Option<&Expected<'_>>,
    key_bytes: usize,
    record_bytes: usize,
) {
    payload.put_u8(kind);
    payload.put_u8(match expected {
        None => EXPECTED_NONE,
        Some(Expected::Absent) => EXPECTED_ABSENT,
        Some(Expected::Version(_)) => EXPECTED_VERSION,
        Some(Expected::Value(_)) => EXPECTED_VALUE,
    });
    payload.put_u8(u8::from(record_bytes != 0));
    payload.put_u8(0);
    payload.put_u32_le(length(STORED_KEY_PREFIX_BYTES + key_bytes));
    payload.put_u32_le(length(expected.map_or(0, expected_bytes)));
    payload.put_u32_le(length(record_bytes));
}

fn put_key(payload: &mut BytesMut, place: KeyPlace, key: &[u8]) {
    payload.put_slice(&slot_range_start(place.namespace, place.slot));
    payload.put_slice(key);
}

pub(super) fn length(value: usize) -> u32 {
    u32::try_from(value)
        .expect("a length inside a payload fits 32 bits: limits are checked when a request is received")
}
