//! A replica's part in a catch-up (`core/overload/catch_up`): a follower notices that it is late after an absence, and a leader
//! keeps the rate that it is asked for. A follower that falls behind without an absence is slow, and gets no help.

use raft::{Index, Nanos};

use super::{Credit, Freshness, Raft};

/// Time without a leader that is an absence.
const ABSENCE: Nanos = Nanos::from_millis(1_000);
/// A replica has caught up when its lag has stayed below the first time for the second.
const LATE: Nanos = Nanos::from_millis(500);
const LATE_STAYS: Nanos = Nanos::from_millis(2_000);
/// Time over which a leader averages its rate.
const RATE_MEMORY: Nanos = Nanos::from_millis(2_000);
/// Limit on a leader's credit, in ticks.
const CREDIT_TICKS: i64 = 3;
/// Limit on what it has overdrawn, so that one large write does not stop a quiet shard. The limit must cover the writes that
/// pass an open gate together, because the rest of their work is not counted.
const OVERDRAFT_TICKS: i64 = 8;

/// The numbers of entries that a replica has applied, and that its leader has committed, in some time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Advance {
    pub applied: u64,
    pub committed: u64,
}

impl std::ops::AddAssign for Advance {
    fn add_assign(&mut self, other: Advance) {
        self.applied = self.applied.saturating_add(other.applied);
        self.committed = self.committed.saturating_add(other.committed);
    }
}

/// A follower's return after an absence.
#[derive(Debug, Default)]
pub(crate) struct Return {
    /// The last tick at which it knew a leader.
    led_at: Option<Nanos>,
    /// The time until which a lag counts as the result of an absence.
    watched_until: Nanos,
    /// The time at which it has caught up, unless it is late before.
    until: Nanos,
    /// A commit index of the leader that was not applied at the last tick, and the time since which it is known.
    awaited: (Index, Nanos),
    /// While it is late: its applied index and the leader's commit index at the last tick.
    late: Option<(Index, Index)>,
}

impl Return {
    pub fn is_late(&self) -> bool {
        self.late.is_some()
    }

    /// Handles a tick with a leader. Returns the advance in it, if the replica is late.
    fn tick(
        &mut self,
        (applied, committed): (Index, Index),
        is_catching_up: bool,
        now: Nanos,
    ) -> Option<Advance> {
        if applied >= self.awaited.0 {
            self.awaited = (committed, now);
        }
        let lag = now.since(self.awaited.1);
        // The replicas of a core share its time, so a replica that has caught up may fall behind again while others are late.
        if self.led_at.replace(now).is_none_or(|at| now.since(at) >= ABSENCE) || is_catching_up {
            self.watched_until = now.saturating_add(LATE_STAYS);
        }
        if lag >= LATE && now < self.watched_until {
            self.until = now.saturating_add(LATE_STAYS);
        }
        let before = self.late.take();
        if now >= self.until {
            return None;
        }
        let before = before.unwrap_or((applied, committed));
        self.late = Some((applied, committed));
        Some(Advance {
            applied: applied.0.saturating_sub(before.0.0),
            committed: committed.0.saturating_sub(before.1.0),
        })
    }

    /// Returns the advance of a follower in this tick, if it is late after an absence, or while its core `is_catching_up`.
    pub(crate) fn follow(
        &mut self,
        raft: &Raft,
        freshness: &Freshness,
        is_catching_up: bool,
        now: Nanos,
    ) -> Option<Advance> {
        if raft.leader().is_none() {
            return self.is_late().then(Advance::default);
        }
        let applied = raft.applied();
        let committed = if raft.is_leader() { applied } else { raft.committed().max(freshness.known) };
        self.tick((applied, committed), is_catching_up, now)
    }
}

/// A leader's limit on its rate.
#[derive(Debug, Default)]
pub(super) struct Brake {
    /// The work that was proposed since the last tick.
    spent: u64,
    /// Its average per tick, before the limit began.
    rate: u64,
    /// The number of ticks in that average, up to [`RATE_MEMORY`]. A new leader keeps no limit until it knows its rate.
    ticks: u64,
    /// The work that may still be proposed, while there is a limit.
    pub credit: Option<Credit>,
}

