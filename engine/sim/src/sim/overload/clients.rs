//! The clients of an overloaded cluster. Each belongs to a node, and shares its knowledge of the leaders.
//!
//! Properties: each write succeeds or is refused as busy, within a bound. Its outcome is never unknown. Among faults, the
//! clients drop a write instead.

use std::collections::BTreeMap;

use bytes::Bytes;
use net::protocol::{Access, Mutation, Op, Program, ProgramCommand, Refusal, Reply, WriteConsistency};
use net::slot::slot_of;

use super::{Overload, WRITE_WORK};
use crate::core::ConnectionId;
use crate::machine::directive;
use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::{MS, SECOND};
use crate::sim::requests::write_op;
use crate::sim::trace::note;
use crate::sim::workload::{Asked, Kind};
use crate::sim::world::{Happening, World, index_of};
use crate::width::{u64_of, usize_of};

/// The connection of all these clients.
pub const CONNECTION: ConnectionId = ConnectionId(u64::MAX - 2);
/// Limit on the time of one request. The client library repeats it then, and no longer knows its outcome.
const REQUEST_MAX: u64 = 2 * SECOND;
/// Limit on the time of a write of the load, with its requests to other nodes.
const WRITE_MAX: u64 = 5 * SECOND;
/// The rate of clients that do not wait, in multiples of what fast nodes apply.
const EXCESS: u64 = 3;
const KEYS: u64 = 1_000;
const SCRIPT: &str = "return redis.call('INCR', KEYS[1])";

/// The writes of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writes {
    /// They are answered when the leader has applied them.
    Programs,
    /// Two puts each. They are answered when they are committed, so no client waits for a state machine.
    Puts,
    Scripts,
    /// All of these, and single puts, which form bundles.
    Mixed,
}

/// Timers of the clients.
pub enum Step {
    /// A client of this node begins a write.
    Begin(usize),
    /// A write is sent again.
    Repeat(Box<Write>),
}

/// A write in progress.
pub struct Write {
    /// The node of its client.
    home: usize,
    asked: Asked,
    op: Op,
    /// True if it is no part of the load, and so must succeed.
    is_probe: bool,
    deadline: u64,
}

/// The state of all clients.
#[derive(Default)]
pub struct Clients {
    /// The load of a run that has faults too.
    pub(super) surge: Option<Overload>,
    /// Set while the load lasts.
    load: Option<Overload>,
    /// The assumed leader, by the clients' node and shard.
    leaders: BTreeMap<(usize, u32), usize>,
    /// By request: its write, its node, and the time at which it was sent.
    sent: BTreeMap<u64, (Write, usize, u64)>,
    /// The time of the last successful write, by shard.
    pub(super) succeeded_at: BTreeMap<u32, u64>,
}

impl Clients {
    pub fn new(surge: Option<Overload>) -> Clients {
        Clients { surge, ..Clients::default() }
    }

    /// True while the load lasts.
    pub(in crate::sim) fn is_on(&self) -> bool {
        self.load.is_some()
    }

    /// True if a request has no answer yet, and its connection is not lost.
    pub(in crate::sim) fn awaits(&self, request: net::types::RequestId) -> bool {
        self.sent.contains_key(&request.0)
    }
}

impl World {
    pub(super) fn begin_load(&mut self, overload: Overload) {
        self.load.load = Some(overload);
        let clients = (overload.round / self.time_per_write(overload)).max(u64_of(self.nodes.len()));
        note!(self.now, 0, 0, "load", clients = clients, cost = overload.cost, shards = overload.hot_shards);
        for client in 0..usize_of(clients) {
            let delay = self.streams.costs.below(100 * MS);
            self.after(delay, Happening::Load(Step::Begin(client % self.nodes.len())));
        }
    }

    pub(super) fn end_load(&mut self) {
        self.load.load = None;
    }

