//! Ends parts in a state that no group shares: that of a recovery, or of a shard from a backup.

use net::map::SlotRange;
use net::protocol::Program;
use raft::EntryKind;

use super::{Kind, Part, Step};
use crate::machine::command::{Session, Stamp, decode, encode_request};
use crate::machine::{ApplyError, Machine, MachineEntry};

impl Machine {
    /// Applies an additional entry that executes a part or drops it.
    pub fn end_part(&mut self, part: &Part, is_committed: bool) -> Result<(), ApplyError> {
        self.apply(&[self.ending(part, is_committed)]).map(drop)
    }

    /// Returns that entry.
    pub fn ending(&self, part: &Part, is_committed: bool) -> MachineEntry {
        let prepare =
            decode(&part.payload).ok().and_then(|it| it.program).expect("a part was decoded before");
        let step =
            Step::new(Kind::Finish, part.attempt, Vec::from_iter(is_committed.then_some(part.prepared)));
        // The machine may know other slots than when it prepared the part.
        let slot = self.slots().map_or(part.prepared.slot, |slots| slots.first);
        let program = Program { slot, watched: Vec::new(), commands: vec![step.directive()] };
        let (index, term) = (self.applied.index + 1, self.applied.term);
        let (level, value_bytes_max) = (prepare.level, prepare.value_bytes_max);
        let stamp =
            Stamp { time_ms: part.clock.ms, version: index, level, compresses: false, value_bytes_max };
        // Clients draw their ids at random, so this one is as unique as theirs.
        let session = Session { client: !index, sequence: 1, acked_below: 1, since: Some(index) };
        let slots = self.slots().unwrap_or(SlotRange { first: slot, last: slot });
        let payload = encode_request(stamp, Some(session), slots, &program);
        MachineEntry { index, term, kind: EntryKind::Normal, payload, want_outcome: false }
    }

    /// Like [`Machine::apply`], but a finish drops its part without executing it.
    pub fn apply_dropping(&mut self, entry: &MachineEntry) -> Result<(), ApplyError> {
        self.drops_part = true;
        let applied = self.apply(std::slice::from_ref(entry));
        self.drops_part = false;
        applied.map(drop)
    }
}
