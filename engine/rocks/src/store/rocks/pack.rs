//! Makes a checkpoint independent of the value files of its replica, which mostly contain other replicas' values and
//! garbage. Each key gets a pointer into a new file. The values follow each other there as they do on the disk, so that few
//! files are opened for them, and neighbours are read together.
//!
//! The new pointers go into new tables. The old tables are hard links to those of the replica, and stay as they are.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::ControlFlow;
use std::path::Path;

use rocksdb::{DB, DBCompressionType, ReadOptions, WriteBatch};

use super::live::{identify, write_options};
use super::shared::RocksShared;
use super::{damage, folder, keys, value_files};
use crate::host::files;
use crate::store::META_TAG;
use crate::store::parts::{List, PackedFile};
use crate::store::values::pointer::Pointer;
use crate::store::values::{Extent, FileId};

/// Size at which a new value file is complete.
pub(super) const FILE_BYTES: u32 = 64 << 20;
/// Pointers are sorted and flushed after this many bytes, so that they need little memory.
const BATCH_BYTES: usize = 8 << 20;
/// Size of each read of a table, and the bytes between two calls of `pace`.
const READ_BYTES: usize = 1 << 20;
/// RocksDB leaves this file in a database that it has opened for writing.
const LOCK: &str = "LOCK";

/// See [`crate::store::EngineValueFiles::pack_checkpoint`]. Returns an error as a message for `Live::failure`.
pub(super) fn pack(
    data: &Path,
    parts: &Path,
    shared: &RocksShared,
    file_bytes: u32,
    pace: &dyn Fn(usize),
) -> Result<Vec<PackedFile>, String> {
    let names = files::names(data).map_err(at(data))?;
    let links: Vec<FileId> = names.iter().filter_map(|name| FileId::of_name(name)).collect();
    if links.is_empty() {
        return Ok(Vec::new());
    }
    verify_tables(data, shared, pace)?;
    files::create_dir(parts).map_err(at(parts))?;
    let (mut packed, mut needed) = (Vec::new(), BTreeSet::new());
    repoint(data, shared, file_bytes, pace, &mut |list| {
        needed.extend(list.parts().iter().map(|extent| extent.file));
        list.write(parts).map(|file| packed.push(file)).map_err(at(parts))
    })?;
    for file in links {
        let link = data.join(file.name());
        let moved = match needed.contains(&file) {
            true => files::rename(&link, &parts.join(file.name())),
            false => files::remove_file(&link),
        };
        moved.map_err(at(&link))?;
    }
    files::sync(parts).map_err(at(parts))?;
    files::sync(data).map_err(at(data))?;
    Ok(packed)
}

/// Completes the checkpoint at `copy`, which has no value files, with the values in the files of `source`. For a copy on
/// another file system, where links are not possible. Durable when it returns. Returns an error like [`pack`].
pub(super) fn gather(source: &Path, copy: &Path, shared: &RocksShared) -> Result<(), String> {
    repoint(copy, shared, FILE_BYTES, &|_| (), &mut |list| list.gather(source, copy).map_err(at(copy)))?;
    files::sync(copy).map_err(at(copy))
}

/// Reads everything but the value files, without caches. The receiver verifies the values, by the checksums in their pointers.
fn verify_tables(data: &Path, shared: &RocksShared, pace: &dyn Fn(usize)) -> Result<(), String> {
    let mut reading = ReadOptions::default();
    reading.set_readahead_size(READ_BYTES);
    let database = damage::open_uncached(data, shared)?;
    let (mut cursor, mut bytes) = (database.raw_iterator_opt(reading), 0);
    cursor.seek_to_first();
    while let Some((key, stored)) = cursor.item() {
        bytes += key.len() + stored.len();
        if bytes >= READ_BYTES {
            pace(std::mem::take(&mut bytes));
        }
        cursor.next();
    }
    Ok(cursor.status()?)
}

