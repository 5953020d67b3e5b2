//! Conversions between the types of the other crates: Raft's messages and entries, the log's records, and the
//! wire protocols. Contains no logic.

use net::peer::{self, Founder, GroupBody, GroupMessage, PeerEntry, SnapshotHeader, StoreInfo};
use net::protocol::{self, Answer, Refusal, SessionStamp};
use raft::{
    AppendResult, ConfState, Entry, EntryKind, HardState, Index, LogReadError, Message, MessageBody, NodeId,
    Round, SnapshotMeta, Term,
};

use crate::cluster::timeline::Timeline;
use crate::data_dir::identity::{DirStatus, StoreId};
use crate::data_dir::snapshot::{Manifest, SnapshotFile};
use crate::machine::command::{self, KeyPlace, NewValue};
use crate::machine::redis::WRONG_TYPE;
use crate::machine::{MutationOutcome, Outcome, ReadError};
use crate::store::StoreError;

/// Converts a Raft entry to one of the log.
pub fn wal_entry(entry: Entry) -> wal::Entry {
    wal::Entry {
        index: entry.index.0,
        term: entry.term.0,
        kind: entry.kind.into(),
        payload: entry.data,
        checksum: entry.checksum,
    }
}

/// Converts an entry of the log to one of Raft.
///
/// # Panics
/// If the entry's kind is unknown to Raft. The log verifies its records, so only a bug can have written such
/// an entry.
pub fn raft_entry(entry: wal::Entry) -> Entry {
    Entry {
        term: Term(entry.term),
        index: Index(entry.index),
        kind: EntryKind::try_from(entry.kind).expect("the log holds only kinds that Raft wrote"),
        data: entry.payload,
        checksum: entry.checksum,
    }
}

/// Converts the error of reading entries from the log.
pub fn log_read_error(error: wal::ReadError) -> LogReadError {
    match error {
        wal::ReadError::OnDisk => LogReadError::Pending,
        wal::ReadError::Compacted => LogReadError::Compacted,
        wal::ReadError::Unavailable => LogReadError::Unavailable,
    }
}

/// Converts the state that the log stores for a replica to Raft's hard state.
pub fn hard_state(state: wal::StreamState) -> HardState {
    HardState {
        term: Term(state.term),
        vote: (state.vote != 0).then_some(NodeId(state.vote)),
        commit: Index(state.commit),
        lost: state.lost.map(|(term, index)| (Term(term), Index(index))),
    }
}

/// Converts Raft's hard state to the state that the log stores.
pub fn stream_state(state: HardState) -> wal::StreamState {
    wal::StreamState {
        term: state.term.0,
        vote: state.vote.map_or(0, |node| node.0),
        commit: state.commit.0,
        lost: state.lost.map(|(term, index)| (term.0, index.0)),
    }
}

/// Converts the state of this node's data directory to its wire form.
pub fn store_info(dir_status: &DirStatus) -> StoreInfo {
    let founders = dir_status.founders.iter();
    StoreInfo {
        store: dir_status.store.0,
        settled: dir_status.settled,
        founders: founders.map(|(node, store)| Founder { node: *node, store: store.0 }).collect(),
        timeline: dir_status.timeline.0,
    }
}

/// Converts the state of another node's data directory from its wire form.
pub fn dir_status(info: StoreInfo) -> DirStatus {
    let founders = info.founders.into_iter();
    DirStatus {
        store: StoreId(info.store),
        settled: info.settled,
        founders: founders.map(|founder| (founder.node, StoreId(founder.store))).collect(),
        timeline: Timeline(info.timeline),
    }
}

/// Creates the header of a snapshot that is sent from one replica to another.
pub fn snapshot_header(manifest: &Manifest, from: u64, to: u64, term: u64) -> SnapshotHeader {
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    let members = &manifest.meta.conf_state;
    SnapshotHeader {
        shard: manifest.shard,
        from,
        to,
        term,
        index: manifest.meta.index.0,
        snapshot_term: manifest.meta.term.0,
        conf_state: peer::ConfState {
            voters: ids(&members.voters),
            learners: ids(&members.learners),
            voters_outgoing: ids(&members.voters_outgoing),
        },
        files: (manifest.files.iter())
            .map(|file| peer::SnapshotFile {
                name: file.name.clone(),
                bytes: file.bytes,
                crc32c: file.crc32c,
            })
            .collect(),
    }
}

