//! Writes values into a new value file.

use raft::mutation::Mutation;

use super::ledger::Ledger;
use super::{Extent, FileId, ValueStore, plan};
use crate::store::StoreError;

/// A value file that is being written. Dropping it deletes the file.
pub(super) struct Output<S: ValueStore> {
    file: FileId,
    draft: S::Draft,
    bytes: u32,
}

impl<S: ValueStore> Output<S> {
    /// Appends `data`, whose checksum is `crc32c`, to `output`. Begins a file if there is none.
    pub fn append(
        output: &mut Option<Self>,
        store: &S,
        data: &[u8],
        crc32c: u32,
    ) -> Result<Extent, StoreError> {
        let output = match output {
            Some(output) => output,
            None => {
                let (file, draft) = store.create()?;
                output.insert(Output { file, draft, bytes: 0 })
            }
        };
        store.append(&mut output.draft, data)?;
        let bytes = u32::try_from(data.len()).expect("values are limited to 64 MiB");
        let extent = Extent { file: output.file, offset: output.bytes, bytes, crc32c };
        output.bytes += bytes;
        Ok(extent)
    }

    pub fn is_full(&self, store: &S) -> bool {
        u64::from(self.bytes) >= store.file_bytes()
    }

    pub fn is_small(&self, store: &S) -> bool {
        plan::is_small(u64::from(self.bytes), store.file_bytes())
    }

    /// Makes the contents of the file durable, and returns its id. The caller must enter it into the ledger.
    pub fn seal(self, store: &S) -> Result<FileId, StoreError> {
        store.seal(self.draft).map(|()| self.file)
    }

    /// Like [`Self::seal`], and enters the file into the ledger.
    pub(crate) fn seal_into(self, store: &S, ledger: &mut Ledger) -> Result<(), StoreError> {
        self.seal(store).map(|file| ledger.add(file, 0))
    }
}

/// Makes the names of new files durable, so that pointers into them may be stored.
pub(super) fn sync_names(store: &impl ValueStore) -> Result<(), StoreError> {
    if Mutation::PointBeforeFileIsDurable.is_active() { Ok(()) } else { store.sync_names() }
}
