//! The published messages of a shard's latest entries, and the nodes that poll its leader for them (`RINGKV.MESSAGES`).
//!
//! Every replica keeps them, and a position is a log index. So a node continues with the next leader where it was.
//!
//! Invariant: a poll gets all messages after its position, in the order of the log, or the error `GAP`.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use net::protocol::{Answer, Refusal};
use net::resp::{self, Value, Version};
use net::types::RequestId;
use raft::Nanos;

use super::{Origin, Output, Outputs};
use crate::machine::redis::Message;
use crate::width::u64_of;

/// An answer ends with the entry that reaches this size.
const ANSWER_BYTES: u64 = 1 << 20;
/// Memory of a message in addition to its channel and contents, and that of a poll.
const OVERHEAD_BYTES: u64 = 128;

/// A request for the messages after a position.
#[derive(Debug)]
pub(crate) struct Poll {
    pub origin: Origin,
    pub request: RequestId,
    /// A log index; 0 for the beginning of the shard.
    pub after: u64,
    pub deadline: Nanos,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Messages {
    /// Each message with the index of its entry.
    kept: VecDeque<(u64, Message)>,
    /// All messages of later entries are kept.
    complete_after: u64,
    /// The split that made the shard, if it also made this replica; otherwise 0.
    pub created_at: u64,
    polls: Vec<Poll>,
}

impl Messages {
    /// Creates the buffer of a replica that has applied the entries up to an index.
    pub fn after(index: u64) -> Messages {
        Messages { kept: VecDeque::new(), complete_after: index, created_at: 0, polls: Vec::new() }
    }

    /// Returns the memory that the waiting polls keep.
    pub fn poll_bytes(&self) -> u64 {
        u64_of(self.polls.len()) * OVERHEAD_BYTES
    }

    /// Adds the messages of a batch, and returns their memory.
    pub fn extend(&mut self, messages: Vec<(u64, Message)>) -> u64 {
        let bytes = messages.iter().map(|(_, message)| bytes_of(message)).sum();
        self.kept.extend(messages);
        bytes
    }

    /// Drops the messages up to an index, or notes that a snapshot has skipped them.
    pub fn forget_through(&mut self, index: u64) {
        self.kept.drain(..self.kept.partition_point(|(other, _)| *other <= index));
        // Shrinking moves messages, so it must be rare.
        if self.kept.capacity() > 4 * self.kept.len() {
            self.kept.shrink_to(2 * self.kept.len());
        }
        self.complete_after = self.complete_after.max(index);
    }

    /// Lets a poll wait for [`Self::answer`].
    pub fn add_poll(&mut self, poll: Poll) {
        self.polls.push(Poll { after: if poll.after == 0 { self.created_at } else { poll.after }, ..poll });
    }

    /// Answers the polls for which there are messages, or whose time is over.
    pub fn answer(&mut self, applied: u64, now: Nanos, outputs: &mut Outputs) {
        let Messages { kept, complete_after, polls, .. } = self;
        let newest = kept.back().map_or(*complete_after, |(index, _)| *index);
        for poll in polls.extract_if(.., |poll| poll.after < newest || poll.deadline <= now) {
            let reply = match poll.after < *complete_after {
                true => Value::error("GAP"),
                false => reply(kept, poll.after, applied),
            };
            outputs.push(Output::reply(poll.origin, poll.request, Ok(executed(applied, &reply))));
        }
    }

    /// Refuses all waiting polls.
    pub fn refuse_polls(&mut self, refusal: &Refusal, outputs: &mut Outputs) {
        for poll in self.polls.drain(..) {
            outputs.push(Output::reply(poll.origin, poll.request, Err(refusal.clone())));
        }
    }

    /// Returns the answer that only gives the present position.
    pub fn position(applied: u64) -> Answer {
        executed(applied, &reply(&VecDeque::new(), applied, applied))
    }
}

/// Returns the next position, and the messages of whole entries up to it.
fn reply(kept: &VecDeque<(u64, Message)>, after: u64, applied: u64) -> Value {
    let (mut next, mut messages, mut bytes, mut last) = (after.max(applied), Vec::new(), 0, after);
    for (index, message) in kept.range(kept.partition_point(|(index, _)| *index <= after)..) {
        if bytes >= ANSWER_BYTES && *index > last {
            next = last;
            break;
        }
        (bytes, last) = (bytes + bytes_of(message), *index);
        let Message { channel, payload, is_sharded } = message.clone();
        let parts = vec![Value::Bulk(channel), Value::Bulk(payload), Value::Integer(is_sharded.into())];
        messages.push(Value::Array(parts));
    }
    Value::Array(vec![Value::Integer(i64::try_from(next).unwrap_or(i64::MAX)), Value::Array(messages)])
}

fn executed(index: u64, reply: &Value) -> Answer {
    let mut encoded = BytesMut::new();
    resp::encode(reply, Version::Resp3, &mut encoded);
    Answer::Executed { index, replies: Some(encoded.freeze()), freshness: None }
}

fn bytes_of(message: &Message) -> u64 {
    u64_of(message.channel.len() + message.payload.len()) + OVERHEAD_BYTES
}

/// Copies a message, so that it does not keep its whole log entry in memory.
pub(super) fn detach(message: &mut Message) {
    message.channel = Bytes::copy_from_slice(&message.channel);
    message.payload = Bytes::copy_from_slice(&message.payload);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgetting_messages_one_by_one_seldom_moves_the_others() {
        let message = Message { channel: Bytes::new(), payload: Bytes::new(), is_sharded: false };
        let (mut messages, mut moves) = (Messages::after(0), 0);
        messages.extend((1..=1000).map(|index| (index, message.clone())).collect());
        for index in 1..=1000 {
            let capacity = messages.kept.capacity();
            messages.forget_through(index);
            moves += usize::from(messages.kept.capacity() != capacity);
        }
        assert!(moves <= 10, "{moves}");
        assert_eq!(messages.kept.capacity(), 0);
    }
}
