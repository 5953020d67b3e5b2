//! The first half of a segment task, which both real disks share: finds a file for the new segment, and gives it the
//! unfinished name. All functions block.
//!
//! Invariant: the file that they leave under that name has no other name, so the caller may overwrite it. Users of the log
//! keep a segment's bytes by making a hard link to it.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use super::folder::{self, if_found};
use super::spares;
use crate::segment::{SegmentHeader, file_name, unfinished_name};
use crate::types::SegmentId;

/// Lets the device write zeros without a transfer of data. Needs Linux 6.17, and support in the file system and the device.
const FALLOC_FL_WRITE_ZEROES: libc::c_int = 0x80;

/// Ways to prepare the blocks of a new file. A file reads as zeros after either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fill {
    /// Write zeros. This doubles the bytes that the log writes, but a batch then changes no metadata.
    Zeros,
    /// Only allocate the blocks, if the file system can. Each batch then also costs a journal commit, which makes a small
    /// one about twice as slow.
    Allocate,
}

/// Takes an offered file, or creates one. Returns true if the caller must still fill it with zeros and sync it.
pub(super) fn create(dir: &Path, header: &SegmentHeader, fill: Fill) -> io::Result<bool> {
    let path = dir.join(unfinished_name(header.id));
    // An earlier attempt may have left a file.
    folder::remove(&path)?;
    while spares::take(dir, header.segment_bytes, &path)? {
        if keep_if_unshared(&path)? {
            return Ok(false);
        }
    }
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    // Allocating first gives contiguous space, and detects a full disk at once.
    let is_ready = fallocate(&file, FALLOC_FL_WRITE_ZEROES, header.segment_bytes).is_ok()
        || match fallocate(&file, 0, header.segment_bytes) {
            Ok(()) => fill == Fill::Allocate,
            Err(err) if err.raw_os_error() == Some(libc::EOPNOTSUPP) => false,
            Err(err) => return Err(err),
        };
    if is_ready {
        // Recovery takes a short file for damage, so its size must be durable before it gets its name.
        file.sync_all()?;
    }
    Ok(!is_ready)
}

/// Takes the file of segment `old` for segment `new`. Returns false if that file has another name, or is gone. In both
/// cases, the name of `old` is durably removed.
pub(super) fn recycle(dir: &Path, old: SegmentId, new: SegmentId) -> io::Result<bool> {
    let (old, path) = (dir.join(file_name(old)), dir.join(unfinished_name(new)));
    // An earlier attempt may have failed at its very last step.
    if_found(fs::rename(dir.join(file_name(new)), &path))?;
    match name_count(&old)? {
        0 => {}
        1 => fs::rename(&old, &path)?,
        _ => folder::remove(&old)?,
    }
    // A file called `.wal` must always have its own header. In a file system with a journal, this sync also covers the
    // removal of the file's other names, which came before the rename.
    folder::sync(dir)?;
    // A link may have been made just before the rename.
    keep_if_unshared(&path)
}

/// Durably removes the log's name of a segment.
pub(super) fn delete(dir: &Path, id: SegmentId) -> io::Result<()> {
    folder::remove(&dir.join(file_name(id)))?;
    folder::sync(dir)
}

/// Returns true if `path` is the only name of a file, and the file has its disk space. Otherwise removes that name.
fn keep_if_unshared(path: &Path) -> io::Result<bool> {
    match name_count(path)? {
        0 => Ok(false),
        1 if allocate_holes(path)? => Ok(true),
        _ => folder::remove(path).map(|()| false),
    }
}

/// Allocates the holes that a copy has left in a file: on a full disk, a write to one would end the process. Returns
/// false if there is no room for them.
fn allocate_holes(path: &Path) -> io::Result<bool> {
    let about = fs::metadata(path)?;
    if about.blocks() * 512 >= about.len() {
        return Ok(true);
    }
    match fallocate(&File::options().write(true).open(path)?, 0, about.len()) {
        Err(err) if matches!(err.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) => Ok(false),
        Err(err) if err.raw_os_error() != Some(libc::EOPNOTSUPP) => Err(err),
        _ => Ok(true),
    }
}

fn name_count(path: &Path) -> io::Result<u64> {
    Ok(if_found(fs::metadata(path))?.map_or(0, |about| about.nlink()))
}

/// Allocates the first `bytes` of a file, and makes a shorter one that long.
fn fallocate(file: &File, mode: libc::c_int, bytes: u64) -> io::Result<()> {
    let bytes = libc::off_t::try_from(bytes).map_err(io::Error::other)?;
    // SAFETY: the descriptor is open for the whole call, which takes no pointer.
    match unsafe { libc::fallocate(file.as_raw_fd(), mode, 0, bytes) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recycled_file_has_no_holes() {
        let (dir, bytes) = (tempfile::tempdir().unwrap(), 1 << 20);
        File::create(dir.path().join(file_name(SegmentId(1)))).unwrap().set_len(bytes).unwrap();
        assert!(recycle(dir.path(), SegmentId(1), SegmentId(2)).unwrap());
        let about = fs::metadata(dir.path().join(unfinished_name(SegmentId(2)))).unwrap();
        assert!(about.blocks() * 512 >= bytes, "{about:?}");
    }
}
