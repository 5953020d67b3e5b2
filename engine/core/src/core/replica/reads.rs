//! Reads: linearizable by ReadIndex, or stale and answered at once. A leader needs no other node for the index if it is
//! the only voter, or has a lease.
//!
//! A read waits up to three times: for its read index (a quorum confirms the leader), for that index to be
//! applied, and for the disk if the value is not in memory.
//!
//! The shard may be split in the meantime. Invariant: no read is answered from a state in which its keys were
//! removed:
//! - Its slots are checked again when it is served. By then the replica knows of every split up to the read
//!   index. If the shard is split after that, the state may still be read: it was the newest when the read
//!   was served, and its keys stay until they are trimmed.
//! - No read is served while a snapshot is being installed, because the snapshot may be trimmed.
//! - Trim or snapshot may overtake a read on its way to a reader thread: see [`ReadTask::run`].

mod answers;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use net::protocol::{self, Answer, Program, ReadConsistency, Refusal};
use net::types::{RequestId, Value};
use raft::mutation::Mutation as Fault;
use raft::{Index, Nanos, ReadError, ReadState};

use super::busy::Busy;
use super::located::Values;
use super::locks::reads_all;
use super::program::{self, ProgramTask, ShortRead};
use super::read_task::{End, Finding, Query, ReadDone, ReadRequest, ReadTask, is_string};
use super::writes::not_leader;
use super::{Clock, ConnectionId, Origin, Output, Outputs, Raft, Replica};
use crate::convert::{LOCKED, SPLITTING, failed};
use crate::machine::command::StoredKeyBuf;
use crate::machine::names::WATCH;
use crate::machine::transaction::{has_patterns, keys_of};
use crate::machine::{ReadValue, Replies};
use crate::store::values::Located;
use crate::store::{Lookup, ReadTier};
use answers::Answers;

/// Limit on the reply to a [`ShortRead`]. A program counts the memory of a longer one.
const SHORT_REPLY_BYTES_MAX: usize = 64 << 10;
/// A command that misses in memory runs again as a program. So while more than one command in eight misses,
/// the replica tries few short reads.
const MISS_POINTS: u8 = 8;
const MISS_POINTS_MAX: u8 = 32;
/// Limit on the wait for a lock. The client then learns the cause, and asks again.
const LOCK_WAIT_MAX: Nanos = Nanos::from_millis(1_000);

const _: () = assert!(MISS_POINTS_MAX <= u8::MAX - MISS_POINTS, "the points of a miss fit");

/// The result of [`Core::start_read`](crate::core::Core::start_read).
#[derive(Debug)]
pub enum ReadStart {
    /// The value was in memory.
    Answered(Answer),
    /// The read needs the disk. Its task is among the effects of the next turn.
    Pending,
    /// The request must be passed in as an event.
    NeedsTurn,
}

/// The read index, or the context under which Raft will report it.
enum Confirmation {
    Known(Index),
    Awaited(u64),
}

/// The waiting reads.
#[derive(Default)]
pub(crate) struct Reads {
    /// Reads that wait for their read index, by the context passed to Raft; ordered, so that a simulation can
    /// be repeated.
    unconfirmed: BTreeMap<u64, Vec<ReadRequest>>,
    /// The context that collects the reads of this turn, if there is one.
    open_context: Option<u64>,
    next_context: u64,
    answers: Answers,
    /// Reads that wait until their read index is applied, in index order.
    confirmed: VecDeque<(Index, ReadRequest)>,
    /// Reads that wait for locks, each with the index of the last lock at its arrival, and the end of its wait.
    locked: Vec<(Index, Nanos, ReadRequest)>,
    /// [`Locks::releases`](super::Locks::releases) when they were last looked at.
    releases: u64,
    /// Total size of all waiting reads.
    bytes: u64,
    /// Rises when [`Replica::read_command`] gets no reply from a command, and falls by one with each call.
    miss_points: u8,
}

