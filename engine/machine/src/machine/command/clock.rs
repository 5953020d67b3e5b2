//! Entries that record the difference between the shard's clock and the wall clocks. `machine::clock` applies
//! them.
//!
//! ```text
//! clock offset = 0xC3 | ahead_ms i64          little-endian; no command begins with this byte
//! ```

use bytes::Bytes;

use crate::cluster::tag::CLOCK_OFFSET;

/// Content of such an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockOffset {
    /// The shard's time minus the wall clocks' time, in milliseconds.
    pub ahead_ms: i64,
}

impl ClockOffset {
    /// Encodes the payload of the entry.
    pub fn encode(self) -> Bytes {
        let mut payload = [CLOCK_OFFSET; 9];
        payload[1..].copy_from_slice(&self.ahead_ms.to_le_bytes());
        Bytes::copy_from_slice(&payload)
    }

    /// Decodes a payload. Returns `None` for payloads of other entries.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (&tag, ahead_ms) = payload.split_first()?;
        let ahead_ms = i64::from_le_bytes(ahead_ms.try_into().ok()?);
        (tag == CLOCK_OFFSET).then_some(Self { ahead_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_offset_is_distinguished_from_other_entries() {
        for ahead_ms in [0, 1, -86_400_000, i64::MIN, i64::MAX] {
            let payload = ClockOffset { ahead_ms }.encode();
            assert_eq!(ClockOffset::decode(&payload), Some(ClockOffset { ahead_ms }));
            assert!(crate::machine::command::decode(&payload).is_err());
            assert_eq!(crate::machine::command::SplitEntry::decode(&payload), None);
        }
        assert_eq!(ClockOffset::decode(&[]), None);
        assert_eq!(ClockOffset::decode(&[CLOCK_OFFSET; 8]), None);
        assert_eq!(ClockOffset::decode(&crate::machine::command::encode(1, 2, None, &[])), None);
    }
}
