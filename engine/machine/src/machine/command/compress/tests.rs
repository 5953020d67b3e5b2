//! Which values are compressed, and what becomes of damaged ones.

use proptest::prelude::*;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::samples::json;
use super::*;

fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    SplitMix64::seed_from_u64(seed).fill_bytes(&mut value);
    value
}

/// Expands a value by the description of the LZ4 block format, without the library.
fn naive_expanded(stored: &[u8]) -> Vec<u8> {
    let mut block = stored[LENGTHS_BYTES..][..usize_of(u32_at(stored, 4))].iter().copied();
    let count = |nibble: u8, block: &mut dyn Iterator<Item = u8>| {
        let (mut count, mut goes_on) = (usize::from(nibble), nibble == 15);
        while goes_on {
            let more = block.next().expect("a length");
            (count, goes_on) = (count + usize::from(more), more == 255);
        }
        count
    };
    let mut value = Vec::new();
    while let Some(token) = block.next() {
        let literals = count(token >> 4, &mut block);
        value.extend(block.by_ref().take(literals));
        let (Some(low), Some(high)) = (block.next(), block.next()) else { break };
        for _ in 0..count(token & 15, &mut block) + 4 {
            value.push(value[value.len() - usize::from(u16::from_le_bytes([low, high]))]);
        }
    }
    value
}

#[test]
fn only_values_of_medium_size_are_compressed() {
    let sizes = [0, VALUE_BYTES_MIN - 1, VALUE_BYTES_MIN, VALUE_BYTES_MAX, VALUE_BYTES_MAX + 1];
    let stored = sizes.map(|bytes| compressed(&vec![0; bytes]).map(|stored| stored.len()));
    assert_eq!(stored, [None, None, Some(VALUE_BYTES_MIN / 8), Some(VALUE_BYTES_MAX / 8), None]);
}

#[test]
fn probe_refuses_noise_in_any_alphabet() {
    let base64 = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    for alphabet in [&(0..=255).collect::<Vec<u8>>()[..], base64, b"0123456789abcdef"] {
        let letter = |byte: u8| alphabet[usize::from(byte) % alphabet.len()];
        let value = |seed| noise(seed, 4096).into_iter().map(letter).collect::<Vec<u8>>();
        let passed = (0..200).filter(|seed| has_repeats(&value(*seed))).count();
        assert!(passed <= 1, "{passed} values with {} letters", alphabet.len());
    }
    let mut framed = noise(1, 4096);
    framed[..256].fill(0);
    assert!(!has_repeats(&framed), "a regular header does not count");
}

#[test]
fn value_that_gains_little_stays_plain() {
    let mut value = noise(1, 4096);
    value[400..600].fill(7);
    assert!(has_repeats(&value));
    assert_eq!(compressed(&value), None);
}

/// The bytes are those of a stored value, which every later version must read.
#[test]
fn stored_format_is_stable() {
    let mut stored = vec![0, 2, 0, 0, 13, 0, 0, 0, 0x2F, b'a', b'b', 2, 0, 255, 231, 0x50];
    stored.extend(b"tail.");
    stored.resize(64, 0);
    let value = [&b"ab".repeat(254)[..507], b"tail."].concat();
    assert_eq!(expanded(&stored), Some(value));
    assert_eq!(expanded(&stored[..63]), None, "it claims more than eight times its size");
    stored[..2].copy_from_slice(&511_u16.to_le_bytes());
    assert_eq!(expanded(&stored), None, "the block is longer than it claims");
    stored[..2].copy_from_slice(&513_u16.to_le_bytes());
    stored.push(0);
    assert_eq!(expanded(&stored), None, "the block is shorter than it claims");
}

proptest! {
    #[test]
    fn compressed_values_expand_to_the_original(seed: u64, bytes in 1024..5000_usize, zeros in 0..50_000_usize) {
        let value = [json(seed, bytes).into_bytes(), vec![0; zeros]].concat();
        let stored = compressed(&value).expect("it compresses");
        prop_assert_eq!(original_bytes(&stored), Some(value.len()));
        prop_assert_eq!(&naive_expanded(&stored), &value);
        prop_assert_eq!(expanded(&stored), Some(value));
    }

    #[test]
    fn damaged_values_are_refused_or_have_their_length(at: prop::sample::Index, byte: u8, cut: prop::sample::Index) {
        let mut stored = compressed(json(1, 1024).as_bytes()).expect("it compresses");
        prop_assert_eq!(expanded(&stored[..cut.index(stored.len())]), None);
        let at = at.index(stored.len());
        stored[at] = byte;
        prop_assert!(expanded(&stored).is_none_or(|value| Some(value.len()) == original_bytes(&stored)));
    }
}
