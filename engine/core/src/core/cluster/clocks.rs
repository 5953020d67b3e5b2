//! The clocks of a core, each of which may be wrong, stand still or jump.
//!
//! `now` is the boot clock. It continues while the host sleeps, and every argument about real time is based
//! on it. On a virtual machine it may stand still during a pause. The wall clock is set afterwards, so a core
//! that sees the two clocks diverge no longer trusts its earlier leases. It cannot distinguish this from an
//! administrator who sets the wall clock; that costs one round of heartbeats.
//!
//! Nodes send each other the time of their wall clocks. The median is the *agreed time*. A node whose own
//! clock is close to it uses its own clock, which is exact. Any other node uses the agreed time, logs a
//! warning, and leads no shard that another node could lead (`handover`). If the number of clocks
//! is even, the earlier one of the middle pair is the median, so of two nodes that disagree one still leads.
//!
//! The time of a shard is separate, and does not depend on wall clocks: see `replica::clock`.

use std::collections::BTreeMap;

use raft::Nanos;

use super::ClusterState;
use crate::cluster::placement;
use crate::core::local::Local;
use crate::core::replica::signed;

/// Difference between the wall clock and the boot clock above which leases are given up. Leases are shortened
/// by more than this to allow for clock drift, unless the configured drift is tiny.
const PARTED_MS: u64 = 5;
/// A node uses its own wall clock as long as that is within this of the agreed time.
const CLOSE_MS: u64 = 500;
/// Time for which clock readings count. A delayed frame makes the sender's clock look slow, so the latest
/// reading within this time is used.
const READINGS_KEPT: Nanos = Nanos::from_millis(5_000);
/// Silence after which a node's clock no longer counts.
const SILENCE_MAX: Nanos = Nanos::from_millis(15_000);
/// Time after which a clock that is off counts as wrong. If the clocks of all nodes are set at once, each
/// node still has old readings of the others until these expire.
const WRONG_AFTER: Nanos = Nanos::from_millis(12_000);
const _: () = assert!(WRONG_AFTER.0 > 2 * READINGS_KEPT.0, "old readings expire before a clock is wrong");

/// The clocks of this node and of the others.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    now: Nanos,
    wall_ms: u64,
    /// Number of ticks since the start, and the time of the next one.
    ticks: u32,
    next_tick: Nanos,
    /// Wall clock at the zero of the boot clock, as of the last time that the two were found to diverge.
    steady_zero_ms: Option<i64>,
    peers: BTreeMap<u64, PeerClock>,
    /// Agreed time at the zero of the boot clock.
    agreed_zero_ms: Option<i64>,
    /// Start of the time for which this node's clock has been off by more than the limit.
    off_since: Option<Nanos>,
    /// True if it had been off for [`WRONG_AFTER`] at the last check.
    pub is_wrong: bool,
}

/// Wall clock of another node at the zero of this node's boot clock, derived from its frames.
#[derive(Debug)]
struct PeerClock {
    latest: i64,
    latest_before: i64,
    since: Nanos,
    heard: Nanos,
}

impl PeerClock {
    fn zero_ms(&self) -> i64 {
        self.latest.max(self.latest_before)
    }
}

impl Clocks {
    /// Updates this node's clocks. Returns true if they have diverged: the wall clock was set, or the host
    /// stood still.
    pub fn observe(&mut self, now: Nanos, wall_ms: u64) -> bool {
        (self.now, self.wall_ms) = (now, wall_ms);
        let zero_ms = zero_ms(now, wall_ms);
        let steady = *self.steady_zero_ms.get_or_insert(zero_ms);
        let parted = steady.abs_diff(zero_ms) > PARTED_MS;
        if parted {
            self.steady_zero_ms = Some(zero_ms);
        }
        parted
    }

    /// True if [`Clocks::tick`] would start a tick.
    pub(crate) fn is_tick_due(&self, now: Nanos) -> bool {
        now >= self.next_tick
    }

