//! What a keyspace in memory says about the replies of drawn commands.

use bytes::{Bytes, BytesMut};
use net::resp::{self, Value, Version};

use crate::machine::names::PURGE;
use crate::machine::redis::memory::Memory;
use crate::machine::redis::{Entry, Kind, head};

/// The first bytes of these payloads of `DUMP`.
const DUMPED_HASH: u8 = 0x04;
const DUMPED_TIMED_HASH: u8 = 0x16;

/// Returns the keys and fields that are left at a time.
pub fn at_time(state: &Memory, time_ms: u64) -> Memory {
    let mut memory = state.clone();
    memory.now_ms = time_ms;
    memory.collect();
    for (namespace, key, _) in state.entries().filter(|(.., entry)| entry.kind() == Kind::Hash) {
        memory.run(namespace, &[PURGE.into(), key.clone()]);
    }
    memory
}

/// Returns the first time at which a key or a field expires.
pub fn next_expiry(state: &Memory) -> Option<u64> {
    let of_field = |it: &Entry| if it.kind() == Kind::Hash { head::field_expiry_in(&it.data) } else { 0 };
    let expiries = state.entries().flat_map(|(.., entry)| [entry.expiry_ms, of_field(entry)]);
    expiries.filter(|expiry_ms| *expiry_ms > state.now_ms).min()
}

/// Describes the difference between two replies of a command, apart from what it may choose.
pub fn compare(args: &[Bytes], reply: Value, expected: Value) -> Option<String> {
    // Until the purge, a hash is dumped in the encoding with times. Both begin with the number of visible fields.
    if let (b"DUMP", Value::Bulk(reply), Value::Bulk(expected)) = (&args[0][..], &reply, &expected)
        && (reply[0], expected[0], reply[1]) == (DUMPED_TIMED_HASH, DUMPED_HASH, expected[1])
    {
        return None;
    }
    let encoded = |reply: &Value| {
        let mut encoded = BytesMut::new();
        resp::encode(reply, Version::Resp3, &mut encoded);
        encoded
    };
    let [reply, expected] = [reply, expected].map(|reply| {
        encoded(&match (&args[0][..], reply) {
            (_, reply @ (Value::Error(_) | Value::Null)) => reply,
            (b"KEYS", Value::Array(mut keys)) => {
                keys.sort_by_key(encoded);
                Value::Array(keys)
            }
            (b"HRANDFIELD" | b"SRANDMEMBER" | b"ZRANDMEMBER", Value::Array(chosen)) => {
                Value::bulk(chosen.len().to_string())
            }
            // Pages and sizes depend on the expired keys and fields that are still stored.
            (
                b"HRANDFIELD" | b"SRANDMEMBER" | b"ZRANDMEMBER" | b"RANDOMKEY" | b"SCAN" | b"HSCAN"
                | b"MEMORY",
                _,
            ) => Value::OK,
            (_, reply) => reply,
        })
    });
    let short = |bytes: &[u8], max: usize| bytes[..bytes.len().min(max)].escape_ascii().to_string();
    (reply != expected).then(|| {
        let line = Vec::from_iter(args.iter().map(|arg| short(arg, 16))).join(" ");
        format!("{line} replies {}, but the model {}", short(&reply, 120), short(&expected, 120))
    })
}
