//! Client sessions: they make sure that a retried write is applied once (thesis §6.3).
//!
//! For each client, a session remembers the outcomes of the writes that the client has not acknowledged yet.
//! The client numbers its writes, repeats the number on a retry, and states the number below which it has
//! received all outcomes.
//!
//! Memory is bounded: a shard remembers the [`SessionLimits::sessions_kept`] most recently used sessions and
//! forgets older ones. **Forgotten does not mean new.** A write that is not remembered counts as new only if
//! it can prove that. Its stamp names a log position from before the client first sent the write
//! ([`Session::since`]), so no entry up to there contains the write. The table knows up to which entry it has
//! forgotten writes. If the proof fails, the write is not executed and returns
//! [`super::Outcome::SessionExpired`]. Without this rule:
//!
//! ```text
//!   client 1 puts k = old: executed, but the reply is lost     client 2 puts k = new
//!   thousands of other clients write; session 1 is forgotten
//!   client 1 retries its put: unknown, so treated as new       k = old: the write of client 2 is lost
//! ```
//!
//! The same can happen with a delayed first attempt, if the client has meanwhile retried the write over
//! another connection.
//!
//! A leader answers puts before they are applied, so it must know in advance that the table will not refuse
//! them. Therefore the table decides early what it will forget: every [`SessionLimits::forget_every`] entries
//! it forgets the sessions selected the last time, and selects the next ones. [`SessionTable::recall`] shows
//! the leader which writes are safe.
//!
//! Invariants:
//! - The table is a function of the admitted entries, not of the batches. It forgets sessions at the entry
//!   that causes it, in the order of entry indexes.
//! - Sessions are forgotten in the order of their last use, then of their clients; never by an entry that has used them.
//! - Every remembered sequence of a session is at or above its floor.
//! - If an entry past a session's `complete_since` executed a write of its client, the write is remembered or
//!   below the floor. All writes of a client without a session were executed at or before
//!   `horizon.forgotten`.
//! - The engine holds the table as of the last batch: one record per session, one for the horizon, and one for
//!   each long reply of a program (`replies`).

mod codec;
mod replies;

use std::collections::VecDeque;
use std::ops::Range;

use foldhash::HashMap;
use smallvec::SmallVec;
use thiserror::Error;

use super::MachineOpenError;
use super::command::{META_TAG, SESSION_RANGE, Session, session_client, session_key};
use super::garbage::stored;
use super::outcome::Outcome;
use crate::store::StorageEngine;
use replies::{ReplyRecords, StoredReply};

/// Limits on what a shard remembers. They are part of the state machine: replicas with different limits would
/// diverge, so they are not configurable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// Number of most recently used sessions that a shard always remembers. There are at most
    /// `2 * forget_every` more; beyond that, which only bundles can reach, the oldest is forgotten at once.
    pub sessions_kept: usize,
    /// Writes remembered per session. Beyond this limit, the lowest sequences are forgotten. The server
    /// rejects a write that is this many sequences above what its client has acknowledged, so no write that
    /// may still arrive is forgotten.
    pub session_writes_max: usize,
    /// Mutation outcomes remembered per shard. Beyond this limit, the least recently used sessions are
    /// forgotten at once, except those in use. Beyond half of it, they are selected to be forgotten next.
    pub shard_outcomes_max: usize,
    /// Number of entries between two rounds of forgetting.
    pub forget_every: u64,
}

impl SessionLimits {
    /// The limits of every shard. Sessions take about 10 MiB of memory when all limits are reached.
    pub const STANDARD: Self = Self {
        sessions_kept: 4096,
        session_writes_max: 1024,
        shard_outcomes_max: 128 * 1024,
        forget_every: 4096,
    };
}

const _: () =
    assert!(SessionLimits::STANDARD.session_writes_max <= SessionLimits::STANDARD.shard_outcomes_max);

/// The session record cannot be read. Rebuild the replica from its peers by snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the record of session {client:#018x} is damaged at byte {at}: {what}")]
pub struct SessionCorrupt {
    /// The client; 0 if the key itself is damaged.
    pub client: u64,
    /// Byte offset of the damage in the record.
    pub at: usize,
    /// Description of the damage.
    pub what: &'static str,
}

