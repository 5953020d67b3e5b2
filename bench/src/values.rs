//! Values: incompressible bytes or parts of given files, and the stamp with which a reader checks them.
//!
//! Values are slices of a pool that is filled once, so creating one costs a reference count, not a copy. With
//! `--verify` a value is built for its key instead:
//!
//! ```text
//!  0        8        16        24            32                     value_size
//!  | magic  | key    | counter | pool offset | pool[offset..] ....  |
//! ```
//!
//! Invariant: the pool depends only on `--value-size` and `--values-from`, not on `--seed`, so that any later run
//! with the same two can check the values of an earlier one.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use bytes::{BufMut, Bytes, BytesMut};
use thiserror::Error;

use crate::random::Random;

/// Bytes of the stamp at the start of a value; with `--verify`, values have at least this length.
pub const STAMP_BYTES: usize = 32;

/// Bytes of the pool beyond one value. This is larger than compression windows, so that values close to each
/// other do not look alike, and small enough not to push the servers on the same machine out of its caches.
const POOL_BYTES: usize = 2 * 1024 * 1024;
/// Limit on the bytes that are read from files.
const CONTENT_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Slices of the random pool begin at a multiple of this, which is a cache line.
const ALIGN_BYTES: usize = 64;
const POOL_SEED: u64 = 0x52_69_6e_67_4b_56;
const MAGIC: u64 = 0x01_76_6b_67_6e_69_72_00;

/// Creates and checks values.
#[derive(Debug)]
pub struct Values {
    pool: Bytes,
    /// The number of places at which a value may begin, and their distance.
    starts: usize,
    step_bytes: usize,
    value_bytes: usize,
    counter: u64,
}

/// Reasons why a value that was read is wrong.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum Mismatch {
    /// The length differs from that of the values of this run.
    #[error("the value has {found} bytes instead of {expected}")]
    Length {
        /// Bytes read.
        found: usize,
        /// Bytes in every value of this run.
        expected: usize,
    },
    /// There is no stamp: the value was written without `--verify`, or not by this program.
    #[error("the value was not written with --verify")]
    NoStamp,
    /// The stamp names another key.
    #[error("the value belongs to key {found}")]
    OtherKey {
        /// The key number in the stamp.
        found: u64,
    },
    /// The stamp is right, but the bytes after it are not.
    #[error("the value is damaged, or was written with another --values-from")]
    Damaged,
}

impl Values {
    /// Creates values of `value_bytes` bytes. Stamps count up from `first_counter`.
    pub fn new(value_bytes: usize, first_counter: u64) -> Self {
        let mut pool = vec![0; POOL_BYTES + value_bytes];
        Random::new(POOL_SEED, 0).fill(&mut pool);
        let starts = POOL_BYTES / ALIGN_BYTES;
        Self { pool: pool.into(), starts, step_bytes: ALIGN_BYTES, value_bytes, counter: first_counter }
    }

    /// Like [`Self::new`], but the values are parts of `content`, which comes from [`read_content`].
    pub fn of_content(content: Bytes, value_bytes: usize, first_counter: u64) -> Self {
        let starts = content.len() - value_bytes + 1;
        Self { pool: content, starts, step_bytes: 1, value_bytes, counter: first_counter }
    }

    /// Returns a value without a stamp, and without copying.
    pub fn plain(&self, random: &mut Random) -> Bytes {
        let offset = self.random_offset(random);
        self.pool.slice(offset..offset + self.value_bytes)
    }

    /// Returns a value with a stamp for its key. The values must have room for a stamp.
    pub fn stamped(&mut self, key_number: u64, random: &mut Random) -> Bytes {
        let body_bytes = self.value_bytes - STAMP_BYTES;
        let offset = self.random_offset(random);
        let mut value = BytesMut::with_capacity(self.value_bytes);
        value.put_u64_le(MAGIC);
        value.put_u64_le(key_number);
        value.put_u64_le(self.counter);
        value.put_u64_le(offset as u64);
        value.put_slice(&self.pool[offset..offset + body_bytes]);
        self.counter = self.counter.wrapping_add(1);
        value.freeze()
    }

    /// Checks that `value` was stamped for `key_number` and is undamaged.
    ///
    /// # Errors
    /// The reason why the value is wrong.
    pub fn check(&self, key_number: u64, value: &[u8]) -> Result<(), Mismatch> {
        if value.len() != self.value_bytes {
            return Err(Mismatch::Length { found: value.len(), expected: self.value_bytes });
        }
        let (stamp, body) = value.split_at_checked(STAMP_BYTES).ok_or(Mismatch::NoStamp)?;
        if word(stamp, 0) != MAGIC {
            return Err(Mismatch::NoStamp);
        }
        if word(stamp, 1) != key_number {
            return Err(Mismatch::OtherKey { found: word(stamp, 1) });
        }
        let offset = usize::try_from(word(stamp, 3)).map_err(|_| Mismatch::Damaged)?;
        let end = offset.checked_add(body.len()).ok_or(Mismatch::Damaged)?;
        if self.pool.get(offset..end) == Some(body) { Ok(()) } else { Err(Mismatch::Damaged) }
    }

