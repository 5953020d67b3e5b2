//! The backlog of a core in time, and what follows from it: leaders hold writes back (`throttle`), followers report to
//! their leaders (`replica/pace`), and a core that is behind hands its leaderships over (`handover`).
//!
//! The replicas of a core share its apply threads. So a replica needs about its own backlog times the number of replicas
//! that have one, or the sum of all if that is less. A shard with little to apply does not wait for the others.
//!
//! A replica with a **long command** has a thread of its own. Its entries are no backlog of the core, its shard takes no
//! further writes, and it costs no other shard its leader.

use std::collections::BTreeMap;

use net::peer::Pace;
use raft::Nanos;

use super::catch_up::CatchUp;
use crate::cluster::replica_id;
use crate::core::cluster::peers::Peers;
use crate::core::replica::{Load, Replica};
use crate::core::shards::Shards;
use crate::core::{APPLY_LONG, Cause, Effect, Pressure};

/// The backlog that a leader may have. It is less than a follower's, because clients wait for it, and must get their answers
/// also if the leader suddenly becomes several times slower.
const OWN_BACKLOG_MAX: Nanos = Nanos::from_millis(125);
/// Bytes that the leaders of a core may have uncommitted, however slowly they commit.
const UNCOMMITTED_BYTES_MIN: u64 = 4 << 20;
/// Age of an unapplied entry from which its core is late.
const LATE_AGE: Nanos = Nanos::from_millis(750);
/// Times for which a core must be late until it is behind, and until it hands over. Between the two it learns whether
/// the other cores are behind too.
const BEHIND_AFTER: Nanos = Nanos::from_millis(250);
const HAND_OVER_AFTER: Nanos = Nanos::from_millis(1_000);
const _: () = assert!(BEHIND_AFTER.0 < HAND_OVER_AFTER.0, "a core first learns whether others are behind");
/// Time for which a core that was behind gets no leadership. So the first to finish a long command does not get all.
const BEHIND_STAYS: Nanos = Nanos::from_millis(5_000);

const _: () = assert!(APPLY_LONG.0 > OWN_BACKLOG_MAX.0);

/// The backlog of a core.
#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    total: Load,
    /// True if a follower sets the pace of any leader, or a replica has a long command.
    is_paced: bool,
    /// Time for which the core has been late, less the time since, in whole ticks: a pause of the process does not count.
    late_for: Nanos,
    /// The same without the replicas that have a long command.
    slow_for: Nanos,
    behind_until: Nanos,
    catch_up: CatchUp,
    /// The pressure that the core asks of the leaders of all its replicas (`history/transfers`).
    pub asked: Pressure,
}

impl Backlogs {
    /// Takes note that the entries of a replica have changed.
    pub(crate) fn recount(&mut self, replica: &mut Replica) {
        self.is_paced |= replica.pacing.is_paced();
        let mut new = replica.writes.unapplied(&replica.apply.backlog);
        if replica.apply.backlog.is_long {
            (new.backlog, new.replicas, self.is_paced) = (0, 0, true);
        }
        let (old, total) = (std::mem::replace(&mut replica.load, new), &mut self.total);
        total.backlog = total.backlog + new.backlog - old.backlog;
        total.replicas = total.replicas + new.replicas - old.replicas;
        total.uncommitted_bytes = total.uncommitted_bytes + new.uncommitted_bytes - old.uncommitted_bytes;
    }

    /// Takes note that the running jobs of some shards take long.
    pub(crate) fn on_long_jobs(&mut self, shards: &mut Shards, long: &[u32]) {
        for shard in long {
            let Some(replica) = shards.get_mut(*shard) else { continue };
            replica.apply.note_long();
            self.recount(replica);
        }
    }

    /// Returns a replica's part of a round: an equal one, or its part of the backlog if that is more. With equal parts
    /// alone, a long backlog would take many times its estimate beside shards that are refilled.
    pub(crate) fn part_of(&self, round: Nanos, replica: &Replica, now: Nanos) -> Nanos {
        let percent = replica.load.backlog / self.total.backlog.div_ceil(100).max(1);
        // Clients wait for a leader, whose estimate must hold although the other parts add up to more than a round.
        // If it has failed, they must get their answers before they repeat their writes, also after a handover.
        let is_overdue = replica.writes.awaits_apply() && replica.apply.backlog.age(now) >= LATE_AGE;
        let weight = if is_overdue { 4 } else { 1 + u64::from(replica.raft.is_leader()) };
        let parts = self.total.replicas.div_ceil(weight);
        Nanos((round.0 / parts.max(1)).max(round.0 * percent / 100))
    }

    /// True if [`Self::obstacle`] may find one.
    pub(crate) fn may_hold(&self) -> bool {
        self.total.backlog > OWN_BACKLOG_MAX.0
            || self.total.uncommitted_bytes > UNCOMMITTED_BYTES_MIN
            || self.is_paced
    }

