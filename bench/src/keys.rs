//! Keys: `key:` and twelve decimal digits, so sixteen bytes. Longer keys continue with letters that follow
//! from the number.
//!
//! Keys are written one after another into blocks, and returned as slices of them, so one allocation serves
//! thousands of requests. A block is freed with the last of its keys.

use bytes::{Bytes, BytesMut};

use crate::random::Random;

/// Bytes in a key without letters at its end.
pub const KEY_BYTES: usize = PREFIX.len() + DIGITS;

const PREFIX: &[u8] = b"key:";
const DIGITS: usize = 12;
const KEYS_PER_BLOCK: usize = 4096;

/// Creates keys from their numbers.
#[derive(Debug)]
pub struct Keys {
    block: BytesMut,
    key_bytes: usize,
}

impl Keys {
    /// Creates keys of `key_bytes`, which is at least [`KEY_BYTES`].
    pub fn new(key_bytes: usize) -> Self {
        Self { block: BytesMut::new(), key_bytes }
    }

    /// Returns the key of `number`, which has at most twelve digits.
    pub fn key(&mut self, number: u64) -> Bytes {
        if self.block.capacity() < self.key_bytes {
            self.block = BytesMut::with_capacity(KEYS_PER_BLOCK * KEY_BYTES);
        }
        self.block.extend_from_slice(&format_key(number));
        if self.key_bytes > KEY_BYTES {
            self.block.extend(letters(number).take(self.key_bytes - KEY_BYTES));
        }
        self.block.split().freeze()
    }
}

/// True if a key has the form of those that runs write.
pub fn is_own(key: &[u8]) -> bool {
    let Some((digits, end)) = key.strip_prefix(PREFIX).and_then(|rest| rest.split_at_checked(DIGITS)) else {
        return false;
    };
    let number = || digits.iter().fold(0_u64, |number, digit| number * 10 + u64::from(digit - b'0'));
    digits.iter().all(u8::is_ascii_digit) && letters(number()).take(end.len()).eq(end.iter().copied())
}

/// Returns the endless letters of a long key. They are random, so that tables cannot compress them.
fn letters(number: u64) -> impl Iterator<Item = u8> {
    let mut random = Random::new(number, 0);
    std::iter::repeat_with(move || random.next().to_le_bytes()).flatten().map(|byte| b'a' + byte % 26)
}

/// Returns the digits in the key of `number`.
pub fn digits(number: u64) -> [u8; DIGITS] {
    *format_key(number).last_chunk().expect("a key ends with its digits")
}

fn format_key(number: u64) -> [u8; KEY_BYTES] {
    let mut key = *b"key:000000000000";
    let mut rest = number;
    for digit in key[PREFIX.len()..].iter_mut().rev() {
        // The remainder of ten fits a byte.
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    assert_eq!(rest, 0, "key number {number} has more than {DIGITS} digits");
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_a_fixed_width() {
        let mut keys = Keys::new(KEY_BYTES);
        assert_eq!(keys.key(12_345), "key:000000012345");
        assert_eq!(keys.key(0), "key:000000000000");
        assert_eq!(keys.key(999_999_999_999), "key:999999999999");
    }

    #[test]
    fn long_keys_differ_in_their_letters_and_are_recognized() {
        let mut keys = Keys::new(100);
        let (first, second) = (keys.key(1), keys.key(2));
        assert!(first.len() == 100 && first.starts_with(b"key:000000000001"));
        assert_eq!(first, keys.key(1));
        assert_ne!(first[KEY_BYTES..], second[KEY_BYTES..]);
        assert!(is_own(&first) && is_own(&first[..KEY_BYTES]));
        assert!(!is_own(b"key:000000000001:name") && !is_own(b"key:00000000000x") && !is_own(b"key:1"));
    }

    #[test]
    #[should_panic(expected = "more than 12 digits")]
    fn a_number_that_does_not_fit_is_a_bug() {
        Keys::new(KEY_BYTES).key(1_000_000_000_000);
    }

    #[test]
    fn keys_of_a_block_are_adjacent_and_remain_valid() {
        let mut keys = Keys::new(KEY_BYTES);
        let count = KEYS_PER_BLOCK + 2;
        let all: Vec<Bytes> = (0..count).map(|number| keys.key(number as u64)).collect();
        assert_eq!(all[1].as_ptr() as usize - all[0].as_ptr() as usize, KEY_BYTES);
        drop(keys);
        for (number, key) in all.iter().enumerate() {
            assert_eq!(key, format!("key:{number:012}").as_bytes());
        }
    }
}
