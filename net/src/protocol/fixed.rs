//! The most frequent messages without the FlatBuffers builder and verifier: a get, one put, and their answers.
//!
//! For these, the builder always produces the same layout. Each function below returns one layout as little-endian
//! words. An encoder writes them. A decoder reads the fields from their places, and accepts the metadata only if the
//! same function gives the same words again. Everything else takes the general path, which also reports all errors.
//!
//! **Invariant**: the bytes written, and the messages read, are exactly those of the general path.

use bytes::Bytes;

use super::{
    Answer, Mutation, MutationOutcome, Op, ReadConsistency, Reply, Request, SessionStamp, WriteConsistency,
    piece_len,
};
use crate::frame::Frame;
use crate::generated::client as wire;
use crate::types::{Limits, Value, wide};

/// Calls `write` with the metadata, the key and the value of a request, if that has a fixed layout.
#[inline]
pub(super) fn encode_request<R>(
    request: &Request,
    write: impl FnOnce(&[u8], &Bytes, &Bytes) -> R,
) -> Option<R> {
    let route = Route { shard: request.shard, epoch: request.epoch, namespace: request.namespace };
    // The builder leaves out fields that are zero.
    if route.shard == 0 || route.epoch == 0 {
        return None;
    }
    match &request.op {
        Op::Get { key, consistency: ReadConsistency::Linearizable } => {
            Some(write(get(route).map(u64::to_le_bytes).as_flattened(), key, &Bytes::new()))
        }
        Op::Write { session: Some(stamp), consistency: WriteConsistency::Strong, mutations } => {
            let [Mutation::Put { key, value, ttl_ms }] = &mutations[..] else { return None };
            let words = put(route, stamp, *ttl_ms, piece_len(key), piece_len(value))?;
            Some(write(words.map(u64::to_le_bytes).as_flattened(), key, value))
        }
        _ => None,
    }
}

/// Calls `write` with the metadata and the payload of a reply, if that has a fixed layout.
#[inline]
pub(super) fn encode_reply<R>(reply: &Reply, write: impl FnOnce(&[u8], &[u8]) -> R) -> Option<R> {
    match reply.result.as_ref().ok()? {
        Answer::Value { value: Some(Value { data, version: version @ 1.. }), freshness: None } => {
            Some(write(value(*version).map(u64::to_le_bytes).as_flattened(), data))
        }
        Answer::Written { index: index @ 1.., outcomes } => {
            let [MutationOutcome::Put { version }] = outcomes[..] else { return None };
            Some(write(written(*index, version).map(u64::to_le_bytes).as_flattened(), &[]))
        }
        _ => None,
    }
}

/// Returns the request of a frame, if it has a fixed layout and is valid.
#[inline]
pub(super) fn decode_request(frame: &Frame, limits: &Limits) -> Option<Request> {
    let payload = &frame.payload;
    let (route, op) = if let Some(words) = words(&frame.meta) {
        let route = Route::of(&words);
        if !same(words, get(route)) || payload.len() > wide(limits.key_bytes_max) {
            return None;
        }
        (route, Op::Get { key: payload.clone(), consistency: ReadConsistency::Linearizable })
    } else {
        let words: [u64; 19] = words(&frame.meta)?;
        let [.., client, sequence, acked_below, retry, _, since, _, ttl_ms, _, lengths, flags] = words;
        let stamp = SessionStamp { client, sequence, acked_below, retry: retry != 0, since: Some(since) };
        let (route, ttl_ms) = (Route::of(&words), (flags >> 56 != 0).then_some(ttl_ms));
        let (key_len, value_len) = (low(lengths), low(lengths >> 32));
        let is_valid = same(words, put(route, &stamp, ttl_ms, key_len, value_len)?)
            && key_len <= limits.key_bytes_max
            && value_len <= limits.value_bytes_max
            && limits.mutations_max > 0
            && payload.len().checked_sub(wide(key_len)) == Some(wide(value_len));
        if !is_valid {
            return None;
        }
        let (key, value) = (payload.slice(..wide(key_len)), payload.slice(wide(key_len)..));
        let mutations = vec![Mutation::Put { key, value, ttl_ms }];
        (route, Op::Write { session: Some(stamp), consistency: WriteConsistency::Strong, mutations })
    };
    Some(Request { id: frame.id, shard: route.shard, epoch: route.epoch, namespace: route.namespace, op })
}

