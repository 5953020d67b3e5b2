//! The files that RocksDB needs, and their verification without its caches. An open database may never notice damage that
//! fails its next start: it keeps indexes and filters in memory, and only appends to its manifest.
//!
//! Errors are messages in the form of RocksDB's.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::ptr;

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, DB};

use super::blob_files::{self, sum};
use super::keys::take_error;
use super::tables;
use crate::host::files;
use crate::width::usize_of;

const MANIFEST_PREFIX: &str = "MANIFEST-";
/// No record of a manifest crosses a multiple of this.
const MANIFEST_BLOCK_BYTES: usize = 32 << 10;
/// The record types of RocksDB's recycled logs, which a manifest never has.
const RECYCLED_TYPES: [u8; 6] = [5, 6, 7, 8, 11, 131];

/// True for the name of a table or a blob file.
pub(super) fn is_data(name: &str) -> bool {
    name.ends_with(".sst") || name.ends_with(".blob")
}

/// Returns the names of the present tables, blob files and manifest, each with the length that RocksDB has written. The
/// directory also has files that are obsolete, or still being written.
pub(super) fn list(database: &DB) -> Result<BTreeMap<String, u64>, String> {
    list_some(database, |name| is_data(name) || name.starts_with(MANIFEST_PREFIX))
}

/// False if the file in which RocksDB records its options is missing, cut or unreadable.
pub(super) fn has_whole_options(database: &DB) -> Result<bool, String> {
    let is_whole = |(name, bytes): (&String, &u64)| {
        fs::read(database.path().join(name)).is_ok_and(|text| text.len() == usize_of(*bytes))
    };
    Ok(list_some(database, |name| name.starts_with("OPTIONS-"))?.iter().all(is_whole))
}

fn list_some(database: &DB, is_wanted: fn(&str) -> bool) -> Result<BTreeMap<String, u64>, String> {
    let mut error = ptr::null_mut();
    // SAFETY: the database is open. The options and the list are freed once, and the names are copied before that.
    unsafe {
        let options = ffi::rocksdb_livefiles_storage_info_options_create();
        // No flush.
        ffi::rocksdb_livefiles_storage_info_options_set_wal_size_for_flush(options, u64::MAX);
        let list = ffi::rocksdb_get_livefiles_storage_info(database.as_raw_ptr(), options, &raw mut error);
        ffi::rocksdb_livefiles_storage_info_options_destroy(options);
        take_error(error)?;
        let file = |at| {
            let name = CStr::from_ptr(ffi::rocksdb_livefiles_storage_info_relative_filename(list, at));
            (name.to_string_lossy().into_owned(), ffi::rocksdb_livefiles_storage_info_size(list, at))
        };
        let all = (0..ffi::rocksdb_livefiles_storage_info_count(list)).map(file);
        let listed = all.filter(|(name, _)| is_wanted(name)).collect();
        ffi::rocksdb_livefiles_storage_info_destroy(list);
        Ok(listed)
    }
}

/// Reads all of a file from the [`list`] of a database that may be in use.
pub(super) fn verify(database: &DB, name: &str, bytes: u64) -> Result<(), String> {
    let path = database.path().join(name);
    let describe = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => format!("Corruption: {name}: {error}"),
        _ => format!("{name}: {error}"),
    };
    let verified = open_uncached(&path).map_err(describe).and_then(|file| {
        let (kind, is_intact) = match name.rsplit_once('.') {
            Some((_, "sst")) => return tables::read_anew(&path, true).map(drop),
            Some(_) => ("blob file", blob_files::is_intact(&file)),
            None => ("manifest", is_manifest_intact(&path, number_of(name), file, bytes)),
        };
        match is_intact.map_err(describe)? {
            true => Ok(()),
            false => Err(format!("Corruption: the {kind} {name} is damaged")),
        }
    });
    // RocksDB may have replaced the file meanwhile.
    verified.or_else(|error| if list(database)?.contains_key(name) { Err(error) } else { Ok(()) })
}

/// True if the manifest of a closed database ends with a whole record.
pub(super) fn has_whole_manifest(folder: &Path) -> bool {
    let is_whole = fs::read_to_string(folder.join("CURRENT")).and_then(|name| {
        let path = folder.join(name.trim_end());
        is_manifest_intact(&path, None, File::open(&path)?, fs::metadata(&path)?.len())
    });
    is_whole.unwrap_or(false)
}

/// Call this before RocksDB opens a database that may be damaged. Its reader loops for ever at a record of the manifest whose type has
/// become one of a recycled log. RocksDB reports all other faults itself.
pub(super) fn check_record_types(folder: &Path) -> Result<(), String> {
    let name = fs::read_to_string(folder.join("CURRENT")).unwrap_or_default();
    let manifest = fs::read(folder.join(name.trim_end())).unwrap_or_default();
    let mut faulty = manifest.chunks(MANIFEST_BLOCK_BYTES).filter_map(type_of_faulty_record);
    match faulty.any(|kind| RECYCLED_TYPES.contains(&kind)) {
        true => Err(format!("Corruption: the manifest {} is damaged", name.trim_end())),
        false => Ok(()),
    }
}

/// Returns the type of the first record in a block of a manifest that is cut or has a wrong sum.
///
/// ```text
/// record = sum of type and data u32 | length of the data u16 | type u8 | data                little-endian
/// ```
fn type_of_faulty_record(mut block: &[u8]) -> Option<u8> {
    // Less than a header is padding.
    while let Some(([checksum @ .., low, high], rest @ [kind, ..])) = block.split_first_chunk::<6>() {
        match rest.split_at_checked(1 + usize::from(u16::from_le_bytes([*low, *high]))) {
            Some((record, rest)) if *checksum == sum(crc32c::crc32c(record)) => block = rest,
            _ => return Some(*kind),
        }
    }
    None
}

fn open_uncached(path: &Path) -> io::Result<File> {
    // A length of 0 means all.
    File::open(path).inspect(|file| files::forget_pages(file, 0, 0))
}

/// True if the first `bytes` of a manifest are whole records, and `CURRENT` names it. RocksDB itself takes a manifest that
/// has lost its end, or a record with a wrong length, for a torn write.
fn is_manifest_intact(path: &Path, own: Option<u64>, mut file: File, bytes: u64) -> io::Result<bool> {
    let (mut manifest, mut current) = (vec![0; usize_of(bytes)], Vec::new());
    file.read_exact(&mut manifest)?;
    let is_block_intact = |block| type_of_faulty_record(block).is_none();
    open_uncached(&path.with_file_name("CURRENT"))?.read_to_end(&mut current)?;
    // It has no checksum. While RocksDB begins the next manifest, it already names that one.
    let named = str::from_utf8(&current).ok().and_then(|line| line.strip_suffix('\n'));
    let Some(named) = named.filter(|name| number_of(name) >= own) else { return Ok(false) };
    Ok(fs::exists(path.with_file_name(named))? && manifest.chunks(MANIFEST_BLOCK_BYTES).all(is_block_intact))
}

fn number_of(manifest: &str) -> Option<u64> {
    manifest.strip_prefix(MANIFEST_PREFIX)?.parse().ok()
}
