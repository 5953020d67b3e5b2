//! Clients that wait on the leader for a change of keys (`RINGKV.WAIT`). Waiters are not in the log: a woken client
//! looks again, and pops with an ordinary write.
//!
//! Invariant: no wake-up is lost. A waiter is queued first, and its versions are checked afterwards. Each batch that
//! is taken while there are waiters reports its writes. A batch that was taken before may be applied after the check,
//! so all waiters are checked again when it ends.
//!
//! Each new entry of a stream wakes one consumer of each group. Any other write may concern a group too, such as one that
//! destroys it. So after every write, ever more of its consumers are woken, until one has found nothing and waits again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use net::protocol::Answer;
use net::types::RequestId;
use raft::Nanos;
use raft::mutation::Mutation;

use super::read_task::Query;
use super::{Clock, Origin, Output, Outputs, Raft, Replica};
use crate::machine::{self, ReadError, Written};
use crate::store::{Lookup, ReadTier, StorageEngine, Write};
use crate::width::u64_of;

/// Time after which further waiters are woken if elements are left: a woken client may be gone.
const OFFER_PAUSE: Nanos = Nanos::from_millis(50);
/// Memory of a waiter, and of each of its keys, in addition to the keys themselves.
const OVERHEAD_BYTES: usize = 512;

/// The time since which a client waits, and a number that makes the id unique. Lower ids are woken first.
pub(crate) type WaiterId = (u64, u64);

/// What a waiter wants from its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wants {
    Element,
    Change,
    /// An entry for the consumer group whose name has this hash.
    Entry(u64),
}

/// A request that waits.
#[derive(Debug)]
pub struct Waiter {
    pub origin: Origin,
    pub request: RequestId,
    /// Stored keys, each with the version that the client saw; 0 for no value.
    pub keys: Vec<(Bytes, u64)>,
    pub wants: Wants,
    pub deadline: Nanos,
}

impl Waiter {
    /// Returns the memory that the waiter keeps.
    pub fn bytes(&self) -> u64 {
        u64_of(self.keys.iter().map(|(key, _)| key.len() + OVERHEAD_BYTES).sum::<usize>() + OVERHEAD_BYTES)
    }
}

/// The waiters of one key.
#[derive(Debug, Default)]
struct Queue {
    /// Each waiter with the version that it saw. No line is empty.
    lines: BTreeMap<Wants, BTreeMap<WaiterId, u64>>,
    /// The key after its last reported write.
    version: u64,
    length: u64,
    /// The entries that were ever added to the stream, if that is known.
    added: Option<u64>,
    /// Number of woken waiters that have not taken their element yet, as far as the lengths show.
    woken: u64,
}

/// The waiters of a shard.
#[derive(Debug, Default)]
pub struct Waiters {
    waiting: BTreeMap<WaiterId, Waiter>,
    deadlines: BTreeSet<(Nanos, WaiterId)>,
    queues: BTreeMap<Bytes, Queue>,
    /// The lines for which there may be something: when to wake more of their waiters, and how many.
    offers: BTreeMap<(Bytes, Wants), (Nanos, u64)>,
    last_number: u64,
    bytes: u64,
}

impl Waiters {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the memory that the waiters keep.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    fn add(&mut self, since_us: u64, waiter: Waiter) -> WaiterId {
        self.last_number += 1;
        let id = (since_us, self.last_number);
        for (key, seen) in &waiter.keys {
            let queue = self.queues.entry(key.clone()).or_default();
            queue.lines.entry(waiter.wants).or_default().insert(id, *seen);
            if matches!(waiter.wants, Wants::Entry(_))
                && let Entry::Occupied(mut offer) = self.offers.entry((key.clone(), waiter.wants))
            {
                // The group has nothing to take, or had nothing a moment ago.
                offer.get_mut().1 = 1;
                if *seen == queue.version {
                    offer.remove();
                }
            }
        }
        self.deadlines.insert((waiter.deadline, id));
        self.bytes += waiter.bytes();
        self.waiting.insert(id, waiter);
        id
    }

    /// Answers a waiter, unless it was answered before.
    fn end(&mut self, id: WaiterId, answer: Answer, outputs: &mut Outputs) {
        let Some(waiter) = self.waiting.remove(&id) else { return };
        let had_deadline = self.deadlines.remove(&(waiter.deadline, id));
        assert!(had_deadline, "each waiter has a deadline");
        self.bytes -= waiter.bytes();
        for (key, _) in &waiter.keys {
            // A waiter may name a key twice.
            let Some(queue) = self.queues.get_mut(key) else { continue };
            let Some(line) = queue.lines.get_mut(&waiter.wants) else { continue };
            line.remove(&id);
            if line.is_empty() {
                queue.lines.remove(&waiter.wants);
                self.offers.remove(&(key.clone(), waiter.wants));
            }
            if queue.lines.is_empty() {
                self.queues.remove(key);
            }
        }
        outputs.push(Output::reply(waiter.origin, waiter.request, Ok(answer)));
    }