/// Converts the header of a received snapshot to a manifest.
pub fn manifest(header: &SnapshotHeader) -> Manifest {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    Manifest {
        shard: header.shard,
        meta: SnapshotMeta {
            index: Index(header.index),
            term: Term(header.snapshot_term),
            conf_state: ConfState {
                voters: nodes(&header.conf_state.voters),
                learners: nodes(&header.conf_state.learners),
                voters_outgoing: nodes(&header.conf_state.voters_outgoing),
            },
        },
        files: (header.files.iter())
            .map(|file| SnapshotFile { name: file.name.clone(), bytes: file.bytes, crc32c: file.crc32c })
            .collect(),
    }
}

/// Converts a Raft message to its wire form.
pub fn group_message(group: u32, message: Message) -> GroupMessage {
    let body = match message.body {
        MessageBody::PreVote { last_index, last_term, committed: (term, index), witnesses } => {
            GroupBody::PreVote {
                last_index: last_index.0,
                last_term: last_term.0,
                committed: (term.0, index.0),
                witnesses: witnesses.iter().map(|witness| witness.0).collect(),
            }
        }
        MessageBody::PreVoteResponse { granted } => GroupBody::PreVoteResponse { granted },
        MessageBody::Vote { last_index, last_term, transfer } => {
            GroupBody::Vote { last_index: last_index.0, last_term: last_term.0, transfer }
        }
        MessageBody::VoteResponse { granted } => GroupBody::VoteResponse { granted },
        MessageBody::Append { prev_index, prev_term, entries, commit, round } => GroupBody::Append {
            prev_index: prev_index.0,
            prev_term: prev_term.0,
            entries: entries.into_iter().map(peer_entry).collect(),
            commit: commit.0,
            round: round.0,
        },
        MessageBody::AppendResponse { result, round } => {
            GroupBody::AppendResponse { result: append_result_out(result), round: round.0 }
        }
        MessageBody::Heartbeat { commit, round } => GroupBody::Heartbeat { commit: commit.0, round: round.0 },
        MessageBody::HeartbeatResponse { round } => GroupBody::HeartbeatResponse { round: round.0 },
        MessageBody::ReadIndex { context } => GroupBody::ReadIndex { context },
        MessageBody::ReadIndexResponse { context, index } => {
            GroupBody::ReadIndexResponse { context, index: index.map(|index| index.0) }
        }
        MessageBody::TimeoutNow => GroupBody::TimeoutNow,
        MessageBody::Sleep { commit } => GroupBody::Sleep { commit: commit.0 },
        MessageBody::Snapshot { .. } => unreachable!("a snapshot has a connection of its own"),
    };
    GroupMessage { group, from: message.from.0, to: message.to.0, term: message.term.0, body, time_ms: None }
}

