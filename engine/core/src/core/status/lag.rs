//! Decides whether a core is so far behind that operators must know, and whether clients should avoid its node.
//!
//! ```text
//!   lag of a voting replica   2 s: behind (log, status, `/can-stop`)   5 s: unready, if most of its partners are well
//! ```
//!
//! Both states end only when the lag has stayed below 2 s for a while, so that probes do not flap.

use std::collections::BTreeMap;

use raft::Nanos;

use super::Siblings;
use crate::cluster::backlog::Backlog;
use crate::cluster::replica_id;
use crate::core::cluster::facts::Facts;
use crate::core::shards::Shards;

/// Lag from which a core is behind. Slowed writes keep that of a majority far lower.
const BEHIND: Nanos = Nanos::from_millis(2_000);
/// Lag from which clients should use other nodes.
const FAR_BEHIND: Nanos = Nanos::from_millis(5_000);
/// Time for which a lag must last, in whole ticks: a pause of the process does not count.
const BEHIND_AFTER: Nanos = Nanos::from_millis(250);
/// Time for which a core still counts as behind.
const BEHIND_STAYS: Nanos = Nanos::from_millis(5_000);
/// Time within which a leader sends refused entries again.
const RESEND_MAX: Nanos = Nanos::from_millis(1_000);
/// Time between two warnings.
const WARNING_PAUSE: Nanos = Nanos::from_millis(60_000);

/// The nodes that vote in the same groups as a core, with its own. True for the others that are in contact and report
/// no trouble.
pub(super) type Partners = BTreeMap<u64, bool>;

/// The lag of a core's voting replicas.
#[derive(Debug, Default)]
pub(crate) struct Lag {
    current: Nanos,
    /// Time for which it has been at least [`BEHIND`].
    late_for: Nanos,
    /// While the core is behind: the last such lag, and the end of that state.
    behind: Option<(Nanos, Nanos)>,
    pub(super) is_unready: bool,
    /// The number of appends that the core has refused.
    refusals: u64,
    /// The first and the last refusal of a full log. The replicas do not learn what these appends have committed.
    refusing: Option<(Nanos, Nanos)>,
    warned_at: Option<Nanos>,
    /// True if the log has a warning, but not its end.
    has_warned: bool,
}

impl Lag {
    /// Measures the lag. `refusals` counts the refused appends.
    pub fn tick(
        &mut self,
        facts: Facts<'_>,
        shards: &Shards,
        siblings: &mut Siblings,
        (refusals, log_is_full): (u64, bool),
        is_starting: bool,
    ) {
        let now = facts.now;
        if std::mem::replace(&mut self.refusals, refusals) < refusals {
            self.refusing = Some((self.refusing.map_or(now, |(first, _)| first), now));
        }
        self.refusing = self.refusing.filter(|(_, last)| log_is_full && now.since(*last) < RESEND_MAX);
        let of_log = self.refusing.map_or(Nanos::ZERO, |(first, last)| last.since(first));
        // A halt is reported as such. It may last on all nodes, which must still serve the other shards.
        let lags =
            shards.hosted().filter(|it| it.members.is_voter() && !it.apply.is_halted()).map(|it| it.lag(now));
        let before = (self.behind.is_some(), self.is_unready);
        self.follow(lags.fold(of_log, Nanos::max), (now, facts.config.raft.tick), is_starting, || {
            let of_siblings = siblings.statuses.values().map(|it| &it.partners);
            are_mostly_well(&partners(facts, shards), of_siblings)
        });
        siblings.need_status |= before != (self.behind.is_some(), self.is_unready);
        self.log(facts.config.core, now);
    }

    fn follow(
        &mut self,
        lag: Nanos,
        (now, tick): (Nanos, Nanos),
        is_starting: bool,
        partners_are_well: impl FnOnce() -> bool,
    ) {
        self.current = lag;
        self.late_for = if lag >= BEHIND { self.late_for.saturating_add(tick) } else { Nanos::ZERO };
        let is_late = self.late_for >= BEHIND_AFTER;
        // The replay of the log is no fault: it causes no warning, and does not delay the end of the start.
        let stays = if is_starting { Nanos::ZERO } else { BEHIND_STAYS };
        self.behind = match is_late {
            true => Some((lag, now.saturating_add(stays))),
            false => self.behind.filter(|(_, until)| now < *until),
        };
        // Only a present lag begins it. Otherwise the last node to finish a long command would be unready afterwards.
        let is_far = (is_late && lag >= FAR_BEHIND) || (self.is_unready && self.behind.is_some());
        self.is_unready = is_far && partners_are_well();
    }

    fn log(&mut self, core: u32, now: Nanos) {
        match self.behind {
            Some((lag, until))
                if now < until && self.warned_at.is_none_or(|at| now.since(at) >= WARNING_PAUSE) =>
            {
                (self.warned_at, self.has_warned) = (Some(now), true);
                tracing::warn!(
                    core,
                    seconds = millis(lag) / 1_000,
                    "replicas of this node are behind; check its CPU time, disks and network, and stop no other node"
                );
            }
            None if self.has_warned => {
                self.has_warned = false;
                tracing::info!(core, "replicas of this node are no longer behind");
            }
            _ => {}
        }
    }

