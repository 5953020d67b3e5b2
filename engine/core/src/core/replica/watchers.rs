//! The polls of watchers at a leader. A poll is *ready* until it has seen all applied changes. If none concerned it, it is *held*,
//! in an index by its key or prefix, so that a write costs the same with any number of idle watchers.
//!
//! Invariant: no applied change after its mark concerns a held poll. So its mark may move on to the applied index at any time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::BuildHasher;

use foldhash::HashMap;
use net::keys::changes::{Changes, Mark};
use net::protocol::Refusal;
use net::slot::SLOT_COUNT;
use net::types::RequestId;
use raft::Nanos;

use super::changes::{ANSWER_BYTES_MAX, Wanted, answer};
use super::{Clock, Origin, Output, Outputs, Query, Raft, ReadRequest, Replica, ShardClock};
use crate::convert::SPLITTING;
use crate::machine::changes::{Effect, KeyChange, changes_in};
use crate::machine::command::StoredKey;
use crate::machine::directive::Space;
use crate::width::u64_of;

/// Memory of a poll in addition to its key.
const OVERHEAD_BYTES: usize = 384;
/// The index has at most this much of a prefix, which limits the lookups for one change.
const INDEXED_BYTES_MAX: usize = 256;
/// Limits on the work of a replica in one turn.
const TURN_POLLS_MAX: usize = 256;
const TURN_CHANGES_MAX: usize = 32 << 10;

/// The core and the number of a poll's connection, and a number that grows.
type Id = (u32, u64, u64);

/// The last applied entry. Marks count in versions, because clients compare the two.
#[derive(Clone, Copy, Debug)]
pub struct Reached {
    index: u64,
    version: u64,
}

/// A poll of a watcher.
#[derive(Debug)]
pub struct Watcher {
    pub origin: Origin,
    pub request: RequestId,
    pub wanted: Wanted,
    pub after: Mark,
    pub bytes_max: usize,
    pub deadline: Nanos,
}

impl Watcher {
    /// Returns the memory that the poll keeps.
    pub fn bytes(&self) -> u64 {
        u64_of(OVERHEAD_BYTES + self.wanted.filter.key.len())
    }

    /// Returns the length under which the index has its prefix.
    fn indexed_bytes(&self) -> Option<usize> {
        let filter = &self.wanted.filter;
        (filter.is_prefix && !filter.has_notifications).then(|| filter.key.len().min(INDEXED_BYTES_MAX))
    }

    fn reply(&self, applied: Reached, changes: Changes) -> Output {
        Output::reply(self.origin, self.request, Ok(answer(applied.index, changes)))
    }

    /// Returns the answer to a held poll.
    fn reply_idle(&self, applied: Reached) -> Output {
        let next = self.after.max(Mark::through(applied.version));
        self.reply(applied, Changes::Found { events: Vec::new(), next, split: None })
    }
}

/// The polls of a shard.
#[derive(Debug, Default)]
pub struct Watchers {
    ready: VecDeque<Watcher>,
    held: BTreeMap<Id, Watcher>,
    deadlines: BTreeSet<(Nanos, Id)>,
    /// The held polls by the hash of what they wait for; those for notifications under 0. It is only used for lookups.
    index: HashMap<u64, BTreeSet<Id>>,
    /// The number of indexed prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    last_number: u64,
    bytes: u64,
}

impl Watchers {
    /// Returns the memory that the polls keep.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// True if [`Replica::serve_watchers`] has work.
    pub(crate) fn are_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub fn add(&mut self, watcher: Watcher) {
        self.bytes += watcher.bytes();
        self.ready.push_back(watcher);
    }

    fn hash(&self, (space, namespace): (Space, u8), key: &[u8], prefix_bytes: Option<usize>) -> u64 {
        let key = &key[..prefix_bytes.unwrap_or(key.len())];
        self.index.hasher().hash_one((space as u8, namespace, prefix_bytes.is_some(), key))
    }

    fn hash_of(&self, watcher: &Watcher) -> u64 {
        let Wanted { space, namespace, filter } = &watcher.wanted;
        if filter.has_notifications {
            0
        } else {
            self.hash((*space, *namespace), &filter.key, watcher.indexed_bytes())
        }
    }

