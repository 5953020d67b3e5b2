//! The machine's clock. Its record is stored with the data, so that a restart or a snapshot cannot turn the
//! clock back.
//!
//! ```text
//! record = clock_ms u64 | ahead_ms i64, omitted if 0            little-endian
//! ```
//!
//! `clock_ms` is the highest time that a leader stamped. `ahead_ms` is the difference between the leaders'
//! stamps and the wall clocks; times of day in commands and in their replies are converted by it. Stored
//! expiry times refer to the machine's clock.

use super::MachineOpenError;
use super::command::META_TAG;
use super::expiry::Expiries;
use super::garbage::stored;
use crate::store::{
    Look, Lookup, ReadTier, StorageEngine, StoreError, VERSION_LEAD_KEY, Write, lead_since, version_lead,
};

/// Key of the record.
pub(super) const KEY: [u8; 2] = [META_TAG, b'c'];

/// The machine's clock and its next due time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    /// The machine's clock, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// Difference between the machine's clock and the wall clocks; positive if the machine's clock is ahead.
    pub ahead_ms: i64,
    /// Next time at which an expired value may be removed; `u64::MAX` for never.
    pub due_ms: u64,
    /// Difference between the version that an entry writes and its index.
    pub version_lead: u64,
}

impl Times {
    /// Key of the record that [`clock_in`] reads.
    pub const KEY: &[u8] = &KEY;

    /// Reads the times from the records of `engine`. May block.
    pub fn on_record(engine: &dyn StorageEngine) -> Result<Self, MachineOpenError> {
        let clock = Clock::load(engine)?;
        let due_ms = Expiries::load(engine)?.next_ms();
        Ok(Self { clock_ms: clock.ms, ahead_ms: clock.ahead_ms, due_ms, version_lead: clock.version_lead })
    }
}

/// Reads the machine's clock through one view of its engine. Returns `None` if the record is not in memory
/// and `tier` excludes the disk.
pub fn clock_in(look: &Look<'_>, tier: ReadTier) -> Result<Option<u64>, StoreError> {
    Ok(match look(&KEY, tier)? {
        Lookup::Found(record) => Some(Clock::decode(&record).map_or(0, |clock| clock.ms)),
        Lookup::Missing => Some(0),
        Lookup::NotInMemory => None,
    })
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Clock {
    pub(super) ms: u64,
    pub(super) ahead_ms: i64,
    /// It has a record of its own: see `versions`.
    pub(super) version_lead: u64,
    /// The first entry with that lead.
    pub(super) lead_since: u64,
}

impl Clock {
    /// Reads the clock record of `engine`.
    pub(super) fn load(engine: &dyn StorageEngine) -> Result<Self, MachineOpenError> {
        let clock = match stored(engine, &KEY)? {
            Some(record) => Self::decode(&record).ok_or(MachineOpenError::Clock { bytes: record.len() })?,
            None => Self::default(),
        };
        let lead = stored(engine, &VERSION_LEAD_KEY)?;
        Ok(Self { version_lead: version_lead(lead.clone()), lead_since: lead_since(lead), ..clock })
    }

    pub(super) fn decode(record: &[u8]) -> Option<Self> {
        let (ms, ahead_ms) = record.split_first_chunk::<8>()?;
        let ahead_ms = match ahead_ms {
            [] => 0,
            ahead_ms => i64::from_le_bytes(ahead_ms.try_into().ok()?),
        };
        Some(Self { ms: u64::from_le_bytes(*ms), ahead_ms, ..Self::default() })
    }

    /// Encodes the record.
    pub(super) fn encode(self) -> [u8; 16] {
        let mut record = [0; 16];
        record[..8].copy_from_slice(&self.ms.to_le_bytes());
        record[8..].copy_from_slice(&self.ahead_ms.to_le_bytes());
        record
    }

    /// Returns the write of the encoded record. The record omits an offset of 0, so that earlier versions can
    /// read it.
    pub(super) fn write(self, record: &[u8; 16]) -> Write<'_> {
        Write::Put { key: &KEY, value: if self.ahead_ms == 0 { &record[..8] } else { record } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_with_and_without_an_offset_are_read_back() {
        for (ms, ahead_ms) in [(7, 0), (u64::MAX, -86_400_000)] {
            let clock = Clock { ms, ahead_ms, ..Clock::default() };
            let record = clock.encode();
            let Write::Put { value, .. } = clock.write(&record) else { panic!("a record is put") };
            assert_eq!(
                (Clock::decode(value), value.len()),
                (Some(clock), if clock.ahead_ms == 0 { 8 } else { 16 })
            );
        }
        assert_eq!([0, 3, 9, 15, 17].map(|bytes| Clock::decode(&vec![1; bytes])), [None; 5]);
    }
}
