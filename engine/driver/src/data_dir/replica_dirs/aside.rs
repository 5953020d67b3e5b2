//! Directories set aside: those of lost replicas, and those that belonged to no replica at a start.
//!
//! ```text
//!   lost-shard-4/                 the former directory shard-4
//!   lost-shard-4-00000000abc/     the former directory shard-4-00000000abc
//!   lost-shard-4.1/               an earlier directory of the same name
//! ```
//!
//! Such a directory also *seals* its replica: while it exists, the replica's stream in the log is kept
//! unchanged, if there still is one, and the replica does not take part in its group. If a lost replica had
//! no directory, an empty one is created for this purpose.
//!
//! Invariants:
//! - setting a directory aside never deletes another one: an earlier one of the same name is renamed with a
//!   number;
//! - a directory set aside is deleted only when a working group has a successor (`core/damage/lost.rs`), or when an
//!   operator orders it.

use std::io;
use std::path::PathBuf;

use super::{ReplicaDirError, ReplicaDirs};
use crate::cluster::replica_id;
use crate::data_dir::kept_log;
use crate::host::files;
use crate::machine::Machine;

const PREFIX: &str = "lost-";
/// Limit on directories of the same name that are set aside.
const COPIES_MAX: u32 = 10_000;

/// Parses the name of a directory that was set aside into shard and generation.
pub fn of_name(name: &str) -> Option<(u32, u64)> {
    let name = name.strip_prefix(PREFIX)?;
    let (folder, copy) = name.split_once('.').unwrap_or((name, "1"));
    copy.parse::<u32>().ok()?;
    replica_id::of_folder(folder)
}

/// Returns the name of the directory that seals a replica.
pub fn name(shard: u32, generation: u64) -> String {
    format!("{PREFIX}{}", replica_id::folder(shard, generation))
}

impl ReplicaDirs {
    /// Lists the directories set aside, each with its replica.
    pub fn asides(&self) -> io::Result<Vec<(String, (u32, u64))>> {
        let names = files::names(&self.core)?;
        Ok(names.into_iter().filter_map(|name| of_name(&name).map(|replica| (name, replica))).collect())
    }

    /// Lists the sealed replicas. Directories with a number seal nothing: their replica may have been
    /// restored since.
    pub fn sealed(&self) -> io::Result<Vec<(u32, u64)>> {
        let seals = |aside: &(String, (u32, u64))| aside.0 == name(aside.1.0, aside.1.1);
        Ok(self.asides()?.into_iter().filter(seals).map(|(_, replica)| replica).collect())
    }

    /// Sets a replica's directory aside, durably, and seals the replica (see the module documentation).
    pub fn set_aside(&self, shard: u32, generation: u64) -> io::Result<()> {
        let from = self.replica(shard, generation);
        let name = name(shard, generation);
        if !from.exists() {
            return files::ensure_dir(&self.core.join(name));
        }
        let to = self.core.join(&name);
        self.free_name(&name)?;
        tracing::warn!(shard, from = %from.display(), to = %to.display(),
            "set a replica directory aside; it is deleted when a new replica of this node has replaced it; `ringkv \
             data list` shows all such directories");
        files::rename(&from, &to)?;
        files::sync(&self.core)
    }

    /// Renames a directory, if it exists, so that its name is free. It then no longer seals its replica.
    fn free_name(&self, name: &str) -> io::Result<()> {
        let folder = self.core.join(name);
        if !folder.exists() {
            return Ok(());
        }
        files::rename(&folder, &self.numbered(name)?)
    }

    /// Returns a free path with this name and a number.
    pub(super) fn numbered(&self, name: &str) -> io::Result<PathBuf> {
        let mut others = (1..COPIES_MAX).map(|copy| self.core.join(format!("{name}.{copy}")));
        Ok(others.find(|other| !other.exists()).ok_or(io::ErrorKind::AlreadyExists)?)
    }

    /// Restores the original name of a directory that was set aside, durably. The replica is then no longer
    /// sealed, even if another of its directories was set aside later.
    ///
    /// # Panics
    /// If `folder` is not the name of such a directory.
    pub fn take_back(&self, folder: &str) -> io::Result<()> {
        let (shard, generation) = of_name(folder).expect("a folder that was set aside");
        kept_log::remove(&self.core.join("wal"), &name(shard, generation))?;
        files::rename(&self.core.join(folder), &self.replica(shard, generation))?;
        self.free_name(&name(shard, generation))?;
        files::sync(&self.core)
    }

    /// Opens the state machine of a sealed replica in the directory that was set aside.
    pub fn open_sealed(
        &self,
        shard: u32,
        generation: u64,
        founders: raft::ConfState,
    ) -> Result<Machine, ReplicaDirError> {
        self.open_with(&self.core.join(name(shard, generation)), None, founders)
    }

