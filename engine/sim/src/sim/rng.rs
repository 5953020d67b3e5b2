//! Seeded random numbers: one independent stream per subsystem, so that enabling or disabling a fault does
//! not change the numbers that other subsystems draw.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

use crate::width::{u64_of, usize_of};

/// The increment of SplitMix64.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// A stream of random numbers.
#[derive(Clone, Debug)]
pub struct Rng(SplitMix64);

impl Rng {
    /// Creates the stream `name` of the seed `seed`.
    pub fn new(seed: u64, name: &str) -> Rng {
        let mut rng = Rng(SplitMix64::seed_from_u64(mix(seed ^ hash_bytes(0x5eed, name.as_bytes()))));
        rng.next();
        rng
    }

    /// Creates an independent stream, seeded from this one.
    pub fn fork(&mut self) -> Rng {
        Rng(SplitMix64::seed_from_u64(self.next()))
    }

    /// Returns the next number.
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.next()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the high half")
    }

    /// Like [`Self::below`], for numbers of shards.
    pub(crate) fn below_u32(&mut self, bound: u32) -> u32 {
        u32::try_from(self.below(bound.into())).expect("below the bound")
    }

    /// Returns a number from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with a probability of `parts` in a million.
    pub fn chance(&mut self, parts: u64) -> bool {
        parts > 0 && self.below(1_000_000) < parts
    }

    /// Returns true with a probability of one half.
    pub(crate) fn coin(&mut self) -> bool {
        self.next() & 1 == 1
    }

    /// Returns a random duration around `mean`: between a quarter of it and, rarely, a bit more than three
    /// times as much.
    pub fn around(&mut self, mean: u64) -> u64 {
        let quarter = (mean / 4).max(1);
        let tail = if self.below(8) == 0 { 3 * mean } else { mean };
        quarter + self.below(tail.max(1))
    }

    /// Returns a random item.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.index(from.len())]
    }

    /// Returns a random index into a collection of `len` items.
    pub fn index(&mut self, len: usize) -> usize {
        let len = u64_of(len);
        usize_of(self.below(len))
    }
}

/// Returns a number that depends on all bits of `x`.
pub fn mix(x: u64) -> u64 {
    SplitMix64::seed_from_u64(x.wrapping_sub(STEP)).next_u64()
}

/// Returns a hash that is the same in every process.
pub(crate) fn hash_bytes(seed: u64, bytes: &[u8]) -> u64 {
    let mut hash = mix(seed ^ u64_of(bytes.len()));
    let (words, rest) = bytes.as_chunks::<8>();
    for word in words {
        hash = (hash ^ u64::from_le_bytes(*word)).wrapping_mul(STEP).rotate_left(29);
    }
    for byte in rest {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    mix(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_reproducible_and_differ() {
        let draw = |seed, name| {
            let mut rng = Rng::new(seed, name);
            [rng.next(), rng.next()]
        };
        assert_eq!(draw(1, "disk"), draw(1, "disk"));
        assert_ne!(draw(1, "disk"), draw(1, "network"));
        assert_ne!(draw(1, "disk"), draw(2, "disk"));
    }

    #[test]
    fn numbers_stay_in_their_bounds() {
        let mut rng = Rng::new(7, "bounds");
        for _ in 0..10_000 {
            assert!((3..=5).contains(&rng.between(3, 5)));
            assert!(rng.around(1_000) >= 250);
        }
        assert!(!rng.chance(0));
        assert!(rng.chance(1_000_000));
    }

    #[test]
    fn every_byte_counts() {
        let mut hashes: Vec<u64> = (0..32u8)
            .map(|at| {
                let mut bytes = [0u8; 19];
                bytes[usize::from(at % 19)] = 1 + at / 19;
                hash_bytes(0, &bytes)
            })
            .collect();
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), 32);
    }
}
