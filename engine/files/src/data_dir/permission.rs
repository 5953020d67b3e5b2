//! The permission to found a cluster: the file `MAY_FOUND` in the new data directory of one of its nodes.
//!
//! Invariant: it founds at most one cluster. It counts only in a directory that has not settled, it is deleted afterwards,
//! and a copy of it counts nowhere ([`super::stamp`]).

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;

use super::identity::{self, DataDirError, Stage};
use super::{contents, stamp};
use crate::host::files;

const NAME: &str = "MAY_FOUND";

/// Time within which the running members of a cluster call a node that they miss.
pub const LISTEN: Duration = Duration::from_millis(1_500);

/// Reasons why a directory gets no permission.
#[derive(Debug, Error)]
pub enum PermissionError {
    #[error("{0} has the data of a node, so its cluster exists already; nothing was changed")]
    HasData(PathBuf),
    #[error(
        "{path} belongs to user {owner}; run this command as that user: sudo -u '#{owner}' ringkv found …"
    )]
    OtherUser { path: PathBuf, owner: u32 },
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Lets the node with this data directory found a cluster, after it has waited `listen` for the members of an existing one.
/// The node may be running.
pub fn give(dir: &Path, listen: Duration) -> Result<(), PermissionError> {
    let failed = |source| DataDirError::Io { action: "write to", path: dir.to_owned(), source };
    if has_data(dir)? {
        return Err(PermissionError::HasData(dir.to_owned()));
    }
    files::ensure_dir(dir).map_err(failed)?;
    // Only root can create a file that the owner cannot read.
    let is_root = files::other_owner(Path::new("/")).is_ok_and(|owner| owner.is_none());
    if let Some(owner) = files::other_owner(dir).map_err(failed)?.filter(|_| is_root) {
        return Err(PermissionError::OtherUser { path: dir.to_owned(), owner });
    }
    Ok(stamp::write(&dir.join(NAME), &listen).map_err(failed)?)
}

/// True if a directory has anything of a node, apart from the identity of a node that still waits.
pub fn has_data(dir: &Path) -> Result<bool, DataDirError> {
    let failed = |source| DataDirError::Io { action: "read", path: dir.to_owned(), source };
    let is_identity = |path: &PathBuf| path.file_stem().is_some_and(|stem| stem == identity::NAME);
    Ok(identity::stage_of(dir)?.is_some_and(|stage| stage != Stage::New)
        || !contents::files(dir).map_err(failed)?.iter().all(is_identity)
        || !contents::kept(dir).map_err(failed)?.is_empty()
        || dir.join(identity::RESTORING).exists())
}

/// Returns the time to listen before the founding; `None` without a permission.
pub fn read(dir: &Path) -> Option<Duration> {
    stamp::read(&dir.join(NAME)).and_then(|(listen, is_original)| is_original.then_some(listen))
}

/// Deletes the permission durably, if there is one.
pub fn remove(dir: &Path) -> io::Result<()> {
    let path = dir.join(NAME);
    if path.exists() { files::remove_file(&path).and_then(|()| files::sync(dir)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn copy_of_a_permission_does_not_count() {
        let [given, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        give(given.path(), LISTEN).unwrap();
        fs::copy(given.path().join(NAME), copy.path().join(NAME)).unwrap();
        assert_eq!([read(given.path()), read(copy.path())], [Some(LISTEN), None]);
    }

    #[test]
    fn replicas_without_an_identity_are_data() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("core-0/shard-1")).unwrap();
        assert!(matches!(give(dir.path(), LISTEN), Err(PermissionError::HasData(_))));
    }
}
