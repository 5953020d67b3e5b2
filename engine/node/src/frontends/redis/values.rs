//! Forms of replies that several commands share, and the size of a reply.

use bytes::Bytes;
use net::resp::Value;

/// Returns a count, or the largest integer if it does not fit.
pub(super) fn number(count: impl TryInto<i64>) -> Value {
    Value::Integer(count.try_into().unwrap_or(i64::MAX))
}

/// Returns a copy of bytes as a bulk string.
pub(super) fn bulk(bytes: impl AsRef<[u8]>) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes.as_ref()))
}

/// Returns the reply to `HELP` of a command, given the lines about its other subcommands.
pub(super) fn help(command: &str, lines: &[&'static str]) -> Value {
    let head = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines =
        lines.iter().chain(&["HELP", "    Prints this help."]).map(|line| Value::Simple((*line).into()));
    Value::Array(std::iter::once(Value::Simple(head.into())).chain(lines).collect())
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
