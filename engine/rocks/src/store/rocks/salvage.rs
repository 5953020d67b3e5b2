//! Reads a database that has damaged files, as far as that is possible.
//!
//! RocksDB ends an iteration at the first block that it cannot read. Behind the block, reading works again:
//!
//! ```text
//! keys of the damaged table   ──────┤ damaged part ├──────▶
//! keys of other tables        ───┼──────┼───────┼──────┼──▶
//!                              start ▲              ▲ end
//! ```
//!
//! Other tables may have keys within the damaged part. An iteration that leaves out the damaged table finds them, and a
//! lookup of each decides: it fails if the damaged part may contain a newer value or the deletion of the key. So an old
//! value never replaces one that cannot be read.
//!
//! A value in a value file is a part of its own. It is read only for the newest pointer of a key, and the key is left out
//! if it is damaged.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::path::Path;

use bytes::Bytes;
use rocksdb::{DB, WriteBatch};

use super::folder::Folder;
use super::live::{Live, open_error, own_records_of_unknown_format, write_options};
use super::shared::RocksShared;
use super::value_files::Reader;
use super::{RocksEngine, damage, inventory, keys};
use crate::host::files;
use crate::store::values::pointer::Pointer;
use crate::store::values::{Extent, FileId, ValueStore};
use crate::store::{Applied, IDENTITY_KEY, OpenError, StoreError, open_io, version_of};

/// A key that is greater than all others: no key begins with this byte.
pub(super) const AFTER_ALL_KEYS: [u8; 1] = [u8::MAX];
/// A copy is flushed after this many bytes, so that it needs little memory.
const COPY_BYTES: usize = 16 << 20;
/// Limit on the memory of the records that wait until their values were read.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// Limit on the length of a common prefix of two keys between which a damaged part can end.
const PREFIX_BYTES_MAX: usize = 256;

/// A key, and what is stored under it.
type Record = (Vec<u8>, Vec<u8>);
/// Receives a record that can be read.
pub(super) type Keep<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), StoreError> + 'a;

/// A range of keys in which the database cannot be walked.
pub(super) struct Part {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
    /// The tables that have failed in it; `None` for an error that names none.
    pub tables: BTreeSet<Option<u64>>,
    /// The keys of other tables whose lookups have failed.
    pub failed: BTreeSet<Vec<u8>>,
    /// True if the keys that the other tables have in it were all found.
    pub is_walked: bool,
}

/// What a copy lacks of a damaged database. Each loss has an entry after which its keys were not written.
#[derive(Clone, Debug, Default)]
pub struct Losses {
    /// The number of damaged parts.
    pub parts: u64,
    /// The ranges in which keys may be missing.
    pub ranges: Vec<(Range<Vec<u8>>, u64)>,
    /// The keys that are known to be missing, each with what is left of the start of its value.
    pub keys: Vec<(Vec<u8>, u64, Vec<u8>)>,
    /// True if a whole table is missing. Any key may then be missing too, or have an older value.
    pub lacks_table: bool,
}

impl Losses {
    fn add_parts(&mut self, live: &Live, parts: Vec<Part>) {
        for Part { start, end, tables, failed, .. } in parts {
            let since = tables.iter().map(|table| live.written_by(*table)).max().unwrap_or(u64::MAX);
            self.parts += 1;
            self.ranges.push((start..end, since));
            self.keys.extend(failed.into_iter().map(|key| (key, since, Vec::new())));
        }
    }
}

impl RocksEngine {
    /// Writes all records that can be read to a new database at `folder`. May block for long.
    pub fn copy_readable(&self, folder: &Path) -> Result<Losses, StoreError> {
        copy(&*self.live()?, folder, &self.shared)
    }

