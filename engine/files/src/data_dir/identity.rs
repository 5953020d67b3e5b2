//! Identity of a data directory. It is written when a node first starts, and checked at every start: a node
//! must never run on another node's data, nor with a number of shards other than that of its files.
//!
//! Each directory also has a random id and a stage: see [`crate::data_dir::founding`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use net::map::ClusterMap;
use serde::{Deserialize, Serialize};
use thiserror::Error;

mod compare;
mod cores;
mod fork;
mod format;
mod history;
mod privacy;
mod scrub;

pub use fork::{Forked, fork};

use super::map_file::{self, MapFileError};
use super::regroup::swap;
use super::standing::Superseded;
use super::{contents, listing, log_owner, replica_owner};
use crate::cluster::level::Level;
use crate::cluster::timeline::Timeline;
use crate::config::{Config, EngineKind};
use crate::host::files;
use compare::compare;

/// Version of the data directory's layout that this release writes.
const FORMAT: u32 = 3;
/// The same layout, but log segments may also be value files. Releases of format 3 would overwrite these.
const FORMAT_LINKED: u32 = 4;
/// The same layout, but the logs may have entries above the feature level of the saved map.
const FORMAT_RAISED: u32 = 5;
/// The same layout, but with logs and state machines of releases that would treat those of this release as
/// damaged.
const FORMAT_BEFORE: u32 = 2;
/// Layout without ids for directories.
const FORMAT_UNNAMED: u32 = 1;

/// Name of the identity file.
pub(super) const NAME: &str = "IDENTITY";
/// Name of the file that a directory has until its restore is complete.
pub const RESTORING: &str = "RESTORING";

/// Time to wait for a directory that the previous process may still have locked.
const LOCK_FREE_MAX: Duration = Duration::from_secs(5);

/// Id of a data directory: drawn at random when the directory is created, and never changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StoreId(pub u64);

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<StoreId> for String {
    fn from(store: StoreId) -> String {
        store.to_string()
    }
}

impl TryFrom<String> for StoreId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<StoreId, Self::Error> {
        u64::from_str_radix(&text, 16).map(StoreId)
    }
}

/// Progress of a directory's initialization.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// The directory is empty; the node must find out whether it helps to found the cluster.
    New,
    /// The node is a founder: replicas of the initial placement that are not in its logs yet must be created.
    Founding,
    /// The directory replaces a lost one: its replicas start empty, and those that are not in its logs yet
    /// must be created.
    Replacing,
    /// `ringkv recover` made the directory: it has a directory for every replica of the initial placement, and
    /// no logs.
    Recovered,
    /// The logs contain all replicas of the node.
    Running,
}

/// State of a directory that a node reports to others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirStatus {
    /// Id of the directory.
    pub store: StoreId,
    /// True after [`Stage::New`].
    pub settled: bool,
    /// Directory of every founding node; empty if unknown.
    pub founders: BTreeMap<u64, StoreId>,
    /// Timeline of the data.
    pub timeline: Timeline,
}

/// Content of the identity file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    format: u32,
    cluster: String,
    node: u64,
    cores: u32,
    shards: u32,
    nodes: Vec<u64>,
    /// `None` in directories of releases without ids.
    store: Option<StoreId>,
    stage: Option<Stage>,
    #[serde(default)]
    founders: BTreeMap<String, StoreId>,
    /// True if the directory contains a cluster map: then the configuration no longer determines the members
    /// of the cluster.
    #[serde(default)]
    mapped: bool,
    /// True if the node joined an existing cluster: then the configuration never determined the number of
    /// shards.
    #[serde(default)]
    joined: bool,
    /// Timeline of the data.
    #[serde(default)]
    timeline: Timeline,
    /// The ids by which clients knew the cluster before it was recovered: see [`super::lineage`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_ids: Vec<StoreId>,
    /// Storage engine of the replicas; `None` in directories of releases that did not record it.
    engine: Option<EngineKind>,
    /// Cores that have a log; `None` in directories of releases that did not record it.
    logs: Option<BTreeSet<u32>>,
    /// True if ports without authentication need a permission in the configuration. False in directories of releases that
    /// did not check this, until the node starts with a configuration that passes the check.
    #[serde(default)]
    access_checked: bool,
    /// The cluster of which this directory was a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    forked_from: Option<String>,
    /// The wall clock when the directory founded or joined its cluster.
    settled_ms: Option<u64>,
    /// See [`History::first_level`](super::standing::History::first_level).
    #[serde(default, skip_serializing_if = "Level::is_lowest")]
    first_level: Level,
    /// Why the directory must not serve.
    superseded: Option<Superseded>,
    /// See [`DataDir::home`].
    home: Option<String>,
}