impl Replica {
    /// Starts a read. It is answered at once if it needs no other node.
    pub fn read(
        &mut self,
        read: ReadRequest,
        consistency: ReadConsistency,
        clock: Clock,
        outputs: &mut Outputs,
    ) -> Result<(), Refusal> {
        let Clock { now, epoch, .. } = clock;
        self.apply.read_at = Some(now);
        match consistency {
            ReadConsistency::Stale => {
                self.serve_or_queue(Index::ZERO, read, clock, outputs);
                return Ok(());
            }
            ReadConsistency::Linearizable if !self.raft.is_leader() => return Err(self.not_leader(epoch)),
            ReadConsistency::Linearizable | ReadConsistency::Follower => {}
        }
        match self.reads.ask_quorum(&mut self.raft, now, epoch)? {
            Confirmation::Known(index) => self.serve_or_queue(index, read, clock, outputs),
            Confirmation::Awaited(context) => {
                self.reads.bytes += read.query.bytes();
                self.reads.unconfirmed.entry(context).or_default().push(read);
            }
        }
        Ok(())
    }

    /// Reads a key of this shard linearizably, if that needs no other node and no entry. If the value is not in memory,
    /// puts out a task for the request.
    pub fn read_now(
        &mut self,
        (namespace, slot, key): (u8, u16, &[u8]),
        clock: Clock,
        (origin, request, deadline): (Origin, RequestId, Nanos),
        outputs: &mut Outputs,
    ) -> ReadStart {
        if !self.begin_read(clock.now) || (self.locks.has_key(key) && !Fault::ReadIgnoresLock.is_active()) {
            return ReadStart::NeedsTurn;
        }
        let (now_ms, seen_ms) = (self.clock.read(clock), self.clock.applied_ms);
        let values = match self.engine.seek(StoredKeyBuf::new(namespace, slot, key).as_bytes()) {
            Ok(Located::InFile(read)) => Values::One(read),
            Ok(Located::Known(Lookup::NotInMemory)) => Values::Unknown,
            Ok(Located::Known(lookup)) => {
                let value = match ReadValue::of(lookup, seen_ms) {
                    // The log must record an expiry before a read reports it.
                    Ok(ReadValue::Found(value))
                        if !(1..=now_ms).contains(&value.expiry_ms) && is_string(value.flags) =>
                    {
                        Some(Value { data: value.data, version: value.version })
                    }
                    Ok(ReadValue::Missing) => None,
                    _ => return ReadStart::NeedsTurn,
                };
                return ReadStart::Answered(Answer::Value { value, freshness: None });
            }
            Err(_) => return ReadStart::NeedsTurn,
        };
        let (query, slots) = (Query::Get { namespace, slot, key: Bytes::copy_from_slice(key) }, self.slots);
        let read = ReadRequest { origin, request, query, slots, stale: false, deadline, as_of_ms: None };
        outputs.push(Output::Read(Box::new(ReadTask { values, ..self.task(read, clock) })));
        ReadStart::Pending
    }

    /// Like [`Self::read_now`], for a command whose keys are in this shard. Returns its reply, unless that is an error or long, with
    /// its size. `seed` is for commands that choose at random.
    pub(crate) fn read_command(
        &mut self,
        read: &ShortRead<'_>,
        clock: Clock,
        value_bytes_max: usize,
        seed: u64,
    ) -> Option<(net::resp::Value, usize)> {
        let is_tried = self.reads.miss_points <= MISS_POINTS_MAX;
        self.reads.miss_points = self.reads.miss_points.saturating_sub(1);
        if !is_tried || !self.begin_read(clock.now) {
            return None;
        }
        if !self.locks.is_empty()
            && (has_patterns(read.args) || keys_of(read.args).any(|key| self.locks.has_key(key)))
        {
            return None;
        }
        let (now_ms, applied_index) = (self.clock.read(clock), self.raft.applied().0);
        let now_ms = if Fault::ShortReadIgnoresExpiry.is_active() { self.clock.applied_ms } else { now_ms };
        let task = ProgramTask {
            engine: self.engine.as_ref(),
            tier: ReadTier::Memory,
            is_brief: true,
            located: None,
            applied_index,
            now_ms,
            seen_ms: self.clock.applied_ms,
            ahead_ms: self.clock.ahead_ms,
            value_bytes_max,
            seed: applied_index ^ (seed << 16),
        };
        let reply = program::run_command(&task, read).map(|reply| (Replies::bytes_of(&reply), reply));
        let reply = reply.filter(|(bytes, _)| *bytes <= SHORT_REPLY_BYTES_MAX);
        self.reads.miss_points += if reply.is_none() { MISS_POINTS } else { 0 };
        reply.map(|(bytes, reply)| (reply, bytes))
    }

