//! The client protocol, as plain types.
//!
//! On each connection, the client sends [`ClientHello`] and the server answers with [`HelloReply`] (with the
//! cluster map). Then requests and replies flow both ways, paired by [`RequestId`]; replies come in any
//! order. A receiver that cannot continue sends [`ErrorReport`] and closes.
//!
//! Keys and values are slices of the frame's payload. [`Encoder`] writes frames, `decode_*` read them;
//! both are pure, and the decoders verify everything they are given.

mod admin;
pub mod backup;
mod checks;
mod cluster;
mod decode;
mod encode;
mod fixed;
mod identity;
mod program;
mod stamp;

pub use crate::frame::FrameTooLong;
pub use admin::{
    AdminAccepted, AdminOp, DESCRIBED_MEMBERS_MAX, MemberDescription, MemberProgress, MemberRole,
    ShardDescription, SnapshotDescription,
};
pub use checks::DecodeError;
pub(crate) use checks::{Payload, expect_kind, verified};
pub use cluster::{Assignment, ClusterAccount, ClusterOp, PlannedMove, StuckShard};
pub use decode::{
    decode_client_hello, decode_error, decode_hello_reply, decode_map, decode_reply, decode_request,
    is_node_hello,
};
pub(crate) use encode::{Builder, piece_len};
pub use encode::{Encoder, encode_map};
pub use identity::ClusterIdentity;
pub(crate) use identity::Relation;
pub use program::{Access, PROGRAM_ARGS_MAX, Program, ProgramCommand, Watched};
pub use stamp::SESSION_DIRECTIVE;
pub(crate) use stamp::{SESSION_ARGS, SESSION_BYTES};

use crate::credentials::Login;
use crate::map::{ClusterMap, SlotRange};
use crate::types::{RequestId, Value};
use crate::version::Versions;
use bytes::Bytes;

/// Versions of the client protocol that this build supports. Peers without a common version are refused at hello.
pub const PROTOCOL_VERSIONS: Versions = Versions::only(1);
/// The newest of them.
pub const PROTOCOL_VERSION: u16 = PROTOCOL_VERSIONS.newest;

/// Number of namespaces that are also Redis databases and HTTP namespaces. The binary protocol reaches all 256.
pub const NAMESPACES: u8 = 16;

/// First frame of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientHello {
    /// Protocol versions that the client supports.
    pub versions: Versions,
    /// The core the connection should be handed to; `None`: any.
    pub wants_core: Option<u32>,
    /// `None`: the user of the client's certificate, or the user `default`.
    pub login: Option<Login>,
}

/// The server's answer to [`ClientHello`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloReply {
    /// Protocol version of the connection.
    pub version: u16,
    /// The node that answers.
    pub node: u64,
    /// The core that now owns the connection.
    pub core: u32,
    /// Longest key the server accepts, in bytes.
    pub key_bytes_max: u32,
    /// Longest value the server accepts, in bytes.
    pub value_bytes_max: u32,
    /// Longest frame the server accepts and sends, in bytes of its body; `None`: not announced.
    pub frame_bytes_max: Option<u32>,
    /// The cluster as this node knows it.
    pub map: ClusterMap,
    /// The identity of that cluster; `None`: not announced.
    pub identity: Option<ClusterIdentity>,
}

/// Makes a retried write safe: the state machine remembers the outcome of (client, sequence), and answers a
/// repeated write with it instead of executing it again.
///
/// **Contract for the server**: keep `acked_below` per client and refuse sequences below it with
/// [`Refusal::SessionExpired`]; a delayed duplicate of a forgotten write must never execute again. A server
/// remembers only a limited number of writes, so it must distinguish a forgotten write from a new one: `since` is
/// the proof that a write is new.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SessionStamp {
    /// Random id of the client's session.
    pub client: u64,
    /// Number of the write in its session, from 1; a retry keeps it.
    pub sequence: u64,
    /// All sequences below are answered, so the server may forget their outcomes. Less than
    /// [`SESSION_WINDOW`] below `sequence`.
    pub acked_below: u64,
    /// True if an earlier attempt may have been executed. A server may answer the first attempt of puts as
    /// soon as it is committed. The answer to a retry is the result of the first execution, so it waits for
    /// the state machine.
    pub retry: bool,
    /// A committed position of the shard's log that the client knew before it first sent the write to that
    /// shard: no entry up to there can hold the write. `Some(0)`: the client knows none. Such a first attempt
    /// is never executed, but refused with [`Refusal::PositionRequired`]. `None`: the client is too old to
    /// send a position; its first attempts are assumed to be new.
    pub since: Option<u64>,
}

