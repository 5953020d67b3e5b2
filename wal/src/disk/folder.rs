//! Claims a WAL's folder: creates and locks it, and checks whether it supports what direct I/O relies on.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use thiserror::Error;

use crate::config::WalConfig;
use crate::error::RecoveryError;
use crate::segment::file_name;
use crate::types::SegmentId;

/// Reasons why a WAL could not be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Stop the other process, or give this one its own folder.
    #[error("{path}: another process has this log open; stop it, or use another data directory")]
    Locked {
        /// The folder.
        path: PathBuf,
    },
    /// Use a file system that supports direct I/O (ext4, XFS), or [`Io::Buffered`](super::Io::Buffered).
    #[error(
        "{path}: this file system does not support O_DIRECT; put the data directory on ext4 or XFS on a local disk, or \
         set wal.io = \"buffered\", which is slower"
    )]
    NoDirectIo {
        /// The folder.
        path: PathBuf,
    },
    /// Correct the owner or mode of the folder.
    #[error("{path}: no permission to write; the directory must belong to the user that runs the node")]
    Permission {
        /// The folder or file.
        path: PathBuf,
    },
    /// Free space, or use a larger disk.
    #[error("{path}: the disk is full; free some space before starting the node")]
    NoSpace {
        /// The folder.
        path: PathBuf,
    },
    /// The folder cannot be used for another reason.
    #[error("{path}: {source}")]
    Folder {
        /// The folder.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A segment cannot be read or synced: the disk is failing, or the file's owner or mode is wrong.
    #[error("{path}: at offset {offset}: {source}; check the disk's health and the file's permissions")]
    File {
        /// The file.
        path: PathBuf,
        /// The offset in the file.
        offset: u64,
        /// The system's error.
        source: io::Error,
    },
    /// The segments do not form a complete log.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
}

impl OpenError {
    fn of(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => Self::Permission { path },
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace { path },
            _ => Self::Folder { path, source },
        }
    }
}

/// Name of the file that is locked.
pub(super) const LOCK_NAME: &str = "lock";

/// A claimed folder, as both real disks use it.
#[derive(Debug, Clone)]
pub(super) struct Folder {
    /// The absolute path.
    pub(super) dir: PathBuf,
    /// True if its segments bypass the page cache.
    pub(super) is_direct: bool,
    /// How many of the newest segments a disk keeps open: the spares, and those that were written last. It opens older
    /// ones for each read, because a history may have thousands.
    files_max: usize,
}

impl Folder {
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub(super) fn keep_open<F>(&self, files: &mut BTreeMap<SegmentId, F>, segment: SegmentId, file: F) {
        files.insert(segment, file);
        if files.len() > self.files_max {
            files.pop_first();
        }
    }

    pub(super) fn file<F: Clone>(&self, files: &BTreeMap<SegmentId, F>, segment: SegmentId) -> io::Result<F> {
        files.get(&segment).cloned().ok_or_else(|| {
            let path = self.path(&file_name(segment));
            io::Error::new(io::ErrorKind::NotFound, format!("{}: the segment is not open", path.display()))
        })
    }

    pub(super) fn failed(&self, segment: SegmentId, offset: u64, source: io::Error) -> OpenError {
        OpenError::File { path: self.path(&file_name(segment)), offset, source }
    }

    pub(super) fn broken(&self, source: io::Error) -> OpenError {
        OpenError::Folder { path: self.dir.clone(), source }
    }
}

/// Validates the configuration, then creates and locks the folder. Returns it and the lock.
pub(super) fn claim(dir: &Path, config: &WalConfig, is_direct: bool) -> Result<(Folder, File), OpenError> {
    config.validate().map_err(RecoveryError::from)?;
    let at_dir = |source| OpenError::of(dir, source);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(at_dir)?;
    let dir = dir.canonicalize().map_err(at_dir)?;
    let path = dir.join(LOCK_NAME);
    let mut options = OpenOptions::new();
    let lock = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
    let lock = lock.map_err(|source| OpenError::of(&path, source))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(OpenError::Locked { path: dir }),
        Err(TryLockError::Error(source)) => return Err(OpenError::of(&path, source)),
    }
    // The folder itself must survive a crash, and so must its name.
    for folder in [Some(dir.as_path()), dir.parent()].into_iter().flatten() {
        sync(folder).map_err(|source| OpenError::of(folder, source))?;
    }
    if is_direct {
        check_direct_io(&dir)?;
    }
    Ok((Folder { dir, is_direct, files_max: config.pool_max.saturating_add(16) }, lock))
}

