//! The time of a shard.
//!
//! A leader stamps entries with the shard's time, and values expire by it. It passes as the boot clocks of the
//! nodes do: setting a wall clock can neither make a key expire early nor keep a lock from expiring.
//!
//! While the shard's time is close to the wall clocks, it follows them. If an operator sets the clocks of all
//! nodes, the shard's time continues. After [`STEADY`] the leader writes the difference to the log
//! ([`ClockOffset`](crate::machine::command::ClockOffset)). It is used to convert times of day that clients name, and to
//! find the shard's time from the wall clocks if no replica knows it any more.
//!
//! Every message of a replica that knows the shard's time carries it. A follower takes it from its leader, so
//! that the next leader continues it. A replica that does not know it, because its process has just started or
//! the replica is new, takes it from any other replica.
//!
//! Invariants:
//! - The stamps in a shard's log never go back. The stamps of some entries are known only once they are applied:
//!   of those that the log held when the process started, and of those that are left after the log was
//!   truncated. A leader stamps no entry before.
//! - A leader takes the time from the wall clocks only if a quorum did not know it either, that is, only if a
//!   majority of the replicas were restarted at about the same time. Such a leader first applies all that its
//!   log held when it was elected. That includes an entry of its own term, which a quorum has acknowledged,
//!   and each acknowledgement carries the time if its sender knows it. The log then also holds the last
//!   [`ClockOffset`](crate::machine::command::ClockOffset).
//!
//! The time in a message is behind by the delay of the message. So after a change of the leader, keys may live
//! longer by the delay of the last message that the new leader got, but not shorter.

use raft::{Index, Nanos, NodeId, Term};

use super::{Raft, Replica};
use crate::cluster::level::Level;
use crate::machine::Times;
use crate::machine::command::{self, ClockOffset};

/// The shard's time follows the wall clocks as long as the difference is at most this.
const CLOSE_MS: u64 = 500;
/// Time for which the difference to the wall clocks must be constant before it is written to the log.
const STEADY: Nanos = Nanos::from_millis(5_000);

/// Clocks of this node, and the epoch and feature level of its cluster map, in the present turn.
#[derive(Clone, Copy)]
pub struct Clock {
    pub now: Nanos,
    pub wall_ms: u64,
    pub epoch: u64,
    pub level: Level,
    /// True if the leader compresses values.
    pub compresses: bool,
}

/// The shard's time as one replica knows it.
#[derive(Debug, Default)]
pub struct ShardClock {
    /// The shard's time at the zero of this node's boot clock, in microseconds; `None` until this replica knows
    /// it.
    zero_us: Option<i64>,
    /// The latest known stamp. No entry gets an earlier one.
    latest_ms: u64,
    /// The state machine's clock as of the last entry applied. Values that have expired by it are gone on
    /// every node.
    pub applied_ms: u64,
    /// Difference by which the shard's time is ahead of the wall clocks, according to the log.
    pub ahead_ms: i64,
    /// Difference between the versions and the indexes of entries, as of the last entry applied.
    pub version_lead: u64,
    /// The highest such difference that a load has asked this replica for.
    raised_lead: u64,
    /// Time of the next possible removal of expired values, as of the last entry applied.
    due_ms: u64,
    /// Number of values by which that removal has fallen behind the writes, likewise.
    pub expiry_excess: u64,
    /// The actual difference, if it is another one, and the time since which it has been so.
    off: Option<(i64, Nanos)>,
    /// The stamp of all entries while a script runs alone: see `core::requests::scripts`.
    pub stopped_ms: Option<u64>,
    /// The last entry that this replica stamped as a leader.
    stamped: Option<Stamped>,
    /// The last entry whose stamp is known only once it is applied.
    unread_stamps: Index,
    /// The last entry by which this leader has requested the removal of expired values.
    removal: Stamped,
}

/// An entry and its stamp.
#[derive(Clone, Copy, Debug, Default)]
struct Stamped {
    term: Term,
    index: Index,
    time_ms: u64,
}

impl ShardClock {
    /// Creates the clock from the record of a state machine that was just opened, for a log that ends at
    /// `last_index`.
    pub fn new(times: Times, last_index: Index) -> ShardClock {
        let mut clock = ShardClock { unread_stamps: last_index, ..ShardClock::default() };
        clock.applied(times);
        clock
    }

