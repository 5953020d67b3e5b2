//! Applying entries that may meet damaged data. The machine stops before such an entry, and stays usable.
//!
//! Only the single replica of a shard may **give up** on an entry: with others, it would diverge from them. It records the
//! index of the entry, so that no later replica gets it from the log. Several replicas agree that a value is
//! [lost](crate::store::values::lost) instead.

use std::sync::Arc;

use bytes::Bytes;
use raft::EntryKind;
use raft::mutation::Mutation;

use super::command::{
    META_TAG, Op, Owner, StoredKey, body_of_row, bundled_puts, decode, decode_collect, owner_key,
};
use super::garbage::stored;
use super::outcome::BatchOutcomes;
use super::transaction::{Kind, Step};
use super::{AppliedBatch, ApplyError, Machine, MachineEntry, MachineOpenError, Place, Report, command};
use crate::store::{StorageEngine, StoreError};

/// Key of the record with the index of the last entry that was given up on, as u64, little-endian.
pub(super) const GIVEN_UP_KEY: [u8; 2] = [META_TAG, b'l'];

/// The entries that were applied, and the error of the next one.
pub type Partial = (AppliedBatch, Option<ApplyError>);

/// Applies at least one of the entries, and returns their number.
pub type ApplyRun<'a> = dyn FnMut(&[MachineEntry]) -> Result<usize, ApplyError> + 'a;

/// Keeps a machine from applying an entry that has ended earlier processes.
pub trait ReplayGuard: Send {
    /// Calls `apply` with the first of the entries, or with more. Or refuses the first one, with an error that halts.
    fn run(&mut self, entries: &[MachineEntry], apply: &mut ApplyRun<'_>) -> Result<usize, ApplyError>;

    /// Notes the last applied entry. Returns true if later ones need no guard.
    fn ends_at(&mut self, applied: u64) -> bool;

    /// Notes that the process stops in an orderly way.
    fn on_stop(&mut self);
}

impl ApplyError {
    /// True if the data or the entry is at fault, and not the host.
    pub fn halts(&self) -> bool {
        !matches!(self, ApplyError::Store(error) if !matches!(error, StoreError::Corrupt { .. }))
    }
}

impl Machine {
    /// Like [`Machine::apply_logged`], but stops at the first entry that fails. If its error [halts](ApplyError::halts), the
    /// same call may succeed after a repair.
    pub fn apply_some(&mut self, entries: &[MachineEntry], places: Option<&[Place]>) -> Partial {
        let mut outcomes = BatchOutcomes::default();
        self.report = Report::default();
        let mut guard = self.replay_guard.take();
        let mut error = if self.is_stale { self.reload().err() } else { None };
        self.sessions.prefetch(entries.iter().flat_map(|entry| command::bundled_clients(&entry.payload)));
        let (mut rest, mut run_max) = (entries, usize::MAX);
        while !rest.is_empty() && error.is_none() {
            let before = (self.applied, self.clock, self.domain, self.report.expired);
            let (changes, listed) = (self.topology_changes.len(), self.report.changes.bytes.len());
            let (written, run) = (self.report.written.len(), &rest[..rest.len().min(run_max)]);
            let mut apply = |run: &[MachineEntry]| self.apply_next(run, places, &mut outcomes);
            let result = match &mut guard {
                Some(guard) => guard.run(run, &mut apply),
                None => apply(run),
            };
            match result {
                Ok(count) => rest = &rest[count..],
                Err(failed) => {
                    (self.applied, self.clock, self.domain, self.report.expired) = before;
                    self.topology_changes.truncate(changes);
                    self.report.written.truncate(written);
                    self.report.changes.bytes.truncate(listed);
                    self.report.messages.retain(|(index, _)| *index <= self.applied.index);
                    outcomes.outcomes.retain(|(index, _)| *index <= self.applied.index);
                    // Nothing of the run was written. Its entries are applied one by one, up to the one that fails.
                    let continues = self.reload().is_ok() && failed.halts() && run.len() > 1;
                    if !continues
                        && Mutation::SkipFailedEntry.is_active()
                        && self.apply_next(&[without_effect(&run[0])], places, &mut outcomes).is_ok()
                    {
                        rest = &rest[1..];
                        continue;
                    }
                    (error, run_max) = ((!continues).then_some(failed), 1);
                }
            }
        }
        guard.take_if(|guard| guard.ends_at(self.applied.index));
        self.replay_guard = guard;
        let changes = std::mem::take(&mut self.topology_changes);
        (AppliedBatch { applied: self.applied, outcomes: outcomes.outcomes, changes }, error)
    }

