//! Time of one run: moments, and the control that starts and ends the run on every thread at once.
//!
//! Invariants: a moment counts from the run's own origin, so moments of different threads compare.
//! The window's end only ever moves earlier.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use net::Nanos;

use crate::ycsb::Inserts;

/// Later than every moment of a run.
pub const NEVER: Nanos = Nanos(u64::MAX);

/// Converts a duration to whole nanoseconds; saturates after 584 years.
pub fn nanos_of(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The start of the load, and of the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Start {
    /// The first request of the warm-up, or of the window if there is no warm-up.
    pub load: Nanos,
    /// The first moment that is measured.
    pub window: Nanos,
}

/// The signals from the main thread to the threads that make the load.
#[derive(Debug)]
pub struct Control {
    origin: Instant,
    start: OnceLock<Start>,
    /// End of the window, exclusive: no request that was due later is sent or counted.
    end_nanos: AtomicU64,
    stopped: AtomicBool,
    loaded: AtomicU64,
    /// The keys that the threads add during the run.
    pub inserts: Arc<Inserts>,
}

impl Control {
    /// Creates the control of a run whose origin is now.
    pub fn new() -> Self {
        Self {
            origin: Instant::now(),
            start: OnceLock::new(),
            end_nanos: AtomicU64::new(u64::MAX),
            stopped: AtomicBool::new(false),
            loaded: AtomicU64::new(0),
            inserts: Arc::default(),
        }
    }

    /// Returns the current moment.
    pub fn now(&self) -> Nanos {
        Nanos(nanos_of(self.origin.elapsed()))
    }

    /// Starts the load at `load`, and measures for `window` after `warmup`. Call this once per run.
    pub fn begin(&self, load: Nanos, warmup: Duration, window: Duration) {
        let start = Start { load, window: load.after(warmup) };
        // Set the end first, because a thread that sees the start must also see an end. A stop that came
        // before has set an earlier end, which stays.
        self.end_nanos.fetch_min(start.window.after(window).0, Ordering::Release);
        assert!(self.start.set(start).is_ok(), "a run begins once");
    }

    /// Returns the start of the run, once it is known.
    pub fn start(&self) -> Option<Start> {
        self.start.get().copied()
    }

    /// Returns the end of the window, exclusive; [`NEVER`] before the start is known.
    pub fn end(&self) -> Nanos {
        // Acquire pairs with `begin`. A stale value only causes one more request.
        Nanos(self.end_nanos.load(Ordering::Acquire))
    }

    /// Ends the run now. The requests in flight are still waited for.
    pub fn stop(&self) {
        self.end_nanos.fetch_min(self.now().0, Ordering::AcqRel);
        self.stopped.store(true, Ordering::Release);
    }

    /// True if [`Control::stop`] was called: preparation should stop too.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Counts one key written before the measurement.
    pub fn count_loaded(&self) {
        self.loaded.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of keys written before the measurement, so far.
    pub fn loaded(&self) -> u64 {
        self.loaded.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn begin_places_the_window_after_the_warmup() {
        let control = Control::new();
        assert_eq!(control.start(), None);
        assert_eq!(control.end(), NEVER);
        let load = Nanos(7);
        control.begin(load, Duration::from_nanos(100), Duration::from_nanos(1000));
        assert_eq!(control.start(), Some(Start { load, window: Nanos(107) }));
        assert_eq!(control.end(), Nanos(1107));
        assert!(!control.is_stopped());
    }

    #[test]
    fn stop_only_moves_the_end_earlier() {
        let control = Control::new();
        control.stop();
        let first = control.end();
        assert!(control.is_stopped() && first < NEVER);
        control.begin(control.now(), Duration::ZERO, Duration::from_secs(5));
        assert_eq!(control.end(), first, "a start after the stop must not revive the run");
        control.stop();
        assert_eq!(control.end(), first);
    }

    #[test]
    fn moments_saturate() {
        assert_eq!(Nanos(3).since(Nanos(5)), Duration::ZERO);
        assert_eq!(NEVER.after(Duration::from_secs(1)), NEVER);
    }
}
