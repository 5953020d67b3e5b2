//! Encodes plain types as frames.
//!
//! The order of the payload is that of the schema's comments; `decode` mirrors this file function by
//! function.

use super::{
    Answer, ClientHello, ErrorCode, ErrorReport, Expected, Freshness, Mutation, MutationOutcome, Op,
    Oversize, ReadConsistency, Refusal, Reply, Request, ScanItem, SessionStamp, admin, cluster, fixed,
    program,
};
use crate::frame::{FrameKind, FrameSink, FrameTooLong, FrameWriter, SendBuffer, write_shared};
use crate::generated::{client as wire, frame as wire_frame};
use crate::map::{ClusterMap, NodeInfo, ShardInfo, ShardPlan, UserInfo};
use crate::schema::{Tagged, tagged};
use crate::types::RequestId;
use bytes::{Bytes, BytesMut};
use checksum::Checksum;
use flatbuffers::{FlatBufferBuilder, WIPOffset};

/// A builder that is kept between messages, so that encoding allocates nothing in steady state.
pub(crate) type Builder = FlatBufferBuilder<'static>;

/// Encodes messages of the client protocol as frames.
pub struct Encoder {
    pub(super) builder: Builder,
    frame_bytes_max: u32,
}

impl Encoder {
    /// Creates an encoder that refuses to make frames whose body is over `frame_bytes_max`.
    #[must_use]
    pub fn new(frame_bytes_max: u32) -> Encoder {
        Encoder { builder: FlatBufferBuilder::new(), frame_bytes_max }
    }

    /// Changes the limit on a frame's body.
    pub fn set_frame_bytes_max(&mut self, frame_bytes_max: u32) {
        self.frame_bytes_max = frame_bytes_max;
    }

    /// Appends a hello.
    ///
    /// # Errors
    /// [`FrameTooLong`]; nothing was appended.
    pub fn client_hello(&mut self, hello: &ClientHello, out: &mut BytesMut) -> Result<(), FrameTooLong> {
        self.hello_of(hello, false, out)
    }

    /// Like [`Self::client_hello`], for a client or a node.
    pub(crate) fn hello_of(
        &mut self,
        hello: &ClientHello,
        is_node: bool,
        out: &mut BytesMut,
    ) -> Result<(), FrameTooLong> {
        self.builder.reset();
        let args = wire::ClientHelloArgs {
            is_node,
            version: hello.versions.oldest,
            wants_core: hello.wants_core,
            newest: hello.versions.newest_on_wire(),
            user: hello.login.as_ref().map(|login| self.builder.create_string(&login.user)),
            password: hello.login.as_ref().map(|login| self.builder.create_string(&login.password)),
        };
        let root = wire::ClientHello::create(&mut self.builder, &args);
        self.seal(root, FrameKind::ClientHello, RequestId(0), 0, out, |_| ())
    }

    /// Appends a request.
    ///
    /// # Errors
    /// [`FrameTooLong`]; nothing was appended.
    pub fn request(&mut self, request: &Request, out: &mut BytesMut) -> Result<(), FrameTooLong> {
        let written = fixed::encode_request(request, |meta, key, value| {
            let payload = [(key, Checksum::UNKNOWN), (value, Checksum::UNKNOWN)].into_iter();
            write_shared(out, FrameKind::Request, request.id, meta, payload, self.frame_bytes_max)
        });
        written.unwrap_or_else(|| self.build_request(request, out))
    }

    /// Like [`Encoder::request`], but `out` may refer to the value of a single put instead of copying it. Call
    /// [`SendBuffer::seal`] before sending.
    ///
    /// # Errors
    /// [`FrameTooLong`]; nothing was appended.
    #[inline]
    pub fn request_shared(&mut self, request: &Request, out: &mut SendBuffer) -> Result<(), FrameTooLong> {
        let written = fixed::encode_request(request, |meta, key, value| {
            out.push_request(request.id, meta, key, value, self.frame_bytes_max)
        });
        written.unwrap_or_else(|| self.build_request(request, out.tail()))
    }

