//! Replica directories of one core.
//!
//! ```text
//!   core-0/
//!     wal/                       the log
//!       lost-shard-4/            its segments at the time of a damage: see `data_dir::kept_log`
//!     shard-3/                   a replica of the founding generation
//!     shard-4-00000000abc/       a replica of a later generation
//!       store/                   its storage engine
//!       MEMBERS                  its group, in case that cannot be opened: see `absent`
//!       snapshots/  incoming/    snapshots taken here, and snapshots being received: see `data_dir::snapshot`
//!     draft-shard-7/             a replica that a split is creating: see `data_dir::split_copy`
//!     lost-shard-4/              a directory that was set aside: see `aside`
//! ```
//!
//! Invariant: a start never deletes a directory that contains data. Directories that belong to no replica are
//! set aside.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;

use super::snapshot::{SnapshotStore, TakeError};
use super::split_copy::{self, SplitCopyError};
use crate::cluster::replica_id;
use crate::data_dir::replica_owner;
use crate::data_dir::roster::Roster;
use crate::host::files;
use crate::machine::{Machine, MachineOpenError, SplitPlan, split};
use crate::store::{self, MemEngine, RocksEngine, RocksShared, StorageEngine, StoreError};

mod absent;
pub mod aside;

pub use super::listing::engine_kind;

/// Reasons why a replica cannot be opened.
#[derive(Debug, Error)]
pub enum ReplicaDirError {
    /// Its data are damaged: discard them and copy the data from the other replicas.
    #[error("{0}")]
    Damaged(String),
    /// The host prevents it (permissions, disk space, …): an operator must fix the cause.
    #[error("{0}")]
    Refused(String),
}

/// Replica directories of one core. Clones refer to the same directories. All methods may block on the disk.
#[derive(Clone)]
pub struct ReplicaDirs {
    core: PathBuf,
    shared: Option<RocksShared>,
}

impl ReplicaDirs {
    /// Uses the directory `core`. `shared` holds what all RocksDB databases share; `None` for the in-memory
    /// engine.
    pub fn new(core: PathBuf, shared: Option<RocksShared>) -> ReplicaDirs {
        ReplicaDirs { core, shared }
    }

    /// Lists the replicas that have a directory, by shard and generation.
    pub fn replicas(&self) -> io::Result<Vec<(u32, u64)>> {
        super::listing::replicas(&self.core)
    }

    /// Returns the path of a replica's directory.
    pub fn replica(&self, shard: u32, generation: u64) -> PathBuf {
        self.core.join(replica_id::folder(shard, generation))
    }

    /// Opens a replica's state machine; creates its directory if it does not exist. `founders` are the
    /// initial members of its group, whatever the replica's generation: a leader that sends the log from the
    /// first entry also sends all later membership changes.
    pub fn open(
        &self,
        shard: u32,
        generation: u64,
        founders: raft::ConfState,
    ) -> Result<Machine, ReplicaDirError> {
        // The drafts of a recovery have no log.
        let log = Some(self.core.join("wal")).filter(|log| log.is_dir());
        let dir = self.replica(shard, generation);
        let Some(log) = log else { return self.open_with(&dir, None, founders) };
        replica_owner::check(&dir, &log, shard).map_err(ReplicaDirError::Refused)?;
        let machine = self.open_with(&dir, Some(&log), founders)?;
        self.note_owner(&dir, shard);
        Ok(machine)
    }

    /// Names the owner in a replica's directory. A node must be able to start on a full disk, so the next start tries again if
    /// this fails.
    fn note_owner(&self, dir: &Path, shard: u32) {
        let log = self.core.join("wal");
        if replica_owner::note(dir, &log, shard).is_ok() && self.shared.is_none() {
            let _ = replica_owner::note_memory(dir, &log, shard);
        }
    }

    /// Like [`Self::open`], for a storage engine that may not hold a whole state yet. The core must have a log directory.
    pub fn open_store(&self, shard: u32, generation: u64) -> Result<Arc<dyn StorageEngine>, ReplicaDirError> {
        let dir = self.replica(shard, generation);
        files::ensure_dir(&dir)
            .map_err(|error| ReplicaDirError::Refused(format!("{}: {error}", dir.display())))?;
        self.engine(&dir, Some(&self.core.join("wal")))
    }

