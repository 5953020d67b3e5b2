//! The writes and scripts that wait for the [locks](crate::core::replica::Locks) of a shard, in the order of their arrival.
//!
//! Only a prepare takes locks. So a waiting request delays only later prepares of its keys, and later scripts of a waiting
//! prepare's slots. A script may use any key of its slot: it waits for all locks there, and a prepare waits for it.
//!
//! Invariants:
//! - A request passes only if none of its keys is locked, and it is then proposed before any later prepare of them.
//! - The queue of a shard is bounded in bytes and in time. The steps that end locks never wait.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use net::protocol::{Op, Program, ProgramCommand, Refusal, Request};
use raft::Nanos;
use raft::mutation::Mutation;

use super::programs::is_flush;
use super::scripts::{Scripts, bytes_of};
use crate::convert::LOCKED;
use crate::core::replica::Locks;
use crate::core::shards::Shards;
use crate::core::{Busy, Core, Effect, Origin, wait_max};
use crate::machine::directive::{self, Space};
use crate::machine::transaction::{Kind, Step, has_patterns, keys_of, lists_keys};
use crate::scripting::{has_scripts, request};
use crate::transaction::may_wait_for;

/// The waiting requests of a core may take 1/N of the limit on writes in flight.
const WAITING_PART: u64 = 4;
/// The wait of a step that is out of order. If a decision gave up at once, its next attempt would lock the key too, and a hot key
/// would never become free.
const BRIEF_WAIT: Nanos = Nanos::from_millis(100);
/// Time after which a queue is looked at even if no lock has ended.
const RECHECK_TIME: Nanos = Nanos::from_millis(5);

#[derive(Default)]
pub(crate) struct LockWaits {
    queues: BTreeMap<u32, Queue>,
    bytes: u64,
    /// True from [`Core::on_unlocked`] until its request has been past [`Self::concerns`].
    is_passing: bool,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<Waiting>,
    /// What the waiting requests need; and the slots of the prepares among them.
    ahead: Needs,
    prepared_slots: BTreeSet<u16>,
    /// [`Locks::releases`] at the last look, and its time.
    seen: (u64, Nanos),
}

#[derive(Default)]
struct Needs {
    keys: BTreeSet<Bytes>,
    /// The owner slots in which any key may be used.
    slots: BTreeSet<u16>,
    is_all: bool,
    /// The owner slots of the keys of a program.
    owners: BTreeSet<u16>,
}

struct Waiting {
    origin: Origin,
    request: Request,
    step: Option<Step>,
    needs: Needs,
    bytes: u64,
    until: Nanos,
}

impl Needs {
    fn of(op: &Op) -> Needs {
        let mut needs = Needs::default();
        match op {
            Op::Write { mutations, .. } => needs.keys.extend(mutations.iter().map(|it| it.key().clone())),
            Op::Execute { program, .. } if has_scripts(op) => {
                needs.slots.extend(scripted_slots(program).filter(|_| !request::is_kill(program)));
            }
            Op::Execute { program, .. } if is_flush(program) => {
                let slot = program.commands.last().and_then(|it| Space::of(program).fixed_slot(it.namespace));
                needs.slots.extend(slot);
                needs.is_all = slot.is_none() && !Mutation::FlushIgnoresLocks.is_active();
            }
            Op::Execute { program, .. } => {
                let space = Space::of(program);
                let mut add = |namespace, key: &Bytes| {
                    needs.keys.insert(key.clone());
                    needs.owners.insert(space.owner_slot(namespace, key));
                };
                program.watched.iter().for_each(|it| add(it.namespace, &it.key));
                for ProgramCommand { namespace, args } in directive::split(program).1 {
                    keys_of(args).for_each(|key| add(*namespace, key));
                    let names_all = !has_patterns(args) && !lists_keys(args);
                    needs.slots.extend(space.fixed_slot(*namespace).filter(|_| !names_all));
                }
            }
            _ => {}
        }
        needs
    }
}

/// Returns the owner slots whose locks keep a program with scripts from running.
pub(super) fn scripted_slots(program: &Program) -> impl Iterator<Item = u16> {
    let has_locks = match Space::of(program) {
        Space::Sharded => true,
        Space::OneShard => !Mutation::ScriptIgnoresLocks.is_active(),
        Space::Library => false,
    };
    request::slots(program).filter(move |_| has_locks)
}

impl Waiting {
    fn is_prepare(&self) -> bool {
        self.step.as_ref().is_some_and(|it| it.kind == Kind::Prepare)
    }