    /// Ends all waits as if their time were over, so that the clients wait again where their keys are now. An answer that
    /// a key has changed would make each of them write a pop to the log.
    pub(crate) fn release_all(&mut self, index: u64, outputs: &mut Outputs) {
        while let Some(id) = self.waiting.keys().next() {
            self.end(*id, timed_out(index), outputs);
        }
    }

    /// Wakes the waiters for whom a batch has written something.
    fn on_written(&mut self, written: &[Written], index: u64, now: Nanos, outputs: &mut Outputs) {
        // Elements may have come and gone within the batch, so only its last state wakes anyone.
        let mut new_entries = BTreeMap::<&Bytes, u64>::new();
        for Written { key, version, length, added } in written {
            let Some(queue) = self.queues.get_mut(key) else { continue };
            // A write that keeps the length may be a pop and a push.
            if *length <= queue.length {
                queue.woken = queue.woken.saturating_sub((queue.length - length).max(1)).min(*length);
            }
            (queue.version, queue.length) = (*version, *length);
            let new = queue.added.replace(*added).map_or(1, |before| added.saturating_sub(before));
            new_entries.entry(key).and_modify(|sum| *sum = sum.saturating_add(new)).or_insert(new);
        }
        for (key, new) in new_entries {
            let Some(queue) = self.queues.get(key) else { continue };
            let (version, length, woken) = (queue.version, queue.length, queue.woken);
            for wants in queue.lines.keys().copied().collect::<Vec<_>>() {
                let (count, may_offer) = match wants {
                    Wants::Element => (length.saturating_sub(woken), length > 0),
                    Wants::Entry(_) if version != 0 => (new.min(length), true),
                    Wants::Entry(_) | Wants::Change => (u64::MAX, false),
                };
                let line = (key.clone(), wants);
                if !may_offer {
                    self.offers.remove(&line);
                } else if count > 0 || !self.offers.contains_key(&line) {
                    self.offers.insert(line, (now.saturating_add(OFFER_PAUSE), 1));
                }
                self.wake_oldest(key, wants, count, index, outputs);
            }
        }
    }

    /// Notes the entries that a consumer's streams have got so far, so that the next write shows how many are new.
    fn count_entries(&mut self, id: WaiterId, engine: &dyn StorageEngine) {
        for (key, seen) in &self.waiting[&id].keys {
            if let Some(queue) = self.queues.get_mut(key).filter(|queue| queue.added.is_none())
                && let Ok(Lookup::Found(value)) = engine.get(key, ReadTier::Memory)
            {
                let stored = Written::of(&Write::Put { key, value: &value });
                queue.added = stored.filter(|stored| stored.version == *seen).map(|stored| stored.added);
            }
        }
    }

    /// Wakes the first `count` waiters of a line that have not seen the key's version. The others have no use for it: the key
    /// may hold another type than they want. Returns true if it has woken any, and the line has more.
    fn wake_oldest(
        &mut self,
        key: &Bytes,
        wants: Wants,
        count: u64,
        index: u64,
        outputs: &mut Outputs,
    ) -> bool {
        let Some(queue) = self.queues.get_mut(key) else { return false };
        let Some(line) = queue.lines.get(&wants) else { return false };
        let behind = line.iter().filter(|(_, seen)| **seen != queue.version);
        let ids: Vec<WaiterId> = (0..count).zip(behind).map(|(_, (id, _))| *id).collect();
        let has_more = line.len() > ids.len();
        if wants == Wants::Element {
            queue.woken += u64_of(ids.len());
        }
        ids.iter().for_each(|id| self.end(*id, changed(index), outputs));
        has_more && !ids.is_empty()
    }