    fn random_offset(&self, random: &mut Random) -> usize {
        // Both conversions are lossless: usize has 64 bits on the only supported platform.
        random.below(self.starts as u64) as usize * self.step_bytes
    }
}

/// Returns the contents of the files, one after the other, up to a limit.
///
/// # Errors
/// If a file cannot be read, or the files are too short for values that differ.
pub fn read_content(paths: &[PathBuf], value_bytes: usize) -> Result<Bytes, String> {
    let mut content = Vec::new();
    for path in paths {
        let room = CONTENT_BYTES_MAX - content.len() as u64;
        let read = File::open(path).and_then(|file| file.take(room).read_to_end(&mut content));
        read.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    }
    if content.len() < 2 * value_bytes {
        return Err(format!("the files have {} bytes; give at least twice the --value-size", content.len()));
    }
    Ok(content.into())
}

fn word(stamp: &[u8], index: usize) -> u64 {
    let bytes = &stamp[index * 8..][..8];
    u64::from_le_bytes(bytes.try_into().expect("a slice of eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_values_share_the_pool() {
        let values = Values::new(4096, 0);
        let mut random = Random::new(1, 0);
        let pool = values.pool.as_ptr_range();
        for _ in 0..100 {
            let value = values.plain(&mut random);
            assert_eq!(value.len(), 4096);
            assert!(pool.contains(&value.as_ptr()), "copied instead of sliced");
        }
        assert_ne!(values.plain(&mut random), values.plain(&mut random));
    }

    #[test]
    fn values_from_files_are_parts_of_them() {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = ["a", "b"].map(|name| dir.path().join(name));
        let all: Vec<u8> = (0..=255).collect();
        std::fs::write(&paths[0], &all[..100]).expect("written");
        assert!(read_content(&paths, 40).expect_err("a missing file").contains("/b"));
        std::fs::write(&paths[1], &all[100..]).expect("written");
        assert!(read_content(&paths, 129).expect_err("short files").contains("256 bytes"));
        let content = read_content(&paths, 128).expect("enough");
        let (mut values, mut random) = (Values::of_content(content, 128, 0), Random::new(1, 0));
        let seen: std::collections::BTreeSet<_> = (0..3_000).map(|_| values.plain(&mut random)).collect();
        assert!(seen.iter().eq(all.windows(128)), "every part, and nothing else");
        let stamped = values.stamped(3, &mut random);
        assert_eq!(values.check(3, &stamped), Ok(()));
        assert_eq!(Values::new(128, 0).check(3, &stamped), Err(Mismatch::Damaged));
    }

    #[test]
    fn the_pool_does_not_repeat_a_byte_too_often() {
        let values = Values::new(0, 0);
        let mut counts = [0_u32; 256];
        values.pool.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
        let expected = u32::try_from(POOL_BYTES / 256).expect("small");
        assert!(counts.iter().all(|count| count.abs_diff(expected) < expected / 12));
    }

    #[test]
    fn a_stamped_value_is_checked_by_a_later_run() {
        let mut writer = Values::new(100, 7);
        let mut random = Random::new(2, 0);
        let value = writer.stamped(12, &mut random);
        let reader = Values::new(100, 0);
        assert_eq!(reader.check(12, &value), Ok(()));
        assert_eq!(reader.check(13, &value), Err(Mismatch::OtherKey { found: 12 }));
        assert_ne!(value, writer.stamped(12, &mut random), "the counter distinguishes writes");
    }

    #[test]
    fn every_flipped_bit_but_the_counters_is_noticed() {
        let mut values = Values::new(STAMP_BYTES + 65, 0);
        let mut random = Random::new(3, 0);
        let value = values.stamped(5, &mut random);
        for bit in 0..value.len() * 8 {
            let mut damaged = value.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let counter = (16..24).contains(&(bit / 8));
            assert_eq!(values.check(5, &damaged).is_err(), !counter, "bit {bit}");
        }
    }

    #[test]
    fn wrong_lengths_and_missing_stamps_are_distinguished() {
        let mut values = Values::new(STAMP_BYTES, 0);
        let mut random = Random::new(4, 0);
        let value = values.stamped(1, &mut random);
        assert_eq!(values.check(1, &value), Ok(()), "a stamp alone is a value");
        assert_eq!(values.check(1, &value[1..]), Err(Mismatch::Length { found: 31, expected: 32 }));
        assert_eq!(values.check(1, &values.plain(&mut random)), Err(Mismatch::NoStamp));
        assert_eq!(Values::new(3, 0).check(1, b"abc"), Err(Mismatch::NoStamp));
    }
}
