//! CRC32C on two units of the CPU at once: half of the data is folded by carry-less multiplication of 256 bits, while the CRC
//! instruction takes the other half. The `crc32c` crate uses only the latter, with tables that have usually left the cache.
//!
//! ```text
//! a block of n steps:  | folded: n × 96 bytes | stream: n × 32 | stream: n × 32 | stream: n × 32 |
//! ```

use std::arch::x86_64::{
    __m256i, _mm_crc32_u64, _mm256_clmulepi64_epi128, _mm256_loadu_si256, _mm256_set_epi64x, _mm256_xor_si256,
};

use crate::multiply;

/// The number of streams, and of registers that fold: about three of each instruction can be in flight at once.
const LANES: usize = 3;
const LANE_BYTES: usize = 32;
const STEP_BYTES: usize = 2 * LANES * LANE_BYTES;
const STEPS_MAX: usize = 32;

/// The factors that move the low and the high word of 128 bits to the next step.
const FOLD: [u32; 2] = [power(8 * LANES * LANE_BYTES + 31), power(8 * LANES * LANE_BYTES - 33)];
/// Element n - 1 is the factor that moves a CRC past a stream of n steps.
static SHIFTS: [u32; STEPS_MAX] = {
    let (mut shifts, mut steps) = ([0; STEPS_MAX], 1);
    while steps <= STEPS_MAX {
        shifts[steps - 1] = power(8 * LANE_BYTES * steps - 33);
        steps += 1;
    }
    shifts
};

pub(crate) fn is_available() -> bool {
    is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq")
}

/// Appends all whole steps of `data` to a CRC. Returns the result and the remaining bytes.
#[target_feature(enable = "avx2,vpclmulqdq")]
pub(crate) fn append(crc: u32, data: &[u8], mut meanwhile: impl FnMut()) -> (u32, &[u8]) {
    let (steps, rest) = data.split_at(data.len() / STEP_BYTES * STEP_BYTES);
    (
        !steps
            .chunks(STEPS_MAX * STEP_BYTES)
            .fold(!crc, |crc, block| append_block(crc, block, &mut meanwhile)),
        rest,
    )
}

#[target_feature(enable = "avx2,vpclmulqdq")]
fn append_block(crc: u32, block: &[u8], meanwhile: &mut impl FnMut()) -> u32 {
    let steps = block.len() / STEP_BYTES;
    let (folded, streams) = block.as_chunks::<LANE_BYTES>().0.split_at(LANES * steps);
    let (folded, streams) =
        (&folded.as_chunks::<LANES>().0[..steps], [0, 1, 2].map(|lane| &streams[lane * steps..][..steps]));
    let [low, high] = FOLD.map(i64::from);
    let factors = _mm256_set_epi64x(high, low, high, low);
    let mut sums = [load(&folded[0][0]), load(&folded[0][1]), load(&folded[0][2])];
    sums[0] = _mm256_xor_si256(sums[0], _mm256_set_epi64x(0, 0, 0, crc.into()));
    let mut crcs = [words(0, &streams[0][0]), words(0, &streams[1][0]), words(0, &streams[2][0])];
    for step in 1..steps {
        for lane in 0..LANES {
            meanwhile();
            let low = _mm256_clmulepi64_epi128::<0x00>(sums[lane], factors);
            let high = _mm256_clmulepi64_epi128::<0x11>(sums[lane], factors);
            sums[lane] = _mm256_xor_si256(_mm256_xor_si256(low, load(&folded[step][lane])), high);
            crcs[lane] = words(crcs[lane], &streams[lane][step]);
        }
    }
    // SAFETY: both types have the same size, and allow all bits.
    let sums = unsafe { std::mem::transmute::<[__m256i; LANES], [u8; LANES * LANE_BYTES]>(sums) };
    let mut crc = words(0, &sums);
    for stream in crcs {
        crc = multiply(crc, SHIFTS[steps - 1].into()) ^ stream;
    }
    u32::try_from(crc).expect("the instruction returns 32 bits")
}

#[target_feature(enable = "avx2")]
#[inline]
fn load(bytes: &[u8; LANE_BYTES]) -> __m256i {
    // SAFETY: the array has the size of the register, and the load needs no alignment.
    unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
}

#[target_feature(enable = "sse4.2")]
#[inline]
fn words<const BYTES: usize>(mut crc: u64, bytes: &[u8; BYTES]) -> u64 {
    for word in bytes.as_chunks().0 {
        crc = _mm_crc32_u64(crc, u64::from_le_bytes(*word));
    }
    crc
}

/// Returns x^`exponent` modulo the polynomial of CRC32C. The highest bit stands for x^0.
const fn power(mut exponent: usize) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut power = 1 << 31;
    while exponent > 0 {
        power = (power >> 1) ^ ((power & 1) * POLYNOMIAL);
        exponent -= 1;
    }
    power
}