    /// True if the present state is linearizable. The replica then counts as read.
    #[inline]
    fn begin_read(&mut self, now: Nanos) -> bool {
        let Some(index) = self.raft.lease_index(now) else { return false };
        let is_applied = index <= self.raft.applied() || Fault::ReadBeforeApply.is_active();
        if !is_applied || self.snapshots.is_installing() {
            return false;
        }
        (self.active_at, self.apply.read_at) = (now, Some(now));
        true
    }

    /// Serves the reads whose index is applied by now. Returns true if some must wait for the next turn.
    pub(crate) fn serve_reads(&mut self, clock: Clock, outputs: &mut Outputs) -> bool {
        if self.snapshots.is_installing() {
            return false;
        }
        let applied = self.raft.applied();
        while self.reads.confirmed.front().is_some_and(|(index, _)| *index <= applied) {
            if outputs.are_full() {
                return true;
            }
            let (_, read) = self.reads.confirmed.pop_front().expect("just seen");
            self.reads.bytes -= read.query.bytes();
            self.serve(read, None, clock, outputs);
        }
        false
    }

    fn serve_or_queue(&mut self, index: Index, read: ReadRequest, clock: Clock, outputs: &mut Outputs) {
        let applied = self.raft.applied();
        // Reads that wait for the next turn come first.
        let others_wait = self.reads.confirmed.front().is_some_and(|(first, _)| *first <= applied);
        if index > applied || others_wait || self.snapshots.is_installing() || outputs.are_full() {
            self.reads.bytes += read.query.bytes();
            self.reads.confirm(index, read);
        } else {
            self.serve(read, None, clock, outputs);
        }
    }

    /// Serves the reads whose locks have ended.
    #[inline]
    pub(crate) fn serve_unlocked(&mut self, clock: Clock, outputs: &mut Outputs) {
        if !self.reads.locked.is_empty()
            && self.reads.releases != self.locks.releases
            && !self.snapshots.is_installing()
        {
            self.serve_released(clock, outputs);
        }
    }

    #[cold]
    fn serve_released(&mut self, clock: Clock, outputs: &mut Outputs) {
        self.reads.releases = self.locks.releases;
        let is_free =
            |it: &mut (Index, Nanos, ReadRequest)| self.locks.obstacle(&it.2.query, Some(it.0)).is_none();
        for (last, _, read) in Vec::from_iter(self.reads.locked.extract_if(.., is_free)) {
            self.reads.bytes -= read.query.bytes();
            match reads_all(&read.query) {
                true => self.serve(read, Some(last), clock, outputs),
                false => self.serve_or_queue(Index::ZERO, read, clock, outputs),
            }
        }
    }

    /// Serves a read whose index is applied, unless it must wait for a lock: the transaction may have committed already.
    /// `until` is the last lock at the beginning of an earlier wait.
    pub(super) fn serve(
        &mut self,
        read: ReadRequest,
        until: Option<Index>,
        clock: Clock,
        outputs: &mut Outputs,
    ) {
        if !self.locks.is_empty()
            && !read.stale
            && let Some(last) = self.locks.obstacle(&read.query, until)
        {
            self.locks.note_wait(self.locks.locked_key(&read.query));
            self.reads.bytes += read.query.bytes();
            let end = read.deadline.min(clock.now.saturating_add(LOCK_WAIT_MAX));
            return self.reads.locked.push((last, end, read));
        }
        if self.slots != read.slots && self.slots.is_some_and(|slots| !read.query.lies_in(slots)) {
            return outputs.push(refuse(&read, Refusal::Unavailable { why: SPLITTING.to_owned() }));
        }
        let mut task = self.task(read, clock);
        if matches!(task.query, Query::Scan { .. } | Query::Changes(_)) {
            task.beyond = self.health().beyond_repair();
        }
        match task.start() {
            Some(ReadDone(End::Answered { origin, reply })) => {
                outputs.push_read(origin, reply);
            }
            Some(ReadDone(End::Due { read, .. })) => self.await_expiry(*read, clock, outputs),
            Some(ReadDone(End::Viewed { .. } | End::Found { .. })) => {
                unreachable!("results of reader threads")
            }
            None => {
                task.unlocked = self.locks.unlocked(&task.query).filter(|_| task.freshness.is_none());
                outputs.push(Output::Read(Box::new(task)));
            }
        }
    }

    /// Returns the refusal that a read gets for this error.
    pub(crate) fn refusal_of(&self, error: &crate::machine::ReadError) -> Refusal {
        failed(error, self.repair.healing.can_fetch)
    }

