//! Checks that the cursors of a replica only grow and keep their order:
//! `purged <= applied_durable <= applied <= min(committed, flushed)` and `flushed <= last`.

use super::super::confusion::TERM_ABSURD;
use super::{Verdict, violated};
use crate::core::Core;
use crate::core::replica::Replica;

/// Cursors of a replica after its core's last turn.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cursors {
    /// Index up to which the log was purged.
    pub purged: u64,
    /// Index up to which the state machine survives a crash, according to its engine.
    pub durable: u64,
    /// Applied index, according to the core.
    pub applied: u64,
    /// Committed index, according to the core.
    pub committed: u64,
    /// Flushed index, according to the core.
    pub flushed: u64,
}

impl Cursors {
    /// Checks the replica after a turn. `on_disk` is the last index on disk, according to the disk.
    pub fn observe(&mut self, core: &Core, replica: &Replica, on_disk: u64) -> Verdict {
        let log = core.log();
        let stream = replica.log().stream();
        let now = Cursors {
            purged: log.first_index(stream) - 1,
            // The driver has destroyed a damaged copy, and its core is about to hear of that.
            durable: replica.engine.applied_durable().map_or(self.durable, |applied| applied.index),
            applied: replica.raft.applied().0,
            committed: replica.raft.committed().0,
            flushed: replica.raft.flushed().0,
        };
        if replica.raft.term().0 >= TERM_ABSURD {
            let detail = format!("replica {} is in term {}", replica.raft.id(), replica.raft.term());
            return violated("no term starts without an election", detail);
        }
        let before = std::mem::replace(self, now);
        let last = replica.raft.last_index().0;
        let ordered = now.purged <= now.durable
            && now.applied <= now.committed.min(now.flushed)
            && now.flushed <= on_disk.max(now.purged)
            && now.flushed <= last;
        if !ordered {
            let detail =
                format!("replica {} is at {now:?}, on disk {on_disk}, last {last}", replica.raft.id());
            return violated("cursors keep their order", detail);
        }
        let grew = before.purged <= now.purged
            && before.durable <= now.durable
            && before.applied <= now.applied
            && before.committed <= now.committed;
        if !grew {
            let detail = format!("replica {} went from {before:?} to {now:?}", replica.raft.id());
            return violated("cursors only grow", detail);
        }
        Ok(())
    }
}
