//! Decodes the frames of the peer protocol into plain types. Pure, and safe on any input.

use super::{
    AppendResult, Condition, FOUNDERS_MAX, FRAME_MESSAGES_MAX, Founder, GroupBody, GroupMessage,
    MAP_CHANGES_MAX, MapChange, POSITION_MAX, Pace, PeerEntry, PeerHello, PeerHelloReply, Purpose,
    RelayTarget, Run, Seen, ShardReport, StoreInfo, TERM_MAX,
};
use crate::frame::{Frame, FrameKind};
use crate::generated::peer as wire;
use crate::map::SlotRange;
use crate::protocol::DecodeError;
use crate::protocol::{Payload, expect_kind, verified};
use crate::version::{Level, Versions};
use bytes::Bytes;
use checksum::Checksum;
use std::collections::HashSet;

/// Reads a [`PeerHello`].
///
/// [`DecodeError`]; report and close. Version and cluster are not checked here.
pub fn decode_peer_hello(frame: &Frame) -> Result<PeerHello, DecodeError> {
    expect_kind(frame, FrameKind::PeerHello)?;
    let hello = verified::<wire::PeerHello<'_>>(&frame.meta)?;
    Payload::new(frame.payload.clone()).finish()?;
    Ok(PeerHello {
        versions: Versions::of_wire(hello.version(), hello.newest()),
        node: hello.node(),
        core: hello.core(),
        cluster_id: hello.cluster_id().to_owned(),
        wants_core: hello.wants_core(),
        purpose: Purpose::of_wire(hello.purpose())?,
        store: StoreInfo {
            timeline: hello.timeline(),
            ..store_info(hello.store(), hello.settled(), hello.founders())?
        },
        vote_hold_ms: hello.vote_hold_ms(),
        level: Level(hello.level()),
        relay_to: (hello.relay_to() != 0)
            .then(|| RelayTarget { node: hello.relay_to(), is_binary: hello.relay_to_binary() }),
        run: hello.run().map(run),
    })
}

/// Reads a [`PeerHelloReply`].
///
/// # Errors
/// [`DecodeError`]; close.
pub fn decode_peer_hello_reply(frame: &Frame) -> Result<PeerHelloReply, DecodeError> {
    expect_kind(frame, FrameKind::PeerHelloReply)?;
    let reply = verified::<wire::PeerHelloReply<'_>>(&frame.meta)?;
    Payload::new(frame.payload.clone()).finish()?;
    Ok(PeerHelloReply {
        version: reply.version(),
        node: reply.node(),
        core: reply.core(),
        store: StoreInfo {
            timeline: reply.timeline(),
            ..store_info(reply.store(), reply.settled(), reply.founders())?
        },
        vote_hold_ms: reply.vote_hold_ms(),
        level: Level(reply.level()),
        relayed_to: reply.relayed_to().map(str::to_owned),
        run: reply.run().map(run),
    })
}

fn run(run: wire::Run<'_>) -> Run {
    Run {
        id: run.id(),
        number: run.number(),
        address: run.address().to_owned(),
        seen: Seen { store: run.seen_store(), id: run.seen_id(), number: run.seen_number() },
        is_copy: run.is_copy(),
    }
}

fn store_info(
    store: u64,
    settled: bool,
    list: Option<flatbuffers::Vector<'_, wire::Founder>>,
) -> Result<StoreInfo, DecodeError> {
    let list = list.unwrap_or_default();
    if list.len() > FOUNDERS_MAX {
        return Err(DecodeError::Inconsistent { why: "too many initial members" });
    }
    let founders: Vec<Founder> =
        list.iter().map(|it| Founder { node: it.node(), store: it.store() }).collect();
    let nodes: HashSet<u64> = founders.iter().map(|founder| founder.node).collect();
    if nodes.len() < founders.len() {
        return Err(DecodeError::Inconsistent { why: "a duplicate initial member" });
    }
    Ok(StoreInfo { store, settled, founders, timeline: 0 })
}

/// Appends the messages of a frame to `messages`, in the order in which they were sent; entry data are slices
/// of the frame. Returns the number of messages that were skipped, because no replica sends them or this
/// version does not know them. Skipping them protects the other groups that share the connection.
///
/// # Errors
/// [`DecodeError`]; `messages` is then unchanged. Raft tolerates the loss, but a peer that sends such a frame
/// is broken: report and close.
pub fn decode_messages(frame: &Frame, messages: &mut Vec<GroupMessage>) -> Result<usize, DecodeError> {
    expect_kind(frame, FrameKind::PeerMessages)?;
    let root = verified::<wire::Messages<'_>>(&frame.meta)?;
    let (list, bits) = (root.messages(), root.condition());
    let mut payload = Payload::new(frame.payload.clone());
    let before = messages.len();
    if bits != 0 {
        let body = GroupBody::Condition(Condition::of_bits(bits));
        let term = u64::from(bits >> Condition::PRESSURE_SHIFT);
        messages.push(GroupMessage { group: 0, from: 0, to: 0, term, body, time_ms: None });
    }
    let result =
        decode_list(list, &mut payload, messages).and_then(|refused| payload.finish().map(|()| refused));
    if result.is_err() {
        messages.truncate(before);
    }
    result
}

