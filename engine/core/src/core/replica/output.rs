//! What a replica gives back for its clients, and how these are addressed.

use net::protocol::{Answer, Refusal, Reply};
use net::types::RequestId;

use super::ReadTask;
use crate::width::u64_of;

/// Number of a connection of one core; never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// The source of a request, and the destination of its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The core of this node that has the connection.
    pub core: u32,
    /// The connection on that core.
    pub connection: ConnectionId,
}

/// Bytes of answers to reads that a turn may produce.
const TURN_READ_BYTES_MAX: u64 = 4 << 20;
const ANSWER_OVERHEAD_BYTES: u64 = 128;

/// The outputs of replicas. The core lends this buffer to them, and carries the outputs out in order.
pub struct Outputs {
    queue: Vec<Output>,
    /// Bytes of answers to reads that this turn may still produce: they are held in memory until it ends.
    read_bytes_left: u64,
}

/// One output of a replica.
#[derive(Debug)]
pub enum Output {
    /// Send a reply to a client.
    Reply { origin: Origin, reply: Reply },
    /// Read data that is not in memory. The box keeps replies cheap to move.
    Read(Box<ReadTask>),
}

impl Outputs {
    pub fn new() -> Outputs {
        Outputs { queue: Vec::new(), read_bytes_left: TURN_READ_BYTES_MAX }
    }

    pub fn push(&mut self, output: Output) {
        self.queue.push(output);
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Adds the answer to a read.
    pub(crate) fn push_read(&mut self, origin: Origin, reply: Reply) {
        self.count_read(reply.result.as_ref().ok());
        self.push(Output::Reply { origin, reply });
    }

    /// Counts the answer to a read toward the limit of the turn.
    pub(crate) fn count_read(&mut self, answer: Option<&Answer>) {
        let bytes = match answer {
            Some(Answer::Value { value: Some(value), .. }) => value.data.len(),
            Some(Answer::Executed { replies: Some(replies), .. }) => replies.len(),
            _ => 0,
        };
        self.count_read_bytes(bytes);
    }

    /// Like [`Self::count_read`], for an answer of this size.
    pub(crate) fn count_read_bytes(&mut self, bytes: usize) {
        self.read_bytes_left = self.read_bytes_left.saturating_sub(u64_of(bytes) + ANSWER_OVERHEAD_BYTES);
    }

    /// True if further reads must wait for the next turn, when the connections can report that their queues are
    /// full.
    pub fn are_full(&self) -> bool {
        self.read_bytes_left == 0
    }

    pub fn end_turn(&mut self) {
        self.read_bytes_left = TURN_READ_BYTES_MAX;
    }

    pub fn drain(&mut self) -> std::vec::Drain<'_, Output> {
        self.queue.drain(..)
    }
}

impl Output {
    pub fn reply(origin: Origin, id: RequestId, result: Result<Answer, Refusal>) -> Output {
        Output::Reply { origin, reply: Reply { id, result } }
    }
}