    /// Gives up on the values that an entry cannot read: they do not expire, and a delete removes them. If the entry needs
    /// them and `may_fail`, it is applied without effect, and the flag is true. The caller must flush the engine.
    pub fn give_up(
        &mut self,
        entry: &MachineEntry,
        places: Option<&[Place]>,
        may_fail: bool,
    ) -> (Partial, bool) {
        self.gives_up = true;
        let mut result = self.apply_some(std::slice::from_ref(entry), places);
        let fails = may_fail && result.1.as_ref().is_some_and(ApplyError::halts) && is_answered_late(entry);
        if fails {
            // A part that cannot be finished must go, or its keys would stay locked forever.
            self.drops_part = is_finish(entry);
            let entry = if self.drops_part { entry.clone() } else { without_effect(entry) };
            result = self.apply_some(&[MachineEntry { want_outcome: false, ..entry }], places);
        }
        (self.gives_up, self.drops_part) = (false, false);
        let has_failed = fails && result.1.is_none();
        (result, has_failed)
    }

    /// Drops what a failed entry has left in memory.
    fn reload(&mut self) -> Result<(), ApplyError> {
        self.is_stale = true;
        let (founders, limits) = (self.founders.clone(), self.sessions.limits());
        let fresh = Machine::open_with_limits(Arc::clone(&self.engine), founders, limits);
        let fresh = fresh.map_err(|error| match error {
            MachineOpenError::Store(error) => error,
            error => StoreError::corrupt("", error.to_string()),
        })?;
        let drops_part = self.drops_part;
        let Machine {
            report, topology_changes, before_program, reports_writes, sweep_every, gives_up, ..
        } = std::mem::replace(self, fresh);
        (self.report, self.topology_changes, self.before_program) =
            (report, topology_changes, before_program);
        (self.reports_writes, self.sweep_every, self.gives_up) = (reports_writes, sweep_every, gives_up);
        self.drops_part = drops_part;
        Ok(())
    }
}

fn is_finish(entry: &MachineEntry) -> bool {
    let step = decode(&entry.payload).ok().and_then(|command| Step::logged(&command.program?));
    step.is_some_and(|step| step.kind == Kind::Finish)
}

fn without_effect(entry: &MachineEntry) -> MachineEntry {
    MachineEntry { payload: Bytes::new(), want_outcome: false, ..*entry }
}

/// True if no client is told that the entry has succeeded before it is applied, as it is for puts.
fn is_answered_late(entry: &MachineEntry) -> bool {
    let reads = |command: command::Command<'_>| {
        command.program.is_some() || command.ops().any(|op| !matches!(op, Op::Put { .. }))
    };
    entry.kind == EntryKind::Normal
        && bundled_puts(&entry.payload).is_none()
        && (decode_collect(&entry.payload).is_some() || decode(&entry.payload).is_ok_and(reads))
}

/// Returns the index of the last entry that the engine's replica has given up on; 0 if there is none.
pub fn given_up(engine: &dyn StorageEngine) -> Result<u64, StoreError> {
    let record = stored(engine, &GIVEN_UP_KEY)?;
    Ok(record.and_then(|record| record.first_chunk().copied()).map_or(0, u64::from_le_bytes))
}

/// Returns the stored key of the user's value to which a stored key belongs: its own, or that of its collection. May block.
pub fn owner_of(engine: &dyn StorageEngine, key: &Bytes) -> Option<Bytes> {
    if StoredKey::parse(key).is_ok() {
        return Some(key.clone());
    }
    let record = stored(engine, &owner_key(body_of_row(key)?)).ok()??;
    Some(Bytes::copy_from_slice(Owner::decode(&record)?.key))
}
