//! The directory of a demo: either the directory of `--data`, or a temporary directory that the demo removes when it ends.
//!
//! A demo locks its directory while it runs. A demo that is killed cannot clean up, so the next one removes the temporary
//! directories that are not locked.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use net::credentials::random_bytes;

const PREFIX: &str = "ringkv-demo-";
/// Only a directory with this file is ever removed, whatever its name is.
const TEMPORARY: &str = ".ringkv-demo-is-temporary";

pub struct Directory {
    path: PathBuf,
    is_temporary: bool,
    _lock: File,
}

impl Directory {
    /// Locks the given directory, or a new temporary one.
    pub fn claim(given: Option<&Path>) -> Result<Directory> {
        let path = match given {
            Some(path) => {
                fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
                path.to_owned()
            }
            None => create_temporary()?,
        };
        let lock = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => bail!("another demo is running in {}", path.display()),
            locked => locked.with_context(|| format!("cannot lock {}", path.display()))?,
        }
        let mark = path.join(TEMPORARY);
        let directory = Directory { path, is_temporary: given.is_none(), _lock: lock };
        // With --data, the user may take over the directory of a demo that was killed.
        let marked = if directory.is_temporary { fs::write(&mark, "") } else { fs::remove_file(&mark) };
        match marked {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            marked => marked.with_context(|| format!("cannot write to {}", directory.path.display()))?,
        }
        Ok(directory)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Removes a temporary directory. Unlike dropping it, this reports a failure.
    pub fn close(mut self) -> Result<()> {
        match std::mem::take(&mut self.is_temporary) {
            true => fs::remove_dir_all(&self.path)
                .with_context(|| format!("cannot remove {}", self.path.display())),
            false => Ok(()),
        }
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.is_temporary {
            // The next demo tries again.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Creates a directory that only this user can enter. `/var/tmp` comes first, because `/tmp` is often in memory.
fn create_temporary() -> Result<PathBuf> {
    let create = |parent: &Path| {
        remove_abandoned(parent);
        let path = parent.join(format!("{PREFIX}{}", hex::encode(random_bytes::<4>())));
        DirBuilder::new().mode(0o700).create(&path).map(|()| path).with_context(|| {
            format!(
                "cannot create a directory in {}; give another one with --data or TMPDIR",
                parent.display()
            )
        })
    };
    match std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty()) {
        Some(parent) => create(Path::new(&parent)),
        None => create(Path::new("/var/tmp")).or_else(|_| create(Path::new("/tmp"))),
    }
}

/// Removes the temporary directories of this user's demos that were killed.
fn remove_abandoned(parent: &Path) {
    // SAFETY: geteuid(2) accesses no memory.
    let user = unsafe { libc::geteuid() };
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let (path, mark) = (entry.path(), entry.path().join(TEMPORARY));
        let is_of_a_demo = entry.file_name().to_string_lossy().starts_with(PREFIX)
            // The metadata of an entry does not follow links.
            && entry.metadata().is_ok_and(|about| about.is_dir() && about.uid() == user)
            // A new directory gets the mark only after it is locked.
            && mark.exists();
        if is_of_a_demo
            && let Ok(lock) = File::open(&path)
            && lock.try_lock().is_ok()
            && mark.exists()
        {
            // The next demo tries again.
            let _ = fs::remove_dir_all(&path);
        }
    }
}
