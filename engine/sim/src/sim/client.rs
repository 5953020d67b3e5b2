//! Simulated clients: they find the leader, retry unanswered writes with the same stamp, and give up after
//! some attempts.

use std::collections::HashMap;

use bytes::Bytes;
use net::map::ClusterMap;
use net::protocol::{
    Access, Answer, Op, ReadConsistency, Refusal, Reply, Request, SessionStamp, WriteConsistency,
};
use net::slot::slot_of;
use net::types::RequestId;

use super::contents::number_of;
use super::history::End;
use super::oracle::{Verdict, violated};
use super::plan::{MS, Plan};
use super::queues::HOLD_MS;
use super::rng::Rng;
use super::trace::note;
use super::workload::{Asked, Kind, Operation, check_bytes, ends};
use super::world::{Happening, World};
use crate::convert::SEVERAL_SHARDS;
use crate::core::{ConnectionId, is_long_poll};
use crate::scripting::request;
use crate::width::usize_of;

/// Limit on the attempts for one operation.
const ATTEMPTS_MAX: u32 = 12;

/// Timers of a client.
#[derive(Clone, Copy, Debug)]
pub enum Timer {
    /// A free slot may start a new operation.
    Think { client: usize, slot: usize },
    /// An attempt was not answered in time.
    Patience { client: usize, slot: usize, request: RequestId },
    /// The next attempt is due.
    Retry { client: usize, slot: usize, invoked: u64 },
}

/// One client with a session.
pub struct Client {
    session: u64,
    next_sequence: u64,
    /// Number of writes after which the client starts a new session; 0 for never.
    session_writes_max: u64,
    /// A committed position of each shard's log; 0 if unknown. Old positions are used as well.
    positions: Vec<u64>,
    slots: Vec<Option<Pending>>,
    /// True for slots with a timer for their next operation. The slots after these are for bursts.
    thinking: Vec<bool>,
    /// Assumed leader of each shard.
    leaders: Vec<Option<usize>>,
    /// Last value and version that the client saw of each key.
    pub(super) memory: HashMap<Bytes, (u64, u64)>,
}

/// An operation in progress.
struct Pending {
    operation: Operation,
    /// Session and sequence number of a write.
    sequence: Option<(u64, u64)>,
    /// Shard and position of its log, from before the first attempt that may have been executed.
    since: (u32, u64),
    invoked: u64,
    attempts: u32,
    /// Id of the attempt that waits for an answer.
    request: Option<RequestId>,
    /// True if an earlier attempt may have been executed.
    doubtful: bool,
}

impl Pending {
    /// Records that an attempt has no known outcome. An attempt without a position cannot have been executed.
    fn doubt(&mut self) {
        self.doubtful |= self.sequence.is_none() || self.since.1 != 0;
    }

    /// Records the start of another attempt at this shard, whose log has reached `position`.
    fn note_position(&mut self, shard: u32, position: u64) {
        if !self.doubtful {
            self.since = (shard, position);
        } else if self.since.0 != shard {
            // Positions of different logs are not comparable.
            self.since = (shard, 0);
        }
    }
}

impl Client {
    /// Creates a client without history.
    pub fn new(rng: &mut Rng, depth: usize, plan: &Plan) -> Client {
        let shards = usize_of(plan.shards + 1);
        Client {
            session: rng.next() | 1,
            next_sequence: 1,
            session_writes_max: plan.sessions.writes_max,
            positions: vec![0; shards],
            slots: (0..depth + super::bursts::SLOTS).map(|_| None).collect(),
            thinking: vec![false; depth],
            leaders: vec![None; shards],
            memory: HashMap::new(),
        }
    }

    /// Returns the bound below which all sequence numbers were answered or given up.
    fn acked_below(&self) -> u64 {
        let open = self.slots.iter().flatten().filter_map(|pending| pending.sequence);
        open.map(|(_, sequence)| sequence).min().unwrap_or(self.next_sequence)
    }

