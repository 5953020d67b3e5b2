//! A reference state machine per shard. It applies each entry individually when the entry is first committed,
//! and all replicas must agree with it. It records the outcome of every write and all former values of every
//! key.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use raft::testing::checker::Violation;
use raft::{ConfState, Entry};

use super::super::store::SimEngine;
use super::computed::Computed;
use super::exactly_once::ExactlyOnce;
use super::key_changes::has_expired_field;
use super::steps::Promises;
use super::unique_versions::{UniqueVersions, Writer};
use super::writes::{Write, Writes, record_of, stage};
use super::{Records, Shared, Verdict, violated};
use crate::cluster::level::{Level, NEWEST};
use crate::core::machine_entry;
use crate::machine::command::{Expected, Op, Record, level_of};
use crate::machine::redis::Message;
use crate::machine::{Machine, MachineEntry, MutationOutcome, Outcome, SessionLimits, split};
use crate::store::{Applied, Lookup, ReadTier, StateView, StorageEngine};
use crate::width::usize_of;

/// A committed write with a session that has an outcome for its client.
pub struct Execution {
    /// Its session and sequence number.
    pub stamp: (u64, u64),
    /// Its entry.
    pub index: u64,
    /// The clock of the state machine at that entry.
    pub clock_ms: u64,
    /// The time at which its commands ran, which is earlier for a script, and its lead over the wall clocks.
    pub times: (u64, i64),
    /// The level whose meaning applies to its commands.
    pub level: Level,
    /// Its replies; none for mutations.
    pub replies: Bytes,
    pub outcome: Outcome,
}

/// The state machine and its history.
pub struct Reference {
    pub engine: Arc<SimEngine>,
    pub machine: Machine,
    /// The messages of the last entry.
    pub messages: Vec<Message>,
    limits: SessionLimits,
    past: Past,
    /// A key whose value no replica can read. A swap needs the value, so a marker replaces that first.
    /// With the flag, there is a single replica, which gives up on each swap instead.
    pub losing: Option<(Bytes, bool)>,
    /// The entry after which that has happened, and the hash of the state with the marker.
    pub lost: Option<(u64, u64)>,
}

/// The history of a shard. A child shard inherits its parent's history up to the split.
#[derive(Clone, Default)]
struct Past {
    /// Number of indexes before the first state. Only a restored shard has any.
    skipped: u64,
    /// Hash of the state after each later index.
    hashes: Vec<u64>,
    /// By entry and the stored keys of the write.
    outcomes: HashMap<(u64, Vec<Bytes>), Outcome>,
    /// For each key, its stored value after each entry that touched it.
    values: HashMap<Bytes, Vec<(u64, Option<Bytes>)>>,
    exactly_once: ExactlyOnce,
    versions: UniqueVersions,
    /// The lead of the versions over the indexes, after the last entry.
    version_lead: u64,
    promises: Promises,
    /// The payload of the latest script that came in parts.
    staged: Vec<u8>,
}

impl Reference {
    /// Starts with an empty log.
    pub fn new(founders: &ConfState, limits: SessionLimits) -> Reference {
        Reference::open(Arc::new(SimEngine::plain()), founders, limits, Past::default())
    }

    /// Returns a reference that starts with the state in `engine` instead. `records` are the keys that it should have.
    pub fn restored(&self, engine: Arc<SimEngine>, records: &Records, original_max: u64) -> Reference {
        let start = engine.applied().expect("a live engine").index;
        let past = Past {
            skipped: start - 1,
            hashes: vec![engine.hash()],
            values: records
                .iter()
                .map(|(key, record)| (key.clone(), vec![(start, Some(record.clone()))]))
                .collect(),
            versions: UniqueVersions::above(original_max),
            ..Past::default()
        };
        Reference::open(engine, &ConfState::default(), self.limits, past)
    }

    fn open(engine: Arc<SimEngine>, founders: &ConfState, limits: SessionLimits, past: Past) -> Reference {
        let machine = super::super::open_machine(engine.clone(), founders, limits);
        Reference { engine, machine, messages: Vec::new(), limits, past, losing: None, lost: None }
    }

    /// If the given entry, the next one to be committed, splits the shard: returns the child and its initial
    /// state.
    pub fn split_by(&self, entry: &Entry) -> Option<(u32, Reference)> {
        let entry = machine_entry(entry.clone(), false);
        let cut = self.machine.split_by(&entry)?;
        let engine = SimEngine::plain();
        engine.install(&self.engine.image());
        let at = Applied { index: entry.index, term: entry.term };
        split::found(&engine, &cut, at).expect("a simulated engine always can");
        let mut child = Reference::open(Arc::new(engine), &cut.founders, self.limits, self.past.clone());
        child.past.hashes.push(child.engine.hash());
        Some((cut.into, child))
    }

