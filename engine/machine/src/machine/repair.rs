//! The machine's side of a recovery from a damaged engine: opening it, and the records that make its salvaged copy
//! consistent again. `salvage` then applies the log, and `supplement` fills the remaining `gaps` from other copies.

mod access;
mod gaps;
mod salvage;
pub mod supplement;

use std::sync::Arc;

use bytes::Bytes;
use raft::ConfState;

use super::command::{
    DAMAGED_COLLECTION, HEADS_RANGE, OWNER_TAG, Owner, Record, StoredKeyBuf, body_of_row, owner_key, row_key,
};
use super::expiry::{Expiries, due_key, field_expiry};
use super::garbage::stored;
use super::redis::BodyId;
use super::session::SessionTable;
use super::{Machine, MachineOpenError, ReadError, SessionLimits};
use crate::store::{ROW_TAG, StorageEngine, StoreError};

pub use gaps::{Gaps, Origin};
pub use salvage::Salvage;

/// Limit on the bytes of one page of values.
const PAGE_BYTES: usize = 1 << 20;
/// Repairs are written when they take this much memory.
const REPAIRS_BYTES_MAX: usize = 32 << 20;

/// A stored key and the record to write there, or `None` to delete it.
pub type Repair = (Bytes, Option<Bytes>);

impl Machine {
    /// Like [`Machine::open`], but does without sessions and due records in damaged parts of the engine. The machine is for
    /// examining and salvaging: it may execute a retry again.
    pub fn open_damaged(
        engine: Arc<dyn StorageEngine>,
        initial: ConfState,
    ) -> Result<Self, MachineOpenError> {
        let sessions = match SessionTable::load(engine.as_ref(), SessionLimits::STANDARD) {
            Err(MachineOpenError::Store(StoreError::Corrupt { .. })) => {
                SessionTable::new(SessionLimits::STANDARD)
            }
            loaded => loaded?,
        };
        let expiries = match Expiries::load(engine.as_ref()) {
            Err(StoreError::Corrupt { .. }) => Expiries::starting_at(u64::MAX),
            loaded => loaded?,
        };
        Self::open_with(engine, initial, sessions, expiries)
    }

    /// Returns the records with which this state refuses the writes that a lost session may have executed.
    fn into_session_repairs(mut self) -> Vec<Repair> {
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

    /// Passes the records that garbage collection and expiry need to `write`, in batches: the missing owner rows, and a due
    /// record for each value that expires. The time of its former one is not known, and a second one does no harm. The
    /// engine must get no writes meanwhile. May block for long.
    pub(crate) fn repair_cleanup(
        &self,
        write: &dyn Fn(&[Repair]) -> Result<(), StoreError>,
    ) -> Result<(), ReadError> {
        let engine = self.engine.as_ref();
        let (mut repairs, mut bytes) = (Vec::<Repair>::new(), 0);
        let mut add = |key: Bytes, record: Bytes| -> Result<(), StoreError> {
            bytes += size_of::<Repair>() + key.len() + record.len();
            repairs.push((key, Some(record)));
            if bytes >= REPAIRS_BYTES_MAX {
                write(&repairs)?;
                repairs.clear();
                bytes = 0;
            }
            Ok(())
        };
        let mut from = vec![ROW_TAG];
        while let Some((row, _)) = engine.scan(&from, &[OWNER_TAG], 1, 1)?.items.pop() {
            let body = body_of_row(&row).ok_or(DAMAGED_COLLECTION)?;
            // Any key makes the body garbage. If it has a head, the loop below replaces this owner row.
            if let Some((key, owner)) =
                missing_owner(engine, body, StoredKeyBuf::new(0, body.slot, &[]).as_bytes())?
            {
                add(key, owner)?;
            }
            from = [&row_key(body, u64::MAX)[..], &[0]].concat();
        }
        from = HEADS_RANGE.0.to_vec();
        loop {
            let page = engine.scan(&from, &HEADS_RANGE.1, usize::MAX, PAGE_BYTES)?;
            for (key, record) in &page.items {
                let record = Record::parse(record)?;
                let own = Some(record.expiry_ms()).filter(|expiry_ms| *expiry_ms != 0);
                for expiry_ms in own.into_iter().chain(field_expiry(record.redis_kind(), record.value())) {
                    add(due_key(key, expiry_ms), Bytes::new())?;
                }
                if let Some(body) = record.body_id()
                    && let Some((key, owner)) = missing_owner(engine, body, key)?
                {
                    add(key, owner)?;
                }
            }
            let Some((last, _)) = page.items.last().filter(|_| page.more) else { break };
            from = [&last[..], &[0]].concat();
        }
        Ok(write(&repairs)?)
    }
}

/// Returns the key and the record of an owner row that names `head`, if the body has none.
fn missing_owner(
    engine: &dyn StorageEngine,
    body: BodyId,
    head: &[u8],
) -> Result<Option<(Bytes, Bytes)>, StoreError> {
    let key = owner_key(body);
    let is_missing = stored(engine, &key)?.is_none();
    Ok(is_missing.then(|| (Bytes::copy_from_slice(&key), Owner { first_row: 0, key: head }.encode())))
}
