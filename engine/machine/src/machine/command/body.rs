//! The stored form of the bodies of collections, and the entries that delete them. `machine::garbage` applies these.
//!
//! ```text
//! body id   = owner slot u16 | index u64 | ordinal u32                              big-endian
//! row       = 0x04 | body id | row u64      ─▶  format u8 | data
//! owner row = 0x05 | body id                ─▶  format u8 | first row u64 | stored key of the head
//! collect   = 0xC5 | body id*               no command begins with this byte
//! ```

use bytes::Bytes;

use crate::cluster::tag;
use crate::machine::redis::{BodyId, ROW_FORMAT};
use crate::store::ROW_TAG;

pub(in crate::machine) const OWNER_TAG: u8 = ROW_TAG + 1;
/// It also keeps a client's bytes from looking like a pointer into a value file.
const FORMAT: u8 = ROW_FORMAT;
const ID_BYTES: usize = 14;
/// Limit on the bodies that a leader puts into one collect entry.
pub const COLLECTED_BODIES_MAX: usize = 256;

/// The content of an owner row.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct Owner<'a> {
    /// Collect entries have deleted the rows below this one. The next starts here, because an engine is slow at skipping
    /// many deleted keys.
    pub first_row: u64,
    /// The stored key under which the head is, or was.
    pub key: &'a [u8],
}

impl Owner<'_> {
    pub fn encode(self) -> Bytes {
        [&[FORMAT][..], &self.first_row.to_be_bytes(), self.key].concat().into()
    }

    pub fn decode(record: &[u8]) -> Option<Owner<'_>> {
        let (first_row, key) = record.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        Some(Owner { first_row: u64::from_be_bytes(*first_row), key })
    }
}

/// Returns the stored key of a row.
pub(crate) fn row_key(body: BodyId, row: u64) -> [u8; ID_BYTES + 9] {
    let mut key = [ROW_TAG; ID_BYTES + 9];
    key[1..=ID_BYTES].copy_from_slice(&encode_id(body));
    key[1 + ID_BYTES..].copy_from_slice(&row.to_be_bytes());
    key
}

/// Returns the number of the row with this stored key.
pub(in crate::machine) fn row_of(key: &[u8]) -> u64 {
    key.last_chunk().map_or(0, |row| u64::from_be_bytes(*row))
}

/// Returns the body of the row with this stored key.
pub(in crate::machine) fn body_of_row(key: &[u8]) -> Option<BodyId> {
    decode_id(key.get(1..=ID_BYTES)?)
}

/// Returns the stored key of an owner row.
pub(in crate::machine) fn owner_key(body: BodyId) -> [u8; ID_BYTES + 1] {
    let mut key = [OWNER_TAG; ID_BYTES + 1];
    key[1..].copy_from_slice(&encode_id(body));
    key
}

/// Returns the body of the owner row with this stored key.
pub(in crate::machine) fn owned_body(key: &[u8]) -> Option<BodyId> {
    decode_id(key.strip_prefix(&[OWNER_TAG])?)
}

/// Encodes an entry that deletes rows of those of `bodies` that are garbage. It needs feature level 6.
pub fn encode_collect(bodies: &[BodyId]) -> Bytes {
    std::iter::once(tag::COLLECT).chain(bodies.iter().copied().flat_map(encode_id)).collect()
}

/// Returns the bodies of a collect entry; `None` for payloads of other entries.
pub fn decode_collect(payload: &[u8]) -> Option<Vec<BodyId>> {
    payload.strip_prefix(&[tag::COLLECT])?.chunks(ID_BYTES).map(decode_id).collect()
}

fn encode_id(body: BodyId) -> [u8; ID_BYTES] {
    let mut id = [0; ID_BYTES];
    id[..2].copy_from_slice(&body.slot.to_be_bytes());
    id[2..10].copy_from_slice(&body.index.to_be_bytes());
    id[10..].copy_from_slice(&body.ordinal.to_be_bytes());
    id
}

fn decode_id(id: &[u8]) -> Option<BodyId> {
    let (slot, rest) = id.split_first_chunk()?;
    let (index, ordinal) = rest.split_first_chunk()?;
    let ordinal = u32::from_be_bytes(ordinal.try_into().ok()?);
    Some(BodyId { slot: u16::from_be_bytes(*slot), index: u64::from_be_bytes(*index), ordinal })
}
