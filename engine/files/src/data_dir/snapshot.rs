//! Snapshots of a replica on disk: those taken on this node, and one being received.
//!
//! ```text
//! <replica>/store/                                the engine
//! <replica>/snapshots/<index>-<term>/             a snapshot: complete, verified, never changed
//!                       MANIFEST                  metadata, and the length and checksum of each file
//!                       data/                     a checkpoint of the engine
//!                       parts/                    what is needed to read the checkpoint's value files, which are
//!                                                 gathered while they are sent: see `store::parts`. A snapshot that
//!                                                 is kept gathers them into data/ instead
//!                       TO-SEND                   exists if the snapshot was taken only to be sent; it is
//!                                                 removed when no replica needs it
//! <replica>/snapshots/draft                       a snapshot being taken       removed at the next open
//! <replica>/incoming/<index>-<term>-<checksum>/   a snapshot being received, with all files in data/; the
//!                                                 checksum of the manifest keeps different snapshots apart
//!                       VERIFIED                  the files that are verified and durable
//! ```
//!
//! Invariants:
//! - A directory with a snapshot's name holds a complete snapshot. It gets that name by rename, when it is
//!   complete and durable.
//! - A snapshot that is being sent is pinned, and is not removed while newer ones are taken.
//! - A received snapshot is available only after every file has the length and checksum of the manifest and
//!   is durable. Until it is installed or dropped, no other snapshot is received.
//! - Installing is one rename inside the engine, so a crash leaves the old state or the new one.
//!
//! All operations may block, some for as long as reading a whole replica takes. Never call them on an
//! executor.

mod incoming;
mod manifest;
mod reader;
mod store;

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::store::{OpenError, StoreError};

pub use incoming::{Incoming, ReceiveError};
pub use manifest::{Manifest, ManifestError, SnapshotFile};
pub use reader::FileReader;
pub use store::{PinnedSnapshot, SnapshotStore, TakenTo};

/// Subdirectory of the checkpoint.
const DATA: &str = "data";
/// Subdirectory of the parts of the checkpoint's value files.
pub const PARTS: &str = "parts";
/// File with the manifest.
const MANIFEST: &str = "MANIFEST";

/// Error of taking a snapshot or opening the snapshot store.
#[derive(Debug, Error)]
pub enum TakeError {
    /// The replica has not applied any entry yet.
    #[error("the shard has no data to take a snapshot of")]
    Empty,
    /// The engine failed; its error says how to recover.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The checkpoint cannot be read back. Try again, and check the disk.
    #[error(transparent)]
    Checkpoint(#[from] OpenError),
    /// The membership record of the checkpoint is damaged. Rebuild the replica from its peers.
    #[error(transparent)]
    ConfState(#[from] crate::machine::ConfStateCorrupt),
    /// The disk is full. Try again when there is space.
    #[error("{path}: no space left: {detail}")]
    NoSpace {
        /// The file or directory being written.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
    /// Reading or writing failed. The state machine is not affected.
    #[error("{path}: {detail}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
}

/// Error of installing a received snapshot.
#[derive(Debug, Error)]
pub enum InstallError {
    /// The snapshot does not exist any more. Receive it again.
    #[error("{path}: the snapshot does not exist")]
    Missing {
        /// Expected path of the snapshot.
        path: PathBuf,
    },
    /// The snapshot cannot be read or does not match its manifest, and was deleted. Receive it again. The old state is
    /// unchanged.
    #[error("{path}: the snapshot is damaged and was not installed: {detail}")]
    Damaged {
        /// The snapshot's directory.
        path: PathBuf,
        /// Description of the damage.
        detail: String,
    },
    /// The state machine has already applied the snapshot's entries, so the snapshot was deleted.
    #[error(
        "the snapshot at entry {index} was not installed: the state machine is already at entry {applied}"
    )]
    Stale {
        /// The last entry of the snapshot.
        index: u64,
        /// The last applied entry.
        applied: u64,
    },
    /// Reading or writing failed, and either the old or the new state may be in place. Fatal for the process.
    #[error("{path}: {detail}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's message.
        detail: String,
    },
    /// The engine was destroyed together with its replica.
    #[error("{path}: the engine was destroyed")]
    Destroyed {
        /// The snapshot's directory.
        path: PathBuf,
    },
}

fn take_io(path: &Path) -> impl FnOnce(io::Error) -> TakeError {
    let path = path.to_owned();
    move |error| {
        let detail = error.to_string();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => TakeError::NoSpace { path, detail },
            _ => TakeError::Io { path, detail },
        }
    }
}