    /// Takes over the times of the state machine.
    pub fn applied(&mut self, times: Times) {
        self.latest_ms = self.latest_ms.max(times.clock_ms);
        (self.applied_ms, self.ahead_ms, self.due_ms) = (times.clock_ms, times.ahead_ms, times.due_ms);
        self.version_lead = times.version_lead;
    }

    /// Returns the version that this replica gives an entry that it proposes.
    pub fn version_at(&self, index: u64) -> u64 {
        index + self.version_lead.max(self.raised_lead)
    }

    /// Returns the shard's time.
    pub fn read(&self, clock: Clock) -> u64 {
        let by_wall = self.by_wall_clock(clock);
        let time = self.running(clock.now).filter(|running| !is_close(*running, by_wall)).unwrap_or(by_wall);
        u64::try_from(time).unwrap_or(0).max(self.latest_ms)
    }

    /// Returns the shard's time, if this replica knows it.
    pub fn known(&self, clock: Clock) -> Option<u64> {
        self.is_known().then(|| self.read(clock))
    }

    /// True if this replica knows the shard's time; otherwise [`Self::read`] is a guess from the wall clock.
    pub fn is_known(&self) -> bool {
        self.zero_us.is_some()
    }

    /// Returns the microseconds since the shard's time reached its present millisecond.
    pub fn rest_us(&self, now: Nanos) -> u64 {
        self.zero_us.map_or(0, |zero| zero.saturating_add(micros(now)).rem_euclid(1_000).unsigned_abs())
    }

    fn by_wall_clock(&self, clock: Clock) -> i64 {
        signed(clock.wall_ms).saturating_add(self.ahead_ms)
    }

    /// Returns the shard's time by the boot clock alone.
    fn running(&self, now: Nanos) -> Option<i64> {
        self.zero_us.map(|zero| zero.saturating_add(micros(now)).div_euclid(1_000))
    }

    /// Returns the shard's time, and lets it continue from there. If the time is not known, it is taken from the
    /// wall clock: see the module's invariants for when a leader may do that.
    fn settle(&mut self, clock: Clock) -> u64 {
        let time_ms = self.read(clock);
        // Otherwise each call would lose the rest of a millisecond.
        if self.running(clock.now) != Some(signed(time_ms)) {
            self.hear(time_ms, clock.now);
        }
        time_ms
    }

    /// Takes over the shard's time from another replica, which read it just before `now`.
    pub fn hear(&mut self, time_ms: u64, now: Nanos) {
        self.zero_us = Some(signed(time_ms).saturating_mul(1_000).saturating_sub(micros(now)));
    }

    /// Takes note of the stamps in this replica's log: it is truncated before an entry, and others are appended.
    /// Stamps never go back, so the last one suffices.
    pub(crate) fn note_stamps(&mut self, truncate_from: Option<Index>, entries: &[raft::Entry]) {
        if let Some(from) = truncate_from {
            self.forget_stamps_after(Index(from.0 - 1));
        }
        let commands = entries.iter().rev().filter(|entry| entry.kind == raft::EntryKind::Normal);
        if let Some(time_ms) = commands.filter_map(|entry| command::time_of(&entry.data)).next() {
            self.latest_ms = self.latest_ms.max(time_ms);
        }
    }

    /// Forgets the stamps of entries that are no longer in the log. A deposed leader may have stamped them with a
    /// time that its successor has not reached yet.
    pub(super) fn forget_stamps_after(&mut self, index: Index) {
        self.latest_ms = self.applied_ms;
        self.unread_stamps = index;
    }

    /// Returns the difference between the shard's time and the wall clocks, if the log has another one and
    /// the wall clocks are steady.
    fn correction(&mut self, clock: Clock) -> Option<i64> {
        let off = self.running(clock.now)?.saturating_sub(signed(clock.wall_ms));
        // If the difference is small, the shard's time follows the wall clocks, so that times of day are
        // exact again.
        let off = if is_close(off, 0) { 0 } else { off };
        if is_close(off, self.ahead_ms) {
            self.off = None;
            return None;
        }
        match self.off {
            Some((before, since)) if is_close(before, off) => {
                let is_steady = clock.now.since(since) >= STEADY;
                // Return it once per period: the entry may take a while, or be lost.
                self.off = Some((before, if is_steady { clock.now } else { since }));
                is_steady.then_some(off)
            }
            _ => {
                self.off = Some((off, clock.now));
                None
            }
        }
    }

