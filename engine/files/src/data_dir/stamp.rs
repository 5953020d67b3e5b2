//! A **stamp** is a small file that contains its own inode number and birth time. A copy of it has others, so the stamp tells
//! a directory from its copies. It stays valid through a rename, and in a snapshot of the whole disk.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::runs::{checked, read_checked};
use crate::host::files;

/// The inode number, and the birth time if the file system records one.
type Place = (u64, Option<SystemTime>);

fn place(about: &Metadata) -> Place {
    (about.ino(), about.created().ok().filter(|time| *time > SystemTime::UNIX_EPOCH))
}

/// Replaces a stamp durably. It also contains `value`.
pub fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let draft = path.with_extension("draft");
    let mut file = files::create(&draft)?;
    let bytes = checked(&(place(&file.metadata()?), value))?;
    files::append(&mut file, &bytes)?;
    files::sync_file(&file)?;
    files::rename(&draft, path)?;
    files::sync(path.parent().expect("a file is in a directory"))
}

/// Returns the value of a stamp, and whether the file is the original; `None` if it is missing or damaged.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<(T, bool)> {
    let ((inode, birth), value): (Place, T) = read_checked(path)?;
    let found = place(&fs::metadata(path).ok()?);
    Some((value, inode == found.0 && birth.zip(found.1).is_none_or(|(written, found)| written == found)))
}
