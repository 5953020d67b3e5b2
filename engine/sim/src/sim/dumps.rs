//! Dumps and loads among the faults. They send the requests of `ringkv dump` and `ringkv load`, in the same order.
//!
//! Properties:
//! - The accounts in a dump have the sum 0, also if transactions were open at its cut. A recovered cluster completes a dump.
//! - A shard confirms a raise of its versions only when that is committed. They never fall again (`oracle::reference`).

use std::collections::BTreeMap;

use bytes::Bytes;
use net::protocol::{Answer, Op, ReadConsistency, Refusal, Reply};
use net::slot::SLOT_COUNT;
use net::types::RequestId;

use super::Feature;
use super::clock::EPOCH_MS;
use super::convergence::RECOVERS;
use super::oracle::{Verdict, violated};
use super::plan::{MS, Plan, SECOND};
use super::rng::Rng;
use super::trace::note;
use super::transactions::{ACCOUNTS, SUM};
use super::world::{Happening, World, index_of};
use crate::cluster::backup::wire::{Ask, HOLD_MS_MAX, Told};
use crate::cluster::level;
use crate::cluster::recovery::first_index;
use crate::core::ConnectionId;
use crate::core::views::{Export, Position, opening_at_cut};
use crate::machine::transaction::Prepared;

/// The connection of all requests.
pub const CONNECTION: ConnectionId = ConnectionId(u64::MAX - 6);
const TICK: u64 = 20 * MS;
/// Time after which a dump that gets no further is given up.
const STAGE_MAX: u64 = 3 * SECOND;
/// Time between two loads. Within it, each shard is asked for the same version several times.
const LOAD_PERIOD: u64 = 2 * SECOND;
/// The time of a load is so far in the past that the clock of a later restore is not behind it.
const LOAD_AGE_MS: u64 = 60_000;

/// The clients of a run.
pub struct Dumps {
    rng: Rng,
    /// The time of the next dump, and of the first load; `None` if there is none.
    dump_at: Option<u64>,
    loads_from: Option<u64>,
    dump: Option<Dump>,
    /// True while the recovered cluster still needs to give a dump.
    is_awaited: bool,
    last_request: u64,
    /// By request: the shard, and the version that it must have reached when it confirms.
    raises: BTreeMap<u64, (u32, u64)>,
    /// The views that nodes have opened, whether or not the answer has arrived. They keep value files.
    views: Vec<Position>,
}

/// All shards complete a stage before the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Hold,
    Open,
    Confirm,
    Decisions,
    Finish,
    Read,
}

struct Dump {
    cut: u64,
    stage: Stage,
    deadline: u64,
    /// In the order of their slots.
    shards: Vec<Shard>,
    committed: Vec<Prepared>,
    sum: i64,
}

#[derive(Default)]
struct Shard {
    id: u32,
    first: u16,
    held: u64,
    /// The next page of its view.
    page: Option<Export>,
    /// The last request, and the time of the next one; `None` if the shard has completed the stage.
    request: u64,
    due_at: Option<u64>,
}

impl Dumps {
    pub fn draw(seed: u64, plan: &Plan) -> Dumps {
        let mut rng = Rng::new(seed, "dumps");
        Dumps {
            dump_at: Feature::Dumps.is_in(seed).then_some(0),
            loads_from: Feature::Loads.is_in(seed).then(|| rng.below(plan.length / 2 + 1)),
            dump: None,
            is_awaited: false,
            last_request: 0,
            raises: BTreeMap::new(),
            views: Vec::new(),
            rng,
        }
    }
}

fn scan(start: Bytes, limit: u32, consistency: ReadConsistency) -> Op {
    Op::Scan { start, end: None, limit, consistency, keys_only: false }
}

impl Dump {
    /// Returns the next request of a shard, with the node of its view if it needs that.
    fn request(&self, shard: &Shard, rng: &mut Rng) -> (Op, Option<u64>) {
        let (start, page) = match (self.stage, &shard.page) {
            (Stage::Hold, _) => return (Ask::Hold { ms: HOLD_MS_MAX }.reader_op(shard.id), None),
            (Stage::Confirm, _) => return (Ask::Confirm { index: shard.held }.reader_op(shard.id), None),
            (Stage::Open, _) | (_, None) => {
                let consistency = *rng.pick(&[ReadConsistency::Linearizable, ReadConsistency::Follower]);
                return (scan(opening_at_cut(shard.first, self.cut), 0, consistency), None);
            }
            (Stage::Decisions, Some(page)) => (page.position.finishing(&[]), page),
            (Stage::Finish, Some(page)) => {
                let slots = shard.first..=page.position.last_slot;
                let own = self.committed.iter().copied().filter(|part| slots.contains(&part.slot));
                (page.position.finishing(&Vec::from_iter(own)), page)
            }
            (Stage::Read, Some(page)) => (page.wire(), page),
        };
        (scan(start, *rng.pick(&[16, 256]), ReadConsistency::Stale), Some(page.position.node))
    }

