//! Client requests: they are checked against the cluster map, the limits and admission control, and then
//! passed to their replica, forwarded to the core that hosts it, or refused with a reason.

use net::map::{META_SHARD, ShardInfo, SlotRange};
use net::protocol::{
    Answer, Expected, Mutation, Op, Oversize, ReadConsistency, Refusal, Reply, Request, SESSION_WINDOW,
    SessionStamp,
};
use net::slot::slot_of;
use net::types::RequestId;
use raft::Nanos;
use raft::mutation::Mutation as Fault;

use super::replica::{Admit, Change, Clock, End, Finding, Query, ReadDone, ReadRequest, ReadStart, Scan};
use super::{Busy, Core, Effect, Origin, backup, lock_waits, usize_of, views};
use crate::cluster::backup::wire::Ask;
use crate::cluster::placement::core_of;
use crate::convert::SPLITTING;
use crate::machine::command::compress;
use crate::width::u64_of;

impl Core {
    /// Handles a client request.
    pub(super) fn on_request(&mut self, origin: Origin, mut request: Request) {
        self.counters.requests += 1;
        match &request.op {
            Op::ClusterMap => return self.answer(origin, &request, Ok(Answer::ClusterMap(self.map()))),
            Op::Status => return self.answer(origin, &request, Ok(Answer::Status(self.status_json()))),
            // A backup may ask a certain node, and then only its request names the shard.
            Op::Scan { start, .. } => {
                request.shard = Ask::of_wire(start).map_or(request.shard, |(shard, _)| shard)
            }
            _ => {}
        }
        let is_admin = matches!(request.op, Op::Admin(_) | Op::Cluster(_));
        // A page of a view is sent to a node, and only its position names the shard.
        let page = views::page_of(&request);
        let shard = page.as_ref().map_or(request.shard, |(at, _)| at.position().shard);
        if self.shard_of(shard, is_admin).is_none() {
            return self.answer(origin, &request, Err(Refusal::WrongShard { epoch: self.map.epoch }));
        }
        let core = core_of(shard, self.config.cores);
        if core != self.config.core {
            if origin.core == self.config.core {
                self.counters.forwarded += 1;
                self.effects.push(Effect::Forward { core, connection: origin.connection, request });
            } else {
                self.answer(origin, &request, Err(Refusal::WrongShard { epoch: self.map.epoch }));
            }
            return;
        }
        self.comparison.note_request(&request.op);
        if let Some((at, limit)) = page {
            return self.read_view(origin, &request, at, limit);
        }
        if self.lock_waits.concerns(&request, &self.shards) {
            return lock_waits::admit(self, origin, request);
        }
        if self.scripts.concerns(&request) {
            return self.add_to_scripts(origin, request);
        }
        let done = match self.admit_data(&request) {
            Ok(()) if self.may_bundle(&request) => match self.check_write(&request) {
                Ok(slots) => return self.add_put(origin, request, slots[0]),
                Err(refusal) => Err(refusal),
            },
            admitted => admitted.and_then(|()| self.execute(origin, &request)),
        };
        if let Err(refusal) = done {
            self.counters.refused += 1;
            self.answer(origin, &request, Err(refusal));
        }
    }

    /// Answers a `get` between two turns, if this core has the shard's lease and the value is in memory. It has no effects.
    /// After `None`, pass the request in as an event.
    ///
    /// `time` reads the clocks of [`Event::Tick`](super::Event::Tick). The lease must be valid after the request arrived.
    pub fn read_now(
        &mut self,
        time: impl FnOnce() -> (Nanos, u64),
        shard: u32,
        namespace: u8,
        op: &Op,
    ) -> Option<Answer> {
        match self.read_between_turns(time, None, shard, namespace, op)? {
            ReadStart::Answered(answer) => Some(answer),
            ReadStart::Pending | ReadStart::NeedsTurn => None,
        }
    }