/// Opens the lock file with O_DIRECT, which fails with EINVAL if the file system does not support it. A file
/// system in memory (tmpfs) is refused too, even if it accepts O_DIRECT, because nothing on it survives.
fn check_direct_io(dir: &Path) -> Result<(), OpenError> {
    let path = dir.join(LOCK_NAME);
    let opened = OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(&path);
    match opened {
        Err(source) if source.raw_os_error() == Some(libc::EINVAL) => {
            Err(OpenError::NoDirectIo { path: dir.to_owned() })
        }
        Err(source) => Err(OpenError::of(&path, source)),
        Ok(file) if in_memory(&file).map_err(|source| OpenError::of(&path, source))? => {
            Err(OpenError::NoDirectIo { path: dir.to_owned() })
        }
        Ok(_) => Ok(()),
    }
}

fn in_memory(file: &File) -> io::Result<bool> {
    let mut stats = std::mem::MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: the descriptor is open for the whole call, and the buffer is a `statfs` to be written.
    if unsafe { libc::fstatfs(file.as_raw_fd(), stats.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call succeeded, so it filled the buffer.
    let stats = unsafe { stats.assume_init() };
    Ok(stats.f_type == libc::TMPFS_MAGIC)
}

/// Limit on the time that a write of an earlier process may take.
const FORMER_WRITES_MAX: Duration = Duration::from_secs(60);
const LOCK_PAUSE: Duration = Duration::from_millis(5);

/// Waits until no write of an earlier process is in progress in a segment, then locks it. Blocks meanwhile.
///
/// The kernel finishes a write that io_uring has passed to the device, even after the end of its process. Until then the write
/// holds the file open, with the file's lock. Without this wait, it could land in a segment that is in use again.
pub(super) fn await_former_writes(file: &impl AsRawFd) -> io::Result<()> {
    let begun = Instant::now();
    while !lock(file, libc::LOCK_EX)? {
        if begun.elapsed() >= FORMER_WRITES_MAX {
            let why = "a write of the previous process is still in progress; check the disk";
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        std::thread::sleep(LOCK_PAUSE);
    }
    // The lock is shared, because a recycled file is opened again while its former segment may still be read.
    lock(file, libc::LOCK_SH).map(drop)
}

/// Tries to lock an open file. Returns true if that worked, or if the file system has no locks.
pub(super) fn lock(file: &impl AsRawFd, how: libc::c_int) -> io::Result<bool> {
    // SAFETY: the descriptor is open for the whole call, which takes no pointer.
    if unsafe { libc::flock(file.as_raw_fd(), how | libc::LOCK_NB) } == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EWOULDBLOCK) => Ok(false),
        Some(libc::EOPNOTSUPP | libc::ENOLCK | libc::ENOSYS) => Ok(true),
        Some(libc::EINTR) => Ok(false),
        _ => Err(error),
    }
}

/// Returns the names in the folder, in order.
pub(super) fn names(dir: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into_string().ok()));
    let mut names: Vec<String> = names.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect();
    names.sort();
    Ok(names)
}

/// Makes the names in a folder durable.
pub(super) fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Turns the error for a missing file into `None`.
pub(super) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Removes a name of a file, if it exists.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if_found(fs::remove_file(path)).map(drop)
}

/// Returns 64 bits that no client can guess.
pub(super) fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    // SAFETY: the buffer is valid for writes of its whole length.
    let got = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
    match usize::try_from(got) {
        Ok(8) => Ok(u64::from_le_bytes(bytes)),
        Ok(_) => Err(io::Error::from(io::ErrorKind::Interrupted)),
        Err(_) => Err(io::Error::last_os_error()),
    }
}
