//! Forms of replies that several commands share, and the size of a reply.

use bytes::Bytes;
use net::resp::Value;

pub(super) use crate::driver::messages::inquiry::{help, number};

/// Returns a copy of bytes as a bulk string.
pub(super) fn bulk(bytes: impl AsRef<[u8]>) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes.as_ref()))
}

/// Returns the approximate size of a value, in memory and encoded.
pub(super) fn value_bytes(value: &Value) -> usize {
    size_of::<Value>()
        + match value {
            Value::Bulk(bytes) | Value::Verbatim { text: bytes, .. } => bytes.len(),
            Value::Simple(text) => text.len(),
            Value::Error(text) | Value::BigNumber(text) => text.len(),
            Value::Array(values) | Value::Set(values) | Value::Push(values) => {
                values.iter().map(value_bytes).sum()
            }
            Value::Map(pairs) => pairs.iter().map(|(key, value)| value_bytes(key) + value_bytes(value)).sum(),
            Value::Null | Value::NullArray | Value::Integer(_) | Value::Double(_) | Value::Boolean(_) => 0,
        }
}
