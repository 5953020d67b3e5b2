//! What a node observes about itself over time: whether health checks should count it as down, its rate of commands and its
//! highest use of memory.
//!
//! Proxies check a Redis port with `PING` or `INFO replication`, but many clients also send these when they connect, and
//! give up at an error. Their commands would wait for the end of an election. So the node counts as down only when it has
//! not been ready for `GRACE`.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::lock;

/// Pause between two observations.
pub const INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a node may be not ready before it counts as down: several elections with the default timeout.
const GRACE: Duration = Duration::from_secs(3);

/// One look at the node.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Time since the start of the process.
    pub uptime: Duration,
    /// The reason why requests should go to other nodes, if there is one.
    pub obstacle: Option<String>,
    /// True if the node is shutting down, so that the obstacle will stay.
    pub is_stopping: bool,
    /// Number of commands so far.
    pub commands: u64,
    /// Resident memory.
    pub resident_bytes: u64,
}

/// The conclusions from the observations of a node. All cores share them.
#[derive(Debug, Default)]
pub struct Vitals {
    /// Spares `PING` the lock.
    is_down: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last: Observation,
    /// The first of the latest observations that all had an obstacle.
    unready_since: Option<Duration>,
    commands_per_s: u64,
    /// The bytes that were received and sent until the last observation, and their rates before it.
    traffic: (Duration, [u64; 2], [u64; 2]),
    resident_peak_bytes: u64,
}

impl Vitals {
    /// Adds an observation.
    pub fn observe(&self, now: Observation) {
        let mut state = lock(&self.state);
        state.unready_since = now.obstacle.as_ref().map(|_| state.unready_since.unwrap_or(now.uptime));
        let is_down = state.unready_since.is_some_and(|since| now.is_stopping || now.uptime >= since + GRACE);
        self.is_down.store(is_down, Ordering::Relaxed);
        let passed_ms =
            u64::try_from(now.uptime.saturating_sub(state.last.uptime).as_millis()).unwrap_or(u64::MAX);
        state.commands_per_s = now.commands.saturating_sub(state.last.commands) * 1000 / passed_ms.max(1);
        state.resident_peak_bytes = state.resident_peak_bytes.max(now.resident_bytes);
        state.last = now;
    }

    /// Returns the reason why the node counts as down, if it does.
    pub fn down(&self) -> Option<String> {
        self.is_down.load(Ordering::Relaxed).then(|| lock(&self.state).last.obstacle.clone()).flatten()
    }

    /// True if the last observation found no obstacle. Unlike [`Self::down`], this has no grace period.
    pub(super) fn is_ready(&self) -> bool {
        let state = lock(&self.state);
        state.unready_since.is_none() && !state.last.uptime.is_zero()
    }

    /// True if the node counts as down, but keeps running.
    pub(super) fn is_cut_off(&self) -> bool {
        self.is_down.load(Ordering::Relaxed) && !lock(&self.state).last.is_stopping
    }

    /// Takes the bytes that were received and sent so far.
    pub(super) fn observe_traffic(&self, uptime: Duration, bytes: [u64; 2]) {
        let (at, before, rates) = &mut lock(&self.state).traffic;
        let passed_ms = u64::try_from(uptime.saturating_sub(*at).as_millis()).unwrap_or(u64::MAX).max(1);
        *rates = [0, 1].map(|way| bytes[way].saturating_sub(before[way]) * 1000 / passed_ms);
        (*at, *before) = (uptime, bytes);
    }

    pub(super) fn bytes_per_s(&self) -> [u64; 2] {
        lock(&self.state).traffic.2
    }

    /// Returns the rate of commands between the last two observations.
    pub(crate) fn commands_per_s(&self) -> u64 {
        lock(&self.state).commands_per_s
    }

    /// Returns the highest resident memory that was observed.
    pub fn resident_peak_bytes(&self) -> u64 {
        lock(&self.state).resident_peak_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64, obstacle: Option<&str>) -> Observation {
        let (uptime, obstacle) = (Duration::from_secs(seconds), obstacle.map(str::to_owned));
        Observation { uptime, obstacle, ..Observation::default() }
    }

    #[test]
    fn a_node_is_down_only_after_an_unbroken_grace_period() {
        let vitals = Vitals::default();
        let (election, alone) = (Some("election"), Some("alone"));
        let story = [
            (1, election, None),
            (3, election, None),
            (4, None, None),
            (5, election, None),
            (7, alone, None),
            (8, alone, alone),
            (9, None, None),
        ];
        for (seconds, obstacle, down) in story {
            vitals.observe(at(seconds, obstacle));
            assert_eq!(vitals.down().as_deref(), down, "after {seconds} s");
        }
        vitals.observe(Observation { is_stopping: true, ..at(10, Some("stopping")) });
        assert_eq!(vitals.down().as_deref(), Some("stopping"));
    }

    #[test]
    fn the_rate_is_that_of_the_last_interval_and_the_peak_stays() {
        let vitals = Vitals::default();
        vitals.observe(Observation { commands: 100, resident_bytes: 9, ..at(1, None) });
        vitals.observe(Observation { commands: 700, resident_bytes: 5, ..at(3, None) });
        assert_eq!((vitals.commands_per_s(), vitals.resident_peak_bytes()), (300, 9));
    }
}