/// Converts a message from its wire form. Returns `None` for entries of an unknown kind, and for messages
/// about the life cycle of replicas, which Raft does not handle.
pub fn raft_message(message: GroupMessage) -> Option<Message> {
    let body = match message.body {
        GroupBody::PreVote { last_index, last_term, committed: (term, index), witnesses } => {
            MessageBody::PreVote {
                last_index: Index(last_index),
                last_term: Term(last_term),
                committed: (Term(term), Index(index)),
                witnesses: witnesses.into_iter().map(NodeId).collect(),
            }
        }
        GroupBody::PreVoteResponse { granted } => MessageBody::PreVoteResponse { granted },
        GroupBody::Vote { last_index, last_term, transfer } => {
            MessageBody::Vote { last_index: Index(last_index), last_term: Term(last_term), transfer }
        }
        GroupBody::VoteResponse { granted } => MessageBody::VoteResponse { granted },
        GroupBody::Append { prev_index, prev_term, entries, commit, round } => MessageBody::Append {
            prev_index: Index(prev_index),
            prev_term: Term(prev_term),
            entries: entries.into_iter().map(entry_in).collect::<Option<Vec<Entry>>>()?,
            commit: Index(commit),
            round: Round(round),
        },
        GroupBody::AppendResponse { result, round } => {
            MessageBody::AppendResponse { result: append_result_in(result), round: Round(round) }
        }
        GroupBody::Heartbeat { commit, round } => {
            MessageBody::Heartbeat { commit: Index(commit), round: Round(round) }
        }
        GroupBody::HeartbeatResponse { round } => MessageBody::HeartbeatResponse { round: Round(round) },
        GroupBody::ReadIndex { context } => MessageBody::ReadIndex { context },
        GroupBody::ReadIndexResponse { context, index } => {
            MessageBody::ReadIndexResponse { context, index: index.map(Index) }
        }
        GroupBody::TimeoutNow => MessageBody::TimeoutNow,
        GroupBody::Sleep { commit } => MessageBody::Sleep { commit: Index(commit) },
        GroupBody::Join
        | GroupBody::Invite
        | GroupBody::Gone { .. }
        | GroupBody::Digest { .. }
        | GroupBody::Reports(_)
        | GroupBody::MapEpoch { .. }
        | GroupBody::Map { .. }
        | GroupBody::MapChanges(_)
        | GroupBody::Condition(_) => return None,
    };
    Some(Message { from: NodeId(message.from), to: NodeId(message.to), term: Term(message.term), body })
}

fn peer_entry(entry: Entry) -> PeerEntry {
    PeerEntry {
        term: entry.term.0,
        index: entry.index.0,
        kind: entry.kind.into(),
        data: entry.data,
        checksum: entry.checksum,
    }
}

fn entry_in(entry: PeerEntry) -> Option<Entry> {
    let kind = EntryKind::try_from(entry.kind).ok()?;
    // Copied, because the entry stays in the log's cache for long, and must not keep the whole received frame
    // in memory.
    let data = bytes::Bytes::copy_from_slice(&entry.data);
    Some(Entry { term: Term(entry.term), index: Index(entry.index), kind, data, checksum: entry.checksum })
}

fn append_result_out(result: AppendResult) -> peer::AppendResult {
    match result {
        AppendResult::Accepted { match_index } => peer::AppendResult::Accepted { match_index: match_index.0 },
        AppendResult::Rejected { rejected_index, hint_index, hint_term } => peer::AppendResult::Rejected {
            rejected_index: rejected_index.0,
            hint_index: hint_index.0,
            hint_term: hint_term.0,
        },
    }
}

fn append_result_in(result: peer::AppendResult) -> AppendResult {
    match result {
        peer::AppendResult::Accepted { match_index } => {
            AppendResult::Accepted { match_index: Index(match_index) }
        }
        peer::AppendResult::Rejected { rejected_index, hint_index, hint_term } => AppendResult::Rejected {
            rejected_index: Index(rejected_index),
            hint_index: Index(hint_index),
            hint_term: Term(hint_term),
        },
    }
}

/// Converts a client's session stamp. A retry without a known log position may have been executed at any
/// time, so its position is 0.
pub fn session(stamp: SessionStamp) -> command::Session {
    let since = stamp.since.or(stamp.retry.then_some(0));
    command::Session { client: stamp.client, sequence: stamp.sequence, acked_below: stamp.acked_below, since }
}

/// Converts a client's mutation; `now_ms` converts a time to live to an expiry time.
pub fn mutation<'a>(mutation: &'a protocol::Mutation, place: KeyPlace, now_ms: u64) -> command::Mutation<'a> {
    match mutation {
        protocol::Mutation::Put { key, value, ttl_ms } => {
            let expiry_ms = ttl_ms.map_or(0, |ttl| now_ms.saturating_add(ttl).max(1));
            command::Mutation::Put { place, key, value: NewValue { data: value, flags: 0, expiry_ms } }
        }
        protocol::Mutation::Delete { key } => command::Mutation::Delete { place, key },
        protocol::Mutation::CompareAndSwap { key, expected, new } => command::Mutation::CompareAndSwap {
            place,
            key,
            expected: match expected {
                protocol::Expected::Absent => command::Expected::Absent,
                protocol::Expected::Version(version) => command::Expected::Version(*version),
                protocol::Expected::Value(value) => command::Expected::Value(value),
            },
            new: new.as_ref().map(|value| NewValue::plain(value)),
        },
    }
}

