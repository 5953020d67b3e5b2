//! Counts the hits and misses of `INFO stats`, for the commands whose reply says whether their keys exist.

use net::resp::Value;

use super::answers::Answered;
use crate::frontends::redis::command_stats::Lookup;
use crate::width::u64_of;

/// Length of the longest reply about an absent key, `+none`.
const ABSENT_BYTES_MAX: usize = 7;

/// Returns the number of absent keys among the `keys` of a command, given its reply, which is no error.
pub(super) fn misses(lookup: Lookup, keys: u64, reply: &Answered) -> u64 {
    match (lookup, reply) {
        (Lookup::Values, Answered::Written(bytes)) => nulls(bytes),
        (Lookup::One { .. }, Answered::Written(bytes)) if bytes.len() > ABSENT_BYTES_MAX => 0,
        (_, Answered::Written(bytes)) => {
            in_value(lookup, keys, &Answered::Written(bytes.clone()).into_value())
        }
        (_, Answered::Value(value)) => in_value(lookup, keys, value),
        (_, Answered::Reshaped(..) | Answered::Each(_)) => 0,
    }
}

#[inline]
fn in_value(lookup: Lookup, keys: u64, reply: &Value) -> u64 {
    match (lookup, reply) {
        (_, Value::Null) => 1,
        (Lookup::Values, Value::Array(values)) => {
            u64_of(values.iter().filter(|it| **it == Value::Null).count())
        }
        (Lookup::Count, Value::Integer(found)) => keys.saturating_sub(found.cast_unsigned()),
        (Lookup::One { absent }, Value::Integer(number)) => u64::from(*number == absent),
        (_, Value::Array(values) | Value::Set(values)) => values.is_empty().into(),
        (_, Value::Map(pairs)) => pairs.is_empty().into(),
        (_, Value::Simple(kind)) => (kind == "none").into(),
        _ => 0,
    }
}

/// Counts the nulls in an encoded array of strings.
fn nulls(mut rest: &[u8]) -> u64 {
    let mut count = 0;
    while let Some(end) = rest.iter().position(|byte| *byte == b'\r') {
        let length =
            rest[..end].strip_prefix(b"$").and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        count += u64::from(rest[0] == b'_');
        rest = rest.get(end + 2 + length.map_or(0, |length: usize| length + 2)..).unwrap_or_default();
    }
    count
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use net::resp::{Version, encode};

    use super::*;
    use crate::frontends::redis::command_stats::Command;
    use crate::machine::redis::memory::Memory;

    #[test]
    fn replies_show_the_absent_keys() {
        let mut memory = Memory::new();
        for line in ["SET s _\r\n_", "HSET h f v"] {
            memory.line(line);
        }
        let present = ["GET s", "TTL s", "TYPE h", "HLEN h", "HGETALL h", "EXISTS s h", "MGET s s"];
        let absent =
            ["GET x", "TTL x", "TYPE x", "HLEN x", "HGETALL x", "SMEMBERS x", "EXISTS s x", "MGET s x s"];
        for (line, expected) in present.map(|it| (it, 0)).into_iter().chain(absent.map(|it| (it, 1))) {
            let (name, keys) = line.split_once(' ').unwrap();
            let lookup = Command::named(&name.to_lowercase()).unwrap().lookup.unwrap();
            let (reply, mut written) = (memory.line(line), BytesMut::new());
            encode(&reply, Version::Resp3, &mut written);
            for reply in [Answered::Value(reply), Answered::Written(written.freeze())] {
                assert_eq!(misses(lookup, u64_of(keys.split(' ').count()), &reply), expected, "{line}");
            }
        }
    }
}
