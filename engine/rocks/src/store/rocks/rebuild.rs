//! Rebuilds damaged tables, for a shard in which no replica can send a snapshot.
//!
//! ```text
//! find the parts that cannot be read ─▶ fetch them from the others ─▶ copy all records ─▶ replace the database
//! ╰──────────────── the replica applies entries ────────────────╯    ╰────────── it is parked ──────────╯
//! ```
//!
//! A lookup ends at the newest record of a key. If it fails in a table, the key has not changed since that table was
//! written, and all replicas are equal after the same entry. So another replica's state after the entry `j` has the right
//! value, or rightly lacks the key, if `table written ≤ j ≤ applied`. That includes the records of the state machine.
//!
//! The copy keeps all pointers and links their files. Damaged values are [repaired](crate::store::values::repair) afterwards.
//!
//! Invariants:
//! - A fetched value is used only while the lookup of its key fails.
//! - The new database has the same contents and position as the old one should have. The copy checks the rule above for
//!   all that it cannot read, because there may be more damage than at the beginning.

pub(super) mod loan;

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use self::loan::Loan;
use super::block_cache::Purpose;
use super::keys::{self, View};
use super::live::Live;
use super::salvage::{self, AFTER_ALL_KEYS, Keep, Part};
use super::tidy::lock;
use super::{RocksEngine, damage};
use crate::host::files;
use crate::store::values::ValueStore;
use crate::store::values::repair::{RECORDS_MAX, Rebuild, Span};
use crate::store::young::Young;
use crate::store::young::headers::pointer_with_header;
use crate::store::{Applied, Lookup, StateView, StoreError, Write, WriteSet};

/// Limit on the records of one message, unless it has only one.
const SPAN_BYTES_MAX: usize = 1 << 20;
/// Memory of a fetched record besides its bytes: its place in a list that doubles, and the rounding of two allocations.
const RECORD_BYTES: usize = 2 * size_of::<Record>() + 32;
/// The status shows only so many attempts as progress.
const SHOWN_ATTEMPTS_MAX: u32 = 3;
/// A rebuild that stalls for this time frees its memory, and leaves it to the node's other rebuilds for as long.
const STALL_MAX: Duration = Duration::from_secs(60);

type Record = (Bytes, Bytes);

/// The progress of a rebuild.
pub(super) struct Fetched {
    /// The damaged parts, and the ranges of them that are not fetched yet.
    parts: Vec<Part>,
    missing: VecDeque<(Bytes, Bytes)>,
    /// The damaged tables have no write of a later entry.
    since: u64,
    /// The lowest and the highest entry of the fetched states.
    oldest: u64,
    newest: u64,
    /// The keys that the others have in the parts, with their values if the lookup has failed here. Lacks those that
    /// the intact tables have, because a small block can span many.
    records: Vec<(Bytes, Option<Bytes>)>,
    /// Their memory. If the node has no more to lend, this rebuild fails, so that the others can end.
    loan: Loan,
}

/// Returns the first records of a wanted range, if this replica can read them in a state that fits.
pub(super) fn supply(live: &Arc<Live>, wanted: &Span) -> Result<Option<Span>, StoreError> {
    // The removal of a range changes the database and its index one after the other.
    let ledger = live.ledger();
    let view = View::new(live);
    drop(ledger);
    let index = view.index();
    if !(wanted.first..=wanted.last).contains(&index) || wanted.start >= wanted.end {
        return Ok(None);
    }
    // A shorter page may end before this replica's own damage.
    for limit in [RECORDS_MAX, RECORDS_MAX / 16, 1] {
        let page = match view.scan(&wanted.start, &wanted.end, limit, SPAN_BYTES_MAX) {
            Err(StoreError::Corrupt { .. }) => continue,
            page => page?,
        };
        let last = page.items.last().filter(|_| page.more);
        let end = last.map_or_else(|| wanted.end.clone(), |(key, _)| Bytes::from([&key[..], &[0]].concat()));
        return Ok(Some(Span {
            start: wanted.start.clone(),
            end,
            first: index,
            last: index,
            records: page.items,
        }));
    }
    Ok(None)
}

