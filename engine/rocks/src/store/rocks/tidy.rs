//! Removes the traces of deleted keys soon after their deletion, on a background thread of the node.
//!
//! RocksDB deletes a key by writing a tombstone. Until a compaction reaches it, every scan has to step over
//! it, and the value still uses disk space. Compactions are triggered by writes, so if many keys are deleted
//! and little is written afterwards, no compaction runs. This thread checks all databases once a second, and
//! examines the tables of those without recent writes:
//!
//! ```text
//! many tombstones in memory, or a long time without writes ─▶ flush
//! tombstones in memory for a large share of the keys       ─▶ flush
//! a table with a large share of tombstones                 ─▶ compact its key range
//! old blob files that are mostly garbage                   ─▶ rewrite the values that are left (`garbage`)
//! ```
//!
//! It also reclaims the space of removed ranges, unless a caller has done so, and settles the [tallies](crate::store::tally).
//!
//! It processes one database at a time, and then pauses for as long as that took, up to a minute. The cost is
//! proportional to the amount of deleted data: a few tombstones among many keys wait for the next regular compaction.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use rocksdb::LiveFile;

use super::garbage::Gain;
use super::live::Live;
use crate::host::background::{self, Rest};
use crate::store::StoreError;
use crate::width::u64_of;

/// Time between two checks.
const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// Pause after the work on a database.
const WORK_REST: Rest = Rest::new(1, Duration::from_secs(60));
/// A database is idle after this many checks without a write.
const REST_LOOKS: u32 = 2;
/// After this many checks without a write, even a few tombstones in memory are flushed.
const LONG_REST_LOOKS: u32 = 30;
/// A database with constant writes is examined every this many checks.
const BUSY_LOOKS: u32 = 10;
/// Number of tombstones in memory that triggers a flush of an idle database.
const REMOVALS_FLUSHED: u64 = 1000;
/// The same for a database with constant writes.
const REMOVALS_FLUSHED_BUSY: u64 = 50_000;
/// A key range is compacted if at least one in this many records is a tombstone.
const REMOVALS_SHARE: u64 = 8;
/// Limit on the compactions of a database per examination.
const RANGES_MAX: usize = 16;
/// Tombstones in memory are also flushed if there is one for this many stored records, and these have at least this
/// size: a few keys may have large values.
const REMOVALS_FLUSHED_SHARE: u64 = 4;
/// The same for an idle database. If few keys are left, most records are the state machine's own.
const REMOVALS_FLUSHED_SHARE_IDLE: u64 = 64;
const STORED_BYTES_MIN: u64 = 1 << 20;
/// From this number of tables in the first level on, the thread merges them. Writes do not slow down for the compactions of a
/// minority of the replicas, and each such table costs every read a lookup.
const LEVEL0_TABLES_MAX: u64 = 80;

/// Lock that gives access to a database that may be about to be closed.
pub(super) type Turn = Arc<Mutex<()>>;

/// The databases of a node that the thread checks.
#[derive(Default)]
pub(super) struct Tidier {
    watched: Arc<Mutex<Vec<Watched>>>,
}

impl Tidier {
    /// Starts the thread. It ends soon after this is dropped.
    pub(super) fn start() -> std::io::Result<Tidier> {
        let tidier = Tidier::default();
        let watched = Arc::downgrade(&tidier.watched);
        background::spawn("store-tidy".to_owned(), move || {
            while let Some(watched) = watched.upgrade() {
                look_at_all(&watched);
                drop(watched);
                thread::sleep(LOOK_PAUSE);
            }
        })?;
        Ok(tidier)
    }

    /// Adds a database that was opened.
    pub(super) fn enter(&self, live: &Arc<Live>) {
        let watched = Watched { live: Arc::downgrade(live), turn: live.turn(), pace: Pace::default() };
        lock(&self.watched).push(watched);
    }
}

