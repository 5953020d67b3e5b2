//! Applies a bundle: each put as if it had an entry of its own, but all with one index.

use raft::EntryKind;
use raft::mutation::Mutation;
use wal::Checksum;

use super::command::{Bundle, BundledPut, decode_bundle};
use super::logged::Sources;
use super::outcome::BatchOutcomes;
use super::overlay::Overlay;
use super::session::Admission;
use super::{ApplyError, Machine, MachineEntry, MutationOutcome, Outcome};
use crate::store::Write;

/// The usual size of a change.
const CHANGE_BYTES: usize = 64;

/// Returns the bundle in an entry; `None` for other entries.
pub(super) fn bundle_in(entry: &MachineEntry) -> Result<Option<Bundle<'_>>, ApplyError> {
    let bundle = (entry.kind == EntryKind::Normal).then(|| decode_bundle(&entry.payload)).flatten();
    bundle.transpose().map_err(|source| ApplyError::Decode { index: entry.index, source })
}

impl Machine {
    /// Applies the bundle in `entry`. If the entry's outcome is wanted, adds one for each put.
    pub(super) fn apply_bundle<'a>(
        &mut self,
        overlay: &mut Overlay<'a>,
        entry: &MachineEntry,
        bundle: Bundle<'a>,
        sources: &mut Sources<'_>,
        outcomes: &mut BatchOutcomes,
    ) -> Result<(), ApplyError> {
        let (index, version) = (entry.index, bundle.version);
        self.begin_command(overlay, index, version, bundle.time_ms, bundle.level)?;
        overlay.begin_command();
        self.report.changes.bytes.reserve(bundle.puts().len() * CHANGE_BYTES);
        overlay.reserve(bundle.puts().len());
        sources.reserve(&entry.payload, bundle.puts().len());
        let (place, mut before) = (sources.place_of(entry), Checksum::UNKNOWN);
        for mut put in bundle.puts() {
            if Mutation::BundleWrongChecksum.is_active() {
                std::mem::swap(&mut put.checksum, &mut before);
            }
            let outcome = self.admit_put(index, version, &put).unwrap_or_else(|| {
                self.report_overwritten(overlay, put.key.as_bytes());
                self.report.changes.add_put(put.key.as_bytes(), put.record);
                let (key, value) = (put.key.as_bytes(), put.record.as_bytes());
                self.expiries.note(key, put.record.expiry_ms(), self.clock.ms);
                sources.add_bundled(&entry.payload, place, overlay.writes().len(), value, put.checksum);
                overlay.push(Write::Put { key, value });
                written(version)
            });
            if entry.want_outcome {
                outcomes.push(index, outcome);
            }
        }
        Ok(())
    }

    /// Returns the outcome of a put that must not be executed. The outcome of any other put is known, and is remembered.
    fn admit_put(&mut self, index: u64, version: u64, put: &BundledPut<'_>) -> Option<Outcome> {
        if version < self.version_at(index) || self.is_outside(put.key) {
            return Some(Outcome::WrongShard);
        }
        let session = put.session?;
        match self.sessions.admit(index, session) {
            Admission::Expired => Some(Outcome::SessionExpired),
            Admission::Duplicate(remembered) => Some(remembered),
            Admission::Fresh => {
                self.sessions.remember(session, &written(version));
                None
            }
        }
    }
}

fn written(version: u64) -> Outcome {
    Outcome::One(MutationOutcome::Put { version })
}
