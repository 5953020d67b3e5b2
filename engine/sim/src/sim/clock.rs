//! Clocks of a node with realistic errors: the boot clock drifts within the configured bound and stops while
//! a virtual machine is paused; the wall clock drifts as well, has an offset, and jumps.

use raft::Nanos;

use super::rng::Rng;

/// The clocks of one node.
#[derive(Clone, Debug)]
pub struct Clock {
    /// Error of the boot clock's rate, in parts per million; positive if it is too fast.
    drift_ppm: i64,
    /// Offset of the wall clock.
    wall_offset_ms: i64,
    /// True time at which the process started.
    started: u64,
    /// Total time for which the host has been paused since then.
    paused: u64,
    /// End of the last pause.
    paused_until: u64,
}

/// Wall-clock time at the start of the simulation.
pub(crate) const EPOCH_MS: i64 = 1_700_000_000_000;

impl Clock {
    /// Creates a clock whose rate is wrong by at most half of `drift_max_ppm`, so that any two clocks differ
    /// by at most `drift_max_ppm`.
    pub fn new(rng: &mut Rng, drift_max_ppm: u64, skew_max_ms: u64) -> Clock {
        Clock {
            drift_ppm: centred(rng, drift_max_ppm / 2),
            wall_offset_ms: centred(rng, skew_max_ms),
            started: 0,
            paused: 0,
            paused_until: 0,
        }
    }

    /// Starts the process: its boot clock is measured from zero.
    pub fn start(&mut self, now: u64) {
        (self.started, self.paused) = (now, 0);
    }

    /// Pauses the host for `length` from now on. Nothing runs on it, and the boot clock stops. The wall clock
    /// is corrected when the host continues. Pauses may overlap. Returns the time that this one adds.
    pub fn pause(&mut self, now: u64, length: u64) -> u64 {
        let until = self.paused_until.max(now + length);
        let added = until - self.paused_until.max(now);
        self.paused += added;
        self.paused_until = until;
        added
    }

    /// Returns the boot clock's time for the process.
    pub fn monotonic(&self, now: u64) -> Nanos {
        let elapsed = now.saturating_sub(self.started + self.paused);
        let off = i128::from(elapsed) * i128::from(self.drift_ppm) / 1_000_000;
        let read = i128::from(elapsed) + off;
        Nanos(u64::try_from(read).expect("drift is far below the whole"))
    }

    /// Returns the wall clock's time for the process.
    pub fn wall_ms(&self, now: u64) -> u64 {
        let since_started = self.monotonic(now).0 + self.started + self.paused;
        let own_ms = i64::try_from(since_started / 1_000_000).expect("a short run");
        u64::try_from(EPOCH_MS + own_ms + self.wall_offset_ms).expect("long after 1970")
    }

    /// Moves the wall clock by an error or by its correction.
    pub fn shift(&mut self, by_ms: i64) {
        self.wall_offset_ms += by_ms;
    }

    /// Makes the wall clock jump, as an administrator or NTP would.
    pub(crate) fn jump(&mut self, rng: &mut Rng, max_ms: u64) -> i64 {
        let by = centred(rng, max_ms);
        self.wall_offset_ms += by;
        by
    }
}

fn centred(rng: &mut Rng, max: u64) -> i64 {
    let drawn = i64::try_from(rng.below(2 * max + 1)).expect("small");
    drawn - i64::try_from(max).expect("small")
}
