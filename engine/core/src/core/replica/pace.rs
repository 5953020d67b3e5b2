//! The pace at which a leader's group commits and applies entries.
//!
//! A follower with a backlog reports it in each tick, with the work that it has applied since its last report. While
//! the slowest follower of the fastest majority has one, the leader may propose only a multiple of that work. The multiple
//! falls as the backlog grows, and is 1 at [`BACKLOG_MAX`]. It never falls below a half, so writes continue while a
//! majority works off a long backlog, as after the failure of another node.

use net::peer::Pace;
use raft::mutation::Mutation;
use raft::{Index, Nanos, NodeId};

use super::backlog::{Backlog, COMMAND_WORK, Load, NOMINAL};
use super::catch_up::{Brake, Return};
use super::{Credit, Members, Raft, Replica};
use crate::cluster::replica_id;
use crate::width::usize_of;

/// The backlog that a follower may have under overload. It keeps the apply threads busy between two reports.
const BACKLOG_MAX: Nanos = Nanos::from_millis(200);
/// Backlog from which a follower sets the pace.
const BACKLOG_MIN: Nanos = Nanos(BACKLOG_MAX.0 / 2);
/// Time for which it continues to do so. Otherwise a fast leader would flood it whenever its backlog dips.
const BACKLOG_STAYS: Nanos = Nanos::from_millis(500);
/// Backlog from which a follower gets no more entries from the disk.
const SATURATED_MS: u32 = 400;
/// Time for which a report is valid.
const REPORT_STAYS: Nanos = Nanos::from_millis(1_000);
/// Time in which a follower's log must get a committed entry to count for the majority.
const LOG_LAG_MAX: Nanos = Nanos::from_millis(500);
/// Time between two reports of a follower that keeps up.
const SPEED_PAUSE: Nanos = Nanos::from_millis(500);
/// A new leader has no reports of a majority yet. In each of its first ticks, it proposes only what it applies in this time.
const FIRST_TICKS: u32 = 3;
const FIRST_BACKLOG: Nanos = Nanos::from_millis(25);
/// However quiet a shard was, it may use 1/N of an apply thread during a catch-up.
const QUIET_PART: u64 = 1_000;

const _: () = assert!(SPEED_PAUSE.0 < REPORT_STAYS.0, "a report is valid until the next one");

/// What a replica knows about the pace of its group.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// The valid reports, by node, with their expiry. Their work is that since the last tick.
    reports: Vec<(u64, Pace, Nanos)>,
    /// The followers that are down, or whose logs lag. They have no backlog, but that proves nothing.
    lagging: Vec<NodeId>,
    /// The commit index at the last search for them, and its time.
    checked: (Index, Nanos),
    /// The work that may still be proposed, while a follower sets the pace.
    credit: Option<Credit>,
    /// What is left of [`FIRST_TICKS`].
    first_ticks: u32,
    /// The bytes that were committed in about the last [`BACKLOG_MAX`].
    pub committed_bytes: u64,
    /// On a follower: whether its last report had a backlog, and its time.
    reported: (bool, Nanos),
    backlog_until: Nanos,
    pub back: Return,
    brake: Brake,
}

impl Pacing {
    pub fn on_report(&mut self, node: u64, mut pace: Pace, now: Nanos) {
        if let Some(known) = self.reports.iter().position(|(other, ..)| *other == node) {
            pace.work_us = pace.work_us.saturating_add(self.reports.swap_remove(known).1.work_us);
        }
        self.reports.push((node, pace, now.saturating_add(REPORT_STAYS)));
        self.limit_first_credit();
    }

    /// Counts the work of a proposal.
    pub(crate) fn spend(&mut self, work: u64) {
        if let Some(credit) = &mut self.credit {
            credit.spend(work);
        }
        self.brake.spend(work);
    }

    /// Returns the bytes that are committed in this time, at the recent rate.
    pub(crate) fn committed_within(&self, time: Nanos) -> u64 {
        self.committed_bytes.saturating_mul(time.0) / BACKLOG_MAX.0
    }

    /// True while a follower sets the pace.
    pub(crate) fn is_paced(&self) -> bool {
        self.credit.is_some() || self.brake.credit.is_some()
    }

