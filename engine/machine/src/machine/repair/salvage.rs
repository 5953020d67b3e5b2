//! Applies a log to a state with [gaps](super::gaps).
//!
//! The machine executes each entry as if the unknown keys were absent. So the keys of a write that depends on one become lost,
//! whatever the machine has stored under them, until a later write replaces them as a whole.
//!
//! An unknown value may also have halted a command, by its size or because it was [lost](crate::store::values::lost) already.
//! That has undone its transaction, or has ended its part of a pipeline, whose rest is then in the log a second time. So the
//! keys of these other commands become lost too.
//!
//! Invariant: each key outside of the gaps has the value that an intact replica would have after the same entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use net::resp::{self, Value};
use raft::EntryKind;

use super::Repair;
use super::access::{Access, Request};
use super::gaps::{self, Gaps, Origin};
use crate::machine::command::{META_TAG, Record, SESSION_RANGE, decode, session_key};
use crate::machine::garbage::stored;
use crate::machine::program::Replies;
use crate::machine::transaction::{Kind, Open, Part};
use crate::machine::verify_collections;
use crate::machine::{ApplyError, Machine, MachineEntry, MutationOutcome, Outcome, ReadError};
use crate::store::values::stand_in;
use crate::store::{StorageEngine, StoreError, version_of};

/// A "since" that no other copy reaches.
const NEVER: u64 = u64::MAX;
/// Limit on a reply that contains no value, and on the room that a batch leaves beside its replies.
const SHORT_REPLY_BYTES: usize = 512;

/// Follows the gaps of a state that was salvaged from a damaged database.
///
/// Call order: [`Salvage::new`], [`Salvage::prepare`], [`Salvage::apply`] for each entry, [`Salvage::end_log`], and then
/// [`Salvage::finish`] or [`supply`](super::supplement::supply).
pub struct Salvage {
    pub(super) gaps: Gaps,
    pub(super) original: Arc<dyn StorageEngine>,
    /// The gaps before the first entry.
    first_gaps: Gaps,
    /// The keys to which a command such as RENAME may have moved something that the cluster had lost.
    successors: BTreeSet<Vec<u8>>,
    /// The client and the sequence of each write whose outcome is unknown. Its retries are as doubtful.
    doubtful: BTreeSet<(u64, u64)>,
    /// The clients whose sessions may remember a wrong outcome, or lack one.
    misled: BTreeSet<u64>,
    /// The parts of transactions that may or may not have been prepared.
    unprepared: BTreeMap<u128, Part>,
}

impl Salvage {
    /// `original` is the damaged database. It must get no writes.
    pub fn new(gaps: Gaps, original: Arc<dyn StorageEngine>) -> Salvage {
        let (successors, doubtful, misled, unprepared) = Default::default();
        Salvage { first_gaps: gaps.clone(), gaps, original, successors, doubtful, misled, unprepared }
    }

    pub fn gaps(&self) -> &Gaps {
        &self.gaps
    }

    /// Passes the records that make the salvaged copy in `machine` consistent to `write`, which must not advance its position.
    /// A collection without one of its rows would stop the replay, so it leaves the state. May block for long.
    pub fn prepare(
        &mut self,
        machine: Machine,
        write: &dyn Fn(&[Repair]) -> Result<(), StoreError>,
    ) -> Result<(), ReadError> {
        let mut repairs = Vec::new();
        for key in verify_collections(machine.engine().as_ref())? {
            let head = stored(machine.engine().as_ref(), &key)?.unwrap_or_default();
            self.gaps.lose_rows(
                &key,
                version_of(&key, &head).unwrap_or(u64::MAX).min(self.gaps.stored),
                &head,
            );
            repairs.push((key, None));
        }
        machine.repair_cleanup(write)?;
        if self.lacks_sessions() {
            repairs.extend(machine.into_session_repairs());
        }
        Ok(write(&repairs)?)
    }

    /// True if a session is missing, or the record of the forgotten ones.
    fn lacks_sessions(&self) -> bool {
        self.gaps.overlaps(&SESSION_RANGE.0, &SESSION_RANGE.1)
            || self.gaps.overlaps(&[META_TAG, b'f'], &[META_TAG, b'f', 0])
    }

