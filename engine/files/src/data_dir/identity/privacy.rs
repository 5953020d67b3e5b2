//! Keeps other accounts out of a data directory. Storage engines create their files with the umask, so the directories above
//! them must be closed.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::host::files;

/// The bits of a mode for the group and for others.
const OTHERS: u32 = 0o077;
/// The bit of directories such as `/tmp`.
const STICKY: u32 = 0o1000;

/// Closes a data directory and the directories of its cores and logs, which may be links to other disks. If the data
/// directory must stay open, the directories of so many cores are created, so that they are closed before they get data.
pub fn close(dir: &Path, cores: u32) {
    let names = files::names(dir).unwrap_or_default();
    let is_own = |name: &String| {
        !dir.join(name).is_dir()
            || ["core-", "replaced-", "draft-", "lost+found"].iter().any(|own| name.starts_with(own))
    };
    // Other programs may need a directory that the node shares with them.
    let is_closed = names.iter().all(is_own) && close_one(dir);
    for core in (0..cores).filter(|_| !is_closed) {
        // The start of the core reports an error.
        let _ = files::ensure_dir(&dir.join(format!("core-{core}")));
    }
    for core in files::names(dir).unwrap_or_default().iter().filter(|name| name.starts_with("core-")) {
        let core = dir.join(core);
        close_one(&core.join("wal"));
        if !close_one(&core) && !is_closed {
            tracing::warn!(path = %core.display(), "other accounts may read the data; give this directory to the node's account");
        }
    }
}

/// Returns true if only the owner can enter the directory afterwards.
fn close_one(dir: &Path) -> bool {
    let Ok(mode) = fs::metadata(dir).map(|about| about.permissions().mode()) else { return false };
    mode & OTHERS == 0
        || (mode & STICKY == 0 && fs::set_permissions(dir, Permissions::from_mode(mode & !OTHERS)).is_ok())
}
