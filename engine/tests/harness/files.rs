//! The files below a directory, and the space that they take. Log segments and value files have several names.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Returns all files below a directory. Files may appear and disappear in the meantime.
pub fn files_below(folder: &Path) -> Vec<(PathBuf, Metadata)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.metadata() {
        Ok(about) if about.is_dir() => files_below(&entry.path()),
        Ok(about) => vec![(entry.path(), about)],
        Err(_) => Vec::new(),
    });
    files.collect()
}

/// Returns the size of all files below these directories. A file with several names counts once.
pub fn bytes_below(folders: &[PathBuf]) -> u64 {
    let files = folders.iter().flat_map(|folder| files_below(folder));
    let sizes: BTreeMap<_, _> = files.map(|(_, about)| ((about.dev(), about.ino()), about.len())).collect();
    sizes.values().sum()
}
