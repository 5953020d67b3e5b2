//! Operations on the data directory of a stopped node: list, restore or remove replicas that were set aside,
//! and let a node start without data that is permanently lost.
//!
//! No operation can make a replica forget a promise. A restored replica is complete, with its log and its
//! vote. A lost replica is replaced by one with a new Raft id.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use thiserror::Error;
use wal::disk::files::FilesError;
use wal::{Recovered, RecoveryMode, StreamId, WalConfig};

use super::identity::{DataDir, DataDirError};
use super::log_owner::{self, Owner, Verdict};
use super::replica_dirs::{ReplicaDirs, aside};
use super::start_plan::{Found, Plan};
use crate::cluster::replica_id;
use crate::config::Config;
use crate::host::files;
use crate::host::space::occupied_bytes;

/// A replica directory that was set aside.
#[derive(Clone, Debug, Serialize)]
pub struct Aside {
    /// Name of the directory.
    pub name: String,
    /// The core to which the replica belonged.
    pub core: u32,
    /// The shard.
    pub shard: u32,
    /// Total size of its files.
    pub bytes: u64,
}

/// Data that is permanently lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Loss {
    /// The core.
    pub core: u32,
    /// The shard of the lost replica; `None` if the log and all replicas of the core are lost.
    pub shard: Option<u32>,
}

/// Error of an operation; nothing was changed.
#[derive(Debug, Error)]
pub enum OfflineError {
    /// The data directory is in use, or belongs to another node.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// There is no data directory.
    #[error("{0} is not the data directory of a node; check node.data_dir, and that its disk is mounted")]
    NoData(PathBuf),
    /// The node could not use the files that this process would create.
    #[error(
        "the data in {path} belongs to user {owner}; run this command as that user: sudo -u '#{owner}' ringkv data …"
    )]
    OtherUser {
        /// The data directory.
        path: PathBuf,
        /// User id of the owner.
        owner: u32,
    },
    /// No replica with this name was set aside.
    #[error("no replica named `{0}` is set aside; `ringkv data list` shows all")]
    Unknown(String),
    /// The log of the replica is lost.
    #[error(
        "cannot restore {name}: the log of core {core} has no entries of it, and a replica without its log could lose acknowledged writes. If the log was moved, put it back first"
    )]
    NoLog {
        /// The core.
        core: u32,
        /// The replica directory.
        name: String,
    },
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] FilesError),
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> OfflineError {
    let path = path.to_owned();
    move |source| OfflineError::Io { path, source }
}

/// Lists all replicas that were set aside. The node may be running.
pub fn list(config: &Config) -> Result<Vec<Aside>, OfflineError> {
    let mut all = Vec::new();
    let dir = &config.node.data_dir;
    for (core, folder) in super::listing::cores(dir).map_err(io_error(dir))? {
        let asides = ReplicaDirs::new(folder.clone(), None).asides().map_err(io_error(&folder))?;
        for (name, (shard, _)) in asides {
            let mut seen = HashSet::new();
            // Few replicas have a kept log.
            let kept = size(&folder.join("wal").join(&name), &mut seen).unwrap_or(0);
            match size(&folder.join(&name), &mut seen).map(|bytes| bytes + kept) {
                // The running node has just deleted it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                bytes => all.push(Aside { name, core, shard, bytes: bytes.map_err(io_error(&folder))? }),
            }
        }
    }
    Ok(all)
}

/// Restores a replica that was set aside, for the next start. Sets aside its replacement.
pub fn restore(config: &Config, name: &str) -> Result<Aside, OfflineError> {
    let data = claim(config)?;
    let aside = find(config, name)?;
    let (shard, generation) = aside::of_name(name).expect("it was listed");
    let recovered = wal::disk::files::recover(&data.wal(aside.core), &wal_config(config, aside.core))?;
    let stream = StreamId(replica_id::stream_id(shard, generation));
    if !recovered.streams().any(|other| other == stream) {
        return Err(OfflineError::NoLog { core: aside.core, name: name.to_owned() });
    }
    let folder = data.core(aside.core);
    let replica_dirs = ReplicaDirs::new(folder.clone(), None);
    let restored = || {
        for (_, present) in replica_dirs.replicas()?.into_iter().filter(|replica| replica.0 == shard) {
            replica_dirs.set_aside(shard, present)?;
        }
        replica_dirs.take_back(name)
    };
    restored().map_err(io_error(&folder))?;
    Ok(aside)
}

/// Permanently removes a replica that was set aside. If the log still contains the replica, an empty
/// directory remains until the next start has removed it from the log.
pub fn remove(config: &Config, name: &str) -> Result<Aside, OfflineError> {
    let data = claim(config)?;
    let aside = find(config, name)?;
    let core = data.core(aside.core);
    ReplicaDirs::new(core.clone(), None).empty(name).map_err(io_error(&core))?;
    let replica = aside::of_name(name).expect("it was listed");
    let recovered = wal::disk::files::recover(&data.wal(aside.core), &wal_config(config, aside.core));
    let is_known = |recovered: &Recovered| {
        let damaged = recovered.damage.iter().flat_map(|damage| damage.streams.iter().copied());
        recovered.streams().chain(damaged).any(|stream| replica_id::of_stream(stream.0) == replica)
    };
    if recovered.is_ok_and(|recovered| !is_known(&recovered)) {
        let folder = core.join(name);
        files::remove(&folder).map_err(io_error(&folder))?;
    }
    Ok(aside)
}

