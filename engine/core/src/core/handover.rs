//! Handing over all leaderships of a core: when its log has become slow, when the disk is full, when it is
//! behind in applying entries, and during shutdown.
//!
//! A leader sends entries while its own write is in flight, so its groups do not wait for its disk. But the
//! cause of one slow write makes the next one slow, and each election, new group or restart waits for the
//! disk. So a core whose log takes longer than `slow_write` for a record, including the time in its queue,
//! hands its groups over to followers that keep up, as long as there are any. A log that cannot grow completes
//! no batch at all, so the time for which it has had no segment to write to counts as well.

use raft::Nanos;

use super::log::{Log, Slowness};
use super::shards::Shards;
use super::{Core, Effect};

/// Time for which a process that shuts down waits for other nodes to take over its groups.
const LEAVING_MAX: Nanos = Nanos::from_millis(3_000);
/// Ticks from the detection of a full disk until leaderships are handed over.
const FULL_TICKS: u32 = 3;
/// Ticks between two attempts to hand a group over.
const ATTEMPT_TICKS: u32 = 4;

/// A shutdown in progress.
pub(super) struct Shutdown {
    /// Time until which this core waits for other nodes to take over its leaderships.
    deadline: Nanos,
    is_complete: bool,
}

impl Shutdown {
    /// Returns true once, when the core has stopped: it leads no group that another replica could lead, and its log is
    /// idle.
    fn completes(&mut self, shards: &Shards, log: &Log, now: Nanos) -> bool {
        let leads = || shards.hosted().any(|replica| replica.raft.best_successor().is_some());
        let completes = !self.is_complete && (now >= self.deadline || (log.is_idle() && !leads()));
        self.is_complete |= completes;
        completes
    }
}

impl Core {
    /// Starts the shutdown: hands over all leaderships.
    pub(super) fn on_shutdown(&mut self) {
        let deadline = self.now.saturating_add(LEAVING_MAX);
        self.shutdown.get_or_insert(Shutdown { deadline, is_complete: false });
        self.hand_over_all(true);
    }

    pub(super) fn tick_handover(&mut self) {
        let Slowness { is_slow, is_stuck } = self.log.check(self.now, self.config.tuning.slow_write);
        // The disks of a cluster fill at the same rate. The core must first get the other nodes' reports to know
        // whether they are in better condition.
        let is_full = is_stuck || self.has_no_room();
        self.disks.full_ticks = if is_full { self.disks.full_ticks.saturating_add(1) } else { 0 };
        // A backlog covers only the apply lane, not the entries that wait in the log.
        let leads_late = self.lack.is_lacking
            && self.shards.hosted().any(|it| it.leads_late(self.config.inflight_bytes_max));
        let is_urgent = match self.shutdown {
            Some(_) => self.clocks.every(ATTEMPT_TICKS),
            None => is_slow || self.has_bad_disk() || self.disks.full_ticks > FULL_TICKS || leads_late,
        };
        if is_urgent || (self.shutdown.is_none() && self.backlogs.should_hand_over()) {
            self.hand_over_all(is_urgent);
        }
        if self.shutdown.as_mut().is_some_and(|it| it.completes(&self.shards, &self.log, self.now)) {
            self.effects.push(Effect::Stopped);
        }
    }

    fn hand_over_all(&mut self, is_urgent: bool) {
        let is_stopping = self.shutdown.is_some();
        for shard in self.shards.led() {
            if !is_urgent && !self.backlogs.delays(self.shards.replica(shard)) {
                continue;
            }
            // The next leader would begin the snapshot again. Under overload, a large one would never arrive.
            if !is_urgent && self.sending.is_awaited(self.shards.replica(shard).id, self.now) {
                continue;
            }
            // While a disk stays full, hibernating groups are not woken again and again without effect.
            if !is_stopping && !self.conditions().is_another_node_better(self.shards.replica(shard)) {
                continue;
            }
            // The leader of a hibernating group does not know which replicas are healthy. The answers to its
            // first heartbeats show that.
            self.shards.wake(shard, self.now);
            let successor = self.conditions().successor(self.shards.replica(shard), is_stopping);
            let Some(successor) = successor else { continue };
            // If Raft refuses, a later attempt follows.
            if self.shards.replica_mut(shard).raft.transfer_leader(successor).is_ok() {
                tracing::info!(shard, to = successor.0, "transferring the leadership");
                self.counters.handovers += 1;
            }
            self.shards.touch(shard);
        }
    }
}
