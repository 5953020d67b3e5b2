//! The CRC32C of a log entry's data. The leader computes it once, and it travels with the entry.
//!
//! The checksums of frames and log records are derived from it without reading the data again. They have the same values
//! as if the data had been read, so readers verify them as usual. They also reveal data that changed in memory meanwhile.

mod crc;
mod portable;
#[cfg(target_arch = "x86_64")]
mod wide;

pub use crc::{append, append_with, crc};

/// For shorter data, reading is faster than deriving.
const BYTES_MIN: usize = 1024;

/// The CRC32C of some data, if it is known. It must be replaced together with the data.
///
/// All values compare equal, so that equal entries stay equal whether their checksum is known or not.
#[derive(Clone, Copy, Debug, Eq)]
pub struct Checksum(pub u32);

impl Checksum {
    /// The data must be read. This is also correct for data whose CRC32C is zero.
    pub const UNKNOWN: Checksum = Checksum(0);

    /// Computes the checksum of `data`. Returns [`Checksum::UNKNOWN`] if deriving would be slower than reading.
    #[must_use]
    pub fn of(data: &[u8]) -> Checksum {
        if data.len() < BYTES_MIN { Checksum::UNKNOWN } else { Checksum(crc(data)) }
    }

    /// False for [`Checksum::UNKNOWN`].
    #[must_use]
    pub fn is_known(self) -> bool {
        self.0 != 0
    }

    /// Returns `crc32c::crc32c_append(crc, data)`. `data` must be the data of this checksum.
    #[must_use]
    pub fn append_to(self, crc: u32, data: &[u8]) -> u32 {
        if !self.is_known() {
            return append(crc, data);
        }
        Checksum::combine(crc, self.0, data.len())
    }

    /// Returns the CRC32C of two pieces of data, from their own and the length of the second piece.
    #[inline]
    #[must_use]
    pub fn combine(first: u32, second: u32, second_bytes: usize) -> u32 {
        #[cfg(target_arch = "x86_64")]
        if can_shift() {
            // SAFETY: the CPU has both features.
            return unsafe { shift(first, second_bytes) } ^ second;
        }
        portable::shift(first, second_bytes) ^ second
    }

    /// Returns the CRC32C of `data[start..]`. `data` must be the data of this checksum. Reads only the shorter part.
    #[must_use]
    pub fn of_suffix(self, data: &[u8], start: usize) -> u32 {
        let (prefix, suffix) = data.split_at(start);
        if !self.is_known() || prefix.len() >= suffix.len() {
            return crc32c::crc32c(suffix);
        }
        // The checksum of the whole is that of the suffix plus the shifted one of the prefix, and adding is subtracting.
        self.append_to(crc32c::crc32c(prefix), suffix)
    }
}

impl PartialEq for Checksum {
    fn eq(&self, _: &Checksum) -> bool {
        true
    }
}

/// True if the CPU has the instructions for `shift`. `is_x86_feature_detected!` would not ask the CPU about features that
/// the build enables.
#[cfg(target_arch = "x86_64")]
fn can_shift() -> bool {
    const PCLMULQDQ_AND_SSE42: u32 = (1 << 1) | (1 << 20);
    #[allow(unused_unsafe)]
    static FEATURES: std::sync::LazyLock<u32> = std::sync::LazyLock::new(|| {
        // SAFETY: every x86-64 CPU has this leaf. Only older compilers call it unsafe.
        unsafe { std::arch::x86_64::__cpuid(1).ecx }
    });
    *FEATURES & PCLMULQDQ_AND_SSE42 == PCLMULQDQ_AND_SSE42
}

/// Multiplies `crc` by x^(8 · `bytes`), modulo the polynomial of CRC32C, by repeated squaring. `crc32c::crc32c_combine`
/// does that with matrices, which takes longer than reading the data.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn shift(crc: u32, bytes: usize) -> u32 {
    use std::arch::x86_64::_mm_crc32_u8;

    let mut crc = u64::from((0..bytes % 8).fold(crc, |crc, _| _mm_crc32_u8(crc, 0)));
    // One word is x^64, stored as x^31, which is the lowest bit.
    let (mut words, mut power) = (bytes / 8, 1);
    while words > 0 {
        if words % 2 == 1 {
            crc = multiply(crc, power);
        }
        power = multiply(power, power);
        words /= 2;
    }
    u32::try_from(crc).expect("the instruction returns 32 bits")
}

/// Returns a · b · x^33, modulo the polynomial. So a factor is stored divided by x^33.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2,pclmulqdq")]
#[inline]
fn multiply(a: u64, b: u64) -> u64 {
    use std::arch::x86_64::{_mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64};

    let product =
        _mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(a.cast_signed()), _mm_cvtsi64_si128(b.cast_signed()));
    _mm_crc32_u64(0, _mm_cvtsi128_si64(product).cast_unsigned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_checksum_equals_a_computed_one() {
        let all: Vec<u8> = (0..=250).cycle().take(1 << 26).collect();
        let mut crc = 0;
        for length in (0..5000).chain((13..=26).flat_map(|bits| [(1 << bits) - 1, 1 << bits])) {
            let data = &all[..length];
            let computed = crc32c::crc32c_append(crc, data);
            for checksum in [Checksum::UNKNOWN, Checksum::of(data), Checksum(crc32c::crc32c(data))] {
                assert_eq!(checksum.append_to(crc, data), computed, "{length} bytes");
            }
            let start = length.min(90);
            assert_eq!(
                Checksum::of(data).of_suffix(data, start),
                crc32c::crc32c(&data[start..]),
                "{length} bytes"
            );
            crc = computed;
        }
    }
}