/// Returns the sender's wall clock when a frame of messages was sent, in milliseconds since 1970; 0 if the
/// sender did not include it.
///
/// # Errors
/// [`DecodeError`], as for [`decode_messages`].
pub fn decode_sent_at(frame: &Frame) -> Result<u64, DecodeError> {
    expect_kind(frame, FrameKind::PeerMessages)?;
    Ok(verified::<wire::Messages<'_>>(&frame.meta)?.wall_ms())
}

/// Returns the reports of followers in a frame of messages.
///
/// # Errors
/// [`DecodeError`], as for [`decode_messages`].
pub fn decode_paces(frame: &Frame) -> Result<Vec<Pace>, DecodeError> {
    expect_kind(frame, FrameKind::PeerMessages)?;
    let paces = verified::<wire::Messages<'_>>(&frame.meta)?.paces().into_iter().flatten();
    let pace = |it: &wire::Pace| Pace {
        shard: it.shard(),
        backlog_ms: it.backlog_ms(),
        work_us: it.work_us(),
        slowness: it.slowness(),
        rate_percent: it.rate_percent(),
        pressure: it.pressure(),
    };
    Ok(paces.map(pace).collect())
}

type MessageList<'a> = flatbuffers::Vector<'a, flatbuffers::ForwardsUOffset<wire::GroupMessage<'a>>>;

fn decode_list(
    list: MessageList<'_>,
    payload: &mut Payload,
    messages: &mut Vec<GroupMessage>,
) -> Result<usize, DecodeError> {
    if list.len() > FRAME_MESSAGES_MAX {
        return Err(DecodeError::Inconsistent { why: "too many messages" });
    }
    // Do not reserve memory for `list.len()`: FlatBuffers may point many elements at one table.
    let mut refused = 0;
    for message in list {
        let body = match body(&message, payload) {
            Ok(body) if within_positions(message.term(), &body) => body,
            Ok(_) | Err(DecodeError::UnknownVariant { .. }) => {
                refused += 1;
                continue;
            }
            Err(error) => return Err(error),
        };
        messages.push(GroupMessage {
            group: message.group(),
            from: message.from(),
            to: message.to(),
            term: message.term(),
            body,
            time_ms: message.time_ms(),
        });
    }
    Ok(refused)
}

/// True if every index and term of a message is one that a log can have. Counting on from a higher one could
/// overflow.
fn within_positions(term: u64, body: &GroupBody) -> bool {
    let (highest_index, highest_term) = match *body {
        GroupBody::PreVote { last_index, last_term, committed: (commit_term, commit), .. } => {
            (last_index.max(commit), last_term.max(commit_term))
        }
        GroupBody::Vote { last_index, last_term, .. } => (last_index, last_term),
        GroupBody::Append { prev_index, prev_term, ref entries, commit, .. } => {
            let last = entries.last().map_or(0, |entry| entry.index);
            let term = entries.iter().map(|entry| entry.term).max().unwrap_or(0);
            (prev_index.max(commit).max(last), prev_term.max(term))
        }
        GroupBody::AppendResponse { result: AppendResult::Accepted { match_index }, .. } => (match_index, 0),
        GroupBody::AppendResponse {
            result: AppendResult::Rejected { rejected_index, hint_index, hint_term },
            ..
        } => (rejected_index.max(hint_index), hint_term),
        GroupBody::Heartbeat { commit, .. } | GroupBody::Sleep { commit } => (commit, 0),
        GroupBody::Gone { index } | GroupBody::Digest { index, .. } => (index, 0),
        GroupBody::ReadIndexResponse { index, .. } => (index.unwrap_or(0), 0),
        GroupBody::Reports(ref reports) => {
            let index = reports.iter().map(|report| report.index).max().unwrap_or(0);
            (index, reports.iter().map(|report| report.term).max().unwrap_or(0))
        }
        GroupBody::Condition(_)
        | GroupBody::MapEpoch { .. }
        | GroupBody::Map { .. }
        | GroupBody::MapChanges(_)
        | GroupBody::PreVoteResponse { .. }
        | GroupBody::VoteResponse { .. }
        | GroupBody::HeartbeatResponse { .. }
        | GroupBody::ReadIndex { .. }
        | GroupBody::TimeoutNow
        | GroupBody::Join
        | GroupBody::Invite => (0, 0),
    };
    highest_index <= POSITION_MAX && term.max(highest_term) <= TERM_MAX
}

fn body(message: &wire::GroupMessage<'_>, payload: &mut Payload) -> Result<GroupBody, DecodeError> {
    if let Some(append) = message.body_as_append() {
        return append_body(&append, payload);
    }
    if let Some(changes) = message.body_as_map_changes() {
        return map_changes_body(&changes, payload);
    }
    if let Some(it) = message.body_as_append_accepted() {
        let result = AppendResult::Accepted { match_index: it.match_index() };
        return Ok(GroupBody::AppendResponse { result, round: it.round() });
    }
    if let Some(it) = message.body_as_append_rejected() {
        let result = AppendResult::Rejected {
            rejected_index: it.rejected_index(),
            hint_index: it.hint_index(),
            hint_term: it.hint_term(),
        };
        return Ok(GroupBody::AppendResponse { result, round: it.round() });
    }
    if let Some(it) = message.body_as_heartbeat() {
        return Ok(GroupBody::Heartbeat { commit: it.commit(), round: it.round() });
    }
    if let Some(it) = message.body_as_heartbeat_response() {
        return Ok(GroupBody::HeartbeatResponse { round: it.round() });
    }
    if let Some(it) = message.body_as_read_index() {
        return Ok(GroupBody::ReadIndex { context: it.context() });
    }
    if let Some(it) = message.body_as_read_index_response() {
        return Ok(GroupBody::ReadIndexResponse { context: it.context(), index: it.index() });
    }
    if let Some(it) = message.body_as_gone() {
        return Ok(GroupBody::Gone { index: it.index() });
    }
    if let Some(it) = message.body_as_sleep() {
        return Ok(GroupBody::Sleep { commit: it.commit() });
    }
    election_body(message)
}

fn election_body(message: &wire::GroupMessage<'_>) -> Result<GroupBody, DecodeError> {
    if let Some(it) = message.body_as_pre_vote() {
        return Ok(GroupBody::PreVote {
            last_index: it.last_index(),
            last_term: it.last_term(),
            committed: (it.commit_term(), it.commit()),
            witnesses: it.witnesses().into_iter().flatten().collect(),
        });
    }
    if let Some(it) = message.body_as_pre_vote_response() {
        return Ok(GroupBody::PreVoteResponse { granted: it.granted() });
    }
    if let Some(it) = message.body_as_vote() {
        return Ok(GroupBody::Vote {
            last_index: it.last_index(),
            last_term: it.last_term(),
            transfer: it.transfer(),
        });
    }
    if let Some(it) = message.body_as_vote_response() {
        return Ok(GroupBody::VoteResponse { granted: it.granted() });
    }
    if let Some(it) = message.body_as_reports() {
        let reports = it.reports().iter().map(|report| shard_report(&report)).collect::<Result<_, _>>()?;
        return Ok(GroupBody::Reports(reports));
    }
    if let Some(it) = message.body_as_map_epoch() {
        return Ok(GroupBody::MapEpoch { epoch: it.epoch(), takes_changes: it.takes_changes() });
    }
    if let Some(it) = message.body_as_digest() {
        return Ok(GroupBody::Digest { index: it.index(), hash: it.hash() });
    }
    if let Some(it) = message.body_as_map() {
        return Ok(GroupBody::Map { map: Bytes::copy_from_slice(it.map().bytes()) });
    }
    match message.body_type() {
        wire::Body::TimeoutNow => Ok(GroupBody::TimeoutNow),
        wire::Body::Join => Ok(GroupBody::Join),
        wire::Body::Invite => Ok(GroupBody::Invite),
        other => Err(DecodeError::UnknownVariant { what: "message", code: u64::from(other.0) }),
    }
}

fn shard_report(report: &wire::ShardReport<'_>) -> Result<ShardReport, DecodeError> {
    let slots = match (report.first_slot(), report.last_slot()) {
        (Some(first), Some(last)) => Some(SlotRange { first, last }),
        (None, None) => None,
        _ => return Err(DecodeError::Inconsistent { why: "an incomplete slot range" }),
    };
    Ok(ShardReport {
        shard: report.shard(),
        term: report.term(),
        index: report.index(),
        leader: report.leader(),
        voters: report.voters().iter().collect(),
        learners: report.learners().iter().collect(),
        joint: report.joint(),
        slots,
    })
}

fn map_changes_body(changes: &wire::MapChanges<'_>, payload: &mut Payload) -> Result<GroupBody, DecodeError> {
    let list = changes.changes();
    if list.len() > MAP_CHANGES_MAX {
        return Err(DecodeError::Inconsistent { why: "too many changes of the cluster map" });
    }
    let change =
        |it: &wire::MapChange| Ok(MapChange { digest: it.digest(), change: payload.take(it.data_len())? });
    Ok(GroupBody::MapChanges(list.iter().map(change).collect::<Result<_, DecodeError>>()?))
}

fn append_body(append: &wire::Append<'_>, payload: &mut Payload) -> Result<GroupBody, DecodeError> {
    let mut entries = Vec::new();
    if let Some(list) = append.entries() {
        entries.reserve_exact(list.len());
        let mut index = append.prev_index();
        let mut checksums = append.checksums().into_iter().flatten();
        for entry in list {
            index = index.wrapping_add(1);
            if entry.index() != index {
                return Err(DecodeError::Inconsistent { why: "entries are not contiguous" });
            }
            entries.push(PeerEntry {
                term: entry.term(),
                index,
                kind: entry.kind(),
                data: payload.take(entry.data_len())?,
                checksum: checksums.next().map_or(Checksum::UNKNOWN, Checksum),
            });
        }
    }
    Ok(GroupBody::Append {
        prev_index: append.prev_index(),
        prev_term: append.prev_term(),
        entries,
        commit: append.commit(),
        round: append.round(),
    })
}