/// Keeps another replica's answer, if it has the next wanted range.
pub(super) fn take(live: &Live, span: &Span) -> Result<Rebuild, StoreError> {
    let Ok(mut state) = live.fetched.try_lock() else { return Ok(Rebuild::Waits) };
    let Some(mut fetched) = state.take_if(|fetched| fetched.awaits(span)) else { return Ok(Rebuild::Waits) };
    fetched.add(live, span)?;
    note_progress(live);
    Ok(state.insert(fetched).wanted().map_or(Rebuild::Waits, Rebuild::Wants))
}

/// Takes the next step. After an error, the rebuild begins again.
pub(super) fn step(engine: &RocksEngine, is_halted: bool, is_parked: bool) -> Result<Rebuild, StoreError> {
    let live = engine.live()?;
    // An earlier step may still be running.
    let Ok(mut state) = live.fetched.try_lock() else { return Ok(Rebuild::Waits) };
    let rests = live.damage().rebuild_at.is_some_and(|at| Instant::now() < at);
    if rests || !live.damage().in_tables {
        return Ok(Rebuild::Waits);
    }
    // Waiting for another rebuild, or for entries, is no stall.
    if state.as_ref().is_some_and(|fetched| fetched.missing.is_empty()) {
        note_progress(&live);
    }
    // A halted replica never reaches a later state.
    state.take_if(|fetched| is_halted && fetched.newest > live.applied().index);
    let alone = (state.is_none() || is_parked).then(|| engine.shared.rebuilding().try_lock());
    if alone.as_ref().is_some_and(Result::is_err) {
        return Ok(Rebuild::Waits);
    }
    let fetched = match state.take() {
        Some(fetched) => fetched,
        None => {
            live.damage().rebuilds += 1;
            long_step(&live, || Fetched::begin(&live, engine.shared.loan(Purpose::Rebuild)))?
        }
    };
    let next = match fetched.wanted() {
        Some(span) => Rebuild::Wants(span),
        None if fetched.newest > live.applied().index => Rebuild::Waits,
        None if !is_parked => Rebuild::IsReady,
        None => return long_step(&live, || replace(engine, &live, &fetched)).map(|()| Rebuild::HasEnded),
    };
    *state = Some(fetched);
    Ok(next)
}

fn note_progress(live: &Live) {
    live.damage().rebuild_stalls_at = Some(Instant::now() + STALL_MAX);
}

/// Does work that the replica's status shows.
pub(super) fn long_step<T>(live: &Live, work: impl FnOnce() -> T) -> T {
    let attempts = live.damage().rebuilds;
    live.damage().is_rebuilding = attempts <= SHOWN_ATTEMPTS_MAX;
    let result = work();
    live.damage().is_rebuilding = false;
    result
}

/// Frees the records of a rebuild that has stalled, or is no longer needed: a compaction may have rewritten the damaged table.
pub(super) fn tidy(live: &Live, now: Instant) {
    let damage = live.damage();
    let (is_needed, has_stalled) = (damage.in_tables, damage.rebuild_stalls_at.is_some_and(|at| now >= at));
    drop(damage);
    // A step or an answer that finds the state locked is lost, so it is locked only when necessary.
    if (!is_needed || has_stalled)
        && let Ok(mut state) = live.fetched.try_lock()
    {
        let has_freed = state.take_if(|fetched| !is_needed || !fetched.records.is_empty()).is_some();
        let mut damage = live.damage();
        damage.rebuild_stalls_at = None;
        damage.rebuild_at = (is_needed && has_freed).then(|| now + STALL_MAX);
        if !is_needed {
            damage.rebuilds = 0;
        }
    }
}

fn failure(live: &Live, detail: impl ToString) -> StoreError {
    StoreError::Io { path: live.database().path().to_owned(), detail: detail.to_string() }
}

/// Looks a key up in the tables. The inner error is that of damage, with the number of the table if it is known.
fn look_up(live: &Live, key: &[u8]) -> Result<Result<Option<Vec<u8>>, Option<u64>>, StoreError> {
    match live.database().get(key) {
        Ok(stored) => Ok(Ok(stored)),
        Err(error) if damage::is_in_tables(error.as_ref()) => Ok(Err(salvage::table_in(error.as_ref()))),
        Err(error) => Err(live.failure(error.into_string())),
    }
}

