//! Positions of scans in the order (slot, key): a big-endian slot followed by a key.

use super::HASH_ORDER;
use bytes::Bytes;

/// Returns the position at which a slot begins.
#[must_use]
pub fn slot_start(slot: u16) -> Bytes {
    Bytes::copy_from_slice(&slot.to_be_bytes())
}

/// Returns the position after a key.
#[must_use]
pub fn behind(slot: u16, key: &[u8]) -> Bytes {
    Bytes::from([&slot.to_be_bytes(), key, &[0]].concat())
}

/// Returns the slot of a position.
#[must_use]
pub fn slot_of_position(position: &[u8]) -> u16 {
    match position {
        [high, low, ..] => u16::from_be_bytes([*high, *low]) & !HASH_ORDER,
        _ => 0,
    }
}
