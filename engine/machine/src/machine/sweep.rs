//! The sweeps of a machine: when they happen, and what they do with the keys that `expiry` finds.

use bumpalo::Bump;
use raft::mutation::Mutation;

use super::command::{StoredKey, removal_time};
use super::expiry::{Due, Swept, writes_in};
use super::flush::Flush;
use super::overlay::Overlay;
use super::{ApplyError, Machine, MachineEntry, ReadError, SWEEP_EVERY, split_entry_in};
use crate::store::{StoreError, Write};
use crate::width::u64_of;

/// True if a sweep happens just before the entry `index` when something is due. The entry is a new program with this
/// number of commands and logged directives.
pub fn may_sweep_before(index: u64, commands: usize) -> bool {
    is_turn(SWEEP_EVERY, commands, index - 1, index)
}

/// True if an entry with this many `writes` follows a sweep, which comes once in `every` writes.
fn is_turn(every: u64, writes: usize, applied_index: u64, index: u64) -> bool {
    let entries = (every / u64_of(writes)).max(1);
    applied_index / entries != index / entries
}

impl Machine {
    /// Returns the time up to which expired values are removed just before `entry`, or `None` if no removal
    /// happens there. The result depends only on the log: on the entry's index and writes, on whether it is a removal
    /// entry, and on the values that are due.
    pub(super) fn sweep_time_before(&self, entry: &MachineEntry) -> Option<u64> {
        let removal_ms = removal_time(&entry.payload);
        let clock_ms = self.clock.ms.max(removal_ms.unwrap_or(0));
        let is_its_turn = || {
            removal_ms.is_some()
                || is_turn(self.sweep_every, writes_in(entry), self.applied.index, entry.index)
        };
        (self.expiries.is_due(clock_ms) && is_its_turn()).then_some(clock_ms)
    }

    /// Returns what is to be removed just before an entry.
    pub(super) fn sweep(&mut self, entry: &MachineEntry) -> Result<Vec<Swept>, ApplyError> {
        let Some(clock_ms) = self.sweep_time_before(entry) else { return Ok(Vec::new()) };
        let is_locked = |key: &[u8]| self.transactions.locks(key) && !Mutation::SweepIgnoresLock.is_active();
        let (engine, writes) = (self.engine.as_ref(), writes_in(entry));
        self.expiries.sweep(engine, entry.index, clock_ms, writes, self.gives_up, &is_locked)
    }

    /// Adds these removals to the batch that begins with `entry`.
    pub(super) fn remove_swept<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        entry: &MachineEntry,
        swept: &'a [Swept],
    ) -> Result<(), ApplyError> {
        overlay.begin_command();
        let index = entry.index;
        self.report.changes.index = self.version_at(index);
        for Swept { key, due } in swept {
            // A child reports its keys: it begins with the state before this sweep, and they stay here until the trim.
            let kept = self.split_by(entry).map(|split| split.kept).or(self.slots());
            let own =
                StoredKey::parse(key).ok().filter(|key| kept.is_none_or(|it| it.contains(key.owner_slot())));
            match *due {
                Due::Record => overlay.push(Write::Delete { key }),
                Due::Value { version, body, is_repeated, is_emptied } => {
                    self.report.garbage.extend(body);
                    self.report.expired += 1;
                    self.removals.note(self.engine.as_ref(), overlay, arena, key, version)?;
                    overlay.push(Write::Delete { key });
                    if own.is_some() && !is_repeated {
                        self.report.changes.add_expiry(key, is_emptied);
                    }
                }
                // No command may share a batch with the removal of a range.
                Due::Fields { clock_ms, .. }
                    if split_entry_in(entry).is_some() || Flush::may_be_in(entry) =>
                {
                    self.expiries.add(key, clock_ms + 1, None);
                }
                Due::Fields { clock_ms, level } => {
                    self.expiries.level = level;
                    match own.map(|key| self.purge(overlay, arena, index, key, clock_ms)) {
                        Some(Err(ReadError::Store(StoreError::Corrupt { .. }) | ReadError::Record(_)))
                            if self.gives_up => {}
                        purged => {
                            purged.transpose().map(drop).map_err(|error| ApplyError::of_read(index, error))?
                        }
                    }
                }
            }
        }
        Ok(())
    }
}
