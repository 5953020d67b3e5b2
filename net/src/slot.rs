//! Maps keys to slots, exactly as Redis Cluster does: CRC16-XMODEM of the key, or of its `{hash tag}`, modulo
//! 16384 (Redis Cluster specification, "Key distribution model").

/// Number of slots.
pub const SLOT_COUNT: u16 = 16384;

/// Returns the slot of a key.
#[must_use]
pub fn slot_of(key: &[u8]) -> u16 {
    crc16(hash_tag(key)) % SLOT_COUNT
}

/// Returns the part of the key that is hashed: the text between the first `{` and the first `}` after it, if
/// that is not empty; otherwise the whole key.
#[must_use]
pub fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|&byte| byte == b'{') else { return key };
    let rest = &key[open + 1..];
    match rest.iter().position(|&byte| byte == b'}') {
        None | Some(0) => key,
        Some(close) => &rest[..close],
    }
}

/// Computes CRC16-XMODEM: polynomial 0x1021, initial value 0, no reflection.
#[must_use]
pub fn crc16(bytes: &[u8]) -> u16 {
    // Four bytes per step: their lookups do not wait for each other.
    let (words, rest) = bytes.as_chunks::<4>();
    let of = |zeros: usize, byte: u8| TABLES[zeros][usize::from(byte)];
    let crc = words.iter().fold(0u16, |crc, word| {
        let [high, low] = crc.to_be_bytes();
        of(3, word[0] ^ high) ^ of(2, word[1] ^ low) ^ of(1, word[2]) ^ of(0, word[3])
    });
    rest.iter().fold(crc, |crc, &byte| (crc << 8) ^ of(0, crc.to_be_bytes()[0] ^ byte))
}

/// Table `n` has the CRC of each byte that is followed by `n` zeros.
static TABLES: [[u16; 256]; 4] = [table(8), table(16), table(24), table(32)];

const fn table(bits: u32) -> [u16; 256] {
    let mut table = [0u16; 256];
    let mut byte = 0u16;
    while byte < 256 {
        let mut crc = byte << 8;
        let mut bit = 0;
        while bit < bits {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
            bit += 1;
        }
        // Constant evaluation has no `From`; a byte value always fits.
        table[byte as usize] = crc;
        byte += 1;
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_vectors() {
        assert_eq!(crc16(b"123456789"), 0x31C3);
        assert_eq!(crc16(b""), 0);
        assert_eq!(slot_of(b"foo"), 12182);
        assert_eq!(slot_of(b"bar"), 5061);
        assert_eq!(slot_of(b"hello"), 866);
    }

    #[test]
    fn hash_tags_follow_redis_rules() {
        assert_eq!(hash_tag(b"{user1000}.following"), b"user1000");
        assert_eq!(hash_tag(b"foo{}{bar}"), b"foo{}{bar}");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar");
        assert_eq!(hash_tag(b"open{only"), b"open{only");
        assert_eq!(hash_tag(b"}close{tag}"), b"tag");
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"{user1000}.followers"));
    }

    #[test]
    fn the_table_agrees_with_the_bitwise_definition() {
        let mut input = Vec::new();
        for byte in 0..=255u8 {
            input.push(byte.wrapping_mul(167));
            let mut crc = 0u16;
            for &byte in &input {
                crc ^= u16::from(byte) << 8;
                for _ in 0..8 {
                    crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
                }
            }
            assert_eq!(crc16(&input), crc);
        }
    }
}
