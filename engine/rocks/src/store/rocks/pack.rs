//! Makes a checkpoint independent of the value files of its replica, which mostly contain other replicas' values and
//! garbage. Each key gets a pointer into a new file, in which the values follow each other in key order.
//!
//! The new pointers go into new tables. The old tables are hard links to those of the replica, and stay as they are.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::ControlFlow;
use std::path::Path;

use rocksdb::{DB, DBCompressionType, WriteBatch};

use super::live::{identify, write_options};
use super::shared::RocksShared;
use super::{folder, keys, value_files};
use crate::host::files;
use crate::store::META_TAG;
use crate::store::parts::{List, PackedFile};
use crate::store::values::FileId;
use crate::store::values::pointer::Pointer;

/// Size at which a new value file is complete.
pub(super) const FILE_BYTES: u32 = 64 << 20;
/// The new pointers are flushed after this many bytes, so that they need little memory.
const BATCH_BYTES: usize = 8 << 20;
/// RocksDB leaves this file in a database that it has opened for writing.
const LOCK: &str = "LOCK";

/// See [`crate::store::StorageEngine::pack_checkpoint`]. Returns an error as a message for `Live::failure`.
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

/// Points all keys of the database at `data` into new files. `make` gets the contents of each one.
fn repoint(
    data: &Path,
    shared: &RocksShared,
    file_bytes: u32,
    pace: &dyn Fn(usize),
    make: &mut dyn FnMut(&List) -> Result<(), String>,
) -> Result<(), String> {
    let database = open(data, shared)?;
    let (_, has_pointers) = identify(&database, data).map_err(|error| error.to_string())?;
    let store = |batch: &mut WriteBatch| {
        pace(batch.size_in_bytes());
        database.write_opt(std::mem::take(batch), &write_options()).and_then(|()| database.flush())
    };
    let (mut list, mut batch, mut encoded) = (None::<List>, WriteBatch::default(), Vec::new());
    let mut add = |key: &[u8], Pointer { head, extent }: Pointer<'_>| -> Result<(), String> {
        let new_list = || List::new(FileId::from_random(value_files::random()));
        let extent = list.get_or_insert_with(new_list).push(extent);
        encoded.clear();
        Pointer { head, extent }.encode(&mut encoded);
        batch.put(key, &encoded);
        if batch.size_in_bytes() >= BATCH_BYTES {
            store(&mut batch)?;
        }
        list.take_if(|list| list.is_full(file_bytes)).map_or(Ok(()), |full| make(&full))
    };
    if has_pointers {
        let mut added = Ok(());
        // The iterator does not see the new pointers.
        keys::visit(&database, &[], &[META_TAG + 1], &[u8::MAX], &mut |key, stored| {
            if let Some(pointer) = Pointer::parse(key, stored.unwrap_or_default()) {
                added = add(key, pointer);
            }
            if added.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        added?;
    }
    if let Some(last) = list {
        make(&last)?;
    }
    if !batch.is_empty() {
        store(&mut batch)?;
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