    /// Starts a tick if one is due. Missed ticks are not made up for.
    pub fn tick(&mut self, now: Nanos, interval: Nanos) -> bool {
        let is_due = self.is_tick_due(now);
        if is_due {
            self.next_tick = Nanos(now.0 + interval.0);
            self.ticks += 1;
        }
        is_due
    }

    /// True in every tick whose number is a multiple of `ticks`.
    pub fn every(&self, ticks: u32) -> bool {
        self.ticks.is_multiple_of(ticks)
    }

    /// Adds a reading of another node's wall clock.
    pub fn hear(&mut self, node: u64, wall_ms: u64) {
        let (now, zero_ms) = (self.now, zero_ms(self.now, wall_ms));
        let new = PeerClock { latest: zero_ms, latest_before: zero_ms, since: now, heard: now };
        let peer = self.peers.entry(node).or_insert(new);
        if now.since(peer.heard) >= READINGS_KEPT {
            peer.latest = i64::MIN;
        }
        if now.since(peer.since) >= READINGS_KEPT {
            (peer.latest_before, peer.latest, peer.since) = (peer.latest, zero_ms, now);
        }
        peer.latest = peer.latest.max(zero_ms);
        peer.heard = now;
    }

    /// Computes the agreed time.
    fn agree(&mut self) {
        let now = self.now;
        self.peers.retain(|_, peer| now.since(peer.heard) < SILENCE_MAX);
        let own = zero_ms(now, self.wall_ms);
        let mut zeros: Vec<i64> = self.peers.values().map(PeerClock::zero_ms).chain([own]).collect();
        let middle = (zeros.len() - 1) / 2;
        self.agreed_zero_ms = Some(*zeros.select_nth_unstable(middle).1);
    }

    /// Compares the clocks of the nodes. Returns true if this node's clock has become wrong, or right again.
    fn compare(&mut self, skew_max_ms: u64) -> bool {
        self.agree();
        let is_off = skew_max_ms > 0 && self.skew_ms().unsigned_abs() > skew_max_ms;
        self.off_since = is_off.then(|| self.off_since.unwrap_or(self.now));
        let is_wrong = self.off_since.is_some_and(|since| self.now.since(since) >= WRONG_AFTER);
        std::mem::replace(&mut self.is_wrong, is_wrong) != is_wrong
    }

    fn log_skew(&self) {
        let skew_ms = self.skew_ms();
        if self.is_wrong {
            tracing::warn!(
                skew_ms,
                "this node's wall clock differs from the other nodes' clocks by skew_ms (positive: ahead), so other \
                 nodes lead its shards where possible; check the time service of this host (chronyc tracking, \
                 timedatectl)"
            );
        } else {
            tracing::info!(skew_ms, "this node's wall clock agrees with the other nodes' clocks again");
        }
    }

    /// Returns the time that this node uses, in milliseconds since 1970.
    pub fn wall_ms(&self) -> u64 {
        match self.agreed_zero_ms {
            Some(zero) if zero.abs_diff(zero_ms(self.now, self.wall_ms)) > CLOSE_MS => {
                u64::try_from(zero.saturating_add(signed(self.now.0 / 1_000_000))).unwrap_or(0)
            }
            _ => self.wall_ms,
        }
    }

    /// Returns the difference between this node's wall clock and the agreed time; positive if it is ahead.
    pub fn skew_ms(&self) -> i64 {
        let own = zero_ms(self.now, self.wall_ms);
        self.agreed_zero_ms.map_or(0, |agreed| own.saturating_sub(agreed))
    }

    /// True if another node's wall clock differs from the agreed time by more than the limit, as far as this
    /// node knows.
    pub(crate) fn is_wrong_at(&self, node: u64, skew_max_ms: u64) -> bool {
        let peer = self.peers.get(&node).map(PeerClock::zero_ms);
        skew_max_ms > 0
            && peer.zip(self.agreed_zero_ms).is_some_and(|(it, all)| it.abs_diff(all) > skew_max_ms)
    }
}

