//! The errors of storage engines.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use thiserror::Error;

use crate::host::files;

/// Error of an operation on an open engine. The variant determines what happens to the replica.
#[derive(Debug, Error)]
pub enum StoreError {
    /// The data is damaged. The same call may succeed when it was repaired from the other replicas.
    #[error("{path}: corrupt: {detail}")]
    Corrupt {
        /// The engine's directory.
        path: PathBuf,
        /// The engine's message.
        detail: String,
        /// The stored key, if the damage lies in its value and a repair of that value may help. The box keeps results small.
        key: Option<Box<Bytes>>,
    },
    /// The disk is full. Nothing was changed, reads continue to work, and the same call succeeds once there
    /// is space.
    #[error("{path}: no space left: {detail}")]
    NoSpace {
        /// The engine's directory.
        path: PathBuf,
        /// The engine's message.
        detail: String,
    },
    /// Reading or writing failed. Fatal for the process; never retried.
    #[error("{path}: {detail}")]
    Io {
        /// The engine's directory.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
    /// The engine was destroyed, or replaced by a checkpoint during the read. Drop the request.
    #[error("{path}: the storage engine was deleted")]
    Destroyed {
        /// The engine's directory.
        path: PathBuf,
    },
}

impl StoreError {
    /// Returns the error for damage that belongs to no single value.
    pub fn corrupt(path: impl Into<PathBuf>, detail: impl Into<String>) -> StoreError {
        StoreError::Corrupt { path: path.into(), detail: detail.into(), key: None }
    }

    /// Returns the stored key whose value could not be read.
    pub fn damaged_key(&self) -> Option<&Bytes> {
        if let StoreError::Corrupt { key, .. } = self { key.as_deref() } else { None }
    }
}

/// Error of opening an engine or installing a checkpoint.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The directory contains files that RingKV did not write. An operator must check it.
    #[error("{path}: not a RingKV store: {detail}")]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// Description of the unexpected content.
        detail: String,
    },
    /// A newer version of RingKV wrote the data. Run that version.
    #[error("{path}: store format {found} is newer than format {known}, which this version supports")]
    Newer {
        /// The directory.
        path: PathBuf,
        /// The format of the data.
        found: u32,
        /// The newest format that this version knows.
        known: u32,
    },
    /// The data appears intact, but this build cannot read it on this host. Run the version that wrote it.
    #[error(
        "{path}: this version of RingKV cannot read the database ({detail}); start the version that wrote it"
    )]
    Unreadable {
        /// The directory.
        path: PathBuf,
        /// The engine's message.
        detail: String,
    },
    /// Another engine has locked the directory.
    #[error("{path}: in use: {detail}")]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
    /// The data is damaged. Rebuild the replica from its peers by snapshot.
    #[error("{path}: corrupt: {detail}")]
    Corrupt {
        /// The directory.
        path: PathBuf,
        /// Description of the damage.
        detail: String,
    },
    /// Reading or writing failed.
    #[error("{path}: {detail}")]
    Io {
        /// The directory or file.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
    /// The engine was destroyed together with its replica.
    #[error("{path}: the storage engine was deleted")]
    Destroyed {
        /// The directory.
        path: PathBuf,
    },
}

/// Returns the conversion of an error of the file system at `path`.
pub fn open_io(path: &Path) -> impl Fn(io::Error) -> OpenError + Copy {
    move |error| OpenError::Io { path: path.to_owned(), detail: error.to_string() }
}

/// Like [`open_io`], for an error of a read, which may mean damage.
pub fn open_read(path: &Path) -> impl Fn(io::Error) -> OpenError + Copy {
    move |error| match files::is_damage(&error) {
        true => OpenError::Corrupt { path: path.to_owned(), detail: error.to_string() },
        false => open_io(path)(error),
    }
}
