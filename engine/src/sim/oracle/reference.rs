//! A reference state machine per shard. It applies each entry individually when the entry is first committed,
//! and all replicas must agree with it. It records the outcome of every entry and all former values of every
//! key.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use raft::testing::checker::Violation;
use raft::{ConfState, Entry};

use super::super::store::SimEngine;
use super::exactly_once::ExactlyOnce;
use crate::core::machine_entry;
use crate::machine::command::{self, Op, Record};
use crate::machine::{Machine, Outcome, SessionLimits, split};
use crate::store::{Applied, Lookup, ReadTier, StorageEngine};
use crate::width::usize_of;

/// The state machine and its history. A child shard inherits its parent's history up to the split.
pub struct Reference {
    engine: Arc<SimEngine>,
    machine: Machine,
    /// Hash of the state after each entry, from index 1.
    hashes: Vec<u64>,
    outcomes: HashMap<u64, Outcome>,
    /// For each key, its stored value after each entry that touched it.
    values: HashMap<Bytes, Vec<(u64, Option<Bytes>)>>,
    exactly_once: ExactlyOnce,
    limits: SessionLimits,
}

impl Reference {
    /// Starts with an empty log.
    pub fn new(founders: &ConfState, limits: SessionLimits) -> Reference {
        let engine = Arc::new(SimEngine::plain());
        let shared: Arc<dyn StorageEngine> = engine.clone();
        let machine = super::super::open_machine(shared, founders, limits);
        Reference {
            engine,
            machine,
            hashes: Vec::new(),
            outcomes: HashMap::new(),
            values: HashMap::new(),
            exactly_once: ExactlyOnce::default(),
            limits,
        }
    }

    /// If the given entry, the next one to be committed, splits the shard: returns the child and its initial
    /// state.
    pub fn split_by(&self, entry: &Entry) -> Option<(u32, Reference)> {
        let entry = machine_entry(entry.clone(), false);
        let cut = self.machine.split_by(&entry)?;
        let engine = Arc::new(SimEngine::plain());
        engine.install(&self.engine.image());
        let at = Applied { index: entry.index, term: entry.term };
        split::found(engine.as_ref(), &cut, at).expect("a simulated engine always can");
        let shared: Arc<dyn StorageEngine> = engine.clone();
        let machine = super::super::open_machine(shared, &cut.founders, self.limits);
        let mut hashes = self.hashes.clone();
        hashes.push(engine.hash());
        let (outcomes, values) = (self.outcomes.clone(), self.values.clone());
        let exactly_once = self.exactly_once.clone();
        let limits = self.limits;
        Some((cut.into, Reference { engine, machine, hashes, outcomes, values, exactly_once, limits }))
    }

    /// Applies the next committed entry.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), Violation> {
        let index = entry.index.0;
        let entry = machine_entry(entry.clone(), true);
        let payload = entry.payload.clone();
        // Commands treat expired and absent values alike, and expired ones may be deleted at any time.
        let command = command::decode(&payload);
        let clock_ms = command.as_ref().map_or(0, |command| command.time_ms).max(self.machine.clock_ms());
        let ops = || command.iter().flat_map(|command| command.ops());
        let visible = |engine: &SimEngine| -> Vec<Option<Bytes>> {
            ops().map(|op| stored(engine, key_of(op)).filter(|it| is_visible(it, clock_ms))).collect()
        };
        let before = visible(&self.engine);
        let mut applied = self.machine.apply(&[entry]).map_err(|error| Violation {
            property: "what is committed can be applied",
            detail: error.to_string(),
        })?;
        self.hashes.push(self.engine.hash());
        let changed = visible(&self.engine) != before;
        let Ok(command) = &command else { return Ok(()) };
        let Some((_, outcome)) = applied.outcomes.pop() else { return Ok(()) };
        // The command had no effect, as if it had never been in the log.
        if outcome == Outcome::WrongShard && !changed {
            return Ok(());
        }
        if let Some(session) = command.session {
            self.exactly_once.observe(index, &session, &outcome, changed, self.machine.forgotten())?;
        }
        for op in command.ops() {
            let key = key_of(op);
            let past = self.values.entry(Bytes::copy_from_slice(key)).or_default();
            past.push((index, stored(&self.engine, key)));
        }
        self.outcomes.insert(index, outcome);
        Ok(())
    }

    /// Returns the hash of the state after an entry.
    pub fn hash_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(1) {
            None => Some(0),
            Some(at) => self.hashes.get(usize_of(at)).copied(),
        }
    }

    /// Returns the outcome of the command in an entry.
    pub fn outcome(&self, index: u64) -> Option<&Outcome> {
        self.outcomes.get(&index)
    }

    /// Returns all values of a key, each with the index from which on it was valid.
    pub fn values(&self, stored_key: &[u8]) -> &[(u64, Option<Bytes>)] {
        self.values.get(stored_key).map_or(&[], Vec::as_slice)
    }
}

fn key_of(op: Op<'_>) -> &[u8] {
    let (Op::Put { key, .. } | Op::Delete { key } | Op::CompareAndSwap { key, .. }) = op;
    key.as_bytes()
}

fn stored(engine: &SimEngine, key: &[u8]) -> Option<Bytes> {
    match engine.get(key, ReadTier::All) {
        Ok(Lookup::Found(value)) => Some(value),
        _ => None,
    }
}

fn is_visible(stored: &Bytes, clock_ms: u64) -> bool {
    Record::parse(stored).is_ok_and(|record| record.is_visible(clock_ms))
}
