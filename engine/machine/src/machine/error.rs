//! Errors of applying entries and of opening a machine.

use raft::ConfChangeError;
use thiserror::Error;

use super::ReadError;
use super::command::{DecodeError, RecordError};
use super::membership::ConfStateCorrupt;
use super::session::SessionCorrupt;
use super::split::SlotsCorrupt;
use super::topology::TopologyCorrupt;
use crate::store::StoreError;

/// Error of [`super::Machine::apply`]. The replica must stop using this machine.
#[derive(Debug, Error)]
pub enum ApplyError {
    /// A committed entry cannot be read: a bug, or an entry of a newer version. Stop the node.
    #[error("entry {index}: {source}")]
    Decode {
        /// The entry's index.
        index: u64,
        /// The error in the payload.
        source: DecodeError,
    },
    /// The leader stamped a version that is not the entry's index, so versions would not be unique. This is a
    /// bug.
    #[error("entry {index} carries a command of version {version}")]
    Version {
        /// The entry's index.
        index: u64,
        /// The command's version.
        version: u64,
    },
    /// A committed membership change does not fit the current membership: a bug, or an entry of a newer
    /// version. Stop the node.
    #[error("entry {index}: {source}")]
    ConfChange {
        /// The entry's index.
        index: u64,
        /// The reason why the change does not fit.
        source: ConfChangeError,
    },
    /// A stored record is damaged. Rebuild the replica from its peers by snapshot.
    #[error("entry {index} found a damaged record: {source}")]
    StoredRecord {
        /// The index of the entry that read it.
        index: u64,
        /// The damage.
        source: RecordError,
    },
    /// The engine failed; its error says how to recover.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl ApplyError {
    /// Returns the stored key whose value the entry needs, and cannot read.
    pub fn damaged_key(&self) -> Option<&bytes::Bytes> {
        if let ApplyError::Store(error) = self { error.damaged_key() } else { None }
    }

    /// Returns the error for a read of the entry `index`.
    pub(super) fn of_read(index: u64, error: ReadError) -> ApplyError {
        match error {
            ReadError::Record(source) => ApplyError::StoredRecord { index, source },
            ReadError::Key(source) => {
                ApplyError::Decode { index, source: DecodeError::Key { op: 0, source } }
            }
            ReadError::Store(error) => ApplyError::Store(error),
        }
    }
}

/// Error of opening a machine on an engine.
#[derive(Debug, Error)]
pub enum MachineOpenError {
    /// The machine's own records are damaged. Rebuild the replica from its peers by snapshot.
    #[error(transparent)]
    Session(#[from] SessionCorrupt),
    /// The clock record is damaged. Rebuild the replica from its peers by snapshot.
    #[error("the clock record has {bytes} bytes instead of 8 or 16")]
    Clock {
        /// Length of the record.
        bytes: usize,
    },
    /// The membership record is damaged. Rebuild the replica from its peers by snapshot.
    #[error(transparent)]
    ConfState(#[from] ConfStateCorrupt),
    /// The cluster map is damaged. Rebuild the replica from its peers by snapshot.
    #[error(transparent)]
    Topology(#[from] TopologyCorrupt),
    /// The slot record is damaged. Rebuild the replica from its peers by snapshot.
    #[error(transparent)]
    Slots(#[from] SlotsCorrupt),
    /// The engine failed; its error says how to recover.
    #[error(transparent)]
    Store(#[from] StoreError),
}
