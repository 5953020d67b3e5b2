//! Puts, deletes and compare-and-swaps, executed on top of the current batch.

use bumpalo::Bump;
use bytes::Bytes;
use raft::mutation::Mutation;
use smallvec::SmallVec;

use super::command::{Command, Expected, LOST, Op, Record, StoredKey};
use super::expiry::is_emptied;
use super::overlay::Overlay;
use super::redis::Kind;
use super::whole;
use super::{ApplyError, Machine, MutationOutcome, Outcome};
use crate::store::{StoreError, Write};

impl Machine {
    /// Executes the operations of a command, all or nothing.
    pub(super) fn execute<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        index: u64,
        command: &Command<'a>,
        wanted: bool,
    ) -> Result<Option<Outcome>, ApplyError> {
        let ops = command.ops();
        let count = ops.len();
        // Allocates only if several outcomes are wanted.
        let mut outcomes = SmallVec::<[MutationOutcome; 1]>::with_capacity(if wanted { count } else { 0 });
        let (mark, garbage) = (self.expiries.mark(), self.report.garbage.len());
        let changes = self.report.changes.bytes.len();
        overlay.begin_command();
        for (at, op) in ops.enumerate() {
            let outcome = match op {
                Op::Put { key, record } => {
                    self.report_overwritten(overlay, key.as_bytes());
                    self.put(overlay, key, record);
                    MutationOutcome::Put { version: self.version_at(index) }
                }
                Op::Delete { key } => self.delete(overlay, arena, index, key, wanted)?,
                Op::CompareAndSwap { key, expected, new } => {
                    self.compare_and_swap(overlay, arena, index, key, expected, new)?
                }
            };
            if matches!(outcome, MutationOutcome::NotSwapped { .. }) {
                overlay.undo_command();
                self.expiries.undo(mark);
                self.report.garbage.truncate(garbage);
                if !Mutation::UndoneCommandNotifies.is_active() {
                    self.report.changes.bytes.truncate(changes);
                }
                return Ok(wanted.then(|| Outcome::refused(count, at, outcome)));
            }
            if wanted {
                outcomes.push(outcome);
            }
        }
        Ok(wanted.then(|| match outcomes.len() {
            1 => Outcome::One(outcomes[0]),
            _ => Outcome::Batch(outcomes.into_boxed_slice()),
        }))
    }

    fn put<'a>(&mut self, overlay: &mut Overlay<'a>, key: StoredKey<'a>, record: Record<'a>) {
        self.report.changes.add_put(key.as_bytes(), record);
        self.expiries.note(key.as_bytes(), record.expiry_ms(), self.clock.ms);
        overlay.push(Write::Put { key: key.as_bytes(), value: record.as_bytes() });
    }

    /// Reports the expiry of the value that a put is about to overwrite, if it has expired.
    #[inline]
    pub(super) fn report_overwritten(&mut self, overlay: &mut Overlay<'_>, key: &[u8]) {
        if self.expiries.may_have_expired(self.clock.ms) && self.expiries.level.reports_overwritten_expiries()
        {
            self.report_if_expired(overlay, key, self.clock.ms);
        }
    }

    /// Reports the expiry of a value, if it has expired at `now_ms`. A damaged value can be overwritten too, and has no report.
    pub(super) fn report_if_expired(&mut self, overlay: &mut Overlay<'_>, key: &[u8], now_ms: u64) {
        if !self.expiries.may_be_expired(self.engine.as_ref(), key, self.clock.ms) {
            return;
        }
        let Ok(Some(header)) = self.current(overlay, key, false) else { return };
        let Some(record) = header.record(0).ok().filter(|record| !record.is_visible(now_ms)) else { return };
        let head = (record.redis_kind() == Kind::Hash)
            .then(|| overlay.get(self.engine.as_ref(), key).ok()?)
            .flatten();
        let is_emptied = head.is_some_and(|head| Record::parse(&head).is_ok_and(|it| is_emptied(it, &head)));
        self.report.changes.add_expiry(key, is_emptied);
    }

    /// Removes a key. Finding out whether the key existed costs a read, so that is done only if the outcome
    /// is `wanted` or removals are recorded.
    fn delete<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        index: u64,
        key: StoredKey<'a>,
        wanted: bool,
    ) -> Result<MutationOutcome, ApplyError> {
        let write = Write::Delete { key: key.as_bytes() };
        if !wanted && !self.removals.is_recording() {
            overlay.push(write);
            self.report.changes.add_removal(key.as_bytes(), true);
            return Ok(MutationOutcome::Deleted { existed: false });
        }
        let existed = match self.current(overlay, key.as_bytes(), false) {
            Err(StoreError::Corrupt { .. }) if self.gives_up => {
                let version = self.version_at(index);
                self.removals.note(self.engine.as_ref(), overlay, arena, key.as_bytes(), version)?;
                overlay.push(write);
                true
            }
            Err(error) => return Err(error.into()),
            Ok(None) => return Ok(MutationOutcome::Deleted { existed: false }),
            Ok(Some(current)) => {
                let record = current.record(index)?;
                self.removals.note(self.engine.as_ref(), overlay, arena, key.as_bytes(), record.version())?;
                overlay.push(write);
                self.report.garbage.extend(record.body_id());
                record.is_visible(self.clock.ms)
            }
        };
        self.report.changes.add_removal(key.as_bytes(), existed);
        Ok(MutationOutcome::Deleted { existed })
    }

    fn compare_and_swap<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        index: u64,
        key: StoredKey<'a>,
        expected: Expected<'a>,
        new: Option<Record<'a>>,
    ) -> Result<MutationOutcome, ApplyError> {
        let current = self.current(overlay, key.as_bytes(), matches!(expected, Expected::Value(_)))?;
        let record = current.as_ref().map(|current| current.record(index)).transpose()?;
        let visible = record.filter(|record| record.is_visible(self.clock.ms));
        let holds = match (expected, visible) {
            (Expected::Absent, None) => true,
            (Expected::Version(version), Some(record)) => record.version() == version,
            (Expected::Value(value), Some(head)) if head.redis_kind() == Kind::Paged => {
                let mut get = |key: &[u8]| Ok(overlay.get(self.engine.as_ref(), key)?);
                let string = whole::of_record(Bytes::copy_from_slice(head.as_bytes()), &mut get);
                match string.map_err(|error| ApplyError::of_read(index, error))? {
                    string if whole::is_needed(&string) => return Ok(MutationOutcome::LOST),
                    string if string == head.as_bytes() => return Ok(MutationOutcome::WRONG_TYPE),
                    string => Record::parse(&string).is_ok_and(|it| it.value() == value),
                }
            }
            (Expected::Value(_), Some(record)) if record.is_head() => return Ok(MutationOutcome::WRONG_TYPE),
            (Expected::Value(value), Some(record)) => match record.original() {
                Err(LOST) => return Ok(MutationOutcome::LOST),
                original => *original.map_err(|source| ApplyError::StoredRecord { index, source })? == *value,
            },
            (Expected::Absent, Some(_)) | (Expected::Version(_) | Expected::Value(_), None) => false,
        };
        if !holds {
            return Ok(MutationOutcome::NotSwapped { current: visible.map(|record| record.version()) });
        }
        self.report.garbage.extend(record.and_then(Record::body_id));
        match new {
            Some(new) => {
                if record.is_some() && visible.is_none() && self.expiries.level.reports_each_change() {
                    self.report.changes.add_removal(key.as_bytes(), false);
                }
                self.put(overlay, key, new);
            }
            None => {
                if let Some(old) = record {
                    self.report.changes.add_removal(key.as_bytes(), visible.is_some());
                    self.removals.note(
                        self.engine.as_ref(),
                        overlay,
                        arena,
                        key.as_bytes(),
                        old.version(),
                    )?;
                }
                overlay.push(Write::Delete { key: key.as_bytes() });
            }
        }
        Ok(MutationOutcome::Swapped { version: self.version_at(index) })
    }

    /// Returns the value of `key`, expired or not, as of this point in the batch. Unless it `is_whole`, only its header counts.
    fn current<'a>(
        &self,
        overlay: &mut Overlay<'a>,
        key: &[u8],
        is_whole: bool,
    ) -> Result<Option<Current<'a>>, StoreError> {
        if let Some(held) = overlay.find_held(key) {
            return Ok(held.map(Current::Stored));
        }
        match overlay.find(key) {
            Some(Write::Put { value, .. }) => return Ok(Some(Current::Batch(value))),
            Some(Write::Delete { .. } | Write::DeleteRange { .. }) => return Ok(None),
            None => {}
        }
        let (engine, fetched) = (self.engine.as_ref(), &mut overlay.fetched);
        let stored = if is_whole { fetched.get(engine, key)? } else { fetched.header(engine, key)?.0 };
        Ok(stored.map(Current::Stored))
    }
}

/// A stored value, written earlier in the batch or read from the engine.
enum Current<'a> {
    Batch(&'a [u8]),
    Stored(Bytes),
}

impl Current<'_> {
    fn record(&self, index: u64) -> Result<Record<'_>, ApplyError> {
        let bytes = match self {
            Current::Batch(bytes) => bytes,
            Current::Stored(bytes) => bytes.as_ref(),
        };
        Record::parse(bytes).map_err(|source| ApplyError::StoredRecord { index, source })
    }
}