    /// Returns session and sequence number for a new write.
    fn next_stamp(&mut self) -> (u64, u64) {
        let is_full = self.session_writes_max > 0 && self.next_sequence > self.session_writes_max;
        if is_full && self.acked_below() == self.next_sequence {
            (self.session, self.next_sequence) = (self.session.wrapping_add(2), 1);
        }
        self.next_sequence += 1;
        (self.session, self.next_sequence - 1)
    }

    /// True if no operation is in progress.
    pub fn is_idle(&self) -> bool {
        self.slots.iter().all(Option::is_none)
    }
}

impl World {
    /// Starts an operation in every free slot of every client.
    pub(super) fn begin_workload(&mut self) {
        for client in 0..self.workload.clients.len() {
            for slot in 0..self.workload.clients[client].slots.len() {
                self.think(client, slot);
            }
        }
    }

    fn think(&mut self, client: usize, slot: usize) {
        let of = &mut self.workload.clients[client];
        if of.slots[slot].is_none() && of.thinking.get(slot) == Some(&false) {
            of.thinking[slot] = true;
            let pause = self.queues.pause(client, self.now);
            let pause = pause.unwrap_or_else(|| self.workload.rng.around(self.workload.settings.think));
            self.after(pause, Happening::Client(Timer::Think { client, slot }));
        }
    }

    /// Handles a timer of a client.
    pub(super) fn on_timer(&mut self, timer: Timer) {
        match timer {
            Timer::Think { client, slot } => {
                self.workload.clients[client].thinking[slot] = false;
                self.begin_operation(client, slot);
            }
            Timer::Patience { client, slot, request } => {
                let pending = self.workload.clients[client].slots[slot].as_mut();
                let Some(pending) = pending.filter(|pending| pending.request == Some(request)) else {
                    return;
                };
                // The attempt may still be executed.
                pending.doubt();
                pending.request = None;
                let shard = usize_of(pending.operation.shard);
                self.workload.unregister(request);
                self.workload.clients[client].leaders[shard] = None;
                self.again(client, slot, 0);
            }
            Timer::Retry { client, slot, invoked } => {
                let pending = self.workload.clients[client].slots[slot].as_ref();
                if pending.is_some_and(|pending| pending.invoked == invoked && pending.request.is_none()) {
                    self.attempt(client, slot, None);
                }
            }
        }
    }

    fn begin_operation(&mut self, client: usize, slot: usize) {
        if self.queues.has(client) {
            return match self.next_of_queues(client) {
                Some(operation) => self.begin(client, slot, operation, None),
                None => self.think(client, slot),
            };
        }
        let operation = match self.workload.assigned.pop() {
            Some(operation) => operation,
            None if self.workload.resting => return,
            None => self.workload.make_up(client),
        };
        self.begin(client, slot, operation, None);
    }

    /// Starts up to `count` operations of a burst, which arrive after `delay`.
    pub(super) fn send_burst(&mut self, client: usize, shard: u32, count: usize, delay: u64) {
        let of = &self.workload.clients[client];
        let free = (of.thinking.len()..of.slots.len()).filter(|slot| of.slots[*slot].is_none());
        for slot in free.take(count).collect::<Vec<_>>() {
            let operation = self.workload.make_up_for_burst(shard, client);
            self.begin(client, slot, operation, Some(delay));
        }
    }

    /// Repeats all unanswered writes with a session, as after a broken connection. They arrive after `delay`.
    pub(super) fn send_again(&mut self, client: usize, delay: u64) {
        for slot in 0..self.workload.clients[client].slots.len() {
            let Some(pending) = &mut self.workload.clients[client].slots[slot] else { continue };
            let may_repeat = pending.sequence.is_some() && pending.attempts < ATTEMPTS_MAX;
            let Some(request) = pending.request.take_if(|_| may_repeat) else { continue };
            pending.doubt();
            self.workload.unregister(request);
            self.attempt(client, slot, Some(delay));
        }
    }

