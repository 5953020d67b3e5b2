//! Tests of payloads of strings, and of decompression.

use super::input::decompress;
use super::*;

fn hex(text: &str) -> Bytes {
    let digit = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect("hexadecimal");
    (0..text.len()).step_by(2).map(digit).collect::<Vec<_>>().into()
}

#[test]
fn values_round_trip() {
    let mut values: Vec<Vec<u8>> =
        [0, 1, 63, 64, 16383, 16384, 70_000].map(|length| vec![b'x'; length]).into();
    let numbers = ["0", "127", "-128", "128", "32767", "-32769", "2147483647", "2147483648", "007", "-0"];
    values.extend(numbers.map(|number| number.as_bytes().to_vec()));
    for value in values {
        assert_eq!(decode(&encode(&value), 1 << 20).as_deref(), Ok(&value[..]));
    }
}

/// Replies of DUMP from Redis 7.0.15.
#[test]
fn dumps_of_redis_are_restored() {
    let repeated = "ab".repeat(100);
    let cases = [
        ("10", "00c00a0a006e9f57450eae63bb"),
        ("-300", "00c1d4fe0a00c6c48623febede2e"),
        ("70000", "00c2701101000a0001a408fe953095a5"),
        ("hello world", "000b68656c6c6f20776f726c640a000bfc49b9a6c7a034"),
        (&repeated, "00c30a40c802616261e0ba010161620a0024a6e84170c0c68c"),
    ];
    for (value, payload) in cases {
        assert_eq!(decode(&hex(payload), 1 << 20).as_deref(), Ok(value.as_bytes()));
        let is_compressed = payload.starts_with("00c3");
        assert_eq!(encode(value.as_bytes()) == hex(payload), !is_compressed);
    }
    assert_eq!(decode(&hex(cases[4].1), 199), Err(RdbError::Unsupported(Unsupported::TooLong)));
}

/// Redis 7.2 writes version 11, Redis 8 version 12, Valkey 9 version 80.
#[test]
fn what_newer_servers_write_is_converted() {
    for version in [11_u16, 12, 80] {
        for value in ["10", "hello world"] {
            let ours = encode(value.as_bytes());
            let mut theirs = ours[..ours.len() - FOOTER_BYTES].to_vec();
            theirs.extend_from_slice(&version.to_le_bytes());
            let checksum = CHECKSUM.checksum(&theirs);
            theirs.extend_from_slice(&checksum.to_le_bytes());
            let theirs = Bytes::from(theirs);
            assert_eq!(decode(&theirs, 1 << 20), Err(RdbError::Checksum), "a shard does not read it");
            assert_eq!(in_known_version(theirs.clone()), ours);
            let mut damaged = theirs.to_vec();
            damaged[1] ^= 1;
            assert_eq!(in_known_version(damaged.clone().into()), damaged, "a damaged one stays so");
        }
    }
    for short in [&b""[..], b"123456789", b"1234567890"] {
        assert_eq!(in_known_version(Bytes::from_static(short)), short);
    }
}

#[test]
fn damaged_dumps_are_refused() {
    let payload = encode(b"some value that is long enough");
    for at in 0..payload.len() {
        let mut changed = payload.to_vec();
        changed[at] ^= 1;
        assert_eq!(decode(&changed, 1 << 20), Err(RdbError::Checksum));
    }
    for length in 0..payload.len() {
        assert_eq!(decode(&payload.slice(..length), 1 << 20), Err(RdbError::Checksum));
    }
}

#[test]
fn broken_lzf_is_refused() {
    assert_eq!(decompress(&[2, b'a', b'b', b'c', 0x20, 2], 6).as_deref(), Some(&b"abcabc"[..]));
    let broken: [&[u8]; 5] = [&[], &[2, b'a'], &[0x20, 0], &[0xe0, 5], &[0, b'a', 0x20, 5]];
    for compressed in broken {
        assert_eq!(decompress(compressed, 6), None);
    }
    // A small payload that expands to a huge value is rejected at the stated length.
    let mut bomb = vec![0, b'a'];
    bomb.extend([0xff, 0xff, 0].repeat(1000));
    assert_eq!(decompress(&bomb, 100), None);
}

#[test]
fn decoder_asks_for_memory_before_it_expands() {
    // A list with one compressed element of 200 bytes.
    let payload = with_footer(hex("0101c30a40c802616261e0ba01016162").to_vec());
    for (bytes_max, expected) in [(200, (true, 1)), (199, (false, 0))] {
        let mut pieces = 0;
        let decoded = decode_collection(
            &payload,
            feature_level::NEWEST,
            1000,
            &|bytes| bytes <= bytes_max,
            &mut |_| {
                pieces += 1;
                ControlFlow::Continue(())
            },
        );
        assert_eq!((decoded.is_ok(), pieces), expected);
    }
}

#[test]
fn decoder_counts_the_fields_of_wide_entries_once() {
    let mut memory = crate::memory::Memory::new();
    let add = format!("XADD stream *{}", " f v".repeat(1000));
    (0..20).for_each(|_| drop(memory.line(&add)));
    let resp::Value::Bulk(payload) = memory.line("DUMP stream") else { panic!("the stream exists") };
    let held = std::cell::Cell::new(0);
    let hold = |bytes: usize| {
        held.set(held.get() + bytes);
        true
    };
    let decoded =
        decode_collection(&payload, feature_level::NEWEST, 1000, &hold, &mut |_| ControlFlow::Continue(()));
    assert_eq!(decoded, Ok(()));
    let of_fields = held.get() - 3 * payload.len();
    assert!((100_000..1_000_000).contains(&of_fields), "{of_fields} bytes");
}
