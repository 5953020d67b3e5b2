//! Blocking pops across slots. Some runs have a few applications in one database that only push to their lists.
//!
//! A **popper** blocks on all these lists with the code of the Redis port. It has several clients, because each has one
//! request in flight. The models check each pop. This module checks that the command returns its element, and that it passes
//! over no list that had elements all the time. With [`Feature::Pops`], the lists of a shard share a request until a split
//! divides them. Otherwise each has its own.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use net::map::ClusterMap;
use net::protocol::{Access, Op, Program, ReadConsistency, WriteConsistency};
use net::resp::{Value, decode_value};

use super::jobs::Application;
use super::model::Since;
use super::{HOLD_MS, Member, Queues, operation};
use crate::blocking::{Block, Interruption, Order, Spread};
use crate::machine::directive::Space;
use crate::machine::redis::table;
use crate::sim::Feature;
use crate::sim::client::Client;
use crate::sim::commands::OTHER_NAMESPACE;
use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::{MS, Plan};
use crate::sim::rng::Rng;
use crate::sim::workload::{Kind, Operation};

/// Share of the runs with pops across slots, in parts per million.
const RUNS: u64 = 100_000;
/// Number of poppers. With two, one may be woken for an element that the other must get.
const POPPERS: usize = 2;
/// Pause of a client whose popper has nothing to send.
const IDLE_PAUSE: u64 = 50 * MS;

/// Returns the applications for pops across slots, if the run has any. Each has a slot of its own.
pub(crate) fn draw_applications(first_number: u64, plan: &Plan, seed: u64) -> Vec<Application> {
    let mut rng = Rng::new(seed, "waits of several");
    let count = match rng.chance(RUNS) {
        _ if Feature::Pops.is_in(seed) => rng.between(3, 4),
        true => rng.between(2, 3),
        false => 0,
    };
    let namespace = u8::try_from(rng.below(OTHER_NAMESPACE.into())).expect("few databases");
    let drawn = (0..count).map(|at| Application::spread(first_number + at, namespace, plan, &mut rng));
    BTreeMap::from_iter(drawn.map(|it| (it.slot(), it))).into_values().collect()
}

/// The poppers of a run.
pub struct Poppers {
    rng: Rng,
    all: [Popper; POPPERS],
    /// The popper of each client.
    owners: BTreeMap<usize, usize>,
    shards: Shards,
}

/// The first slots of the shards; `None` if each slot counts as a shard.
struct Shards(Option<Vec<u16>>);

impl Shards {
    fn of(&self, slot: u16) -> u32 {
        let first = self.0.iter().flatten().copied().filter(|first| *first <= slot).max();
        first.unwrap_or(slot).into()
    }
}

#[derive(Default)]
struct Popper {
    spread: Option<Spread>,
    /// For each key: its application, and the model when the command began.
    lists: Vec<(usize, Since)>,
    /// The requests that wait for a free client.
    unsent: VecDeque<Request>,
    /// The part for which a client asks, and whether it writes.
    asking: BTreeMap<usize, (usize, bool)>,
}

struct Request {
    /// `None` for a cancellation.
    part: Option<usize>,
    program: Program,
    is_write: bool,
}

impl Poppers {
    /// Adds the clients of the poppers, and a worker for each of their applications.
    pub(super) fn new(
        applications: &[Application],
        plan: &Plan,
        seed: u64,
        clients: &mut Vec<Client>,
        members: &mut BTreeMap<usize, Member>,
    ) -> Poppers {
        let (mut rng, mut owners) = (Rng::new(seed, "poppers"), BTreeMap::new());
        for application in (0..applications.len()).filter(|at| applications[*at].is_spread) {
            // A cancelled wait keeps its client until the leader answers, so a popper has two clients per list.
            for popper in (0..2 * POPPERS).map(|at| Some(at % POPPERS)).chain([None]) {
                owners.extend(popper.map(|popper| (clients.len(), popper)));
                members
                    .insert(clients.len(), Member { application, consumer: None, job: None, pipeline: None });
                clients.push(Client::new(&mut rng, 1, plan));
            }
        }
        Poppers {
            rng,
            all: Default::default(),
            owners,
            shards: Shards(Feature::Pops.is_in(seed).then(Vec::new)),
        }
    }

    /// Takes note of the shards in a map.
    pub fn follow(&mut self, map: &ClusterMap) {
        if let Some(firsts) = &mut self.shards.0 {
            *firsts = map.shards.iter().filter_map(|it| Some(it.slots?.first)).collect();
        }
    }

    /// Handles a request that was refused because its keys are in several shards. Returns false if it cannot have such keys.
    pub fn on_split(&mut self, client: usize) -> bool {
        let Some(popper) = self.owners.get(&client).map(|at| &mut self.all[*at]) else { return false };
        let Some((part, is_write)) = popper.asking.remove(&client) else { return true };
        let (spread, error) = (popper.spread.as_mut().expect("it asks"), Value::error("TRYAGAIN"));
        spread.on_split(part, error, &|slot| self.shards.of(slot));
        !is_write
    }

    pub fn has(&self, client: usize) -> bool {
        self.owners.contains_key(&client)
    }

    /// Returns the pause before a client's next request; `None` if it belongs to no popper.
    pub fn pause(&mut self, client: usize) -> Option<u64> {
        let popper = &self.all[*self.owners.get(&client)?];
        Some(if popper.unsent.is_empty() { self.rng.around(IDLE_PAUSE) } else { MS })
    }