    /// Returns a task that no client waits for.
    pub(super) fn own_task(&self, query: Query, clock: Clock) -> ReadTask {
        let (origin, request) = (Origin { core: 0, connection: ConnectionId(0) }, RequestId(0));
        let (slots, deadline) = (self.slots, Nanos::ZERO);
        self.task(
            ReadRequest { origin, request, query, slots, stale: false, deadline, as_of_ms: None },
            clock,
        )
    }

    /// Handles the result of such a task.
    pub(crate) fn on_finding(&mut self, finding: Finding, outputs: &mut Outputs) {
        match finding {
            Finding::Versions(id, has_changed) => {
                self.waiters.on_checked(&self.raft, id, has_changed, outputs)
            }
            Finding::Garbage(found) => self.garbage.on_walked(found),
            Finding::Repair(_) | Finding::Fetched(..) => unreachable!("the core handles it"),
        }
    }

    /// Returns the task that reads the present state.
    fn task(&self, read: ReadRequest, clock: Clock) -> ReadTask {
        let lag_ms = read.stale.then(|| self.freshness.at(clock.now));
        let applied_index = self.raft.applied().0;
        // The leader will check these versions later. A key must not be absent here before the log says that it has expired.
        let has_versions = |program: &Program| program.commands.last().is_some_and(|it| it.args[0] == WATCH);
        let now_ms = match &read.query {
            Query::Program { program, .. } if read.stale && has_versions(program) => self.clock.applied_ms,
            _ => read.as_of_ms.unwrap_or_else(|| self.clock.read(clock)),
        };
        let is_unlogged = read.stale;
        ReadTask {
            replica: self.id,
            engine: self.engine.clone(),
            origin: read.origin,
            request: read.request,
            now_ms,
            seen_ms: if is_unlogged { now_ms } else { self.clock.applied_ms },
            ahead_ms: self.clock.ahead_ms,
            deadline: read.deadline,
            applied_index,
            freshness: lag_ms.map(|lag_ms| protocol::Freshness { applied_index, lag_ms }),
            slots: self.slots,
            query: read.query,
            values: Values::Unknown,
            expects_repair: self.repair.healing.can_fetch,
            beyond: Default::default(),
            unlocked: None,
        }
    }
}

impl Reads {
    /// True if no read is waiting.
    pub fn is_empty(&self) -> bool {
        self.unconfirmed.is_empty()
            && self.answers.is_empty()
            && self.confirmed.is_empty()
            && self.locked.is_empty()
    }

    /// Lets a read that was served once wait for another entry.
    pub(super) fn wait_for(&mut self, index: Index, read: ReadRequest) {
        self.bytes += read.query.bytes();
        self.confirm(index, read);
    }

    /// Lets all reads that wait for an expiry in the log try again. The leadership has ended, and with it
    /// perhaps the entries that they wait for.
    pub(super) fn look_again(&mut self) {
        let waiting = self.confirmed.make_contiguous();
        for (index, _) in waiting.iter_mut().filter(|(_, read)| read.as_of_ms.is_some()) {
            *index = Index::ZERO;
        }
        waiting.sort_by_key(|(index, _)| *index);
    }

    fn confirm(&mut self, index: Index, read: ReadRequest) {
        // Read indexes rarely go back (a read by lease may overtake one by quorum), so this usually appends.
        let position = self.confirmed.partition_point(|(other, _)| *other <= index);
        self.confirmed.insert(position, (index, read));
    }

    /// Answers the reads that have reached their time limit.
    pub fn expire(&mut self, now: Nanos, outputs: &mut Outputs) {
        self.answers.expire(now, outputs);
        for reads in self.unconfirmed.values_mut() {
            reads.retain(|read| keep(read, now, outputs));
        }
        self.unconfirmed.retain(|_, reads| !reads.is_empty());
        if self.confirmed.iter().any(|(_, read)| read.deadline <= now) {
            self.confirmed.retain(|(_, read)| keep(read, now, outputs));
        }
        for (_, _, read) in self.locked.extract_if(.., |it| it.1 <= now) {
            outputs.push(refuse(&read, Refusal::Unavailable { why: LOCKED.to_owned() }));
        }
        let unconfirmed = self.unconfirmed.values().flatten().chain(self.locked.iter().map(|it| &it.2));
        self.bytes = self
            .confirmed
            .iter()
            .map(|(_, read)| read)
            .chain(unconfirmed)
            .map(|read| read.query.bytes())
            .sum();
    }