    /// Like [`Self::read_now`], but also takes a `get` whose value is not in memory, so that its key is looked up only once.
    /// The reply to such a read goes to the `asker`.
    pub fn start_read(
        &mut self,
        time: impl FnOnce() -> (Nanos, u64),
        asker: (Origin, RequestId),
        shard: u32,
        namespace: u8,
        op: &Op,
    ) -> ReadStart {
        self.read_between_turns(time, Some(asker), shard, namespace, op).unwrap_or(ReadStart::NeedsTurn)
    }

    fn read_between_turns(
        &mut self,
        time: impl FnOnce() -> (Nanos, u64),
        asker: Option<(Origin, RequestId)>,
        shard: u32,
        namespace: u8,
        op: &Op,
    ) -> Option<ReadStart> {
        let Op::Get { key, consistency: ReadConsistency::Linearizable | ReadConsistency::Follower } = op
        else {
            return None;
        };
        if !self.leads_between_turns(time, shard) {
            return None;
        }
        let slot = self.check_key(shard, key).ok()?;
        let (clock, asker) = (self.clock(), asker.map(|(origin, id)| (origin, id, self.deadline())));
        let replica = self.shards.replica_mut(shard);
        let start = replica.read_now((namespace, slot, key), clock, asker, &mut self.outputs);
        match &start {
            ReadStart::Answered(answer) => self.outputs.count_read(Some(answer)),
            ReadStart::Pending => {
                self.outputs.count_read(None);
                self.pass_outputs();
            }
            ReadStart::NeedsTurn => return None,
        }
        self.counters.requests += 1;
        Some(start)
    }

    /// True if a read of a shard may be tried without a turn. The core then has the present time.
    #[inline]
    pub(super) fn leads_between_turns(&mut self, time: impl FnOnce() -> (Nanos, u64), shard: u32) -> bool {
        let leads =
            self.shard_of(shard, false).and(self.shards.get(shard)).is_some_and(|it| it.raft.is_leader());
        if !leads || self.outputs.are_full() {
            return false;
        }
        if !Fault::ReadWithOldClock.is_active() {
            let (now, wall_ms) = time();
            // A tick has effects.
            if self.clocks.is_tick_due(now) {
                return false;
            }
            self.on_time(now, wall_ms);
        }
        true
    }

    /// Returns the shard if it takes such requests: the meta shard has no keys.
    fn shard_of(&self, shard: u32, is_admin: bool) -> Option<&ShardInfo> {
        // Shards are listed in order, the meta shard first.
        self.map.shards.get(usize_of(shard)).filter(|_| is_admin || shard != META_SHARD)
    }

    pub(super) fn answer(&mut self, origin: Origin, request: &Request, result: Result<Answer, Refusal>) {
        self.effects.push(Effect::Reply { origin, reply: Reply { id: request.id, result } });
    }

    pub(super) fn execute(&mut self, origin: Origin, request: &Request) -> Result<(), Refusal> {
        if self.shards.get(request.shard).is_none() {
            let answer = backup::without_replica(&request.op, self.map.epoch);
            let answer = answer.ok_or_else(|| self.not_here(request.shard))?;
            self.answer(origin, request, Ok(answer));
            return Ok(());
        }
        let namespace = request.namespace;
        let (query, consistency) = match &request.op {
            Op::Write { session, consistency, mutations } => {
                let slots = self.check_write(request)?;
                let change = Change::Mutations {
                    namespace,
                    session: *session,
                    consistency: *consistency,
                    mutations,
                    slots: &slots,
                };
                return self.write(origin, request, change);
            }
            Op::Get { key, consistency } => {
                let slot = self.check_key(request.shard, key)?;
                (Query::Get { namespace, slot, key: copy(key) }, *consistency)
            }
            Op::Exists { key, consistency } => {
                let slot = self.check_key(request.shard, key)?;
                (Query::Exists { namespace, slot, key: copy(key) }, *consistency)
            }
            Op::Scan { start, end, limit, consistency, keys_only } => {
                if let Some((_, ask)) = Ask::of_wire(start) {
                    return self.on_backup(origin, request, ask);
                }
                let slots = self.listed_slots(request)?;
                let scan = Box::new(Scan::decode(start, end.as_deref(), *keys_only)?);
                (Query::Scan { namespace, slots, scan, limit: *limit }, *consistency)
            }
            Op::Execute { program, consistency } => {
                return self.on_program(origin, request, program, *consistency);
            }
            Op::Count { slots, consistency } => {
                let own = self.listed_slots(request)?;
                let slots = SlotRange { first: own.first.max(slots.first), last: own.last.min(slots.last) };
                if slots.first > slots.last {
                    return Err(Refusal::WrongShard { epoch: self.map.epoch });
                }
                (Query::Count { namespace, slots }, *consistency)
            }
            Op::Admin(op) => {
                let answer = self.administer(request.shard, *op)?;
                self.answer(origin, request, Ok(answer));
                return Ok(());
            }
            Op::Cluster(op) => return self.administer_cluster(origin, request, op),
            Op::ClusterMap | Op::Status => unreachable!("answered before"),
        };
        self.read(origin, request, query, consistency)
    }

