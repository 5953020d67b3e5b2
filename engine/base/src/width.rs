//! Conversions between lengths in memory and 64-bit numbers: lossless, because RingKV runs on 64-bit machines
//! only.

/// Converts a length or an index to a 64-bit number.
#[must_use]
pub fn u64_of(number: usize) -> u64 {
    u64::try_from(number).expect("64-bit machine")
}

/// Converts a number to a length or an index.
#[must_use]
pub fn usize_of(number: impl Into<u64>) -> usize {
    usize::try_from(number.into()).expect("64-bit machine")
}