impl Brake {
    pub(crate) fn spend(&mut self, work: u64) {
        self.spent += work;
        if let Some(credit) = &mut self.credit {
            credit.spend(work);
        }
    }

    /// Renews the credit for this percentage of the rate, if any is asked for, but at least by `work_min`.
    pub fn tick(&mut self, rate_percent: Option<u32>, work_min: u64, tick: Nanos) {
        let spent = std::mem::take(&mut self.spent);
        let ticks_max = (RATE_MEMORY.0 / tick.0).max(1);
        self.credit = rate_percent.filter(|_| self.ticks == ticks_max).map(|percent| {
            let work = (self.rate * u64::from(percent.clamp(50, 100)) / 100).max(work_min);
            let carried = -OVERDRAFT_TICKS * work.cast_signed()..=CREDIT_TICKS * work.cast_signed();
            self.credit.unwrap_or_default().renewed(carried, work)
        });
        if self.credit.is_none() {
            self.ticks = (self.ticks + 1).min(ticks_max);
            self.rate = (self.rate * (self.ticks - 1) + spent) / self.ticks;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Nanos = Nanos::from_millis(100);

    #[test]
    fn follower_is_late_only_after_an_absence() {
        let mut follower = Return::default();
        // The leader commits two entries per tick.
        let mut advance = |ticks: std::ops::Range<u64>, applied: fn(u64) -> u64, is_other_late: bool| {
            let advances = ticks.map(|it| {
                let is_catching_up = is_other_late || follower.is_late();
                follower.tick((Index(applied(it)), Index(2 * it)), is_catching_up, Nanos(it * TICK.0))
            });
            Vec::from_iter(advances).pop().unwrap().map(|it| (it.applied, it.committed))
        };
        assert_eq!(advance(100..150, |tick| tick, false), Some((1, 2)));
        assert_eq!(advance(150..160, |tick| 2 * tick, false), Some((2, 2)));
        assert_eq!(advance(160..200, |tick| 2 * tick, false), None);
        assert_eq!(advance(200..250, |tick| 200 + tick, false), None, "it is slow");
        assert_eq!(advance(270..290, |tick| 200 + tick, false), Some((1, 2)));
        assert_eq!(advance(290..350, |tick| 2 * tick, true), None);
        assert_eq!(advance(350..400, |tick| 350 + tick, true), Some((1, 2)));
    }

    #[test]
    fn leader_keeps_a_share_of_its_earlier_rate() {
        let mut brake = Brake::default();
        let mut proposed = |percent, offered: u64| {
            let mut sum = 0;
            for _ in 0..200 {
                brake.tick(percent, 1_000, TICK);
                for _ in 0..offered {
                    if brake.credit.is_none_or(|credit| !credit.is_spent()) {
                        brake.spend(1_000);
                        sum += 1;
                    }
                }
            }
            (sum + 100) / 200
        };
        let steps = [(Some(75), 0), (Some(75), 9), (None, 100), (Some(75), 900), (Some(1), 900), (None, 900)];
        assert_eq!(steps.map(|(percent, offered)| proposed(percent, offered)), [0, 1, 100, 75, 50, 900]);
    }

    #[test]
    fn leader_keeps_its_share_if_writes_come_in_bursts() {
        let mut brake = Brake { rate: 1_000, ticks: RATE_MEMORY.0 / TICK.0, ..Brake::default() };
        let bursts = (0..600).filter(|_| {
            brake.tick(Some(50), 1, TICK);
            let is_open = brake.credit.is_some_and(|credit| !credit.is_spent());
            brake.spend(if is_open { 3_000 } else { 0 });
            is_open
        });
        assert_eq!((bursts.count() + 5) / 10, 10, "600 ticks allow the work of 100 bursts");
    }

    #[test]
    fn new_leader_measures_its_rate_first() {
        let mut brake = Brake::default();
        let credits = [(); 21].map(|()| {
            brake.spend(100_000);
            brake.tick(Some(75), 1_000, TICK);
            brake.credit
        });
        assert_eq!(credits[19..], [None, Some(Credit::new(75_000))]);
    }
}
