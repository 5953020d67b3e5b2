//! Finds, measures, copies and damages files. Log segments and value files have several names.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// Returns the absolute path of the repository. A compiled test may come from another checkout.
pub fn repository() -> PathBuf {
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it for every test")).join("..")
}

/// Creates a temporary directory on the disk of the build.
pub fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("cargo's folder for tests is writable")
}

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

/// Copies a file or a directory, with its hard links.
pub fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
}

/// Inverts the bits of `mask` in one byte of a file. A second call restores the byte.
#[track_caller]
pub fn flip_byte(path: &Path, offset: u64, mask: u8) {
    let (file, mut byte) = (fs::File::options().read(true).write(true).open(path).expect("a file"), [0]);
    file.read_exact_at(&mut byte, offset).expect("within the file");
    file.write_all_at(&[byte[0] ^ mask], offset).and_then(|()| file.sync_all()).expect("the disk takes it");
}