/// Lets the node start without its missing logs and replica directories. The next start creates new replicas,
/// which get their data from the other nodes.
pub fn accept_loss(config: &Config) -> Result<Vec<Loss>, OfflineError> {
    let data = claim(config)?;
    let store = data.dir_status().store;
    let mut losses = Vec::new();
    for core in 0..data.cores() {
        let (folder, log) = (data.core(core), data.wal(core));
        let replica_dirs = ReplicaDirs::new(folder.clone(), None);
        let (_, verdict) = log_owner::examine(&data, core).map_err(io_error(&folder))?;
        match verdict {
            Verdict::Missing => {
                let owner = Owner { store, core, replaces_lost: true };
                log_owner::write(&log, &owner).map_err(io_error(&log))?;
                losses.push(Loss { core, shard: None });
            }
            // These files belong to another node or core. Only mounting the right disk can repair that.
            Verdict::Foreign => {}
            Verdict::Sound => {
                let recovered = wal::disk::files::recover(&log, &wal_config(config, core));
                let in_log = match recovered {
                    Ok(recovered) => Found::in_log(data.stage(), &recovered),
                    // The core was never started.
                    Err(FilesError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                };
                let sealed = replica_dirs.sealed().map_err(io_error(&folder))?;
                let folders = replica_dirs.replicas().map_err(io_error(&folder))?;
                for (shard, generation) in Plan::of(&Found { folders, sealed, ..in_log }).missing {
                    replica_dirs.set_aside(shard, generation).map_err(io_error(&folder))?;
                    losses.push(Loss { core, shard: Some(shard) });
                }
            }
        }
    }
    Ok(losses)
}

fn claim(config: &Config) -> Result<DataDir, OfflineError> {
    let dir = &config.node.data_dir;
    let identity = dir.join("IDENTITY");
    // `DataDir::claim` would create a new data directory.
    if !identity.exists() {
        return Err(OfflineError::NoData(dir.clone()));
    }
    if let Some(owner) = files::other_owner(&identity).map_err(io_error(&identity))? {
        return Err(OfflineError::OtherUser { path: dir.clone(), owner });
    }
    Ok(DataDir::claim(config)?)
}

fn find(config: &Config, name: &str) -> Result<Aside, OfflineError> {
    let found = list(config)?.into_iter().find(|aside| aside.name == name);
    found.ok_or_else(|| OfflineError::Unknown(name.to_owned()))
}

/// Returns the settings for reading the log of a stopped core.
pub fn wal_config(config: &Config, core: u32) -> WalConfig {
    let core = u16::try_from(core).expect("validated: at most 512");
    WalConfig { recovery_mode: RecoveryMode::Quarantine, ..WalConfig::new(config.node.id, core) }
}

/// Returns the disk space of the files in a directory. A file with several names counts once: `seen` are the devices and
/// inodes so far.
fn size(path: &Path, seen: &mut HashSet<(u64, u64)>) -> io::Result<u64> {
    let about = std::fs::symlink_metadata(path)?;
    if !about.is_dir() {
        return Ok(if seen.insert((about.dev(), about.ino())) { occupied_bytes(&about) } else { 0 });
    }
    let mut bytes = 0;
    for entry in std::fs::read_dir(path)? {
        match size(&entry?.path(), seen) {
            Ok(more) => bytes += more,
            // The file is being removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::chown;

    use super::*;

    fn config_of(data_dir: &Path) -> Config {
        let shipped = include_str!("../../../../ringkv.toml");
        let mut config = Config::parse(shipped, Path::new("ringkv.toml")).expect("a valid file");
        config.node.data_dir = data_dir.to_owned();
        config
    }

    #[test]
    fn a_file_with_two_names_counts_once() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name| dir.path().join(name);
        std::fs::create_dir(path("snapshot")).expect("created");
        std::fs::write(path("a"), [0; 100])
            .and_then(|()| std::fs::write(path("b"), [0; 10]))
            .expect("written");
        std::fs::hard_link(path("a"), path("snapshot/a")).expect("linked");
        std::fs::File::create(path("hole")).and_then(|file| file.set_len(1 << 20)).expect("created");
        assert_eq!(size(dir.path(), &mut HashSet::new()).expect("readable"), 110);
    }

    #[test]
    fn kept_log_counts_for_its_replica() {
        let dir = tempfile::tempdir().expect("a folder");
        for (folder, bytes) in [("lost-shard-1", 10), ("wal/lost-shard-1", 100), ("lost-shard-2", 20)] {
            let folder = dir.path().join("core-0").join(folder);
            files::ensure_dir(&folder).expect("created");
            files::write(&folder.join("a"), &vec![1; bytes]).expect("written");
        }
        let listed = list(&config_of(dir.path())).expect("readable");
        assert_eq!(Vec::from_iter(listed.iter().map(|aside| aside.bytes)), [110, 20]);
    }

    #[test]
    fn the_data_of_another_user_is_not_changed() {
        let dir = tempfile::tempdir().expect("a folder");
        let identity = dir.path().join("IDENTITY");
        std::fs::write(&identity, "").expect("written");
        // Only root may change the owner of a file.
        if chown(&identity, Some(1234), None).is_err() {
            return;
        }
        let error = accept_loss(&config_of(dir.path())).expect_err("the node could not use its files");
        assert!(error.to_string().contains("sudo -u '#1234'"), "{error}");
        assert_eq!(files::names(dir.path()).expect("a folder"), ["IDENTITY"]);
    }
}
