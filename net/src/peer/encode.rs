//! Encodes peer messages as frames: many messages per frame.

use super::{
    AppendResult, FRAME_MESSAGES_MAX, GroupBody, GroupMessage, MapChange, PeerEntry, PeerHello,
    PeerHelloReply, Run, ShardReport, StoreInfo,
};
use crate::frame::{FrameKind, FrameSink, FrameTooLong, FrameWriter, write_shared};
use crate::generated::peer as wire;
use crate::protocol::{Builder, piece_len};
use crate::schema::{Tagged, tagged};
use crate::types::RequestId;
use bytes::{Bytes, BytesMut};
use checksum::Checksum;
use flatbuffers::{FlatBufferBuilder, WIPOffset};

/// Estimated metadata of one message and of one entry. Only the distribution over frames depends on them.
const MESSAGE_META_BYTES: usize = 128;
const ENTRY_META_BYTES: usize = 28;
const REPORT_META_BYTES: usize = 160;
const MAP_CHANGE_META_BYTES: usize = 16;

/// Reasons why messages were not encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerEncodeError {
    /// One message alone exceeds the hard limit: the consensus core was allowed appends longer than the
    /// frames of this connection. The messages before it were written, but nothing of this one.
    #[error("message {position} does not fit a frame: {source}")]
    MessageTooLong {
        /// The position of the message in the list.
        position: usize,
        /// The length of the message, and the limit.
        source: FrameTooLong,
    },
}

/// Encodes peer messages as frames. Keep one encoder per connection, because it reuses its buffers.
pub struct PeerEncoder {
    pub(super) builder: Builder,
    offsets: Vec<WIPOffset<wire::GroupMessage<'static>>>,
    frame_bytes_target: usize,
    frame_bytes_max: u32,
    /// The wall clock to include in the next frame of messages.
    wall_ms: u64,
    /// Likewise, the reports of followers.
    paces: Vec<wire::Pace>,
}

impl PeerEncoder {
    /// Creates an encoder that starts a new frame when one would exceed `frame_bytes_target`, and refuses a
    /// single message over `frame_bytes_max`.
    #[must_use]
    pub fn new(frame_bytes_target: usize, frame_bytes_max: u32) -> PeerEncoder {
        PeerEncoder {
            builder: FlatBufferBuilder::new(),
            offsets: Vec::new(),
            frame_bytes_target,
            frame_bytes_max,
            wall_ms: 0,
            paces: Vec::new(),
        }
    }

    /// Includes this node's wall clock in the next frame of messages, in milliseconds since 1970.
    pub fn set_time(&mut self, wall_ms: u64) {
        self.wall_ms = wall_ms;
    }

    /// Includes reports of followers in the next frame of messages. Nodes look for them only in frames without messages.
    #[doc(hidden)] // Internal.
    pub fn set_paces(&mut self, paces: &[super::Pace]) {
        let pace = |it: &super::Pace| {
            wire::Pace::new(it.shard, it.backlog_ms, it.work_us, it.slowness, it.rate_percent, it.pressure)
        };
        self.paces = paces.iter().map(pace).collect();
    }

    /// Appends a hello.
    ///
    /// # Errors
    /// [`FrameTooLong`]; nothing was appended.
    pub fn hello(&mut self, hello: &PeerHello, out: &mut BytesMut) -> Result<(), FrameTooLong> {
        self.builder.reset();
        let args = wire::PeerHelloArgs {
            version: hello.versions.oldest,
            node: hello.node,
            core: hello.core,
            cluster_id: Some(self.builder.create_string(&hello.cluster_id)),
            wants_core: hello.wants_core,
            purpose: hello.purpose.to_wire(),
            store: hello.store.store,
            settled: hello.store.settled,
            founders: founders(&mut self.builder, &hello.store),
            vote_hold_ms: hello.vote_hold_ms,
            newest: hello.versions.newest_on_wire(),
            level: hello.level.0,
            timeline: hello.store.timeline,
            relay_to: hello.relay_to.map_or(0, |it| it.node),
            relay_to_binary: hello.relay_to.is_some_and(|it| it.is_binary),
            run: hello.run.as_ref().map(|it| run(&mut self.builder, it)),
        };
        let root = wire::PeerHello::create(&mut self.builder, &args);
        self.seal(root, FrameKind::PeerHello, &[], out)
    }