    /// Returns the backlog of the core, whose leaders slow writes down for these causes.
    pub(super) fn backlog(&self, causes: impl Iterator<Item = &'static str>) -> Backlog {
        Backlog {
            ms: millis(self.current),
            behind_ms: self.behind.map(|(lag, _)| millis(lag)),
            slowed_by: causes.map(str::to_owned).collect(),
        }
    }
}

fn millis(time: Nanos) -> u64 {
    time.0 / 1_000_000
}

pub(super) fn partners(facts: Facts<'_>, shards: &Shards) -> Partners {
    let mut partners = Partners::new();
    for replica in shards.hosted() {
        for node in replica.members.conf.voters.iter().map(|id| replica_id::node_of(id.0)) {
            let shard = replica.id.shard;
            *partners.entry(node).or_insert(true) &= node != facts.config.node
                && facts.peers.heard_at(node, shard).is_some_and(|(_, is_silent)| !is_silent)
                && !facts.peers.condition_of(node, shard, facts.now).is_troubled();
        }
    }
    partners
}

/// True if a majority of a node's partners is well on all cores. So a load balancer never loses all nodes: a core that
/// applies entries late reports trouble.
fn are_mostly_well<'a>(own: &Partners, of_siblings: impl Iterator<Item = &'a Partners>) -> bool {
    let mut all = own.clone();
    of_siblings.flatten().for_each(|(node, is_well)| *all.entry(*node).or_insert(true) &= is_well);
    2 * all.values().filter(|is_well| **is_well).count() > all.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Nanos = Nanos::from_millis(50);

    #[derive(Default)]
    struct Watched {
        lag: Lag,
        now: Nanos,
        is_starting: bool,
        is_alone: bool,
    }

    impl Watched {
        /// Lets time pass with a lag. Returns how far the core is behind, and whether it is unready.
        fn pass(&mut self, ms: u64, lag_ms: u64) -> (Option<u64>, bool) {
            for _ in 0..ms / 50 {
                self.now = self.now.saturating_add(TICK);
                let lag = Nanos::from_millis(lag_ms);
                self.lag.follow(lag, (self.now, TICK), self.is_starting, || self.is_alone);
                self.lag.log(0, self.now);
            }
            (self.lag.backlog([].into_iter()).behind_ms, self.lag.is_unready)
        }
    }

    #[test]
    fn slowed_writes_and_pauses_are_no_lag() {
        let mut core = Watched { is_alone: true, ..Watched::default() };
        assert_eq!(core.pass(60_000, 400), (None, false));
        assert_eq!(core.pass(100, 60_000), (None, false));
    }

    #[test]
    fn states_outlast_a_lag_that_comes_and_goes() {
        let mut core = Watched { is_alone: true, ..Watched::default() };
        assert_eq!(core.pass(500, 3_000), (Some(3_000), false));
        assert_eq!(core.pass(500, 6_000), (Some(6_000), true));
        assert_eq!(core.pass(4_000, 0), (Some(6_000), true));
        assert_eq!(core.pass(9_000, 2_500), (Some(2_500), true));
        assert_eq!(core.pass(5_000, 1_000), (None, false));
    }

    #[test]
    fn long_command_on_all_nodes_makes_none_unready() {
        let mut core = Watched::default();
        assert_eq!(core.pass(9_000, 9_000), (Some(9_000), false));
        core.is_alone = true;
        assert_eq!(core.pass(1_000, 0), (Some(9_000), false), "the others have finished first");
        assert!(core.pass(500, 9_000).1);
        core.is_alone = false;
        assert!(!core.pass(50, 9_000).1, "the node is needed again");
    }

    #[test]
    fn replay_leaves_no_state_behind() {
        let mut core = Watched { is_starting: true, is_alone: true, ..Watched::default() };
        assert_eq!(core.pass(9_000, 9_000), (Some(9_000), true));
        assert_eq!((core.pass(50, 0), core.lag.warned_at), ((None, false), None));
    }

    #[test]
    fn warning_comes_once_a_minute_and_has_an_end() {
        let mut core = Watched::default();
        let mut logged = |ms, lag_ms| {
            core.pass(ms, lag_ms);
            (core.lag.warned_at.map(millis), core.lag.has_warned)
        };
        assert_eq!(logged(9_000, 3_000), (Some(250), true));
        assert_eq!(logged(9_000, 0), (Some(250), false));
        assert_eq!(logged(9_000, 3_000), (Some(250), false));
        assert_eq!(logged(60_000, 3_000), (Some(60_250), true));
    }

    #[test]
    fn partner_is_well_only_on_all_cores() {
        let partners = |well: &[bool]| (1..).zip(well.iter().copied()).collect::<Partners>();
        let own = partners(&[false, true, true]);
        assert!(are_mostly_well(&own, [&own].into_iter()));
        assert!(!are_mostly_well(&own, [&partners(&[false, true, false])].into_iter()));
        assert!(!are_mostly_well(&partners(&[false, true]), [].into_iter()));
        assert!(are_mostly_well(&partners(&[false, false, true, true, true]), [].into_iter()));
    }
}
