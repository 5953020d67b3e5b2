//! The machine's side of a recovery from a damaged engine: opening it, and the records that make its salvaged copy
//! consistent again.

use std::sync::Arc;

use bytes::Bytes;
use raft::ConfState;

use super::expiry::Expiries;
use super::session::{LoadError, SessionTable};
use super::{Machine, MachineOpenError, SessionLimits};
use crate::store::{StorageEngine, StoreError};

/// A stored key and the record to write there, or `None` to delete it.
pub(crate) type Repair = (Bytes, Option<Bytes>);

impl Machine {
    /// Like [`Machine::open`], but does without sessions and due records in damaged parts of the engine. The machine is for
    /// examining and salvaging: it may execute a retry again.
    pub(crate) fn open_damaged(
        engine: Arc<dyn StorageEngine>,
        initial: ConfState,
    ) -> Result<Self, MachineOpenError> {
        let sessions = match SessionTable::load(engine.as_ref(), SessionLimits::STANDARD) {
            Err(LoadError::Store(StoreError::Corrupt { .. })) => SessionTable::new(SessionLimits::STANDARD),
            loaded => loaded?,
        };
        let expiries = match Expiries::load(engine.as_ref()) {
            Err(StoreError::Corrupt { .. }) => Expiries::starting_at(u64::MAX),
            loaded => loaded?,
        };
        Self::open_with(engine, initial, sessions, expiries)
    }

    /// True if all sessions of the engine can be read. May block.
    pub(crate) fn has_all_sessions(&self) -> bool {
        SessionTable::load(self.engine.as_ref(), SessionLimits::STANDARD).is_ok()
    }

    /// Returns the records with which this state refuses the writes that a lost session may have executed.
    pub(crate) fn into_session_repairs(mut self) -> Vec<Repair> {
        self.sessions.note_loss(self.applied.index);
        let mut scratch = Vec::new();
        let (records, horizon) = (self.sessions.drain_touched(&mut scratch), self.sessions.drain_horizon());
        let (scratch, copy) = (Bytes::from(scratch), Bytes::copy_from_slice);
        let mut repairs: Vec<Repair> = Vec::new();
        for record in records {
            repairs.push((copy(&record.key[..]), record.value.map(|range| scratch.slice(range))));
        }
        repairs.extend(horizon.map(|(key, record)| (copy(&key[..]), Some(copy(&record[..])))));
        repairs
    }
}