    /// Takes the answer of the shard at a position. Returns true if that shard has completed the stage.
    fn on_answer(&mut self, at: usize, answer: Answer) -> bool {
        let shard = &mut self.shards[at];
        let Answer::Scan { items, next, .. } = &answer else { panic!("a scan has the answer {answer:?}") };
        let next = next.clone().unwrap_or_default();
        match self.stage {
            Stage::Hold => {
                let Some(Told::Held { index, .. }) = Told::of(answer) else { panic!("no answer to a hold") };
                shard.held = index;
            }
            Stage::Open => shard.page = Some(Export::start(Position::of_wire(&next).expect("a view"))),
            Stage::Decisions => self.committed.extend(Prepared::decode(&next).expect("prepares")),
            Stage::Confirm | Stage::Finish => {}
            Stage::Read => {
                for item in items.iter().filter(|item| ACCOUNTS.iter().any(|it| item.key == *it)) {
                    self.sum +=
                        String::from_utf8_lossy(&item.value.data[2..]).parse::<i64>().expect("a number");
                }
                shard.page = Export::of_wire(&next).filter(|it| (it.space, it.position.namespace) == (0, 0));
                return shard.page.is_none();
            }
        }
        true
    }

    /// False if a shard was split since the dump has read the map.
    fn has_all_slots(&self) -> bool {
        let ends = self.shards.iter().skip(1).map(|it| it.first).chain([SLOT_COUNT]);
        self.shards.iter().filter_map(|it| it.page.as_ref()).map(|it| it.position.last_slot + 1).eq(ends)
    }

    fn enter(&mut self, stage: Stage, now: u64) {
        (self.stage, self.deadline) = (stage, now + STAGE_MAX);
        self.shards.iter_mut().for_each(|shard| shard.due_at = Some(now));
    }
}

impl World {
    /// Lets the clients continue, and schedules the next call.
    pub(super) fn tick_dumps(&mut self) {
        self.dumps.loads_from.take_if(|_| self.healed);
        let Dumps { dump_at, loads_from, is_awaited, .. } = self.dumps;
        if dump_at.or(loads_from).is_none() {
            return;
        }
        self.after(TICK, Happening::Dumps(None));
        let is_possible = self.newest_map().level >= level::WHOLE_DUMPS;
        if is_possible && loads_from.is_some_and(|from| from <= self.now) && self.dumps.rng.chance(100_000) {
            self.raise_versions();
        }
        let is_due = if self.healed { is_awaited } else { dump_at.is_some_and(|at| at <= self.now) };
        match &self.dumps.dump {
            Some(dump) if dump.deadline <= self.now => self.end_dump(),
            None if is_possible && is_due => self.begin_dump(),
            _ => {}
        }
        self.continue_dump();
    }

    /// Demands one more dump, and ends the clients.
    pub(super) fn await_dump(&mut self) -> Verdict {
        self.dumps.is_awaited = self.dumps.dump_at.is_some();
        let problem = |world: &World| world.dumps.is_awaited.then(|| "no dump is complete".to_owned());
        self.run_until_solved(self.now + 60 * SECOND, TICK, RECOVERS, problem)
    }

    fn raise_versions(&mut self) {
        let shard = 1 + self.dumps.rng.below_u32(self.oracle.shards() - 1);
        let ms = EPOCH_MS.cast_unsigned() - LOAD_AGE_MS + (self.now - self.now % LOAD_PERIOD) / MS;
        let request = self.send_for_dumps(shard, Ask::Raise { ms }.reader_op(shard), None);
        self.dumps.raises.insert(request, (shard, first_index(ms * 1_000)));
    }

    fn begin_dump(&mut self) {
        let listed = self.newest_map().shards.iter();
        let mut shards = Vec::from_iter(
            listed.filter_map(|it| Some(Shard { id: it.id, first: it.slots?.first, ..Shard::default() })),
        );
        shards.sort_unstable_by_key(|shard| shard.first);
        let (cut, stage) = (self.dumps.rng.next(), Stage::Hold);
        let dump = Dump { cut, stage, deadline: 0, shards, committed: Vec::new(), sum: 0 };
        self.dumps.dump.insert(dump).enter(stage, self.now);
    }

