//! The replies of calls, made of the answers of shards.

use std::collections::VecDeque;
use std::fmt::Write;

use bytes::{Bytes, BytesMut};
use net::protocol::{Answer, MutationOutcome};
use net::resp::{Value, Version, decode_value, encode};

use super::Shape;
use crate::machine::redis::resp2::{self, Form};
use crate::machine::{Replies, pipeline};

/// A reply, either decoded or as encoded by a state machine.
pub enum Answered {
    Value(Value),
    /// An encoded RESP3 value.
    Written(Bytes),
    /// A long one, which the client gets in this form of RESP2.
    Reshaped(Form, Bytes),
    /// The replies of the commands of a transaction.
    Each(Vec<Answered>),
}

impl Answered {
    /// Returns the approximate size of the reply, in memory and encoded.
    #[inline]
    pub fn bytes(&self) -> usize {
        match self {
            Answered::Value(value) => value_bytes(value),
            Answered::Written(bytes) | Answered::Reshaped(_, bytes) => bytes.len(),
            Answered::Each(replies) => {
                replies.iter().map(|reply| size_of::<Answered>() + reply.bytes()).sum()
            }
        }
    }

    /// Appends the reply to the output.
    #[inline]
    pub fn append(&self, version: Version, out: &mut BytesMut) {
        match self {
            Answered::Value(value) => encode(value, version, out),
            // These types have the same encoding in both versions.
            Answered::Written(bytes)
                if version == Version::Resp3 || matches!(bytes.first(), Some(b'$' | b':' | b'+' | b'-')) =>
            {
                out.extend_from_slice(bytes);
            }
            Answered::Written(bytes) => convert(Form::Plain, bytes, out),
            Answered::Reshaped(form, bytes) => convert(*form, bytes, out),
            Answered::Each(replies) => {
                let _ = write!(out, "*{}\r\n", replies.len());
                replies.iter().for_each(|reply| reply.append(version, out));
            }
        }
    }

    /// Copies a value that is shorter than `bytes_max`, so that the reply does not keep a longer buffer in memory.
    pub fn detach(&mut self, bytes_max: usize) {
        if let Answered::Value(value @ Value::Bulk(_)) = self
            && value_bytes(value) < size_of::<Value>() + bytes_max
        {
            let mut written = BytesMut::new();
            encode(value, Version::Resp3, &mut written);
            *self = Answered::Written(written.freeze());
        }
    }

    /// Returns the text of an error; `None` if this is no error.
    #[inline]
    pub fn error(&self) -> Option<&[u8]> {
        match self {
            Answered::Value(Value::Error(text)) => Some(text.as_bytes()),
            Answered::Written(bytes) => bytes.strip_prefix(b"-"),
            _ => None,
        }
    }

    /// Returns the first word of an error; `None` if this is no error.
    #[inline]
    pub fn error_word(&self) -> Option<&str> {
        let word = self.error()?.split(|byte| matches!(byte, b' ' | b'\r')).next()?;
        std::str::from_utf8(word).ok()
    }

    pub fn into_value(self) -> Value {
        match self {
            Answered::Value(value) => value,
            Answered::Written(bytes) | Answered::Reshaped(_, bytes) => read(&bytes),
            Answered::Each(replies) => Value::Array(replies.into_iter().map(Answered::into_value).collect()),
        }
    }
}

fn convert(form: Form, bytes: &[u8], out: &mut BytesMut) {
    if !form.convert(bytes, out) {
        encode(&unexpected(), Version::Resp2, out);
    }
}

fn read(bytes: &Bytes) -> Value {
    match decode_value(&mut bytes.clone()) {
        Ok(Some(value)) => value,
        _ => Value::error("ERR internal error: the shard's reply cannot be decoded"),
    }
}

/// Converts the answer to a call.
pub fn answered(shape: Shape, answer: Answer) -> Answered {
    Answered::Value(match (shape, answer) {
        (Shape::Value, Answer::Value { value, .. }) => {
            value.map_or(Value::Null, |value| Value::Bulk(value.data))
        }
        (Shape::Stored, Answer::Written { .. }) => Value::OK,
        (Shape::Removed, Answer::Written { outcomes, .. }) => match outcomes[..] {
            [MutationOutcome::Deleted { existed }] => Value::Integer(existed.into()),
            _ => unexpected(),
        },
        (Shape::Exists, Answer::Exists { exists, .. }) => Value::Integer(exists.into()),
        (Shape::Count, Answer::Counted { count }) => Value::Integer(count.try_into().unwrap_or(i64::MAX)),
        (Shape::Program | Shape::Command, Answer::Executed { replies: Some(replies), .. })
            if Replies::are_discarded(&replies) =>
        {
            match read(&replies) {
                // The client knows of no transaction.
                Value::Error(text) if shape == Shape::Command => {
                    Value::Error(format!("ERR {}", text.split_once("': ").map_or(&text[..], |it| it.1)))
                }
                error => error,
            }
        }
        // A trial makes a program of a delete.
        (
            Shape::Program | Shape::Command | Shape::Removed,
            Answer::Executed { replies: Some(replies), .. },
        ) => {
            return Answered::Written(replies);
        }
        (Shape::Program | Shape::Command, Answer::Executed { replies: None, .. }) => Value::NullArray,
        _ => unexpected(),
    })
}

pub fn unexpected() -> Value {
    Value::error("ERR internal error: the shard's answer does not match the request")
}

/// Returns the replies of commands that were sent as one batch.
pub(super) fn each(answer: Answer) -> VecDeque<Answered> {
    match answer {
        Answer::Written { outcomes, .. } => {
            let reply = |outcome| match outcome {
                MutationOutcome::Put { .. } => Value::OK,
                MutationOutcome::Deleted { existed } => Value::Integer(existed.into()),
                _ => unexpected(),
            };
            outcomes.into_iter().map(|outcome| Answered::Value(reply(outcome))).collect()
        }
        Answer::Executed { replies: Some(written), .. } => split(written),
        _ => VecDeque::new(),
    }
}

/// Converts the reply to a transaction in a batch to the answer that it would have had alone.
pub(super) fn of_transaction(reply: Answered) -> Answered {
    match &reply {
        Answered::Written(step) => {
            pipeline::replies_in(step).map_or_else(|| Answered::Value(read(step)), Answered::Written)
        }
        _ => reply,
    }
}

/// Returns the replies of the commands of a program. One that cannot be decoded ends them, as an `Answered::Value`.
pub fn split(mut written: Bytes) -> VecDeque<Answered> {
    let mut replies = VecDeque::new();
    while !written.is_empty() {
        let Some(bytes) = resp2::encoded_bytes(&written) else {
            replies.push_back(Answered::Value(unexpected()));
            break;
        };
        replies.push_back(Answered::Written(written.split_to(bytes)));
    }
    replies
}

/// Returns the approximate size of a value, in memory and encoded.
pub fn value_bytes(value: &Value) -> usize {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detached_reply_frees_the_buffer_of_its_value() {
        let entry = Bytes::from(vec![b'v'; 256 << 10]);
        let value = || Value::Bulk(entry.slice(1..1000));
        let mut reply = Answered::Value(value());
        assert!(!entry.is_unique());
        reply.detach(1000);
        assert!(entry.is_unique());
        assert_eq!(reply.into_value(), value());
    }
}
