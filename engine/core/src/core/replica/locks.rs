//! The keys of a replica that transactions across shards have locked, and the decisions that it has stored.
//!
//! Invariant: a lock counts from before its prepare is applied, until its finish is: on the leader from the proposal, and on all
//! replicas from the commit. So neither a write that is answered early nor a read that races the apply thread can miss one.

use std::collections::btree_map::Entry as Slot;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use net::protocol::{Program, Refusal};
use raft::mutation::Mutation;
use raft::{Entry, EntryKind, Index, Nanos};
use serde::Serialize;

use super::Scan;
use super::read_task::{Query, program_keys};
use crate::convert::LOCKED;
use crate::machine::command::{decode, is_step};
use crate::machine::directive::Space;
use crate::machine::transaction::{Attempt, Decision, Open, Part, Step, has_patterns, lists_keys};
use crate::machine::{early, names};
use crate::store::StorageEngine;
use crate::transaction::Coordinator;
use crate::width::u64_of;

/// Limits on the parts of a shard. Beyond them, prepares wait.
const PARTS_MAX: usize = 4096;
const PART_BYTES_MAX: usize = 16 << 20;
/// Time between two tries to end a part or a decision, and the limit on those of one tick.
const RESOLVE_PAUSE: Nanos = Nanos::from_millis(1_000);
const RESOLVED_MAX: usize = 64;
/// Time for which prepares wait after a split has found locks.
const DRAIN_TIME: Nanos = Nanos::from_millis(500);
/// Number of marks that a [`Trail`] remembers.
const TRAIL_MARKS: usize = 8192;
/// The waits of this many keys are counted, by their first bytes. The counts halve at this interval.
const CONTENDED_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 128;
const HALF_LIFE: Nanos = Nanos::from_millis(30_000);

#[derive(Debug, Default)]
pub struct Locks {
    /// By the index of their prepares.
    parts: BTreeMap<Index, Known<Part>>,
    decisions: BTreeMap<u128, Known<Decision>>,
    /// The numbers of parts with each key, and with each owner slot. Several prepares may be in flight, of which one succeeds.
    keys: BTreeMap<Bytes, u32>,
    slots: BTreeMap<u16, u32>,
    bytes: usize,
    /// Rises whenever a lock ends.
    pub releases: u64,
    drains_until: Nanos,
    trail: Arc<Mutex<Trail>>,
    waits: u64,
    contended: BTreeMap<Bytes, u64>,
    halved_at: Nanos,
}

#[derive(Debug)]
struct Known<T> {
    item: Arc<T>,
    stage: Stage,
    since: Nanos,
    /// The next time at which a leader tries to end it.
    due: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Proposed,
    Committed,
    Stored,
}

/// The marks of the last keys whose prepares were committed, and the number of all. They are the hashes of the keys, and their owner slots.
#[derive(Debug, Default)]
struct Trail {
    hashes: VecDeque<u64>,
    count: u64,
}

/// The moment at which a read of several keys has found none of them locked. A thread takes its view later.
#[derive(Debug)]
pub(super) struct Unlocked(Arc<Mutex<Trail>>, u64);

/// The transactions of a shard, for operators.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LockStatus {
    /// The numbers of locked keys, and of decisions whose parts are not all finished.
    pub locks: u64,
    pub decisions: u64,
    /// The age of the oldest lock, and the slot whose shard must decide it.
    pub oldest_ms: u64,
    pub home_slot: Option<u16>,
    /// The number of requests that have waited for a lock.
    pub waits: u64,
    /// The keys with the most waits of the last minute or so, most first. Not every operator may see them.
    #[serde(skip)]
    pub contended: Vec<(Bytes, u64)>,
}

impl<T> Known<T> {
    fn new(item: Arc<T>, attempt: Attempt, stage: Stage, now: Nanos) -> Known<T> {
        Known {
            item,
            stage,
            since: now,
            due: now.saturating_add(Nanos::from_millis(attempt.patience_ms.into())),
        }
    }

    /// Returns the item if it is time to end it.
    fn take_if_due(&mut self, now: Nanos) -> Option<&T> {
        (self.stage == Stage::Stored && now >= self.due).then(|| {
            self.due = now.saturating_add(RESOLVE_PAUSE);
            &*self.item
        })
    }
}

impl Locks {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    #[inline]
    pub fn has_key(&self, key: &[u8]) -> bool {
        !self.is_empty() && self.keys.contains_key(key)
    }

