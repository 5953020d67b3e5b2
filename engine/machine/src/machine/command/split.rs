//! Entries that split a shard, and entries that remove the keys outside of a shard's slots.
//! `machine::split` applies them.
//!
//! ```text
//! split = 0xC1 | at u16 | into u32 | first u16 | last u16  little-endian; no command begins with these bytes
//! trim  = 0xC2
//! ```

use bytes::{Buf, BufMut, Bytes};
use net::map::SlotRange;

use crate::cluster::tag;

const SPLIT_BYTES: usize = 11;

/// Content of such an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitEntry {
    /// Moves the slots from `at` on to a child shard.
    Split {
        /// The first slot of the child.
        at: u16,
        /// The number of the child.
        into: u32,
        /// The slots of the parent before the split, as known to its leader. If the parent was
        /// split before, its recorded slots are used instead.
        slots: SlotRange,
    },
    /// Removes the keys outside of the shard's slots.
    Trim,
}

impl SplitEntry {
    /// Encodes the payload of the entry.
    pub fn encode(&self) -> Bytes {
        match *self {
            Self::Split { at, into, slots } => {
                let mut payload = Vec::with_capacity(SPLIT_BYTES);
                payload.put_u8(tag::SPLIT);
                payload.put_u16_le(at);
                payload.put_u32_le(into);
                payload.put_u16_le(slots.first);
                payload.put_u16_le(slots.last);
                payload.into()
            }
            Self::Trim => Bytes::from_static(&[tag::TRIM]),
        }
    }

    /// Decodes a payload. Returns `None` for payloads of other entries.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        match (payload.split_first()?, payload.len()) {
            ((&tag::SPLIT, mut rest), SPLIT_BYTES) => {
                let (at, into) = (rest.get_u16_le(), rest.get_u32_le());
                let slots = SlotRange { first: rest.get_u16_le(), last: rest.get_u16_le() };
                Some(Self::Split { at, into, slots })
            }
            ((&tag::TRIM, []), _) => Some(Self::Trim),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::encode;
    use super::*;

    #[test]
    fn split_entries_round_trip_and_are_distinguished_from_others() {
        let slots = SlotRange { first: 8192, last: 16383 };
        for division in [SplitEntry::Split { at: 9000, into: 70_000, slots }, SplitEntry::Trim] {
            let payload = division.encode();
            assert_eq!(SplitEntry::decode(&payload), Some(division));
            assert_eq!(SplitEntry::decode(&payload[..payload.len() - 1]), None);
            assert_eq!(SplitEntry::decode(&[&payload[..], &[0]].concat()), None);
        }
        assert_eq!(SplitEntry::decode(&[]), None);
        assert_eq!(SplitEntry::decode(&encode(1, 2, None, &[])), None);
    }
}
