//! Seeded randomness: xoshiro256++, seeded by SplitMix64.
//!
//! The sequence is part of the product: the same `--seed` gives the same keys in every version.

use std::hash::{BuildHasher, RandomState};

use rand_xoshiro::rand_core::{Rng, SeedableRng};
use rand_xoshiro::{SplitMix64, Xoshiro256PlusPlus};

/// Returns a seed from the operating system's randomness. It has 53 bits, so that programs which read the
/// numbers of JSON as doubles get it exactly.
pub fn fresh_seed() -> u64 {
    RandomState::new().hash_one(()) >> 11
}

/// A random number generator; equal seeds give equal sequences.
#[derive(Debug, Clone)]
pub struct Random(Xoshiro256PlusPlus);

impl Random {
    /// Creates generator number `stream` of `seed`; streams of one seed are unrelated.
    pub fn new(seed: u64, stream: u64) -> Self {
        let first = SplitMix64::seed_from_u64(seed).next_u64();
        let mut mix = SplitMix64::seed_from_u64(first ^ stream.wrapping_mul(0xd134_2543_de82_ef95));
        Self(Xoshiro256PlusPlus::from_rng(&mut mix))
    }

    /// Returns the next 64 bits.
    pub fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..bound`; `bound` is not zero. It uses multiplication: the bias is below
    /// `bound / 2^64`.
    pub fn below(&mut self, bound: u64) -> u64 {
        debug_assert!(bound > 0);
        let wide = u128::from(self.next()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the upper half of a product of 64-bit numbers")
    }

    /// Returns a number in `[0, 1)` with 53 random bits.
    pub fn unit(&mut self) -> f64 {
        // Exact: 53 bits fit a double's significand.
        (self.next() >> 11) as f64 * (1.0 / (1_u64 << 53) as f64)
    }

    /// Fills `bytes` with incompressible data.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        self.0.fill_bytes(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sequence_never_changes() {
        let mut random = Random::new(5, 3);
        let first: Vec<u64> = (0..3).map(|_| random.next()).collect();
        assert_eq!(first, [3_354_491_216_038_124_560, 2_554_384_968_327_172_351, 9_091_034_340_886_374_909]);
    }

    #[test]
    fn equal_seeds_agree_and_streams_differ() {
        let draw = |seed, stream| {
            let mut random = Random::new(seed, stream);
            (0..8).map(|_| random.next()).collect::<Vec<_>>()
        };
        assert_eq!(draw(5, 0), draw(5, 0));
        assert_ne!(draw(5, 0), draw(5, 1));
        assert_ne!(draw(5, 0), draw(6, 0));
    }

    #[test]
    fn below_covers_its_range_evenly() {
        let mut random = Random::new(1, 0);
        let mut counts = [0_u32; 10];
        for _ in 0..100_000 {
            let drawn = usize::try_from(random.below(10)).expect("small");
            counts[drawn] += 1;
        }
        // Each count should be 10,000 with a deviation of 95, so six deviations mean that the generator is
        // wrong.
        assert!(counts.iter().all(|count| count.abs_diff(10_000) < 570), "{counts:?}");
    }

    #[test]
    fn fill_reaches_every_byte_of_odd_lengths() {
        let mut random = Random::new(9, 0);
        for length in 0..40 {
            let mut seen = vec![0_u8; length];
            for _ in 0..16 {
                let mut bytes = vec![0_u8; length];
                random.fill(&mut bytes);
                seen.iter_mut().zip(&bytes).for_each(|(all, byte)| *all |= byte);
            }
            assert!(seen.iter().all(|byte| *byte != 0), "a byte of {length} was never written");
        }
    }
}