    /// Refuses a write of a locked key just before its proposal. It might be acknowledged at its commit, and then have no effect.
    #[inline]
    pub fn check(&self, key: &[u8]) -> Result<(), Refusal> {
        match self.has_key(key) && !Mutation::WriteIgnoresLock.is_active() {
            true => Err(Refusal::Unavailable { why: LOCKED.to_owned() }),
            false => Ok(()),
        }
    }

    pub(crate) fn has_attempt(&self, id: u128) -> bool {
        self.parts.values().any(|part| part.item.attempt.id == id)
    }

    /// Returns the prepares that have locked one of these keys.
    pub(crate) fn holders(&self, keys: &BTreeSet<Bytes>) -> impl Iterator<Item = Step> {
        let parts = self.parts.values().filter(|part| part.item.keys.iter().any(|key| keys.contains(key)));
        parts.filter_map(|part| Step::logged(&decode(&part.item.payload).ok()?.program?))
    }

    pub(crate) fn has_slot(&self, slot: u16) -> bool {
        self.slots.contains_key(&slot)
    }

    /// True if a prepare may follow.
    pub fn has_room(&self, now: Nanos) -> bool {
        self.parts.len() < PARTS_MAX && self.bytes < PART_BYTES_MAX && now >= self.drains_until
    }

    /// True if there are no locks. Otherwise keeps new ones out for a while, unless an old one is likely to stay.
    pub fn drain(&mut self, now: Nanos) -> bool {
        if !self.is_empty() && self.parts.values().all(|part| now.since(part.since) < RESOLVE_PAUSE) {
            self.drains_until = now.saturating_add(DRAIN_TIME);
        } else {
            self.drains_until = now;
        }
        self.is_empty() || Mutation::SplitIgnoresLocks.is_active()
    }

    pub(super) fn on_proposed(&mut self, part: Part, now: Nanos) {
        self.add(Arc::new(part), Stage::Proposed, now);
    }

    #[inline]
    pub(crate) fn on_committed(&mut self, entries: &[Entry], now: Nanos) {
        for entry in entries.iter().filter(|entry| is_step(&entry.data)) {
            self.on_step_committed(entry, now);
        }
    }

    #[cold]
    fn on_step_committed(&mut self, entry: &Entry, now: Nanos) {
        if let Some(part) = Part::in_entry(&entry.data).filter(|_| entry.kind == EntryKind::Normal) {
            let mut trail = self.trail.lock().unwrap_or_else(PoisonError::into_inner);
            trail.hashes.extend(part.keys.iter().map(|key| early::hash(key)));
            trail.hashes.extend(part.slots.iter().copied().map(u64::from));
            trail.count += u64_of(part.keys.len() + part.slots.len());
            let excess = trail.hashes.len().saturating_sub(TRAIL_MARKS);
            trail.hashes.drain(..excess);
            drop(trail);
            // After a repair, Raft hands out entries that the state already has.
            if self.parts.get(&Index(part.prepared.index)).is_none_or(|known| known.stage != Stage::Stored) {
                self.add(Arc::new(part), Stage::Committed, now);
            }
        }
    }

    /// Forgets the prepares of a leadership that has ended. Those that are committed after all come back.
    pub(super) fn forget_proposals(&mut self) {
        self.remove_if(|_, part| part.stage == Stage::Proposed);
    }

    /// Follows the state machine, whose `open` transactions may have changed.
    #[inline]
    pub(super) fn on_applied(&mut self, applied: Index, open: Option<Box<Open>>, now: Nanos) {
        if let Some(open) = open {
            self.follow(*open, now);
        }
        if !self.is_empty() {
            self.remove_if(|index, part| index <= applied && part.stage != Stage::Stored);
        }
    }

    /// Reads the open transactions of a new state. After an error, the state machine reports them, or halts.
    pub(super) fn load(&mut self, engine: &dyn StorageEngine, applied: Index, now: Nanos) {
        let open = Open::load(engine).ok().filter(|_| !Mutation::StartForgetsLocks.is_active());
        self.on_applied(applied, Some(Box::new(open.unwrap_or_default())), now);
    }

    fn follow(&mut self, open: Open, now: Nanos) {
        let is_stored =
            |it: &Part| open.parts.get(&it.attempt.id).is_some_and(|own| own.prepared == it.prepared);
        self.remove_if(|_, part| part.stage == Stage::Stored && !is_stored(&part.item));
        for part in open.parts.into_values() {
            match self.parts.get_mut(&Index(part.prepared.index)) {
                Some(known) if known.item.attempt == part.attempt => {
                    (known.item, known.stage) = (part, Stage::Stored)
                }
                _ => self.add(part, Stage::Stored, now),
            }
        }
        self.decisions.retain(|id, _| open.decisions.contains_key(id));
        for (id, decision) in open.decisions {
            let attempt = decision.attempt;
            self.decisions.entry(id).or_insert_with(|| Known::new(decision, attempt, Stage::Stored, now));
        }
    }