/// Decision about a write.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// The write is new. Execute it, then [`SessionTable::remember`] its outcome.
    Fresh,
    /// The write was applied before, with this outcome.
    Duplicate(Outcome),
    /// The write may have been executed and forgotten.
    Expired,
}

/// Writes that are certain not to be refused as forgotten. These are writes that were first sent when the log
/// had reached `since`, in entries up to `until`, with at most `room` other outcomes before them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recall {
    /// Log position from before the write was first sent.
    pub since: u64,
    /// The last entry for which this holds.
    pub until: u64,
    /// Number of mutation outcomes. Each may also begin a session.
    pub room: usize,
}

/// The entries whose writes may be forgotten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Horizon {
    /// The highest last use of a forgotten session.
    forgotten: u64,
    /// Sessions whose last use is at or before this entry are forgotten next. Never below `forgotten`.
    next: u64,
}

/// Key of the horizon record.
const HORIZON_KEY: [u8; 2] = [META_TAG, b'f'];
const HORIZON_BYTES: usize = 16;

/// A session record to write, or to delete if `value` is `None`.
#[derive(Debug)]
pub(super) struct TouchedRecord {
    pub(super) key: [u8; 10],
    /// Range of the record in the scratch buffer.
    pub(super) value: Option<Range<usize>>,
}

/// The remembered writes of one client.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClientSession {
    /// Index of the entry that last used the session.
    last_used: u64,
    /// The session accounts for all writes of its client in entries past this one. Nothing is known about
    /// earlier entries.
    complete_since: u64,
    /// Sequences below the floor are forgotten.
    floor: u64,
    /// Outcomes by sequence, in ascending order.
    outcomes: VecDeque<(u64, Outcome)>,
    /// Number of mutation outcomes in `outcomes`.
    weight: usize,
    /// The replies that `outcomes` has as [`Outcome::RepliesDropped`] and that are still stored, by ascending sequence.
    stored: VecDeque<StoredReply>,
}

/// The sessions of one shard.
#[derive(Debug)]
pub(super) struct SessionTable {
    limits: SessionLimits,
    sessions: HashMap<u64, ClientSession>,
    /// Last use and client of the oldest sessions, the oldest last. It is made when sessions must be forgotten, so that a
    /// write need not update it. An item whose session was used since then is skipped.
    by_use: Vec<(u64, u64)>,
    /// Number of mutation outcomes of all sessions.
    weight: usize,
    /// Clients whose session changed since the last drain; may contain duplicates.
    touched: Vec<u64>,
    horizon: Horizon,
    /// The horizon as stored in the engine.
    horizon_stored: Horizon,
    replies: ReplyRecords,
}

/// Sessions are loaded in pages of this size.
const LOAD_PAGE: usize = 1024;
const LOAD_PAGE_BYTES: usize = 4 << 20;

impl SessionTable {
    pub(super) fn new(limits: SessionLimits) -> Self {
        Self {
            limits,
            sessions: HashMap::default(),
            by_use: Vec::new(),
            weight: 0,
            touched: Vec::new(),
            horizon: Horizon::default(),
            horizon_stored: Horizon::default(),
            replies: ReplyRecords::default(),
        }
    }

    pub(super) fn limits(&self) -> SessionLimits {
        self.limits
    }