    /// True if the state may not have the right value of one of these keys.
    fn lacks_any(&self, keys: &[Vec<u8>]) -> Result<bool, StoreError> {
        for key in keys {
            let is_outdated = self.gaps.origin == Origin::Outdated && !self.gaps.is_replaced(key);
            if is_outdated || self.gaps.since(self.original.as_ref(), key)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn lacks_input_of(&self, command: &Access) -> Result<bool, StoreError> {
        Ok((command.reads_any && !self.gaps.wanted().is_empty()) || self.lacks_any(&command.reads)?)
    }

    /// True if the cluster may have had a marker under a key, or in one of its rows. No entry creates a marker, so a key that
    /// has only become unknown during the replay has none. Otherwise one gap would spread through all later pipelines.
    /// A write that has replaced the key proves nothing, because a later command may have undone its transaction.
    fn may_have_marker(&self, key: &[u8]) -> Result<bool, StoreError> {
        let original = self.original.as_ref();
        if self.successors.contains(key)
            || self.gaps.origin == Origin::Outdated
            || self.first_gaps.since(original, key)?.is_some()
        {
            return Ok(true);
        }
        let has_rows = |record: &[u8]| Record::parse(record).ok().and_then(Record::body_id).is_some();
        match stored(original, key) {
            Err(StoreError::Corrupt { .. }) => Ok(true),
            found => Ok(found?.is_some_and(|record| stand_in::is_lost(&record) || has_rows(&record[..]))),
        }
    }

    /// True if a command reads an unknown key that may have a marker.
    fn may_meet_marker(&self, command: &Access) -> Result<bool, StoreError> {
        for key in &command.reads {
            if self.lacks_any(std::slice::from_ref(key))? && self.may_have_marker(key)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Notes the keys to which the commands of a request may move a marker.
    fn note_successors(&mut self, request: &Request) -> Result<(), StoreError> {
        for command in request.commands.iter().filter(|it| !it.is_bounded) {
            for source in command.reads.iter().filter(|key| command.writes.iter().any(|it| it != *key)) {
                if self.may_have_marker(source)? {
                    self.successors.extend(command.writes.iter().cloned());
                    break;
                }
            }
        }
        Ok(())
    }

    /// True if it is unknown whether a request has had any effect.
    fn is_doubtful(&self, request: &Request) -> Result<bool, StoreError> {
        Ok(request.session.is_some_and(|it| self.doubtful.contains(&(it.client, it.sequence)))
            || (request.checks_removals && self.gaps.overlaps(&[META_TAG, b'r'], &[META_TAG, b's']))
            || self.lacks_any(&request.checks)?)
    }

    /// Applies the next entry. May block.
    pub fn apply(&mut self, machine: &mut Machine, entry: &MachineEntry) -> Result<(), ApplyError> {
        let (mut requests, is_staged) = self.requests_in(machine, entry)?;
        requests.iter().try_for_each(|request| self.note_successors(request))?;
        let is_retry = |it: &Request| it.session.is_some_and(|stamp| machine.sessions.knows(stamp));
        let retries = Vec::from_iter(requests.iter().map(is_retry));
        if let ([request], [false]) = (&requests[..], &retries[..])
            && self.is_doubtful(request)?
        {
            self.doubt(request, entry);
            // An empty entry of this kind discards the staged parts.
            let kind = if is_staged { EntryKind::Noop } else { EntryKind::Normal };
            return machine.apply(&[MachineEntry { kind, payload: Bytes::new(), ..*entry }]).map(drop);
        }
        let want_outcome = !requests.is_empty();
        let outcomes = machine.apply(&[MachineEntry { want_outcome, ..entry.clone() }])?.outcomes;
        for ((request, is_retry), (_, outcome)) in requests.iter_mut().zip(retries).zip(outcomes) {
            // The machine may have a marker under an unknown key that the cluster has overwritten.
            let reads = || Vec::from_iter(request.commands.iter().flat_map(|it| it.reads.iter().cloned()));
            if !is_retry && is_halted_step(request, outcome.clone()) && self.lacks_any(&reads())? {
                self.doubt(request, entry);
                continue;
            }
            if request.step.as_ref().is_some_and(|it| matches!(it.kind, Kind::Prepare | Kind::Fail)) {
                request.commands.clear();
            }
            // The lost session would have told whether this is a retry.
            if outcome == Outcome::SessionExpired && self.lacks_sessions() {
                self.give_up(request, entry.index);
            } else if !is_retry && has_effect(request, outcome.clone()) {
                let replies = if let Outcome::Executed(replies) = outcome { replies } else { None };
                self.follow(machine, request, entry.index, replies.unwrap_or_default())?;
            }
        }
        Ok(())
    }

    /// Returns the requests of the next entry, and true if it stands for a staged program. A finish gets the commands of its part.
    fn requests_in(
        &mut self,
        machine: &Machine,
        entry: &MachineEntry,
    ) -> Result<(Vec<Request>, bool), StoreError> {
        if entry.kind != EntryKind::Normal {
            return Ok((Vec::new(), false));
        }
        let (engine, mut requests) = (machine.engine().as_ref(), Request::all_in(&entry.payload));
        let [request] = &mut requests[..] else { return Ok((requests, false)) };
        let whole = |payload: &Bytes| Request::all_in(payload).pop().unwrap_or_default();
        let program = decode(&entry.payload).ok().and_then(|command| command.program);
        let is_staged = program.is_some_and(|it| it.staged_bytes().is_some());
        if is_staged {
            let parts = engine.scan(&[META_TAG, b'g'], &[META_TAG, b'h'], usize::MAX, usize::MAX)?.items;
            let payload = Bytes::from_iter(parts.into_iter().flat_map(|(_, part)| part));
            *request = Request { session: request.session, ..whole(&payload) };
        } else if let Some(step) = request.step.clone().filter(|step| step.kind == Kind::Finish) {
            if let Some(part) = self.unprepared.remove(&step.attempt.id).filter(|_| !step.parts.is_empty()) {
                self.give_up(&whole(&part.payload), entry.index);
            }
            let part = Open::load(engine)?.parts.remove(&step.attempt.id);
            let part = part.filter(|part| step.parts.contains(&part.prepared));
            request.commands = part.map(|part| whole(&part.payload).commands).unwrap_or_default();
        }
        Ok((requests, is_staged))
    }

    /// Notes that the request of an entry has had no effect here, but may have had one in the cluster.
    fn doubt(&mut self, request: &Request, entry: &MachineEntry) {
        match Part::in_entry(&entry.payload) {
            Some(part) => drop(self.unprepared.insert(part.attempt.id, part)),
            None => self.give_up(request, entry.index),
        }
    }

    /// Loses all keys that a request may have changed.
    fn give_up(&mut self, request: &Request, index: u64) {
        request.writes().for_each(|key| self.gaps.lose(key, index, &[]));
        self.doubtful.extend(request.session.map(|it| (it.client, it.sequence)));
        self.misled.extend(request.session.map(|it| it.client));
    }

    /// Follows the commands of a request that the entry `index` has just executed, with these encoded replies.
    fn follow(
        &mut self,
        machine: &Machine,
        request: &Request,
        index: u64,
        replies: Bytes,
    ) -> Result<(), StoreError> {
        let (engine, version) = (machine.engine().as_ref(), index + machine.times().version_lead);
        request.flush.into_iter().for_each(|database| self.gaps.flush(database));
        let replies_max = replies.len() + SHORT_REPLY_BYTES * (request.commands.len() + 1);
        // A limit that known values have met has the same effect as it had.
        let executed = if request.limits.is_some() && request.step.is_none() {
            count_executed(replies)
        } else {
            usize::MAX
        };
        for (at, command) in request.commands.iter().enumerate() {
            if self.lacks_input_of(command)? {
                self.misled.extend(request.session.map(|it| it.client));
                let may_halt =
                    !command.is_bounded || (!command.fails_alone && self.may_meet_marker(command)?);
                let met = request.limits.filter(|it| may_halt || replies_max > it.value_bytes_max);
                if let Some(limits) = met {
                    let doubtful =
                        request.commands.iter().filter(|it| !limits.is_batch || it.reply >= command.reply);
                    doubtful.flat_map(|it| &it.writes).for_each(|key| self.gaps.lose(key, index, &[]));
                    break;
                }
                command.writes.iter().for_each(|key| self.gaps.lose(key, index, &[]));
                continue;
            }
            for key in &command.writes {
                if !self.lacks_any(std::slice::from_ref(key))? {
                    continue;
                }
                // The command may have failed, as RENAME does without its source. Another one may then have written the key.
                let writes = |other: &Access| other.writes.contains(key);
                let has_version =
                    stored(engine, key)?.is_some_and(|it| version_of(key, &it) == Some(version));
                let is_replaced = if command.reply >= executed {
                    false
                } else if command.is_put {
                    has_version || request.commands[at + 1..].iter().any(writes)
                } else {
                    command.deletes
                        || (has_version && request.commands.iter().filter(|it| writes(it)).count() == 1)
                };
                if is_replaced { self.gaps.settle(key) } else { self.gaps.lose(key, index, &[]) }
            }
        }
        Ok(())
    }

    /// Loses the keys that open parts of transactions would compute from unknown ones after the start.
    pub fn end_log(&mut self, machine: &Machine) -> Result<(), StoreError> {
        for part in std::mem::take(&mut self.unprepared).values() {
            Request::all_in(&part.payload).iter().for_each(|request| self.give_up(request, NEVER));
        }
        for part in Open::load(machine.engine().as_ref())?.parts.values() {
            for command in Request::all_in(&part.payload).iter().flat_map(|request| &request.commands) {
                if self.lacks_input_of(command)? {
                    command.writes.iter().for_each(|key| self.gaps.lose(key, machine.applied().index, &[]));
                }
            }
        }
        Ok(())
    }

    /// Marks the lost keys, and drops the sessions that would answer a retry wrongly. Advances the position of the engine, and is
    /// durable when it returns.
    pub fn finish(self, machine: Machine) -> Result<Gaps, StoreError> {
        let engine = Arc::clone(machine.engine());
        if !self.misled.is_empty() {
            let dropped = self.misled.iter().map(|it| (Bytes::copy_from_slice(&session_key(*it)), None));
            let repairs = Vec::from_iter(machine.into_session_repairs().into_iter().chain(dropped));
            gaps::repair(engine.as_ref(), &repairs)?;
        }
        self.gaps.mark(engine.as_ref()).map(|()| self.gaps)
    }
}

/// Returns the number of replies before the first one of a transaction that has met a limit.
fn count_executed(mut replies: Bytes) -> usize {
    let next =
        || if Replies::are_discarded(&replies) { None } else { resp::decode_value(&mut replies).ok()? };
    std::iter::from_fn(next).count()
}

/// True if a command was halted in a step that prepares or decides a transaction across shards.
fn is_halted_step(request: &Request, outcome: Outcome) -> bool {
    let (Some(step), Outcome::Executed(Some(mut replies))) = (&request.step, outcome) else { return false };
    let mut values = std::iter::from_fn(|| resp::decode_value(&mut replies).ok().flatten());
    match step.kind {
        Kind::Prepare => matches!(values.next(), Some(Value::Error(_))),
        // The id, the decision and the note come before the replies.
        Kind::Decide => values.nth(1) == Some(Value::Integer(0)) && values.nth(1).is_some(),
        _ => false,
    }
}

/// True if a request that is no retry was executed.
fn has_effect(request: &Request, outcome: Outcome) -> bool {
    match outcome {
        Outcome::SessionExpired | Outcome::WrongShard | Outcome::Executed(None) => false,
        Outcome::Executed(Some(replies)) if request.flush.is_some() => !replies.starts_with(b"-"),
        Outcome::Executed(Some(mut replies))
            if request.step.as_ref().is_some_and(|it| it.kind == Kind::Decide) =>
        {
            let mut values = std::iter::from_fn(|| resp::decode_value(&mut replies).ok().flatten());
            values.nth(1) == Some(Value::Integer(1))
        }
        Outcome::Executed(Some(_)) | Outcome::RepliesDropped => true,
        Outcome::One(_) | Outcome::Batch(_) => {
            !outcome.mutations().iter().any(|it| matches!(it, MutationOutcome::NotSwapped { .. }))
        }
    }
}
