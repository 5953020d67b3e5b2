//! The engine of a replica whose database cannot be opened, or was discarded.

use std::path::Path;

use bytes::Bytes;

use super::{
    Applied, EngineRepair, EngineValueFiles, Look, Lookup, OpenError, ReadTier, ScanPage, Soundness,
    StorageEngine, StoreError, StoreStats, WriteSet,
};

const WHY: &str = "the database of this replica cannot be opened, and no other replica has sent a copy yet";

/// Every read fails as it does for damaged data.
pub struct Absent {
    /// The entry before the first one of the log.
    pub base: Applied,
}

fn fail<T>() -> Result<T, StoreError> {
    Err(StoreError::corrupt("", WHY))
}

fn refuse<T>(path: &Path) -> Result<T, OpenError> {
    Err(OpenError::Corrupt { path: path.to_owned(), detail: WHY.to_owned() })
}

impl StorageEngine for Absent {
    fn apply(&self, _: &WriteSet<'_>) -> Result<(), StoreError> {
        fail()
    }

    fn applied(&self) -> Result<Applied, StoreError> {
        fail()
    }

    fn applied_durable(&self) -> Result<Applied, StoreError> {
        Ok(self.base)
    }

    fn get(&self, _: &[u8], _: ReadTier) -> Result<Lookup, StoreError> {
        fail()
    }

    fn read_consistently(&self, _: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        fail()
    }

    fn scan(&self, _: &[u8], _: &[u8], _: usize, _: usize) -> Result<ScanPage, StoreError> {
        fail()
    }

    fn create_checkpoint(&self, _: &Path) -> Result<Applied, StoreError> {
        fail()
    }

    fn read_checkpoint(&self, path: &Path, _: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError> {
        refuse(path)
    }

    fn install_checkpoint(&self, path: &Path) -> Result<Applied, OpenError> {
        refuse(path)
    }

    fn flush(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn destroy(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        Ok(StoreStats::default())
    }
}

impl EngineValueFiles for Absent {}

impl EngineRepair for Absent {
    fn is_damaged(&self) -> bool {
        true
    }

    fn soundness(&self) -> Soundness {
        Soundness { needs_copy: true, ..Soundness::default() }
    }

    fn verify(&self) -> Result<(), StoreError> {
        fail()
    }
}
