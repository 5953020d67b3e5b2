//! When a core hands its leaderships over: when its log has become slow, when the disk is full, when it is
//! behind in applying or compacting entries, when its clock is wrong or a replica is damaged, and during shutdown.
//!
//! A leader sends entries while its own write is in flight, so its groups do not wait for its disk. But the
//! cause of one slow write makes the next one slow, and each election, new group or restart waits for the
//! disk. So a core whose log takes longer than `slow_write` for a record, including the time in its queue,
//! hands its groups over to followers that keep up, as long as there are any. A log that cannot grow completes
//! no batch at all, so the time for which it has had no segment to write to counts as well.

use raft::{Nanos, Term};

use super::leaders::Reason;
use crate::core::local::{Local, local};
use crate::core::overload::condition::{Conditions, conditions};
use crate::core::replica::Replica;
use crate::core::storage::log::Slowness;
use crate::core::{Core, Effect, Pressure};

/// Time for which a process that shuts down waits for other nodes to take over its groups.
const LEAVING_MAX: Nanos = Nanos::from_millis(3_000);
/// Ticks from the detection of a full disk until leaderships are handed over.
const FULL_TICKS: u32 = 3;
/// Ticks between two attempts to hand a group over: during shutdown, and because of compactions, damage or a wrong clock.
const ATTEMPT_TICKS: (u32, u32) = (4, 10);

/// A shutdown in progress.
pub(crate) struct Shutdown {
    /// Time until which this core waits for other nodes to take over its leaderships.
    deadline: Nanos,
    /// The shards that it led at the beginning, in order, with their terms.
    led: Vec<(u32, Term)>,
    is_complete: bool,
}

impl Shutdown {
    /// True if any other voter may get this leadership. One that has arrived during the shutdown goes only to a better voter, because
    /// the others may be shutting down too.
    pub(crate) fn ends_leadership(&self, leader: &Replica) -> bool {
        self.led.binary_search(&(leader.id.shard, leader.raft.term())).is_ok()
    }

    /// Reports once that the core has stopped.
    fn complete_if_due(&mut self, has_left: bool, now: Nanos, effects: &mut Vec<Effect>) {
        if !self.is_complete && (has_left || now >= self.deadline) {
            self.is_complete = true;
            effects.push(Effect::Stopped);
        }
    }
}

impl Core {
    /// Starts the shutdown: hands over all leaderships.
    pub(crate) fn on_shutdown(&mut self) {
        let deadline = self.now.saturating_add(LEAVING_MAX);
        let led: Vec<_> = self
            .shards
            .led()
            .into_iter()
            .map(|shard| (shard, self.shards.replica(shard).raft.term()))
            .collect();
        assert!(led.is_sorted(), "the shards are searched by bisection");
        self.shutdown.get_or_insert(Shutdown { deadline, led, is_complete: false });
        self.cluster.peers.send_condition(
            self.condition(),
            self.throttle.own().0,
            self.now,
            &mut self.effects,
        );
        conditions!(self).hand_over_all(Reason::Shutdown, &mut local!(self), |_| true);
    }

    pub(crate) fn tick_handover(&mut self) {
        let Slowness { is_slow, is_stuck } = self.log.check(self.now, self.config.tuning.slow_write);
        // The disks of a cluster fill at the same rate. The core must first get the other nodes' reports to know
        // whether they are in better condition.
        let is_full = is_stuck || self.disks.has_no_room(&self.log);
        self.disks.full_ticks = if is_full { self.disks.full_ticks.saturating_add(1) } else { 0 };
        if self.shutdown.is_some() {
            let has_left = conditions!(self).leave(&mut local!(self));
            if let Some(shutdown) = &mut self.shutdown {
                shutdown.complete_if_due(has_left, self.now, &mut self.effects);
            }
            return;
        }
        // A backlog covers only the apply lane, not the entries that wait in the log.
        let leads_late = self.lack.is_lacking
            && self.shards.hosted().any(|it| it.leads_late(self.config.inflight_bytes_max));
        let has_bad_disk = is_slow || self.log.is_slow || self.disks.full_ticks > FULL_TICKS;
        let (conditions, local) = (conditions!(self), &mut local!(self));
        if has_bad_disk {
            conditions.hand_over_all(Reason::Disk, local, |_| true);
        } else if leads_late || self.backlogs.should_hand_over() {
            // The next leader would begin a snapshot again. Under overload, a large one would never arrive.
            conditions.hand_over_all(Reason::Backlog, local, |leader| {
                leads_late || (self.backlogs.delays(leader) && !self.sending.is_awaited(leader.id, self.now))
            });
        }
        if self.cluster.clocks.every(ATTEMPT_TICKS.1) {
            conditions.hand_over_all(Reason::Backlog, local, |leader| {
                self.throttle.compaction > Pressure::NONE && !self.sending.is_awaited(leader.id, self.now)
            });
            conditions.hand_over_all(Reason::Damage, local, |it| {
                it.health().unfitness_of(it.raft.id(), self.now).is_some()
            });
            conditions.hand_over_all(Reason::Clock, local, |_| conditions.clocks.is_wrong);
        }
    }
}

impl Conditions<'_> {
    fn hand_over_all(&self, reason: Reason, local: &mut Local<'_>, is_due: impl Fn(&Replica) -> bool) {
        for shard in local.shards.matching(|it| it.raft.is_leader() && is_due(it)) {
            self.hand_over(shard, reason, local);
        }
    }

    /// Continues a shutdown. Returns true if the core leads no group that another voter should lead, and its log is idle.
    fn leave(&self, local: &mut Local<'_>) -> bool {
        if self.clocks.every(ATTEMPT_TICKS.0) {
            self.hand_over_all(Reason::Shutdown, local, |_| true);
        }
        let mut led = local.shards.hosted().filter(|it| it.raft.is_leader());
        !led.any(|it| self.successor(it, Reason::Shutdown).is_some()) && local.log.is_idle()
    }
}
