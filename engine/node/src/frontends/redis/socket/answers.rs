//! Conversion of the gateway's answers to replies, and of its errors to the messages that Redis clients
//! understand.

use std::collections::VecDeque;
use std::fmt::Write;

use bytes::{Bytes, BytesMut};
use net::protocol::{Answer, MutationOutcome, Oversize, Refusal};
use net::resp::{Value, Version, decode_value, encode};

use super::RedisServer;
use crate::convert::SEVERAL_SHARDS;
use crate::driver::gateway::{GatewayError, SLICED_BYTES_MAX};
use crate::frontends::redis::action::Amendment;
use crate::frontends::redis::batch::Longest;
use crate::frontends::redis::values::{number, value_bytes};
use crate::frontends::redis::{Finish, Merge, Shape, moved};
use crate::machine::redis::resp2::{self, Form};
use crate::machine::{Replies, pipeline};

/// Longer replies are not decoded for RESP2, because that would take several times their memory.
const DECODED_BYTES_MAX: usize = 16 << 10;

/// A reply, either decoded or as encoded by a state machine.
pub(super) enum Answered {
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

    /// Copies a short value, so that the reply does not keep a longer buffer in memory.
    pub fn detach(&mut self) {
        if let Answered::Value(value @ Value::Bulk(_)) = self
            && value_bytes(value) < size_of::<Value>() + SLICED_BYTES_MAX
        {
            let mut written = BytesMut::new();
            encode(value, Version::Resp3, &mut written);
            *self = Answered::Written(written.freeze());
        }
    }

    /// Returns the text of an error; `None` if this is no error.
    pub fn error(&self) -> Option<&[u8]> {
        match self {
            Answered::Value(Value::Error(text)) => Some(text.as_bytes()),
            Answered::Written(bytes) => bytes.strip_prefix(b"-"),
            _ => None,
        }
    }

    /// Returns the first word of an error; `None` if this is no error.
    pub(crate) fn error_word(&self) -> Option<&str> {
        let word = self.error()?.split(|byte| matches!(byte, b' ' | b'\r')).next()?;
        std::str::from_utf8(word).ok()
    }

    pub(crate) fn into_value(self) -> Value {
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
pub(super) fn answered(shape: Shape, answer: Answer) -> Answered {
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
        (Shape::Count, Answer::Counted { count }) => number(count),
        (Shape::Program, Answer::Executed { replies: Some(replies), .. })
            if Replies::are_discarded(&replies) =>
        {
            read(&replies)
        }
        // A trial makes a program of a delete.
        (Shape::Program | Shape::Removed, Answer::Executed { replies: Some(replies), .. }) => {
            return Answered::Written(replies);
        }
        (Shape::Program, Answer::Executed { replies: None, .. }) => Value::NullArray,
        _ => unexpected(),
    })
}

pub(super) fn unexpected() -> Value {
    Value::error("ERR internal error: the shard's answer does not match the request")
}

/// Gives the reply to a command the shape that it has in RESP2.
pub(super) fn reshaped(args: &[Bytes], reply: Answered) -> Answered {
    match reply {
        Answered::Written(ref bytes) if matches!(bytes.first(), Some(b'$' | b':' | b'+' | b'-')) => reply,
        Answered::Written(bytes) if bytes.len() > DECODED_BYTES_MAX => {
            Answered::Reshaped(Form::of(&args[0]), bytes)
        }
        reply => Answered::Value(resp2::reshape(args, reply.into_value())),
    }
}

/// Applies the changes to a reply.
pub(super) fn finished(finish: &Finish, reply: Answered) -> Answered {
    match (finish, reply) {
        (Finish::One(amendment), reply) => amended(amendment, reply),
        (Finish::Each(amendments), Answered::Each(mut replies)) => {
            for (position, amendment) in amendments {
                if let Some(reply) = replies.get_mut(*position) {
                    *reply = amended(amendment, std::mem::replace(reply, Answered::Value(Value::Null)));
                }
            }
            Answered::Each(replies)
        }
        // The transaction was not executed.
        (Finish::Each(_), reply) => reply,
    }
}