    /// Appends a request of any kind.
    pub(super) fn build_request(
        &mut self,
        request: &Request,
        out: &mut BytesMut,
    ) -> Result<(), FrameTooLong> {
        self.builder.reset();
        let ((op_type, op), payload_bytes) = op(&mut self.builder, &request.op);
        let args = wire::RequestArgs {
            shard: request.shard,
            epoch: request.epoch,
            namespace: request.namespace,
            op_type,
            op: Some(op),
        };
        let root = wire::Request::create(&mut self.builder, &args);
        self.seal(root, FrameKind::Request, request.id, payload_bytes, out, |frame| match &request.op {
            Op::Get { key, .. } | Op::Exists { key, .. } => frame.put(key),
            Op::Scan { start, end, .. } => {
                frame.put(start);
                frame.put(end.as_deref().unwrap_or_default());
            }
            Op::Write { mutations, .. } => {
                for (key, value, expected) in mutations.iter().map(mutation_pieces) {
                    frame.put(key);
                    frame.put(value);
                    frame.put(expected);
                }
            }
            Op::Execute { program, .. } => program.pieces().for_each(|piece| frame.put(piece)),
            Op::Cluster(op) => frame.put(&cluster::encode_op(op)),
            Op::Backup(op) => frame.put(&op.wire()),
            Op::ClusterMap | Op::Status | Op::Admin(_) | Op::Count { .. } => {}
        })
    }

    /// Appends a reply.
    ///
    /// # Errors
    /// [`FrameTooLong`]; nothing was appended: refuse with [`Refusal::TooLarge`] instead.
    pub fn reply(&mut self, reply: &Reply, out: &mut BytesMut) -> Result<(), FrameTooLong> {
        let written = fixed::encode_reply(reply, |meta, value| {
            let limit = self.frame_bytes_max;
            let mut frame = FrameWriter::begin(out, FrameKind::Reply, reply.id, meta, value.len(), limit)?;
            frame.put(value);
            frame.finish();
            Ok(())
        });
        written.unwrap_or_else(|| self.build_reply(reply, out))
    }

    /// Appends a reply of any kind.
    pub(super) fn build_reply(&mut self, reply: &Reply, out: &mut BytesMut) -> Result<(), FrameTooLong> {
        self.builder.reset();
        let ((answer_type, answer), payload_bytes) = match &reply.result {
            Ok(answer) => answer_body(&mut self.builder, answer),
            Err(refusal) => (refused(&mut self.builder, refusal), 0),
        };
        let root =
            wire::Reply::create(&mut self.builder, &wire::ReplyArgs { answer_type, answer: Some(answer) });
        self.seal(root, FrameKind::Reply, reply.id, payload_bytes, out, |frame| match &reply.result {
            Ok(Answer::Value { value: Some(value), .. }) => frame.put(&value.data),
            Ok(Answer::Scan { items, next, .. }) => {
                for item in items {
                    frame.put(&item.key);
                    frame.put(&item.value.data);
                }
                frame.put(next.as_deref().unwrap_or_default());
            }
            Ok(Answer::Status(json)) => frame.put(json),
            Ok(Answer::Cluster(account)) => frame.put(&to_json(account)),
            Ok(Answer::Executed { replies: Some(replies), .. }) => frame.put(replies),
            _ => {}
        })
    }

    /// Appends an error report: the last frame before closing, in the client and in the peer protocol.
    ///
    /// # Errors
    /// [`FrameTooLong`]; nothing was appended.
    pub fn error(&mut self, report: &ErrorReport, out: &mut BytesMut) -> Result<(), FrameTooLong> {
        self.builder.reset();
        let message = self.builder.create_string(&report.message);
        let args = wire_frame::ErrorReportArgs { code: error_code(report.code), message: Some(message) };
        let root = wire_frame::ErrorReport::create(&mut self.builder, &args);
        self.seal(root, FrameKind::Error, RequestId(0), 0, out, |_| ())
    }

