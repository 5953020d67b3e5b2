//! Operations on the replicas of one shard, and the leader's description of them.
//!
//! A change is accepted when the leader has begun it; [`ShardDescription`] shows its progress.

use super::checks::DecodeError;
use super::encode::Builder;
use crate::generated::client as wire;
use crate::schema::{Tagged, tagged};

/// Limit on the members in a description: every voter and learner of a joint configuration.
pub const DESCRIBED_MEMBERS_MAX: usize = 192;

/// Operations on the replicas of the request's shard. Only its leader can execute them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminOp {
    /// Transfers the leadership. Answer: [`super::Answer::AdminAccepted`] with the new leader.
    TransferLeader {
        /// The new leader; `None`: the best voter.
        node: Option<u64>,
    },
    /// Takes a snapshot of the leader's replica. Answer: [`super::Answer::AdminAccepted`] with the least
    /// index that it will contain.
    TakeSnapshot,
    /// Lets all replicas drop the parts of their logs that they no longer need. Answer:
    /// [`super::Answer::AdminAccepted`] with the index up to which they may drop entries.
    Compact,
    /// Returns the state of the group. Answer: [`super::Answer::Shard`].
    Describe,
}

impl AdminOp {
    /// True if executing the operation twice could differ from executing it once.
    #[must_use]
    pub fn is_change(&self) -> bool {
        !matches!(self, AdminOp::Describe)
    }
}

/// The answer to a change that has begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AdminAccepted {
    /// The log index that the change concerns, if any: see [`AdminOp`].
    pub index: Option<u64>,
    /// The node that the change concerns, if any.
    pub node: Option<u64>,
}

/// The leader's view of a shard's group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardDescription {
    /// The shard.
    pub shard: u32,
    /// The answering node, which is the leader.
    pub node: u64,
    /// The leader's term.
    pub term: u64,
    /// All members, including the leader.
    pub members: Vec<MemberDescription>,
    /// True during a joint change of the voters.
    pub joint: bool,
    /// First entry still in the leader's log.
    pub first_index: u64,
    /// Last entry in the leader's log.
    pub last_index: u64,
    /// Last entry committed.
    pub committed: u64,
    /// Last entry the leader has applied.
    pub applied: u64,
    /// Last entry whose effect survives a crash without the log.
    pub applied_durable: u64,
    /// Bytes of the shard's entries in the leader's log on disk.
    pub log_bytes: u64,
    /// The newest snapshot of the leader.
    pub snapshot: Option<SnapshotDescription>,
}

/// One member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberDescription {
    /// Raft id of the replica, never reused.
    pub raft_id: u64,
    /// The node of the replica.
    pub node: u64,
    /// The role of the replica.
    pub role: MemberRole,
    /// True for the leader.
    pub is_leader: bool,
    /// True if the leader has heard the replica recently.
    pub is_active: bool,
    /// Last entry known to be on the replica's disk.
    pub match_index: u64,
    /// Number of entries of the leader's log that the replica lacks.
    pub lag: u64,
    /// How the leader sends to the replica.
    pub progress: MemberProgress,
}

/// Roles of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MemberRole {
    /// A voter.
    Voter,
    /// A learner, which receives the log but does not vote.
    Learner,
    /// A new voter of the joint change in progress.
    Incoming,
    /// An old voter of the joint change in progress, which will not vote afterwards.
    Outgoing,
}

/// Modes of sending from a leader to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MemberProgress {
    /// The leader looks for the index at which the logs agree.
    Probe,
    /// The leader sends entries as they arrive.
    Replicate,
    /// The leader waits for a snapshot to arrive.
    Snapshot,
}

/// A snapshot on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotDescription {
    /// Index of the last entry it contains.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Bytes of its files; they may share disk space with the replica.
    pub bytes: u64,
}

