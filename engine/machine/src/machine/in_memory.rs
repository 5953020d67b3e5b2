//! Decides which entries an executor may apply itself.

use raft::EntryKind;

use super::bundle::bundle_in;
use super::command::{Op, decode};
use super::computed::expiries_in;
use super::expiry::earliest_due_ms;
use super::{Machine, MachineEntry};

impl Machine {
    /// True if [`Machine::apply`] certainly does not wait for a disk: the entries have only puts and
    /// [computed](super::computed) programs, and no value expires meanwhile.
    pub fn applies_in_memory(&self, entries: &[MachineEntry]) -> bool {
        let (mut clock_ms, mut due_ms) = (self.clock.ms, self.expiries.next_ms());
        let mut program_bytes = 0;
        for entry in entries.iter().filter(|entry| !entry.payload.is_empty()) {
            if let Ok(Some(bundle)) = bundle_in(entry) {
                clock_ms = clock_ms.max(bundle.time_ms);
                let expiries =
                    bundle.puts().map(|put| put.record.expiry_ms()).filter(|expiry_ms| *expiry_ms != 0);
                due_ms =
                    expiries.map(|expiry_ms| earliest_due_ms(expiry_ms, clock_ms)).fold(due_ms, u64::min);
                continue;
            }
            let command = decode(&entry.payload).ok().filter(|_| entry.kind == EntryKind::Normal);
            let Some(command) = command else { return false };
            clock_ms = clock_ms.max(command.time_ms);
            if let Some(program) = &command.program {
                // The replies for a retry may be on the disk.
                let is_retry = command.session.is_some_and(|stamp| self.sessions.knows(stamp));
                program_bytes += entry.payload.len();
                if !program.is_computed() || is_retry || !self.sessions.has_room_for_replies(program_bytes) {
                    return false;
                }
                due_ms = expiries_in(program).map(|it| earliest_due_ms(it, clock_ms)).fold(due_ms, u64::min);
            }
            for op in command.ops() {
                let Op::Put { record, .. } = op else { return false };
                if record.expiry_ms() != 0 {
                    due_ms = due_ms.min(earliest_due_ms(record.expiry_ms(), clock_ms));
                }
            }
        }
        // A put reads a value that may have expired, and a guard writes to a file.
        clock_ms < due_ms
            && !self.expiries.may_have_expired(clock_ms)
            && self.replay_guard.is_none()
            && self.engine.applies_in_memory()
    }
}
