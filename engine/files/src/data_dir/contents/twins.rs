//! Second copies of `IDENTITY` and `cluster.map`, without which a node cannot start. A start repairs a damaged file from its **twin**.
//!
//! ```text
//!   IDENTITY.twin:   crc32c of the rest (u32, little-endian)   the contents of IDENTITY
//! ```
//!
//! Invariant: a twin is written first, so it is never older than its file. Earlier releases write no twins, so a twin counts only
//! from a feature level at which they refuse the directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::cluster::level;
use crate::data_dir::{identity, map_file};
use crate::host::files;

pub(super) const SUFFIX: &str = ".twin";

fn twin_of(path: &Path) -> PathBuf {
    let mut twin = path.as_os_str().to_owned();
    twin.push(SUFFIX);
    twin.into()
}

fn encode(bytes: &[u8]) -> Vec<u8> {
    [&crc32c::crc32c(bytes).to_le_bytes(), bytes].concat()
}

/// Returns the contents of a file according to its twin, if that is intact.
fn read_twin(path: &Path) -> Option<Vec<u8>> {
    let twin = fs::read(twin_of(path)).ok()?;
    let (crc, bytes) = twin.split_first_chunk()?;
    (u32::from_le_bytes(*crc) == crc32c::crc32c(bytes)).then(|| bytes.to_vec())
}

/// True if the twin of a file is damaged on the disk. Files of earlier releases have no twin.
pub fn is_damaged(path: &Path) -> bool {
    match fs::File::open(twin_of(path)) {
        Ok(twin) => {
            files::forget_pages(&twin, 0, 0);
            read_twin(path).is_none()
        }
        Err(error) => files::is_damage(&error),
    }
}

/// Replaces a file and its twin durably.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    files::replace(&twin_of(path), &encode(bytes))?;
    files::replace(path, bytes)
}

/// Repairs the damaged files of a locked data directory, and their twins. What it cannot repair fails when it is read.
pub fn repair(dir: &Path) {
    if super::is_underway(dir) {
        return;
    }
    let is_new = |bytes: &[u8]| map_file::decode(bytes).is_ok_and(|map| map.level >= level::FLOOR);
    let path = dir.join(map_file::NAME);
    repair_file(&path, is_new, |bytes, _| map_file::decode(bytes).is_ok());
    let counts = fs::read(&path).is_ok_and(|bytes| is_new(&bytes));
    // This file has no checksum. Unlike most edits, a flipped bit keeps its length, and a truncation keeps its beginning.
    let is_whole = |bytes: &[u8], twin: Option<&[u8]>| {
        str::from_utf8(bytes)
            .is_ok_and(|text| toml::from_str::<toml::Table>(text).is_ok_and(|it| !it.is_empty()))
            && twin
                .is_none_or(|twin| twin == bytes || (twin.len() != bytes.len() && !twin.starts_with(bytes)))
    };
    repair_file(&dir.join(identity::NAME), |_| counts, is_whole);
}

/// `is_whole` gets the contents of the file, and those of its twin if that `counts`.
fn repair_file(path: &Path, counts: impl Fn(&[u8]) -> bool, is_whole: impl Fn(&[u8], Option<&[u8]>) -> bool) {
    let own = match fs::read(path) {
        Ok(bytes) => Some(bytes),
        Err(error) if files::is_damage(&error) => None,
        // A missing file may lie on a disk that is not mounted.
        Err(_) => return,
    };
    let twin = read_twin(path);
    let usable = twin.as_deref().filter(|twin| counts(twin));
    let repaired = match (own.filter(|own| is_whole(own, usable)), usable) {
        (Some(own), _) if twin.as_ref() == Some(&own) => return,
        // A twin that cannot be brought up to date must go.
        (Some(own), _) => {
            files::replace(&twin_of(path), &encode(&own)).or_else(|_| files::remove(&twin_of(path)))
        }
        (None, Some(twin)) => {
            tracing::warn!(path = %path.display(), "a file is damaged; writing it again from its twin; check the disk");
            files::replace(path, twin)
        }
        (None, None) => return,
    };
    if let Err(error) = repaired {
        tracing::warn!(path = %path.display(), %error, "cannot repair a file or its twin; check the disk");
    }
}

#[cfg(test)]
mod tests {
    use net::map::ClusterMap;

    use super::*;

    #[test]
    fn identity_that_is_cut_anywhere_is_repaired() {
        let (dir, whole) = (tempfile::tempdir().unwrap(), b"format = 4\nnode = 12\ncores = 4\n");
        let path = dir.path().join(identity::NAME);
        map_file::write(dir.path(), &ClusterMap { level: level::FLOOR, ..ClusterMap::default() }).unwrap();
        replace(&path, whole).unwrap();
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).unwrap();
            repair(dir.path());
            assert_eq!(fs::read(&path).unwrap(), whole, "{length} bytes");
        }
    }
}
