//! The part of a storage engine that finds damage, and repairs it with the help of other replicas.

use std::path::Path;

use super::values::repair::{Held, Rebuild, Span, Wanted};
use super::{HasData, Soundness, StoreError};

/// Verification and repair. The defaults find no damage: an engine that reads all data when it is opened has none.
pub trait EngineRepair: HasData {
    /// Reads everything in the checkpoint at `path`, and fails if any of it is damaged. Calls `pace` with the number of
    /// bytes after each read. May block for long.
    fn verify_checkpoint(&self, path: &Path, pace: &dyn Fn(usize)) -> Result<(), StoreError> {
        let _ = (path, pace);
        Ok(())
    }

    /// True if damage of the data was found, even before a restart, until it is repaired and all data is verified. Cheap.
    fn is_damaged(&self) -> bool {
        false
    }

    /// Returns what is known of damage. Cheap.
    fn soundness(&self) -> Soundness {
        Soundness::default()
    }

    /// Begins to verify all data in the background. Cheap.
    fn scrub(&self) {}

    /// See [`super::values::repair::wanted`].
    fn wanted_values(&self) -> Result<Wanted, StoreError> {
        Ok(Wanted::default())
    }

    /// See [`super::values::repair::supply`].
    fn supply_values(&self, _wanted: &[Held]) -> Result<Vec<Held>, StoreError> {
        Ok(Vec::new())
    }

    /// See [`super::values::repair::restore`].
    fn restore_values(&self, _values: &[Held]) -> Result<usize, StoreError> {
        Ok(0)
    }

    /// See [`super::values::lost::renounce`].
    fn renounce_value(&self, _wanted: &Held) -> Result<Option<Held>, StoreError> {
        Ok(None)
    }

    /// Takes the next step in rebuilding damaged tables, which changes neither the contents nor the position. The last step
    /// needs a replica that `is_parked`. One that `is_halted` may never apply another entry. May block for long.
    fn rebuild(&self, _is_halted: bool, _is_parked: bool) -> Result<Rebuild, StoreError> {
        Ok(Rebuild::Waits)
    }

    /// Answers another replica's [`Rebuild::Wants`], if this one can.
    fn supply_span(&self, _wanted: &Span) -> Result<Option<Span>, StoreError> {
        Ok(None)
    }

    /// Takes such an answer.
    fn take_span(&self, _span: &Span) -> Result<Rebuild, StoreError> {
        Ok(Rebuild::Waits)
    }

    /// Reads everything, and fails if any of it is damaged. May block for long.
    fn verify(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Reads all data, and returns the number of damaged parts. If `copy` is given, also makes a checkpoint there of
    /// everything that can be read. May block for long.
    fn salvage(&self, copy: Option<&Path>) -> Result<u64, StoreError> {
        copy.map_or(Ok(()), |copy| self.data().create_checkpoint(copy).map(drop))?;
        Ok(0)
    }
}