impl ShardDescription {
    /// Returns the member on `node`. During a replacement there are two, and the newer one is returned,
    /// because it stays.
    #[must_use]
    pub fn member_on(&self, node: u64) -> Option<&MemberDescription> {
        self.members.iter().filter(|member| member.node == node).max_by_key(|member| member.raft_id)
    }
}

pub(super) fn encode_op(builder: &mut Builder, op: AdminOp) -> Tagged<wire::Op> {
    match op {
        AdminOp::TransferLeader { node } => {
            tagged!(builder, Op::TransferLeader, wire::TransferLeaderArgs { node })
        }
        AdminOp::TakeSnapshot => tagged!(builder, Op::TakeSnapshot, wire::TakeSnapshotArgs {}),
        AdminOp::Compact => tagged!(builder, Op::Compact, wire::CompactArgs {}),
        AdminOp::Describe => tagged!(builder, Op::DescribeShard, wire::DescribeShardArgs {}),
    }
}

/// Decodes an administrative operation; `None` if the request is a different one.
pub(super) fn decode_op(request: &wire::Request<'_>) -> Option<AdminOp> {
    if let Some(it) = request.op_as_transfer_leader() {
        return Some(AdminOp::TransferLeader { node: it.node() });
    }
    match request.op_type() {
        wire::Op::TakeSnapshot => Some(AdminOp::TakeSnapshot),
        wire::Op::Compact => Some(AdminOp::Compact),
        wire::Op::DescribeShard => Some(AdminOp::Describe),
        _ => None,
    }
}

pub(super) fn encode_description(
    builder: &mut Builder,
    described: &ShardDescription,
) -> Tagged<wire::Answer> {
    let members = builder.create_vector_from_iter(described.members.iter().map(wire_member));
    let snapshot = described.snapshot.map(|it| wire::SnapshotInfo::new(it.index, it.term, it.bytes));
    let args = wire::ShardDescriptionArgs {
        shard: described.shard,
        node: described.node,
        term: described.term,
        members: Some(members),
        joint: described.joint,
        first_index: described.first_index,
        last_index: described.last_index,
        committed: described.committed,
        applied: described.applied,
        applied_durable: described.applied_durable,
        log_bytes: described.log_bytes,
        snapshot: snapshot.as_ref(),
    };
    tagged!(builder, Answer::ShardDescription, args)
}

pub(super) fn decode_description(
    described: &wire::ShardDescription<'_>,
) -> Result<ShardDescription, DecodeError> {
    let members = described.members();
    if members.len() > DESCRIBED_MEMBERS_MAX {
        return Err(DecodeError::Inconsistent { why: "too many members" });
    }
    let snapshot = described.snapshot().map(|it| SnapshotDescription {
        index: it.index(),
        term: it.term(),
        bytes: it.bytes(),
    });
    Ok(ShardDescription {
        shard: described.shard(),
        node: described.node(),
        term: described.term(),
        members: members.iter().map(member).collect::<Result<_, _>>()?,
        joint: described.joint(),
        first_index: described.first_index(),
        last_index: described.last_index(),
        committed: described.committed(),
        applied: described.applied(),
        applied_durable: described.applied_durable(),
        log_bytes: described.log_bytes(),
        snapshot,
    })
}

fn wire_member(member: &MemberDescription) -> wire::Member {
    wire::Member::new(
        member.raft_id,
        member.node,
        member.match_index,
        member.lag,
        member.role.to_wire(),
        member.progress.to_wire(),
        member.is_leader,
        member.is_active,
    )
}

fn member(member: &wire::Member) -> Result<MemberDescription, DecodeError> {
    Ok(MemberDescription {
        raft_id: member.raft_id(),
        node: member.node(),
        role: MemberRole::of_wire(member.role())?,
        is_leader: member.is_leader(),
        is_active: member.is_active(),
        match_index: member.match_index(),
        lag: member.lag(),
        progress: MemberProgress::of_wire(member.progress())?,
    })
}