    pub(super) fn seal<T>(
        &mut self,
        root: WIPOffset<T>,
        kind: FrameKind,
        id: RequestId,
        payload_bytes: usize,
        out: &mut BytesMut,
        payload: impl FnOnce(&mut FrameWriter<'_>),
    ) -> Result<(), FrameTooLong> {
        self.builder.finish(root, None);
        let meta = self.builder.finished_data();
        let mut frame = FrameWriter::begin(out, kind, id, meta, payload_bytes, self.frame_bytes_max)?;
        payload(&mut frame);
        frame.finish();
        Ok(())
    }
}

/// Returns the length of a piece of payload. It saturates, because a piece that long makes the frame too long
/// anyway.
pub(crate) fn piece_len(piece: &[u8]) -> u32 {
    u32::try_from(piece.len()).unwrap_or(u32::MAX)
}

fn op(builder: &mut Builder, op: &Op) -> (Tagged<wire::Op>, usize) {
    match op {
        Op::Get { key, consistency } => {
            let args = wire::GetArgs { consistency: consistency.to_wire() };
            (tagged!(builder, Op::Get, args), key.len())
        }
        Op::Exists { key, consistency } => {
            let args = wire::ExistsArgs { consistency: consistency.to_wire() };
            (tagged!(builder, Op::Exists, args), key.len())
        }
        Op::Scan { start, end, limit, consistency, keys_only } => {
            let args = wire::ScanArgs {
                start_len: piece_len(start),
                end_len: end.as_deref().map(piece_len),
                limit: *limit,
                consistency: consistency.to_wire(),
                keys_only: *keys_only,
            };
            let bytes = start.len() + end.as_ref().map_or(0, bytes::Bytes::len);
            (tagged!(builder, Op::Scan, args), bytes)
        }
        Op::Backup(backup) => {
            let (start, consistency) = (backup.wire().into(), ReadConsistency::Linearizable);
            self::op(builder, &Op::Scan { start, end: None, limit: 0, consistency, keys_only: false })
        }
        Op::Write { session, consistency, mutations } => {
            let bytes = mutations
                .iter()
                .map(mutation_pieces)
                .map(|(key, value, expected)| key.len() + value.len() + expected.len())
                .sum();
            let vector = builder.create_vector_from_iter(mutations.iter().map(mutation));
            let since = session.and_then(|stamp| stamp.since);
            let session = session.map(session_stamp);
            let args = wire::WriteArgs {
                consistency: consistency.to_wire(),
                session: session.as_ref(),
                since,
                mutations: Some(vector),
            };
            (tagged!(builder, Op::Write, args), bytes)
        }
        Op::ClusterMap => (tagged!(builder, Op::MapQuery, wire::MapQueryArgs {}), 0),
        Op::Status => (tagged!(builder, Op::StatusQuery, wire::StatusQueryArgs {}), 0),
        Op::Cluster(op) => {
            let args = wire::ClusterCommandArgs { is_change: op.is_change() };
            (tagged!(builder, Op::ClusterCommand, args), cluster::encode_op(op).len())
        }
        Op::Admin(op) => (admin::encode_op(builder, *op), 0),
        Op::Execute { program, consistency } => {
            (program::encode_execute(builder, program, *consistency), program.payload_bytes())
        }
        Op::Count { slots, consistency } => {
            let args = wire::CountArgs {
                first_slot: slots.first,
                last_slot: slots.last,
                consistency: consistency.to_wire(),
            };
            (tagged!(builder, Op::Count, args), 0)
        }
    }
}

/// Returns key, value and expected value, in payload order.
fn mutation_pieces(mutation: &Mutation) -> (&[u8], &[u8], &[u8]) {
    match mutation {
        Mutation::Put { key, value, .. } => (key, value, &[]),
        Mutation::Delete { key } => (key, &[], &[]),
        Mutation::CompareAndSwap { key, expected, new } => {
            let expected: &[u8] = if let Expected::Value(value) = expected { value } else { &[] };
            (key, new.as_deref().unwrap_or_default(), expected)
        }
    }
}

fn mutation(mutation: &Mutation) -> wire::Mutation {
    let (key, value, expected_value) = mutation_pieces(mutation);
    let (kind, ttl_ms, has_value) = match mutation {
        Mutation::Put { ttl_ms, .. } => (wire::MutationKind::Put, *ttl_ms, true),
        Mutation::Delete { .. } => (wire::MutationKind::Delete, None, false),
        Mutation::CompareAndSwap { new, .. } => (wire::MutationKind::CompareAndSwap, None, new.is_some()),
    };
    let (expected, expected_version) = match mutation {
        Mutation::CompareAndSwap { expected: Expected::Version(version), .. } => {
            (wire::Expectation::Version, *version)
        }
        Mutation::CompareAndSwap { expected: Expected::Value(_), .. } => (wire::Expectation::Value, 0),
        _ => (wire::Expectation::Absent, 0),
    };
    wire::Mutation::new(
        ttl_ms.unwrap_or(0),
        expected_version,
        piece_len(key),
        piece_len(value),
        piece_len(expected_value),
        kind,
        expected,
        has_value,
        ttl_ms.is_some(),
    )
}

pub(super) fn cluster_map(builder: &mut Builder, map: &ClusterMap) -> WIPOffset<wire::ClusterMap<'static>> {
    let nodes: Vec<_> = map.nodes.iter().map(|node| node_info(builder, node)).collect();
    let shards: Vec<_> = map.shards.iter().map(|shard| shard_info(builder, shard)).collect();
    let users: Vec<_> = map.entries().iter().map(|(name, user)| user_info(builder, name, user)).collect();
    let args = wire::ClusterMapArgs {
        epoch: map.epoch,
        nodes: Some(builder.create_vector(&nodes)),
        shards: Some(builder.create_vector(&shards)),
        level: map.level.0,
        users: (!users.is_empty()).then(|| builder.create_vector(&users)),
    };
    wire::ClusterMap::create(builder, &args)
}

