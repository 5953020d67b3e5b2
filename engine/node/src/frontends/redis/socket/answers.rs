//! The changes that a reply needs for its client, and the conversion of the gateway's errors to the messages that Redis clients
//! understand.

use std::collections::VecDeque;

use bytes::Bytes;
use net::protocol::{Oversize, Refusal};
use net::resp::Value;

use super::RedisServer;
use crate::convert::SEVERAL_SHARDS;
use crate::driver::gateway::GatewayError;
use crate::frontends::redis::action::Amendment;
use crate::frontends::redis::{Finish, moved};
use crate::machine::redis::resp2::{self, Form};
pub(super) use crate::pipeline::{Answered, NOT_EXECUTED, stops_pipeline, unexpected};
use crate::pipeline::{INDETERMINATE, Longest, split};

/// Longer replies are not decoded for RESP2, because that would take several times their memory.
const DECODED_BYTES_MAX: usize = 16 << 10;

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
