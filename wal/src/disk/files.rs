//! Plain, read-only access to a WAL's folder, for tools: works beside a running node and on damaged files.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use super::blocking::read_at;
use super::unreadable::read_again;
use crate::config::WalConfig;
use crate::error::RecoveryError;
use crate::recovery::{Recovered, Recovery, SegmentFile};
use crate::segment::{file_name, parse_file_name};
use crate::types::SegmentId;

/// Reasons why a folder could not be read.
#[derive(Debug, Error)]
pub enum FilesError {
    /// Check the path and its permissions.
    #[error("{path}: {source}")]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The files do not form a complete log.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
}

/// Lists the segments in `dir`, oldest first; ignores other files.
pub fn list(dir: &Path) -> Result<Vec<SegmentFile>, FilesError> {
    let at = |path: &Path| {
        let path = path.to_owned();
        move |source| FilesError::Io { path, source }
    };
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(at(dir))? {
        let entry = entry.map_err(at(dir))?;
        let Some(id) = entry.file_name().to_str().and_then(parse_file_name) else { continue };
        match entry.metadata() {
            Ok(meta) => files.push(SegmentFile { id, bytes: meta.len() }),
            // A running node has recycled the file since the folder was listed.
            Err(err) if err.kind() == io::ErrorKind::NotFound => {}
            Err(err) => return Err(at(&entry.path())(err)),
        }
    }
    files.sort_by_key(|file| file.id);
    Ok(files)
}

/// Reads up to `len` bytes at `offset`; fewer where the file ends.
pub fn read(dir: &Path, segment: SegmentId, offset: u64, len: usize) -> Result<Vec<u8>, FilesError> {
    let path = dir.join(file_name(segment));
    let read = File::open(&path).and_then(|file| read_at(&file, offset, len));
    read.map_err(|source| FilesError::Io { path: path.clone(), source })
}

/// Runs recovery over a folder without changing anything in it.
pub fn recover(dir: &Path, config: &WalConfig) -> Result<Recovered, FilesError> {
    let mut recovery = Recovery::new(config, list(dir)?)?;
    while let Some(request) = recovery.poll_read() {
        let bytes = match read(dir, request.segment, request.offset_bytes, request.len_bytes) {
            Err(FilesError::Io { path, source }) => read_again(dir, request, source, &mut recovery)
                .map_err(|source| FilesError::Io { path, source })?,
            read => read?,
        };
        recovery.on_read(&bytes)?;
    }
    Ok(recovery.finish(0)?)
}
