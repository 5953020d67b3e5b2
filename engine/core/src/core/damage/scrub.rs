//! The core's part in the scrub of its files, which the driver reads.
//!
//! A start would seal the replicas that have records in a damaged segment of the log. So the core releases that segment at once:
//! its state machines are flushed, and its replicas drop their entries up to there. Until then they count as damaged.

use std::cell::RefCell;
use std::mem::replace;
use std::rc::Rc;

use raft::Index;
use wal::{SegmentId, Wal};

use crate::core::Effect;
use crate::core::cluster::clocks::Clocks;
use crate::core::cluster::facts::Facts;
use crate::core::shards::Shards;
use crate::core::storage::compaction::query_durable;

/// Ticks between two rounds.
const ROUND_TICKS: u32 = 5;

/// The state of the scrub.
pub struct Scrub {
    /// The log. The driver only verifies it.
    pub wal: Rc<RefCell<Wal>>,
    /// True if a driver runs the passes.
    pub is_served: bool,
    /// True if an operator or a shard wants a pass. The driver clears it, and sets `is_hurried` during that pass.
    pub is_requested: bool,
    pub is_hurried: bool,
    /// True while the log has a damaged segment.
    pub(crate) is_releasing: bool,
    /// True if the damage that the node's start found was still unresolved in the last round. A pass reads nothing then.
    was_unread: bool,
}

impl Scrub {
    pub(crate) fn new(wal: Rc<RefCell<Wal>>) -> Scrub {
        Scrub {
            wal,
            is_served: false,
            is_requested: false,
            is_hurried: false,
            is_releasing: false,
            was_unread: false,
        }
    }

    /// True until the pass ends that an operator wants.
    pub fn is_busy(&self) -> bool {
        self.is_requested || self.is_hurried
    }

    /// True if the requested passes have ended, and the log no longer has the damage that they found.
    pub(crate) fn is_log_intact(&self) -> bool {
        let is_unread = self.was_unread || self.wal.borrow().is_damaged();
        !(is_unread || self.is_releasing || (self.is_served && self.is_busy()))
    }

    /// Notes that a segment is damaged.
    pub fn note_damaged(&mut self, segment: SegmentId) {
        let mut wal = self.wal.borrow_mut();
        wal.note_damaged(segment);
        self.is_releasing |= wal.damaged_segment().is_some();
    }

    /// Releases the damaged segments. A log that `is_confined` needs all the room in the one that it writes.
    pub(crate) fn tick(
        &mut self,
        facts: Facts<'_>,
        clocks: &Clocks,
        is_confined: bool,
        shards: &mut Shards,
        effects: &mut Vec<Effect>,
    ) {
        if !clocks.every(ROUND_TICKS) {
            return;
        }
        let is_unread = self.wal.borrow().is_damaged();
        self.is_requested |= replace(&mut self.was_unread, is_unread) && !is_unread && self.is_served;
        let damaged = self.wal.borrow().damaged_segment();
        let was_releasing = replace(&mut self.is_releasing, damaged.is_some());
        let Some(segment) = damaged else {
            if was_releasing {
                tracing::info!(core = facts.config.core, "the log no longer needs its damaged segments");
                // They may have become value files.
                shards.hosted().for_each(|replica| replica.engine.scrub());
            }
            return;
        };
        for replica in shards.hosted_mut() {
            replica.repair.copies.doubt_log();
            let pinned = self.wal.borrow().last_index_through(replica.log().stream(), segment);
            let Some(pinned) = pinned.map(Index) else { continue };
            let durable = replica.retention.durable;
            if durable < pinned && pinned <= replica.raft.applied() {
                query_durable(replica, true, facts.now, effects);
            }
            if !facts.reports.is_splitting(replica, facts.map) {
                replica.compact_to(pinned.min(durable));
            }
        }
        if !is_confined {
            self.wal.borrow_mut().leave_damaged_segment();
        }
    }
}