    pub(super) fn write(
        &mut self,
        origin: Origin,
        request: &Request,
        change: Change<'_>,
    ) -> Result<(), Refusal> {
        self.propose_waiting(request.shard);
        let write =
            Admit { origin, request: request.id, change, clock: self.clock(), deadline: self.deadline() };
        let replica = self.shards.replica_mut(request.shard);
        let bytes = replica.propose(&write, &mut self.outputs)?;
        self.recent.note_change(replica, &write.change, self.now);
        self.note_proposal(request.shard, bytes);
        Ok(())
    }

    /// Counts a new entry of this size.
    pub(super) fn note_proposal(&mut self, shard: u32, bytes: u64) {
        self.pass_outputs();
        self.lane.proposed_bytes += bytes;
        let replica = self.shards.replica_mut(shard);
        self.bundles.last = Some((replica.id, replica.raft.last_index()));
        self.backlogs.recount(replica);
        self.log.accept(bytes);
        self.shards.note_activity(shard, self.now);
    }

    pub(super) fn read(
        &mut self,
        origin: Origin,
        request: &Request,
        query: Query,
        consistency: ReadConsistency,
    ) -> Result<(), Refusal> {
        let stale = consistency == ReadConsistency::Stale;
        let (id, deadline) = (request.id, self.deadline());
        let slots = self.shards.get(request.shard).and_then(|replica| replica.slots);
        let read = ReadRequest { origin, request: id, query, slots, stale, deadline, as_of_ms: None };
        let (clock, reads_bytes_max) = (self.clock(), self.config.reads_bytes_max);
        if stale {
            self.note_hibernating(request.shard);
        }
        let replica = self.shards.replica_mut(request.shard);
        if replica.reads.bytes() >= reads_bytes_max {
            return Err(Busy::Queue.refusal());
        }
        // A replica that has not joined its group yet has no data either.
        if stale && !replica.members.is_member() {
            return Err(self.not_here(request.shard));
        }
        replica.active_at = clock.now;
        replica.read(read, consistency, clock, &mut self.outputs)?;
        self.pass_outputs();
        self.shards.note_activity(request.shard, self.now);
        Ok(())
    }

