//! Derives checksums without special instructions, so that every CPU detects data that changed in memory.
//!
//! A CRC32C is a polynomial whose highest bit is x^0.

const POLYNOMIAL: u32 = 0x82f6_3b78;

/// x^(8 · 2^N) at position N.
const POWERS: [u32; usize::BITS as usize] = {
    let mut powers = [1 << (31 - 8); usize::BITS as usize];
    let mut position = 1;
    while position < powers.len() {
        powers[position] = multiply(powers[position - 1], powers[position - 1]);
        position += 1;
    }
    powers
};

/// Multiplies `crc` by x^(8 · `bytes`), modulo the polynomial.
pub(crate) fn shift(mut crc: u32, mut bytes: usize) -> u32 {
    while bytes != 0 {
        crc = multiply(crc, POWERS[bytes.trailing_zeros() as usize]);
        bytes &= bytes - 1;
    }
    crc
}

const fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        (a, b) = (a << 1, (b >> 1) ^ (POLYNOMIAL * (b & 1)));
    }
    product
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_shift_equals_that_of_the_library() {
        let mut crc = 1;
        for bytes in (0..300).chain((9..40).flat_map(|bits| [(1 << bits) - 1, 1 << bits])) {
            let expected = crc32c::crc32c_combine(crc, 0, bytes);
            assert_eq!(super::shift(crc, bytes), expected, "{bytes} bytes");
            crc = expected;
        }
    }
}