/// A data directory claimed by this process. The claim ends when this value is dropped or the process ends.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    store: StoreId,
    identity: Mutex<Identity>,
    _lock: File,
}

/// Reasons why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// The operating system refused an operation on the directory.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The attempted operation.
        action: &'static str,
        /// Its path.
        path: PathBuf,
        /// Error from the operating system.
        source: io::Error,
    },
    /// Another running process uses the directory.
    #[error("the data directory {0} is in use by another ringkv process; stop that process")]
    InUse(PathBuf),
    /// The directory belongs to another node or cluster, or has another layout.
    #[error(
        "the data directory {path} was created with {key} = {found}, but the configuration has {key} = {wanted}; \
         {remedy}"
    )]
    Foreign {
        /// Path of the directory.
        path: PathBuf,
        /// Configuration key that differs.
        key: &'static str,
        /// Value in the directory.
        found: String,
        /// Value in the configuration.
        wanted: String,
        /// Advice.
        remedy: &'static str,
    },
    /// Replacing the contents of the directory was interrupted.
    #[error(
        "`ringkv recover` was interrupted while it replaced the contents of {0}; run it again with the configuration \
         of this node: it then completes its work"
    )]
    HalfReplaced(PathBuf),
    /// The identity file cannot be read.
    #[error(
        "{path} is damaged ({detail}). If the other nodes run, move this data directory away and start the node \
         again: it then gets its data from them. Otherwise see docs/recovery.md"
    )]
    Damaged {
        /// Path of the identity file.
        path: PathBuf,
        /// Description of the damage.
        detail: String,
    },
}

impl DataDir {
    /// Claims the configured directory for this process; creates it if it does not exist.
    pub fn claim(config: &Config) -> Result<DataDir, DataDirError> {
        fs::create_dir_all(&config.node.data_dir).map_err(io("create", &config.node.data_dir))?;
        let lock = lock(&config.node.data_dir)?;
        contents::twins::repair(&config.node.data_dir);
        let (data, is_known) = DataDir::open(config, lock)?;
        if !is_known {
            data.change(|_| {})?;
        }
        privacy::close(&data.path, data.cores());
        Ok(data)
    }

    /// Claims the configured directory for a recovery, and changes nothing in it. If its identity cannot be
    /// read, it is assumed to be that of the configuration, and the reason is returned too. The timeline is then that of
    /// the last recovery whose former contents are still there.
    pub fn examine(config: &Config) -> Result<(DataDir, Option<DataDirError>), DataDirError> {
        let path = &config.node.data_dir;
        let damage = match DataDir::open(config, lock(path)?) {
            Ok((data, _)) if path.join(NAME).exists() => return Ok((data, None)),
            Ok(_) => DataDirError::Damaged { path: path.join(NAME), detail: "it is missing".to_owned() },
            Err(damage @ DataDirError::Damaged { .. }) => damage,
            Err(error) => return Err(error),
        };
        let lock = lock(path)?;
        swap::resume(path, |_| Ok(())).map_err(io("regroup the replicas in", path))?;
        let found = listing::cores(path).map_err(io("read", path))?;
        let cores = found.iter().map(|(number, _)| number.saturating_add(1)).fold(config.cores(), u32::max);
        let logs = found.iter().map(|(_, core)| core.join("wal"));
        let store =
            logs.filter_map(|log| log_owner::read(&log).ok().flatten()).map(|owner| owner.store).next();
        let store = store.unwrap_or(StoreId(0));
        let stage = Some(Stage::Running);
        let labels = contents::labels(path).map_err(io("read", path))?;
        let timeline = labels.into_iter().filter_map(|label| Timeline::try_from(label).ok()).max();
        let timeline = timeline.unwrap_or_default();
        let identity =
            Identity { store: Some(store), stage, timeline, cores, logs: None, ..Identity::of(config) };
        let data = DataDir { path: path.clone(), store, identity: Mutex::new(identity), _lock: lock };
        Ok((data, Some(damage)))
    }

