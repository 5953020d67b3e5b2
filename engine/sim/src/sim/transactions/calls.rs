//! The client of jobs and steps. It gives each write a stamp, and repeats it with that stamp until it gives up.
//!
//! A native transaction is a call too: each of its attempts starts a coordinator in place of a request.

use std::collections::BTreeMap;

use net::protocol::{Answer, Op, Refusal, Reply, Request, SessionStamp, WriteConsistency};
use net::slot::slot_of;
use net::types::RequestId;

use super::coordinators::Member;
use super::jobs::Job;
use super::{CONNECTION, Step};
use crate::convert::{LOCKED, SEVERAL_SHARDS};
use crate::machine::directive;
use crate::scripting::has_scripts;
use crate::sim::client::{keys_of, shard_of};
use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::{MS, SECOND};
use crate::sim::rng::Rng;
use crate::sim::trace::note;
use crate::sim::world::{Happening, World, index_of};
use crate::transaction::StepResult;
use crate::width::u64_of;

const ATTEMPTS_MAX: u32 = 8;

/// The receiver of a result.
pub(super) enum Owner {
    Job(Job),
    /// A run, and the position of the step among those that it has sent side by side.
    Step(u64, usize),
    /// Likewise, a connection.
    Connection(u64, usize),
    /// The request outlives its sender.
    Nobody,
}

pub(super) struct Client {
    /// By the id of their last attempt, or of their pause.
    calls: BTreeMap<u64, Call>,
    /// The id of each session, and its last sequence number.
    sessions: [(u64, u64); 3],
    /// By shard: the assumed leader, and a committed position.
    leaders: BTreeMap<u32, usize>,
    positions: BTreeMap<u32, u64>,
}

pub(super) struct Call {
    owner: Owner,
    op: Op,
    /// The shard and the node of a step that has its client's stamp. It is sent once.
    pub chosen: Option<(u32, usize)>,
    /// Session and sequence number, from the first attempt of a write on.
    stamp: Option<(u64, u64)>,
    /// The shard of the last attempt, and its position from before the first one that may have been executed.
    shard: u32,
    since: u64,
    attempts: u32,
    is_sent: bool,
    is_doubtful: bool,
}

impl Call {
    pub fn new(owner: Owner, op: Op) -> Call {
        let (is_sent, is_doubtful) = (false, false);
        Call { owner, op, chosen: None, stamp: None, shard: 0, since: 0, attempts: 0, is_sent, is_doubtful }
    }

    fn slot(&self) -> u16 {
        match &self.op {
            Op::Execute { program, .. } => program.slot,
            Op::Write { mutations, .. } => slot_of(mutations[0].key()),
            Op::Get { key, .. } => slot_of(key),
            other => unreachable!("no job sends {other:?}"),
        }
    }
}

impl Client {
    pub fn new(rng: &mut Rng) -> Client {
        let sessions = [(); 3].map(|()| (rng.next() | 1, 0));
        Client { calls: BTreeMap::new(), sessions, leaders: BTreeMap::new(), positions: BTreeMap::new() }
    }

    pub fn jobs(&self) -> usize {
        self.calls.values().filter(|call| matches!(call.owner, Owner::Job(_))).count()
    }

    pub fn is_idle(&self) -> bool {
        self.calls.is_empty()
    }

    /// Stamps the next attempt of a write, which goes to `shard`.
    fn stamp(&mut self, call: &mut Call, shard: u32, rng: &mut Rng) {
        let (client, sequence) = *call.stamp.get_or_insert_with(|| {
            let session = &mut self.sessions[rng.index(3)];
            session.1 += 1;
            *session
        });
        if !call.is_doubtful {
            call.since = self.positions.get(&shard).copied().unwrap_or(0);
        } else if call.shard != shard {
            call.since = 0;
        }
        let open = self.calls.values().filter_map(|it| it.stamp).filter(|it| it.0 == client);
        let acked_below = open.fold(sequence, |least, it| least.min(it.1));
        let (retry, since) = (call.is_doubtful, Some(call.since));
        call.op.set_stamp(SessionStamp { client, sequence, acked_below, retry, since });
    }
}

impl World {
    /// Sends a call after a pause.
    pub(super) fn call(&mut self, call: Call, pause: u64) {
        let id = self.transactions.new_id();
        self.transactions.client.calls.insert(id, Call { is_sent: false, ..call });
        self.after(pause, Happening::Transactions(Step::Repeat(id)));
    }

    pub(super) fn repeat_call(&mut self, id: u64) -> Verdict {
        let own = &mut self.transactions;
        if own.client.calls.get(&id).is_some_and(|call| call.is_sent) {
            return self.on_call_result(id, Err(Refusal::Timeout));
        }
        match own.client.calls.remove(&id) {
            Some(Call { owner: Owner::Step(run, _), .. }) if !self.is_coordinating(run) => Ok(()),
            Some(call) => self.send_attempt(call),
            None => Ok(()),
        }
    }

