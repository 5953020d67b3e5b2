//! The published messages of a shard's latest entries, and the nodes that poll its leader for them (`RINGKV.MESSAGES`).
//!
//! Every replica keeps them, and a position is a log index. So a node continues with the next leader where it was.
//!
//! When the core has too many, the oldest ones are *thinned*: the busiest channels lose them, and the others keep theirs. So a
//! burst that a node cannot follow costs it only the subscribers of those channels.
//!
//! Invariant: a poll gets all messages after its position, in the order of the log, or the error `GAP`. A partial poll may
//! instead be told which channels have lost some.

use std::collections::{BTreeMap, VecDeque};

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

/// Limit on the messages that thinning spares. A channel with more than an eighth of that is busy.
const SPARED_BYTES_MAX: u64 = 256 << 10;
/// Limits on the channels that are known to have lost messages, and on their names.
const THINNED_MAX: usize = 64;
const THINNED_NAME_BYTES_MAX: usize = 1 << 10;

/// A request for the messages after a position.
#[derive(Debug)]
pub struct Poll {
    pub origin: Origin,
    pub request: RequestId,
    /// A log index; 0 for the beginning of the shard.
    pub after: u64,
    /// True if the node can go on although some channels have lost messages.
    pub is_partial: bool,
    pub deadline: Nanos,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Messages {
    /// Each message with the index of its entry.
    kept: VecDeque<(u64, Message)>,
    /// Older messages that thinning has spared, and their memory.
    spared: VecDeque<(u64, Message)>,
    spared_bytes: u64,
    /// The busy channels, each with the last entry of which it has lost a message.
    thinned: BTreeMap<Bytes, u64>,
    /// All messages of later entries are kept or spared, or their channel is thinned.
    complete_after: u64,
    /// The split that made the shard, if it also made this replica; otherwise 0.
    pub created_at: u64,
    polls: Vec<Poll>,
}

impl Messages {
    /// Creates the buffer of a replica that has applied the entries up to an index.
    pub fn after(index: u64) -> Messages {
        Messages { complete_after: index, ..Messages::default() }
    }

    /// Returns the memory that the waiting polls keep.
    pub(crate) fn poll_bytes(&self) -> u64 {
        u64_of(self.polls.len()) * OVERHEAD_BYTES
    }

    /// Adds the messages of a batch, and returns their memory.
    pub fn extend(&mut self, messages: Vec<(u64, Message)>) -> u64 {
        let bytes = messages.iter().map(|(_, message)| bytes_of(message)).sum();
        self.kept.extend(messages);
        bytes
    }

    /// Drops the messages up to an index, or notes that a snapshot has skipped them.
    pub(crate) fn forget_through(&mut self, index: u64) {
        self.kept.drain(..self.kept.partition_point(|(other, _)| *other <= index));
        let spared = self.spared.drain(..self.spared.partition_point(|(other, _)| *other <= index));
        self.spared_bytes -= spared.map(|(_, message)| bytes_of(&message)).sum::<u64>();
        self.thinned.retain(|_, last| *last > index);
        self.complete_after = self.complete_after.max(index);
        self.shrink();
    }

    fn shrink(&mut self) {
        for messages in [&mut self.kept, &mut self.spared] {
            // Shrinking moves messages, so it must be rare.
            if messages.capacity() > 4 * messages.len() {
                messages.shrink_to(2 * messages.len());
            }
        }
    }

    /// Drops the messages of busy channels up to an index, and spares the others as far as they fit.
    pub(crate) fn thin_through(&mut self, index: u64) {
        while let Some((at, message)) = self.kept.pop_front_if(|(at, _)| *at <= index) {
            if let Some(last) = self.thinned.get_mut(&message.channel) {
                *last = at;
                continue;
            }
            self.spared_bytes += bytes_of(&message);
            self.spared.push_back((at, message));
            if self.spared_bytes > SPARED_BYTES_MAX {
                self.halve_spared();
            }
        }
        self.shrink();
    }

    fn halve_spared(&mut self) {
        let mut shares = BTreeMap::<Bytes, u64>::new();
        for (_, message) in &self.spared {
            *shares.entry(message.channel.clone()).or_default() += bytes_of(message);
        }
        self.spared.retain(|(at, message)| {
            let channel = &message.channel;
            let is_busy = shares[channel] > SPARED_BYTES_MAX / 8 && channel.len() <= THINNED_NAME_BYTES_MAX;
            if is_busy {
                self.thinned.insert(channel.clone(), *at);
                self.spared_bytes -= bytes_of(message);
            }
            !is_busy
        });
        let (mut left, mut through) = (self.spared_bytes, None);
        for (at, message) in &self.spared {
            if left <= SPARED_BYTES_MAX / 2 {
                break;
            }
            (left, through) = (left - bytes_of(message), Some(*at));
        }
        through.into_iter().for_each(|index| self.forget_through(index));
        while self.thinned.len() > THINNED_MAX
            && let Some(&oldest) = self.thinned.values().min()
        {
            self.forget_through(oldest);
        }
    }