    fn add(&mut self, part: Arc<Part>, stage: Stage, now: Nanos) {
        self.count(&part, true);
        let (index, attempt) = (Index(part.prepared.index), part.attempt);
        if let Some(earlier) = self.parts.insert(index, Known::new(part, attempt, stage, now)) {
            self.count(&earlier.item, false);
            self.releases += u64::from(earlier.item.attempt != attempt);
        }
    }

    fn remove_if(&mut self, is_over: impl Fn(Index, &Known<Part>) -> bool) {
        for (_, part) in Vec::from_iter(self.parts.extract_if(.., |index, part| is_over(*index, part))) {
            self.count(&part.item, false);
            self.releases += 1;
        }
    }

    fn count(&mut self, part: &Part, is_added: bool) {
        fn count<K: Ord>(counts: &mut BTreeMap<K, u32>, key: K, is_added: bool) {
            match counts.entry(key) {
                slot if is_added => *slot.or_default() += 1,
                Slot::Occupied(slot) if *slot.get() == 1 => _ = slot.remove(),
                Slot::Occupied(mut slot) => *slot.get_mut() -= 1,
                Slot::Vacant(_) => panic!("only a counted lock ends"),
            }
        }
        part.slots.iter().for_each(|slot| count(&mut self.slots, *slot, is_added));
        part.keys.iter().for_each(|key| count(&mut self.keys, key.clone(), is_added));
        self.bytes = if is_added { self.bytes + part.payload.len() } else { self.bytes - part.payload.len() };
    }

    /// Returns the coordinators for what has stayed too long. `is_own` is false for the slots that a split has given away.
    pub(crate) fn take_due(&mut self, is_own: impl Fn(u16) -> bool, now: Nanos) -> Vec<Coordinator> {
        let parts =
            self.parts.values_mut().filter_map(|part| part.take_if_due(now)).map(Coordinator::of_part);
        let decisions = self.decisions.values_mut().filter(|it| is_own(it.item.attempt.home));
        let decisions = decisions.filter_map(|it| it.take_if_due(now)).map(Coordinator::of_decision);
        parts.take(RESOLVED_MAX).chain(decisions.take(RESOLVED_MAX)).collect()
    }

    /// Returns the index of the last lock for which a read must wait. A read of many keys waits only for the locks up to
    /// `until`, which are older than the read.
    #[cold]
    pub(super) fn obstacle(&self, query: &Query, until: Option<Index>) -> Option<Index> {
        let (first, last) = (*self.parts.first_key_value()?.0, *self.parts.last_key_value()?.0);
        let is_blocked = match query {
            _ if Mutation::ReadIgnoresLock.is_active() => false,
            Query::Program { program, .. } if patterned_slots(program).any(|slot| self.has_slot(slot)) => {
                true
            }
            _ if self.locked_key(query).is_some() => true,
            _ if reads_all(query) => return Some(until.unwrap_or(last)).filter(|until| first <= *until),
            _ => false,
        };
        is_blocked.then_some(last)
    }

