//! CRC32C of the short parts of frames.
//!
//! The `crc32c` crate is built for long data. For a header, its setup and its unaligned ends cost more than the
//! checksum itself.

/// Returns the CRC32C of `data`.
#[inline]
pub(super) fn crc(data: &[u8]) -> u32 {
    append(0, data)
}

/// Returns `crc32c::crc32c_append(crc, data)`.
#[inline]
pub(super) fn append(crc: u32, data: &[u8]) -> u32 {
    // From 768 bytes on, the crate computes three parts at once.
    #[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
    if data.len() < 768 {
        // SAFETY: the whole program is compiled for this feature.
        return unsafe { append_words(crc, data) };
    }
    crc32c::crc32c_append(crc, data)
}

#[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
#[target_feature(enable = "sse4.2")]
#[inline]
fn append_words(crc: u32, data: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u64};

    let (words, rest) = data.as_chunks::<8>();
    let crc = words.iter().fold(u64::from(!crc), |crc, word| _mm_crc32_u64(crc, u64::from_le_bytes(*word)));
    let crc = u32::try_from(crc).expect("the instruction returns 32 bits");
    !rest.iter().fold(crc, |crc, byte| _mm_crc32_u8(crc, *byte))
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_length_agrees_with_the_crate() {
        let data: Vec<u8> = (0..=250).cycle().take(1000).collect();
        let mut crc = 0;
        for length in 0..990 {
            let data = &data[length % 9..][..length];
            let expected = crc32c::crc32c_append(crc, data);
            assert_eq!(super::append(crc, data), expected, "{length} bytes");
            crc = expected;
        }
    }
}
