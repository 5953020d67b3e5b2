//! The clocks of the host.
//!
//! Leases depend on real time, so the core's clock must continue while the host sleeps: that is
//! `CLOCK_BOOTTIME`. [`std::time::Instant`] is `CLOCK_MONOTONIC`, which stands still during that time. It is
//! used only for pauses and time limits.

use std::cell::OnceCell;
use std::time::Duration;

use raft::Nanos;

/// The clocks that a core uses.
pub(super) struct Clock {
    /// The boot clock at the start of the core.
    zero: Duration,
}

/// Longest accepted time between the two readings of the boot clock around one of the wall clock.
const READING_MAX: Duration = Duration::from_millis(1);
/// If the host is so busy that no attempt is quick enough, the last one counts.
const ATTEMPTS: u32 = 3;

impl Clock {
    pub fn start() -> Clock {
        Clock { zero: read(libc::CLOCK_BOOTTIME) }
    }

    /// Returns the boot clock, and the wall clock in milliseconds, as of the same moment. If they diverged, the core
    /// would assume a pause of the host.
    pub fn read(&self) -> (Nanos, u64) {
        let mut attempt = 0;
        loop {
            let (before, wall) = (read(libc::CLOCK_BOOTTIME), read(libc::CLOCK_REALTIME));
            let now = read(libc::CLOCK_BOOTTIME);
            attempt += 1;
            if now.saturating_sub(before) <= READING_MAX || attempt == ATTEMPTS {
                let nanos = now.saturating_sub(self.zero).as_nanos();
                let wall_ms = u64::try_from(wall.as_millis()).unwrap_or(u64::MAX);
                return (Nanos(u64::try_from(nanos).unwrap_or(u64::MAX)), wall_ms);
            }
        }
    }
}

/// One reading of the clocks for several reads, taken when the first of them needs it.
///
/// A lease must be valid after a read arrived. So all of these reads must have arrived before this value is created, and it
/// must not be kept while other tasks run.
#[derive(Default)]
pub struct BatchTime(OnceCell<(Nanos, u64)>);

impl BatchTime {
    pub(super) fn read(&self, clock: &Clock) -> (Nanos, u64) {
        *self.0.get_or_init(|| clock.read())
    }
}

/// Returns the wall clock in milliseconds since 1970.
pub(super) fn wall_ms() -> u64 {
    u64::try_from(read(libc::CLOCK_REALTIME).as_millis()).unwrap_or(u64::MAX)
}

/// Reads a clock through the C library, so that tests can give a server another clock.
fn read(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a timespec that lives until the call returns.
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(result, 0, "Linux has had these clocks since 2.6.39");
    // A clock set before 1970 counts as 1970.
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(time.tv_nsec).expect("below a thousand million"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reading_contains_both_clocks() {
        let clock = Clock::start();
        std::thread::sleep(Duration::from_millis(2));
        let (now, read) = clock.read();
        assert!(now >= Nanos::from_millis(2));
        assert!(read <= wall_ms() && read + 60_000 > wall_ms());
    }
}