    /// Takes over the shard's time from a message, if it comes from the leader or this replica does not know the
    /// time.
    pub(crate) fn hear_time(&mut self, raft: &Raft, from: NodeId, time_ms: Option<u64>, now: Nanos) {
        let counts = raft.leader() == Some(from) || !self.is_known();
        if let Some(time_ms) = time_ms.filter(|_| counts) {
            self.hear(time_ms, now);
        }
    }

    /// Notes the stamp of an entry that was proposed.
    pub(super) fn note_stamped(&mut self, raft: &Raft, index: Index, time_ms: u64) {
        self.stamped = Some(Stamped { term: raft.term(), index, time_ms });
    }

    /// True if the last removal has left values that were due at its time.
    pub(super) fn has_removal_left(&self) -> bool {
        self.due_ms <= self.removal.time_ms
    }

    /// Panics unless the next stamp is late enough.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        assert!(self.latest_ms >= self.applied_ms, "no stamp is earlier than the state machine's clock");
    }
}

fn is_close(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= CLOSE_MS
}

pub fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

fn micros(now: Nanos) -> i64 {
    signed(now.0 / 1_000)
}

impl Replica {
    /// Returns the time for an entry that this leader is about to propose, `None` as long as it must not stamp
    /// entries: see the module's invariants.
    pub fn stamp(&mut self, clock: Clock) -> Option<u64> {
        let knows_stamps = self.raft.applied() >= self.clock.unread_stamps;
        let may_stamp = self.knows_its_log() || (knows_stamps && self.clock.is_known());
        may_stamp.then(|| self.clock.stopped_ms.unwrap_or_else(|| self.clock.settle(clock)))
    }

    /// Proposes an entry with the present time, and returns its index. No entry has a later time until [`Self::resume_time`].
    pub(crate) fn stop_time(&mut self, clock: Clock) -> Option<Index> {
        let index = self.propose_time(clock)?;
        self.clock.stopped_ms = self.clock.stamped.map(|last| last.time_ms);
        Some(index)
    }

    /// Lets the time of the log pass again, and proposes the entry for which reads may be waiting.
    pub(crate) fn resume_time(&mut self, clock: Clock) {
        self.clock.stopped_ms = None;
        self.propose_time(clock);
    }

    /// Proposes the removal of expired values, if it is due and none is in flight. Returns true if it did.
    pub(crate) fn propose_removal(&mut self, clock: Clock) -> bool {
        let Stamped { term, index: asked, .. } = self.clock.removal;
        let under_way = term == self.raft.term() && asked > self.raft.applied();
        // Entries that are not applied yet may change the difference between the shard's time and the wall
        // clocks.
        if under_way || !self.knows_its_log() || self.clock.due_ms > self.clock.read(clock) {
            return false;
        }
        let Some(removal) = self.propose_time(clock).and(self.clock.stamped) else { return false };
        self.clock.removal = removal;
        true
    }

    /// Returns the index of this leader's entry after which the state machine's clock is at `time_ms` or
    /// later: one in flight, or a new one that also removes expired values. Returns `None` if the leader
    /// cannot propose now.
    pub(super) fn entry_at(&mut self, time_ms: u64, clock: Clock) -> Option<Index> {
        let term = self.raft.term();
        match self.clock.stamped.filter(|last| last.term == term && last.time_ms >= time_ms) {
            Some(last) if self.raft.is_leader() => Some(last.index),
            // The read is repeated after each entry, until the time passes again.
            _ if self.clock.stopped_ms.is_some() => Some(self.raft.next_index()),
            _ => self.propose_time(clock),
        }
    }

    /// Proposes an entry that only advances the state machine's clock and removes expired values.
    pub(crate) fn propose_time(&mut self, clock: Clock) -> Option<Index> {
        self.clock.stopped_ms.is_none().then(|| self.propose_stamp(clock))?
    }

    /// Proposes a further removal if the time is stopped, and values are still due at it.
    pub(crate) fn continue_stopped_removal(&mut self, clock: Clock) -> Option<Index> {
        (self.clock.due_ms <= self.clock.stopped_ms?).then(|| self.propose_stamp(clock))?
    }

    /// Proposes an entry with at least this version. A refusal needs no answer: the caller asks again.
    pub(crate) fn raise_versions(&mut self, version: u64, clock: Clock) {
        self.clock.raised_lead = self.clock.raised_lead.max(version.saturating_sub(self.raft.next_index().0));
        self.propose_stamp(clock);
    }

