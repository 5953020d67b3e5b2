//! Values for tests.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// Returns JSON records without spaces, which compress to about half.
pub fn json(seed: u64, bytes: usize) -> String {
    let (mut random, mut text) = (SplitMix64::seed_from_u64(seed), String::new());
    while text.len() < bytes {
        let (id, score) = (random.next_u32(), random.next_u32() % 1000);
        text += &format!(r#"{{"id":"{id:x}","score":{score},"state":"active"}},"#);
    }
    text.truncate(bytes);
    text
}