    /// Lets a poll wait for [`Self::answer`].
    pub(crate) fn add_poll(&mut self, poll: Poll) {
        self.polls.push(Poll { after: if poll.after == 0 { self.created_at } else { poll.after }, ..poll });
    }

    /// Answers the polls for which there are messages, or whose time is over.
    pub fn answer(&mut self, applied: u64, now: Nanos, outputs: &mut Outputs) {
        let newest = self.kept.back().map(|(index, _)| *index).unwrap_or_else(|| {
            let older = self.spared.back().map(|(index, _)| index).into_iter().chain(self.thinned.values());
            older.copied().fold(self.complete_after, u64::max)
        });
        let mut polls = std::mem::take(&mut self.polls);
        for poll in polls.extract_if(.., |poll| poll.after < newest || poll.deadline <= now) {
            let reply = self.reply(poll.after, poll.is_partial, applied);
            outputs.push(Output::reply(poll.origin, poll.request, Ok(executed(applied, &reply))));
        }
        self.polls = polls;
    }

    /// Refuses all waiting polls.
    pub(crate) fn refuse_polls(&mut self, refusal: &Refusal, outputs: &mut Outputs) {
        for poll in self.polls.drain(..) {
            outputs.push(Output::reply(poll.origin, poll.request, Err(refusal.clone())));
        }
    }

    /// Returns the answer that only gives the present position.
    pub fn position(applied: u64) -> Answer {
        executed(applied, &Messages::after(applied).reply(applied, false, applied))
    }

    /// Returns the next position, the messages of whole entries up to it, and the channels that have lost some, if any have.
    fn reply(&self, after: u64, is_partial: bool, applied: u64) -> Value {
        let lost = self.thinned.iter().filter(|(_, last)| **last > after);
        let lost: Vec<Value> = lost.map(|(channel, _)| Value::Bulk(channel.clone())).collect();
        if after < self.complete_after || !(is_partial || lost.is_empty()) {
            return Value::error("GAP");
        }
        let later = [&self.spared, &self.kept]
            .map(|all| all.range(all.partition_point(|(index, _)| *index <= after)..));
        let (mut next, mut messages, mut bytes, mut last) = (after.max(applied), Vec::new(), 0, after);
        for (index, message) in later.into_iter().flatten() {
            if bytes >= ANSWER_BYTES && *index > last {
                next = last;
                break;
            }
            (bytes, last) = (bytes + bytes_of(message), *index);
            let Message { channel, payload, is_sharded } = message.clone();
            let parts = vec![Value::Bulk(channel), Value::Bulk(payload), Value::Integer(is_sharded.into())];
            messages.push(Value::Array(parts));
        }
        let mut parts = vec![Value::Integer(i64::try_from(next).unwrap_or(i64::MAX)), Value::Array(messages)];
        parts.extend((!lost.is_empty()).then_some(Value::Array(lost)));
        Value::Array(parts)
    }

    /// Panics unless the messages are in order, and the spared ones bounded.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let mut indexes = self.spared.iter().chain(&self.kept).map(|(index, _)| *index);
        assert!(indexes.clone().is_sorted(), "messages are kept in the order of the log");
        assert!(indexes.all(|index| index > self.complete_after), "no message is kept that no poll can get");
        let spared_bytes: u64 = self.spared.iter().map(|(_, message)| bytes_of(message)).sum();
        assert_eq!(self.spared_bytes, spared_bytes, "each spared message counts for the limit");
        assert!(spared_bytes <= SPARED_BYTES_MAX, "the spared messages are bounded");
        assert!(self.thinned.len() <= THINNED_MAX, "the thinned channels are bounded");
    }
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

    #[test]
    fn thinning_is_bounded_and_hides_no_loss() {
        for (channels, payload_bytes) in [(3, 1000), (100, 40_000), (5000, 1000)] {
            let (mut messages, payload) = (Messages::after(0), Bytes::from(vec![0; payload_bytes]));
            let channel = |index: u64| Bytes::from((index % channels).to_string());
            for index in 1..=2000 {
                let message =
                    Message { channel: channel(index), payload: payload.clone(), is_sharded: false };
                messages.extend(vec![(index, message)]);
                messages.thin_through(index);
                assert!(messages.spared_bytes <= SPARED_BYTES_MAX && messages.thinned.len() <= THINNED_MAX);
            }
            assert_eq!(messages.complete_after == 0, channels == 3);
            for index in messages.complete_after + 1..=2000 {
                let is_spared = messages.spared.iter().any(|(at, _)| *at == index);
                assert!(is_spared || messages.thinned[&channel(index)] >= index);
            }
        }
    }
}
