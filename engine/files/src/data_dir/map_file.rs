//! The cluster map in a node's data directory: the node starts with it and finds the other nodes through it.
//!
//! ```text
//!   cluster.map:   "RINGKMAP"   crc32c of the rest (u32, little-endian)   the map, as on the wire
//! ```
//!
//! Invariant: after a crash the file holds either the previous map or the new one, complete. A damaged file
//! is an error; the node must not continue with an older map, which may list shards and nodes that no longer
//! exist.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use net::map::{ClusterMap, decode_map, encode_map};
use thiserror::Error;

use super::contents::twins;
use crate::cluster::placement;

/// Name of the file.
pub(super) const NAME: &str = "cluster.map";
const MAGIC: &[u8; 8] = b"RINGKMAP";
const HEAD_BYTES: usize = MAGIC.len() + size_of::<u32>();

/// Reasons why a saved map cannot be used.
#[derive(Debug, Error)]
pub enum MapFileError {
    /// The operating system refuses to read it.
    #[error("cannot read {path}: {source}; check the disk and the owner of the data directory")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// Error from the operating system.
        source: io::Error,
    },
    /// The content is not what was written.
    #[error(
        "{path} is damaged ({why}). Start this node once with `--join ADDR`, where ADDR is the client address of a \
         running node: it then gets the cluster map from there, and keeps its data. If no other node runs, see \
         docs/recovery.md"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Description of the damage.
        why: String,
    },
}

/// Replaces the map in the data directory durably. Blocks.
pub fn write(dir: &Path, map: &ClusterMap) -> io::Result<()> {
    let map = encode_map(map);
    let crc = crc32c::crc32c(&map).to_le_bytes();
    twins::replace(&dir.join(NAME), &[MAGIC, &crc[..], &map].concat())
}

/// Reads the map in the data directory; `None` if none was ever written.
pub fn read(dir: &Path) -> Result<Option<ClusterMap>, MapFileError> {
    let path = dir.join(NAME);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(MapFileError::Unreadable { path, source }),
    };
    decode(&bytes).map(Some).map_err(|why| MapFileError::Damaged { path, why })
}

/// Returns the error for a map that should exist and does not.
pub fn missing(dir: &Path) -> MapFileError {
    MapFileError::Damaged { path: dir.join(NAME), why: "the file is missing".to_owned() }
}

pub(super) fn decode(bytes: &[u8]) -> Result<ClusterMap, String> {
    let (head, body) = bytes.split_at_checked(HEAD_BYTES).ok_or("the file is too short")?;
    let (magic, crc) = head.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err("it does not contain a cluster map".to_owned());
    }
    if crc != crc32c::crc32c(body).to_le_bytes() {
        return Err("the checksum is wrong".to_owned());
    }
    let mut map = decode_map(body).map_err(|error| error.to_string())?;
    placement::place_founders(&mut map);
    // The map was checked before it was written; this is a second check.
    map.clone().into_routing().map_err(|error| error.to_string())?;
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::map::NodeInfo;

    fn map(epoch: u64) -> ClusterMap {
        let node = NodeInfo { id: 4, binary_addr: "127.0.0.1:7".to_owned(), cores: 2, ..NodeInfo::default() };
        ClusterMap { epoch, nodes: vec![node], ..ClusterMap::default() }
    }

    #[test]
    fn the_last_map_written_is_read() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read(dir.path()).unwrap().is_none());
        for epoch in [3, 9] {
            write(dir.path(), &map(epoch)).unwrap();
            assert_eq!(read(dir.path()).unwrap(), Some(map(epoch)));
        }
        // A crash before the rename leaves a draft, which is ignored.
        fs::write(dir.path().join("cluster.map.draft"), b"half").unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(map(9)));
    }

    #[test]
    fn every_damaged_byte_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), &map(3)).unwrap();
        let path = dir.path().join(NAME);
        let whole = fs::read(&path).unwrap();
        for place in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[place] ^= 1;
            fs::write(&path, &damaged).unwrap();
            assert!(matches!(read(dir.path()), Err(MapFileError::Damaged { .. })), "byte {place}");
            fs::write(&path, &whole[..place]).unwrap();
            let error = read(dir.path()).expect_err("cut short").to_string();
            assert!(error.contains("--join"), "{error}");
        }
    }
}