    /// Asks Raft for the read index, once for all requests of a turn.
    #[inline]
    fn ask_quorum(&mut self, raft: &mut Raft, now: Nanos, epoch: u64) -> Result<Confirmation, Refusal> {
        if let Some(context) = self.open_context {
            return Ok(Confirmation::Awaited(context));
        }
        let context = self.next_context;
        match raft.read_index(context, now) {
            Ok(raft::ReadStart::At(index)) => Ok(Confirmation::Known(index)),
            Ok(raft::ReadStart::Pending) => {
                self.next_context += 1;
                self.open_context = Some(context);
                Ok(Confirmation::Awaited(context))
            }
            Err(ReadError::NoLeader) => Err(not_leader(raft, epoch)),
            Err(ReadError::Busy) => Err(Busy::Queue.refusal()),
        }
    }

    /// Returns the size of the reads that wait for a quorum, for apply or for the next turn.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// True if reads wait only for entries to be applied.
    pub(crate) fn has_confirmed(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Ends the read context of this turn: its request to the quorum is on its way, so later reads need a new
    /// one.
    pub(crate) fn close_context(&mut self) {
        self.open_context = None;
    }

    /// Handles the read indexes that Raft has confirmed.
    pub(crate) fn on_confirmed(&mut self, states: &[ReadState], outputs: &mut Outputs) {
        for state in states {
            self.answers.send(state.context, outputs);
            for read in self.unconfirmed.remove(&state.context).unwrap_or_default() {
                self.confirm(state.index, read);
            }
        }
    }

    /// Refuses the reads of contexts that Raft has lost, because the leader changed before it confirmed them.
    pub(crate) fn on_dropped(&mut self, raft: &Raft, contexts: &[u64], epoch: u64, outputs: &mut Outputs) {
        for context in contexts {
            let refusal = not_leader(raft, epoch);
            self.answers.refuse(|answer| answer.context == *context, &refusal, outputs);
            for read in self.unconfirmed.remove(context).unwrap_or_default() {
                self.bytes -= read.query.bytes();
                outputs.push(refuse(&read, not_leader(raft, epoch)));
            }
        }
    }

    /// Refuses all waiting reads, because the replica is being destroyed.
    pub(super) fn refuse_all(&mut self, raft: &Raft, epoch: u64, outputs: &mut Outputs) {
        let refusal = not_leader(raft, epoch);
        let mut reads = std::mem::take(self);
        reads.answers.refuse(|_| true, &refusal, outputs);
        let unconfirmed = reads.unconfirmed.into_values().flatten();
        let unconfirmed = unconfirmed.chain(reads.locked.into_iter().map(|it| it.2));
        for read in unconfirmed.chain(reads.confirmed.into_iter().map(|(_, read)| read)) {
            outputs.push(refuse(&read, refusal.clone()));
        }
    }

    /// Panics unless the waiting reads are in order, and counted.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let unconfirmed = self.unconfirmed.values().flatten().chain(self.locked.iter().map(|it| &it.2));
        let bytes: u64 =
            unconfirmed.chain(self.confirmed.iter().map(|it| &it.1)).map(|it| it.query.bytes()).sum();
        assert_eq!(self.bytes, bytes, "each waiting read counts for the limit");
        assert!(
            self.confirmed.iter().is_sorted_by_key(|it| it.0),
            "confirmed reads wait in the order of their indexes"
        );
        assert!(
            self.unconfirmed.keys().all(|context| *context < self.next_context),
            "a read waits for a context that Raft has got"
        );
        assert!(
            self.unconfirmed.values().all(|reads| !reads.is_empty()),
            "a context ends with its last read"
        );
        assert!(self.open_context.is_none(), "a read of a later turn needs a new confirmation");
        assert!(self.locked.iter().all(|it| !it.2.stale), "a stale read waits for no lock");
        self.answers.check();
    }
}

fn keep(read: &ReadRequest, now: Nanos, outputs: &mut Outputs) -> bool {
    let waits = read.deadline > now;
    if !waits {
        outputs.push(refuse(read, Refusal::Timeout));
    }
    waits
}

pub(super) fn refuse(read: &ReadRequest, refusal: Refusal) -> Output {
    Output::reply(read.origin, read.request, Err(refusal))
}
