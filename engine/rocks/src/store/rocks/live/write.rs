//! The path of writes into a database: they stay among the [young values](crate::store::young) until a flush.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{PoisonError, RwLockReadGuard};

use rocksdb::{FlushOptions, WriteBatch};

use super::{
    APPLIED_BYTES, APPLIED_KEY, FORMAT, FORMAT_POINTERS, FORMAT_STEP_REDIS_TYPES, IDENTITY_KEY, Live,
    encode_applied, identity,
};
use crate::store::rocks::keys::skip_perf_counts;
use crate::store::rocks::levels::{Levels, MERGED_FLUSHES};
use crate::store::rocks::tidy::lock;
use crate::store::values::cache::follow_flush;
use crate::store::values::ledger::Ledger;
use crate::store::values::separate::{self, Separated};
use crate::store::values::{Logged, ValueStore, pointer};
use crate::store::young::headers::{NewHeader, pointers_of};
use crate::store::young::{Table, Young, key_of};
use crate::store::{Applied, REDIS_TYPES_KEY, StoreError, Write, WriteSet};
use crate::width::usize_of;

/// Maximum overhead of a write in a write batch, in addition to key and value.
const BATCH_WRITE_BYTES: usize = 11;
/// Size of a write batch that contains only the applied position and the identity, which is shorter.
const BATCH_BYTES_MIN: usize = 12 + 2 * (BATCH_WRITE_BYTES + APPLIED_KEY.len() + APPLIED_BYTES);

/// A database without writes merges its flushes if it has this many.
const RESTING_FLUSHES_MIN: u64 = 4;

impl Live {
    /// Applies a write set. With `logged`, large values go into value files from now on.
    pub fn apply(&self, set: &WriteSet<'_>, logged: Option<&[Logged]>) -> Result<(), StoreError> {
        self.apply_with_headers(set, logged, &[])
    }