    /// Opens a locked directory. Also returns whether its identity file is up to date.
    fn open(config: &Config, lock: File) -> Result<(DataDir, bool), DataDirError> {
        let path = config.node.data_dir.clone();
        if contents::is_underway(&path) {
            return Err(DataDirError::HalfReplaced(path));
        }
        if path.join(RESTORING).exists() {
            let why = "`ringkv restore` has not finished there; run it again, or empty the directory";
            return Err(io("use", &path)(io::Error::other(why)));
        }
        let identity_path = path.join(NAME);
        let wanted = Identity::of(config);
        let text = read_text(&identity_path)?;
        let found = text.map(|text| compare(&path, &identity_path, &text, &wanted)).transpose()?;
        let mut identity = match &found {
            // The list of nodes has had no effect yet, so it may still be corrected.
            Some(new) if new.stage == Some(Stage::New) => {
                Identity { store: new.store, stage: new.stage, timeline: new.timeline, ..wanted }
            }
            Some(found) => found.clone(),
            None => wanted,
        };
        let store = *identity.store.get_or_insert_with(draw_store);
        identity.engine.get_or_insert(config.storage.engine);
        // A directory without an id has founded its cluster if it was ever used.
        let used = found.is_some() && path.join("core-0").join("wal").exists();
        identity.stage.get_or_insert(if used { Stage::Founding } else { Stage::New });
        identity.format = identity.format.max(FORMAT);
        let is_known = found.as_ref() == Some(&identity);
        let data = DataDir { path, store, identity: Mutex::new(identity), _lock: lock };
        if found.is_some() {
            data.resume_regrouping()?;
        }
        Ok((data, is_known))
    }

    /// Returns the state to report to other nodes.
    pub fn dir_status(&self) -> DirStatus {
        let identity = self.identity();
        let founders = identity.founders.iter();
        DirStatus {
            store: self.store,
            settled: identity.stage != Some(Stage::New),
            founders: founders.filter_map(|(node, store)| Some((node.parse().ok()?, *store))).collect(),
            timeline: identity.timeline,
        }
    }

    /// Returns the ids by which clients knew the cluster before it was recovered.
    pub fn former_ids(&self) -> Vec<StoreId> {
        self.identity().former_ids.clone()
    }

    /// Records durably the directories of the founders, for a node that did not know them.
    pub fn note_founders(&self, founders: &BTreeMap<u64, StoreId>) -> Result<(), DataDirError> {
        self.change(|identity| {
            identity.founders = founders.iter().map(|(node, store)| (node.to_string(), *store)).collect();
        })
    }

    /// Returns the cluster map saved last; `None` while the configuration determines the map.
    pub fn map(&self) -> Result<Option<ClusterMap>, MapFileError> {
        match map_file::read(&self.path)? {
            // A map without `mapped` was saved just before a crash; it is equally valid.
            Some(map) => Ok(Some(map)),
            None if self.identity().mapped => Err(map_file::missing(&self.path)),
            None => Ok(None),
        }
    }

    /// Saves the cluster map durably; later starts use it. Blocks.
    pub fn save_map(&self, map: &ClusterMap) -> Result<(), DataDirError> {
        map_file::write(&self.path, map).map_err(io("save the cluster map in", &self.path))?;
        if self.identity().engine == Some(EngineKind::Memory) {
            (0..self.cores()).for_each(|core| replica_owner::note_all_memory(&self.core(core), map.level));
        }
        if self.identity().mapped {
            return Ok(());
        }
        self.change(|identity| identity.mapped = true)
    }

    /// True if the node joined an existing cluster.
    pub fn has_joined(&self) -> bool {
        self.identity().joined
    }

    /// Returns the directory's stage.
    pub fn stage(&self) -> Stage {
        self.identity().stage.expect("every claimed directory has a stage")
    }