    /// Appends the answer to a hello.
    ///
    /// # Errors
    /// [`FrameTooLong`]; nothing was appended.
    pub fn hello_reply(&mut self, reply: &PeerHelloReply, out: &mut BytesMut) -> Result<(), FrameTooLong> {
        self.builder.reset();
        let args = wire::PeerHelloReplyArgs {
            version: reply.version,
            node: reply.node,
            core: reply.core,
            store: reply.store.store,
            settled: reply.store.settled,
            founders: founders(&mut self.builder, &reply.store),
            vote_hold_ms: reply.vote_hold_ms,
            level: reply.level.0,
            timeline: reply.store.timeline,
            relayed_to: reply.relayed_to.as_ref().map(|address| self.builder.create_string(address)),
            run: reply.run.as_ref().map(|it| run(&mut self.builder, it)),
        };
        let root = wire::PeerHelloReply::create(&mut self.builder, &args);
        self.seal(root, FrameKind::PeerHelloReply, &[], out)
    }

    /// Appends all `messages`, in order, in as few frames as the target allows. A [`GroupBody::Condition`]
    /// gets a separate frame. If there are no messages, appends one empty frame as a sign of life. Returns
    /// the number of frames.
    ///
    /// [`PeerEncodeError`]; the messages before the named one were appended.
    pub fn messages(
        &mut self,
        messages: &[GroupMessage],
        out: &mut impl FrameSink,
    ) -> Result<usize, PeerEncodeError> {
        let (mut first, mut frames) = (0, 0);
        while first < messages.len() || frames == 0 {
            let count = self.fitting(&messages[first..]);
            self.one_frame(&messages[first..first + count], out).map_err(|source| {
                // A frame of several messages stays under the target, so this one holds a single message.
                PeerEncodeError::MessageTooLong { position: first, source }
            })?;
            first += count;
            frames += 1;
        }
        Ok(frames)
    }

    /// Returns how many of the messages go into the next frame; at least one.
    fn fitting(&self, messages: &[GroupMessage]) -> usize {
        let hard = usize::try_from(self.frame_bytes_max).unwrap_or(usize::MAX);
        let target = self.frame_bytes_target.min(hard);
        let mut bytes = 0usize;
        for (position, message) in messages.iter().enumerate() {
            if matches!(message.body, GroupBody::Condition(_)) {
                return position.max(1);
            }
            bytes = bytes.saturating_add(estimated_bytes(message));
            if bytes > target || position == FRAME_MESSAGES_MAX {
                return position.max(1);
            }
        }
        messages.len()
    }

    fn one_frame(&mut self, messages: &[GroupMessage], out: &mut impl FrameSink) -> Result<(), FrameTooLong> {
        self.builder.reset();
        self.offsets.clear();
        let mut condition = 0;
        for message in messages {
            match message.body {
                GroupBody::Condition(sent) => {
                    let pressure = u8::try_from(message.term.min(63)).unwrap_or(u8::MAX);
                    condition = sent.bits() | (pressure << super::Condition::PRESSURE_SHIFT);
                }
                _ => self.offsets.push(group_message(&mut self.builder, message)),
            }
        }
        let list = self.builder.create_vector(&self.offsets);
        let wall_ms = std::mem::take(&mut self.wall_ms);
        let paces =
            (!self.paces.is_empty()).then(|| self.builder.create_vector(&std::mem::take(&mut self.paces)));
        let root = wire::Messages::create(
            &mut self.builder,
            &wire::MessagesArgs { messages: Some(list), condition, wall_ms, paces, repair: None },
        );
        self.builder.finish(root, None);
        let (meta, payload) = (self.builder.finished_data(), messages.iter().flat_map(pieces));
        write_shared(out, FrameKind::PeerMessages, RequestId(0), meta, payload, self.frame_bytes_max)
    }

    /// Finishes a frame with the metadata `root` and the payload `pieces`.
    pub(super) fn seal<T>(
        &mut self,
        root: WIPOffset<T>,
        kind: FrameKind,
        pieces: &[&[u8]],
        out: &mut BytesMut,
    ) -> Result<(), FrameTooLong> {
        self.builder.finish(root, None);
        let meta = self.builder.finished_data();
        let payload_bytes = pieces.iter().map(|piece| piece.len()).sum();
        let mut frame =
            FrameWriter::begin(out, kind, RequestId(0), meta, payload_bytes, self.frame_bytes_max)?;
        for piece in pieces {
            frame.put(piece);
        }
        frame.finish();
        Ok(())
    }
}

