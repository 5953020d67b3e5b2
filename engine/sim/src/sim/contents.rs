//! The bytes of values. A value begins with its number, and the number determines the rest, so every answer can be
//! checked byte by byte.

use bytes::Bytes;

use super::plan::Workload as Settings;
use super::rng::Rng;
use crate::width::usize_of;

/// Returns the value with this number. Most values are noise, which does not compress. Of the others, half compress to
/// almost nothing, and half to two thirds, so that they still go into value files.
pub fn value_of(number: u64, settings: &Settings) -> Bytes {
    let mut rng = Rng::new(number, "value");
    let bytes = 8 + usize_of(rng.below(settings.value_bytes));
    let (compresses, is_uniform) = (rng.chance(settings.compressible), rng.coin());
    let mut value = Vec::with_capacity(bytes + 8);
    value.extend(number.to_le_bytes());
    while value.len() < bytes {
        let repeats = compresses && (is_uniform || value.len().is_multiple_of(16));
        value.extend_from_slice(&if repeats { *b"repeated" } else { rng.next().to_le_bytes() });
    }
    value.truncate(bytes);
    Bytes::from(value)
}

/// Returns the number in a value.
pub fn number_of(value: &[u8]) -> u64 {
    value.first_chunk::<8>().map_or(0, |number| u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::compress::compressed;
    use crate::sim::{Plan, SECOND};
    use crate::store::values::COPIED_BYTES_MIN;

    #[test]
    fn large_values_are_of_three_kinds() {
        let settings =
            Settings { value_bytes: 3_000, compressible: 500_000, ..Plan::new(1, SECOND).workload };
        let large = (1..300).map(|number| value_of(number, &settings)).filter(|value| value.len() > 2_000);
        let stays_large = |value: Bytes| compressed(&value).map(|stored| stored.len() > COPIED_BYTES_MIN);
        let kinds: std::collections::BTreeSet<_> = large.map(stays_large).collect();
        assert_eq!(kinds, [None, Some(false), Some(true)].into());
    }
}
