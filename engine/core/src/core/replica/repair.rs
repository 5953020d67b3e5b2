//! The repair of a replica: its state, and the questions that the core asks about the condition of the group.

use raft::{Index, Nanos};

use super::gaps::Gaps;
use super::healing::Healing;
use super::intact::Copies;
use super::loss::Loss;
use super::{ApplyQueue, Digests, Members, Raft, Snapshots};
use crate::store::StorageEngine;

/// What a replica knows about damage to its data and its log, and how far their repair is.
#[derive(Debug)]
pub struct Repair {
    pub(crate) healing: Healing,
    pub(crate) copies: Copies,
    pub(crate) loss: Loss,
    pub(crate) gaps: Gaps,
}

impl Repair {
    /// Returns the state of a replica whose log ends at `last_index` when it starts.
    pub(super) fn new(is_empty: bool, last_index: Index, now: Nanos) -> Repair {
        Repair {
            healing: Healing::default(),
            copies: Copies::new(is_empty, now),
            loss: Loss::new(last_index),
            gaps: Gaps::default(),
        }
    }

    /// Panics unless the parts are consistent, and the healer follows what waits for it.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self, apply: &ApplyQueue) {
        let waits = apply.is_parked() || self.has_gap();
        assert!(
            self.healing.stage.is_active() || !waits,
            "the healer follows each replica that waits for a repair"
        );
        self.healing.check();
        self.healing.wants.check();
        self.copies.check();
        self.loss.check();
        self.gaps.check();
    }
}

/// A read-only view that tells which members are fit, intact and up to date. It sees no requests.
pub struct Health<'a> {
    pub(super) repair: &'a Repair,
    pub(super) raft: &'a Raft,
    pub(super) engine: &'a dyn StorageEngine,
    pub(super) members: &'a Members,
    pub(super) apply: &'a ApplyQueue,
    pub(super) snapshots: &'a Snapshots,
    pub(super) digests: &'a Digests,
}
