//! Forms of replies that several commands share.

use bytes::Bytes;
use net::resp::Value;

pub(super) use crate::driver::messages::inquiry::{help, number};
pub(super) use crate::pipeline::value_bytes;

/// Returns a copy of bytes as a bulk string.
pub(super) fn bulk(bytes: impl AsRef<[u8]>) -> Value {
    Value::Bulk(Bytes::copy_from_slice(bytes.as_ref()))
}