fn check_room(live: &Live) -> Result<(), StoreError> {
    let stats = live.stats()?;
    let needed = stats.table_bytes + stats.memtable_bytes + live.blob_bytes();
    match live.space().is_ok_and(|space| space.free < 2 * needed) {
        true => Err(failure(live, "there is too little free space for new tables")),
        false => Ok(()),
    }
}

impl Fetched {
    /// Reads all tables to find the damaged parts.
    fn begin(live: &Live, loan: Loan) -> Result<Fetched, StoreError> {
        check_room(live)?;
        let parts = salvage::read_stored(live, &mut |_, _| Ok(()))?;
        if parts.iter().any(|part| !part.is_walked) {
            return Err(failure(live, "the damage is in an unknown table; see docs/recovery.md"));
        }
        let since = parts.iter().flat_map(|part| &part.tables).map(|table| live.written_by(*table)).max();
        let range = |part: &Part| (Bytes::from(part.start.clone()), Bytes::from(part.end.clone()));
        let (missing, since) = (parts.iter().map(range).collect(), since.unwrap_or(0));
        Ok(Fetched { parts, missing, since, oldest: u64::MAX, newest: 0, records: Vec::new(), loan })
    }

    fn wanted(&self) -> Option<Box<Span>> {
        let (start, end) = self.missing.front()?.clone();
        Some(Box::new(Span { start, end, first: self.since, last: u64::MAX, records: Vec::new() }))
    }

    fn awaits(&self, span: &Span) -> bool {
        let fits =
            |(start, end): &(Bytes, Bytes)| span.start == *start && *start < span.end && span.end <= *end;
        self.missing.front().is_some_and(fits) && span.first >= self.since
    }

    fn add(&mut self, live: &Live, span: &Span) -> Result<(), StoreError> {
        let part = self.parts.iter().find(|part| span.start[..] < part.end[..]).expect("a part is missing");
        let (damaged, mut walked) = (Vec::from_iter(part.tables.iter().flatten().copied()), BTreeSet::new());
        // After an error, more keys are kept.
        let _ = keys::visit(live.database(), &damaged, &span.start, &span.end, &mut |key, _| {
            walked.insert(key.to_vec());
            ControlFlow::Continue(())
        });
        for (key, value) in &span.records {
            // A slice might keep the whole message in memory.
            let value = look_up(live, key)?.is_err().then(|| Bytes::copy_from_slice(value));
            if value.is_none() && walked.contains(&key[..]) && !part.failed.contains(&key[..]) {
                continue;
            }
            if !self.loan.grow(RECORD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)) {
                return Err(failure(live, "too much of the node's tables is damaged; see docs/recovery.md"));
            }
            self.records.push((Bytes::copy_from_slice(key), value));
        }
        (self.oldest, self.newest) = (self.oldest.min(span.first), self.newest.max(span.last));
        self.missing[0].0 = span.end.clone();
        self.missing.retain(|(start, end)| start < end);
        Ok(())
    }

    /// Passes the stored records that can be read to `keep`, and returns the others. Both lack the keys that are `left_out`.
    fn merge(
        &self,
        live: &Live,
        left_out: &dyn Fn(&[u8]) -> bool,
        keep: &mut Keep<'_>,
    ) -> Result<Vec<Record>, StoreError> {
        let outdated = || failure(live, "the damage has changed since its records were fetched");
        let parts = salvage::read_stored(live, &mut |key, stored| {
            if left_out(key) { Ok(()) } else { keep(key, stored) }
        })?;
        // The errors of blob files name no file. With value files, users' values no longer go there.
        let is_old = |table: Option<u64>| {
            (table.is_none() && live.separates()) || live.written_by(table) <= self.oldest
        };
        let is_fetched = |part: &Part| {
            // The keys that `add` has not kept must still be readable.
            let covers = |known: &Part| {
                let is_within = known.start <= part.start && part.end <= known.end;
                is_within && part.tables.is_subset(&known.tables) && part.failed.is_subset(&known.failed)
            };
            part.is_walked && self.parts.iter().any(covers) && part.tables.iter().all(|table| is_old(*table))
        };
        if !parts.iter().all(is_fetched) {
            return Err(outdated());
        }
        let mut lost = Vec::new();
        for (key, value) in self.records.iter().filter(|(key, _)| !left_out(key)) {
            match (look_up(live, key)?, value) {
                // The walk over a part leaves out all of a damaged table.
                (Ok(Some(stored)), _) => keep(key, &stored)?,
                (Ok(None), _) => {}
                (Err(table), Some(value)) if is_old(table) => {
                    lost.push((key.clone(), value.clone()));
                }
                (Err(_), _) => return Err(outdated()),
            }
        }
        Ok(lost)
    }
}