fn run(builder: &mut Builder, run: &Run) -> WIPOffset<wire::Run<'static>> {
    let args = wire::RunArgs {
        id: run.id,
        number: run.number,
        address: Some(builder.create_string(&run.address)),
        seen_store: run.seen.store,
        seen_id: run.seen.id,
        seen_number: run.seen.number,
        is_copy: run.is_copy,
    };
    wire::Run::create(builder, &args)
}

type Founders = WIPOffset<flatbuffers::Vector<'static, wire::Founder>>;

fn founders(builder: &mut Builder, store: &StoreInfo) -> Option<Founders> {
    if store.founders.is_empty() {
        return None;
    }
    let founders = store.founders.iter().map(|it| wire::Founder::new(it.node, it.store));
    Some(builder.create_vector_from_iter(founders))
}

/// Returns the parts of a message that belong in the payload.
fn pieces(message: &GroupMessage) -> impl Iterator<Item = (&Bytes, Checksum)> + Clone {
    let entries = if let GroupBody::Append { entries, .. } = &message.body { &entries[..] } else { &[] };
    let changes = if let GroupBody::MapChanges(changes) = &message.body { &changes[..] } else { &[] };
    let changes = changes.iter().map(|change| (&change.change, Checksum::UNKNOWN));
    entries.iter().map(|entry| (&entry.data, entry.checksum)).chain(changes)
}

fn estimated_bytes(message: &GroupMessage) -> usize {
    let data: usize = match &message.body {
        GroupBody::Append { entries, .. } => {
            entries.iter().map(|entry| ENTRY_META_BYTES + entry.data.len()).sum()
        }
        GroupBody::Reports(reports) => reports.len() * REPORT_META_BYTES,
        GroupBody::Map { map } => map.len(),
        GroupBody::PreVote { witnesses, .. } => size_of_val(&**witnesses),
        GroupBody::MapChanges(changes) => {
            changes.iter().map(|change| MAP_CHANGE_META_BYTES + change.change.len()).sum()
        }
        _ => 0,
    };
    MESSAGE_META_BYTES + data
}

fn group_message(builder: &mut Builder, message: &GroupMessage) -> WIPOffset<wire::GroupMessage<'static>> {
    let (body_type, body) = body(builder, &message.body);
    let args = wire::GroupMessageArgs {
        group: message.group,
        from: message.from,
        to: message.to,
        term: message.term,
        body_type,
        body: Some(body),
        time_ms: message.time_ms,
    };
    wire::GroupMessage::create(builder, &args)
}