    /// Returns the reason why a leader should propose no further write now.
    pub fn obstacle(&self, leader: &Replica) -> Option<Cause> {
        if self.time_to_drain(leader) > OWN_BACKLOG_MAX || leader.pacing.is_spent() {
            return Some(Cause::Apply);
        }
        if leader.pacing.is_braked() {
            return Some(Cause::CatchUp);
        }
        let is_full = self.total.uncommitted_bytes > UNCOMMITTED_BYTES_MIN
            && leader.load.uncommitted_bytes > leader.pacing.committed_bytes;
        is_full.then_some(Cause::Replication)
    }

    fn time_to_drain(&self, replica: &Replica) -> Nanos {
        if replica.apply.backlog.is_long {
            return APPLY_LONG;
        }
        Nanos(self.total.backlog.min(replica.load.backlog.saturating_mul(self.total.replicas)))
    }

    /// True if the core applies entries late, or has done so recently. It should get no leadership.
    pub fn is_behind(&self, now: Nanos) -> bool {
        now < self.behind_until
    }

    pub(crate) fn should_hand_over(&self) -> bool {
        self.late_for >= HAND_OVER_AFTER
    }

    /// True if the reason for [`Self::should_hand_over`] concerns this leader.
    pub fn delays(&self, leader: &Replica) -> bool {
        self.slow_for >= HAND_OVER_AFTER || leader.apply.backlog.is_long
    }

    /// `is_crowded` is true if the unapplied entries leave little room for more.
    pub fn tick(
        &mut self,
        shards: &mut Shards,
        peers: &Peers,
        (now, tick): (Nanos, Nanos),
        is_crowded: bool,
        effects: &mut Vec<Effect>,
    ) {
        // The sum begins again, because replicas may have been removed.
        self.total = Load::default();
        let (mut late, is_catching_up) = (Vec::new(), self.catch_up.is_under_way());
        for replica in shards.hosted_mut() {
            replica.load = Load::default();
            self.recount(replica);
            late.extend(
                replica
                    .pacing
                    .back
                    .follow(&replica.raft, &replica.freshness, is_catching_up, now)
                    .map(|advance| (replica.id.shard, advance)),
            );
        }
        self.catch_up.tick(&late, is_crowded, now);
        let (mut is_late, mut is_slow, mut reports) =
            (false, false, BTreeMap::<(u64, u32), Vec<Pace>>::new());
        self.is_paced = false;
        let has_entries = |replica: &Replica| replica.load.replicas > 0 || replica.apply.backlog.is_long;
        for replica in shards.hosted_mut().filter(|it| it.is_awake || it.pacing.is_paced() || has_entries(it))
        {
            let (backlog, is_long) = (self.time_to_drain(replica), replica.apply.backlog.is_long);
            replica.pacing.tick(&replica.raft, &replica.members, &replica.apply.backlog, now, tick);
            self.is_paced |= replica.pacing.is_paced() || is_long;
            // A leader's own backlog does not grow, so it compares its speed instead.
            let age = replica.apply.backlog.age(now);
            if age >= LATE_AGE
                || (age >= tick
                    && backlog.0 >= OWN_BACKLOG_MAX.0 / 2
                    && replica.pacing.is_outpaced(&replica.members, &replica.apply.backlog))
            {
                (is_late, is_slow) = (true, is_slow || !is_long);
            }
            if let Some(pace) =
                replica.report_pace(backlog, (self.catch_up.rate_percent, self.asked.level()), (now, tick))
                && let Some(leader) = replica.raft.leader().map(|id| replica_id::node_of(id.0))
                && let Some(core) = peers.core_for(leader, pace.shard)
            {
                reports.entry((leader, core)).or_default().push(pace);
            }
        }
        effects.extend(reports.into_iter().map(|((node, core), paces)| Effect::SendPaces {
            node,
            core,
            paces,
        }));
        for (time, grows) in [(&mut self.late_for, is_late), (&mut self.slow_for, is_slow)] {
            *time = if grows { time.saturating_add(tick).min(HAND_OVER_AFTER) } else { time.since(tick) };
        }
        if self.late_for >= BEHIND_AFTER {
            self.behind_until = now.saturating_add(BEHIND_STAYS);
        }
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, shards: &Shards) {
        // Removed replicas count until the next tick.
        let sum = |part: fn(&Load) -> u64| shards.hosted().map(|replica| part(&replica.load)).sum::<u64>();
        assert!(
            self.total.backlog >= sum(|it| it.backlog),
            "the core's backlog includes that of each replica"
        );
        assert!(
            self.total.uncommitted_bytes >= sum(|it| it.uncommitted_bytes),
            "all uncommitted bytes are counted"
        );
        assert!(
            self.total.replicas >= sum(|it| it.replicas),
            "each replica with a backlog gets its part of a round"
        );
        assert!(self.slow_for <= self.late_for, "a slow core is late");
    }
}

/// Passes the reports of a node to the leaders of its replicas.
pub(crate) fn on_paces(shards: &mut Shards, node: u64, paces: Vec<Pace>, now: Nanos) {
    for pace in paces {
        if let Some(replica) =
            shards.get_mut(pace.shard).filter(|it| it.members.on_node(node).next().is_some())
        {
            replica.pacing.on_report(node, pace, now);
        }
    }
}
