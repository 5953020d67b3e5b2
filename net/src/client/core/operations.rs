//! Unfinished requests, in a slab. The id of a request on the wire contains its place in the slab and the
//! number of the attempt, so a late reply to an earlier attempt, or to an ended request, finds nothing.

use super::ConnectionId;
use crate::protocol::{Access, ClusterOp, Op, ReadConsistency, Request};
use crate::types::{Nanos, RequestId, wide};
use std::sync::Arc;
use std::time::Duration;

/// Time that an attempt may take under overload: a leader holds a write for up to 1.5 s, and then commits and applies it.
const ATTEMPT_MAX: Duration = Duration::from_millis(2_500);

/// The id of a submitted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId {
    place: u32,
    generation: u32,
}

/// The destination of an operation.
#[derive(Clone, Debug)]
pub(super) enum Route {
    Slot(u16),
    Shard(u32),
    AnyNode,
    Endpoint(Arc<str>),
}

/// The state of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Being routed.
    Idle,
    /// Waits for this time, to be tried again.
    Parked(Nanos),
    /// Waits for the connection to come up, or for room in its window.
    Queued(ConnectionId),
    /// Sent, not answered.
    InFlight(ConnectionId),
}

#[derive(Debug)]
pub(super) struct Operation {
    pub(super) route: Route,
    /// The submitter's number for the operation.
    pub(super) token: u64,
    pub(super) request: Request,
    pub(super) size_bytes: usize,
    /// Its part of the window of a connection; `None` for a poll that the leader may hold.
    pub(super) window_bytes: Option<usize>,
    /// The end of its request timeout.
    pub(super) deadline: Nanos,
    pub(super) state: State,
    /// Number of failed attempts, without redirects.
    pub(super) retries: u32,
    /// Number of redirects followed without a pause since the last pause.
    pub(super) redirects: u32,
    /// True if an earlier attempt of this write may have been executed.
    pub(super) doubtful: bool,
    /// True if the request timeout has passed, and the deadline was extended.
    pub(super) is_overdue: bool,
    /// True if an attempt of this write was refused because of the load, so the next one may be held too.
    pub(super) has_met_overload: bool,
    /// The shard to whose log the position in the stamp belongs.
    pub(super) since_shard: u32,
    /// Reason why the last attempt failed.
    pub(super) last: Option<String>,
}

impl Operation {
    pub(super) fn new(route: Route, namespace: u8, op: Op) -> Operation {
        Operation {
            route,
            token: 0,
            request: Request { id: RequestId(0), shard: 0, epoch: 0, namespace, op },
            size_bytes: 0,
            window_bytes: Some(0),
            deadline: Nanos(u64::MAX),
            state: State::Idle,
            retries: 0,
            redirects: 0,
            doubtful: false,
            is_overdue: false,
            has_met_overload: false,
            since_shard: 0,
            last: None,
        }
    }

    /// True if the operation, given up now, may have taken effect.
    pub(super) fn may_have_executed(&self) -> bool {
        let sent = matches!(self.state, State::InFlight(_));
        self.doubtful || (sent && self.is_executable())
    }

    /// True if an attempt that begins now under overload may have no answer by the deadline. A write in doubt has nothing to lose.
    pub(super) fn is_too_late(&self, request_timeout: Duration, now: Nanos) -> bool {
        !self.doubtful && self.deadline.since(now) < ATTEMPT_MAX.min(request_timeout / 2)
    }

    /// Notes that a leader has refused an attempt because of its load.
    pub(super) fn note_overload(&mut self) {
        self.has_met_overload =
            matches!(self.request.op, Op::Write { .. } | Op::Execute { consistency: Access::Write(_), .. });
    }

    /// Notes that an attempt was sent and has no known outcome.
    pub(super) fn doubt(&mut self) {
        self.doubtful |= self.is_executable();
    }

    /// True if a server that receives the current request may change something.
    fn is_executable(&self) -> bool {
        let op = &self.request.op;
        op.stamp().map_or_else(|| op.is_write(), |stamp| !stamp.is_question())
    }

    /// Updates the stamp of a write for its next attempt: whether an earlier attempt may have been executed,
    /// and a log position from before the first attempt. `position` is one that the shard's log has reached,
    /// 0 if none is known. It proves something only for a write that no log can hold yet, and only in the
    /// shard it comes from.
    pub(super) fn mark_attempt(&mut self, position: u64) {
        let shard = self.request.shard;
        if let Some(mut stamp) = self.request.op.stamp() {
            stamp.retry = self.doubtful;
            if !self.doubtful {
                stamp.since = Some(position);
            } else if self.since_shard != shard {
                stamp.since = Some(0);
            }
            self.since_shard = shard;
            self.request.op.set_stamp(stamp);
        }
    }

