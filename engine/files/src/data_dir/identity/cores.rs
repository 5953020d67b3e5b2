//! The number of cores of a data directory. Only a regrouping changes it.

use super::{DataDir, DataDirError, Identity, io, privacy};
use crate::data_dir::regroup::swap;
use crate::host::space;

impl DataDir {
    /// Returns the number of cores whose files the directory has.
    pub fn cores(&self) -> u32 {
        self.identity().cores
    }

    /// Puts the new logs in place if [`swap::commit`] has ended, and otherwise deletes them. Waits if the disk is full.
    pub fn resume_regrouping(&self) -> Result<(), DataDirError> {
        let note = |cores| {
            privacy::close(&self.path, cores);
            let change = |it: &mut Identity| (it.cores, it.logs) = (cores, Some((0..cores).collect()));
            self.change(change).map_err(std::io::Error::other)?;
            tracing::info!(cores, "regrouped the replicas");
            Ok(())
        };
        space::wait_for_room("regrouping the replicas", || swap::resume(&self.path, note))
            .map_err(io("regroup the replicas in", &self.path))
    }
}