    /// Opens the state machine of a replica that does not serve, such as a copy for a recovery. It has no log, and its
    /// value files are not collected.
    pub fn open_without_log(
        &self,
        shard: u32,
        generation: u64,
        founders: raft::ConfState,
    ) -> Result<Machine, ReplicaDirError> {
        self.open_with(&self.replica(shard, generation), None, founders)
    }

    /// True if the directory of a sealed replica is empty.
    pub fn is_bare(&self, shard: u32, generation: u64) -> bool {
        files::names(&self.core.join(name(shard, generation))).is_ok_and(|names| names.is_empty())
    }

    /// Deletes the content of a directory that was set aside. The directory itself stays and still seals its
    /// replica.
    pub fn empty(&self, name: &str) -> io::Result<()> {
        kept_log::remove(&self.core.join("wal"), name)?;
        let folder = self.core.join(name);
        files::names(&folder)?.iter().try_for_each(|name| files::remove(&folder.join(name)))
    }

    /// True if a replica never applied anything: it was not started yet, or its removal was interrupted.
    pub fn is_vacant(&self, shard: u32, generation: u64) -> bool {
        let machine = self.open_without_log(shard, generation, raft::ConfState::default());
        machine.is_ok_and(|machine| machine.applied().index == 0)
    }

    /// Deletes all directories set aside for a shard. Call it when a working group has a successor.
    pub(crate) fn forget_asides(&self, shard: u32) -> io::Result<()> {
        for (name, _) in self.asides()?.into_iter().filter(|(_, replica)| replica.0 == shard) {
            tracing::info!(shard, directory = name, "deleting the data of a replaced replica");
            kept_log::remove(&self.core.join("wal"), &name)?;
            files::remove(&self.core.join(name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica_dirs() -> (tempfile::TempDir, ReplicaDirs) {
        let dir = tempfile::tempdir().expect("a folder");
        let replica_dirs = ReplicaDirs::new(dir.path().to_owned(), None);
        (dir, replica_dirs)
    }

    fn make(replica_dirs: &ReplicaDirs, generation: u64, content: &str) {
        let folder = replica_dirs.replica(4, generation);
        files::ensure_dir(&folder).expect("made");
        std::fs::write(folder.join("content"), content).expect("written");
    }

    #[test]
    fn the_name_identifies_the_replica() {
        for (shard, generation) in [(4, 0), (0, 0xABC)] {
            assert_eq!(of_name(&name(shard, generation)), Some((shard, generation)));
            assert_eq!(of_name(&format!("{}.12", name(shard, generation))), Some((shard, generation)));
        }
        for other in ["shard-4", "lost-", "lost-shard-4.", "lost-shard-4.x", "lost-draft-shard-4"] {
            assert_eq!(of_name(other), None, "{other}");
        }
    }

    #[test]
    fn setting_aside_replaces_no_other_directory() {
        let (dir, replica_dirs) = replica_dirs();
        for content in ["first", "second", "third"] {
            make(&replica_dirs, 0, content);
            replica_dirs.set_aside(4, 0).expect("set aside");
        }
        let contents: Vec<String> = (replica_dirs.asides().expect("listed").into_iter())
            .map(|(name, _)| std::fs::read_to_string(dir.path().join(name).join("content")).expect("there"))
            .collect();
        assert_eq!(contents, ["third", "first", "second"]);
        replica_dirs.take_back("lost-shard-4").expect("taken back");
        assert_eq!(replica_dirs.replicas().expect("listed"), [(4, 0)]);
        assert_eq!(
            replica_dirs.sealed().expect("listed"),
            [],
            "older folders do not seal what was taken back"
        );
        replica_dirs.set_aside(4, 0).expect("set aside again");
        replica_dirs.take_back("lost-shard-4.2").expect("taken back");
        assert_eq!(
            std::fs::read_to_string(replica_dirs.replica(4, 0).join("content")).expect("there"),
            "second"
        );
        assert_eq!(
            replica_dirs.sealed().expect("listed"),
            [],
            "nor does the newest, if an older one was taken back"
        );
        make(&replica_dirs, 5, "of another generation");
        replica_dirs.set_aside(4, 5).expect("set aside");
        replica_dirs.forget_asides(3).expect("nothing of that shard");
        assert_eq!(replica_dirs.asides().expect("listed").len(), 3);
        replica_dirs.forget_asides(4).expect("removed");
        assert_eq!(replica_dirs.asides().expect("listed"), []);
        assert_eq!(replica_dirs.replicas().expect("listed"), [(4, 0)]);
    }

    #[test]
    fn a_replica_without_a_directory_is_sealed_by_an_empty_one() {
        let (_dir, replica_dirs) = replica_dirs();
        replica_dirs.set_aside(4, 7).expect("sealed");
        assert_eq!(replica_dirs.asides().expect("listed"), [(name(4, 7), (4, 7))]);
        replica_dirs.set_aside(4, 7).expect("sealed already");
        assert_eq!(replica_dirs.asides().expect("listed").len(), 1);
    }
}