    /// Writes records, or deletes those without a value, in the copy that `salvage` has written to `folder`. Its position
    /// stays the same.
    pub fn change_copy(
        folder: &Path,
        shared: &RocksShared,
        records: &[(Bytes, Option<Bytes>)],
    ) -> Result<(), StoreError> {
        let failed =
            |error: rocksdb::Error| StoreError::Io { path: folder.to_owned(), detail: error.into_string() };
        let database = DB::open(&shared.options().map_err(failed)?, folder).map_err(failed)?;
        let mut batch = WriteBatch::default();
        for (key, record) in records {
            match record {
                Some(record) => batch.put(key, record),
                None => batch.delete(key),
            }
        }
        database.write_opt(batch, &write_options()).and_then(|()| database.flush()).map_err(failed)
    }

    /// Replaces the database in `root`, which cannot be opened, with the newest record of each key that can be read. Returns
    /// what is left out, apart from damaged values in value files. Use it on a copy.
    ///
    /// If the manifest or the end of a table is damaged, only whole tables are used. Only the manifest knew which of them
    /// count. So if one is missing or obsolete, keys may get older values. If the position is lost, its term is 0.
    pub fn repair(root: &Path, shared: &RocksShared) -> Result<Losses, OpenError> {
        let corrupt = |detail: String| OpenError::Corrupt { path: root.to_owned(), detail };
        let failed = |detail: String| match damage::is_in_tables(&detail) {
            true => corrupt(detail),
            false => OpenError::Io { path: root.to_owned(), detail },
        };
        let folder = Folder::lock(root)?;
        let next = folder.next_generation()?;
        let generation = folder.clean()?.ok_or_else(|| corrupt("there is no database".to_owned()))?;
        let (old, new) = (folder.database(generation), folder.provisional(next));
        let flushed = Live::forget_flushed(&old).map_err(open_io(&old))?;
        let copy = || {
            replace_own_records(&old, shared, flushed).map_err(|error| open_error(&old, &error))?;
            let live = Live::open(&old, generation, None, shared).map_err(|error| match error {
                // No table with keys is left.
                OpenError::Foreign { detail, .. } => corrupt(detail),
                error => error,
            })?;
            live.stop_background_work();
            // RocksDB may have guessed the order of the tables. A lookup depends on it, but an iteration does not.
            let parts = write_copy(&live, &new, shared, |keep| read_stored(&live, keep));
            let mut losses = Losses::default();
            losses.add_parts(&live, parts.map_err(|it| failed(it.to_string()))?);
            Ok::<_, OpenError>(losses)
        };
        let tables =
            || files::names(&old).map(|all| BTreeSet::from_iter(all.iter().filter_map(|it| table_in(it))));
        // RocksDB's repair drops each table that has a damaged block.
        let losses = match Live::check_manifest(&old, shared).map(drop).and_then(|()| copy()) {
            Err(OpenError::Corrupt { detail, .. }) => {
                // A manifest that was cut off may list tables that a compaction has replaced.
                let misses_table = detail.contains("No such file")
                    && table_in(&detail).is_some()
                    && inventory::has_whole_manifest(&old);
                files::remove(&new).and_then(|()| Live::forget_flushed(&old)).map_err(open_io(&old))?;
                let before = tables().map_err(open_io(&old))?;
                let repaired = shared.options().and_then(|options| DB::repair(&options, &old));
                repaired.map_err(|error| failed(error.into_string()))?;
                let lacks_table = misses_table || !before.is_subset(&tables().map_err(open_io(&old))?);
                Losses { lacks_table, ..copy()? }
            }
            losses => losses?,
        };
        folder.promote(&new, next)?;
        Ok(losses)
    }
}