fn amended(amendment: &Amendment, reply: Answered) -> Answered {
    match amendment {
        _ if reply.error().is_some() => reply,
        Amendment::Reshape(args) => reshaped(args, reply),
        Amendment::Receivers(count) => Answered::Value(Value::Integer(*count)),
    }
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

/// Returns the replies of a call's commands, or its one error.
pub(super) fn of_commands(reply: Answered) -> VecDeque<Answered> {
    match reply {
        Answered::Written(replies) => split(replies),
        error => [error].into(),
    }
}

/// Returns the replies of the commands of a program. One that cannot be decoded ends them, as an `Answered::Value`.
fn split(mut written: Bytes) -> VecDeque<Answered> {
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

/// Returns the reply of a transaction: the replies of its commands in order, from this node or from the
/// shard.
pub(super) fn executed(parts: Vec<Option<Value>>, program: Option<Answered>) -> Answered {
    let mut replies = match program {
        None => VecDeque::new(),
        Some(Answered::Written(replies)) => split(replies),
        // The program was not executed: an error, or null because a watched key has changed.
        Some(other) => return other,
    };
    let next = |part: Option<Value>| {
        part.map(Answered::Value)
            .or_else(|| replies.pop_front())
            .unwrap_or_else(|| Answered::Value(unexpected()))
    };
    Answered::Each(parts.into_iter().map(next).collect())
}

/// Combines several replies into one.
pub(super) fn merged(merge: &Merge, values: Vec<Value>) -> Value {
    // Another error would invite a retry, which the part with the unknown outcome could overtake.
    let is_unknown = |value: &&Value| matches!(value, Value::Error(text) if text.starts_with(INDETERMINATE));
    let mut errors = values.iter().filter(|value| matches!(value, Value::Error(_)));
    if let Some(error) = errors.clone().find(is_unknown).or_else(|| errors.next()) {
        return error.clone();
    }
    match merge {
        Merge::Ok => Value::OK,
        Merge::Sum => {
            Value::Integer(values.iter().map(|it| if let Value::Integer(it) = it { *it } else { 0 }).sum())
        }
        Merge::Order(positions) => {
            let length = positions.iter().map(Vec::len).sum();
            let mut ordered = vec![Value::Null; length];
            for (value, positions) in values.into_iter().zip(positions) {
                let Value::Array(elements) = value else { return unexpected() };
                for (element, position) in elements.into_iter().zip(positions) {
                    ordered[*position] = element;
                }
            }
            Value::Array(ordered)
        }
    }
}

/// Error prefix for a command that may have been executed, or may still be.
const INDETERMINATE: &str = "INDETERMINATE";
/// The beginnings of the errors after which client libraries send a command again, or its whole pipeline.
const RETRIED: [&str; 2] = ["CLUSTERDOWN ", "TRYAGAIN "];
/// The beginnings of the other errors that depend on the state of the cluster.
const NOT_RETRIED: [&str; 4] = [INDETERMINATE, "PARTIAL ", "ERR timed out", "ERR session expired"];
/// The error of the commands behind one that [stops its pipeline](stops_pipeline).
pub(super) const NOT_EXECUTED: &str =
    "TRYAGAIN not executed, because an earlier command has failed; connect again";

/// True for a refusal that a single Redis would not give, and for an unknown outcome.
#[inline]
pub(super) fn stops_pipeline(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if RETRIED.iter().chain(&NOT_RETRIED).any(|start| text.starts_with(start)))
}

/// Returns the error that replaces a reply if that invites a retry.
pub(super) fn as_partial(reply: &Answered) -> Option<Answered> {
    let Answered::Value(Value::Error(text)) = reply else { return None };
    let why = RETRIED.iter().find_map(|start| text.strip_prefix(start))?;
    Some(Answered::Value(Value::Error(format!(
        "PARTIAL a shard has not executed this command, but other shards may have executed parts of it, or later \
         commands; repeat only the commands that have failed: {why}"
    ))))
}

/// Converts the error of a failed call for the client.
pub(super) fn failed(error: &GatewayError, slot: u16, server: &RedisServer) -> Value {
    Value::Error(match error {
        GatewayError::NotHere { leader, .. } => moved(slot, *leader, server),
        // A node without a majority cannot confirm its users either, but that is only a consequence.
        GatewayError::Refused(refusal) => match server.registry.vitals.down() {
            Some(why) if error.follows_a_wait() => format!("CLUSTERDOWN {why}"),
            _ => refused(refusal, &server.longest),
        },
        GatewayError::Indeterminate { cause } => {
            format!("{INDETERMINATE} the command may or may not have been executed: {cause}")
        }
        GatewayError::TimedOut { last } => match server.registry.vitals.down() {
            Some(why) => format!("CLUSTERDOWN no answer in time: {last}; {why}"),
            None => format!("CLUSTERDOWN no answer in time: {last}"),
        },
    })
}

pub(super) fn refused(refusal: &Refusal, longest: &Longest) -> String {
    match refusal {
        Refusal::Busy { retry_after_ms } => {
            format!("TRYAGAIN the server is busy, retry after {retry_after_ms} ms")
        }
        Refusal::NotLeader { .. } | Refusal::WrongShard { .. } => {
            "CLUSTERDOWN Hash slot not served".to_owned()
        }
        Refusal::Unavailable { why } => format!("CLUSTERDOWN the shard cannot serve now: {why}"),
        // Redis clients know this error as "no room for more data".
        Refusal::DiskFull { why } => format!("OOM command not allowed: {why}"),
        Refusal::TooLarge { what, limit } => match what {
            Oversize::Key => format!("ERR a key may have at most {limit} bytes (limits.key_bytes_max)"),
            Oversize::Value => format!("ERR a value may have at most {limit} bytes (limits.value_bytes_max)"),
            Oversize::Batch => format!("ERR a command or transaction may have at most {limit} arguments"),
            // If this node has to forward the request, it refuses it at a higher limit than the leader.
            Oversize::Request => format!(
                "ERR the keys and values of a command or transaction may have at most {} bytes in total \
                 (limits.value_bytes_max and key_bytes_max)",
                longest.value_bytes + longest.key_bytes
            ),
        },
        Refusal::Denied { why } => format!("NOPERM {why}"),
        Refusal::Conflict { why } if why == SEVERAL_SHARDS => format!("TRYAGAIN {why}"),
        Refusal::Conflict { why } if why.starts_with("WRONGTYPE") || why.starts_with("READONLY") => {
            why.clone()
        }
        Refusal::Invalid { why } | Refusal::Conflict { why } => format!("ERR {why}"),
        Refusal::SessionExpired
        | Refusal::Timeout
        | Refusal::PositionRequired { .. }
        | Refusal::Internal { .. } => format!("ERR {refusal}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_of_a_part_hides_behind_no_other_error() {
        let [busy, unknown] = ["TRYAGAIN busy", "INDETERMINATE no answer"].map(Value::error);
        assert_eq!(merged(&Merge::Ok, vec![busy.clone(), Value::OK, unknown.clone()]), unknown);
        assert_eq!(merged(&Merge::Ok, vec![Value::OK, busy.clone()]), busy);
    }

    #[test]
    fn detached_reply_frees_the_buffer_of_its_value() {
        let entry = Bytes::from(vec![b'v'; 256 << 10]);
        let value = || Value::Bulk(entry.slice(1..SLICED_BYTES_MAX));
        let mut reply = Answered::Value(value());
        assert!(!entry.is_unique());
        reply.detach();
        assert!(entry.is_unique());
        assert_eq!(reply.into_value(), value());
    }
}
