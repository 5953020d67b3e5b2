//! Compression of values. The leader compresses a value once, when it encodes the entry; readers expand it.
//!
//! ```text
//! compressed = original length u32 | block length u32 | LZ4 block | zeros                little-endian
//! ```
//!
//! Invariants:
//! - Replicas never compress: another version of the library may produce other bytes, and digests compare the stored
//!   bytes. Every version expands a block to the same value.
//! - A value is at most `RATIO_MAX` times as long as its compressed form; the zeros see to that. Queues of reads know
//!   only the size of a value in its file, and a block alone may expand 250 times.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use lz4_flex::block;

use super::decode::u32_at;
use super::encode::length;
use crate::host::striped::Striped;
use crate::width::{u64_of, usize_of};

/// Smaller values gain too few bytes for the time that it takes.
const VALUE_BYTES_MIN: usize = 512;
/// Executors compress and expand, and a larger value would delay their other requests by many milliseconds.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// Part of the format: readers refuse a value that claims more.
const RATIO_MAX: usize = 8;
const LENGTHS_BYTES: usize = 8;

/// The probe looks at this many parts of a value.
const WINDOWS: usize = 4;
const WINDOW_BYTES: usize = 80;
/// Samples of random hexadecimal digits repeat less than one sequence on average, those of English text about 30.
const REPEATS_MIN: usize = 6;
const NOISE_VALUES_MIN: u8 = 50;
const TABLE_BITS: u32 = 9;
const _: () = assert!(WINDOWS * WINDOW_BYTES <= VALUE_BYTES_MIN);

/// The bytes before and after compression.
static TOTALS: LazyLock<Striped<[AtomicU64; 2]>> = LazyLock::new(Striped::default);

/// Returns the bytes that stand for `value` after the header of a compressed record, if they save an eighth of it.
pub fn compressed(value: &[u8]) -> Option<Vec<u8>> {
    if !(VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len()) || is_noise(value) || !has_repeats(value) {
        return None;
    }
    let mut stored = vec![0; LENGTHS_BYTES + block::get_maximum_output_size(value.len())];
    let block_bytes = block::compress_into(value, &mut stored[LENGTHS_BYTES..]).ok()?;
    if LENGTHS_BYTES + block_bytes > value.len() - value.len() / 8 {
        return None;
    }
    stored[..4].copy_from_slice(&length(value.len()).to_le_bytes());
    stored[4..LENGTHS_BYTES].copy_from_slice(&length(block_bytes).to_le_bytes());
    stored.truncate(LENGTHS_BYTES + block_bytes);
    stored.resize(stored.len().max(value.len().div_ceil(RATIO_MAX)), 0);
    let [before, after] = TOTALS.own();
    before.fetch_add(u64_of(value.len()), Ordering::Relaxed);
    after.fetch_add(u64_of(stored.len()), Ordering::Relaxed);
    Some(stored)
}

/// Returns the total size of the values that this process has compressed, before and after.
pub fn totals() -> (u64, u64) {
    (TOTALS.sum(|[before, _]| before), TOTALS.sum(|[_, after]| after))
}

/// Returns the length of a value from its compressed form; `None` if that is damaged.
pub(super) fn original_bytes(stored: &[u8]) -> Option<usize> {
    let bytes = usize_of(u32_at(stored.get(..LENGTHS_BYTES)?, 0));
    (1..=stored.len() * RATIO_MAX).contains(&bytes).then_some(bytes)
}

/// Returns a value from its compressed form; `None` if that is damaged.
pub(super) fn expanded(stored: &[u8]) -> Option<Vec<u8>> {
    let bytes = original_bytes(stored)?;
    let packed = stored[LENGTHS_BYTES..].get(..usize_of(u32_at(stored, 4)))?;
    block::decompress(packed, bytes).ok().filter(|value| value.len() == bytes)
}

/// True if 64 bytes from two places of the value are as varied as those of encrypted or compressed data. Random bytes have
/// 57 different values on average, and text about 25. This costs a fifth of [`has_repeats`].
fn is_noise(value: &[u8]) -> bool {
    let mut seen = [0_u8; 256];
    for start in [value.len() / 3, value.len() / 3 * 2] {
        value[start..][..32].iter().for_each(|byte| seen[usize::from(*byte)] = 1);
    }
    seen.into_iter().fold(0, u8::wrapping_add) >= NOISE_VALUES_MIN
}

/// True if samples of the value repeat sequences of four bytes, the shortest that LZ4 can replace. The samples
/// leave out both ends, where even compressed formats have regular fields.
fn has_repeats(value: &[u8]) -> bool {
    let part_bytes = value.len() / WINDOWS;
    let mut seen = [0_u32; 1 << TABLE_BITS];
    let mut repeats = 0;
    value.chunks_exact(part_bytes).any(|part| {
        for sequence in part[(part_bytes - WINDOW_BYTES) / 2..][..WINDOW_BYTES].windows(4) {
            let word = u32::from_le_bytes([sequence[0], sequence[1], sequence[2], sequence[3]]);
            let slot = &mut seen[usize_of(word.wrapping_mul(0x9E37_79B1) >> (32 - TABLE_BITS))];
            repeats += usize::from(*slot == word);
            *slot = word;
        }
        repeats >= REPEATS_MIN
    })
}

#[cfg(any(test, feature = "testing"))]
pub mod samples;
#[cfg(test)]
mod tests;
