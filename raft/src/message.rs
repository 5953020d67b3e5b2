//! Messages between two members of a group. Local inputs are methods of [`RawNode`](crate::RawNode) instead.

use crate::entry::{Entry, SnapshotMeta};
use crate::types::{Index, NodeId, Round, Term};

/// One message. The network may lose, duplicate and reorder messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The addressee.
    pub to: NodeId,
    /// The sender's term; for [`MessageBody::PreVote`] and a grant of it, the term that the candidate would enter.
    pub term: Term,
    /// The kind of message and its fields.
    pub body: MessageBody,
}

/// The kinds of message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MessageBody {
    /// Asks whether the addressee would vote for the sender, before the sender enters a new term (thesis
    /// §9.6).
    PreVote {
        /// The candidate's last entry.
        last_index: Index,
        /// That entry's term.
        last_term: Term,
        /// The candidate's last committed entry.
        committed: (Term, Index),
        /// The members that may have committed entries which the candidate lacks; empty if it does not know them.
        witnesses: Box<[NodeId]>,
    },
    /// The answer to a pre-vote.
    PreVoteResponse {
        /// True if the vote would be granted.
        granted: bool,
    },
    /// RequestVote (thesis §3.4).
    Vote {
        /// The candidate's last entry.
        last_index: Index,
        /// That entry's term.
        last_term: Term,
        /// True if the leader itself asked for this election (thesis §3.10); a live leader is then no reason
        /// to refuse.
        transfer: bool,
    },
    /// The answer to a vote.
    VoteResponse {
        /// True if the vote is granted.
        granted: bool,
    },
    /// AppendEntries (thesis §3.5). Without entries it only checks whether `prev_index` matches.
    Append {
        /// The entry before the first of `entries`.
        prev_index: Index,
        /// Term of that entry.
        prev_term: Term,
        /// Contiguous entries, from `prev_index + 1`.
        entries: Vec<Entry>,
        /// The leader's commit index. It may lie past the entries of this message.
        commit: Index,
        /// The round to echo in the response.
        round: Round,
    },
    /// The answer to an append, sent once the accepted entries are on disk.
    AppendResponse {
        /// The outcome at the follower.
        result: AppendResult,
        /// The round of the append; [`Round::NONE`] if it echoes none.
        round: Round,
    },
    /// A heartbeat without entries. Unlike the answer to an append, its answer never waits for entries to
    /// reach the follower's disk.
    Heartbeat {
        /// The leader's commit index, at most the last entry that the follower has acknowledged.
        commit: Index,
        /// The round to echo in the response; [`Round::NONE`] asks for no response.
        round: Round,
    },
    /// The echo of a heartbeat.
    HeartbeatResponse {
        /// The round of the heartbeat.
        round: Round,
    },
    /// A follower asks the leader for a read index on behalf of its own readers (thesis §6.4).
    ReadIndex {
        /// The follower's number for this batch of reads.
        context: u64,
    },
    /// The answer to a forwarded read index.
    ReadIndexResponse {
        /// The number of the request.
        context: u64,
        /// The entry that the follower must apply before it serves the batch; `None` if the read must be
        /// started again.
        index: Option<Index>,
    },
    /// The leader asks the addressee to start an election at once (thesis §3.10).
    TimeoutNow,
    /// A snapshot that replaces the log up to one entry (thesis §5.3). The receiving node steps this message
    /// once all of the data is on its own disk. Sender and term are those at the start of the transfer.
    Snapshot {
        /// Entry and configuration of the snapshot.
        meta: SnapshotMeta,
    },
    /// The leader hibernates: it stops its heartbeats until something happens, because the addressee holds
    /// every entry. The follower may stop its election timer.
    Sleep {
        /// The leader's commit index, which is also the end of its log.
        commit: Index,
    },
}

/// The outcome of an append at the follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendResult {
    /// The follower durably holds the leader's log up to `match_index`.
    Accepted {
        /// The last entry known to match.
        match_index: Index,
    },
    /// The follower's log does not hold the entry before the ones sent.
    Rejected {
        /// The `prev_index` that was refused.
        rejected_index: Index,
        /// The last index at which the two logs can still agree, as far as the follower knows.
        hint_index: Index,
        /// The follower's term there.
        hint_term: Term,
    },
}