/// Consecutive keys with pointers.
#[derive(Default)]
struct Pointers {
    /// The key and the head of each, back to back.
    bytes: Vec<u8>,
    /// The lengths of these two, and the value.
    items: Vec<(usize, usize, Extent)>,
}

impl Pointers {
    /// Returns true if no more should be added.
    fn push(&mut self, key: &[u8], Pointer { head, extent }: Pointer<'_>) -> bool {
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(head);
        self.items.push((key.len(), head.len(), extent));
        self.bytes.len() + size_of_val(&self.items[..]) >= BATCH_BYTES
    }

    /// Lets `moved` choose the new place of each value, in the order of the old places. Returns the new pointers.
    fn repoint(
        mut self,
        moved: &mut dyn FnMut(Extent) -> Result<Extent, String>,
    ) -> Result<WriteBatch, String> {
        let mut extents = Vec::from_iter(self.items.iter_mut().map(|(.., extent)| extent));
        extents.sort_unstable_by_key(|extent| (extent.file, extent.offset));
        for extent in extents {
            *extent = moved(*extent)?;
        }
        let (mut batch, mut rest, mut encoded) = (WriteBatch::default(), &self.bytes[..], Vec::new());
        for (key_bytes, head_bytes, extent) in self.items {
            let (key, head) = rest[..key_bytes + head_bytes].split_at(key_bytes);
            rest = &rest[key_bytes + head_bytes..];
            encoded.clear();
            Pointer { head, extent }.encode(&mut encoded);
            batch.put(key, &encoded);
        }
        Ok(batch)
    }
}

/// Points all keys of the database at `data` into new files. `make` gets the contents of each one.
fn repoint(
    data: &Path,
    shared: &RocksShared,
    file_bytes: u32,
    pace: &dyn Fn(usize),
    make: &mut dyn FnMut(&List) -> Result<(), String>,
) -> Result<(), String> {
    super::inventory::check_record_types(data)?;
    let database = open(data, shared)?;
    let (_, has_pointers) = identify(&database, data).map_err(|error| error.to_string())?;
    let (mut list, mut pointers) = (None::<List>, Pointers::default());
    let mut store = |pointers: Pointers| -> Result<(), String> {
        let batch = pointers.repoint(&mut |extent| {
            let new_list = || List::new(FileId::from_random(value_files::random()));
            let extent = list.get_or_insert_with(new_list).push(extent);
            list.take_if(|list| list.is_full(file_bytes)).map_or(Ok(()), |full| make(&full)).map(|()| extent)
        })?;
        pace(batch.size_in_bytes());
        Ok(database.write_opt(batch, &write_options()).and_then(|()| database.flush())?)
    };
    if has_pointers {
        let mut stored = Ok(());
        // The iterator does not see the new pointers.
        keys::visit(&database, &[], &[META_TAG + 1], &[u8::MAX], &mut |key, value| {
            if Pointer::parse(key, value.unwrap_or_default())
                .is_some_and(|pointer| pointers.push(key, pointer))
            {
                stored = store(std::mem::take(&mut pointers));
            }
            if stored.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        stored?;
    }
    if !pointers.items.is_empty() {
        store(pointers)?;
    }
    if let Some(last) = list {
        make(&last)?;
    }
    drop(database);
    folder::remove_info_logs(data).map_err(|error| error.to_string())?;
    files::remove_file(&data.join(LOCK)).map_err(at(data))
}

/// Opens a checkpoint, with options that need as little disk space as possible.
fn open(data: &Path, shared: &RocksShared) -> Result<DB, rocksdb::Error> {
    let mut options = shared.options()?;
    options.set_disable_auto_compactions(true);
    options.set_enable_blob_files(false);
    options.set_compression_per_level(&[DBCompressionType::Lz4]);
    options.set_manifest_preallocation_size(0);
    DB::open(&options, data)
}

fn at<E: Display>(path: &Path) -> impl FnOnce(E) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests;