    /// Passes an answer to its command, and checks the element if it has one.
    pub fn on_answer(
        &mut self,
        client: usize,
        replies: Option<&Bytes>,
        applications: &[Application],
    ) -> Verdict {
        let Some(popper) = self.owners.get(&client).map(|at| &mut self.all[*at]) else { return Ok(()) };
        let Some((part, is_write)) = popper.asking.remove(&client) else { return Ok(()) };
        popper.spread.as_mut().expect("it asks").on_replies(part, replies.cloned());
        let reply = popper.advance(&mut self.rng);
        let popped =
            replies.filter(|_| is_write).and_then(|it| decode_value(&mut it.clone()).expect("replies"));
        let Some(popped @ Value::Array(words)) = &popped else { return Ok(()) };
        if reply.as_ref() != Some(popped) {
            return violated(
                "a popped element is delivered",
                format!("{popped:?} gives the reply {reply:?}"),
            );
        }
        for &(at, since) in &popper.lists {
            let key = applications[at].key("w");
            if words[0] == Value::Bulk(key.clone()) {
                break;
            }
            if !applications[at].model.has_lacked(&key, since) {
                let detail = format!("{popped:?} is popped, although {key:?} had elements all the time");
                return violated("a pop tries its keys in their order", detail);
            }
        }
        Ok(())
    }
}

impl Popper {
    /// Begins a random command on all lists, in a random rotation.
    fn begin(&mut self, applications: &[Application], shards: &Shards, now: u64, rng: &mut Rng) {
        let lists = applications.iter().enumerate().filter(|(_, it)| it.is_spread);
        self.lists = lists.map(|(at, it)| (at, it.model.now())).collect();
        let rotation = rng.index(self.lists.len());
        self.lists.rotate_left(rotation);
        let count = self.lists.len().to_string();
        let (before, after) = match rng.below(3) {
            0 => (vec!["BLPOP"], vec!["0"]),
            1 => (vec!["BRPOP"], vec!["0"]),
            _ => (vec!["BLMPOP", "0", &count], vec!["LEFT", "COUNT", "2"]),
        };
        let word = |word: &str| Bytes::from(word.to_owned());
        let keys = self.lists.iter().map(|(at, _)| applications[*at].key("w"));
        let args =
            Vec::from_iter(before.into_iter().map(word).chain(keys).chain(after.into_iter().map(word)));
        let spec = table::lookup(&args[0]).expect("a command of Redis");
        let namespace = applications[self.lists[0].0].place().0.namespace;
        let block = Block::parse(spec, &args, Space::Sharded, namespace).ok().flatten().expect("it blocks");
        self.spread =
            Some(Spread::new(block.spread().expect("few keys"), now / 1_000, &|slot| shards.of(slot)));
    }

    /// Takes the orders of the command. Returns its reply if it ends with one.
    fn advance(&mut self, rng: &mut Rng) -> Option<Value> {
        for order in self.spread.as_mut()?.next(HOLD_MS) {
            let (part, program, is_write) = match order {
                Order::Read(part, program) => (Some(part), program, false),
                Order::Write(part, program) => (Some(part), program, true),
                Order::Cancel(part, cancellation) => {
                    self.unsent.retain(|request| request.part != Some(part));
                    self.asking.retain(|_, (own, _)| *own != part);
                    // A lost cancellation leaves a waiter that takes a wake-up and no element.
                    let Some(program) = cancellation.filter(|_| !rng.chance(200_000)) else { continue };
                    (None, program, false)
                }
                Order::End(reply) => {
                    self.spread = None;
                    return reply;
                }
            };
            self.unsent.push_back(Request { part, program, is_write });
        }
        None
    }
}

impl Queues {
    /// Returns the next operation of a popper's client, if there is one now.
    pub(super) fn next_of_popper(&mut self, client: usize, now: u64) -> Option<Operation> {
        let Poppers { rng, all, owners, shards } = &mut self.poppers;
        let (popper, member) = (&mut all[owners[&client]], self.members.get_mut(&client)?);
        member.job = None;
        if popper.spread.is_none() && !self.is_ending {
            popper.begin(&self.applications, shards, now, rng);
        }
        if let Some(spread) = &mut popper.spread {
            if let Some((part, _)) = popper.asking.remove(&client) {
                spread.on_failure(part, Value::error("ERR the client has given up"), true);
            }
            if self.is_ending {
                spread.interrupt(Interruption::Stopping);
            } else if rng.chance(5_000) {
                spread.interrupt(Interruption::Timeout);
            }
        }
        popper.advance(rng);
        let Request { part, program, is_write } = popper.unsent.pop_front()?;
        popper.asking.extend(part.map(|part| (client, (part, is_write))));
        let (consistency, kind) = match part.filter(|_| is_write) {
            None => (Access::Read(ReadConsistency::Linearizable), Kind::Other),
            Some(_) => {
                let mut lists = popper.lists.iter().map(|(at, _)| *at);
                member.application =
                    lists.find(|at| self.applications[*at].slot() == program.slot).expect("it pops a list");
                member.job = Some(self.applications[member.application].job_of(program.clone()));
                (Access::Write(WriteConsistency::Strong), Kind::Program)
            }
        };
        Some(operation(Op::Execute { program, consistency }, kind))
    }
}