    /// Records durably the timeline of the cluster that a new directory is about to enter.
    ///
    /// # Panics
    /// If the node's role was decided before.
    pub fn enter_timeline(&self, timeline: Timeline) -> Result<(), DataDirError> {
        assert!(self.stage() == Stage::New, "the data of a settled directory stay in their timeline");
        if self.identity().timeline == timeline {
            return Ok(());
        }
        self.change(|identity| identity.timeline = timeline)
    }

    /// Records durably that the node founds the cluster or replaces a lost directory, the directories of
    /// the founders, and the feature level of its first map.
    ///
    /// # Panics
    /// If this was decided before.
    pub fn settle(
        &self,
        stage: Stage,
        founders: &BTreeMap<u64, StoreId>,
        level: Level,
    ) -> Result<(), DataDirError> {
        assert!(self.stage() == Stage::New && stage != Stage::New, "a directory settles once");
        self.change(|identity| {
            (identity.stage, identity.settled_ms, identity.first_level) =
                (Some(stage), history::now_ms(), level);
            identity.founders = founders.iter().map(|(node, store)| (node.to_string(), *store)).collect();
        })
    }

    /// Records durably that the node has joined a cluster. The map must have been saved. `lost` means that
    /// the cluster has replicas on this node in another, lost directory.
    ///
    /// # Panics
    /// If the node's role was decided before.
    pub fn settle_joined(&self, lost: bool) -> Result<(), DataDirError> {
        assert!(self.stage() == Stage::New, "a directory settles once");
        self.change(|identity| {
            identity.stage = Some(if lost { Stage::Replacing } else { Stage::Running });
            (identity.joined, identity.settled_ms) = (true, history::now_ms());
        })
    }

    /// Records durably that all cores have logs and that these contain all replicas.
    pub fn begun(&self) -> Result<(), DataDirError> {
        if self.stage() == Stage::Running && self.identity().logs.is_some() {
            return Ok(());
        }
        self.change(|identity| {
            identity.stage = Some(Stage::Running);
            identity.logs.get_or_insert_with(|| (0..identity.cores).collect());
        })
    }

    /// True if a core has a log; `None` if the directory does not record it, as in older releases.
    pub fn has_log(&self, core: u32) -> Option<bool> {
        self.identity().logs.as_ref().map(|logs| logs.contains(&core))
    }

    /// Records durably that a core has a log. From now on, the node refuses to start without it.
    pub fn note_log(&self, core: u32) -> Result<(), DataDirError> {
        if self.has_log(core) != Some(false) {
            // If no logs are recorded at all, `begun` records all of them once all cores serve.
            return Ok(());
        }
        self.change(|identity| identity.logs.iter_mut().for_each(|logs| logs.extend([core])))
    }

    /// True if ports without authentication need a permission in the configuration. A node that had such ports before
    /// this was checked needs none.
    pub fn is_access_checked(&self) -> bool {
        self.identity().access_checked
    }

    /// Records durably that the node has started with a configuration that passes the check. From now on, it always must.
    pub fn note_access_checked(&self) -> Result<(), DataDirError> {
        if self.is_access_checked() { Ok(()) } else { self.change(|identity| identity.access_checked = true) }
    }

    fn identity(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().expect("nothing panics while holding it")
    }

    /// Changes the identity, first on disk, then in memory. The lock serializes changes.
    fn change(&self, change: impl FnOnce(&mut Identity)) -> Result<(), DataDirError> {
        let path = self.path.join(NAME);
        let mut known = self.identity();
        let mut identity = known.clone();
        change(&mut identity);
        write_durably(&path, &identity).map_err(io("write", &path))?;
        *known = identity;
        Ok(())
    }

    /// Returns the directory of a core.
    pub fn core(&self, core: u32) -> PathBuf {
        listing::core(&self.path, core)
    }

    /// Returns the directory of a core's log.
    pub fn wal(&self, core: u32) -> PathBuf {
        self.core(core).join("wal")
    }
}

impl Identity {
    /// Returns the identity of a new directory, according to the configuration.
    fn of(config: &Config) -> Identity {
        let nodes: BTreeSet<u64> = config.cluster.nodes.iter().map(|node| node.id).collect();
        Identity {
            format: FORMAT,
            cluster: config.cluster.id.clone(),
            node: config.node.id,
            cores: config.cores(),
            shards: config.cluster.shards,
            nodes: nodes.into_iter().collect(),
            store: None,
            stage: None,
            founders: BTreeMap::new(),
            mapped: false,
            joined: false,
            timeline: Timeline::FIRST,
            former_ids: Vec::new(),
            engine: Some(config.storage.engine),
            logs: Some(BTreeSet::new()),
            access_checked: true,
            forked_from: None,
            settled_ms: None,
            first_level: Level(0),
            superseded: None,
            home: None,
        }
    }
}