    /// Loads all sessions of `engine`. May block.
    pub(super) fn load(engine: &dyn StorageEngine, limits: SessionLimits) -> Result<Self, MachineOpenError> {
        let mut table = Self::new(limits);
        table.horizon = load_horizon(engine)?;
        table.horizon_stored = table.horizon;
        let mut start = SESSION_RANGE.0.to_vec();
        loop {
            let page = engine.scan(&start, &SESSION_RANGE.1, LOAD_PAGE, LOAD_PAGE_BYTES)?;
            for (key, record) in &page.items {
                let Some(client) = session_client(key) else {
                    return Err(SessionCorrupt { client: 0, at: 0, what: "its key is malformed" }.into());
                };
                let session = codec::decode(client, record)?;
                table.weight += session.weight;
                table.replies.bytes += session.stored.iter().map(|reply| reply.bytes).sum::<u64>();
                table.sessions.insert(client, session);
            }
            let Some((last, _)) = page.items.last().filter(|_| page.more) else { return Ok(table) };
            start = [&last[..], &[0]].concat();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns what the leader may rely on after entry `applied`. The horizon moves to `next` when the log
    /// passes the next multiple of `forget_every`, and moves further only at the multiple after that, unless
    /// too many outcomes arrive at once.
    pub(super) fn recall(&self, applied: u64) -> Recall {
        let every = self.limits.forget_every;
        Recall {
            since: self.horizon.next,
            until: (applied / every + 2).saturating_mul(every) - 1,
            room: (self.limits.shard_outcomes_max.saturating_sub(self.weight))
                .min(self.sessions_max().saturating_sub(self.sessions.len())),
        }
    }

    /// Forgets the sessions that are due between entry `before` and the next applied entry, `index`.
    pub(super) fn pass(&mut self, before: u64, index: u64) {
        let every = self.limits.forget_every;
        if before / every == index / every {
            return;
        }
        self.assert_invariants();
        self.list_by_use(index);
        while self.by_use.last().is_some_and(|(last_used, _)| *last_used <= self.horizon.next) {
            self.forget_oldest(index);
        }
        let (mut sessions, mut weight) = (self.sessions.len(), self.weight);
        // The horizon cannot separate the sessions of one entry.
        for entry in self.by_use.chunk_by(|one, other| one.0 == other.0).rev() {
            sessions -= entry.len();
            if sessions < self.limits.sessions_kept && weight <= self.limits.shard_outcomes_max / 2 {
                break;
            }
            weight -= entry.iter().map(|(_, client)| self.sessions[client].weight).sum::<usize>();
            self.horizon.next = entry[0].0;
        }
    }

    /// Starts to load the sessions of the first clients. Each loop is short, so that its misses overlap.
    pub(super) fn prefetch(&self, clients: impl Iterator<Item = u64>) {
        const CLIENTS_MAX: usize = 64;
        let mut distinct = SmallVec::<[_; CLIENTS_MAX]>::new();
        clients.take(CLIENTS_MAX).for_each(|client| {
            if distinct.last() != Some(&client) {
                distinct.push(client);
            }
        });
        let sessions = distinct.iter().filter_map(|client| self.sessions.get(client));
        sessions.clone().for_each(cpu_cache::load);
        for ClientSession { outcomes, .. } in sessions {
            outcomes.front().into_iter().chain(outcomes.back()).for_each(cpu_cache::load);
        }
    }

    /// True if the outcome of the write with `stamp` is remembered.
    pub(super) fn knows(&self, stamp: Session) -> bool {
        self.sessions.get(&stamp.client).is_some_and(|session| session.find(stamp.sequence).is_ok())
    }

    /// Decides about the write with `stamp` in entry `index`, and marks its session as used.
    pub(super) fn admit(&mut self, index: u64, stamp: Session) -> Admission {
        self.touch(index, stamp.client);
        while self.sessions.len() > self.sessions_max() && self.forget_oldest(index) {}
        let session = self.sessions.get_mut(&stamp.client).expect("touch creates what is missing");
        self.weight -= session.raise_floor(stamp.acked_below);
        self.replies.release(stamp.client, &mut session.stored, session.floor);
        if stamp.sequence < session.floor {
            return Admission::Expired;
        }
        let is_new = stamp.since.is_none_or(|since| since >= session.complete_since);
        match session.find(stamp.sequence) {
            Ok(at) => Admission::Duplicate(session.outcomes[at].1.clone()),
            Err(_) if is_new => Admission::Fresh,
            Err(_) => Admission::Expired,
        }
    }

    /// Remembers the outcome of a write that was admitted as fresh.
    pub(super) fn remember(&mut self, stamp: Session, outcome: &Outcome) {
        let max = self.limits.session_writes_max;
        let session = self.sessions.get_mut(&stamp.client).expect("an admitted write has a session");
        let before = session.weight;
        match session.find(stamp.sequence) {
            Ok(_) => panic!("sequence {} of client {:#x} was applied twice", stamp.sequence, stamp.client),
            Err(at) => session.outcomes.insert(at, (stamp.sequence, outcome.clone())),
        }
        session.weight += weight(outcome);
        session.shed(max);
        self.replies.release(stamp.client, &mut session.stored, session.floor);
        self.weight = self.weight - before + session.weight;
        let index = session.last_used;
        while self.weight > self.limits.shard_outcomes_max && self.forget_oldest(index) {}
    }

    /// Writes the records of all sessions that changed since the last call to `scratch`, replacing its
    /// content. The records are ordered by client.
    pub(super) fn drain_touched(&mut self, scratch: &mut Vec<u8>) -> Vec<TouchedRecord> {
        scratch.clear();
        self.touched.sort_unstable();
        self.touched.dedup();
        let mut records = Vec::with_capacity(self.touched.len());
        for client in self.touched.drain(..) {
            let value = self.sessions.get(&client).map(|session| {
                let start = scratch.len();
                codec::encode(session, scratch);
                start..scratch.len()
            });
            records.push(TouchedRecord { key: session_key(client), value });
        }
        records
    }

    /// Returns the record of the horizon, if it differs from the stored one.
    pub(super) fn drain_horizon(&mut self) -> Option<([u8; 2], [u8; HORIZON_BYTES])> {
        if self.horizon == self.horizon_stored {
            return None;
        }
        self.horizon_stored = self.horizon;
        let mut record = [0; HORIZON_BYTES];
        record[..8].copy_from_slice(&self.horizon.forgotten.to_le_bytes());
        record[8..].copy_from_slice(&self.horizon.next.to_le_bytes());
        Some((HORIZON_KEY, record))
    }

    /// Notes that sessions which were used up to entry `applied` are missing. The others count as used by that entry, so
    /// that forgetting them does not move the horizon back.
    pub(super) fn note_loss(&mut self, applied: u64) {
        self.horizon = Horizon { forgotten: applied, next: applied };
        self.sessions.values_mut().for_each(|session| session.last_used = applied);
        self.touched.extend(self.sessions.keys().copied());
        self.by_use.clear();
    }

    /// Makes `client`'s session the most recently used one. Creates the session if necessary.
    fn touch(&mut self, index: u64, client: u64) {
        let complete_since = self.horizon.forgotten;
        let new = || ClientSession { complete_since, ..ClientSession::default() };
        let session = self.sessions.entry(client).or_insert_with(new);
        // An entry is never divided between batches.
        if std::mem::replace(&mut session.last_used, index) != index {
            self.touched.push(client);
        }
    }

    fn sessions_max(&self) -> usize {
        let more = usize::try_from(self.limits.forget_every.saturating_mul(2)).unwrap_or(usize::MAX);
        self.limits.sessions_kept.saturating_add(more)
    }

    /// Lists the sessions that entry `index` has not used.
    fn list_by_use(&mut self, index: u64) {
        let all = self.sessions.iter().map(|(client, session)| (session.last_used, *client));
        self.by_use = all.filter(|(last_used, _)| *last_used < index).collect();
        self.by_use.sort_unstable_by(|one, other| other.cmp(one));
    }

    /// Forgets the least recently used session. Returns false if entry `index` has used them all.
    fn forget_oldest(&mut self, index: u64) -> bool {
        loop {
            if self.by_use.is_empty() {
                self.list_by_use(index);
            }
            let Some((last_used, client)) = self.by_use.pop() else { return false };
            if self.sessions[&client].last_used == last_used {
                assert!(last_used < index, "entry {index} forgets a session that it has used");
                let session = self.sessions.remove(&client).expect("just seen");
                self.weight -= session.weight;
                session.stored.into_iter().for_each(|reply| self.replies.delete(client, reply));
                self.touched.push(client);
                self.horizon.forgotten = last_used;
                self.horizon.next = self.horizon.next.max(last_used);
                return true;
            }
        }
    }

    /// Asserts the invariants that take one step per session, and that damaged records cannot break.
    fn assert_invariants(&self) {
        let mut total = 0;
        for ClientSession { floor, outcomes, weight, .. } in self.sessions.values() {
            assert!(
                outcomes.front().is_none_or(|(lowest, _)| lowest >= floor),
                "a sequence is below its floor"
            );
            total += weight;
        }
        assert_eq!(total, self.weight, "the table counts the outcomes of its sessions");
    }

    /// Checks all invariants; for tests.
    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        self.assert_invariants();
        assert!(self.sessions.len() <= self.sessions_max());
        assert!(self.horizon.forgotten <= self.horizon.next);
        assert!(self.by_use.iter().all(|(last_used, client)| self.sessions[client].last_used >= *last_used));
        for session in self.sessions.values() {
            assert!(session.last_used >= self.horizon.forgotten);
            assert!(session.complete_since <= self.horizon.forgotten);
            let weights = session.outcomes.iter().map(|(_, outcome)| weight(outcome)).sum::<usize>();
            assert_eq!(weights, session.weight);
            assert!(session.outcomes.iter().is_sorted_by(|a, b| a.0 < b.0));
            assert!(session.outcomes.len() <= self.limits.session_writes_max);
        }
        let stored = self.sessions.values().flat_map(|session| &session.stored);
        assert_eq!(stored.map(|reply| reply.bytes).sum::<u64>(), self.replies.bytes);
    }
}

impl super::Machine {
    /// Number of remembered client sessions.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// The writes that are certain not to be refused as forgotten, as of [`super::Machine::applied`].
    pub fn recall(&self) -> Recall {
        self.sessions.recall(self.applied.index)
    }