impl SessionStamp {
    /// True if the server refuses the write in any case, because it contains no position.
    #[must_use]
    pub fn is_question(&self) -> bool {
        self.since == Some(0) && !self.retry
    }
}

/// Limit on the unanswered writes of one session, which is also how many a server remembers. A write beyond
/// it is refused; start another session for it.
pub const SESSION_WINDOW: u64 = 1024;

/// Conditions for acknowledging a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum WriteConsistency {
    /// A majority has it on disk.
    #[default]
    Strong,
    /// The leader has it on its own disk.
    Leader,
    /// The leader has it in its log in memory.
    Eventual,
}

/// Consistency of a read: the replica that serves it, and what it must know first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ReadConsistency {
    /// The leader, by lease or ReadIndex.
    #[default]
    Linearizable,
    /// Any replica, by ReadIndex forwarded to the leader: linearizable too.
    Follower,
    /// Any replica, at once; the answer carries its [`Freshness`].
    Stale,
}

/// Flag in the slot of a scan position. A position begins with its slot (two bytes, big-endian), and the rest
/// is a key. With this flag, the rest is the hash of a key, and the scan is in the order (slot, hash). It
/// returns keys only, without their versions, always runs to the end of the shard, and may return more than
/// its limit. Its continuations have the same order, up to the last slot of all.
pub const HASH_ORDER: u16 = 0x8000;

/// One request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The id, which the reply echoes.
    pub id: RequestId,
    /// The shard to which the sender routed the request. Ignored by [`Op::ClusterMap`] and [`Op::Status`].
    pub shard: u32,
    /// Epoch of the map that the sender used.
    pub epoch: u64,
    /// The namespace; 0 is the default one.
    pub namespace: u8,
    /// The operation.
    pub op: Op,
}

/// The operations of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Returns the value of a key. Answer: [`Answer::Value`].
    Get {
        /// The key.
        key: Bytes,
        /// The required consistency.
        consistency: ReadConsistency,
    },
    /// Checks whether a key exists. Answer: [`Answer::Exists`].
    Exists {
        /// The key.
        key: Bytes,
        /// The required consistency.
        consistency: ReadConsistency,
    },
    /// Returns keys of the shard from `start` (inclusive) to `end` (exclusive), ordered by (slot, key) or as
    /// described at [`HASH_ORDER`]. Answer: [`Answer::Scan`].
    Scan {
        /// First position: empty for the shard's beginning, or the continuation of an earlier reply.
        start: Bytes,
        /// Position to stop before; `None`: the shard's end.
        end: Option<Bytes>,
        /// Limit on the returned items; the server may return fewer.
        limit: u32,
        /// The required consistency.
        consistency: ReadConsistency,
        /// True if the values should be empty in the answer.
        keys_only: bool,
    },
    /// Executes one mutation, or an atomic batch within one shard. Answer: [`Answer::Written`].
    Write {
        /// Deduplicates retries. `None`: the write may be executed each time it is sent.
        session: Option<SessionStamp>,
        /// Condition for the acknowledgement.
        consistency: WriteConsistency,
        /// The mutations, executed in order, all or none; never empty.
        mutations: Vec<Mutation>,
    },
    /// Returns the cluster map. Answer: [`Answer::ClusterMap`].
    ClusterMap,
    /// Returns the node's status as JSON. Answer: [`Answer::Status`].
    Status,
    /// An operation on the shard's replicas.
    Admin(AdminOp),
    /// An operation on the whole cluster, for the meta shard's leader. Answer: [`Answer::Cluster`].
    Cluster(ClusterOp),
    /// Executes commands over keys of the shard, as one step. Each command has its own namespace; that of the
    /// request is ignored. Answer: [`Answer::Executed`].
    Execute {
        /// The commands.
        program: Program,
        /// Read or write access, with the required consistency.
        consistency: Access,
    },
    /// Counts the keys in a range of slots, within the shard. Answer: [`Answer::Counted`].
    Count {
        /// The slots.
        slots: SlotRange,
        /// The required consistency.
        consistency: ReadConsistency,
    },
    /// A request of RingKV's own tools for backups, dumps and loads. Answer: [`Answer::Scan`].
    Backup(backup::BackupOp),
}