    /// True if sending the request again is safe after an attempt that may have been executed.
    pub(super) fn is_repeatable(&self) -> bool {
        match &self.request.op {
            Op::Write { session, .. } => session.is_some(),
            Op::Admin(op) => !op.is_change(),
            Op::Execute { consistency, program } => {
                matches!(consistency, Access::Read(_)) || program.stamp().is_some()
            }
            // A retry could undo what another administrator has done in between.
            Op::Cluster(
                op @ (ClusterOp::Set(_) | ClusterOp::SetUser { .. } | ClusterOp::RemoveUser { .. }),
            ) => !op.is_change(),
            _ => true,
        }
    }

    /// True if only the leader of the shard can answer.
    pub(super) fn needs_leader(&self) -> bool {
        // A follower that cannot answer by itself names the leader.
        if self.redirects > 0 {
            return true;
        }
        match &self.request.op {
            Op::Get { consistency, .. }
            | Op::Exists { consistency, .. }
            | Op::Scan { consistency, .. }
            | Op::Count { consistency, .. }
            | Op::Execute { consistency: Access::Read(consistency), .. } => {
                *consistency == ReadConsistency::Linearizable
            }
            Op::Write { .. }
            | Op::Admin(_)
            | Op::Cluster(_)
            | Op::Backup(_)
            | Op::Execute { consistency: Access::Write(_), .. } => true,
            Op::ClusterMap | Op::Status => false,
        }
    }
}

/// The slab.
#[derive(Debug, Default)]
pub(super) struct Operations {
    entries: Vec<Option<Operation>>,
    /// For each entry, the number of operations that have left it. They are stored apart, so that asking
    /// whether an operation has ended does not load the operation.
    generations: Vec<u32>,
    free: Vec<u32>,
    queued_bytes: usize,
    attempts: u32,
}

impl Operations {
    pub(super) fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    pub(super) fn ids(&self) -> Vec<OpId> {
        let live = self.entries.iter().zip(0u32..).filter(|(entry, _)| entry.is_some());
        live.map(|(_, place)| self.id_at(place)).collect()
    }

    /// Creates an operation in its place: it is too large to be moved cheaply.
    #[inline]
    pub(super) fn insert(&mut self, create: impl FnOnce() -> Operation) -> OpId {
        let place = self.free.pop().unwrap_or_else(|| {
            // Each entry is larger than a byte, so 2^32 of them exceed the limit on queued bytes.
            let place = u32::try_from(self.entries.len()).expect("fewer than 2^32 unfinished requests");
            self.entries.push(None);
            self.generations.push(0);
            place
        });
        let entry = &mut self.entries[wide(place)];
        assert!(entry.is_none(), "a free place is empty");
        self.queued_bytes += entry.get_or_insert_with(create).size_bytes;
        self.id_at(place)
    }

    fn id_at(&self, place: u32) -> OpId {
        OpId { place, generation: self.generations[wide(place)] }
    }

    pub(super) fn get_mut(&mut self, op: OpId) -> Option<&mut Operation> {
        if self.contains(op) { self.entries[wide(op.place)].as_mut() } else { None }
    }

    pub(super) fn contains(&self, op: OpId) -> bool {
        self.generations.get(wide(op.place)) == Some(&op.generation)
    }

    pub(super) fn remove(&mut self, op: OpId) {
        let Some(size_bytes) = self.get_mut(op).map(|operation| operation.size_bytes) else { return };
        self.entries[wide(op.place)] = None;
        self.generations[wide(op.place)] = op.generation.wrapping_add(1);
        self.free.push(op.place);
        self.queued_bytes -= size_bytes;
    }

    /// Gives the operation the request id of a new attempt.
    pub(super) fn begin_attempt(&mut self, op: OpId) -> RequestId {
        self.attempts = self.attempts.wrapping_add(1);
        let id = RequestId(u64::from(self.attempts) << 32 | u64::from(op.place));
        if let Some(operation) = self.get_mut(op) {
            operation.request.id = id;
        }
        id
    }

    #[cfg(any(feature = "glommio", feature = "tokio"))]
    pub(super) fn prefetch_tables(&self) {
        cpu_cache::load_table(&self.generations);
        cpu_cache::load_end(&self.free, 1);
    }

    /// Starts to load the operation that may have this id.
    #[cfg(any(feature = "glommio", feature = "tokio"))]
    pub(super) fn prefetch(&self, id: RequestId) {
        self.entries.get(wide(place_of(id))).into_iter().for_each(cpu_cache::load);
    }

    /// Returns the operation whose current attempt has this id.
    pub(super) fn by_request(&self, id: RequestId) -> Option<(OpId, &Operation)> {
        let place = place_of(id);
        let entry = self.entries.get(wide(place))?;
        let operation = entry.as_ref().filter(|operation| operation.request.id == id)?;
        Some((self.id_at(place), operation))
    }
}

fn place_of(id: RequestId) -> u32 {
    u32::try_from(id.0 & u64::from(u32::MAX)).expect("just masked")
}
