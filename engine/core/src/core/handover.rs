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
use super::log::Slowness;
use super::replica::Replica;
use super::{Core, Effect, Pressure};

/// Time for which a process that shuts down waits for other nodes to take over its groups.
const LEAVING_MAX: Nanos = Nanos::from_millis(3_000);
/// Ticks from the detection of a full disk until leaderships are handed over.
const FULL_TICKS: u32 = 3;
/// Ticks between two attempts to hand a group over: during shutdown, and because of compactions, damage or a wrong clock.
const ATTEMPT_TICKS: (u32, u32) = (4, 10);

/// A shutdown in progress.
pub(super) struct Shutdown {
    /// Time until which this core waits for other nodes to take over its leaderships.
    deadline: Nanos,
    /// The shards that it led at the beginning, in order, with their terms.
    led: Vec<(u32, Term)>,
    is_complete: bool,
}

impl Shutdown {
    /// True if any other voter may get this leadership. One that has arrived during the shutdown goes only to a better voter, because
    /// the others may be shutting down too.
    pub fn ends_leadership(&self, leader: &Replica) -> bool {
        self.led.binary_search(&(leader.id.shard, leader.raft.term())).is_ok()
    }
}

impl Core {
    /// Starts the shutdown: hands over all leaderships.
    pub(super) fn on_shutdown(&mut self) {
        let deadline = self.now.saturating_add(LEAVING_MAX);
        let led = self
            .shards
            .led()
            .into_iter()
            .map(|shard| (shard, self.shards.replica(shard).raft.term()))
            .collect();
        self.shutdown.get_or_insert(Shutdown { deadline, led, is_complete: false });
        self.peers.send_condition(self.conditions().own, self.throttle.own().0, self.now, &mut self.effects);
        self.hand_over_all(Reason::Shutdown, |_, _| true);
    }

    pub(super) fn tick_handover(&mut self) {
        let Slowness { is_slow, is_stuck } = self.log.check(self.now, self.config.tuning.slow_write);
        // The disks of a cluster fill at the same rate. The core must first get the other nodes' reports to know
        // whether they are in better condition.
        let is_full = is_stuck || self.has_no_room();
        self.disks.full_ticks = if is_full { self.disks.full_ticks.saturating_add(1) } else { 0 };
        if self.shutdown.is_some() {
            return self.tick_shutdown();
        }
        // A backlog covers only the apply lane, not the entries that wait in the log.
        let leads_late = self.lack.is_lacking
            && self.shards.hosted().any(|it| it.leads_late(self.config.inflight_bytes_max));
        if is_slow || self.has_bad_disk() || self.disks.full_ticks > FULL_TICKS {
            self.hand_over_all(Reason::Disk, |_, _| true);
        } else if leads_late || self.backlogs.should_hand_over() {
            // The next leader would begin a snapshot again. Under overload, a large one would never arrive.
            self.hand_over_all(Reason::Backlog, |core, leader| {
                leads_late || (core.backlogs.delays(leader) && !core.sending.is_awaited(leader.id, core.now))
            });
        }
        if self.clocks.every(ATTEMPT_TICKS.1) {
            self.hand_over_all(Reason::Backlog, |core, leader| {
                core.throttle.compaction > Pressure::NONE && !core.sending.is_awaited(leader.id, core.now)
            });
            self.hand_over_all(Reason::Damage, |core, it| {
                it.health().unfitness_of(it.raft.id(), core.now).is_some()
            });
            self.hand_over_all(Reason::Clock, |core, _| core.clocks.is_wrong);
        }
    }

    /// Reports once that the core has stopped: it leads no group that another voter should lead, and its log is idle.
    fn tick_shutdown(&mut self) {
        if self.clocks.every(ATTEMPT_TICKS.0) {
            self.hand_over_all(Reason::Shutdown, |_, _| true);
        }
        let leads = self
            .shards
            .hosted()
            .filter(|it| it.raft.is_leader())
            .any(|it| self.conditions().successor(it, Reason::Shutdown).is_some());
        let may_stop = |it: &&mut Shutdown| self.now >= it.deadline || (self.log.is_idle() && !leads);
        if let Some(shutdown) = self.shutdown.as_mut().filter(|it| !it.is_complete).filter(may_stop) {
            shutdown.is_complete = true;
            self.effects.push(Effect::Stopped);
        }
    }

    fn hand_over_all(&mut self, reason: Reason, is_due: impl Fn(&Core, &Replica) -> bool) {
        for shard in self.shards.matching(|it| it.raft.is_leader() && is_due(self, it)) {
            self.hand_over(shard, reason);
        }
    }
}