fn user_info(builder: &mut Builder, name: &str, user: &UserInfo) -> WIPOffset<wire::User<'static>> {
    let (name, rules) = (Some(builder.create_string(name)), Some(builder.create_string(&user.rules)));
    wire::User::create(builder, &wire::UserArgs { name, created: user.created, rules })
}

fn node_info(builder: &mut Builder, node: &NodeInfo) -> WIPOffset<wire::NodeInfo<'static>> {
    let text =
        |builder: &mut Builder, addr: &Option<String>| addr.as_deref().map(|it| builder.create_string(it));
    let args = wire::NodeInfoArgs {
        id: node.id,
        binary_addr: Some(builder.create_string(&node.binary_addr)),
        peer_addr: Some(builder.create_string(&node.peer_addr)),
        cores: node.cores,
        resp_addr: text(builder, &node.resp_addr),
        resp_cluster_addr: text(builder, &node.resp_cluster_addr),
        http_addr: text(builder, &node.http_addr),
        zone: text(builder, &node.zone),
        weight: node.weight,
        leaving: node.leaving,
        store: node.store,
    };
    wire::NodeInfo::create(builder, &args)
}

fn shard_info(builder: &mut Builder, shard: &ShardInfo) -> WIPOffset<wire::ShardInfo<'static>> {
    let replicas = shard.replicas.iter().map(|replica| wire::Replica::new(replica.node, replica.core));
    let replicas = builder.create_vector_from_iter(replicas);
    let args = wire::ShardInfoArgs {
        id: shard.id,
        first_slot: shard.slots.map(|range| range.first),
        last_slot: shard.slots.map(|range| range.last),
        replicas: Some(replicas),
        leader: shard.leader,
        plan: (shard.plan != ShardPlan::default()).then(|| shard_plan(builder, &shard.plan)),
    };
    wire::ShardInfo::create(builder, &args)
}

fn shard_plan(builder: &mut Builder, plan: &ShardPlan) -> WIPOffset<wire::ShardPlan<'static>> {
    let split = plan.split.map(|split| wire::Split::new(split.into, split.at));
    let args = wire::ShardPlanArgs {
        epoch: plan.epoch,
        placed: Some(builder.create_vector(&plan.placed)),
        pinned: plan.pinned,
        copies: plan.copies,
        founders: Some(builder.create_vector(&plan.founders)),
        split: split.as_ref(),
    };
    wire::ShardPlan::create(builder, &args)
}

