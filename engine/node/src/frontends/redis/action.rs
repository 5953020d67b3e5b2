//! The actions that a command requires from the driver.

use bytes::Bytes;
use net::protocol::{Access, ClusterOp, Op, Program, ReadConsistency};
use net::resp::Value;

use super::{pubsub, scripts};
use crate::blocking::Block;
use crate::machine::redis::table::CommandSpec;

/// The action for one command.
#[derive(Debug)]
pub enum Action {
    /// Send this reply after those of all earlier commands.
    Reply(Value),
    /// Send this reply and close the connection.
    Close(Value),
    /// Close the connection without a reply.
    Cut,
    /// Send a request to one shard.
    Call(Call),
    /// Send a request to one shard, and change its reply.
    Amended(Call, Amendment),
    /// Try to [read at once](crate::core::ShortRead). The session's trace has all arguments of the command.
    Read(&'static CommandSpec),
    /// Send requests to several shards, and combine their responses into one reply.
    Calls(Vec<Call>, Merge),
    /// Request the versions of these keys and pass them to the session, before it processes its next command.
    Watch(Vec<Call>, Vec<(u8, Bytes)>),
    /// Send a transaction to one shard. The parts are its commands in order: a part with a value is already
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

/// A request to one shard.
#[derive(Debug, PartialEq)]
pub struct Call {
    /// The shard.
    pub shard: u32,
    /// A slot of the request's keys, for a redirection.
    pub slot: u16,
    /// The namespace.
    pub namespace: u8,
    /// The operation.
    pub op: Op,
    /// Conversion of the response to a reply.
    pub shape: Shape,
    /// The keys of the request.
    pub touches: Touches,
}

impl Call {
    /// Takes the operation for its only request. A read that a follower may answer stays, for [`Self::make_program`].
    pub(super) fn take_op(&mut self) -> Op {
        match &self.op {
            Op::Get { consistency, .. } if *consistency != ReadConsistency::Linearizable => self.op.clone(),
            _ => std::mem::replace(&mut self.op, Op::Status),
        }
    }

    /// Makes a program of a `GET` that has been sent.
    pub(super) fn make_program(&mut self) {
        let Slots::Key(slot, key) = &self.touches.slots else { unreachable!("a get has one key") };
        let program = Program::single(*slot, self.namespace, vec!["GET".into(), key.clone()]);
        let consistency = if let Op::Get { consistency, .. } = self.op {
            consistency
        } else {
            ReadConsistency::Linearizable
        };
        self.op = Op::Execute { program, consistency: Access::Read(consistency) };
        self.shape = Shape::Program;
    }
}

/// Conversion of a shard's response to a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The value, or null.
    Value,
    /// `OK`.
    Stored,
    /// The number of removed keys: 1 or 0.
    Removed,
    /// The number of existing keys: 1 or 0.
    Exists,
    /// The number of keys.
    Count,
    /// The reply of the command in the program.
    Program,
}

/// Method of combining the replies of several shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Merge {
    /// Add the numbers.
    Sum,
    /// Reply `OK`; all shards did.
    Ok,
    /// Element `n` of the reply of call `c` goes to position `positions[c][n]`.
    Order(Vec<Vec<usize>>),
}

/// The keys of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Touches {
    /// True if the call may change the keys.
    pub write: bool,
    /// The slots of the keys.
    pub slots: Slots,
}

/// The slots of a call's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Slots {
    /// One key, with its slot.
    Key(u16, Bytes),
    /// Several keys, all in one slot.
    One(u16),
    /// Several keys in these slots.
    Many(SlotSet),
}

/// A set of slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet {
    /// In ascending order, without duplicates.
    sorted: Vec<u16>,
}

impl SlotSet {
    /// Creates a set; the slots may be in any order, and occur several times.
    pub fn new(mut slots: Vec<u16>) -> SlotSet {
        slots.sort_unstable();
        slots.dedup();
        slots.shrink_to_fit();
        SlotSet { sorted: slots }
    }

    /// Returns the slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u16> {
        self.sorted.iter().copied()
    }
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