    /// Handles the result of a read that has needed the disk.
    pub(super) fn on_read(&mut self, done: ReadDone) {
        match done.0 {
            End::Answered { origin, reply } => self.effects.push(Effect::Reply { origin, reply }),
            End::Viewed { origin, request, namespace, view } => {
                let reply = Reply { id: request, result: self.keep_view(*view, namespace) };
                self.effects.push(Effect::Reply { origin, reply });
            }
            End::Found { replica, finding: Finding::Repair(done) } => {
                self.heal(|healer, shards, parts| healer.on_done(replica, done, shards, parts));
            }
            End::Found { finding: Finding::Fetched(number, found), .. } => {
                self.bundles.on_fetched(number, found)
            }
            End::Found { replica, finding } => {
                if let Some(replica) = self.shards.current_mut(replica) {
                    replica.on_finding(finding, &mut self.outputs);
                    self.pass_outputs();
                }
            }
            End::Due { replica, read } => {
                let clock = self.clock();
                let shard = replica.shard;
                let Some(replica) = self.shards.current_mut(replica) else {
                    let result = Err(self.not_here(shard));
                    let reply = Reply { id: read.request, result };
                    return self.effects.push(Effect::Reply { origin: read.origin, reply });
                };
                replica.await_expiry(*read, clock, &mut self.outputs);
                self.pass_outputs();
                self.shards.note_activity(shard, self.now);
            }
        }
    }

    /// Returns the refusal for a shard whose replica on this node is missing or not a member.
    pub(super) fn not_here(&self, shard: u32) -> Refusal {
        let leader = self.shards.leader(shard).filter(|leader| *leader != self.config.node);
        Refusal::NotLeader { leader, epoch: self.map.epoch }
    }

    /// Returns the time and the map epoch of this turn.
    pub(super) fn clock(&self) -> Clock {
        let (epoch, level) = (self.map.epoch, self.map.level);
        let compresses = self.config.compresses && compress::is_allowed(level);
        Clock { now: self.now, wall_ms: self.clocks.wall_ms(), epoch, level, compresses }
    }

    pub(super) fn deadline(&self) -> Nanos {
        self.now.saturating_add(self.config.tuning.request_timeout)
    }

    /// Refuses a write as busy while the core has too many bytes in flight (proposed or committed, but not
    /// applied), or while its log has no room.
    pub(super) fn admit_write(&self) -> Result<(), Refusal> {
        let (limit, waiting) = (self.config.inflight_bytes_max, self.bundles.bytes);
        if self.lane.proposed_bytes + waiting >= limit
            || self.lane.queued_bytes >= limit
            || !self.log.has_room_for(waiting)
        {
            return Err(Busy::Memory.refusal());
        }
        Ok(())
    }

    /// Returns the shard's slots if they match the cluster map. Full scans follow the map, so keys that moved
    /// to a shard that it does not list yet must not look deleted.
    fn listed_slots(&self, request: &Request) -> Result<SlotRange, Refusal> {
        let (shard, slots) = (request.shard, self.slots(request.shard)?);
        let info = self.map.shard(shard);
        // A client with an older map would continue its scan at the former end of the shard.
        if info.is_some_and(|info| request.epoch < info.plan.epoch) {
            return Err(Refusal::WrongShard { epoch: self.map.epoch });
        }
        match info.and_then(|info| info.slots) {
            Some(listed) if listed != slots => Err(self.not_in_shard(shard, listed.last)),
            _ => Ok(slots),
        }
    }

    /// Returns the slots of a user shard. A replica that was created before the cluster map of its node
    /// listed the shard does not know them yet; it has no data either.
    pub(super) fn slots(&self, shard: u32) -> Result<SlotRange, Refusal> {
        let replica = self.shards.get(shard);
        replica.and_then(|replica| replica.slots).ok_or_else(|| self.not_here(shard))
    }

