//! The peer protocol between two nodes. The dialling node sends [`PeerHello`] with the connection's
//! [`Purpose`], the other side answers with [`PeerHelloReply`]. What follows depends on the purpose:
//!
//! - `Messages`: [`GroupMessage`]s of all groups between two cores flow both ways, in frames of many. Delivery is at
//!   most once and in order within a connection; Raft tolerates every loss.
//! - `Snapshot`: the dialling node sends one snapshot ([`snapshot`]).
//! - `Identity`: nothing; the hellos already contain what a starting node needs to know.
//!
//! The messages mirror those of the consensus core field by field; the data of entries are slices of the
//! frame. `from` and `to` are raft ids of *replicas*, which are never reused, not ids of nodes.

mod decode;
mod encode;
#[doc(hidden)] // Internal.
pub mod repair;
pub mod snapshot;

pub use decode::{decode_messages, decode_paces, decode_peer_hello, decode_peer_hello_reply, decode_sent_at};
pub use encode::{PeerEncodeError, PeerEncoder};
pub use snapshot::{
    ConfState, SnapshotAnswer, SnapshotChunk, SnapshotEnd, SnapshotFile, SnapshotHeader,
    decode_snapshot_answer, decode_snapshot_chunk, decode_snapshot_end, decode_snapshot_header,
};

use crate::map::SlotRange;
use crate::version::{Level, Versions};
use bytes::Bytes;
use checksum::Checksum;

/// Versions of the peer protocol that this build supports. They determine how the hellos and frames are read. What
/// the messages and log entries may contain depends on the feature level of the cluster.
pub const PEER_VERSIONS: Versions = Versions::only(3);
/// The newest of them.
pub const PEER_VERSION: u16 = PEER_VERSIONS.newest;

/// Highest index that a message may carry. It is far beyond what any log reaches, and far enough below the
/// largest integer that counting on from it cannot overflow.
pub const POSITION_MAX: u64 = u64::MAX >> 1;

/// Highest term that a message may carry. Groups whose term was raised to [`POSITION_MAX`] by mistake
/// continue from there, so this limit lies beyond it. The consensus core decides which terms a replica
/// enters.
pub const TERM_MAX: u64 = u64::MAX - (1 << 40);

/// Limit on the changes of the cluster map in one message.
pub const MAP_CHANGES_MAX: usize = 1024;

/// Limit on the messages in one frame.
pub const FRAME_MESSAGES_MAX: usize = 64 * 1024;

/// Limit on the founders in a hello.
pub const FOUNDERS_MAX: usize = 4096;

/// The purpose of a connection to the peer port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// Raft messages between two cores.
    Messages,
    /// One snapshot, from the dialling node.
    Snapshot,
    /// Only to learn the identity of the other side, which closes after its reply.
    Identity,
}

/// A node that was a member when the cluster first started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Founder {
    /// The node.
    pub node: u64,
    /// Id of the data directory that it had.
    pub store: u64,
}

/// A node's information about its data directory, in a hello and in the reply: enough to distinguish a first start
/// from a lost disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreInfo {
    /// Id of the data directory, drawn at random when the directory was created.
    pub store: u64,
    /// True if the node knows the founders: the cluster has started once.
    pub settled: bool,
    /// The founders, once settled; each node is listed once.
    pub founders: Vec<Founder>,
    /// The timeline of the data: nodes of different timelines must not exchange messages. 0 until the cluster
    /// is recovered from a loss of its majority.
    pub timeline: u64,
}

/// First frame of a dialling core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHello {
    /// Versions of the peer protocol that the dialling node supports.
    pub versions: Versions,
    /// Node that dials.
    pub node: u64,
    /// Core that dials.
    pub core: u32,
    /// The cluster that the node belongs to; another cluster is refused.
    pub cluster_id: String,
    /// Core the connection is for.
    pub wants_core: u32,
    /// Purpose of the connection.
    pub purpose: Purpose,
    /// The data directory of the dialling node.
    pub store: StoreInfo,
    /// Time for which the dialling node votes for no other candidate after it heard a leader, by its own
    /// clock; 0: it promises nothing.
    pub vote_hold_ms: u32,
    /// The highest feature level that the dialling node supports.
    pub level: Level,
    /// The port to which the receiver should relay the connection.
    pub relay_to: Option<RelayTarget>,
    /// The process that dials, if it names itself.
    pub run: Option<Run>,
}

/// The port to which a hello asks the receiver to relay the connection.
#[doc(hidden)] // Internal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelayTarget {
    pub node: u64,
    /// True for the binary port, false for the peer port.
    pub is_binary: bool,
}

