//! The replies whose shape in RESP2 differs from that in RESP3, beyond the encoding of maps, sets, doubles and nulls.

mod encoded;

use bytes::Bytes;
use resp::Value;

use crate::table::lookup;

pub use encoded::{Form, encoded_bytes};

/// Commands whose pairs become one flat array.
const WITH_PAIRS: [&str; 11] = [
    "hrandfield",
    "zrandmember",
    "zpopmin",
    "zpopmax",
    "zrange",
    "zrevrange",
    "zrangebyscore",
    "zrevrangebyscore",
    "zunion",
    "zinter",
    "zdiff",
];

/// Returns the reply that a client of RESP2 expects, given the command and its reply in RESP3. A null may be of either
/// kind, because RESP3 encodes both alike.
pub fn reshape(args: &[Bytes], reply: Value) -> Value {
    let can_differ = match &reply {
        Value::Array(items) => items.iter().any(|item| matches!(item, Value::Array(_) | Value::Null)),
        other => matches!(other, Value::Null | Value::Map(_)),
    };
    let Some(spec) = args.first().filter(|_| can_differ).and_then(|name| lookup(name)) else {
        return reply;
    };
    match (spec.name.as_str(), reply) {
        ("lpop" | "rpop", Value::Null) if args.len() > 2 => Value::NullArray,
        ("zrank" | "zrevrank", Value::Null) if args.len() > 3 => Value::NullArray,
        (
            "blpop" | "brpop" | "lmpop" | "blmpop" | "bzpopmin" | "bzpopmax" | "zmpop" | "bzmpop" | "xread"
            | "xreadgroup",
            Value::Null,
        ) => Value::NullArray,
        (name, Value::Array(pairs)) if WITH_PAIRS.contains(&name) => {
            Value::Array(pairs.into_iter().flat_map(items).collect())
        }
        ("geopos", Value::Array(positions)) => {
            crate::geo::reshape(Value::Array(positions.into_iter().map(null_array).collect()))
        }
        (name, reply) if name.starts_with("geo") => crate::geo::reshape(reply),
        ("xrange" | "xrevrange", Value::Null) => Value::NullArray,
        ("xpending", Value::Array(mut summary)) => {
            let consumers = summary.pop().map(null_array);
            summary.extend(consumers);
            Value::Array(summary)
        }
        ("xread" | "xreadgroup", Value::Map(streams)) => {
            let stream = |(key, entries)| Value::Array(vec![key, with_null_arrays(entries)]);
            Value::Array(streams.into_iter().map(stream).collect())
        }
        (_, reply) => reply,
    }
}

fn items(value: Value) -> Vec<Value> {
    if let Value::Array(items) = value { items } else { vec![value] }
}

fn null_array(value: Value) -> Value {
    if value == Value::Null { Value::NullArray } else { value }
}

/// Gives the pending entries that were deleted from their stream a null array as their fields.
fn with_null_arrays(entries: Value) -> Value {
    let entry = |entry| Value::Array(items(entry).into_iter().map(null_array).collect());
    Value::Array(items(entries).into_iter().map(entry).collect())
}