    /// The highest entry whose write may be forgotten.
    #[cfg(feature = "sim")]
    pub fn forgotten(&self) -> u64 {
        self.sessions.horizon.forgotten
    }
}

/// Loads the horizon from `engine`. Stores of older versions have none.
fn load_horizon(engine: &dyn StorageEngine) -> Result<Horizon, MachineOpenError> {
    let Some(record) = stored(engine, &HORIZON_KEY)? else { return Ok(Horizon::default()) };
    let (Some(forgotten), Some(next), HORIZON_BYTES) =
        (record.first_chunk(), record.last_chunk(), record.len())
    else {
        return Err(
            SessionCorrupt { client: 0, at: 0, what: "the horizon record has an invalid length" }.into()
        );
    };
    Ok(Horizon { forgotten: u64::from_le_bytes(*forgotten), next: u64::from_le_bytes(*next) })
}

impl ClientSession {
    /// Returns the position of `sequence`, or the position at which to insert it.
    fn find(&self, sequence: u64) -> Result<usize, usize> {
        match self.outcomes.back() {
            // Fast path: nearly every write is its client's newest.
            Some((newest, _)) if *newest < sequence => Err(self.outcomes.len()),
            _ => self.outcomes.binary_search_by_key(&sequence, |(sequence, _)| *sequence),
        }
    }

    /// Forgets all sequences below `floor`. Returns the number of forgotten mutation outcomes.
    fn raise_floor(&mut self, floor: u64) -> usize {
        self.floor = self.floor.max(floor);
        let before = self.weight;
        while let Some((sequence, outcome)) = self.outcomes.front() {
            if *sequence >= self.floor {
                break;
            }
            self.weight -= weight(outcome);
            self.outcomes.pop_front();
        }
        before - self.weight
    }

    /// Forgets the lowest sequences until at most `max` writes remain.
    fn shed(&mut self, max: usize) {
        while self.outcomes.len() > max {
            let (sequence, outcome) = self.outcomes.pop_front().expect("there are at least two");
            self.weight -= weight(&outcome);
            self.floor = sequence.saturating_add(1);
        }
    }
}

/// Number of mutation outcomes that an outcome counts for; at least one.
fn weight(outcome: &Outcome) -> usize {
    outcome.mutations().len().max(1)
}