    /// Applies the next committed entry.
    pub fn apply(&mut self, entry: &Entry, shared: &mut Shared) -> Verdict {
        let index = entry.index.0;
        let entry = machine_entry(entry.clone(), true);
        let payload = entry.payload.clone();
        // A change of the members begins with the same byte as a command.
        let level = level_of(&payload).flatten().filter(|_| entry.kind == raft::EntryKind::Normal);
        let writes = Writes::of(&payload);
        stage(&mut self.past.staged, &payload);
        if self.gives_up(&entry, &writes) {
            return Ok(());
        }
        // Commands treat expired and absent values alike, and expired ones may be deleted at any time.
        let clock_ms = writes.time_ms.max(self.machine.clock_ms());
        let visible = |engine: &SimEngine| -> Vec<Vec<Option<Bytes>>> {
            let value = |key: &Bytes| stored(engine, key).filter(|it| is_visible(it, clock_ms));
            writes.all.iter().map(|write| write.keys().iter().map(value).collect()).collect()
        };
        let before = visible(&self.engine);
        let view = || self.engine.view().ok().flatten().expect("a live engine");
        let computed = writes.computed().map(|program| (program, view()));
        let earlier = writes.program.is_some().then(view);
        self.machine.report_writes(writes.program.is_some());
        let applied = self.machine.apply(&[entry]).map_err(|error| Violation {
            property: "what is committed can be applied",
            detail: error.to_string(),
        })?;
        self.past.hashes.push(self.engine.hash());
        self.check_lead(index)?;
        shared.tally.level = shared.tally.level.max(level.unwrap_or_default());
        if writes.all.is_empty() {
            return Ok(());
        }
        let after = visible(&self.engine);
        if applied.outcomes.len() != writes.all.len() {
            let detail = format!("entry {index} has {} writes and returns {applied:?}", writes.all.len());
            return violated("every write has an outcome", detail);
        }
        shared.tally.count(&writes);
        if let Some((program, before)) = computed
            && let (session, outcome @ Outcome::Executed(_)) = (writes.all[0].session, &applied.outcomes[0].1)
            && !session.is_some_and(|it| self.past.exactly_once.has_executed(&it))
        {
            shared.sent.check(
                session,
                &Computed { index, clock_ms, program, outcome, before, after: &self.engine },
            )?;
        }
        if let Some(program) = &writes.program {
            let time = (index, self.machine.clock_ms());
            self.past.promises.observe(time, program, &applied.outcomes[0].1, &self.engine)?;
        }
        let answered =
            || writes.all.iter().zip(applied.outcomes.iter().map(|(_, outcome)| outcome)).enumerate();
        for (position, (write, outcome)) in answered() {
            self.check_versions((index, position), write, outcome)?;
        }
        let program_stores = earlier.is_some_and(|earlier| self.has_stored(earlier.as_ref(), clock_ms));
        for (position, (write, outcome)) in answered() {
            check_swap(index, write, outcome, &before[position])?;
            self.record(index, write, outcome, program_stores || before[position] != after[position])?;
            shared.executions.extend(self.execution((index, level), &writes, write, outcome));
        }
        Ok(())
    }

    fn execution(
        &self,
        (index, level): (u64, Option<Level>),
        writes: &Writes<'_>,
        write: &Write<'_>,
        outcome: &Outcome,
    ) -> Option<Execution> {
        let replies = match outcome {
            Outcome::Executed(replies) => replies.clone()?,
            _ => outcome.mutations().first().map(|_| Bytes::new())?,
        };
        let (stamp, clock_ms) = (write.session.map(|it| (it.client, it.sequence))?, self.machine.clock_ms());
        let times =
            writes.script_times(&self.past.staged).unwrap_or((clock_ms, self.machine.times().ahead_ms));
        let level = level.unwrap_or(NEWEST);
        Some(Execution { stamp, index, clock_ms, times, level, replies, outcome: outcome.clone() })
    }

    /// Stores the marker of a lost value, if these writes need that value. Returns true if it has passed the entry instead.
    fn gives_up(&mut self, entry: &MachineEntry, writes: &Writes<'_>) -> bool {
        let needed = self.losing.take_if(|(key, _)| writes.all.iter().any(|it| it.keys().contains(key)));
        let is_swap = writes.all.iter().any(|it| matches!(it.ops[..], [Op::CompareAndSwap { .. }]));
        let Some((key, is_single)) = needed.filter(|_| is_swap) else { return false };
        if is_single {
            self.losing = Some((key, true));
            self.machine.give_up(
                &MachineEntry { payload: Bytes::new(), want_outcome: false, ..*entry },
                None,
                false,
            );
            self.past.hashes.push(self.engine.hash());
        } else {
            self.engine.replace_with_marker(&key, entry.index - 1);
            self.lost = Some((entry.index - 1, self.engine.hash()));
        }
        is_single
    }