    fn propose_stamp(&mut self, clock: Clock) -> Option<Index> {
        if !self.raft.is_leader() {
            return None;
        }
        self.note_leadership();
        let (time_ms, next) = (self.stamp(clock)?, self.raft.next_index().0);
        // A refusal needs no answer: the caller asks again.
        let (_, index) =
            self.raft.propose(command::encode_removal(time_ms, self.clock.version_at(next))).ok()?;
        assert_eq!(index.0, next, "the leader appends at the index it announced");
        self.clock.note_stamped(&self.raft, index, time_ms);
        Some(index)
    }

    /// Keeps the shard's time on its leader. Returns true if the log did not hold the right difference to the wall
    /// clocks, and the leader proposed it.
    pub fn keep_time(&mut self, clock: Clock) -> bool {
        if !self.raft.is_leader() || !self.knows_its_log() {
            return false;
        }
        self.clock.settle(clock);
        let Some(ahead_ms) = self.clock.correction(clock) else { return false };
        let proposed = self.raft.propose(ClockOffset { ahead_ms }.encode()).is_ok();
        if proposed {
            let (shard, was_ms) = (self.id.shard, self.clock.ahead_ms);
            tracing::info!(
                shard,
                ahead_ms,
                was_ms,
                "the wall clock was changed; keys keep their remaining time to live"
            );
        }
        proposed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    fn at(now_ms: u64, wall_ms: u64) -> Clock {
        Clock { now: Nanos::from_millis(now_ms), wall_ms, epoch: 1, level: Level(0), compresses: false }
    }

    fn times(clock_ms: u64, ahead_ms: i64) -> Times {
        Times { clock_ms, ahead_ms, due_ms: u64::MAX, version_lead: 0 }
    }

    #[test]
    fn setting_a_clock_does_not_change_the_passage_of_time() {
        let mut clock = ShardClock::default();
        assert_eq!(clock.settle(at(10, DAY)), DAY);
        assert_eq!(clock.settle(at(1_010, DAY + 1_002)), DAY + 1_002, "it follows a clock that is close");
        for (now, wall) in [(2_010, 9 * DAY), (2_020, 5), (2_030, 9 * DAY)] {
            assert_eq!(clock.settle(at(now, wall)), DAY + now - 8, "with {wall}");
        }
        assert_eq!(clock.settle(at(3_010, DAY + 3_000)), DAY + 3_000);
    }

    #[test]
    fn a_new_leader_continues_the_time_of_the_last_one() {
        let mut clock = ShardClock::default();
        clock.hear(DAY, Nanos::from_millis(500));
        assert_eq!(clock.settle(at(2_500, 7 * DAY)), DAY + 2_000);
    }

    #[test]
    fn an_offset_is_returned_once_the_clocks_are_steady_and_survives_restarts() {
        let mut clock = ShardClock::default();
        clock.settle(at(0, 2 * DAY));
        // The clocks are set right, a day back.
        let corrections: Vec<(u64, i64)> = (1..120)
            .map(|tick| tick * 50)
            .filter_map(|now| Some((now, clock.correction(at(now, DAY + now))?)))
            .collect();
        assert_eq!(corrections, [(5_050, DAY as i64)]);
        clock.applied(times(2 * DAY, DAY as i64));
        assert_eq!(clock.correction(at(9_000, DAY + 9_000)), None);
        assert_eq!(clock.settle(at(9_000, DAY + 9_001)), 2 * DAY + 9_001);
        // All nodes are restarted an hour later.
        let mut clock = ShardClock::new(times(2 * DAY + 9_001, DAY as i64), Index::ZERO);
        assert_eq!(clock.settle(at(0, DAY + 3_600_000)), 2 * DAY + 3_600_000);
    }

    #[test]
    fn clocks_that_are_corrected_leave_no_offset() {
        let mut clock = ShardClock::default();
        clock.settle(at(0, DAY));
        clock.applied(times(DAY, -86_400_000));
        let correction = (1..120).find_map(|tick| clock.correction(at(tick * 50, DAY + tick * 50 + 17)));
        assert_eq!(correction, Some(0));
    }

    #[test]
    fn time_continues_after_a_restart_with_a_clock_that_was_set_back() {
        let mut clock = ShardClock::new(times(2 * DAY, 0), Index::ZERO);
        assert_eq!(clock.settle(at(0, DAY)), 2 * DAY);
        assert_eq!(clock.settle(at(2_000, DAY + 2_000)), 2 * DAY + 2_000);
    }
}