    /// See [`crate::store::EngineValueFiles::apply_with_headers`].
    pub fn apply_with_headers(
        &self,
        set: &WriteSet<'_>,
        logged: Option<&[Logged]>,
        headers: &[NewHeader],
    ) -> Result<(), StoreError> {
        if logged.is_some() {
            self.separates.store(true, Ordering::Relaxed);
        }
        assert!(set.applied.index > self.applied().index, "the applied position must grow");
        if set.writes.iter().any(|write| matches!(write, Write::DeleteRange { .. })) {
            assert!(headers.is_empty(), "a write set with headers removes no range");
            self.store_young()?;
            assert!(
                self.young().bytes() == 0,
                "only one thread applies, so no young value hides these writes"
            );
            self.remove_ranges(set)?;
        } else {
            let pointers = pointers_of(self, headers)?;
            let keys = set.writes.iter().map(key_of).chain(headers.iter().map(|new| &new.key[..]));
            let apply = |young: &mut Young| {
                young.apply(set, logged.unwrap_or_default());
                young.add_headers(headers, pointers);
            };
            self.change_young(|young| self.tallies.follow(young, keys, apply));
        }
        *lock(&self.applied) = set.applied;
        self.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// See [`crate::store::EngineValueFiles::expect_reads`].
    pub fn expect_reads(&self, is_expected: bool) {
        self.expects_reads.store(is_expected, Ordering::Relaxed);
    }

    pub fn flush(&self) -> Result<(), StoreError> {
        self.store_young()?;
        self.flush_stored()
    }

    /// Starts a flush, and does not wait for the disk.
    pub(crate) fn begin_flush(&self) -> Result<(), StoreError> {
        self.store_young()?;
        let mut options = FlushOptions::default();
        options.set_wait(false);
        self.database().flush_opt(&options).map_err(|error| self.error(&error))
    }

    /// Writes everything that was applied before the call to the database's memtable.
    pub(crate) fn store_young(&self) -> Result<(), StoreError> {
        let mut ledger = self.ledger();
        self.check_writable()?;
        // A call that failed may have left a frozen table.
        let tables = 1 + usize::from(self.young().has_frozen());
        for _ in 0..tables {
            let freeze = |young: &mut Young| {
                young.freeze().inspect(|_| _ = self.cache_epoch.fetch_add(1, Ordering::SeqCst))
            };
            let Some((table, applied)) = self.change_young(freeze) else { break };
            self.tallies.settle(&mut self.is_stored(&ledger));
            self.store(&table, applied, &mut ledger)?;
            // `table` outlives the lock, so the values are not freed while readers wait.
            self.change_young(|young| {
                young.release();
                // A read that has found an old header must not cache it.
                self.cache_epoch.fetch_add(u64::from(table.has_headers()), Ordering::SeqCst);
            });
        }
        Ok(())
    }

    /// Writes a table to the memtable, with pointers in place of its large values, and moves these into the cache.
    fn store(&self, table: &Table, applied: Applied, ledger: &mut Ledger) -> Result<(), StoreError> {
        skip_perf_counts();
        let separated = match self.separates.load(Ordering::Relaxed) {
            true => Separated::of(table, self, ledger, usize_of(self.shared.config().blob_min_bytes))?,
            false => Separated::unchanged(table),
        };
        self.has_pointers.fetch_or(separated.has_pointers(), Ordering::SeqCst);
        let bytes = self.write(|| separated.writes(), applied, ledger)?;
        separated.note_stored(ledger);
        self.check_renames(table);
        // The cache may have pointers even if all files are lost.
        if self.has_pointers() || self.is_cached.load(Ordering::SeqCst) {
            self.update_cache(table, &separated);
        }
        if ledger.files().len() > 0 {
            self.publish(ledger);
            self.shared.collector().note_stored(table.bytes());
        }
        let table_bytes = self.figure("rocksdb.live-sst-files-size").unwrap_or(0);
        let may_gather = Levels::may_gather(table_bytes, self.shared.config().open_tables_max);
        self.change_levels(|now| Levels::for_flush(now, bytes, separated.has_pointers(), may_gather));
        Ok(())
    }

    /// See [`follow_flush`].
    fn update_cache(&self, table: &Table, separated: &Separated<'_>) {
        let (cache, name) = (self.shared.value_cache(), self.cache_name.load(Ordering::SeqCst));
        // Values that were only written must not evict those that were read. Followers seldom serve reads, and their
        // copies would take two thirds of the cache. But every replica reads the rows of collections, to change them.
        let adds = self.expects_reads.load(Ordering::Relaxed);
        let adds_any = adds || self.has_redis_types.load(Ordering::SeqCst);
        if self.is_cached.fetch_or(adds_any, Ordering::SeqCst) || adds_any {
            follow_flush(cache, name, table, separated, adds);
        }
    }

    /// Lets a database merge its many flushes, because there are no writes.
    pub fn rest(&self) -> Result<(), StoreError> {
        // A database that was only opened may be waiting for the replay of its log.
        if self.writes() > 0 && self.level0_files()? >= RESTING_FLUSHES_MIN {
            self.change_levels(|now| now?.at_rest());
        }
        Ok(())
    }

    /// Changes the levels to what `change` makes of the present ones.
    fn change_levels(&self, change: impl FnOnce(Option<Levels>) -> Option<Levels>) {
        let mut present = lock(&self.levels);
        let Some(levels) = change(present.map(|(levels, _)| levels)) else { return };
        // A follower's blocks serve its collector. But once blocks have needed more memory, they would evict those of leaders.
        let are_wanted = self.expects_reads.load(Ordering::Relaxed)
            || self.has_redis_types.load(Ordering::SeqCst)
            || self.shared.blocks().extra_bytes() == 0;
        let are_wanted = are_wanted && levels.is_small();
        if present.replace((levels, are_wanted)) == Some((levels, are_wanted)) {
            return;
        }
        let (merged, (caching, tables)) =
            (levels.merged_flushes(self.phase).to_string(), levels.caching(are_wanted));
        let options =
            [&levels.sizes()[..], &[(MERGED_FLUSHES, merged.as_str()), (caching, tables.as_str())]].concat();
        if let Err(error) = self.database().set_options(&options) {
            tracing::warn!(path = %self.folder.display(), %error, "cannot adapt the levels of a database; compactions cost more");
        }
    }

    /// Writes a set that removes ranges. The cache cannot remove a range, so the database takes a new name in it.
    fn remove_ranges(&self, set: &WriteSet<'_>) -> Result<(), StoreError> {
        let mut ledger = self.ledger();
        ledger.advance(set.applied.index);
        let mut escaped = BTreeMap::new();
        for (position, write) in
            set.writes.iter().enumerate().filter(|_| self.separates.load(Ordering::Relaxed))
        {
            if let Write::Put { key, value } = *write
                && pointer::is_ambiguous(key, value)
            {
                escaped.insert(position, separate::copy(self, &mut ledger, value)?);
                self.has_pointers.store(true, Ordering::SeqCst);
            }
        }
        let stored = |(position, write)| match (write, escaped.get(&position)) {
            (Write::Put { key, .. }, Some(pointer)) => Write::Put { key, value: pointer },
            _ => write,
        };
        let rename = |name| self.change_young(|_| self.cache_name.store(name, Ordering::SeqCst));
        self.note_removal(set.writes);
        self.retire_cache_name();
        rename(0);
        let written = self.write(|| set.writes.iter().copied().enumerate().map(stored), set.applied, &ledger);
        rename(self.shared.value_cache().new_name());
        self.tallies.bypass(set.writes);
        ledger.note_change();
        written.map(drop)
    }

    /// Tells the cache that the database's present name will not be used any more.
    pub(super) fn retire_cache_name(&self) {
        if self.is_cached.load(Ordering::SeqCst) {
            self.shared.value_cache().retire(self.cache_name.load(Ordering::SeqCst));
        }
    }

    /// Returns the size of the young values that a flush could store.
    pub(crate) fn young_bytes(&self, measure: fn(&Young) -> usize) -> usize {
        if self.is_retired() { 0 } else { measure(&self.young()) }
    }

    pub(in crate::store::rocks) fn young(&self) -> RwLockReadGuard<'_, Young> {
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
        self.follow_compactions();
        self.database()
            .write_opt(WriteBatch::default(), &self.write_options)
            .map_err(|error| self.error(&error))
    }