/// Writes the identity and the position of a closed database that has keys, if they are lost. `flushed` is an entry that it
/// had reached.
fn replace_own_records(
    folder: &Path,
    shared: &RocksShared,
    flushed: Option<u64>,
) -> Result<(), rocksdb::Error> {
    let mut options = shared.options()?;
    options.set_disable_auto_compactions(true);
    let database = DB::open(&options, folder)?;
    if database.live_files()?.iter().all(|table| table.end_key.as_deref() <= Some(&IDENTITY_KEY[..])) {
        return Ok(());
    }
    for (key, record) in
        own_records_of_unknown_format(Applied { index: flushed.unwrap_or(0).max(1), term: 0 })
    {
        match database.get(key) {
            Ok(Some(_)) => {}
            Err(error) if !is_damage(&error) => return Err(error),
            _ => database.put_opt(key, record, &write_options())?,
        }
    }
    database.flush()
}

/// Reads everything, and returns the number of damaged parts.
pub(super) fn count(live: &Live, shared: &RocksShared) -> Result<u64, StoreError> {
    match read(live, shared, &mut |_, _| Ok(()))?.parts {
        // Damage that costs no key, as in a filter, may still fail a start.
        0 => match live.scrub_tables() {
            Err(StoreError::Corrupt { .. }) => Ok(1),
            scrubbed => scrubbed.map(|_| 0),
        },
        parts => Ok(parts),
    }
}

/// Passes all records that can be read to `keep`, in key order, and pointers as they are stored.
fn read(live: &Live, shared: &RocksShared, keep: &mut Keep<'_>) -> Result<Losses, StoreError> {
    let mut losses = Losses::default();
    if !live.has_pointers() {
        losses.add_parts(live, read_stored(live, keep)?);
        return Ok(losses);
    }
    let (_lease, reader) = (live.leases().take(), Reader::new(live.database().path(), shared));
    let (mut waiting, mut bytes, mut damaged) = (Vec::new(), 0, Vec::new());
    let parts = read_stored(live, &mut |key, stored| {
        waiting.push((key.to_vec(), stored.to_vec()));
        bytes += size_of::<Record>() + key.len() + stored.len();
        if bytes >= WAITING_BYTES_MAX {
            damaged.extend(keep_intact(&reader, &std::mem::take(&mut waiting), keep)?);
            bytes = 0;
        }
        Ok(())
    })?;
    damaged.extend(keep_intact(&reader, &waiting, keep)?);
    losses.add_parts(live, parts);
    for (key, stored) in damaged {
        let start = Pointer::parse(&key, &stored).map_or(&[][..], |pointer| pointer.head);
        // A version is never below the index of its entry.
        let since = version_of(&key, start).unwrap_or(u64::MAX).min(live.stored_index());
        losses.parts += 1;
        losses.keys.push((key, since, start.to_vec()));
    }
    Ok(losses)
}

/// Passes records to `keep`, except those that point to a damaged value. Returns these.
fn keep_intact(reader: &Reader, records: &[Record], keep: &mut Keep<'_>) -> Result<Vec<Record>, StoreError> {
    let pointers = records.iter().enumerate();
    let pointers = pointers.filter_map(|(at, (key, stored))| Some((at, Pointer::parse(key, stored)?.extent)));
    let (positions, extents): (Vec<usize>, Vec<Extent>) = pointers.unzip();
    let damaged = damage::damaged_values(reader, &extents)?;
    let damaged: BTreeSet<usize> = damaged.into_iter().map(|pointer| positions[pointer]).collect();
    let mut intact = records.iter().enumerate().filter(|(at, _)| !damaged.contains(at));
    intact.try_for_each(|(_, (key, stored))| keep(key, stored))?;
    Ok(damaged.into_iter().map(|at| records[at].clone()).collect())
}

/// Like [`read`], but does not read value files, and returns the damaged parts.
pub(super) fn read_stored(live: &Live, keep: &mut Keep<'_>) -> Result<Vec<Part>, StoreError> {
    let (mut damaged, mut start) = (Vec::new(), vec![0]);
    loop {
        let mut cursor = live.cursor_at(&start);
        while let Some((key, value)) = cursor.item() {
            keep(key, value)?;
            set_after(&mut start, key);
            cursor.next();
        }
        match cursor.status() {
            Ok(()) => return Ok(damaged),
            Err(error) if !is_damage(&error) => return Err(live.failure(error.to_string())),
            Err(error) => {
                let part = read_part(live, start, table_in(error.as_ref()), keep)?;
                start = part.end.clone();
                damaged.push(part);
            }
        }
    }
}