    /// Opens a state machine. Without a `log` it does not serve: its value files stay as they are.
    fn open_with(
        &self,
        dir: &Path,
        log: Option<&Path>,
        founders: raft::ConfState,
    ) -> Result<Machine, ReplicaDirError> {
        files::ensure_dir(dir)
            .map_err(|error| ReplicaDirError::Refused(format!("{}: {error}", dir.display())))?;
        self.machine(self.engine(dir, log)?, founders)
    }

    /// Creates the founding replica of a child shard on core `core` of this node from the parent's state: see
    /// `data_dir::split_copy`.
    pub fn found(
        &self,
        core: u32,
        parent: &dyn StorageEngine,
        plan: &SplitPlan,
        applied: store::Applied,
    ) -> Result<(), SplitCopyError> {
        let node = self.core.parent().expect("a core's folder lies in the data directory");
        let (core, name) =
            (node.join(format!("core-{core}")), replica_id::folder(plan.into, replica_id::FOUNDING));
        let open = |place: &Path| {
            let roster = Roster { applied, members: plan.founders.clone() };
            let draft = place.parent().expect("an engine lies in its replica's folder");
            absent::write_first_roster(draft, &roster).map_err(store::open_io(draft))?;
            self.open_engine(place, None)
        };
        split_copy::make(parent, (&core, &name), self.shared.is_some(), &open, |engine| {
            split::found(engine, plan, applied)
        })
    }

    /// Deletes incomplete replicas that a crash left during a split.
    pub fn clear_drafts(&self) -> io::Result<()> {
        split_copy::clear(&self.core)
    }

    /// Opens a replica's snapshot store.
    pub fn snapshot_store(&self, shard: u32, generation: u64) -> Result<SnapshotStore, TakeError> {
        SnapshotStore::open(&self.replica(shard, generation), shard)
    }

    /// Opens a state machine on an engine. `members` is used if the engine stores no membership yet.
    pub fn machine(
        &self,
        engine: Arc<dyn StorageEngine>,
        members: raft::ConfState,
    ) -> Result<Machine, ReplicaDirError> {
        Machine::open(engine, members).map_err(dir_error)
    }

    /// Like [`Self::open_without_log`], with [`Machine::open_damaged`]. The directory must exist.
    pub fn open_damaged(
        &self,
        shard: u32,
        generation: u64,
        founders: raft::ConfState,
    ) -> Result<Machine, ReplicaDirError> {
        Machine::open_damaged(self.engine(&self.replica(shard, generation), None)?, founders)
            .map_err(dir_error)
    }

    /// Deletes a replica's directory. Succeeds if it does not exist.
    pub fn remove(&self, shard: u32, generation: u64) -> io::Result<()> {
        files::remove(&self.replica(shard, generation))
    }

    fn engine(&self, dir: &Path, log: Option<&Path>) -> Result<Arc<dyn StorageEngine>, ReplicaDirError> {
        self.open_engine(&dir.join("store"), log).map_err(engine_error)
    }

    fn open_engine(
        &self,
        place: &Path,
        log: Option<&Path>,
    ) -> Result<Arc<dyn StorageEngine>, store::OpenError> {
        Ok(match (&self.shared, log) {
            (Some(shared), Some(log)) => Arc::new(RocksEngine::open_with_log(place, shared, log)?),
            (Some(shared), None) => Arc::new(RocksEngine::open(place, shared)?),
            (None, _) => Arc::new(MemEngine::open(place)?),
        })
    }
}

pub fn engine_error(error: store::OpenError) -> ReplicaDirError {
    match error {
        store::OpenError::Corrupt { .. } => ReplicaDirError::Damaged(error.to_string()),
        _ => ReplicaDirError::Refused(error.to_string()),
    }
}

fn dir_error(error: MachineOpenError) -> ReplicaDirError {
    match error {
        MachineOpenError::Store(StoreError::Io { .. } | StoreError::NoSpace { .. }) => {
            ReplicaDirError::Refused(error.to_string())
        }
        _ => ReplicaDirError::Damaged(error.to_string()),
    }
}
