//! The files of a replica that runs without its database (`core/replica/absent.rs`).
//!
//! The damaged database stays in its place, where each start and `ringkv recover` try it again. It is set aside only while a
//! complete copy is installed.
//!
//! The roster has a twin, because a replica that loses both its database and its roster loses its vote too.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use super::ReplicaDirs;
use crate::data_dir::roster::{ROSTERS, Roster};
use crate::data_dir::start_plan::Held;
use crate::host::files;
use crate::store::StorageEngine;

/// A repair holds this alone, so that it does not overwrite a newer roster.
static RECORDING: RwLock<()> = RwLock::new(());

/// Writes a roster into the directory of a replica that has no name yet.
pub(super) fn write_first_roster(draft: &Path, roster: &Roster) -> io::Result<()> {
    ROSTERS.iter().try_for_each(|name| files::write(&draft.join(name), &roster.encode()))
}

impl ReplicaDirs {
    /// Reads the copies of a replica's roster from the disk; `None` for one that is missing or damaged.
    fn rosters(&self, (shard, generation): Held) -> [Option<Roster>; 2] {
        ROSTERS.map(|name| {
            let path = self.replica(shard, generation).join(name);
            files::forget_pages(&File::open(&path).ok()?, 0, 0);
            Roster::decode(&fs::read(path).ok()?)
        })
    }

    /// Returns the roster of a replica, unless both copies are missing or damaged.
    pub fn roster(&self, held: Held) -> Option<Roster> {
        self.rosters(held).into_iter().flatten().next()
    }

    /// Records a roster durably. If that fails, as on a full disk, it deletes the former one, which would mislead a start.
    pub fn record_roster(&self, (shard, generation): Held, roster: &Roster) -> io::Result<()> {
        let _recording = RECORDING.read().unwrap_or_else(PoisonError::into_inner);
        let dir = self.replica(shard, generation);
        // An installed snapshot is a new database.
        self.note_owner(&dir, shard);
        let paths = ROSTERS.map(|name| dir.join(name));
        paths.iter().try_for_each(|path| files::replace(path, &roster.encode())).or_else(|error| {
            tracing::warn!(shard, %error, "cannot record the members of a replica; the next start tries again");
            paths.iter().rev().try_for_each(|path| files::if_present(files::remove_file(path)).map(drop))?;
            files::if_present(files::sync(&dir)).map(drop)
        })
    }

    /// Writes a damaged or older copy of a roster again from the other one. Only a start `creates` a missing one: later, its replica
    /// may be being removed.
    pub fn repair_roster(&self, held: Held, creates: bool) {
        let need = || match self.rosters(held) {
            [None, Some(roster)] => Some((0, roster, true)),
            [Some(roster), twin] if twin.as_ref() != Some(&roster) => Some((1, roster, twin.is_none())),
            _ => None,
        };
        let repairing = need().map(|_| RECORDING.write().unwrap_or_else(PoisonError::into_inner));
        let Some((copy, roster, is_unreadable)) = repairing.as_ref().and_then(|_| need()) else { return };
        let path = self.replica(held.0, held.1).join(ROSTERS[copy]);
        if path.exists() && is_unreadable {
            tracing::error!(path = %path.display(), "a file was damaged, and is written again; check the disk");
        }
        if (creates || path.exists())
            && let Err(error) = files::replace(&path, &roster.encode())
        {
            tracing::warn!(path = %path.display(), %error, "cannot write a file again; the next start tries again");
            // An older copy would mislead a start.
            let _ = files::remove_file(&path);
        }
    }

    /// Deletes a database that cannot be opened. A start takes any remains for damaged, and an empty one for behind its log.
    pub(crate) fn remove_store(&self, (shard, generation): Held) -> io::Result<()> {
        files::remove(&self.replica(shard, generation).join("store"))
    }

    /// Replaces the database of a replica with a new one, if `fill` succeeds in that. A crash leaves the former one set aside.
    pub(crate) fn replace_store<T>(
        &self,
        (shard, generation): Held,
        fill: impl FnOnce(Arc<dyn StorageEngine>) -> Option<T>,
    ) -> io::Result<Option<T>> {
        let dir = self.replica(shard, generation);
        let aside = self.numbered(&super::aside::name(shard, generation))?;
        let (store, former) = (dir.join("store"), aside.join("store"));
        files::ensure_dir(&store)?;
        files::ensure_dir(&aside)?;
        files::rename(&store, &former)?;
        let filled = files::sync(&aside).and_then(|()| files::sync(&dir)).and_then(|()| {
            let engine = self.open_store(shard, generation).map_err(io::Error::other)?;
            let filled = fill(engine.clone());
            if filled.is_none() {
                engine.destroy().map_err(io::Error::other)?;
            }
            Ok(filled)
        });
        if !matches!(filled, Ok(Some(_))) {
            files::remove(&store)?;
            files::rename(&former, &store)?;
            files::sync(&dir)?;
        }
        if let Err(error) = files::remove(&aside) {
            tracing::warn!(shard, %error, "cannot delete a damaged database that a copy has replaced");
        }
        filled
    }
}
