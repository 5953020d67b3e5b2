//! The first byte of a log entry's payload, which says its kind. `machine::payload` decodes all kinds.

/// Mutations, a bundle of puts, or a program.
pub const COMMAND: u8 = 1;
pub(crate) const COMPACTION: u8 = 0xC0;
pub(crate) const SPLIT: u8 = 0xC1;
pub(crate) const TRIM: u8 = 0xC2;
pub(crate) const CLOCK_OFFSET: u8 = 0xC3;
pub(crate) const DIGEST: u8 = 0xC4;
pub(crate) const COLLECT: u8 = 0xC5;
pub const PART: u8 = 0xC6;
pub(crate) const MAP_CHANGE: u8 = 0xC8;