    /// Checks the session and every mutation of a write, and the load. Returns the slots of its keys.
    fn check_write(&self, request: &Request) -> Result<SlotsOf, Refusal> {
        let Request { shard, op: Op::Write { session, ref mutations, .. }, .. } = *request else {
            unreachable!("the request is a write")
        };
        check_session(session.as_ref())?;
        self.admit_write()?;
        if mutations.is_empty() {
            return Err(Refusal::Invalid { why: "a write needs at least one mutation".to_owned() });
        }
        let (mut total, mut compared) = (0, 0);
        let mut slots = SlotsOf::new();
        for mutation in mutations {
            let (key, value, expected) = match mutation {
                Mutation::Put { key, value, .. } => (key, Some(value), None),
                Mutation::Delete { key } => (key, None, None),
                Mutation::CompareAndSwap { key, new, expected: Expected::Value(value) } => {
                    (key, new.as_ref(), Some(value))
                }
                Mutation::CompareAndSwap { key, new, .. } => (key, new.as_ref(), None),
            };
            slots.push(self.check_key(shard, key)?);
            let bytes = value.map_or(0, |value| len64(value));
            if bytes > self.config.value_bytes_max {
                return Err(Refusal::TooLarge { what: Oversize::Value, limit: self.config.value_bytes_max });
            }
            total += bytes + len64(key);
            compared += expected.map_or(0, |value| len64(value));
        }
        // A batch is one log entry, and must fit wherever a value of the largest size does.
        let batch_max = self.config.value_bytes_max + self.config.key_bytes_max;
        for (bytes, limit) in [(total, batch_max), (compared, self.config.value_bytes_max)] {
            if bytes > limit {
                return Err(Refusal::TooLarge { what: Oversize::Request, limit });
            }
        }
        Ok(slots)
    }

    /// Returns the slot of a key if the key is within the size limit and its slot is in the shard.
    pub(super) fn check_key(&self, shard: u32, key: &[u8]) -> Result<u16, Refusal> {
        self.check_key_size(key)?;
        let slot = slot_of(key);
        self.check_slot(shard, slot).map(|()| slot)
    }

    pub(super) fn check_key_size(&self, key: &[u8]) -> Result<(), Refusal> {
        if len64(key) > self.config.key_bytes_max {
            return Err(Refusal::TooLarge { what: Oversize::Key, limit: self.config.key_bytes_max });
        }
        Ok(())
    }

    /// Checks that a slot is in the shard, and stays there.
    pub(super) fn check_slot(&self, shard: u32, slot: u16) -> Result<(), Refusal> {
        let slots = self.slots(shard)?;
        let replica = self.shards.replica(shard);
        let is_given = replica.splits.given_from(&replica.raft).is_some_and(|at| slot >= at);
        if is_given && !Fault::AcceptMovingKeys.is_active() {
            return Err(Refusal::Unavailable { why: SPLITTING.to_owned() });
        }
        if !slots.contains(slot) && !Fault::ServeMovedKeys.is_active() {
            return Err(self.not_in_shard(shard, slot));
        }
        Ok(())
    }

    /// Returns the refusal for a slot that is not in the shard. Until the cluster map lists the shard that
    /// has it now, a newer map would not help the client.
    fn not_in_shard(&self, shard: u32, slot: u16) -> Refusal {
        let listed = self.map.shard(shard).and_then(|info| info.slots);
        match listed.is_some_and(|slots| slots.contains(slot)) {
            true => Refusal::Unavailable { why: SPLITTING.to_owned() },
            false => Refusal::WrongShard { epoch: self.map.epoch },
        }
    }
}

/// Refuses a write beyond its session's window. Otherwise the state machine could forget the session's oldest
/// unanswered write, and then take its delayed first attempt for a retry.
pub(super) fn check_session(stamp: Option<&SessionStamp>) -> Result<(), Refusal> {
    let Some(stamp) = stamp else { return Ok(()) };
    let in_window =
        stamp.acked_below <= stamp.sequence && stamp.sequence - stamp.acked_below < SESSION_WINDOW;
    if stamp.sequence == 0 || !in_window {
        let why = format!(
            "invalid sequence {} of a session acknowledged below {}: sequences start at 1, and at most \
             {SESSION_WINDOW} may be unanswered; start a new session",
            stamp.sequence, stamp.acked_below
        );
        return Err(Refusal::Invalid { why });
    }
    Ok(())
}

/// Slots of the mutations of one write; on the stack for the common case of a single one.
type SlotsOf = smallvec::SmallVec<[u16; 4]>;

pub(super) fn len64(bytes: &[u8]) -> u64 {
    u64_of(bytes.len())
}

/// Copies a key, so that it does not keep the receive buffer of the request alive.
fn copy(key: &bytes::Bytes) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(key)
}