    pub(super) fn locked_key<'q>(&self, query: &'q Query) -> Option<&'q [u8]> {
        match query {
            Query::Get { key, .. } | Query::Exists { key, .. } => {
                Some(&key[..]).filter(|key| self.has_key(key))
            }
            Query::Program { program, .. } => {
                program_keys(program).map(|it| it.1).find(|key| self.has_key(key))
            }
            _ => None,
        }
    }

    /// Returns what a read needs to notice a prepare that overtakes it. One key is as old or as new as some moment of its read.
    pub(super) fn unlocked(&self, query: &Query) -> Option<Unlocked> {
        let Query::Program { program, .. } = query else { return None };
        let has_several = program_keys(program).nth(1).is_some() || patterned_slots(program).next().is_some();
        (has_several && !Mutation::LateViewAnswers.is_active()).then(|| {
            Unlocked(self.trail.clone(), self.trail.lock().unwrap_or_else(PoisonError::into_inner).count)
        })
    }

    /// Counts a request that waits, perhaps for a key. A new key replaces the one with the fewest waits, so frequent ones stay.
    pub fn note_wait(&mut self, key: Option<&[u8]>) {
        self.waits += 1;
        let Some(key) = key.map(|key| &key[..key.len().min(NAME_BYTES_MAX)]) else { return };
        if !self.contended.contains_key(key) && self.contended.len() >= CONTENDED_MAX {
            let least = self.contended.iter().min_by_key(|it| *it.1).map(|it| it.0.clone());
            least.into_iter().for_each(|least| _ = self.contended.remove(&least));
        }
        *self.contended.entry(Bytes::copy_from_slice(key)).or_default() += 1;
    }

    /// Lets old waits fade.
    pub fn tick(&mut self, now: Nanos) {
        if now.since(self.halved_at) >= HALF_LIFE {
            self.halved_at = now;
            self.contended.values_mut().for_each(|waits| *waits /= 2);
            self.contended.retain(|_, waits| *waits > 0);
        }
    }

    pub fn status(&self, now: Nanos) -> LockStatus {
        let oldest = self.parts.values().min_by_key(|part| part.since);
        let mut contended = Vec::from_iter(self.contended.iter().map(|(key, waits)| (key.clone(), *waits)));
        contended.sort_by_key(|it| std::cmp::Reverse(it.1));
        LockStatus {
            locks: u64_of(self.keys.len()),
            decisions: u64_of(self.decisions.len()),
            oldest_ms: oldest.map_or(0, |part| now.since(part.since).0 / 1_000_000),
            home_slot: oldest.map(|part| part.item.attempt.home),
            waits: self.waits,
            contended,
        }
    }

    /// Panics unless exactly the keys of the parts are locked.
    #[cfg(feature = "sim")]
    pub(super) fn check_counts(&self, is_leader: bool) {
        let parts = || self.parts.values().map(|part| &part.item);
        let keys = || parts().flat_map(|part| &part.keys);
        assert!(keys().all(|key| self.has_key(key)), "each key of a part is locked");
        let slots = || parts().flat_map(|part| &part.slots);
        assert!(slots().all(|slot| self.has_slot(*slot)), "a pattern finds each lock in its slot");
        let locks = u64_of(keys().count());
        assert_eq!(
            self.keys.values().copied().map(u64::from).sum::<u64>(),
            locks,
            "the lock of a key ends with its part"
        );
        assert_eq!(
            self.slots.values().copied().map(u64::from).sum::<u64>(),
            u64_of(slots().count()),
            "the lock in a slot ends with its part"
        );
        assert_eq!(
            self.bytes,
            parts().map(|part| part.payload.len()).sum::<usize>(),
            "each part counts for the limit"
        );
        assert!(
            is_leader || self.parts.values().all(|part| part.stage != Stage::Proposed),
            "a proposed lock ends with the leadership"
        );
        assert!(self.contended.len() <= CONTENDED_MAX, "the counts of waits are bounded");
    }
}

impl Unlocked {
    /// True if a key of the program may have been locked since. The view may then have its old value beside the later write of a
    /// client that has seen the transaction commit.
    pub(crate) fn is_overtaken(&self, program: &Program) -> bool {
        let trail = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(seen) = u64_of(trail.hashes.len()).checked_sub(trail.count - self.1) else { return true };
        let mut later = Vec::from_iter(trail.hashes.range(crate::width::usize_of(seen)..).copied());
        drop(trail);
        later.sort_unstable();
        let keys = program_keys(program).map(|(_, key)| early::hash(key));
        let mut marks = keys.chain(patterned_slots(program).map(u64::from));
        !later.is_empty() && marks.any(|mark| later.binary_search(&mark).is_ok())
    }
}

/// Returns the slots in which a program may read keys that it does not name.
fn patterned_slots(program: &Program) -> impl Iterator<Item = u16> {
    let patterned = program.commands.iter().filter(|it| has_patterns(&it.args));
    patterned.map(|it| Space::of(program).owner_slot(it.namespace, &it.args[1]))
}

/// True for the reads that list or count keys.
pub(super) fn reads_all(query: &Query) -> bool {
    match query {
        // The cut of a backup or a dump has the parts themselves.
        Query::Scan { scan, .. } => !matches!(**scan, Scan::Slots { .. } | Scan::OpenView(_, Some(_))),
        Query::Count { .. } => true,
        Query::Program { program, .. } => program
            .commands
            .iter()
            .any(|it| lists_keys(&it.args) || it.args[0].eq_ignore_ascii_case(names::KEYSPACE.as_bytes())),
        _ => false,
    }
}