/// Returns the answer of a frame, if it has a fixed layout and is valid.
#[inline]
pub(super) fn decode_answer(frame: &Frame) -> Option<Answer> {
    if let Some(words @ [.., version]) = words::<6>(&frame.meta) {
        let found = || Some(Value { data: frame.payload.clone(), version });
        return same(words, value(version)).then(|| Answer::Value { value: found(), freshness: None });
    }
    let words @ [.., index, _, version, _] = words::<9>(&frame.meta)?;
    (same(words, written(index, version)) && frame.payload.is_empty())
        .then(|| Answer::Written { index, outcomes: vec![MutationOutcome::Put { version }] })
}

/// The fields that all requests have.
#[derive(Clone, Copy)]
struct Route {
    shard: u32,
    epoch: u64,
    namespace: u8,
}

impl Route {
    fn of<const N: usize>(words: &[u64; N]) -> Route {
        Route { shard: low(words[4]), epoch: words[5], namespace: words[3].to_le_bytes()[6] }
    }

    /// Returns the table `Request`, with its vtable. The table of the operation is `op_offset` bytes behind its offset.
    fn words(self, op: wire::Op, op_offset: u64) -> [u64; 6] {
        let namespace_offset = if self.namespace == 0 { 0 } else { 6 };
        [
            bytes(0x1800_0000_0000_0000),
            bytes(0x0000_0e00_1800_0800),
            bytes(0x1000_0000_0700_0c00) | namespace_offset << 16,
            bytes(0x0e00_0000_0000_0000) | u64::from(self.namespace) << 48 | u64::from(op.0) << 56,
            u64::from(self.shard) | op_offset << 32,
            self.epoch,
        ]
    }
}

fn get(route: Route) -> [u64; 7] {
    // The table `Get` has no fields.
    let mut words = [bytes(0x0400_0400_0400_0000); 7];
    words[..6].copy_from_slice(&route.words(wire::Op::Get, 16));
    words
}

fn put(
    route: Route,
    stamp: &SessionStamp,
    ttl_ms: Option<u64>,
    key_len: u32,
    value_len: u32,
) -> Option<[u64; 19]> {
    let mut words = [0; 19];
    words[..6].copy_from_slice(&route.words(wire::Op::Write, 24));
    words[6..].copy_from_slice(&[
        // The table `Write`, with its vtable.
        bytes(0x0c00_3800_0000_0400),
        bytes(0x2800_2c00_0c00_0000),
        stamp.client,
        stamp.sequence,
        stamp.acked_below,
        stamp.retry.into(),
        bytes(0x0000_0000_1000_0000),
        stamp.since?,
        // A vector of one `Mutation`.
        bytes(0x0000_0000_0100_0000),
        ttl_ms.unwrap_or(0),
        0,
        u64::from(key_len) | u64::from(value_len) << 32,
        bytes(0x0000_0000_0000_0100) | u64::from(ttl_ms.is_some()) << 56,
    ]);
    Some(words)
}

fn value(version: u64) -> [u64; 6] {
    [
        // The table `Reply`, with its vtable.
        bytes(0x0c00_0000_0800_0c00),
        bytes(0x0700_0800_0800_0000),
        bytes(0x0000_0001_0c00_0000),
        // The table `ValueAnswer`, with its vtable.
        bytes(0x0800_1000_0700_0800),
        bytes(0x0800_0000_0000_0001),
        version,
    ]
}

fn written(index: u64, version: u64) -> [u64; 9] {
    [
        // The table `Reply`, with its vtable.
        bytes(0x0c00_0000_0800_0c00),
        bytes(0x0700_0800_0800_0000),
        bytes(0x0000_0004_0c00_0000),
        // The table `WrittenAnswer`, with its vtable.
        bytes(0x0800_1400_0800_0400),
        bytes(0x0800_0000_1000_0000),
        index,
        // A vector of one `Outcome`.
        bytes(0x0000_0000_0100_0000),
        version,
        bytes(0x0001_0000_0000_0000),
    ]
}

/// Returns the word whose bytes are written in the order of the wire, as in `vectors.json`.
const fn bytes(in_order: u64) -> u64 {
    in_order.swap_bytes()
}

/// Compares in registers. `==` would store both arrays, and call `memcmp`.
#[inline]
fn same<const N: usize>(one: [u64; N], other: [u64; N]) -> bool {
    one.iter().zip(other).fold(0, |bits, (one, other)| bits | (one ^ other)) == 0
}

fn low(word: u64) -> u32 {
    u32::try_from(word & u64::from(u32::MAX)).expect("just masked")
}

/// Returns the words of metadata that has exactly `N`.
fn words<const N: usize>(meta: &[u8]) -> Option<[u64; N]> {
    let (words, []) = meta.as_chunks::<8>() else { return None };
    Some(<[[u8; 8]; N]>::try_from(words).ok()?.map(u64::from_le_bytes))
}