/// Encodes a map without a frame, as nodes store it and send it to each other.
#[must_use]
pub fn encode_map(map: &ClusterMap) -> Bytes {
    let mut builder = Builder::new();
    let root = cluster_map(&mut builder, map);
    builder.finish_minimal(root);
    Bytes::copy_from_slice(builder.finished_data())
}

fn answer_body(builder: &mut Builder, answer: &Answer) -> (Tagged<wire::Answer>, usize) {
    match answer {
        Answer::Value { value, freshness } => {
            let freshness = freshness.as_ref().map(wire_freshness);
            let args = wire::ValueAnswerArgs {
                found: value.is_some(),
                version: value.as_ref().map_or(0, |value| value.version),
                freshness: freshness.as_ref(),
            };
            let bytes = value.as_ref().map_or(0, |value| value.data.len());
            (tagged!(builder, Answer::ValueAnswer, args), bytes)
        }
        Answer::Exists { exists, freshness } => {
            let freshness = freshness.as_ref().map(wire_freshness);
            let args = wire::ExistsAnswerArgs { exists: *exists, freshness: freshness.as_ref() };
            (tagged!(builder, Answer::ExistsAnswer, args), 0)
        }
        Answer::Scan { items, next, freshness } => {
            let bytes: usize = items.iter().map(|item| item.key.len() + item.value.data.len()).sum();
            let bytes = bytes + next.as_ref().map_or(0, bytes::Bytes::len);
            let vector = builder.create_vector_from_iter(items.iter().map(scan_item));
            let freshness = freshness.as_ref().map(wire_freshness);
            let args = wire::ScanAnswerArgs {
                items: Some(vector),
                next_len: next.as_deref().map(piece_len),
                freshness: freshness.as_ref(),
            };
            (tagged!(builder, Answer::ScanAnswer, args), bytes)
        }
        Answer::Written { index, outcomes } => {
            let vector = builder.create_vector_from_iter(outcomes.iter().map(outcome));
            let args = wire::WrittenAnswerArgs { index: *index, outcomes: Some(vector) };
            (tagged!(builder, Answer::WrittenAnswer, args), 0)
        }
        Answer::ClusterMap(map) => {
            let args = wire::MapAnswerArgs { map: Some(cluster_map(builder, map)) };
            (tagged!(builder, Answer::MapAnswer, args), 0)
        }
        Answer::Cluster(account) => {
            (tagged!(builder, Answer::ClusterAnswer, wire::ClusterAnswerArgs {}), to_json(account).len())
        }
        Answer::Status(json) => {
            (tagged!(builder, Answer::StatusAnswer, wire::StatusAnswerArgs {}), json.len())
        }
        Answer::AdminAccepted(accepted) => {
            let args = wire::AdminAcceptedArgs { index: accepted.index, node: accepted.node };
            (tagged!(builder, Answer::AdminAccepted, args), 0)
        }
        Answer::Shard(described) => (admin::encode_description(builder, described), 0),
        Answer::Executed { index, replies, freshness } => {
            let bytes = replies.as_ref().map_or(0, bytes::Bytes::len);
            let freshness = freshness.as_ref().map(wire_freshness);
            let args = wire::ExecutedAnswerArgs {
                index: *index,
                executed: replies.is_some(),
                freshness: freshness.as_ref(),
            };
            (tagged!(builder, Answer::ExecutedAnswer, args), bytes)
        }
        Answer::Counted { count } => {
            (tagged!(builder, Answer::CountedAnswer, wire::CountedAnswerArgs { count: *count }), 0)
        }
    }
}

fn wire_freshness(freshness: &Freshness) -> wire::Freshness {
    wire::Freshness::new(freshness.applied_index, freshness.lag_ms)
}

fn scan_item(item: &ScanItem) -> wire::ScanItem {
    wire::ScanItem::new(item.value.version, piece_len(&item.key), piece_len(&item.value.data))
}