    fn begin(&mut self, client: usize, slot: usize, operation: Operation, delay: Option<u64>) {
        let of = &mut self.workload.clients[client];
        let sequence = (operation.op.is_write() && operation.has_session).then(|| of.next_stamp());
        sequence.into_iter().for_each(|stamp| self.queues.on_stamp(client, stamp));
        if let Op::Execute { program, consistency: Access::Write(_) } = &operation.op {
            self.oracle.note_program(sequence, program);
        }
        let (invoked, since) = (self.now, (0, 0));
        let pending =
            Pending { operation, sequence, since, invoked, attempts: 0, request: None, doubtful: false };
        of.slots[slot] = Some(pending);
        self.attempt(client, slot, delay);
    }

    /// Sends an operation for the first time or again. The requests of a burst have the same `delay`.
    fn attempt(&mut self, client: usize, slot: usize, delay: Option<u64>) {
        let of = &mut self.workload.clients[client];
        let acked_below = of.acked_below();
        let pending = of.slots[slot].as_mut().expect("under way");
        pending.attempts += 1;
        let (keys, shard) = (keys_of(&pending.operation.op), pending.operation.shard);
        let routed = slots_of(&pending.operation.op);
        // Uses the map of a random node, which may be old.
        let known = self.workload.rng.index(self.nodes.len());
        let known = self.nodes[known].map.as_deref().unwrap_or(&self.setup.map);
        let epoch = known.epoch;
        let mut shards: Vec<u32> = routed.iter().map(|slot| shard_of(known, *slot)).collect();
        shards.dedup();
        if shards.len() > 1 {
            // The keys are no longer in one shard. The outcome of an earlier attempt can no longer be found
            // out.
            return self.give_up(client, slot);
        }
        let shard = shards.first().copied().unwrap_or(shard);
        let of = &mut self.workload.clients[client];
        let pending = of.slots[slot].as_mut().expect("under way");
        pending.operation.shard = shard;
        of.leaders.resize(of.leaders.len().max(usize_of(shard) + 1), None);
        of.positions.resize(of.leaders.len(), 0);
        pending.note_position(shard, of.positions[usize_of(shard)]);
        let mut op = pending.operation.op.clone();
        if let Some((client, sequence)) = pending.sequence {
            let (retry, since) = (pending.doubtful, Some(pending.since.1));
            op.set_stamp(SessionStamp { client, sequence, acked_below, retry, since });
        }
        let kind = pending.operation.kind;
        let request = self.workload.register(Asked { shard, keys, kind, whose: (client, slot) });
        let of = &mut self.workload.clients[client];
        of.slots[slot].as_mut().expect("under way").request = Some(request);
        let (node, core) = self.choose_core(client, shard, kind);
        note!(
            self.now,
            0,
            client,
            "ask",
            request = request.0,
            shard = shard,
            node = self.nodes[node].id,
            sequence = acked_below
        );
        let patience = self.workload.settings.patience + if is_long_poll(&op) { HOLD_MS * MS } else { 0 };
        if let Some(own_delay) = self.network.client_delay() {
            let connection = ConnectionId(u64::try_from(client).expect("few clients"));
            let request = Box::new(Request { id: request, shard, epoch, namespace: 0, op });
            self.after(delay.unwrap_or(own_delay), Happening::Request { node, core, connection, request });
        }
        self.after(patience, Happening::Client(Timer::Patience { client, slot, request }));
    }

    /// Returns the node and the core for an attempt.
    fn choose_core(&mut self, client: usize, shard: u32, kind: Kind) -> (usize, usize) {
        let anywhere = matches!(kind, Kind::Read(ReadConsistency::Follower | ReadConsistency::Stale));
        // Sometimes ignore the known leader: old leaders must be asked as well, and new ones must be found
        // early.
        let doubts = self.workload.rng.chance(150_000);
        let node = match self.workload.clients[client].leaders[usize_of(shard)] {
            Some(leader) if !anywhere && !doubts => leader,
            _ => self.workload.rng.index(self.nodes.len()),
        };
        let own = self.nodes[node].core_of(shard);
        let cores = self.nodes[node].cores.len();
        (node, if self.workload.rng.chance(700_000) { own } else { self.workload.rng.index(cores) })
    }