/// Writes, to the directory `dir`, the identity of a data directory that a recovery has made.
pub fn write_recovered(
    dir: &Path,
    config: &Config,
    timeline: Timeline,
    former_ids: Vec<StoreId>,
) -> io::Result<()> {
    let (store, stage) = (Some(draw_store()), Some(Stage::Recovered));
    // The cluster may have changed since it was founded, so the configuration determines only this node. A recovered
    // node must start with the configuration that it had.
    let known = Identity { mapped: true, joined: true, access_checked: false, ..Identity::of(config) };
    let identity = Identity { store, stage, timeline, former_ids, ..known };
    write_durably(&dir.join(NAME), &identity)
}

/// Like [`write_recovered`], for a node that has never run.
pub fn write_restored(dir: &Path, config: &Config, timeline: Timeline) -> io::Result<()> {
    let (store, stage) = (Some(draw_store()), Some(Stage::Recovered));
    let identity = Identity { store, stage, timeline, mapped: true, joined: true, ..Identity::of(config) };
    write_durably(&dir.join(NAME), &identity)
}

/// Returns the stage of a data directory that another process may be using; `None` if it has no identity.
pub fn stage_of(dir: &Path) -> Result<Option<Stage>, DataDirError> {
    let path = dir.join(NAME);
    let Some(text) = read_text(&path)? else { return Ok(None) };
    let identity = toml::from_str::<Identity>(&text);
    identity.map(|identity| identity.stage).map_err(|error| damaged(&path, &error))
}

/// Checks that the configuration fits the identity of its data directory, which another process may be using.
pub fn check(config: &Config) -> Result<(), DataDirError> {
    let (dir, file) = (&config.node.data_dir, config.node.data_dir.join(NAME));
    // The checks of the disk report a directory that cannot be read.
    let Ok(text) = fs::read_to_string(&file) else { return Ok(()) };
    compare(dir, &file, &text, &Identity::of(config)).map(drop)
}

/// Reads an identity file; `None` if there is none.
fn read_text(path: &Path) -> Result<Option<String>, DataDirError> {
    files::if_present(fs::read_to_string(path)).map_err(|error| {
        if error.kind() == io::ErrorKind::InvalidData || files::is_damage(&error) {
            return DataDirError::Damaged { path: path.to_owned(), detail: error.to_string() };
        }
        io("read", path)(error)
    })
}

fn damaged(path: &Path, error: &toml::de::Error) -> DataDirError {
    DataDirError::Damaged { path: path.to_owned(), detail: error.message().to_owned() }
}

fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::Io { action, path, source }
}

/// Locks an existing data directory for this process, and closes it to other accounts.
pub fn lock(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join("LOCK");
    let lock = File::create(&path).map_err(io("create", &path))?;
    take_lock(&lock).map_err(|error| match error {
        TryLockError::WouldBlock => DataDirError::InUse(dir.to_owned()),
        TryLockError::Error(error) => io("lock", &path)(error),
    })?;
    privacy::close(dir, 0);
    Ok(lock)
}

/// Waits for a process that was killed: its locks remain until the kernel has released its memory.
fn take_lock(lock: &File) -> Result<(), TryLockError> {
    let begun = Instant::now();
    loop {
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) if begun.elapsed() < LOCK_FREE_MAX => {
                std::thread::sleep(Duration::from_millis(20));
            }
            taken => return taken,
        }
    }
}

/// Returns a random id.
pub fn draw_store() -> StoreId {
    StoreId(u64::from_le_bytes(net::credentials::random_bytes()))
}

/// Writes the identity so that a crash leaves either the old file or the new one, complete.
fn write_durably(path: &Path, identity: &Identity) -> io::Result<()> {
    let text = toml::to_string(identity).map_err(io::Error::other)?;
    contents::twins::replace(path, text.as_bytes())
}

#[cfg(test)]
mod tests;
