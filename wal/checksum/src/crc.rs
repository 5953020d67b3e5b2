//! Chooses the fastest way to a CRC32C, by the length of the data and the CPU.

/// From this length on, computing several parts at once pays. For a header, the setup would cost more than the checksum.
#[cfg(target_arch = "x86_64")]
const LONG_BYTES_MIN: usize = 768;

/// Returns the CRC32C of `data`.
#[inline]
#[must_use]
pub fn crc(data: &[u8]) -> u32 {
    append(0, data)
}

/// Returns `crc32c::crc32c_append(crc, data)`.
#[inline]
#[must_use]
pub fn append(crc: u32, data: &[u8]) -> u32 {
    #[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
    if data.len() < LONG_BYTES_MIN {
        // SAFETY: the whole program is compiled for this feature.
        return unsafe { append_words(crc, data) };
    }
    append_any(crc, data)
}

fn append_any(crc: u32, data: &[u8]) -> u32 {
    append_with(crc, data, || {})
}

/// Like [`append`], and calls `meanwhile` at most once per 64 bytes: between its steps, or on older CPUs before them. Use it
/// for prefetches.
#[must_use]
pub fn append_with(crc: u32, data: &[u8], mut meanwhile: impl FnMut()) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if crate::wide::is_available() {
        // SAFETY: the CPU has the features of `wide`, which include SSE 4.2.
        return unsafe {
            let (crc, rest) = if data.len() < LONG_BYTES_MIN {
                (crc, data)
            } else {
                crate::wide::append(crc, data, meanwhile)
            };
            append_words(crc, rest)
        };
    }
    (0..data.len() / 64).for_each(|_| meanwhile());
    crc32c::crc32c_append(crc, data)
}

#[cfg(target_arch = "x86_64")]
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
        // More than two of the longest blocks.
        let data: Vec<u8> = (0..=250).cycle().take(13_010).collect();
        let mut crc = 0;
        for length in 0..13_000 {
            let data = &data[length % 9..][..length];
            let expected = crc32c::crc32c_append(crc, data);
            assert_eq!(super::append(crc, data), expected, "{length} bytes");
            let mut calls = 0;
            assert_eq!(super::append_with(crc, data, || calls += 1), expected, "{length} bytes");
            assert!((length / 1024..=length / 64).contains(&calls), "{calls} calls for {length} bytes");
            crc = expected;
        }
    }
}
