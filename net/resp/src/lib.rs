//! The Redis serialization protocol, versions 2 and 3: decodes requests, encodes replies, and decodes
//! replies.
//!
//! All functions are pure. Announced data that has not arrived costs nothing: a decoder allocates only for
//! received bytes, and returns slices of the buffer in which they were received.

mod encode;
mod reply;
mod request;

use std::borrow::Cow;

use bytes::Bytes;

pub use encode::{double, encode};
pub use reply::decode_value;
pub use request::{DecoderLimits, FRAME_START, RequestDecoder};

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// The version that every client supports.
    #[default]
    Resp2,
    /// The version that `HELLO 3` selects.
    Resp3,
}

/// One reply, or a part of one.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// No value, in place of a string.
    Null,
    /// No value, in place of an array: the same as [`Value::Null`] in version 3.
    NullArray,
    /// A short text without line breaks, such as `OK`.
    Simple(Cow<'static, str>),
    /// An error: a word in capitals, a space, and a description.
    Error(String),
    /// A number.
    Integer(i64),
    /// A floating-point number.
    Double(f64),
    /// A boolean.
    Boolean(bool),
    /// Bytes.
    Bulk(Bytes),
    /// A text to be shown unchanged.
    Verbatim {
        /// Three letters: `txt` or `mkd`.
        format: [u8; 3],
        /// The text.
        text: Bytes,
    },
    /// A number of any size, in decimal digits.
    BigNumber(String),
    /// Values in order.
    Array(Vec<Value>),
    /// Pairs of key and value; in version 2 an array of twice as many.
    Map(Vec<(Value, Value)>),
    /// Values without an order; in version 2 an array.
    Set(Vec<Value>),
    /// Values that answer no request; in version 2 an array.
    Push(Vec<Value>),
}

impl Value {
    /// The reply `OK`.
    pub const OK: Value = Value::Simple(Cow::Borrowed("OK"));

    /// Returns an error with this text.
    #[must_use]
    pub fn error(text: impl Into<String>) -> Value {
        Value::Error(text.into())
    }

    /// Returns a string of these bytes.
    #[must_use]
    pub fn bulk(bytes: impl Into<Bytes>) -> Value {
        Value::Bulk(bytes.into())
    }
}

/// Errors after which the stream cannot be read further. The texts are those of Redis.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// A request typed as a line that has no end within the limit.
    #[error("Protocol error: too big inline request")]
    InlineTooBig,
    /// The number of arguments has no end of line within the limit.
    #[error("Protocol error: too big mbulk count string")]
    CountTooBig,
    /// The length of an argument has no end of line within the limit.
    #[error("Protocol error: too big bulk count string")]
    LengthTooBig,
    /// The number of arguments is not a number, or too large.
    #[error("Protocol error: invalid multibulk length")]
    InvalidCount,
    /// More arguments than a client may send before it has given the password.
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedCount,
    /// An argument that does not begin with `$`.
    #[error("Protocol error: expected '$', got '{}'", char::from(*.0))]
    ExpectedBulk(u8),
    /// The length of an argument is not a number, or too large.
    #[error("Protocol error: invalid bulk length")]
    InvalidLength,
    /// A longer argument than a client may send before it has given the password.
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedLength,
    /// A quote that does not end, or is followed by a word.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// All arguments of one request together are too long.
    #[error(
        "Protocol error: too big request, at most {bytes_max} bytes are allowed, and each argument counts as 64 more"
    )]
    RequestTooBig {
        /// The limit.
        bytes_max: usize,
    },
    /// A reply of no known type, or one that contradicts itself.
    #[error("Protocol error: invalid reply: {0}")]
    InvalidReply(&'static str),
}

#[cfg(test)]
mod tests;