    fn is_blocked(&self, queue: &Queue, locks: &Locks, scripts: &Scripts, now: Nanos) -> bool {
        let (Needs { keys, slots, is_all, owners }, ahead) = (&self.needs, &queue.ahead);
        let is_locked = keys.iter().any(|key| locks.has_key(key)) || (*is_all && !locks.is_empty());
        let is_wanted = || {
            keys.iter().any(|key| ahead.keys.contains(key))
                || owners
                    .iter()
                    .any(|it| ahead.slots.contains(it) || scripts.may_use(self.request.shard, *it))
        };
        (is_locked && !(self.step.is_none() && Mutation::WriteIgnoresLock.is_active()))
            || slots.iter().any(|slot| locks.has_slot(*slot) || queue.prepared_slots.contains(slot))
            || (self.is_prepare() && (!locks.has_room(now) || ahead.is_all || is_wanted()))
    }

    /// True for a prepare that is out of order, and might close a cycle of waits.
    fn must_give_up(&self, queue: &Queue, locks: &Locks) -> bool {
        let (Some(step), keys) =
            (self.step.as_ref().filter(|it| self.is_prepare() && !it.waits), &self.needs.keys)
        else {
            return false;
        };
        let ahead = queue
            .waiting
            .iter()
            .filter(|it| !it.needs.keys.is_disjoint(keys))
            .filter_map(|it| it.step.clone());
        let mut others = locks.holders(keys).chain(ahead).peekable();
        others.peek().is_none() || !others.all(|other| may_wait_for(step.attempt, &other))
    }

    /// The library of clients repeats a request that is unavailable. A coordinator must first drop its other locks.
    fn refusal(&self) -> Refusal {
        let why = LOCKED.to_owned();
        if self.step.is_some() { Refusal::Conflict { why } } else { Refusal::Unavailable { why } }
    }
}

impl Queue {
    fn push(&mut self, waiting: Waiting) {
        let Needs { keys, slots, is_all, owners } = &waiting.needs;
        self.ahead.keys.extend(keys.iter().cloned());
        self.ahead.slots.extend(slots);
        self.ahead.is_all |= is_all;
        self.prepared_slots.extend(owners.iter().filter(|_| waiting.is_prepare()));
        self.waiting.push(waiting);
    }
}

impl LockWaits {
    /// True if a request must go through [`Core::await_locks`].
    #[inline]
    pub(crate) fn concerns(&mut self, request: &Request, shards: &Shards) -> bool {
        let meets_locks = || {
            !self.queues.is_empty()
                || shards.get(request.shard).is_some_and(|replica| !replica.locks.is_empty())
        };
        let is_concerned = match &request.op {
            Op::Write { .. } => meets_locks(),
            op @ Op::Execute { program, .. } => {
                (meets_locks() && (op.is_write() || has_scripts(op))) || Step::of(program).is_some()
            }
            _ => false,
        };
        !std::mem::take(&mut self.is_passing) && is_concerned
    }

    #[inline]
    pub fn is_active(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Returns the shards with waiting requests.
    #[cold]
    pub fn shards(&self) -> Vec<u32> {
        self.queues.keys().copied().collect()
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        assert!(
            self.queues.values().all(|queue| !queue.waiting.is_empty()),
            "a queue ends with its last request"
        );
        let bytes: u64 = self.queues.values().flat_map(|queue| &queue.waiting).map(|it| it.bytes).sum();
        assert_eq!(self.bytes, bytes, "all requests that wait for locks are counted");
        assert!(!self.is_passing, "no later request passes the locks unchecked");
        for Queue { waiting, ahead, prepared_slots, .. } in self.queues.values() {
            let is_known =
                |it: &Waiting| it.needs.keys.is_subset(&ahead.keys) && it.needs.slots.is_subset(&ahead.slots);
            assert!(waiting.iter().all(is_known), "a prepare sees the needs of all requests before it");
            let mut prepared = waiting.iter().filter(|it| it.is_prepare()).flat_map(|it| &it.needs.owners);
            assert!(
                prepared.all(|slot| prepared_slots.contains(slot)),
                "a script sees the prepares before it"
            );
        }
    }
}

impl Core {
    /// Handles a request again, which waits for no lock now.
    fn on_unlocked(&mut self, origin: Origin, request: Request) {
        self.counters.requests -= 1;
        assert!(!self.lock_waits.is_passing, "one request at a time passes the locks");
        self.lock_waits.is_passing = true;
        self.on_request(origin, request);
        self.lock_waits.is_passing = false;
    }