    /// True if the program that was applied to the `earlier` state has stored a value. Removals and purges do not count,
    /// because any entry may remove expired values and fields. Keeps its messages.
    fn has_stored(&mut self, earlier: &dyn StateView, clock_ms: u64) -> bool {
        let may_be_purged = |key: &Bytes| {
            let page = earlier.scan(key, &net::keys::after(key), 1, usize::MAX);
            page.is_ok_and(|page| page.items.iter().any(|(_, record)| has_expired_field(record, clock_ms)))
        };
        let report = self.machine.take_report();
        self.messages.extend(report.messages.into_iter().map(|it| it.1));
        report.written.iter().any(|it| it.version != 0 && !may_be_purged(&it.key))
    }

    /// Checks that a shard keeps the lead of its versions, and that of its parent.
    fn check_lead(&mut self, index: u64) -> Verdict {
        let lead = self.machine.times().version_lead;
        let before = std::mem::replace(&mut self.past.version_lead, lead);
        if lead < before {
            return violated(
                "versions never fall",
                format!("entry {index} has the lead {lead}, after {before}"),
            );
        }
        Ok(())
    }

    /// Checks the versions of the values that a write has stored.
    fn check_versions(
        &mut self,
        (index, position): (u64, usize),
        write: &Write<'_>,
        outcome: &Outcome,
    ) -> Verdict {
        let writer = match write.session {
            Some(session) => Writer::Stamped { client: session.client, sequence: session.sequence },
            None => Writer::Logged { index, position },
        };
        for (op, outcome) in write.ops.iter().zip(outcome.mutations()) {
            if let MutationOutcome::Put { version } | MutationOutcome::Swapped { version } = *outcome
                && record_of(*op).is_some()
            {
                self.past.versions.observe(op.key().as_bytes(), version, writer)?;
            }
        }
        Ok(())
    }

    /// Checks and records one write of the entry `index`. `changed` is true if the value of one of its keys changed.
    fn record(&mut self, index: u64, write: &Write<'_>, outcome: &Outcome, changed: bool) -> Verdict {
        // The write had no effect, as if it had never been in the log.
        if *outcome == Outcome::WrongShard && !changed {
            write.session.iter().for_each(|session| self.past.exactly_once.observe_refused(session));
            return Ok(());
        }
        if let Some(session) = &write.session {
            self.past.exactly_once.observe(index, session, outcome, changed, self.machine.forgotten())?;
        }
        let keys = write.keys();
        for key in &keys {
            self.past.values.entry(key.clone()).or_default().push((index, stored(&self.engine, key)));
        }
        self.past.outcomes.insert((index, keys), outcome.clone());
        Ok(())
    }

    /// Returns the hash of the state after an entry.
    pub(crate) fn hash_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(1) {
            None => Some(0),
            Some(at) => self.past.hashes.get(usize_of(at.checked_sub(self.past.skipped)?)).copied(),
        }
    }

    /// Returns the outcome of the write with these keys in an entry. A program has no keys here.
    pub fn outcome(&self, index: u64, stored_keys: &[Bytes]) -> Option<&Outcome> {
        self.past.outcomes.get(&(index, stored_keys.to_vec()))
    }

    /// Returns the record that a key has now.
    pub fn present(&self, stored_key: &[u8]) -> Option<Bytes> {
        stored(&self.engine, stored_key)
    }

    /// Returns all values of a key, each with the index from which on it was valid.
    pub fn values(&self, stored_key: &[u8]) -> &[(u64, Option<Bytes>)] {
        self.past.values.get(stored_key).map_or(&[], Vec::as_slice)
    }
}

/// Checks that a compare-and-swap by value does not fail on an equal value, however that is stored. `before` has the
/// records of the write's keys.
fn check_swap(index: u64, write: &Write<'_>, outcome: &Outcome, before: &[Option<Bytes>]) -> Verdict {
    if let [Op::CompareAndSwap { expected: Expected::Value(expected), .. }] = write.ops[..]
        && let [MutationOutcome::NotSwapped { current: Some(version) }] = *outcome.mutations()
        && let Some(Ok(record)) = before[0].as_deref().map(Record::parse)
        && record.version() == version
        && record.original().is_ok_and(|original| *original == *expected)
    {
        let detail = format!("entry {index} does not swap version {version}, which has the expected bytes");
        return violated("a swap compares the original bytes", detail);
    }
    Ok(())
}

pub fn stored(engine: &SimEngine, key: &[u8]) -> Option<Bytes> {
    match engine.get(key, ReadTier::All) {
        Ok(Lookup::Found(value)) => Some(value),
        _ => None,
    }
}

pub fn is_visible(stored: &Bytes, clock_ms: u64) -> bool {
    Record::parse(stored).is_ok_and(|record| record.is_visible(clock_ms))
}