impl Op {
    /// True if executing the operation twice could differ from executing it once.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Op::Write { .. } => true,
            Op::Admin(op) => op.is_change(),
            Op::Cluster(op) => op.is_change(),
            Op::Execute { consistency, .. } => matches!(consistency, Access::Write(_)),
            _ => false,
        }
    }
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Store a value.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// Milliseconds until the key expires, counted by the leader; `None`: never.
        ttl_ms: Option<u64>,
    },
    /// Remove a key.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Store or remove if the key is as expected.
    CompareAndSwap {
        /// The key.
        key: Bytes,
        /// The required state of the key.
        expected: Expected,
        /// The new value; `None` removes the key.
        new: Option<Bytes>,
    },
}

impl Mutation {
    /// Returns the key that the mutation changes.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Mutation::Put { key, .. } | Mutation::Delete { key } | Mutation::CompareAndSwap { key, .. } => {
                key
            }
        }
    }
}

/// States of a key that a compare-and-swap can require.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The key does not exist.
    Absent,
    /// The key exists with this version.
    Version(u64),
    /// The key exists with this value.
    Value(Bytes),
}

/// One reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The id of the request.
    pub id: RequestId,
    /// The answer, or the reason for refusing the request.
    pub result: Result<Answer, Refusal>,
}

/// Age of the state behind a [`ReadConsistency::Stale`] answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Freshness {
    /// Log index that the replica had applied.
    pub applied_index: u64,
    /// Milliseconds since the replica last knew that it was up to date; `u64::MAX`: unknown.
    pub lag_ms: u64,
}

/// A successful answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Answer to [`Op::Get`].
    Value {
        /// The value; `None` if the key does not exist.
        value: Option<Value>,
        /// Present on stale reads.
        freshness: Option<Freshness>,
    },
    /// Answer to [`Op::Exists`].
    Exists {
        /// True if the key exists.
        exists: bool,
        /// Present on stale reads.
        freshness: Option<Freshness>,
    },
    /// Answer to [`Op::Scan`].
    Scan {
        /// Keys and values in (slot, key) order.
        items: Vec<ScanItem>,
        /// `start` of the next scan; `None`: nothing more in the range.
        next: Option<Bytes>,
        /// Present on stale reads.
        freshness: Option<Freshness>,
    },
    /// Answer to [`Op::Write`].
    Written {
        /// Index of the log entry.
        index: u64,
        /// One per mutation, in order.
        outcomes: Vec<MutationOutcome>,
    },
    /// Answer to [`Op::ClusterMap`].
    ClusterMap(ClusterMap),
    /// Answer to [`Op::Status`]: a JSON document.
    Status(Bytes),
    /// Answer to an [`Op::Cluster`].
    Cluster(Box<ClusterAccount>),
    /// Answer to an [`AdminOp`] that changes something: the change has begun.
    AdminAccepted(AdminAccepted),
    /// Answer to [`AdminOp::Describe`].
    Shard(ShardDescription),
    /// Answer to [`Op::Execute`].
    Executed {
        /// Index of the log entry. For a program that only read, index of the last entry that the replica had
        /// applied.
        index: u64,
        /// The commands' replies as RESP3 values, one after the other. `None`: a watched key has changed, and
        /// nothing was done.
        replies: Option<Bytes>,
        /// Present on stale reads.
        freshness: Option<Freshness>,
    },
    /// Answer to [`Op::Count`].
    Counted {
        /// Number of stored keys, including expired ones that are not removed yet.
        count: u64,
    },
}

/// One key of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanItem {
    /// The key.
    pub key: Bytes,
    /// The value of the key.
    pub value: Value,
}

/// The result of a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutationOutcome {
    /// The value is stored with this version.
    Put {
        /// Version of the value.
        version: u64,
    },
    /// The key is gone.
    Deleted {
        /// True if it existed before.
        existed: bool,
    },
    /// The comparison held and the swap was made.
    Swapped {
        /// Version of the new value (of the removal, when the swap removed the key).
        version: u64,
    },
    /// The comparison failed; nothing changed.
    NotSwapped {
        /// Version found; `None`: the key does not exist.
        current: Option<u64>,
    },
    /// Another mutation of the same batch was not swapped, so nothing of the batch was applied.
    NotApplied,
    /// The mutation is in the log, but its effect is not known yet: the answer to a delete or
    /// compare-and-swap with [`WriteConsistency::Leader`] or [`WriteConsistency::Eventual`].
    Accepted,
}

