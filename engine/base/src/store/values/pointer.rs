//! Pointers: what an engine stores in place of a large value.
//!
//! ```text
//! pointer = 0xFF | file u64 | offset u32 | bytes u32 | crc32c u32 | head                 little-endian
//! ```
//!
//! The value is `head`, followed by the bytes in the file. The head of a string is its header; earlier releases often left
//! that in the file. Only user keys have pointers. A value that begins with 0xFF
//! itself always goes into a file, so the two cannot be confused.

use std::num::NonZeroU64;

use bytes::Bytes;

use crate::store::{META_TAG, start_bytes};
use crate::width::usize_of;

const TAG: u8 = 0xFF;
const FIXED_BYTES: usize = 21;
const SUFFIX: &str = ".val";

/// The id of a value file. It is unique among all files that a replica can ever point into, also after a split or a
/// recovery: either random, or a segment's id together with the random seed of its checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(NonZeroU64);

impl FileId {
    /// An id for which there is no file.
    pub const NONE: FileId = FileId(NonZeroU64::MAX);

    /// Returns the id for a log segment; `None` if the segment's number is too large.
    pub fn of_segment(segment: u64, seed: u32) -> Option<FileId> {
        NonZeroU64::new(u64::from(seed) << 32 | u64::from(u32::try_from(segment).ok()?)).map(FileId)
    }

    /// Returns the id for a file that never was a segment.
    pub fn from_random(random: u64) -> FileId {
        FileId(NonZeroU64::new(random).unwrap_or(NonZeroU64::MAX))
    }

    /// Returns the segment of an id from [`Self::of_segment`].
    pub fn segment(self) -> u64 {
        self.0.get() & u64::from(u32::MAX)
    }

    /// Returns the name of the file in a replica's directory.
    pub fn name(self) -> String {
        format!("{:016x}{SUFFIX}", self.0)
    }

    /// Returns the id in a name from [`Self::name`].
    pub fn of_name(name: &str) -> Option<FileId> {
        let digits = name.strip_suffix(SUFFIX).filter(|digits| digits.len() == 16)?;
        NonZeroU64::new(u64::from_str_radix(digits, 16).ok()?).map(FileId)
    }
}

/// Bytes in a value file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The file.
    pub file: FileId,
    /// The position of the first byte.
    pub offset: u32,
    /// The number of bytes; never 0.
    pub bytes: u32,
    /// Their CRC32C.
    pub crc32c: u32,
}

impl Extent {
    /// True if `data` are the bytes of this extent.
    pub fn is_intact(&self, data: &[u8]) -> bool {
        data.len() == usize_of(self.bytes) && wal::crc(data) == self.crc32c
    }
}

/// A decoded pointer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pointer<'a> {
    /// The first bytes of the value, which are not in the file.
    pub head: &'a [u8],
    pub extent: Extent,
}

impl<'a> Pointer<'a> {
    /// Returns the pointer that is stored under a key; `None` if `stored` is the value itself.
    pub fn parse(key: &[u8], stored: &'a [u8]) -> Option<Pointer<'a>> {
        let (fixed, head) =
            stored.split_first_chunk::<FIXED_BYTES>().filter(|_| is_ambiguous(key, stored))?;
        let number = |at: usize| u32::from_le_bytes([fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]]);
        let file = FileId(NonZeroU64::new(u64::from(number(5)) << 32 | u64::from(number(1)))?);
        Some(Pointer {
            head,
            extent: Extent { file, offset: number(9), bytes: number(13), crc32c: number(17) },
        })
    }

    /// Appends the stored form to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let Extent { file, offset, bytes, crc32c } = self.extent;
        out.push(TAG);
        out.extend_from_slice(&file.0.get().to_le_bytes());
        for number in [offset, bytes, crc32c] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(self.head);
    }

    /// True if the head describes the value, so that some commands need no file.
    pub fn has_start(&self, key: &[u8]) -> bool {
        start_bytes(key, self.head).is_some_and(|bytes| bytes <= self.head.len())
    }

    /// Returns the stored form.
    pub fn stored(&self) -> Vec<u8> {
        let mut stored = Vec::with_capacity(FIXED_BYTES + self.head.len());
        self.encode(&mut stored);
        stored
    }

    /// Returns the value, given the verified bytes of the extent.
    pub fn value(&self, data: &[u8]) -> Bytes {
        [self.head, data].concat().into()
    }
}

/// True if a key may have a pointer. The records of the engine and the state machine never do.
pub(crate) fn may_point(key: &[u8]) -> bool {
    key.first() != Some(&META_TAG)
}

/// True if these bytes could be taken for a pointer.
pub fn is_ambiguous(key: &[u8], value: &[u8]) -> bool {
    value.first() == Some(&TAG) && may_point(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pointer_survives_a_round_trip() {
        let file = FileId::of_segment(7, 0xDEAD_BEEF).unwrap();
        let extent = Extent { file, offset: 4200, bytes: 4, crc32c: crc32c::crc32c(b"tail") };
        let (pointer, mut stored) = (Pointer { head: b"head ", extent }, Vec::new());
        pointer.encode(&mut stored);
        assert_eq!(Pointer::parse(b"\x01key", &stored), Some(pointer));
        assert_eq!(Pointer::parse(b"\x00meta", &stored), None);
        assert_eq!(pointer.value(b"tail"), "head tail");
        assert!(extent.is_intact(b"tail") && !extent.is_intact(b"tall") && !extent.is_intact(b"tai"));
        assert_eq!((FileId::of_name(&file.name()), file.segment()), (Some(file), 7));
        assert_eq!((FileId::of_name("000012.sst"), FileId::of_segment(1 << 32, 5)), (None, None));
    }
}