    fn hold(&mut self, watcher: Watcher) {
        self.last_number += 1;
        let id = (watcher.origin.core, watcher.origin.connection.0, self.last_number);
        self.index.entry(self.hash_of(&watcher)).or_default().insert(id);
        watcher.indexed_bytes().into_iter().for_each(|length| *self.lengths.entry(length).or_default() += 1);
        self.deadlines.insert((watcher.deadline, id));
        self.bytes += watcher.bytes();
        self.held.insert(id, watcher);
    }

    fn take(&mut self, id: Id) -> Watcher {
        let watcher = self.held.remove(&id).expect("the indexes have only held polls");
        let hash = self.hash_of(&watcher);
        if self.index.get_mut(&hash).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.index.remove(&hash);
        }
        if let Some(length) = watcher.indexed_bytes() {
            self.lengths.entry(length).and_modify(|count| *count -= 1);
            self.lengths.extract_if(length..=length, |_, count| *count == 0).for_each(drop);
        }
        let had_deadline = self.deadlines.remove(&(watcher.deadline, id));
        assert!(had_deadline, "each held poll has a deadline");
        self.bytes -= watcher.bytes();
        watcher
    }

    /// Makes the held polls ready that the changes of a batch concern. Returns true if there were any.
    pub fn on_changes(&mut self, changes: &[u8]) -> bool {
        let (mut woken, before) = (Vec::new(), self.ready.len());
        for change in changes_in(changes) {
            if self.held.is_empty() {
                break;
            }
            self.find(change, &mut woken);
            // The order must not depend on hashes.
            woken.sort_unstable();
            woken.dedup();
            for id in woken.drain(..) {
                let mut watcher = self.take(id);
                watcher.after = watcher.after.max(Mark::through(change.index - 1));
                self.add(watcher);
            }
        }
        self.ready.len() > before
    }

    fn find(&self, change: KeyChange<'_>, found: &mut Vec<Id>) {
        let (Ok(stored), false) = (StoredKey::parse(change.key()), matches!(change.effect(), Effect::Flush))
        else {
            return found.extend(self.held.keys());
        };
        let (database, key) = ((stored.space(), stored.namespace()), stored.user_key());
        let prefixes = self.lengths.keys().take_while(|length| **length <= key.len()).map(|it| Some(*it));
        for hash in prefixes.chain([None]).map(|length| self.hash(database, key, length)).chain([0]) {
            let ids = self.index.get(&hash).into_iter().flatten();
            found.extend(ids.filter(|id| self.held[id].wanted.matches(change)));
        }
    }

    /// Makes all held polls ready, because a snapshot has skipped entries.
    pub fn look_again(&mut self) {
        while let Some(&id) = self.held.keys().next() {
            let watcher = self.take(id);
            self.add(watcher);
        }
    }

    /// Answers some of the held polls whose time is over.
    pub(crate) fn on_time(&mut self, now: Nanos, applied: Reached, outputs: &mut Outputs) {
        for _ in 0..TURN_POLLS_MAX {
            let Some(&(_, id)) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now) else {
                return;
            };
            outputs.push(self.take(id).reply_idle(applied));
        }
    }

    /// Answers the oldest held poll of a connection. Returns false if it has no poll at all.
    pub fn beat(&mut self, (core, connection): (u32, u64), applied: Reached, outputs: &mut Outputs) -> bool {
        let Some((&id, _)) = self.held.range((core, connection, 0)..=(core, connection, u64::MAX)).next()
        else {
            return self
                .ready
                .iter()
                .any(|it| (it.origin.core, it.origin.connection.0) == (core, connection));
        };
        outputs.push(self.take(id).reply_idle(applied));
        true
    }

    /// Ends all polls. The held ones get the newest mark: the next leader may have nothing older.
    pub fn release(&mut self, applied: Reached, refusal: &Refusal, outputs: &mut Outputs) {
        let Watchers { ready, held, .. } = std::mem::take(self);
        held.values().for_each(|watcher| outputs.push(watcher.reply_idle(applied)));
        ready.iter().for_each(|it| outputs.push(Output::reply(it.origin, it.request, Err(refusal.clone()))));
    }

    /// Panics unless the indexes have exactly the held polls.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let bytes: u64 = self.ready.iter().chain(self.held.values()).map(Watcher::bytes).sum();
        assert_eq!(self.bytes, bytes, "each poll counts for the limit");
        assert_eq!(self.deadlines.len(), self.held.len(), "only held polls have deadlines");
        for (id, watcher) in &self.held {
            let is_indexed = self.index.get(&self.hash_of(watcher)).is_some_and(|ids| ids.contains(id));
            assert!(is_indexed, "a change finds each held poll that it concerns");
            assert!(
                watcher.indexed_bytes().is_none_or(|length| self.lengths.contains_key(&length)),
                "a change is looked up by each held prefix"
            );
        }
        let indexed: usize = self.index.values().map(BTreeSet::len).sum();
        assert_eq!(indexed, self.held.len(), "the index has only held polls");
        assert!(self.index.values().all(|ids| !ids.is_empty()), "a hash leaves the index with its last poll");
        let prefixes = self.held.values().filter_map(Watcher::indexed_bytes).count();
        assert_eq!(
            self.lengths.values().sum::<usize>(),
            prefixes,
            "only the lengths of held prefixes are looked up"
        );
    }
}