fn body(builder: &mut Builder, body: &GroupBody) -> Tagged<wire::Body> {
    match *body {
        GroupBody::Append { prev_index, prev_term, ref entries, commit, round } => {
            let args =
                wire::AppendArgs { prev_index, prev_term, commit, round, ..entry_vectors(builder, entries) };
            tagged!(builder, Body::Append, args)
        }
        GroupBody::AppendResponse { result, round } => match result {
            AppendResult::Accepted { match_index } => {
                tagged!(builder, Body::AppendAccepted, wire::AppendAcceptedArgs { match_index, round })
            }
            AppendResult::Rejected { rejected_index, hint_index, hint_term } => {
                let args = wire::AppendRejectedArgs { rejected_index, hint_index, hint_term, round };
                tagged!(builder, Body::AppendRejected, args)
            }
        },
        GroupBody::Heartbeat { commit, round } => {
            tagged!(builder, Body::Heartbeat, wire::HeartbeatArgs { commit, round })
        }
        GroupBody::HeartbeatResponse { round } => {
            tagged!(builder, Body::HeartbeatResponse, wire::HeartbeatResponseArgs { round })
        }
        GroupBody::ReadIndex { context } => {
            tagged!(builder, Body::ReadIndex, wire::ReadIndexArgs { context })
        }
        GroupBody::ReadIndexResponse { context, index } => {
            let args = wire::ReadIndexResponseArgs { context, index };
            tagged!(builder, Body::ReadIndexResponse, args)
        }
        GroupBody::PreVote { last_index, last_term, committed: (commit_term, commit), ref witnesses } => {
            let witnesses = Some(builder.create_vector(witnesses));
            let args = wire::PreVoteArgs { last_index, last_term, commit, commit_term, witnesses };
            tagged!(builder, Body::PreVote, args)
        }
        GroupBody::PreVoteResponse { granted } => {
            tagged!(builder, Body::PreVoteResponse, wire::PreVoteResponseArgs { granted })
        }
        GroupBody::Vote { last_index, last_term, transfer } => {
            tagged!(builder, Body::Vote, wire::VoteArgs { last_index, last_term, transfer })
        }
        GroupBody::VoteResponse { granted } => {
            tagged!(builder, Body::VoteResponse, wire::VoteResponseArgs { granted })
        }
        GroupBody::TimeoutNow => tagged!(builder, Body::TimeoutNow, wire::TimeoutNowArgs {}),
        GroupBody::Join => tagged!(builder, Body::Join, wire::JoinArgs {}),
        GroupBody::Invite => tagged!(builder, Body::Invite, wire::InviteArgs {}),
        GroupBody::Gone { index } => tagged!(builder, Body::Gone, wire::GoneArgs { index }),
        GroupBody::Reports(ref reports) => wire_reports(builder, reports),
        GroupBody::MapEpoch { epoch, takes_changes } => {
            tagged!(builder, Body::MapEpoch, wire::MapEpochArgs { epoch, takes_changes })
        }
        GroupBody::MapChanges(ref changes) => map_changes(builder, changes),
        GroupBody::Map { ref map } => {
            let args = wire::MapArgs { map: Some(builder.create_vector(map)) };
            tagged!(builder, Body::Map, args)
        }
        GroupBody::Condition(_) => unreachable!("it is a field of its frame"),
        GroupBody::Digest { index, hash } => tagged!(builder, Body::Digest, wire::DigestArgs { index, hash }),
        GroupBody::Sleep { commit } => tagged!(builder, Body::Sleep, wire::SleepArgs { commit }),
    }
}

fn map_changes(builder: &mut Builder, changes: &[MapChange]) -> Tagged<wire::Body> {
    let changes = changes.iter().map(|it| wire::MapChange::new(it.digest, piece_len(&it.change)));
    let args = wire::MapChangesArgs { changes: Some(builder.create_vector_from_iter(changes)) };
    tagged!(builder, Body::MapChanges, args)
}

fn wire_reports(builder: &mut Builder, reports: &[ShardReport]) -> Tagged<wire::Body> {
    let reports: Vec<_> = reports.iter().map(|report| wire_report(builder, report)).collect();
    let args = wire::ReportsArgs { reports: Some(builder.create_vector(&reports)) };
    tagged!(builder, Body::Reports, args)
}

fn wire_report(builder: &mut Builder, report: &ShardReport) -> WIPOffset<wire::ShardReport<'static>> {
    let args = wire::ShardReportArgs {
        shard: report.shard,
        term: report.term,
        index: report.index,
        leader: report.leader,
        voters: Some(builder.create_vector(&report.voters)),
        learners: Some(builder.create_vector(&report.learners)),
        joint: report.joint,
        first_slot: report.slots.map(|slots| slots.first),
        last_slot: report.slots.map(|slots| slots.last),
    };
    wire::ShardReport::create(builder, &args)
}

/// Builds the fields of an append that describe its entries.
fn entry_vectors(builder: &mut Builder, entries: &[PeerEntry]) -> wire::AppendArgs<'static> {
    let has_checksums = entries.iter().any(|entry| entry.checksum.is_known());
    let checksums = entries.iter().map(|entry| entry.checksum.0);
    wire::AppendArgs {
        entries: (!entries.is_empty())
            .then(|| builder.create_vector_from_iter(entries.iter().map(wire_entry))),
        checksums: has_checksums.then(|| builder.create_vector_from_iter(checksums)),
        ..wire::AppendArgs::default()
    }
}

fn wire_entry(entry: &PeerEntry) -> wire::Entry {
    wire::Entry::new(entry.term, entry.index, piece_len(&entry.data), entry.kind)
}