    /// True if the leader must wait for its followers.
    pub(crate) fn is_spent(&self) -> bool {
        self.credit.is_some_and(Credit::is_spent)
    }

    /// True if the leader must wait so that a follower can catch up.
    pub(crate) fn is_braked(&self) -> bool {
        self.brake.credit.is_some_and(Credit::is_spent)
    }

    /// True while a follower asks for a lower rate.
    pub(crate) fn has_brake(&self) -> bool {
        self.brake.credit.is_some()
    }

    /// Returns the highest level of pressure that a follower asks for.
    pub fn asked(&self, now: Nanos) -> u64 {
        let valid = self.reports.iter().filter(|(.., expiry)| now < *expiry);
        valid.map(|(_, pace, _)| u64::from(pace.pressure)).max().unwrap_or(0)
    }

    fn report_of(&self, id: NodeId) -> Option<&Pace> {
        self.reports.iter().find(|(node, ..)| *node == replica_id::node_of(id.0)).map(|(_, pace, _)| pace)
    }

    /// Looks for the followers whose logs lag, if that is due. `logs` has the last index of each.
    fn find_lagging(&mut self, logs: impl Iterator<Item = (NodeId, Index)>, committed: Index, now: Nanos) {
        if now.since(self.checked.1) < LOG_LAG_MAX {
            return;
        }
        self.lagging = logs.filter(|(_, last)| *last < self.checked.0).map(|(node, _)| node).collect();
        // A new leader may not know these logs yet. It looks again, or no follower would set its pace.
        if self.first_ticks == 0 {
            self.checked = (committed, now);
        }
    }

    /// Follows the slowest report of the fastest majority.
    fn grant(&mut self, voters: &[NodeId]) {
        let counted = voters.iter().filter(|id| !self.lagging.contains(id));
        let mut paces: Vec<Pace> =
            counted.map(|id| self.report_of(*id).copied().unwrap_or_default()).collect();
        paces.sort_unstable_by_key(|pace| pace.backlog_ms);
        let slowest = paces.get(voters.len() / 2).or(paces.last()).copied().unwrap_or_default();
        let backlog = Nanos::from_millis(slowest.backlog_ms.into());
        let is_paced = backlog > Nanos::ZERO && !Mutation::IgnoreFollowersBacklog.is_active();
        let percent = 200u64.saturating_sub(100 * backlog.0 / BACKLOG_MAX.0).max(50);
        let work = u64::from(slowest.work_us) * 1_000 * percent / 100;
        // Reports arrive unevenly, so credit stays until the next one with progress.
        let rest_max = if work == 0 { i64::MAX } else { 0 };
        // A follower that has nothing left to apply would never bring a negative credit back to zero.
        let carried = if slowest.backlog_ms == 1 { 0..=rest_max } else { i64::MIN..=rest_max };
        self.credit = is_paced.then(|| self.credit.unwrap_or_default().renewed(carried, work));
    }

    /// Renews what a leader may propose.
    pub(crate) fn tick(
        &mut self,
        raft: &Raft,
        members: &Members,
        backlog: &Backlog,
        now: Nanos,
        tick: Nanos,
    ) {
        self.first_ticks = self.first_ticks.saturating_sub(1);
        self.committed_bytes -= self.committed_bytes * tick.0.min(BACKLOG_MAX.0 / 2) / BACKLOG_MAX.0;
        self.reports.retain(|(.., expiry)| now < *expiry && raft.is_leader());
        self.find_lagging(raft.peers().map(|peer| (peer.node, peer.match_index)), raft.committed(), now);
        if self.reports.is_empty() {
            self.credit = None;
        } else {
            self.grant(&members.conf.voters);
            self.reports.iter_mut().for_each(|(_, pace, _)| pace.work_us = 0);
        }
        let asked = self.reports.iter().map(|(_, pace, _)| pace.rate_percent).filter(|it| *it > 0).min();
        self.brake.tick(asked, backlog.work_within(tick) / QUIET_PART, tick);
        self.pace_first_ticks(backlog);
    }

    /// Takes note that this replica has become the leader.
    pub(super) fn begin(&mut self, backlog: &Backlog) {
        self.first_ticks = FIRST_TICKS;
        self.brake = Brake::default();
        self.pace_first_ticks(backlog);
    }

