//! The part of a storage engine for large values that lie apart from their keys, and for reads that avoid the disk.

use std::path::Path;

#[cfg(doc)]
use super::StorageEngine;
use super::values::{Located, Logged};
use super::young::Key;
use super::young::headers::NewHeader;
use super::{Answers, HasData, Lookup, Need, ReadTier, ScanPage, StoreError, WriteSet, parts};

/// Cheaper forms of an engine's reads and writes. The defaults use the plain ones.
pub trait EngineValueFiles: HasData {
    /// Like [`StorageEngine::apply`], and allows the engine to use [value files](super::values) from now on. `logged` are the values that
    /// are durable in the log, in the order of the writes. The log keeps them until this write set is durable.
    fn apply_logged(&self, writes: &WriteSet<'_>, logged: &[Logged]) -> Result<(), StoreError> {
        let _ = logged;
        self.data().apply(writes)
    }

    /// True if the next write set may give the key's string a [new header](super::young::headers) without its data; and, if it
    /// `is_renamed`, [another key](super::young::renames). May block.
    fn takes_header(&self, _key: &[u8], _is_renamed: bool) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Like [`Self::apply_logged`], or [`StorageEngine::apply`] without `logged`. Atomically with `writes`, and after them, it writes
    /// the keys of `headers`. Their origins are keys for which [`Self::takes_header`] is true. `writes` remove no range.
    fn apply_with_headers(
        &self,
        _writes: &WriteSet<'_>,
        _logged: Option<&[Logged]>,
        _headers: &[NewHeader],
    ) -> Result<(), StoreError> {
        unreachable!("this engine takes no headers")
    }

    /// Says whether the replica leads, so that the values that it stores are likely to be read. An engine may cache them
    /// then. Cheap.
    fn expect_reads(&self, is_expected: bool) {
        let _ = is_expected;
    }

    /// True if the key was written so recently that it is in the memory of every replica, or if the engine does not know that.
    fn is_young(&self, _key: &[u8]) -> bool {
        true
    }

    /// Like [`StorageEngine::get`], but may return only the start (`start_bytes`) of a value, and the number of bytes that it leaves out.
    fn get_start(&self, key: &[u8], tier: ReadTier) -> Result<(Lookup, usize), StoreError> {
        Ok((self.data().get(key, tier)?, 0))
    }

    /// Like [`StorageEngine::get`] in memory, but may return where the value is, so that the caller can read it without a thread.
    fn locate(&self, key: &[u8]) -> Result<Located, StoreError> {
        self.data().get(key, ReadTier::Memory).map(Located::Known)
    }

    /// Announces that [`StorageEngine::get`] will be called for these keys. An engine may then read their values from the disk side by
    /// side. It reports no error: the lookups will.
    fn prefetch(&self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        let _ = keys;
    }

    /// Looks keys up, and reads those that are not in memory side by side. It may leave out any key, and does so after any
    /// error: a single lookup reports that. May block.
    fn get_many(&self, keys: &[(Key, Need)], answers: &mut Answers<'_>) {
        self.prefetch(&mut keys.iter().map(|(key, _)| key.to_vec()));
        for (position, (key, need)) in keys.iter().enumerate() {
            let found = match need {
                Need::Start => self.get_start(key, ReadTier::Memory),
                Need::Head | Need::Whole => self.data().get(key, ReadTier::Memory).map(|found| (found, 0)),
            };
            if let Ok(found) = found {
                answers(position, found);
            }
        }
    }

    /// Like [`Self::locate`], but may also return the read of a block in which the lookup [continues](super::values::ValueRead::resume).
    /// Its result is still that of the state as of this call.
    fn seek(&self, key: &[u8]) -> Result<Located, StoreError> {
        self.locate(key)
    }

    /// Like [`Self::seek`] for each of the keys, in one consistent view; `None` if the engine never returns reads.
    fn seek_all(&self, keys: &[&[u8]]) -> Result<Option<Vec<Located>>, StoreError> {
        let _ = keys;
        Ok(None)
    }

    /// Like [`StorageEngine::scan`], but may return an [emptied](super::emptied) record in place of one in a value file.
    fn scan_headers(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, StoreError> {
        self.data().scan(start, end, limit, bytes_max)
    }

    /// Prepares the checkpoint at `path` for being sent, if its files contain data that is not its own. The engine
    /// may replace files with lists of their [parts], which it puts into the new directory `parts`; it returns these files.
    /// The checkpoint is complete again when they were gathered into it. All changes are durable, and need little disk
    /// space. After an error the checkpoint must be deleted. Calls `pace` like [`super::EngineRepair::verify_checkpoint`].
    ///
    /// If it returns any file, the caller may skip that method: so verify the rest, and derive these files' checksums from
    /// stored ones.
    fn pack_checkpoint(
        &self,
        path: &Path,
        parts: &Path,
        pace: &dyn Fn(usize),
    ) -> Result<Vec<parts::PackedFile>, StoreError> {
        let _ = (path, parts, pace);
        Ok(Vec::new())
    }
}