fn outcome(outcome: &MutationOutcome) -> wire::Outcome {
    match *outcome {
        MutationOutcome::Put { version } => wire::Outcome::new(version, wire::OutcomeKind::Put, true),
        MutationOutcome::Deleted { existed } => wire::Outcome::new(0, wire::OutcomeKind::Deleted, existed),
        MutationOutcome::Swapped { version } => wire::Outcome::new(version, wire::OutcomeKind::Swapped, true),
        MutationOutcome::NotSwapped { current } => {
            wire::Outcome::new(current.unwrap_or(0), wire::OutcomeKind::NotSwapped, current.is_some())
        }
        MutationOutcome::NotApplied => wire::Outcome::new(0, wire::OutcomeKind::NotApplied, false),
        MutationOutcome::Accepted => wire::Outcome::new(0, wire::OutcomeKind::Accepted, false),
    }
}

fn session_stamp(stamp: SessionStamp) -> wire::Session {
    wire::Session::new(stamp.client, stamp.sequence, stamp.acked_below, stamp.retry)
}

fn refused(builder: &mut Builder, refusal: &Refusal) -> Tagged<wire::Answer> {
    let mut args = wire::RefusedArgs::default();
    let mut say = |text: &String| Some(builder.create_string(text));
    args.kind = match refusal {
        Refusal::Busy { retry_after_ms } => {
            args.retry_after_ms = *retry_after_ms;
            wire::RefusalKind::Busy
        }
        Refusal::NotLeader { leader, epoch } => {
            (args.leader, args.epoch) = (*leader, *epoch);
            wire::RefusalKind::NotLeader
        }
        Refusal::WrongShard { epoch } => {
            args.epoch = *epoch;
            wire::RefusalKind::WrongShard
        }
        Refusal::Unavailable { why } => {
            args.text = say(why);
            wire::RefusalKind::Unavailable
        }
        // Older clients treat this as a shard that cannot serve now.
        Refusal::DiskFull { why } => {
            (args.text, args.disk_full) = (say(why), true);
            wire::RefusalKind::Unavailable
        }
        Refusal::Invalid { why } => {
            args.text = say(why);
            wire::RefusalKind::Invalid
        }
        Refusal::Denied { why } => {
            (args.text, args.denied) = (say(why), true);
            wire::RefusalKind::Invalid
        }
        Refusal::Conflict { why } => {
            args.text = say(why);
            wire::RefusalKind::Conflict
        }
        Refusal::TooLarge { what, limit } => {
            args.limit = *limit;
            match what {
                Oversize::Key => wire::RefusalKind::KeyTooLarge,
                Oversize::Value => wire::RefusalKind::ValueTooLarge,
                Oversize::Batch => wire::RefusalKind::BatchTooLarge,
                Oversize::Request => wire::RefusalKind::RequestTooLarge,
            }
        }
        Refusal::SessionExpired => wire::RefusalKind::SessionExpired,
        Refusal::PositionRequired { position } => {
            args.position = *position;
            wire::RefusalKind::PositionRequired
        }
        Refusal::Timeout => wire::RefusalKind::Timeout,
        Refusal::Internal { why } => {
            args.text = say(why);
            wire::RefusalKind::Internal
        }
    };
    tagged!(builder, Answer::Refused, args)
}

fn error_code(code: ErrorCode) -> wire_frame::ErrorCode {
    match code {
        ErrorCode::BadFrame => wire_frame::ErrorCode::BadFrame,
        ErrorCode::BadMessage => wire_frame::ErrorCode::BadMessage,
        ErrorCode::UnsupportedVersion => wire_frame::ErrorCode::UnsupportedVersion,
        ErrorCode::WrongCluster => wire_frame::ErrorCode::WrongCluster,
        ErrorCode::TooManyConnections => wire_frame::ErrorCode::TooManyConnections,
        ErrorCode::ShuttingDown => wire_frame::ErrorCode::ShuttingDown,
        ErrorCode::Unauthenticated => wire_frame::ErrorCode::Unauthenticated,
        ErrorCode::Unknown(code) => wire_frame::ErrorCode(code),
    }
}

fn to_json(data: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(data).expect("plain data can be written")
}