    fn pace_first_ticks(&mut self, backlog: &Backlog) {
        if self.first_ticks > 0 {
            self.credit.get_or_insert(Credit::new(backlog.work_within(FIRST_BACKLOG)));
            self.limit_first_credit();
        }
    }

    /// A new leader may be far faster than its followers, and gets all the writes that have waited at the former leader. So in
    /// the first ticks, any follower with a backlog limits the credit.
    fn limit_first_credit(&mut self) {
        let Some(credit) = self.credit.as_mut().filter(|_| self.first_ticks > 0) else { return };
        for (_, pace, _) in self.reports.iter().filter(|(_, pace, _)| pace.backlog_ms > 0) {
            let bearable = BACKLOG_MAX.0 * NOMINAL / u64::from(pace.slowness.max(1));
            *credit = credit.renewed(i64::MIN..=bearable.cast_signed(), 0);
        }
    }

    /// Returns the number of scripts that may run together, and of writes that may wait for them. Their entries are
    /// proposed whatever the backlog is by then, so the number falls as `load` grows. Each script has at least a watch and
    /// a write.
    pub(crate) fn scripts_max(&self, backlog: &Backlog, load: Load) -> usize {
        let credits = self.credit.into_iter().chain(self.brake.credit);
        let credit = credits.map(Credit::left).min().unwrap_or(u64::MAX);
        let room = Nanos(BACKLOG_MIN.0.saturating_sub(load.backlog).max(BACKLOG_MIN.0 / 4));
        usize_of(backlog.work_within(room).min(credit) / (2 * COMMAND_WORK)).max(1)
    }

    /// True if a follower has a backlog and is much slower than this leader. It would pass the leadership back.
    pub(crate) fn outpaces(&self, backlog: &Backlog, follower: NodeId) -> bool {
        let is_slower = |pace: &Pace| u64::from(pace.slowness) >= backlog.slowness().saturating_mul(2);
        self.report_of(follower).is_some_and(|pace| pace.backlog_ms > 0 && is_slower(pace))
    }

    /// True if a follower has enough to apply, and the group commits without it.
    pub(crate) fn is_saturated(&self, raft: &Raft, members: &Members, follower: NodeId) -> bool {
        self.report_of(follower).is_some_and(|pace| pace.backlog_ms > SATURATED_MS)
            && self.commits_without(raft, members, Some(follower))
    }

    /// True if the group cannot commit until a follower has caught up.
    pub(crate) fn lacks_majority(&self, raft: &Raft, members: &Members) -> bool {
        !self.commits_without(raft, members, None)
    }

    fn commits_without(&self, raft: &Raft, members: &Members, follower: Option<NodeId>) -> bool {
        let commits = |peer: &raft::PeerStatus| {
            peer.active && !peer.learner && Some(peer.node) != follower && !self.lagging.contains(&peer.node)
        };
        2 * (1 + raft.peers().filter(commits).count()) > members.conf.voters.len()
    }

    /// True if a voter keeps up, and applies entries much faster than this leader. The margin exceeds what a leader
    /// spends on replies, so that a leadership does not pass back and forth between equal nodes.
    pub(crate) fn is_outpaced(&self, members: &Members, backlog: &Backlog) -> bool {
        let mut reports = members.conf.voters.iter().filter_map(|id| self.report_of(*id));
        reports.any(|pace| {
            pace.backlog_ms == 0 && (1..=backlog.slowness() * 2 / 5).contains(&pace.slowness.into())
        })
    }

    /// Panics unless each node counts once.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        let nodes = std::collections::BTreeSet::from_iter(self.reports.iter().map(|(node, ..)| node));
        assert_eq!(nodes.len(), self.reports.len(), "a report replaces the last one of its node");
    }
}