    /// Returns the inverse of the rate at which fast nodes apply writes.
    fn time_per_write(&self, overload: Overload) -> u64 {
        WRITE_WORK * overload.cost / u64::from(overload.hot_shards.min(self.setup.plan.cores))
    }

    /// Handles a timer.
    pub(in crate::sim) fn on_load_step(&mut self, step: Step) -> Verdict {
        match (step, self.load.load) {
            (Step::Repeat(write), _) => self.send_write(*write),
            (Step::Begin(_), None) => Ok(()),
            (Step::Begin(home), Some(overload)) => {
                if overload.round == 0 {
                    let mean = self.time_per_write(overload) * u64_of(self.nodes.len()) / EXCESS;
                    let pause = self.streams.costs.below(2 * mean);
                    self.after(pause, Happening::Load(Step::Begin(home)));
                }
                let shard = 1 + self.streams.costs.below_u32(overload.hot_shards);
                let (asked, op) = self.make_up_write(shard, overload.writes);
                self.send_write(Write { home, asked, op, is_probe: false, deadline: self.now + WRITE_MAX })
            }
        }
    }

    /// Sends a write that must succeed within `limit`.
    pub(super) fn probe(&mut self, shard: u32, limit: u64) -> Verdict {
        let (asked, op) = self.make_up_write(shard, Writes::Programs);
        let home = self.streams.costs.index(self.nodes.len());
        self.send_write(Write { home, asked, op, is_probe: true, deadline: self.now + limit })
    }

    fn make_up_write(&mut self, shard: u32, writes: Writes) -> (Asked, Op) {
        let rng = &mut self.streams.costs;
        let mut names = std::iter::repeat_with(|| format!("load{}", rng.below(KEYS)));
        let name = names.find(|name| self.workload.initial_shard(slot_of(name.as_bytes())) == shard);
        let name = name.expect("the names do not end");
        let key = |suffix: &str| Bytes::from(format!("{{{name}}}{suffix}"));
        let (writes, puts) = match writes {
            Writes::Mixed => *rng.pick(&[
                (Writes::Programs, 0),
                (Writes::Scripts, 0),
                (Writes::Puts, 1),
                (Writes::Puts, 2),
            ]),
            Writes::Puts => (writes, 2),
            _ => (writes, 0),
        };
        let keys: Vec<Bytes> = ["a", "b"].into_iter().take(puts).map(key).collect();
        let consistency = WriteConsistency::Strong;
        let command = |words: &[&'static str]| {
            let args = words.iter().map(|word| Bytes::from(*word)).chain([key("n")]).collect();
            ProgramCommand { namespace: 0, args }
        };
        let execute = |commands| Op::Execute {
            program: Program { slot: slot_of(name.as_bytes()), watched: Vec::new(), commands },
            consistency: Access::Write(consistency),
        };
        let (kind, op) = match writes {
            Writes::Programs => (Kind::Program, execute(vec![command(&["INCR"])])),
            Writes::Scripts => (
                Kind::Other,
                execute(vec![directive::new(directive::CALLER, []), command(&["EVAL", SCRIPT, "1"])]),
            ),
            Writes::Puts | Writes::Mixed => {
                let put = |key: &Bytes| Mutation::Put { key: key.clone(), value: key.clone(), ttl_ms: None };
                (Kind::Write(consistency), write_op(keys.iter().map(put).collect()))
            }
        };
        (Asked { shard, keys, kind, whose: (usize::MAX, 0) }, op)
    }

    fn send_write(&mut self, write: Write) -> Verdict {
        if self.load.surge.is_none() {
            write.check_deadline(self.now)?;
        }
        let (shard, count) = (write.asked.shard, self.nodes.len());
        let first = self.load.leaders.get(&(write.home, shard)).copied().unwrap_or(write.home);
        let node = (first..first + count).map(|node| node % count).find(|node| self.nodes[*node].up);
        let (Some(node), Some(delay), true) = (node, self.network.client_delay(), self.now <= write.deadline)
        else {
            self.end_write(&write, 100 * MS);
            return Ok(());
        };
        if let (Op::Execute { program, .. }, Kind::Program) = (&write.op, write.asked.kind) {
            self.oracle.note_program(None, program);
        }
        let id = self.workload.register(write.asked.clone());
        self.send_request(delay, node, CONNECTION, self.request(id, shard, write.op.clone()));
        self.load.sent.insert(id.0, (write, node, self.now));
        Ok(())
    }