/// The process that sends a hello or its reply: see the table `Run` in `peer.fbs`.
#[doc(hidden)] // Internal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    pub id: u64,
    pub number: u64,
    pub address: String,
    pub seen: Seen,
    pub is_copy: bool,
}

/// A run of a node as another node remembers it, with its data directory.
#[doc(hidden)] // Internal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Seen {
    pub store: u64,
    pub id: u64,
    pub number: u64,
}

/// Answer to [`PeerHello`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHelloReply {
    /// Version of the connection.
    pub version: u16,
    /// Node that answers.
    pub node: u64,
    /// Core that now owns the connection.
    pub core: u32,
    /// The data directory of the answering node.
    pub store: StoreInfo,
    /// The same promise as in [`PeerHello`], by the answering node.
    pub vote_hold_ms: u32,
    /// The highest feature level that the answering node supports.
    pub level: Level,
    /// In the reply of a relay: the address to which it has connected.
    pub relayed_to: Option<String>,
    /// The process that answers, if it names itself.
    pub run: Option<Run>,
}

/// A Raft message and the group it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMessage {
    /// The shard.
    pub group: u32,
    /// Raft id of the sending replica.
    pub from: u64,
    /// Raft id of the receiving replica. For [`GroupBody::Join`] and [`GroupBody::Invite`], the id of the
    /// receiving node, which need not have a replica.
    pub to: u64,
    /// The sender's term, or the term it asks for (pre-vote).
    pub term: u64,
    /// The contents of the message.
    pub body: GroupBody,
    /// The shard's time when the message left, in milliseconds since 1970; `None` if the sender does not
    /// know it.
    pub time_ms: Option<u64>,
}

/// Body of a [`GroupMessage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupBody {
    /// Asks whether the receiver would vote for the sender (thesis §9.6).
    PreVote {
        /// Index of the candidate's last entry.
        last_index: u64,
        /// Term of that entry.
        last_term: u64,
        /// Term and index of its last committed entry.
        committed: (u64, u64),
        /// The replicas that may have committed entries which the candidate lacks; empty if it does not know them.
        witnesses: Box<[u64]>,
    },
    /// Answer to a pre-vote.
    PreVoteResponse {
        /// True if the vote would be granted.
        granted: bool,
    },
    /// Asks for a vote (thesis §3.4).
    Vote {
        /// Index of the candidate's last entry.
        last_index: u64,
        /// Term of that entry.
        last_term: u64,
        /// True if the current leader asked for this election: leader stickiness does not apply (thesis
        /// §4.2.3).
        transfer: bool,
    },
    /// Answer to a vote request.
    VoteResponse {
        /// True if the vote was given.
        granted: bool,
    },
    /// Entries to append (thesis §3.5).
    Append {
        /// Index of the entry before `entries`.
        prev_index: u64,
        /// Term of that entry.
        prev_term: u64,
        /// Contiguous entries; may be empty.
        entries: Vec<PeerEntry>,
        /// The leader's commit index.
        commit: u64,
        /// The leader's round, to be echoed.
        round: u64,
    },
    /// Answer to an append.
    AppendResponse {
        /// The outcome.
        result: AppendResult,
        /// The round of the append.
        round: u64,
    },
    /// A sign of life from the leader.
    Heartbeat {
        /// The commit index, at most the last entry that the follower is known to hold.
        commit: u64,
        /// The leader's round, to be echoed.
        round: u64,
    },
    /// Answer to a heartbeat.
    HeartbeatResponse {
        /// The round of the heartbeat.
        round: u64,
    },
    /// A follower asks for a read index (thesis §6.4).
    ReadIndex {
        /// The follower's number for the read.
        context: u64,
    },
    /// Answer to a read-index request.
    ReadIndexResponse {
        /// The follower's number for the read.
        context: u64,
        /// Index to wait for; `None`: the leader does not know it; ask again.
        index: Option<u64>,
    },
    /// Asks the receiver to start an election now (thesis §3.10).
    TimeoutNow,
    /// Asks to be added to the group. A new replica sends it to every node of the shard.
    Join,
    /// Asks a node without a replica of the shard to create one, which then joins. A leader sends it.
    Invite,
    /// Informs a replica that it is not a member of the group, and never will be again.
    Gone {
        /// The last entry whose effect on the membership the sender knows: as of this entry the receiver is
        /// not a member.
        index: u64,
    },
    /// The state of groups, from their leaders' core to the first core of every node. The message belongs to
    /// the meta shard.
    Reports(Vec<ShardReport>),
    /// The sender's epoch of the cluster map. A node with an older map asks for the new one by sending its
    /// own epoch; a node with a newer map sends the changes, or the whole map. The message's term is the sender's
    /// number of cores, or 0 if the sender cannot change that number.
    MapEpoch {
        /// The epoch.
        epoch: u64,
        /// True if the sender accepts [`GroupBody::MapChanges`] as an answer.
        takes_changes: bool,
    },
    /// Changes of the cluster map that lead to the next epochs, in order; at most [`MAP_CHANGES_MAX`].
    MapChanges(Vec<MapChange>),
    /// The sender's cluster map: see [`crate::map::decode_map`].
    Map {
        /// The map, encoded.
        map: Bytes,
    },
    /// The problems of the sending core. They travel in a separate frame, which older nodes treat as a sign
    /// of life, and are repeated as long as they last. The `term` of this message says how much the core wants writes
    /// to be slowed down: from 0, not at all, to 63.
    Condition(Condition),
    /// The digest of a part of the shard's data, for the leader.
    Digest {
        /// The entry after which the data were as described.
        index: u64,
        /// The digest.
        hash: u64,
    },
    /// The group hibernates: stop the election timer as long as the leader's node is heard.
    Sleep {
        /// The leader's commit index, which the follower holds.
        commit: u64,
    },
}