impl Replica {
    /// Returns a follower's report, if one is due. It needs `backlog` to apply its entries, and its core asks for
    /// `rate_percent` and this level of `pressure`.
    pub(crate) fn report_pace(
        &mut self,
        backlog: Nanos,
        (rate_percent, pressure): (u32, u64),
        (now, tick): (Nanos, Nanos),
    ) -> Option<Pace> {
        let rate_percent = if self.pacing.back.is_late() { rate_percent } else { 0 };
        let work = self.apply.backlog.take_progress();
        // The estimate is cautious, so entries that have only just arrived are no backlog.
        if backlog >= BACKLOG_MIN && self.apply.backlog.age(now) >= tick {
            self.pacing.backlog_until = now.saturating_add(BACKLOG_STAYS);
        }
        let has_backlog = now < self.pacing.backlog_until;
        let (had_backlog, at) = self.pacing.reported;
        let asks = rate_percent > 0 || pressure > 0;
        if self.raft.is_leader()
            || !(has_backlog || had_backlog || asks || (work > 0 && now.since(at) >= SPEED_PAUSE))
        {
            return None;
        }
        self.pacing.reported = (has_backlog, now);
        let narrow = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        Some(Pace {
            shard: self.id.shard,
            backlog_ms: if has_backlog { narrow(backlog.0 / 1_000_000).max(1) } else { 0 },
            work_us: narrow(work / 1_000),
            slowness: narrow(self.apply.backlog.slowness()),
            rate_percent,
            pressure: u8::try_from(pressure).expect("six bits"),
        })
    }

    /// True if Raft has work. While the apply lane `is_crowded`, a follower with entries in it leaves the next ones in the log.
    /// So does one with a long command, whose entries would otherwise take the room of all shards.
    pub(crate) fn has_ready(&mut self, is_crowded: bool) -> bool {
        let waits = (is_crowded && !self.apply.is_drained()) || self.apply.backlog.is_long;
        self.raft.preview(self.apply.awaits_repair());
        self.raft.pause_applying(waits && !self.raft.is_leader());
        self.raft.has_ready()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the credit of leader 1 of three, after reports of nodes 2 and 3 with these backlogs and 1 ms of work.
    fn credit(backlogs_ms: [u32; 2], lagging: &[u64]) -> Option<u64> {
        let mut pacing =
            Pacing { lagging: lagging.iter().copied().map(NodeId).collect(), ..Pacing::default() };
        for (node, backlog_ms) in (2..).zip(backlogs_ms) {
            pacing.on_report(node, Pace { backlog_ms, work_us: 1_000, ..Pace::default() }, Nanos::ZERO);
        }
        pacing.grant(&[1, 2, 3].map(NodeId));
        pacing.credit.map(Credit::left)
    }

    #[test]
    fn fastest_majority_sets_the_pace() {
        assert_eq!(credit([0, 60_000], &[]), None);
        assert_eq!(credit([100, 60_000], &[]), Some(1_500_000));
        assert_eq!(credit([60_000, 200], &[]), Some(1_000_000));
        assert_eq!(credit([u32::MAX, u32::MAX], &[]), Some(500_000));
    }

    #[test]
    fn first_report_of_a_backlog_limits_a_far_faster_new_leader() {
        let (mut pacing, slowness) = (Pacing::default(), 200 * u32::try_from(NOMINAL).unwrap());
        pacing.begin(&Backlog::default());
        for (backlog_ms, credit) in [(0, FIRST_BACKLOG.0), (150, BACKLOG_MAX.0 / 200)] {
            pacing.on_report(2, Pace { backlog_ms, slowness, ..Pace::default() }, Nanos::ZERO);
            assert_eq!(pacing.credit.map(Credit::left), Some(credit));
        }
    }

    #[test]
    fn followers_of_a_new_leader_lag_only_until_they_answer() {
        let (committed, mut pacing) = (Index(7), Pacing { first_ticks: FIRST_TICKS, ..Pacing::default() });
        pacing.checked.0 = committed;
        for (ms, last, lagging) in [(1_000, Index(0), 2), (1_050, committed, 0)] {
            let logs = [2, 3].into_iter().map(|node| (NodeId(node), last));
            pacing.find_lagging(logs, committed, Nanos::from_millis(ms));
            assert_eq!(pacing.lagging.len(), lagging);
        }
    }

    #[test]
    fn follower_that_is_down_is_no_part_of_the_majority() {
        assert_eq!(credit([0, 60_000], &[2]), Some(500_000));
    }
}