/// Kinds of limits that a request can exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Oversize {
    /// A key, in bytes.
    Key,
    /// A value, in bytes.
    Value,
    /// The number of mutations of a batch.
    Batch,
    /// The whole request, in bytes.
    Request,
}

/// Reasons for refusing a request. [`Refusal::may_have_executed`] says whether a write may have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A queue is full. Not executed: retry after a pause.
    #[error("busy, retry after {retry_after_ms} ms")]
    Busy {
        /// Suggested pause.
        retry_after_ms: u32,
    },
    /// This replica does not lead the shard. Not executed: ask `leader`, or another replica when unknown.
    #[error("not the leader (leader: {leader:?}, epoch {epoch})")]
    NotLeader {
        /// The leading node, if known.
        leader: Option<u64>,
        /// Epoch of this node's map.
        epoch: u64,
    },
    /// The key is not in that shard, or the shard is not on this node. Not executed: refresh the map.
    #[error("wrong shard (epoch {epoch})")]
    WrongShard {
        /// Epoch of this node's map.
        epoch: u64,
    },
    /// The shard cannot serve now (no leader). Not executed: retry later.
    #[error("unavailable: {why}")]
    Unavailable {
        /// The reason, as text.
        why: String,
    },
    /// The disks of the shard's replicas are nearly full, and the write would add data. Not executed: such
    /// writes are accepted again once keys were deleted or an operator has made room. Reads and deletes work.
    #[error("disk full: {why}")]
    DiskFull {
        /// The reason, as text.
        why: String,
    },
    /// The request is invalid. Not executed: do not retry.
    #[error("invalid request: {why}")]
    Invalid {
        /// The reason, as text.
        why: String,
    },
    /// The user lacks a permission. Not executed: do not retry.
    #[error("permission denied: {why}")]
    Denied {
        /// The missing permission, as text.
        why: String,
    },
    /// The current state of the shard does not allow the request. Not executed: `why` says what would have to
    /// change.
    #[error("not possible now: {why}")]
    Conflict {
        /// The reason, as text.
        why: String,
    },
    /// The request exceeds a limit. Not executed: do not retry.
    #[error("{what:?} is over the limit of {limit}")]
    TooLarge {
        /// The kind of limit.
        what: Oversize,
        /// The limit.
        limit: u64,
    },
    /// The session, or this sequence of it, was forgotten. This attempt was not executed, but an earlier
    /// attempt with the same stamp may have been.
    #[error("session expired")]
    SessionExpired,
    /// The first attempt of a write contains no position of the shard's log. Not executed: send it again with
    /// `position` as [`SessionStamp::since`].
    #[error("the write needs a log position of the shard, which is at {position}")]
    PositionRequired {
        /// A committed position of the shard's log, at least 1.
        position: u64,
    },
    /// There was no outcome in time, or the leadership was lost with the write in the log: it **may still
    /// execute**.
    #[error("timed out, outcome unknown")]
    Timeout,
    /// The server failed internally; the write **may have been executed**.
    #[error("internal error: {why}")]
    Internal {
        /// The reason, as text.
        why: String,
    },
}

impl Refusal {
    /// True if a write refused with this reason may have taken effect, or still may.
    #[must_use]
    pub fn may_have_executed(&self) -> bool {
        matches!(self, Refusal::Timeout | Refusal::Internal { .. })
    }
}

/// Reasons for closing a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorCode {
    /// The bytes received are not a valid frame.
    BadFrame,
    /// The frame is valid but its content is not, and there is no request to answer with a refusal.
    BadMessage,
    /// This node does not speak the protocol version.
    UnsupportedVersion,
    /// The peer belongs to another cluster.
    WrongCluster,
    /// Too many connections: come back later.
    TooManyConnections,
    /// The node does not serve, because it is starting or stopping: try again, or another node.
    ShuttingDown,
    /// The credentials are missing or wrong.
    Unauthenticated,
    /// A code this build does not know.
    Unknown(u16),
}

/// The last message before closing a connection, in the client and in the peer protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} ({code:?})")]
pub struct ErrorReport {
    /// The reason, for programs.
    pub code: ErrorCode,
    /// The reason, as text.
    pub message: String,
}

#[cfg(test)]
mod tests;
