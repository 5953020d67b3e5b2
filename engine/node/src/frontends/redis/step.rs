//! What a connection does for one command. [`Action`] is public and cannot grow, so [`Step`] adds to it.

use bytes::Bytes;
use net::protocol::ReadConsistency;
use net::resp::Value;

use super::action::{Action, Call, Task};
use super::{pubsub, scripts};
use crate::blocking;
use crate::machine::redis::table::CommandSpec;

/// The step for one command.
#[derive(Debug)]
pub(crate) enum Step {
    Action(Action),
    /// A command that may be [read at once](crate::core::ShortRead). The session's trace has all its arguments.
    Read(&'static CommandSpec),
    /// An action whose reply is changed before it is sent.
    Finished(Action, Finish),
    /// No earlier or later command of the connection may run at the same time.
    Job(Job),
    /// A command that may wait for elements.
    Block(blocking::Block),
    /// A command about the subscriptions of the connection.
    PubSub(pubsub::Change),
    /// Like [`Task::Wait`]; if `local` is true, also for the disks of the leaders.
    WaitAof {
        local: bool,
        replicas: i64,
        timeout_ms: Option<u64>,
    },
}

impl From<Action> for Step {
    fn from(action: Action) -> Step {
        Step::Action(action)
    }
}

impl From<Value> for Step {
    fn from(reply: Value) -> Step {
        Step::Action(Action::Reply(reply))
    }
}

impl From<Task> for Step {
    fn from(task: Task) -> Step {
        Step::Action(Action::Task(task))
    }
}

/// The changes to a reply.
#[derive(Debug, PartialEq)]
pub(crate) enum Finish {
    One(Amendment),
    /// For the replies at these positions of a transaction.
    Each(Vec<(usize, Amendment)>),
}

/// A change to the reply of a shard, for something that the shard does not know.
#[derive(Debug, PartialEq)]
pub(crate) enum Amendment {
    /// The client uses RESP2, in which the reply to these arguments may have another shape.
    Reshape(Vec<Bytes>),
    /// A published message has this many subscribers.
    Receivers(i64),
}

/// An operation with several steps, like a [`Task`].
#[derive(Debug)]
pub(crate) enum Job {
    /// `SCRIPT` or `FUNCTION`.
    Script(scripts::Task),
    /// `SCAN` for keys of one type, or in a one-shard database for those with a prefix.
    ScanKind(Scan),
    /// `CLIENT TRACKING ON`, while the node does not follow the changes yet.
    AwaitTracking,
    /// A script without keys on the cluster port.
    Keyless(Box<Call>),
}

impl Job {
    /// True if the job may change keys.
    pub fn writes(&self) -> bool {
        match self {
            Job::Script(task) => task.writes(),
            Job::Keyless(call) => call.touches.write,
            Job::ScanKind(_) | Job::AwaitTracking => false,
        }
    }
}

/// The arguments of `SCAN`.
#[derive(Clone, Debug)]
pub(crate) struct Scan {
    pub namespace: u8,
    pub is_one_shard: bool,
    pub cursor: u64,
    pub pattern: Option<Bytes>,
    pub count: u32,
    /// The name of a type, in lower case.
    pub kind: Option<Bytes>,
    pub consistency: ReadConsistency,
}
