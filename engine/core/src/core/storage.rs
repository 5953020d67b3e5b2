//! The way of entries to the disk and back: the log and its history, the apply lane, snapshots, and the removal of what is
//! no longer needed.

pub(super) mod apply;
pub(super) mod collection;
pub(super) mod compaction;
pub(super) mod expiry;
pub(super) mod fetches;
pub(super) mod history;
pub(super) mod log;
pub(super) mod pacing;
pub(super) mod snapshots;
pub(super) mod stuck;
