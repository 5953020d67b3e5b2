//! Client requests: they go through their checks (`core::requests::checks`) and admission control, and are then
//! passed to their replica, forwarded to the core that hosts it, or refused with a reason.
//!
//! The modules have the checks, the kinds of requests, and the queues in which requests wait.

pub(super) mod admin;
pub(super) mod backup;
pub(super) mod bundles;
pub(super) mod checks;
pub(super) mod lock_waits;
pub(super) mod polls;
pub(super) mod programs;
pub(super) mod recent;
pub(super) mod scripts;
pub(super) mod short_reads;
pub mod views;

use net::map::SlotRange;
use net::protocol::{Answer, Op, ReadConsistency, Refusal, Reply, Request};
use net::types::RequestId;
use raft::Nanos;

use self::checks::Checks;
use super::local::local;
use super::overload::condition::conditions;
use super::replica::{Admit, Change, Clock, End, Finding, Query, ReadDone, ReadRequest, ReadStart, Scan};
use super::storage::history::Policy;
use super::{Busy, Core, Effect, Origin};
use crate::cluster::placement::core_of;

impl Core {
    /// Handles a client request.
    pub(super) fn on_request(&mut self, origin: Origin, mut request: Request) {
        self.counters.requests += 1;
        match &request.op {
            Op::ClusterMap => return self.answer(origin, &request, Ok(Answer::ClusterMap(self.map()))),
            Op::Status => return self.answer(origin, &request, Ok(Answer::Status(self.status_json()))),
            Op::Backup(op) => request.shard = op.shard,
            _ => {}
        }
        let is_admin = matches!(request.op, Op::Admin(_) | Op::Cluster(_));
        // A page of a view is sent to a node, and only its position names the shard.
        let page = views::page_of(&request);
        let shard = page.as_ref().map_or(request.shard, |(at, _)| at.position().shard);
        if self.checks().shard_of(shard, is_admin).is_none() {
            return self.answer(origin, &request, Err(Refusal::WrongShard { epoch: self.cluster.map.epoch }));
        }
        let core = core_of(shard, self.config.cores);
        if core != self.config.core {
            if origin.core == self.config.core {
                self.counters.forwarded += 1;
                self.effects.push(Effect::Forward { core, connection: origin.connection, request });
            } else {
                self.answer(origin, &request, Err(Refusal::WrongShard { epoch: self.cluster.map.epoch }));
            }
            return;
        }
        self.comparison.note_request(&request.op);
        if let Some((at, limit)) = page {
            return self.views.read(origin, &request, at, limit, &mut local!(self));
        }
        if self.lock_waits.concerns(&request, &self.shards) {
            return self.await_locks(origin, request);
        }
        if self.scripts.concerns(&request) {
            return self.add_to_scripts(origin, request);
        }
        let done = match self.admit_data(&request) {
            Ok(()) if self.checks().may_bundle(&request) => {
                match self.checks().check_write(&request, || self.admit_write()) {
                    Ok(slots) => {
                        let deadline = self.config.deadline(self.now);
                        return self.bundles.add_put(origin, request, slots[0], deadline, &mut self.shards);
                    }
                    Err(refusal) => Err(refusal),
                }
            }
            admitted => admitted.and_then(|()| self.execute(origin, &request)),
        };
        if let Err(refusal) = done {
            self.counters.refused += 1;
            self.answer(origin, &request, Err(refusal));
        }
    }

    /// Answers a `get` between two turns, if this core has the shard's lease. If the value is not in memory, the reply goes to
    /// the `asker` later. After [`ReadStart::NeedsTurn`], pass the request in as an event.
    ///
    /// `time` reads the clocks of [`Event::Tick`](super::Event::Tick). The lease must be valid after the request arrived.
    pub fn start_read(
        &mut self,
        time: impl FnOnce() -> (Nanos, u64),
        asker: (Origin, RequestId),
        shard: u32,
        namespace: u8,
        op: &Op,
    ) -> ReadStart {
        self.read_between_turns(time, asker, shard, namespace, op).unwrap_or(ReadStart::NeedsTurn)
    }

    fn read_between_turns(
        &mut self,
        time: impl FnOnce() -> (Nanos, u64),
        (origin, id): (Origin, RequestId),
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
        let slot = self.checks().check_key(shard, key).ok()?;
        let (clock, asker) = (self.clock(), (origin, id, self.config.deadline(self.now)));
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
        let leads = self
            .checks()
            .shard_of(shard, false)
            .and(self.shards.get(shard))
            .is_some_and(|it| it.raft.is_leader());
        if !leads || self.outputs.are_full() {
            return false;
        }
        let (now, wall_ms) = time();
        // A tick has effects.
        if self.cluster.clocks.is_tick_due(now) {
            return false;
        }
        self.on_time(now, wall_ms);
        true
    }