    /// Sends an attempt, by the map of a random node.
    fn send_attempt(&mut self, mut call: Call) -> Verdict {
        let [known, any] = [(); 2].map(|()| self.transactions.rng.index(self.nodes.len()));
        let map = self.nodes[known].map.as_deref().unwrap_or(&self.setup.map);
        let (shard, epoch) = (call.chosen.map_or_else(|| shard_of(map, call.slot()), |it| it.0), map.epoch);
        let (id, leader) = (self.transactions.new_id(), self.leader_of(shard));
        let (client, rng) = (&mut self.transactions.client, &mut self.transactions.rng);
        let assumed = client.leaders.get(&shard).copied().or(leader);
        let assumed = assumed.filter(|_| !rng.chance(if call.op.is_write() { 50_000 } else { 300_000 }));
        let node = call.chosen.map_or(assumed.unwrap_or(any), |it| it.1);
        let own_core = self.nodes[node].core_of(shard);
        let core = if rng.coin() { own_core } else { rng.index(self.nodes[node].cores.len()) };
        if call.op.is_write() && call.chosen.is_none() {
            client.stamp(&mut call, shard, rng);
        }
        // A client notices at once that a node is down.
        let patience = match self.nodes[node].up {
            true if self.healed => 3 * SECOND,
            true => rng.between(100 * MS, 1_500 * MS),
            false => 50 * MS,
        };
        let (op, is_native) = (call.op.clone(), directive::is_transaction(&call.op));
        if let Op::Execute { program, .. } = &op
            && matches!(
                (&call.owner, call.stamp, call.attempts, is_native),
                (Owner::Job(_) | Owner::Connection(..), Some(_), 0, false)
            )
        {
            self.oracle.note_program(call.stamp, program);
        }
        client.calls.insert(id, Call { shard, attempts: call.attempts + 1, is_sent: true, ..call });
        self.after(patience, Happening::Transactions(Step::Repeat(id)));
        note!(self.now, 0, 0, "call", id = id, of = shard, node = self.nodes[node].id);
        match (op, self.network.client_delay()) {
            (_, None) => {}
            (Op::Execute { program, .. }, _) if is_native => {
                return self.begin_run(vec![(program, Member::Native(id, shard))], node);
            }
            (op, Some(delay)) => {
                let request = Box::new(Request { id: RequestId(id), shard, epoch, namespace: 0, op });
                self.after(delay, Happening::Request { node, core, connection: CONNECTION, request });
            }
        }
        Ok(())
    }

    /// Checks a reply that leaves a node, and sends it on its way.
    pub(in crate::sim) fn send_call_reply(&mut self, node: usize, reply: Reply) -> Verdict {
        let call = self.transactions.client.calls.get(&reply.id.0);
        // A script that writes nothing has no entry, and a coordinator answers for several.
        let call =
            call.filter(|it| it.op.is_write() && !has_scripts(&it.op) && !directive::is_transaction(&it.op));
        if let (Some(call), Ok(answer @ (Answer::Written { index, .. } | Answer::Executed { index, .. }))) =
            (call, &reply.result)
        {
            let (node, consistency) = (self.nodes[node].id, WriteConsistency::Strong);
            self.oracle.observe_claim(
                (node, call.shard),
                consistency,
                &keys_of(&call.op),
                (*index, answer),
            )?;
        }
        if let Some(delay) = self.network.client_delay() {
            self.after(delay, Happening::Transactions(Step::Reply(Box::new(reply))));
        }
        Ok(())
    }

    pub(super) fn on_call_result(&mut self, id: u64, result: StepResult) -> Verdict {
        let client = &mut self.transactions.client;
        let Some(mut call) = client.calls.remove(&id) else { return Ok(()) };
        let Err(refusal) = &result else { return self.pass_result(call, result) };
        // An attempt without a position cannot have been executed.
        call.is_doubtful |= refusal.may_have_executed() && call.since != 0;
        let pause = match refusal {
            Refusal::NotLeader { leader: Some(node), .. } if *node <= u64_of(self.nodes.len()) => {
                client.leaders.insert(call.shard, index_of(*node));
                Some(MS)
            }
            Refusal::NotLeader { .. }
            | Refusal::WrongShard { .. }
            | Refusal::Unavailable { .. }
            | Refusal::Timeout
            | Refusal::Internal { .. } => {
                client.leaders.remove(&call.shard);
                Some(50 * MS)
            }
            Refusal::Busy { retry_after_ms } => Some(u64::from(*retry_after_ms) * MS),
            Refusal::PositionRequired { position } => {
                client.positions.insert(call.shard, *position);
                Some(MS)
            }
            Refusal::SessionExpired => {
                client.positions.remove(&call.shard);
                (!call.is_doubtful).then_some(MS)
            }
            Refusal::Conflict { why } if why == LOCKED || why == SEVERAL_SHARDS => None,
            Refusal::DiskFull { .. } => None,
            _ => {
                let detail = format!("{:?} was refused: {refusal}", call.op);
                return violated("valid requests are not refused permanently", detail);
            }
        };
        match pause.filter(|_| call.chosen.is_none() && call.attempts < ATTEMPTS_MAX) {
            Some(pause) => {
                let pause = self.transactions.rng.around(pause.max(MS));
                self.call(call, pause);
                Ok(())
            }
            None if call.is_doubtful => self.pass_result(call, Err(Refusal::Timeout)),
            None => self.pass_result(call, result),
        }
    }

    fn pass_result(&mut self, call: Call, result: StepResult) -> Verdict {
        if let (Owner::Step(..), Ok(Answer::Executed { index, .. })) = (&call.owner, &result) {
            self.transactions.client.positions.insert(call.shard, *index);
        }
        match call.owner {
            Owner::Job(job) => self.end_job(&job, result),
            Owner::Step(run, position) => self.on_step_result(run, position, result),
            Owner::Connection(id, position) => self.on_connection_result(id, position, result),
            Owner::Nobody => Ok(()),
        }
    }
}