/// The problems of a core that other cores with the same shards must know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// The log is slow or cannot grow, data is damaged, or entries are applied or compacted late: the core should lead no group.
    pub log_is_slow: bool,
    /// The disks are nearly full: they should take no more data.
    pub disk_is_full: bool,
}

impl Condition {
    const LOG_IS_SLOW: u8 = 1;
    const DISK_IS_FULL: u8 = 2;
    /// The bits above these two are the sender's pressure.
    pub(super) const PRESSURE_SHIFT: u8 = 2;

    /// True if there is any problem.
    #[must_use]
    pub fn is_troubled(self) -> bool {
        self != Condition::default()
    }

    pub(super) fn bits(self) -> u8 {
        u8::from(self.log_is_slow) * Self::LOG_IS_SLOW + u8::from(self.disk_is_full) * Self::DISK_IS_FULL
    }

    /// Decodes the problems. Bits that this build does not know are ignored.
    pub(super) fn of_bits(bits: u8) -> Condition {
        Condition { log_is_slow: bits & Self::LOG_IS_SLOW != 0, disk_is_full: bits & Self::DISK_IS_FULL != 0 }
    }
}

/// A follower's report to its leader: how it keeps up with applying the entries of a shard.
#[doc(hidden)] // Internal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    pub shard: u32,
    /// The time that it needs for the entries that wait, at least 1; 0 if it has kept up for a while.
    pub backlog_ms: u32,
    /// The time that a fast node needs for the entries that it has applied since its last tick.
    pub work_us: u32,
    /// The time that it needs for 256 units of such work; 0 if it does not know.
    pub slowness: u32,
    /// The share of its rate that the leader should keep so that the follower catches up; 0 for no limit.
    pub rate_percent: u32,
    /// The level of pressure that the leader should keep so that the follower's core can finish a snapshot; 0 for none.
    pub pressure: u8,
}

/// A leader's report about its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardReport {
    /// The shard.
    pub shard: u32,
    /// The term in which the sender leads.
    pub term: u64,
    /// Index up to which the sender has applied membership changes: of two reports of one term, the one with
    /// the higher index is newer.
    pub index: u64,
    /// The node that leads.
    pub leader: u64,
    /// The nodes of the voters; during a joint change, those of both configurations.
    pub voters: Vec<u64>,
    /// The nodes of the learners.
    pub learners: Vec<u64>,
    /// True if the group is in a joint configuration.
    pub joint: bool,
    /// The slots of the shard; `None` for the meta shard.
    pub slots: Option<SlotRange>,
}

/// A change of the cluster map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapChange {
    /// The digest of the map that the change applies to. A node with a different map must not apply it.
    pub digest: u64,
    /// The change, encoded.
    pub change: Bytes,
}

/// Outcome of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// The log matches the leader's up to `match_index`, on disk.
    Accepted {
        /// The last matching entry.
        match_index: u64,
    },
    /// The entry before the appended ones does not match.
    Rejected {
        /// The refused `prev_index`.
        rejected_index: u64,
        /// The last index at which the logs can agree.
        hint_index: u64,
        /// Term of the follower's entry there.
        hint_term: u64,
    },
}

/// One log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerEntry {
    /// Term in which the entry was proposed.
    pub term: u64,
    /// The index of the entry.
    pub index: u64,
    /// Kind code of the consensus core.
    pub kind: u8,
    /// The data of the entry.
    pub data: Bytes,
    /// The checksum of the data. The sender derives the frame's checksum from it, so a valid frame confirms it.
    pub checksum: Checksum,
}

#[cfg(test)]
mod tests;