impl ShardClock {
    pub(crate) fn reached(&self, raft: &Raft) -> Reached {
        let index = raft.applied().0;
        Reached { index, version: index + self.version_lead }
    }
}

impl Replica {
    /// Answers a watcher that begins at this leader, with the mark after all acknowledged writes.
    pub(crate) fn present_mark(&self) -> Result<net::protocol::Answer, Refusal> {
        let why = match self.slots {
            _ if !self.knows_its_log() => "the shard's leader is new; try again",
            Some(slots) if !self.splits.expects_split(&self.raft) => {
                let next = Mark::through(self.raft.committed().0 + self.clock.version_lead);
                let split = Some(slots.last + 1).filter(|slot| *slot < SLOT_COUNT);
                return Ok(answer(self.raft.applied().0, Changes::Found { events: Vec::new(), next, split }));
            }
            _ => SPLITTING,
        };
        Err(Refusal::Unavailable { why: why.to_owned() })
    }

    /// Answers or holds the ready polls. Returns true if some must wait for the next turn.
    pub(crate) fn serve_watchers(&mut self, clock: Clock, outputs: &mut Outputs) -> bool {
        // A follower can be elected while a copy replaces its engine. The polls wait for the end of that.
        if self.snapshots.is_installing() {
            return false;
        }
        let (applied, mut steps) = (self.clock.reached(&self.raft), TURN_CHANGES_MAX);
        for _ in 0..TURN_POLLS_MAX {
            let has_room = steps > 0 && !outputs.are_full();
            let Some(mut watcher) = self.watchers.ready.pop_front_if(|_| has_room) else { break };
            self.watchers.bytes -= watcher.bytes();
            let bytes_max = watcher.bytes_max.clamp(1, ANSWER_BYTES_MAX);
            match self.changes.select(
                &watcher.wanted,
                (watcher.after, applied.version),
                bytes_max,
                &mut steps,
            ) {
                None => outputs.push(watcher.reply(applied, Changes::Gap)),
                Some(found) if found.is_empty() && clock.now < watcher.deadline => {
                    watcher.after = found.next;
                    if found.next.index < applied.version {
                        self.watchers.add(watcher)
                    } else {
                        self.watchers.hold(watcher)
                    }
                }
                Some(found) => {
                    let (Watcher { origin, request, deadline, .. }, slots) = (watcher, self.slots);
                    let query = Query::Changes(Box::new(found.with_lead(self.clock.version_lead)));
                    let read =
                        ReadRequest { origin, request, query, slots, stale: false, deadline, as_of_ms: None };
                    self.serve(read, None, clock, outputs);
                }
            }
        }
        self.watchers.are_ready()
    }
}