    /// Passes a request on, or lets it wait.
    #[cold]
    pub(crate) fn await_locks(&mut self, origin: Origin, request: Request) {
        let (shard, now) = (request.shard, self.now);
        // It must not overtake requests whose locks have ended in this turn.
        self.release_unlocked(shard, false);
        let Some(replica) = self.shards.get_mut(shard).filter(|replica| replica.raft.is_leader()) else {
            return self.on_unlocked(origin, request);
        };
        let (step, is_retry) = match &request.op {
            Op::Execute { program, .. } => (Step::of(program), program.stamp().is_some_and(|it| it.retry)),
            _ => (None, false),
        };
        // A retry must not wait for its own locks. Its session has the answer.
        if step.as_ref().is_some_and(|it| {
            it.kind == Kind::Prepare && is_retry && replica.locks.has_attempt(it.attempt.id)
        }) {
            return self.on_unlocked(origin, request);
        }
        let (needs, bytes) = (Needs::of(&request.op), bytes_of(&request.op));
        let is_brief = step.as_ref().is_some_and(|it| !it.waits);
        let until = now.saturating_add(if is_brief {
            BRIEF_WAIT
        } else {
            wait_max(self.config.tuning.request_timeout)
        });
        let waiting = Waiting { origin, request, step, needs, bytes, until };
        let (waits, empty) = (&mut self.lock_waits, Queue::default());
        let queue = waits.queues.get(&shard).unwrap_or(&empty);
        if !waiting.is_blocked(queue, &replica.locks, &self.scripts, now) {
            return self.on_unlocked(origin, waiting.request);
        }
        replica
            .locks
            .note_wait(waiting.needs.keys.iter().find(|key| replica.locks.has_key(key)).map(|key| &key[..]));
        let is_full = waits.bytes >= self.config.inflight_bytes_max / WAITING_PART;
        if is_full || waiting.must_give_up(queue, &replica.locks) {
            self.counters.refused += u64::from(is_full);
            return self.answer(
                origin,
                &waiting.request,
                Err(if is_full { Busy::Memory.refusal() } else { waiting.refusal() }),
            );
        }
        waits.bytes += bytes;
        let seen = (replica.locks.releases, now);
        waits.queues.entry(shard).or_insert_with(|| Queue { seen, ..Queue::default() }).push(waiting);
    }

    /// Passes on the requests that need not wait any longer, and refuses those that have waited too long.
    pub(crate) fn release_unlocked(&mut self, shard: u32, by_time: bool) {
        let (now, Some(queue)) = (self.now, self.lock_waits.queues.get(&shard)) else { return };
        let releases = self.shards.get(shard).filter(|it| it.raft.is_leader()).map(|it| it.locks.releases);
        if releases == Some(queue.seen.0) && !(by_time && now.since(queue.seen.1) >= RECHECK_TIME) {
            return;
        }
        let mut rest = Queue { seen: (releases.unwrap_or(0), now), ..Queue::default() };
        for waiting in self.lock_waits.queues.remove(&shard).into_iter().flat_map(|queue| queue.waiting) {
            let locks = self.shards.get(shard).filter(|_| releases.is_some()).map(|replica| &replica.locks);
            let is_blocked = locks.is_some_and(|locks| waiting.is_blocked(&rest, locks, &self.scripts, now));
            if is_blocked && now < waiting.until {
                rest.push(waiting);
                continue;
            }
            self.lock_waits.bytes -= waiting.bytes;
            if is_blocked {
                self.counters.refused += 1;
                self.answer(waiting.origin, &waiting.request, Err(waiting.refusal()));
            } else {
                self.on_unlocked(waiting.origin, waiting.request);
            }
        }
        if !rest.waiting.is_empty() {
            let other = self.lock_waits.queues.insert(shard, rest);
            assert!(other.is_none(), "a request that has passed does not wait again");
        }
    }
}

/// Lets the leaders end the parts and decisions whose coordinators seem dead.
pub(crate) fn tick(shards: &mut Shards, now: Nanos, effects: &mut Vec<Effect>) {
    for replica in shards.hosted_mut() {
        replica.locks.tick(now);
        if let Some(slots) = replica.slots.filter(|_| replica.raft.is_leader() && replica.knows_its_log()) {
            let due = replica.locks.take_due(|slot| slots.contains(slot), now);
            effects.extend(due.into_iter().map(|coordinator| Effect::Resolve(Box::new(coordinator))));
        }
    }
}