/// Replaces the database with a complete copy.
fn replace(engine: &RocksEngine, live: &Live, fetched: &Fetched) -> Result<(), StoreError> {
    check_room(live)?;
    let draft = engine.with_folder(|folder| Ok(folder.provisional(folder.next_generation()?)));
    let (draft, applied) = (draft.map_err(|error| failure(live, error))?, live.applied());
    let replaced = write_draft(engine, live, fetched, &draft, applied).and_then(|()| {
        let _replacing = lock(&engine.replacing);
        let is_same = |now: &Live| std::ptr::eq(now, live) && now.applied() == applied;
        engine.replace_if(&draft, &is_same).map_err(|error| failure(live, error))
    });
    if replaced.is_err() {
        // If it stays, the next start removes it.
        let _ = files::remove(&draft);
    }
    replaced?;
    engine.live()?.suspect(damage::REBUILT);
    Ok(())
}

/// Writes the state after the entry `applied` to a new database, durably.
fn write_draft(
    engine: &RocksEngine,
    live: &Live,
    fetched: &Fetched,
    draft: &Path,
    applied: Applied,
) -> Result<(), StoreError> {
    // The database may take no writes any more, so the young values cannot be stored first.
    let (young, (), _lease) = live.snapshot(|_| ());
    // They and the fetched values may need value files. So they are applied to the copy, like the writes of the last entry.
    let index = applied.index.checked_sub(1).ok_or_else(|| failure(live, "nothing was applied"))?;
    let own = live.own_records(Applied { index, ..applied });
    let left_out = |key: &[u8]| young.get(key).is_some() || own.iter().any(|(own, _)| own[..] == *key);
    let mut records = salvage::write_copy(live, draft, &engine.shared, |keep| {
        own.iter().try_for_each(|(key, record)| keep(key, record))?;
        young.renames().try_for_each(|(key, renamed)| keep(key, &renamed.stored))?;
        fetched.merge(live, &left_out, &mut |key, stored| {
            let updated = young.header(key).and_then(|header| pointer_with_header(key, stored, &header));
            keep(key, updated.as_deref().unwrap_or(stored))
        })
    })?;
    records.iter_mut().for_each(|(key, value)| *value = young.update(key, std::mem::take(value)));
    records.extend(young_records(&young));
    let writes = Vec::from_iter(records.iter().map(|(key, value)| Write::Put { key, value }));
    let copy = Live::open(draft, 0, None, &engine.shared).map_err(|error| failure(live, error))?;
    copy.apply(&WriteSet { applied, writes: &writes, shared: &[] }, live.separates().then_some(&[][..]))?;
    copy.flush()?;
    // The tables may have writes of the last entry, although they were there before it was applied.
    Live::forget_ages(draft).map_err(|error| failure(live, error))
}

/// Returns the young values, without the removed and the renamed keys.
fn young_records(young: &Young) -> Vec<Record> {
    let mut records = Vec::new();
    let Ok(()): Result<(), Infallible> = young.visit(
        &[0],
        &AFTER_ALL_KEYS,
        &mut |key, _| {
            if let Some(Lookup::Found(value)) = young.get(key) {
                records.push((Bytes::copy_from_slice(key), value));
            }
            ControlFlow::Continue(())
        },
        |_| Ok(()),
    );
    records
}
