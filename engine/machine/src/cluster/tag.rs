//! The first byte of a log entry's payload, which says its kind. `machine::payload` decodes all kinds.

/// Mutations, a bundle of puts, or a program.
pub const COMMAND: u8 = 1;
pub const COMPACTION: u8 = 0xC0;
pub const SPLIT: u8 = 0xC1;
pub const TRIM: u8 = 0xC2;
pub const CLOCK_OFFSET: u8 = 0xC3;
pub const DIGEST: u8 = 0xC4;
pub const COLLECT: u8 = 0xC5;
pub const PART: u8 = 0xC6;
pub const MAP_CHANGE: u8 = 0xC8;
