//! Makes the data directory of a node of a restored cluster. The caller fills the storage engines.
//!
//! Invariant: until the directory is complete it has the file `RESTORING`, and no node starts. That file has the caller's
//! description of the work, so an interrupted restore continues with the replicas as they are.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use net::map::ClusterMap;
use thiserror::Error;

use super::{ServeError, check_level, open_shared};
use crate::cluster::placement::{self, core_of};
use crate::cluster::replica_id::FOUNDING;
use crate::cluster::timeline::Timeline;
use crate::config::Config;
use crate::data_dir::identity::{self, DataDirError};
use crate::data_dir::replica_dirs::{ReplicaDirError, ReplicaDirs};
use crate::data_dir::{contents, map_file};
use crate::driver::join::{self, Running};
use crate::host::files;
use crate::machine::split;
use crate::store::{Applied, RocksShared, StorageEngine, StoreError};

/// A restore reads little of what it writes, and may run beside a node. Its caches would fill up all the same.
const CACHE_BYTES_MAX: u64 = 32 << 20;
const WRITE_BUFFER_BYTES_MAX: u64 = 160 << 20;

#[derive(Debug, Error)]
pub enum RestoreError {
    #[error(
        "{0} has the data of a node, and a restore replaces nothing; move it away, or choose another node.data_dir"
    )]
    HasData(PathBuf),
    #[error(
        "{path} belongs to user {owner}; run this command as that user: sudo -u '#{owner}' ringkv restore …"
    )]
    OtherUser { path: PathBuf, owner: u32 },
    #[error(
        "the cluster of this plan is already running, and a second restore would make this node forget its votes and writes; \
         start it with an empty data directory, and it gets its data from the other nodes"
    )]
    PlanIsUsed,
    #[error(transparent)]
    DataDir(DataDirError),
    #[error(transparent)]
    Serve(ServeError),
    #[error(transparent)]
    Replica(ReplicaDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    let path = path.to_owned();
    move |error| RestoreError::Io { path, error }
}

/// A data directory without a node's data. It stays locked until this is dropped.
pub struct Target {
    config: Config,
    shared: Option<RocksShared>,
    /// The description of an interrupted restore.
    pub interrupted: Option<String>,
    _lock: File,
}

impl Target {
    pub fn claim(config: &Config) -> Result<Target, RestoreError> {
        let dir = &config.node.data_dir;
        files::ensure_dir(dir).map_err(io_error(dir))?;
        // Only root can create files that the owner cannot use. A volume of root may be open to the node's user.
        // SAFETY: geteuid(2) has no arguments, and cannot fail.
        let is_root = unsafe { libc::geteuid() } == 0;
        if let Some(owner) = files::other_owner(dir).map_err(io_error(dir))?.filter(|_| is_root) {
            return Err(RestoreError::OtherUser { path: dir.clone(), owner });
        }
        let marker = dir.join(identity::RESTORING);
        let interrupted = files::if_present(fs::read_to_string(&marker)).map_err(io_error(&marker))?;
        if interrupted.is_none() && !contents::files(dir).map_err(io_error(dir))?.is_empty() {
            return Err(RestoreError::HasData(dir.clone()));
        }
        let lock = identity::lock(dir).map_err(RestoreError::DataDir)?;
        let mut small = config.clone();
        small.storage.cache_bytes = CACHE_BYTES_MAX.min(config.storage.cache_bytes);
        small.storage.write_buffer_bytes = WRITE_BUFFER_BYTES_MAX.min(config.storage.write_buffer_bytes);
        Ok(Target {
            config: config.clone(),
            shared: open_shared(&small, None).map_err(RestoreError::Serve)?,
            interrupted,
            _lock: lock,
        })
    }

    /// Fails if a majority of each shard runs in this timeline. This node may then have run in it too, with a disk that is
    /// lost, and it needs no backup. With fewer nodes, it may merely be late, and the others need it.
    pub fn check_plan_is_unused(&self, map: &ClusterMap, timeline: Timeline) -> Result<(), RestoreError> {
        let own = placement::own_entry(&self.config, 0);
        let running = join::running(self.config.clone().into(), own, map).unwrap_or_default();
        let runs = |node: &&u64| running.contains(&(**node, Running::WithData(timeline)));
        let mut founders = map.shards.iter().map(|shard| &shard.plan.founders);
        match founders.all(|nodes| 2 * nodes.iter().filter(runs).count() > nodes.len()) {
            true => Err(RestoreError::PlanIsUsed),
            false => Ok(()),
        }
    }

    pub fn is_empty(&self) -> Result<bool, RestoreError> {
        let dir = &self.config.node.data_dir;
        Ok(contents::files(dir).map_err(io_error(dir))?.is_empty())
    }

    /// Begins the restore with this description. It removes what one with another description has left.
    pub fn begin(&self, description: &str, map: &ClusterMap) -> Result<(), RestoreError> {
        check_level(&self.config, map.level).map_err(RestoreError::Serve)?;
        let dir = &self.config.node.data_dir;
        if fs::read_to_string(dir.join(identity::RESTORING)).is_ok_and(|begun| begun == description) {
            return Ok(());
        }
        let describe = |text: &str| files::replace(&dir.join(identity::RESTORING), text.as_bytes());
        let begin = || {
            // A crash during the removal must not leave the old description.
            describe("")?;
            for path in contents::files(dir)? {
                files::remove(&path)?;
                path.parent().map_or(Ok(()), files::sync)?;
            }
            describe(description)
        };
        begin().map_err(io_error(dir))
    }

    /// Opens the storage engine of a shard's first replica.
    pub fn engine(&self, shard: u32) -> Result<Arc<dyn StorageEngine>, RestoreError> {
        let core = self.core(shard);
        // The collector frees the values that later entries replace, but only for an engine with a log.
        files::ensure_dir(&core.join("wal")).map_err(io_error(&core))?;
        let engine = ReplicaDirs::new(core, self.shared.clone()).open_store(shard, FOUNDING);
        engine.inspect(|engine| engine.expect_reads(false)).map_err(RestoreError::Replica)
    }

    /// Makes the state in a shard's engine that of a new group, whose log begins after `start`. Closes the engine.
    pub fn found(
        &self,
        shard: u32,
        engine: Arc<dyn StorageEngine>,
        map: &ClusterMap,
        start: u64,
    ) -> Result<(), RestoreError> {
        if engine.applied()?.index < start {
            let slots = map.shard(shard).and_then(|info| info.slots);
            split::refound(
                &*engine,
                &placement::founders(map, shard),
                slots,
                Applied { index: start, term: 1 },
            )?;
        }
        Ok(())
    }

    /// Completes the directory. All replicas of the node must have been founded.
    pub fn finish(self, map: &ClusterMap, timeline: Timeline) -> Result<(), RestoreError> {
        let dir = &self.config.node.data_dir;
        let finish = || {
            contents::remove_spares(dir)?;
            contents::files(dir)?.iter().filter(|path| path.is_dir()).try_for_each(|path| {
                files::sync_all(path).and_then(|()| path.parent().map_or(Ok(()), files::sync))
            })?;
            map_file::write(dir, map)?;
            identity::write_restored(dir, &self.config, timeline)?;
            files::remove_file(&dir.join(identity::RESTORING))?;
            files::sync(dir)
        };
        finish().map_err(io_error(dir))
    }

    fn core(&self, shard: u32) -> PathBuf {
        self.config.node.data_dir.join(format!("core-{}", core_of(shard, self.config.cores())))
    }
}
