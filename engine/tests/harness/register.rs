//! Converts between numbers and values: each value identifies its write and is long enough to be worth
//! storing. Damaged values are detected.

use bytes::Bytes;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// Maximum number of bytes after the number.
const PADDING_BYTES_MAX: u64 = 2048;

/// Returns the value for a number.
pub fn value_of(token: u64) -> Bytes {
    let mut value = format!("{token:016x}").into_bytes();
    let padding =
        usize::try_from(token.wrapping_mul(0x9E37_79B9_7F4A_7C15) % PADDING_BYTES_MAX).expect("small");
    let [filler, ..] = token.to_le_bytes();
    value.resize(value.len() + padding, filler);
    value.into()
}

/// Returns bytes that depend on a number, cannot be compressed, and differ from those at any other position.
pub fn noise(token: u64, bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    SplitMix64::seed_from_u64(token).fill_bytes(&mut value);
    value.into()
}

/// Returns the number of a value.
///
/// # Panics
/// If no write produced this value: the store has damaged it.
pub fn token_of(value: &[u8]) -> u64 {
    let digits = value.get(..16).and_then(|digits| std::str::from_utf8(digits).ok());
    let token = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    match token.filter(|token| value_of(*token) == value) {
        Some(token) => token,
        None => panic!("a value that was never written: {:?}", String::from_utf8_lossy(value)),
    }
}