    pub(super) fn format(&self) -> u32 {
        let step = if self.has_redis_types.load(Ordering::SeqCst) { FORMAT_STEP_REDIS_TYPES } else { 0 };
        step + if self.has_pointers() { FORMAT_POINTERS } else { FORMAT }
    }

    /// Returns the records of the engine itself, for a copy at this position.
    pub(crate) fn own_records(&self, applied: Applied) -> [([u8; 2], Vec<u8>); 2] {
        [(APPLIED_KEY, encode_applied(applied).to_vec()), (IDENTITY_KEY, identity(self.format()))]
    }

    /// Writes one batch. It lies in one memtable, so a crash keeps all of it or nothing. Returns its size.
    fn write<'a, I>(
        &self,
        writes: impl Fn() -> I,
        applied: Applied,
        ledger: &Ledger,
    ) -> Result<usize, StoreError>
    where
        I: Iterator<Item = Write<'a>>,
    {
        let last_index = self.stored_index.load(Ordering::Relaxed);
        assert!(last_index <= applied.index, "write sets reach the database in their order");
        self.note_ages(ledger, applied.index);
        let bytes = |write| match write {
            Write::Put { key, value } => BATCH_WRITE_BYTES + key.len() + value.len(),
            Write::Delete { key } => BATCH_WRITE_BYTES + key.len(),
            Write::DeleteRange { start, end } => BATCH_WRITE_BYTES + start.len() + end.len(),
        };
        let mut batch = WriteBatch::with_capacity_bytes(BATCH_BYTES_MIN + writes().map(bytes).sum::<usize>());
        for write in writes() {
            match write {
                Write::Put { key, value } => {
                    if key == REDIS_TYPES_KEY {
                        self.has_redis_types.store(true, Ordering::SeqCst);
                    }
                    batch.put(key, value);
                }
                Write::Delete { key } => batch.delete(key),
                // RocksDB would later report a reversed range as corruption.
                Write::DeleteRange { start, end } if start < end => batch.delete_range(start, end),
                Write::DeleteRange { .. } => {}
            }
        }
        batch.put(APPLIED_KEY, encode_applied(applied));
        let format = self.format();
        if format != FORMAT {
            batch.put(IDENTITY_KEY, identity(format));
        }
        let bytes = batch.size_in_bytes();
        self.database().write_opt(batch, &self.write_options).map_err(|error| self.error(&error))?;
        self.stored_index.store(applied.index, Ordering::Release);
        Ok(bytes)
    }
}
