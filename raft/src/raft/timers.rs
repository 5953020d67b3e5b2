//! Time: ticks drive elections, real time guards leases.
//!
//! The election timeout counts ticks, so a node that was delayed first sees the waiting messages instead of
//! starting an election. Whether it *may* vote for another node depends on real time: a leader's lease relies
//! on it (see `lease`), and a burst of late ticks must not shorten that.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::Rng;

use super::{Raft, State};
use crate::mutation::mutated;
use crate::storage::LogStorage;
use crate::types::{Nanos, NodeId, Term};

/// The clock and the election timer of a node.
#[derive(Debug)]
pub(super) struct Timers {
    /// The latest time given to this node.
    pub(super) now: Nanos,
    /// Ticks since the leader was heard, this node granted a vote, or the role changed.
    pub(super) elapsed_ticks: u32,
    /// The number of such ticks that starts an election.
    timeout_ticks: u32,
    /// True if the node has started an election since a leader was last heard.
    pub(super) stood: bool,
    /// The time at which a leader of any term was last heard.
    heard_at: Option<Nanos>,
    /// True if the node may have heard a leader just before its restart, and does not know the time yet.
    hold: bool,
}

impl Timers {
    pub(super) fn new(hold: bool, timeout_ticks: u32) -> Timers {
        Timers { now: Nanos::ZERO, elapsed_ticks: 0, timeout_ticks, stood: false, heard_at: None, hold }
    }

    pub(super) fn observe(&mut self, now: Nanos) {
        self.now = self.now.max(now);
        if std::mem::take(&mut self.hold) {
            self.heard_at = Some(self.now);
        }
    }

    /// Returns the elapsed ticks after `ticks` more, or at the last tick before the timeout if that comes first.
    pub(super) fn before_timeout(&self, ticks: u32) -> u32 {
        self.elapsed_ticks.saturating_add(ticks).min(self.timeout_ticks - 1)
    }

    fn heard_within(&self, length: Nanos) -> bool {
        self.hold || self.heard_at.is_some_and(|at| self.now.since(at) < length)
    }
}

/// Draws an election timeout in `[election_ticks, 2 × election_ticks)` (thesis §3.4). Priority 0 uses the
/// whole range except the first tick; higher priorities use a shorter part from its start; 255 returns the
/// first tick.
pub(super) fn draw_timeout(election_ticks: u32, priority: u8, rng: &mut SplitMix64) -> u32 {
    let share = u64::from(u8::MAX - priority);
    if share == 0 {
        return election_ticks;
    }
    let span = u64::from(election_ticks - 1) * share / u64::from(u8::MAX);
    let delay = rng.next_u64() % span.max(1);
    election_ticks + 1 + u32::try_from(delay).expect("a part of a 32-bit number")
}

impl<S: LogStorage> Raft<S> {
    pub(super) fn reset_election_timer(&mut self) {
        self.timers.elapsed_ticks = 0;
        self.choose_timeout();
    }

    pub(crate) fn resign(&mut self) {
        if self.is_leader() {
            self.become_follower(self.term, None);
            // The others have time for a split vote too.
            self.timers.timeout_ticks = self.config.election_ticks.saturating_mul(5);
        }
    }

    pub(crate) fn set_priority(&mut self, priority: u8) {
        if std::mem::replace(&mut self.config.priority, priority) != priority {
            self.choose_timeout();
        }
    }

    fn choose_timeout(&mut self) {
        // The priority applies only to the first attempt: otherwise two nodes with the same high priority
        // could split every vote.
        let priority = if self.timers.stood { 0 } else { self.config.priority };
        let drawn = draw_timeout(self.config.election_ticks, priority, &mut self.rng);
        // The members of a new group do not start at the same time. So the one with the highest priority repeats its
        // pre-vote quickly, and those with a lower priority wait for it.
        self.timers.timeout_ticks = match (self.term, self.config.priority, self.timers.stood) {
            (Term(0), u8::MAX, true) => self.config.heartbeat_ticks,
            (Term(0), 1..u8::MAX, false) => drawn + self.config.election_ticks,
            _ => drawn,
        };
    }

    /// Notes a sign of life from the leader of this term.
    pub(super) fn hear_leader(&mut self, from: NodeId) {
        assert!(!self.is_leader(), "node {from} leads term {} too", self.term);
        self.timers.stood = false;
        if self.leader != Some(from) || !matches!(self.state, State::Follower) {
            self.become_follower(self.term, Some(from));
        }
        self.timers.elapsed_ticks = 0;
        self.timers.heard_at = Some(self.timers.now);
    }

    /// True if this node must not help to elect another leader, because its vote may be what a leader's lease
    /// relies on.
    ///
    /// The leader that was heard need not be the leader of the current term: its lease does not end because
    /// another node enters a higher term.
    pub(super) fn is_sticky(&self) -> bool {
        if !self.config.check_quorum {
            return false;
        }
        let timeout = self.config.election_timeout();
        match &self.state {
            State::Leader(leader) => leader
                .quorum_opened_at(self.config.id, &self.membership)
                .is_some_and(|at| self.timers.now.since(at) < timeout),
            _ => self.timers.heard_within(timeout),
        }
    }

    /// True if this node must not stand for election yet.
    pub(super) fn holds_its_vote(&self) -> bool {
        self.is_sticky() && !(mutated!(LoneVoterBreaksLease) && self.is_alone())
    }

    /// Ends the hold after a start, because the node heard no leader before it started.
    pub(crate) fn release_hold(&mut self) {
        self.timers.hold = false;
    }

    /// Counts one tick without a sign of life from the leader, and starts an election after the timeout.
    pub(super) fn tick_election(&mut self) {
        self.timers.elapsed_ticks = self.timers.elapsed_ticks.saturating_add(1);
        let due = self.timers.elapsed_ticks >= self.timers.timeout_ticks;
        // A node that is a quorum by itself waits too: it may have become one while the lease of a removed
        // leader is still valid.
        if due && self.is_promotable() && !self.holds_its_vote() {
            self.start_campaign();
        } else if due && self.lost().is_some() {
            self.announce_log(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::rand_core::SeedableRng;

    use super::*;

    fn drawn(priority: u8) -> (u32, u32) {
        let mut rng = SplitMix64::seed_from_u64(7);
        let draws: Vec<u32> = (0..1000).map(|_| draw_timeout(10, priority, &mut rng)).collect();
        (*draws.iter().min().unwrap(), *draws.iter().max().unwrap())
    }

    #[test]
    fn priority_moves_the_timeout_forward() {
        assert_eq!(drawn(0), (11, 19));
        assert_eq!(drawn(128), (11, 14));
        assert_eq!(drawn(254), (11, 11));
        assert_eq!(drawn(255), (10, 10));
    }

    #[test]
    fn a_restarted_node_holds_its_vote_before_it_knows_the_time() {
        let mut timers = Timers::new(true, 10);
        assert!(timers.heard_within(Nanos(5)));
        timers.observe(Nanos(100));
        assert!(timers.heard_within(Nanos(5)));
        timers.observe(Nanos(105));
        assert!(!timers.heard_within(Nanos(5)));
    }
}
