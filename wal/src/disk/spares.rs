//! Files that their last user has handed back to the log. A new segment is made from one of them if possible: its blocks
//! are already written, so it needs no zeros.
//!
//! ```text
//! another folder ──rename──▶ <n>.tmp ──sync of that folder, rename──▶ <n>.free ──`SegmentTask::Create`──▶ <id>.wal
//! ```
//!
//! Invariant: a file is called `.free` only when no crash can bring its former name back. Otherwise that name could
//! return with the bytes of a new segment. A start removes the `.tmp` files, and recovery ignores both kinds.
//!
//! These functions block, and any thread may call them. The log's figures, such as
//! [`Wal::disk_bytes`](crate::Wal::disk_bytes), do not include these files.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::folder::{self, if_found};
use crate::segment::unfinished_name;
use crate::types::SegmentId;

const SUFFIX: &str = ".free";
/// Distinguishes the unfinished name of an offered file from those of segments, whose ids count up from 1.
const OFFERED_BIT: u64 = 1 << 63;

/// Moves a file that nothing reads any more into the log's folder. Only a file of the size of a segment is of use there.
///
/// Returns false, and leaves the file where it is, if it has another name, if it is on another file system, or if
/// `count_max` files are waiting already. Concurrent calls may exceed that limit by one file each. After an error, the
/// file is either where it was, or deleted.
pub fn offer(log_dir: &Path, file: &Path, count_max: usize) -> io::Result<bool> {
    let about = fs::symlink_metadata(file)?;
    if !about.is_file() || about.nlink() != 1 || list(log_dir)?.len() >= count_max {
        return Ok(false);
    }
    // No other file has this inode number, so neither rename replaces one.
    let unfinished = log_dir.join(unfinished_name(SegmentId(about.ino() | OFFERED_BIT)));
    match fs::rename(file, &unfinished) {
        Err(err) if err.kind() == io::ErrorKind::CrossesDevices => return Ok(false),
        renamed => renamed?,
    }
    let former_dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let spare = log_dir.join(format!("{:016x}{SUFFIX}", about.ino()));
    match folder::sync(former_dir).and_then(|()| fs::rename(&unfinished, spare)) {
        Ok(()) => Ok(true),
        Err(err) => folder::remove(&unfinished).and(Err(err)),
    }
}

/// Deletes the offered files that the log has not taken yet.
pub fn clear(log_dir: &Path) -> io::Result<()> {
    list(log_dir)?.iter().try_for_each(|spare| folder::remove(spare))
}

/// Renames an offered file of `bytes` to `to`. Returns false if there is none. Deletes the files of another size that it
/// finds on the way.
pub(super) fn take(log_dir: &Path, bytes: u64, to: &Path) -> io::Result<bool> {
    for spare in list(log_dir)? {
        // `clear` may run at the same time.
        let Some(about) = if_found(fs::symlink_metadata(&spare))? else { continue };
        if !about.is_file() || about.len() != bytes {
            folder::remove(&spare)?;
        } else if if_found(fs::rename(&spare, to))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn list(log_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let names = folder::names(log_dir)?.into_iter().filter(|name| name.ends_with(SUFFIX));
    Ok(names.map(|name| log_dir.join(name)).collect())
}