fn look_at_all(watched: &Mutex<Vec<Watched>>) {
    // The list is not locked during the checks, because other databases may be opened meanwhile.
    let mut databases = std::mem::take(&mut *lock(watched));
    databases.retain_mut(|database| {
        let begun = Instant::now();
        let is_open = database.look();
        let took = begun.elapsed();
        if took > LOOK_PAUSE / 10 {
            thread::sleep(WORK_REST.after(took));
        }
        is_open
    });
    lock(watched).append(&mut databases);
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Closes a database. Aborts a compaction of this thread first, if one is running.
pub(super) fn close(live: Arc<Live>) {
    let turn = live.turn();
    let _turn = match turn.try_lock() {
        Ok(turn) => turn,
        Err(TryLockError::Poisoned(turn)) => turn.into_inner(),
        Err(TryLockError::WouldBlock) => {
            live.stop_background_work();
            lock(&turn)
        }
    };
    drop(live);
}

/// One database and its state.
struct Watched {
    live: Weak<Live>,
    turn: Turn,
    pace: Pace,
}

impl Watched {
    /// Checks the database. Returns false if it was closed.
    fn look(&mut self) -> bool {
        let _turn = lock(&self.turn);
        let Some(live) = self.live.upgrade() else { return false };
        live.settle_tallies();
        let is_behind = || live.compaction_backlog().is_some_and(|[tables, _]| tables >= LEVEL0_TABLES_MAX);
        let tidied = match live.follow_compactions() || is_behind() {
            true => live.merge_flushes(),
            false => self.pace.next(live.writes()).map_or(Ok(()), |flushed_from| tidy(&live, flushed_from)),
        };
        match tidied.and(live.resume_reclaim()) {
            Ok(()) | Err(StoreError::Destroyed { .. }) => {}
            // The next attempt follows the next write. Writes and flushes detect disk errors by themselves.
            Err(error) => tracing::warn!(%error, "cannot reclaim the disk space of deleted keys"),
        }
        true
    }
}

/// Decides when to examine a database.
#[derive(Default)]
struct Pace {
    writes: u64,
    looks_at_rest: u32,
    looks_busy: u32,
}

impl Pace {
    /// Receives the total number of writes. If the database should be examined now, returns the number of
    /// tombstones in memory that triggers a flush.
    fn next(&mut self, writes: u64) -> Option<u64> {
        if writes == self.writes {
            self.looks_busy = 0;
            self.looks_at_rest = self.looks_at_rest.saturating_add(1);
            return match self.looks_at_rest {
                REST_LOOKS => Some(REMOVALS_FLUSHED),
                LONG_REST_LOOKS => Some(1),
                _ => None,
            };
        }
        self.writes = writes;
        self.looks_at_rest = 0;
        self.looks_busy = (self.looks_busy + 1) % BUSY_LOOKS;
        (self.looks_busy == 0).then_some(REMOVALS_FLUSHED_BUSY)
    }
}

fn tidy(live: &Live, flushed_from: u64) -> Result<(), StoreError> {
    let (removals, stats) = (live.removals_in_memory()?, live.stats()?);
    // Each tombstone in a table hides a record.
    let tables = counted(live.tables()?);
    let hidden: u64 = tables.iter().map(|table| 2 * table.num_deletions).sum();
    let records = tables.iter().map(|table| table.num_entries).sum::<u64>().saturating_sub(hidden);
    let is_busy = flushed_from == REMOVALS_FLUSHED_BUSY;
    let share = if is_busy { REMOVALS_FLUSHED_SHARE } else { REMOVALS_FLUSHED_SHARE_IDLE };
    let is_large_share =
        removals * share > records && stats.table_bytes + stats.blob_bytes >= STORED_BYTES_MIN;
    if removals >= flushed_from || is_large_share {
        live.flush()?;
    }
    let mut left = u64::MAX;
    for _ in 0..RANGES_MAX {
        let tables = counted(live.tables()?);
        let removals = tables.iter().map(|table| table.num_deletions).sum();
        // Tombstones that a reader's view still needs remain; the next examination finds them.
        let Some((start, end)) = range_to_compact(&tables).filter(|_| removals < left) else { break };
        left = removals;
        live.compact_range(start, end)?;
    }
    if is_busy {
        return live.collect_garbage(Gain::BUSY);
    }
    live.rest()?;
    live.collect_garbage(Gain::IDLE)
}

/// Estimates the records of tables without a count from their size. With a limit on open files, RocksDB reads the counts
/// of only 20 tables when it opens a database, beginning with the newest level.
fn counted(mut tables: Vec<LiveFile>) -> Vec<LiveFile> {
    let known = || tables.iter().filter(|table| table.num_entries > 0);
    let records: u64 = known().map(|table| table.num_entries).sum();
    let record_bytes = known().map(|table| u64_of(table.size)).sum::<u64>() / records.max(1);
    for table in tables.iter_mut().filter(|table| table.num_entries == 0) {
        table.num_entries = u64_of(table.size) / record_bytes.max(1);
    }
    tables
}

/// Returns the first and the last key of a table.
fn range(table: &LiveFile) -> Option<(&[u8], &[u8])> {
    table.start_key.as_deref().zip(table.end_key.as_deref())
}

/// Returns the key range of the table with the most tombstones, among the tables whose compaction is worth
/// its cost.
fn range_to_compact(tables: &[LiveFile]) -> Option<(&[u8], &[u8])> {
    let is_worth_it = |table: &&LiveFile| {
        let Some((start, end)) = range(table) else { return false };
        let overlaps =
            |other: &&LiveFile| range(other).is_some_and(|(first, last)| first <= end && last >= start);
        let records: u64 = tables.iter().filter(overlaps).map(|other| other.num_entries).sum();
        table.num_deletions > 0 && table.num_deletions * REMOVALS_SHARE >= records
    };
    tables.iter().filter(is_worth_it).max_by_key(|table| table.num_deletions).and_then(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(keys: [&str; 2], records: u64, removals: u64) -> LiveFile {
        LiveFile {
            column_family_name: String::new(),
            name: String::new(),
            size: 0,
            level: 0,
            start_key: Some(keys[0].into()),
            end_key: Some(keys[1].into()),
            num_entries: records,
            num_deletions: removals,
        }
    }

    #[test]
    fn ranges_with_many_tombstones_are_compacted() {
        let range = |tables: &[LiveFile]| {
            range_to_compact(tables)
                .map(|(start, end)| [start, end].map(|key| String::from_utf8(key.into()).unwrap()))
        };
        let large = table(["a", "z"], 100_000, 0);
        assert_eq!(range(&[large.clone(), table(["b", "c"], 1000, 1000)]), None);
        assert_eq!(
            range(&[large.clone(), table(["b", "c"], 50_000, 50_000)]),
            Some(["b", "c"].map(str::to_owned))
        );
        let elsewhere = [large, table(["zz", "zzz"], 10, 5), table(["y", "z"], 90_000, 20_000)];
        assert_eq!(range(&elsewhere), Some(["zz", "zzz"].map(str::to_owned)));
        assert_eq!(range(&[]), None);
    }

    #[test]
    fn a_table_without_a_count_is_not_taken_for_empty() {
        let tables = vec![
            LiveFile { size: 20_000, ..table(["b", "c"], 1000, 1000) },
            LiveFile { size: 2_000_000, ..table(["a", "z"], 0, 0) },
        ];
        assert!(range_to_compact(&tables).is_some());
        assert_eq!(range_to_compact(&counted(tables)), None);
    }

    #[test]
    fn idle_databases_are_examined() {
        let mut pace = Pace::default();
        let looks = |pace: &mut Pace, writes: &mut dyn FnMut(u64) -> u64| -> Vec<(u64, u64)> {
            (1..=100).filter_map(|look| Some((look, pace.next(writes(look))?))).collect()
        };
        let busy = looks(&mut pace, &mut |look| look);
        assert_eq!((busy.len(), busy[0]), (10, (10, REMOVALS_FLUSHED_BUSY)));
        assert_eq!(looks(&mut pace, &mut |_| 100), [(2, REMOVALS_FLUSHED), (30, 1)]);
        assert_eq!(looks(&mut pace, &mut |_| 100), [], "once");
        assert_eq!(looks(&mut pace, &mut |_| 101), [(3, REMOVALS_FLUSHED), (31, 1)]);
    }
}
