//! Versions. The values that an entry writes get its index plus the shard's **lead**, which is 0 until a load raises it above the
//! versions of another cluster.
//!
//! The records of a put are part of its entry, so the leader writes their version into the header. A header with a higher lead
//! raises that of the shard. Programs get their version when they are applied, and their header has only the index.
//!
//! Invariants:
//! - Versions rise with each entry. So the machine refuses the puts of a new leader that does not know the lead yet.
//! - Only versions, and the marks of watches, have the lead. Sessions, parts, bodies and messages use indexes.

use super::overlay::Overlay;
use super::{ApplyError, Machine};
use crate::cluster::level::Level;

impl Machine {
    /// Returns the version of the values that the entry `index` writes.
    #[inline]
    pub(super) fn version_at(&self, index: u64) -> u64 {
        index + self.clock.version_lead
    }

    /// Does what the header of a command, a bundle or a program asks for.
    pub(super) fn begin_command(
        &mut self,
        overlay: &mut Overlay<'_>,
        index: u64,
        version: u64,
        time_ms: u64,
        level: Level,
    ) -> Result<(), ApplyError> {
        let lead = version.checked_sub(index).ok_or(ApplyError::Version { index, version })?;
        if lead > self.clock.version_lead {
            (self.clock.version_lead, self.clock_stored, self.report.changes.index) = (lead, false, version);
            self.clock.lead_since = index;
        }
        self.clock_stored &= self.clock.ms >= time_ms;
        self.clock.ms = self.clock.ms.max(time_ms);
        self.expiries.level = level;
        if level.records_removals() {
            self.removals.start(overlay);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft::{ConfState, EntryKind};

    use super::*;
    use crate::machine::command::{KeyPlace, Mutation, NewValue, encode, encode_removal};
    use crate::machine::{MachineEntry, MutationOutcome, Outcome, split};
    use crate::store::{Applied, MemEngine};

    fn apply(machine: &mut Machine, payload: bytes::Bytes) -> Outcome {
        let index = machine.applied().index + 1;
        let entry = MachineEntry { index, term: 1, kind: EntryKind::Normal, payload, want_outcome: true };
        machine.apply(&[entry]).unwrap().outcomes.remove(0).1
    }

    #[test]
    fn versions_never_fall_after_a_raise() {
        let engine = Arc::new(MemEngine::new());
        let open = || Machine::open(engine.clone(), ConfState::default()).unwrap();
        let (place, value) =
            (KeyPlace { namespace: 0, slot: 0 }, NewValue { data: b"v", flags: 0, expiry_ms: 0 });
        let put = |version| encode(1, version, None, &[Mutation::Put { place, key: b"k", value }]);
        apply(&mut open(), encode_removal(1, 1001));
        assert_eq!(apply(&mut open(), put(2)), Outcome::WrongShard, "the leader did not know the lead");
        assert_eq!(apply(&mut open(), put(1003)), Outcome::One(MutationOutcome::Put { version: 1003 }));
        // A recovery keeps as much of the lead as its log needs.
        for (index, lead) in [(503, 500), (5000, 0)] {
            split::refound(&*engine, &ConfState::default(), None, Applied { index, term: 1 }).unwrap();
            assert_eq!(open().times().version_lead, lead);
        }
    }
}
