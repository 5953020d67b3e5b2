//! The path of writes into a database: they stay among the [young values](crate::store::young) until a flush.

use std::sync::atomic::Ordering;
use std::sync::{PoisonError, RwLockReadGuard};

use rocksdb::{FlushOptions, WriteBatch};

use super::{APPLIED_BYTES, APPLIED_KEY, Live, encode_applied};
use crate::store::young::Young;
use crate::store::{Applied, StoreError, Write, WriteSet};

/// Maximum overhead of a write in a write batch, in addition to key and value.
const BATCH_WRITE_BYTES: usize = 11;
/// Size of a write batch that contains only the applied position.
const BATCH_BYTES_MIN: usize = 12 + BATCH_WRITE_BYTES + APPLIED_KEY.len() + APPLIED_BYTES;

impl Live {
    pub fn apply(&self, set: &WriteSet<'_>) -> Result<(), StoreError> {
        assert!(set.applied.index > self.applied().index, "the applied position must grow");
        if set.writes.iter().any(|write| matches!(write, Write::DeleteRange { .. })) {
            // Only one thread applies, so no young values are left that could hide these writes.
            self.store_young()?;
            self.write(|| set.writes.iter().copied(), set.applied)?;
        } else {
            self.change_young(|young| young.apply(set));
        }
        *self.applied.lock().unwrap_or_else(PoisonError::into_inner) = set.applied;
        self.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    pub fn flush(&self) -> Result<(), StoreError> {
        self.store_young()?;
        self.database().flush().map_err(|error| self.error(&error))
    }

    /// Starts a flush, and does not wait for the disk.
    pub fn begin_flush(&self) -> Result<(), StoreError> {
        self.store_young()?;
        let mut options = FlushOptions::default();
        options.set_wait(false);
        self.database().flush_opt(&options).map_err(|error| self.error(&error))
    }

    /// Writes everything that was applied before the call to the database's memtable.
    pub fn store_young(&self) -> Result<(), StoreError> {
        let _storing = self.storing.lock().unwrap_or_else(PoisonError::into_inner);
        self.check_writable()?;
        // A call that failed may have left a frozen table.
        let tables = 1 + usize::from(self.young().has_frozen());
        for _ in 0..tables {
            let Some((table, applied)) = self.change_young(Young::freeze) else { break };
            self.write(|| table.writes(), applied)?;
            // `table` outlives the lock, so the values are not freed while readers wait.
            self.change_young(Young::release);
        }
        Ok(())
    }

    /// Returns the size of the young values that a flush could store.
    pub fn young_bytes(&self) -> usize {
        if self.retired.load(Ordering::Acquire) { 0 } else { self.young().bytes() }
    }

    pub(super) fn young(&self) -> RwLockReadGuard<'_, Young> {
        self.young.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the young values, and reports their new size to the node's budget.
    pub(super) fn change_young<T>(&self, change: impl FnOnce(&mut Young) -> T) -> T {
        let mut young = self.young.write().unwrap_or_else(PoisonError::into_inner);
        let before = young.bytes();
        let result = change(&mut young);
        self.shared.budget().resize(before, young.bytes());
        result
    }

    /// Returns the error that stops all writes, such as a full disk. RocksDB recovers from it only when no flush
    /// is scheduled, and a flush that was requested meanwhile fails after a second. So repeated requests would
    /// prevent the recovery, although the disk has free space again.
    pub(super) fn check_writable(&self) -> Result<(), StoreError> {
        self.database()
            .write_opt(WriteBatch::default(), &self.write_options)
            .map_err(|error| self.error(&error))
    }

    /// Writes one batch. It lies in one memtable, so a crash keeps all of it or nothing.
    fn write<'a, I>(&self, writes: impl Fn() -> I, applied: Applied) -> Result<(), StoreError>
    where
        I: Iterator<Item = Write<'a>>,
    {
        let bytes = |write| match write {
            Write::Put { key, value } => BATCH_WRITE_BYTES + key.len() + value.len(),
            Write::Delete { key } => BATCH_WRITE_BYTES + key.len(),
            Write::DeleteRange { start, end } => BATCH_WRITE_BYTES + start.len() + end.len(),
        };
        let mut batch = WriteBatch::with_capacity_bytes(BATCH_BYTES_MIN + writes().map(bytes).sum::<usize>());
        for write in writes() {
            match write {
                Write::Put { key, value } => batch.put(key, value),
                Write::Delete { key } => batch.delete(key),
                // RocksDB would later report a reversed range as corruption.
                Write::DeleteRange { start, end } if start < end => batch.delete_range(start, end),
                Write::DeleteRange { .. } => {}
            }
        }
        batch.put(APPLIED_KEY, encode_applied(applied));
        self.database().write_opt(batch, &self.write_options).map_err(|error| self.error(&error))
    }
}