/// Returns the wall clock at the zero of the boot clock.
fn zero_ms(now: Nanos, wall_ms: u64) -> i64 {
    signed(wall_ms).saturating_sub(signed(now.0 / 1_000_000))
}

impl ClusterState {
    /// Compares the clocks of the nodes.
    pub(crate) fn tick_clocks(&mut self, local: &mut Local<'_>) {
        if self.clocks.compare(local.config.clock_skew_max_ms) {
            // Every core gets the same result, so only the first one logs it.
            if local.config.core == 0 {
                self.clocks.log_skew();
            }
            for shard in local.shards.numbers() {
                self.follow_priority(shard, local);
            }
        }
    }

    /// Sets a replica's election priority; the lowest if its node has a wrong clock.
    pub(crate) fn follow_priority(&self, shard: u32, local: &mut Local<'_>) {
        let (this_node, is_wrong) = (local.config.node, self.clocks.is_wrong);
        let Some(replica) = local.shards.get_mut(shard) else { return };
        let nodes = placement::ranked(
            shard,
            &replica.members.conf,
            crate::core::groups::membership::placed(&self.map, shard),
        );
        let priority =
            if is_wrong || replica.apply.is_halted() { 0 } else { placement::priority(this_node, &nodes) };
        replica.raft.set_priority(priority);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    fn at(ms: u64) -> Nanos {
        Nanos::from_millis(ms)
    }

    #[test]
    fn a_pause_that_the_boot_clock_does_not_count_is_detected() {
        let mut clocks = Clocks::default();
        assert!(!clocks.observe(at(100), 1_000_100));
        assert!(!clocks.observe(at(5_000), 1_005_001));
        assert!(clocks.observe(at(5_001), 1_008_002), "the host stood still for 3 s");
        assert!(!clocks.observe(at(5_100), 1_008_101));
        // Small pauses add up.
        let parted = (1..=4).filter(|ms| clocks.observe(at(5_100), 1_008_101 + 2 * ms));
        assert_eq!(parted.count(), 1);
    }

    #[test]
    fn one_wrong_clock_of_three_is_outvoted() {
        let mut clocks = Clocks::default();
        clocks.observe(at(1_000), DAY + 1_000);
        clocks.hear(2, DAY + 990);
        clocks.hear(3, DAY + 999);
        clocks.agree();
        assert_eq!(clocks.wall_ms(), DAY + 1_000, "the own clock is close, so it is exact");
        clocks.observe(at(2_000), 9 * DAY + 2_000);
        assert_eq!(clocks.wall_ms(), DAY + 1_999);
        clocks.agree();
        assert_eq!((clocks.wall_ms(), clocks.skew_ms()), (DAY + 1_999, 8 * DAY as i64 + 1));
        assert!(!clocks.is_wrong_at(2, 1_000) && !clocks.is_wrong_at(4, 1_000));
        clocks.hear(2, 5 * DAY);
        assert!(clocks.is_wrong_at(2, 1_000));
    }

    #[test]
    fn of_two_nodes_with_different_clocks_one_counts_as_right() {
        let (mut one, mut two) = (Clocks::default(), Clocks::default());
        one.observe(at(1_000), DAY);
        two.observe(at(9_000), 2 * DAY);
        one.hear(2, 2 * DAY);
        two.hear(1, DAY);
        one.agree();
        two.agree();
        assert_eq!((one.skew_ms(), two.skew_ms()), (0, DAY as i64));
    }

    #[test]
    fn delayed_frames_do_not_make_a_clock_slow() {
        let mut clocks = Clocks::default();
        for ms in (0..20_000).step_by(100) {
            clocks.observe(at(ms), DAY + ms);
            let late = if ms.is_multiple_of(1_000) { 1 } else { 900 };
            clocks.hear(2, DAY + ms - late.min(ms));
            clocks.agree();
            assert!(clocks.peers[&2].zero_ms() >= DAY as i64 - 1, "at {ms}");
        }
        clocks.observe(at(40_000), DAY + 40_000);
        clocks.agree();
        assert!(clocks.peers.is_empty());
    }
}