    /// Offers elements that nobody has taken to further waiters, and ends the waits whose time is over.
    pub(crate) fn on_time(&mut self, now: Nanos, index: u64, outputs: &mut Outputs) {
        let due: Vec<_> = self.offers.extract_if(.., |_, (at, _)| *at <= now).collect();
        for ((key, wants), (_, count)) in due {
            let list = self.queues.get(&key).filter(|_| wants == Wants::Element);
            // The count doubles, so that many clients that are gone delay a live one only a little.
            let count = count.max(list.map_or(0, |queue| queue.length));
            if self.wake_oldest(&key, wants, count, index, outputs) {
                self.offers.insert((key, wants), (now.saturating_add(OFFER_PAUSE), count.saturating_mul(2)));
            }
        }
        while let Some((_, id)) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now) {
            self.end(*id, timed_out(index), outputs);
        }
    }

    /// Ends the waits of a client that has begun to wait at `since_us`, and answers the `request` to do so.
    pub fn cancel(&mut self, raft: &Raft, since_us: u64, request: &Waiter, outputs: &mut Outputs) {
        let index = raft.applied().0;
        let first_key = |waiter: &Waiter| waiter.keys.first().map(|(key, _)| key.clone());
        let same = self.waiting.range((since_us, 0)..=(since_us, u64::MAX));
        let same = same.filter(|(_, waiter)| first_key(waiter) == first_key(request));
        for id in same.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end(id, timed_out(index), outputs);
        }
        outputs.push(Output::reply(request.origin, request.request, Ok(timed_out(index))));
    }

    /// Handles the result of checking the versions of a waiter.
    pub(crate) fn on_checked(&mut self, raft: &Raft, id: WaiterId, has_changed: bool, outputs: &mut Outputs) {
        if has_changed {
            self.end(id, changed(raft.applied().0), outputs);
        }
    }

    /// Panics unless the lines have exactly the waiters.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let bytes: u64 = self.waiting.values().map(Waiter::bytes).sum();
        assert_eq!(self.bytes, bytes, "each waiter counts for the limit");
        assert_eq!(self.deadlines.len(), self.waiting.len(), "only waiters have deadlines");
        let line = |key: &Bytes, wants: &Wants| self.queues.get(key)?.lines.get(wants);
        for (id, Waiter { keys, wants, .. }) in &self.waiting {
            let is_queued = |key| line(key, wants).is_some_and(|line| line.contains_key(id));
            assert!(keys.iter().all(|(key, _)| is_queued(key)), "a write of any of its keys finds a waiter");
        }
        assert!(self.queues.values().all(|queue| !queue.lines.is_empty()), "a queue ends with its last line");
        for line in self.queues.values().flat_map(|queue| queue.lines.values()) {
            assert!(!line.is_empty(), "a line ends with its last waiter");
            assert!(
                line.keys().all(|id| self.waiting.contains_key(id)),
                "an answered waiter leaves all its lines"
            );
        }
        assert!(
            self.offers.keys().all(|(key, wants)| line(key, wants).is_some()),
            "an offer ends with its line"
        );
    }
}

fn changed(index: u64) -> Answer {
    Answer::Executed { index, replies: None, freshness: None }
}

fn timed_out(index: u64) -> Answer {
    Answer::Executed { index, replies: Some(Bytes::from_static(b"+TIMEOUT\r\n")), freshness: None }
}

/// True if a key has another version at `now_ms`; `None` if one is not in memory.
pub(super) fn has_changed(
    engine: &dyn StorageEngine,
    keys: &[(Bytes, u64)],
    now_ms: u64,
    tier: ReadTier,
) -> Option<Result<bool, ReadError>> {
    for (key, seen) in keys {
        let found = match machine::header_of(engine, key, tier).map(|(lookup, _)| lookup) {
            Ok(Lookup::Found(stored)) => machine::visible(stored, now_ms).map_err(ReadError::from),
            Ok(Lookup::Missing) => Ok(None),
            Ok(Lookup::NotInMemory) => return None,
            Err(error) => Err(error.into()),
        };
        match found.map(|found| found.map_or(0, |value| value.version) != *seen) {
            Ok(false) => {}
            other => return Some(other),
        }
    }
    Some(Ok(false))
}

impl Replica {
    /// Lets a request wait on this leader.
    pub fn wait(&mut self, since_us: u64, waiter: Waiter, clock: Clock, outputs: &mut Outputs) {
        assert!(self.raft.is_leader(), "clients wait only on the leader");
        let is_consumer = matches!(waiter.wants, Wants::Entry(_));
        let id = self.waiters.add(since_us, waiter);
        if is_consumer {
            self.waiters.count_entries(id, self.engine.as_ref());
        }
        if Mutation::LostWakeUp.is_active() {
            return;
        }
        self.check_waiter(id, clock, outputs);
    }

    fn check_waiter(&mut self, id: WaiterId, clock: Clock, outputs: &mut Outputs) {
        let keys = &self.waiters.waiting[&id].keys;
        match has_changed(self.engine.as_ref(), keys, self.clock.read(clock), ReadTier::Memory) {
            // After an error, the client's next read reports it.
            Some(found) => self.waiters.on_checked(&self.raft, id, found.unwrap_or(true), outputs),
            None => {
                outputs.push(Output::Read(Box::new(self.own_task(Query::Versions(id, keys.clone()), clock))))
            }
        }
    }

    /// Wakes waiters after a batch. `written` is `None` if the batch was taken before they came.
    pub(super) fn wake_waiters(&mut self, written: Option<&[Written]>, clock: Clock, outputs: &mut Outputs) {
        match written {
            Some(written) => self.waiters.on_written(written, self.raft.applied().0, clock.now, outputs),
            None => {
                for id in self.waiters.waiting.keys().copied().collect::<Vec<_>>() {
                    self.check_waiter(id, clock, outputs);
                }
            }
        }
    }
}