/// Refusal for a key that has moved, or is about to move, to a child shard that the map does not list yet.
pub const SPLITTING: &str = "the shard is being split; try again";
/// The start of the refusal of a read that has found damage.
pub const DAMAGED: &str = "the data is damaged on this replica";
/// Refusal for a program with keys in several shards. A split may have separated them after it was sent.
pub const SEVERAL_SHARDS: &str = "the keys are in different shards, perhaps because of a split";
/// Why a request was refused that has waited for a lock, or may not wait.
pub const LOCKED: &str =
    "a key is locked by a transaction across shards; try again, and see `ringkv status` if this continues";

/// The refusal of a get for a string that Redis commands have made longer than a value may be. Clients treat it
/// like that for a collection.
pub const LONG_STRING: &str =
    "WRONGTYPE the string has grown beyond limits.value_bytes_max; read it with GETRANGE on a Redis port";

/// Returns the refusal for a key that holds a collection instead of a string. The Redis port passes its text on.
pub fn wrong_type() -> Refusal {
    Refusal::Conflict { why: WRONG_TYPE.to_owned() }
}

/// Returns the refusal for a key whose value is lost. No retry can help.
pub(crate) fn lost_value() -> Refusal {
    Refusal::Conflict { why: command::LOST_VALUE.to_owned() }
}

/// Converts the state machine's outcome to the client's response.
pub fn outcome(index: u64, outcome: Outcome) -> Result<Answer, Refusal> {
    match outcome {
        Outcome::SessionExpired => Err(Refusal::SessionExpired),
        Outcome::WrongShard => Err(Refusal::Unavailable { why: SPLITTING.to_owned() }),
        Outcome::RepliesDropped => Err(Refusal::Timeout),
        Outcome::Executed(replies) => Ok(Answer::Executed { index, replies, freshness: None }),
        done if done.mutations().contains(&MutationOutcome::WRONG_TYPE) => Err(wrong_type()),
        done if done.mutations().contains(&MutationOutcome::LOST) => Err(lost_value()),
        done => {
            let outcomes = done.mutations().iter().map(mutation_outcome).collect();
            Ok(Answer::Written { index, outcomes })
        }
    }
}

fn mutation_outcome(outcome: &MutationOutcome) -> protocol::MutationOutcome {
    match *outcome {
        MutationOutcome::Put { version } => protocol::MutationOutcome::Put { version },
        MutationOutcome::Deleted { existed } => protocol::MutationOutcome::Deleted { existed },
        MutationOutcome::Swapped { version } => protocol::MutationOutcome::Swapped { version },
        MutationOutcome::NotSwapped { current } => protocol::MutationOutcome::NotSwapped { current },
        MutationOutcome::NotApplied => protocol::MutationOutcome::NotApplied,
    }
}

/// The end of the refusal of a read that has found damage.
const IF_IT_STAYS: &str =
    "if a value stays damaged, overwrite its key with a put or SET; see docs/recovery.md#damage-that-stays";

/// Returns the refusal of a read that the state machine could not answer. If the replica `expects_repair`, damage lets the
/// client try again.
pub fn failed(error: &ReadError, expects_repair: bool) -> Refusal {
    let why = error.to_string();
    match error {
        // A snapshot has replaced the data in the meantime, or the replica was removed: another attempt will
        // succeed or be redirected.
        ReadError::Store(StoreError::Destroyed { .. }) => Refusal::Unavailable { why },
        // The replica cannot tell a lost value from one that is about to arrive.
        ReadError::Store(StoreError::Corrupt { .. }) if expects_repair => Refusal::Unavailable {
            why: format!("{DAMAGED}, and no reachable replica has supplied it so far: {why}; {IF_IT_STAYS}"),
        },
        ReadError::Store(StoreError::Corrupt { .. }) => {
            Refusal::Internal { why: format!("{DAMAGED}: {why}; {IF_IT_STAYS}") }
        }
        ReadError::Record(command::LOST) => lost_value(),
        _ => Refusal::Internal { why },
    }
}
