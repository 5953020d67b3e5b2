//! The part of an identity that [`crate::data_dir::standing`] needs and decides.

use std::time::SystemTime;

use super::{DataDir, DataDirError, StoreId, io};
use crate::cluster::timeline::Timeline;
use crate::data_dir::standing::{History, Superseded};
use crate::data_dir::{stamp, undone};

/// The stamp that has the peer address and the timeline of a confirmed move. So a copy of it confirms nothing.
const MOVED: &str = "MOVED";

impl DataDir {
    /// Returns what the directory knows about its past. Blocks.
    pub fn history(&self) -> History {
        let undone = undone::all(&self.path).unwrap_or_default();
        let has_moved = self.moved_to().is_some();
        let identity = self.identity();
        let settled_ms = identity.settled_ms.unwrap_or(0);
        History {
            former_ids: identity.former_ids.clone(),
            undone,
            settled_ms,
            has_moved,
            first_level: identity.first_level,
        }
    }

    /// Records durably that the node has moved to this peer address, and that no original of it will start again.
    pub fn confirm_move(&self, address: &str) -> Result<(), DataDirError> {
        let timeline = self.identity().timeline;
        stamp::write(&self.path.join(MOVED), &(address, timeline)).map_err(io("write to", &self.path))
    }

    /// Returns the peer address of the last confirmed move in the present timeline. Blocks.
    pub fn moved_to(&self) -> Option<String> {
        let ((address, timeline), is_original) = stamp::read::<(String, Timeline)>(&self.path.join(MOVED))?;
        (is_original && timeline == self.identity().timeline).then_some(address)
    }

    /// Records durably the ids of the cluster before its recovery, for a node that has entered it afterwards.
    pub fn note_former_ids(&self, ids: &[StoreId]) -> Result<(), DataDirError> {
        self.change(|identity| identity.former_ids = ids.to_vec())
    }

    /// Returns why the directory must not serve. A recovery that was undone supersedes nothing.
    pub fn superseded(&self) -> Option<Superseded> {
        let superseded = self.identity().superseded;
        superseded.filter(|it| match it {
            Superseded::Recovered { timeline, .. } => !self.history().undone.contains(timeline),
            _ => true,
        })
    }

    /// Records durably that the directory must not serve. `former` is the peer address from which it has just moved.
    pub fn supersede(&self, superseded: Superseded, former: Option<String>) -> Result<(), DataDirError> {
        self.change(|identity| {
            if identity.superseded.replace(superseded).is_none() {
                identity.home = former.filter(|_| matches!(superseded, Superseded::Claimed { .. }));
            }
        })
    }

    /// Returns the peer address at which a superseded directory may serve again. A single node that was claimed right after a
    /// move may be a disk in the wrong machine, and is no second cluster in its own.
    pub fn home(&self) -> Option<String> {
        self.identity().home.clone()
    }

    /// Ends the claim on the directory, if the node has this peer address again.
    pub fn return_home(&self, address: &str) -> Result<(), DataDirError> {
        if self.home().as_deref() != Some(address) {
            return Ok(());
        }
        self.change(|identity| (identity.superseded, identity.home) = (None, None))
    }

    /// Records durably that the recovery which has superseded the directory was undone, if `theirs` says so.
    pub fn follow_undo(&self, theirs: &History) -> Result<(), DataDirError> {
        match self.superseded() {
            Some(Superseded::Recovered { timeline, .. }) if theirs.undone.contains(&timeline) => {
                undone::add(&self.path, timeline).map_err(io("write to", &self.path))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the wall clock in milliseconds.
pub(super) fn now_ms() -> Option<u64> {
    SystemTime::UNIX_EPOCH.elapsed().ok()?.as_millis().try_into().ok()
}