    /// Handles an answer.
    pub(in crate::sim) fn on_load_reply(&mut self, reply: Reply) -> Verdict {
        if self.load.surge.is_none() {
            self.check_waiting_writes(reply.id.0..=reply.id.0)?;
        }
        self.workload.unregister(reply.id);
        let (write, node, sent) = self.load.sent.remove(&reply.id.0).expect("a request has one answer");
        let (shard, id) = (write.asked.shard, self.nodes[node].id);
        note!(
            self.now,
            id,
            0,
            "load answered",
            shard = shard,
            ms = (self.now - sent) / MS,
            ok = reply.result.is_ok()
        );
        let pause = match reply.result {
            Ok(_) => {
                self.load.succeeded_at.insert(shard, self.now);
                self.end_write(&write, 0);
                return Ok(());
            }
            Err(Refusal::Busy { retry_after_ms }) if !write.is_probe => {
                self.end_write(&write, u64::from(retry_after_ms) * MS);
                return Ok(());
            }
            Err(Refusal::Busy { retry_after_ms }) => u64::from(retry_after_ms) * MS,
            Err(Refusal::NotLeader { leader: Some(leader), .. }) if self.nodes[index_of(leader)].up => {
                self.load.leaders.insert((write.home, shard), index_of(leader));
                MS
            }
            Err(Refusal::NotLeader { .. } | Refusal::Unavailable { .. }) => 100 * MS,
            Err(_) if self.load.surge.is_some() => {
                self.end_write(&write, 100 * MS);
                return Ok(());
            }
            Err(refusal) => {
                let detail = format!("node {id} has answered {:?} with: {refusal}", write.op);
                return violated("overload leaves no outcome unknown", detail);
            }
        };
        self.after(pause, Happening::Load(Step::Repeat(Box::new(write))));
        Ok(())
    }

    fn end_write(&mut self, write: &Write, pause: u64) {
        if !write.is_probe && self.load.load.is_some_and(|overload| overload.round > 0) {
            self.after(pause, Happening::Load(Step::Begin(write.home)));
        }
    }

    /// Crashes a node, and ends the writes that were sent to it.
    pub(super) fn crash_under_load(&mut self, crashed: usize) {
        self.crash(crashed);
        let lost: Vec<_> = self.load.sent.extract_if(.., |_, (_, node, _)| *node == crashed).collect();
        lost.iter().for_each(|(_, (write, ..))| self.end_write(write, 0));
    }

    /// Checks that none of these requests has waited for too long.
    pub(super) fn check_waiting_writes(&self, requests: impl std::ops::RangeBounds<u64>) -> Verdict {
        for (write, node, sent) in self.load.sent.range(requests).map(|(_, sent)| sent) {
            write.check_deadline(self.now)?;
            if self.now - sent > REQUEST_MAX {
                let (node, ms) = (self.nodes[*node].id, (self.now - sent) / MS);
                let detail =
                    format!("node {node} has held a write of shard {} for {ms} ms", write.asked.shard);
                return violated(ANSWERED, detail);
            }
        }
        Ok(())
    }
}

const ANSWERED: &str = "an overloaded cluster answers in time";

impl Write {
    fn check_deadline(&self, now: u64) -> Verdict {
        if now <= self.deadline {
            return Ok(());
        }
        let property = if self.is_probe { "a shard without load has its normal latency" } else { ANSWERED };
        violated(property, format!("a write of shard {} has not ended", self.asked.shard))
    }
}