/// Writes all records that can be read to a new database at `folder`, which gets its own names for their value files.
pub(super) fn copy(live: &Live, folder: &Path, shared: &RocksShared) -> Result<Losses, StoreError> {
    write_copy(live, folder, shared, |keep| read(live, shared, keep))
}

/// Like [`copy`], with the records that `source` passes on. Returns its result.
pub(super) fn write_copy<T>(
    live: &Live,
    folder: &Path,
    shared: &RocksShared,
    source: impl FnOnce(&mut Keep<'_>) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let failed =
        |error: rocksdb::Error| StoreError::Io { path: folder.to_owned(), detail: error.into_string() };
    let mut options = shared.options().map_err(failed)?;
    options.create_if_missing(true);
    let database = DB::open(&options, folder).map_err(failed)?;
    let write = |batch: &mut WriteBatch| {
        database
            .write_opt(std::mem::take(batch), &write_options())
            .and_then(|()| database.flush())
            .map_err(failed)
    };
    let io = |error: std::io::Error| StoreError::Io { path: folder.to_owned(), detail: error.to_string() };
    let (mut batch, mut linked) = (WriteBatch::default(), BTreeSet::<FileId>::new());
    let result = source(&mut |key, value| {
        if let Some(Pointer { extent, .. }) = Pointer::parse(key, value).filter(|_| live.has_pointers())
            && linked.insert(extent.file)
        {
            link_or_copy(&live.database().path().join(extent.file.name()), &folder.join(extent.file.name()))
                .map_err(io)?;
        }
        batch.put(key, value);
        if batch.size_in_bytes() < COPY_BYTES { Ok(()) } else { write(&mut batch) }
    })?;
    write(&mut batch)?;
    files::sync(folder).map_err(io)?;
    Ok(result)
}

/// Gives a file a second name, or copies it durably if the name is on another file system. A lost file stays lost.
fn link_or_copy(from: &Path, to: &Path) -> std::io::Result<()> {
    if !from.try_exists()? {
        return Ok(());
    }
    files::hard_link(from, to).or_else(|_| std::fs::copy(from, to).and_then(|_| files::sync(to)))
}

/// Passes the records of the damaged part at `start` to `keep` that can be read nevertheless. `table` has ended the
/// iteration.
fn read_part(
    live: &Live,
    start: Vec<u8>,
    table: Option<u64>,
    keep: &mut Keep<'_>,
) -> Result<Part, StoreError> {
    let first_key = |start: &[u8]| first_key(live.database(), &[], start);
    let end = match first_key(&start) {
        // The key can be read, but not its value in a blob file.
        Ok(Some(key)) => [&key[..], &[0]].concat(),
        Ok(None) => AFTER_ALL_KEYS.to_vec(),
        // A table cannot be read at all, and may have newer values of any key.
        Err(error) if first_key(&AFTER_ALL_KEYS).is_err() => return Err(live.table_failure(error)),
        Err(_) => end_of_part(&start, &|key| first_key(key).is_ok()),
    };
    let (tables, failed) = (BTreeSet::from([table]), BTreeSet::new());
    let mut part = Part { start: start.clone(), end: end.clone(), tables, failed, is_walked: true };
    part.walk(live, &[], start..end, keep)?;
    Ok(part)
}

impl Part {
    /// Looks up the keys of a range that the tables have, except those `left_out`. Leaves out another table only where its own
    /// damage is: a block of a small table may span all keys of a large one that is damaged too.
    fn walk(
        &mut self,
        live: &Live,
        left_out: &[u64],
        Range { mut start, end }: Range<Vec<u8>>,
        keep: &mut Keep<'_>,
    ) -> Result<(), StoreError> {
        let database = live.database();
        while start < end {
            let (mut next, mut kept) = (start.clone(), Ok(()));
            let visited = keys::visit(database, left_out, &start, &end, &mut |key, _| {
                set_after(&mut next, key);
                kept = match database.get_pinned(key) {
                    Ok(Some(value)) => keep(key, &value),
                    Err(error) if !is_damage(&error) => Err(live.failure(error.to_string())),
                    Err(error) => {
                        self.tables.insert(table_in(error.as_ref()));
                        self.failed.insert(key.to_vec());
                        Ok(())
                    }
                    Ok(None) => Ok(()),
                };
                if kept.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            kept?;
            let Err(error) = visited else { break };
            let Some(table) = table_in(&error).filter(|table| !left_out.contains(table)) else {
                self.is_walked = false;
                break;
            };
            self.tables.insert(Some(table));
            let is_in_table = |error: String| table_in(&error) == Some(table);
            let can_read = |key: &[u8]| !first_key(database, left_out, key).is_err_and(is_in_table);
            start = end_of_part(&next, &can_read).min(end.clone());
            self.walk(live, &[left_out, &[table][..]].concat(), next..start.clone(), keep)?;
        }
        Ok(())
    }
}

/// Returns the first position after `start` from which the database can be read.
fn end_of_part(start: &[u8], can_read: &dyn Fn(&[u8]) -> bool) -> Vec<u8> {
    let longer = |prefix: &[u8], byte: u8| [prefix, &[byte]].concat();
    let is_behind = |position: &[u8]| position > start && can_read(position);
    // The search begins close to `start`, because another damaged part may follow.
    let ends_with = |length: &usize| is_behind(&longer(&start[..*length], u8::MAX));
    let length = (0..start.len()).rev().find(ends_with).unwrap_or(0);
    let mut prefix = start[..length].to_vec();
    let mut end = longer(&prefix, u8::MAX);
    let bytes: Vec<u8> = (0..=u8::MAX).collect();
    while prefix.len() <= length.max(PREFIX_BYTES_MAX) {
        let is_end = |byte: &u8| is_behind(&longer(&prefix, *byte));
        let first = match prefix.len() == length {
            true => bytes.iter().position(is_end).unwrap_or(bytes.len()),
            false => bytes.partition_point(|byte| !is_end(byte)),
        };
        if let Some(byte) = bytes.get(first) {
            end = longer(&prefix, *byte);
        }
        // If the position directly after `prefix` can be read, nothing is between the two.
        let Some(last) = first.checked_sub(1) else { break };
        prefix.push(bytes[last]);
    }
    end
}

/// Returns the first key from `start` on, without reading its value from a blob file.
fn first_key(database: &DB, left_out: &[u64], start: &[u8]) -> Result<Option<Vec<u8>>, String> {
    let mut first = None;
    keys::visit(database, left_out, start, &AFTER_ALL_KEYS, &mut |key, _| {
        first = Some(key.to_vec());
        ControlFlow::Break(())
    })?;
    Ok(first)
}

/// Sets `position` to the one directly after `key`.
fn set_after(position: &mut Vec<u8>, key: &[u8]) {
    position.clear();
    position.extend_from_slice(key);
    position.push(0);
}

/// True if an error of RocksDB means that data is lost, and not that the host prevents reading it.
fn is_damage(error: &rocksdb::Error) -> bool {
    damage::is_in_tables(error.as_ref())
}

/// Returns the number of the table that an error of RocksDB names.
pub(super) fn table_in(error: &str) -> Option<u64> {
    let (before, _) = error.rsplit_once(".sst")?;
    before.rsplit('/').next()?.parse().ok()
}

#[cfg(test)]
mod tests;
