//! The actions that a command requires from the driver.

use bytes::Bytes;
use net::protocol::{ClusterOp, ReadConsistency};
use net::resp::Value;

use super::{pubsub, scripts};
use crate::blocking::Block;
use crate::machine::redis::table::CommandSpec;
use crate::pipeline::Call;
use crate::transaction::Transfer;

/// The action for one command.
#[derive(Debug)]
pub enum Action {
    /// Send this reply after those of all earlier commands.
    Reply(Value),
    /// Send this reply and close the connection.
    Close(Value),
    /// Close the connection without a reply.
    Cut,
    /// Send a request.
    Call(Call),
    /// Send a request, and change its reply.
    Amended(Call, Amendment),
    /// Try to [read at once](crate::core::ShortRead). The session's trace has all arguments of the command.
    Read(&'static CommandSpec),
    /// Request the versions of these keys and pass them to the session, before it processes its next command.
    Watch(Call, Vec<(u8, Bytes)>),
    /// Send a transaction. The parts are its commands in order: a part with a value is already
    /// answered, the others take the next reply of the shard. The call is `None` if all parts are answered. Each
    /// amendment is for the part at its position. If the session has a rest, its replies replace some of the values.
    Execute(Option<Call>, Vec<Option<Value>>, Vec<(usize, Amendment)>),
    /// Run an operation with several steps. No earlier or later command of the connection may run at the same
    /// time.
    Task(Task),
    /// [Run](super::Session::change_node) a command that changes the node, once all earlier commands have ended.
    Later(&'static CommandSpec, Vec<Bytes>),
    /// Run a command that may wait for elements.
    Block(Block),
    /// Change the subscriptions of the connection.
    PubSub(pubsub::Change),
}

impl From<Value> for Action {
    fn from(reply: Value) -> Action {
        Action::Reply(reply)
    }
}

/// The changes to a reply.
#[derive(Debug, PartialEq)]
pub enum Finish {
    One(Amendment),
    /// For the replies at these positions of a transaction.
    Each(Vec<(usize, Amendment)>),
}

/// A change to the reply of a shard, for something that the shard does not know.
#[derive(Debug, PartialEq)]
pub enum Amendment {
    /// The client uses RESP2, in which the reply to these arguments may have another shape.
    Reshape(Vec<Bytes>),
    /// A published message has this many subscribers.
    Receivers(i64),
}

/// An operation with several steps, usually over many keys.
#[derive(Debug)]
pub enum Task {
    /// Returns all keys that match a pattern.
    Keys {
        /// The namespace.
        namespace: u8,
        /// The pattern.
        pattern: Bytes,
        /// The read consistency.
        consistency: ReadConsistency,
    },
    /// Returns the next keys after a cursor.
    Scan {
        scan: Scan,
        /// False if no key can have the type that the client asked for.
        any: bool,
    },
    /// Returns the number of keys.
    Size {
        /// The namespace.
        namespace: u8,
        /// The read consistency.
        consistency: ReadConsistency,
    },
    /// Returns a random key.
    RandomKey {
        /// The namespace.
        namespace: u8,
        /// The read consistency.
        consistency: ReadConsistency,
    },
    /// Returns the first keys of a slot.
    KeysInSlot {
        /// The slot.
        slot: u16,
        /// The maximum number of keys to return.
        count: u32,
        /// The read consistency.
        consistency: ReadConsistency,
    },
    /// Removes all keys of one namespace or of all.
    Flush {
        /// The namespace; `None` for all.
        namespace: Option<u8>,
    },
    /// Counts the keys of all namespaces for the last section of `INFO`.
    Keyspace {
        /// The other sections.
        text: String,
    },
    /// Waits until replicas have the writes of this connection. Returns the number of replicas that have
    /// them.
    Wait {
        /// Only for `WAITAOF`: true if it also waits for the disks of the leaders.
        local: Option<bool>,
        /// Number of replicas, without the leaders.
        replicas: i64,
        /// Maximum time to wait; `None` for no limit.
        timeout_ms: Option<u64>,
    },
    /// Changes one user, or removes several.
    Users(Vec<ClusterOp>),
    /// Sleeps.
    Sleep {
        /// Duration in milliseconds.
        ms: u64,
    },
    /// `SCRIPT` or `FUNCTION`.
    Script(scripts::Task),
    /// A script without keys on the cluster port.
    Keyless(Box<Call>),
    Transfer(Box<Transfer>),
    /// `CLIENT TRACKING ON`, while the node does not follow the changes yet. Then it gets this reply.
    AwaitTracking(Value),
}

impl Task {
    /// True if the task may change keys.
    pub fn writes(&self) -> bool {
        match self {
            Task::Flush { .. } => true,
            Task::Script(task) => task.writes(),
            _ => false,
        }
    }
}

/// The arguments of `SCAN`.
#[derive(Clone, Debug)]
pub struct Scan {
    pub namespace: u8,
    pub is_one_shard: bool,
    pub cursor: u64,
    pub pattern: Option<Bytes>,
    pub count: u32,
    /// The name of a type, in lower case.
    pub kind: Option<Bytes>,
    pub consistency: ReadConsistency,
    /// The time of the connection's last `SCAN 0`.
    pub begun_us: Option<u64>,
}