    /// Retries after a pause, or gives up.
    fn again(&mut self, client: usize, slot: usize, pause: u64) {
        let pending = self.workload.clients[client].slots[slot].as_ref().expect("under way");
        let repeatable = match pending.operation.kind {
            Kind::Write(_) | Kind::Program => pending.sequence.is_some() || !pending.doubtful,
            Kind::Read(_) | Kind::Other => true,
        };
        let invoked = pending.invoked;
        // After the repair, operations must be answered, so the client never gives up.
        if repeatable && (pending.attempts < ATTEMPTS_MAX || self.healed) {
            self.after(pause, Happening::Client(Timer::Retry { client, slot, invoked }));
        } else {
            self.give_up(client, slot);
        }
    }

    fn finish(&mut self, client: usize, slot: usize, ends: &[End]) {
        let pending = self.workload.clients[client].slots[slot].take().expect("under way");
        self.workload.record(client, &pending.operation, pending.invoked, ends);
        self.think(client, slot);
    }

    /// Ends an operation without an answer. It has failed, unless an attempt may have taken effect.
    fn give_up(&mut self, client: usize, slot: usize) {
        let pending = self.workload.clients[client].slots[slot].as_ref().expect("under way");
        let end = if pending.doubtful { End::Indeterminate } else { End::Failed };
        let ends = vec![end; pending.operation.actions.len()];
        self.finish(client, slot, &ends);
    }

    /// Ends all operations in progress with an unknown outcome.
    pub(super) fn abandon_operations(&mut self) {
        for client in 0..self.workload.clients.len() {
            for slot in 0..self.workload.clients[client].slots.len() {
                let Some(pending) = &mut self.workload.clients[client].slots[slot] else { continue };
                pending.doubt();
                self.give_up(client, slot);
            }
        }
    }

    /// Handles an answer.
    pub(super) fn on_answer(&mut self, client: usize, reply: Reply) -> Verdict {
        let Some(asked) = self.workload.unregister(reply.id) else { return Ok(()) };
        let (of, slot) = asked.whose;
        assert_eq!(of, client, "an answer goes to the connection that asked");
        let pending = self.workload.clients.get_mut(client).and_then(|of| of.slots[slot].as_mut());
        let Some(pending) = pending.filter(|pending| pending.request == Some(reply.id)) else {
            return Ok(());
        };
        pending.request = None;
        note!(self.now, 0, client, outcome_name(&reply), request = reply.id.0);
        match reply.result {
            Ok(answer) => {
                if let Some(pause) =
                    pending.sequence.and_then(|_| self.queues.misses_answer(client, self.now))
                {
                    pending.doubt();
                    self.again(client, slot, pause);
                    return Ok(());
                }
                self.queues.on_answer(client, pending.sequence, &answer)?;
                check_bytes(&pending.operation, &answer, &self.workload.settings)?;
                let ends = ends(&pending.operation, &answer, self.now);
                self.remember(client, slot, &asked, &answer);
                self.finish(client, slot, &ends);
                Ok(())
            }
            Err(refusal) => self.on_refusal(client, slot, &asked, refusal),
        }
    }

    fn remember(&mut self, client: usize, slot: usize, asked: &Asked, answer: &Answer) {
        let of = &mut self.workload.clients[client];
        if let (Answer::Written { index, .. }, Kind::Write(WriteConsistency::Strong)) = (answer, asked.kind) {
            of.positions[usize_of(asked.shard)] = *index;
        }
        if let (Answer::Value { value, .. }, [key]) = (answer, &asked.keys[..]) {
            match value {
                Some(value) => of.memory.insert(key.clone(), (number_of(&value.data), value.version)),
                None => of.memory.remove(key),
            };
        }
        let pending = of.slots[slot].as_ref().expect("under way");
        if matches!(pending.operation.kind, Kind::Write(_)) {
            asked.keys.iter().for_each(|key| {
                of.memory.remove(key);
            });
        }
    }