    /// Sends the requests that are due. Like the client library, it repeats those without an answer.
    fn continue_dump(&mut self) {
        let Some(mut dump) = self.dumps.dump.take() else { return };
        for at in 0..dump.shards.len() {
            if dump.shards[at].due_at.is_some_and(|due_at| due_at <= self.now) {
                let (op, node) = dump.request(&dump.shards[at], &mut self.dumps.rng);
                let shard = &mut dump.shards[at];
                shard.request = self.send_for_dumps(shard.id, op, node);
                shard.due_at = Some(self.now + self.dumps.rng.between(50 * MS, 600 * MS));
            }
        }
        self.dumps.dump = Some(dump);
    }

    fn end_dump(&mut self) {
        self.dumps.dump = None;
        let pause = self.dumps.rng.around(SECOND / 2);
        self.dumps.dump_at = self.dumps.dump_at.map(|_| self.now + pause);
        for view in std::mem::take(&mut self.dumps.views) {
            let op = scan(view.wire(), 0, ReadConsistency::Stale);
            self.send_request(0, index_of(view.node), CONNECTION, self.request(RequestId(0), view.shard, op));
        }
    }

    /// Sends a request to `node`, or else to any replica that may answer it, such as a deposed leader. Returns its id.
    fn send_for_dumps(&mut self, shard: u32, op: Op, node: Option<u64>) -> u64 {
        let needs_leader = !matches!(op, Op::Scan { consistency: ReadConsistency::Follower, .. });
        let answers = |node: &usize| {
            self.replica_on(*node, shard).is_some_and(|it| it.raft.is_leader() || !needs_leader)
        };
        let nodes = Vec::from_iter((0..self.nodes.len()).filter(answers));
        let node = node.map(index_of).or_else(|| (!nodes.is_empty()).then(|| *self.dumps.rng.pick(&nodes)));
        self.dumps.last_request += 1;
        let id = self.dumps.last_request;
        if let Some((node, delay)) = node.zip(self.network.client_delay()) {
            self.send_request(delay, node, CONNECTION, self.request(RequestId(id), shard, op));
        }
        id
    }

    /// Checks a reply that leaves a node, and sends it on its way.
    pub(super) fn send_dumps_reply(&mut self, reply: Reply) -> Verdict {
        if let Some((shard, wanted)) = self.dumps.raises.get(&reply.id.0).filter(|_| reply.result.is_ok()) {
            self.counts.raises += 1;
            let reached = self.oracle.version(*shard);
            if reached < *wanted {
                let detail = format!("shard {shard} confirms {wanted} at version {reached}");
                return violated("a confirmed raise of the versions is committed", detail);
            }
        } else if let Ok(Answer::Scan { next: Some(next), .. }) = &reply.result {
            self.dumps.views.extend(Position::of_wire(next));
        }
        if self.dumps.dump.is_none() && !self.dumps.views.is_empty() {
            self.end_dump();
        } else if let Some(delay) = self.network.client_delay() {
            self.after(delay, Happening::Dumps(Some(Box::new(reply))));
        }
        Ok(())
    }

    pub(super) fn on_dumps_reply(&mut self, reply: Reply) -> Verdict {
        let (Some(dump), now) = (&mut self.dumps.dump, self.now) else { return Ok(()) };
        let is_asking = |shard: &Shard| shard.request == reply.id.0 && shard.due_at.is_some();
        let Some(at) = dump.shards.iter().position(is_asking) else { return Ok(()) };
        dump.shards[at].due_at = match reply.result {
            Ok(answer) => (!dump.on_answer(at, answer)).then_some(now),
            Err(Refusal::NotLeader { .. } | Refusal::Unavailable { .. } | Refusal::Busy { .. }) => {
                Some(now + TICK)
            }
            Err(_) => {
                self.end_dump();
                return Ok(());
            }
        };
        if dump.shards.iter().all(|shard| shard.due_at.is_none()) {
            match dump.stage {
                Stage::Hold => dump.enter(Stage::Open, now),
                Stage::Open => dump.enter(Stage::Confirm, now),
                Stage::Confirm if dump.has_all_slots() => dump.enter(Stage::Decisions, now),
                Stage::Confirm => self.end_dump(),
                Stage::Decisions => dump.enter(Stage::Finish, now),
                Stage::Finish => dump.enter(Stage::Read, now),
                Stage::Read if dump.sum != 0 => {
                    return violated(SUM, format!("it is {} in a dump with {:?}", dump.sum, dump.committed));
                }
                Stage::Read => {
                    note!(now, 0, 0, "dump", cut = dump.cut);
                    self.counts.dumps += 1;
                    self.dumps.dump_at.take_if(|_| std::mem::take(&mut self.dumps.is_awaited));
                    self.end_dump();
                }
            }
        }
        self.continue_dump();
        Ok(())
    }
}