    pub(super) fn answer(&mut self, origin: Origin, request: &Request, result: Result<Answer, Refusal>) {
        self.effects.push(Effect::Reply { origin, reply: Reply { id: request.id, result } });
    }

    pub(super) fn execute(&mut self, origin: Origin, request: &Request) -> Result<(), Refusal> {
        if self.shards.get(request.shard).is_none() {
            let answer = backup::without_replica(&request.op, self.cluster.map.epoch);
            let answer = answer.ok_or_else(|| self.checks().not_here(request.shard))?;
            self.answer(origin, request, Ok(answer));
            return Ok(());
        }
        let namespace = request.namespace;
        let (query, consistency) = match &request.op {
            Op::Write { session, consistency, mutations } => {
                let slots = self.checks().check_write(request, || self.admit_write())?;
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
                let slot = self.checks().check_key(request.shard, key)?;
                (Query::Get { namespace, slot, key: copy(key) }, *consistency)
            }
            Op::Exists { key, consistency } => {
                let slot = self.checks().check_key(request.shard, key)?;
                (Query::Exists { namespace, slot, key: copy(key) }, *consistency)
            }
            Op::Scan { start, end, limit, consistency, keys_only } => {
                let slots = self.checks().listed_slots(request)?;
                let scan = Box::new(Scan::decode(start, end.as_deref(), *keys_only)?);
                (Query::Scan { namespace, slots, scan, limit: *limit }, *consistency)
            }
            Op::Execute { program, consistency } => {
                return self.on_program(origin, request, program, *consistency);
            }
            Op::Count { slots, consistency } => {
                let own = self.checks().listed_slots(request)?;
                let slots = SlotRange { first: own.first.max(slots.first), last: own.last.min(slots.last) };
                if slots.first > slots.last {
                    return Err(Refusal::WrongShard { epoch: self.cluster.map.epoch });
                }
                (Query::Count { namespace, slots }, *consistency)
            }
            Op::Admin(op) => {
                let (history, sending) = (&self.history, &self.sending);
                let policy = Policy { history, sending, config: &self.config, now: self.now };
                let answer =
                    admin::administer(request.shard, *op, &conditions!(self), policy, &mut local!(self))?;
                self.answer(origin, request, Ok(answer));
                return Ok(());
            }
            Op::Backup(op) => return self.on_backup(origin, request, op.ask),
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
        let write = Admit {
            origin,
            request: request.id,
            change,
            clock: self.clock(),
            deadline: self.config.deadline(self.now),
        };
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
        let (id, deadline) = (request.id, self.config.deadline(self.now));
        let slots = self.shards.get(request.shard).and_then(|replica| replica.slots);
        let read = ReadRequest { origin, request: id, query, slots, stale, deadline, as_of_ms: None };
        let (clock, reads_bytes_max) = (self.clock(), self.config.reads_bytes_max);
        if stale {
            self.shards.note_hibernating(request.shard, self.cluster.facts(&self.config, self.now));
        }
        let replica = self.shards.replica_mut(request.shard);
        if replica.reads.bytes() >= reads_bytes_max {
            return Err(Busy::Queue.refusal());
        }
        // A replica that has not joined its group yet has no data either.
        if stale && !replica.members.is_member() {
            return Err(self.checks().not_here(request.shard));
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
                let result = self.views.keep(*view, namespace, self.config.node, self.clock());
                let reply = Reply { id: request, result };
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
                    let result = Err(self.checks().not_here(shard));
                    let reply = Reply { id: read.request, result };
                    return self.effects.push(Effect::Reply { origin: read.origin, reply });
                };
                replica.await_expiry(*read, clock, &mut self.outputs);
                self.pass_outputs();
                self.shards.note_activity(shard, self.now);
            }
        }
    }

    /// Returns the time and the map epoch of this turn.
    pub(super) fn clock(&self) -> Clock {
        self.cluster.clock(&self.config, self.now)
    }

    #[inline]
    pub(super) fn checks(&self) -> Checks<'_> {
        Checks { config: &self.config, map: &self.cluster.map, shards: &self.shards }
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
}

/// Copies a key, so that it does not keep the receive buffer of the request alive.
fn copy(key: &bytes::Bytes) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(key)
}