    fn on_refusal(&mut self, client: usize, slot: usize, asked: &Asked, refusal: Refusal) -> Verdict {
        let nodes = self.nodes.len();
        let of = &mut self.workload.clients[client];
        let leader = &mut of.leaders[usize_of(asked.shard)];
        let pending = of.slots[slot].as_mut().expect("under way");
        let pause = match refusal {
            Refusal::NotLeader { leader: named, .. } => {
                let named = named.and_then(|node| usize::try_from(node).ok()?.checked_sub(1));
                *leader = named.filter(|node| *node < nodes);
                if leader.is_some() { 1 } else { 50 * MS }
            }
            Refusal::Busy { retry_after_ms } => u64::from(retry_after_ms) * MS,
            Refusal::Unavailable { .. } | Refusal::WrongShard { .. } => {
                *leader = None;
                100 * MS
            }
            Refusal::Timeout | Refusal::Internal { .. } => {
                pending.doubt();
                *leader = None;
                20 * MS
            }
            // Disk space will not be available soon, so the client gives up at once.
            Refusal::DiskFull { .. } if self.nearly_full.is_some() => {
                self.give_up(client, slot);
                return Ok(());
            }
            Refusal::DiskFull { .. } => 100 * MS,
            Refusal::PositionRequired { position } => {
                of.positions[usize_of(asked.shard)] = position;
                1
            }
            // The session table no longer knows whether an earlier attempt was executed.
            Refusal::SessionExpired if pending.doubtful => {
                self.give_up(client, slot);
                return Ok(());
            }
            Refusal::SessionExpired => {
                of.positions[usize_of(asked.shard)] = 0;
                // Each attempt is an entry, and so makes the shard forget more. The client library backs off as far.
                if pending.attempts < ATTEMPTS_MAX { 1 } else { 250 * MS }
            }
            // A scan with values has met a collection.
            Refusal::Conflict { why }
                if why.starts_with("WRONGTYPE") && matches!(pending.operation.op, Op::Scan { .. }) =>
            {
                self.finish(client, slot, &[]);
                return Ok(());
            }
            Refusal::Conflict { why } if why == SEVERAL_SHARDS && self.queues.poppers.on_split(client) => {
                self.finish(client, slot, &[]);
                return Ok(());
            }
            // A split has come between the slots of a pipeline's scripts. A Redis client gets `TRYAGAIN`.
            Refusal::Conflict { why }
                if why == SEVERAL_SHARDS && has_several_slots(&pending.operation.op) =>
            {
                self.give_up(client, slot);
                return Ok(());
            }
            // Any other refusal is an error: all stamps in use are above `acked_below`, and all requests are
            // valid and small.
            refusal => {
                let detail = format!("{:?} was refused: {refusal}", pending.operation.op);
                return violated("valid requests are not refused permanently", detail);
            }
        };
        let pause = self.workload.rng.around(pause.max(MS));
        self.again(client, slot, pause);
        Ok(())
    }
}

pub(super) fn keys_of(op: &Op) -> Vec<Bytes> {
    match op {
        Op::Get { key, .. } | Op::Exists { key, .. } => vec![key.clone()],
        Op::Write { mutations, .. } => mutations.iter().map(|mutation| mutation.key().clone()).collect(),
        _ => Vec::new(),
    }
}

/// Returns the slots by which an operation is routed.
fn slots_of(op: &Op) -> Vec<u16> {
    match op {
        Op::Execute { program, .. } => vec![program.slot],
        op => keys_of(op).iter().map(|key| slot_of(key)).collect(),
    }
}

pub(super) fn shard_of(map: &ClusterMap, slot: u16) -> u32 {
    let listed = map.shards.iter().find(|info| info.slots.is_some_and(|slots| slots.contains(slot)));
    listed.expect("every slot is some shard's").id
}

fn outcome_name(reply: &Reply) -> &'static str {
    match &reply.result {
        Ok(Answer::Written { .. }) => "to client: written",
        Ok(_) => "to client: answered",
        Err(Refusal::NotLeader { .. }) => "to client: not leader",
        Err(Refusal::Busy { .. }) => "to client: busy",
        Err(Refusal::Timeout) => "to client: timeout",
        Err(_) => "to client: refused",
    }
}

/// True for a pipeline of scripts that names more than one slot.
fn has_several_slots(op: &Op) -> bool {
    matches!(op, Op::Execute { program, .. } if request::slots(program).any(|slot| slot != program.slot))
}
