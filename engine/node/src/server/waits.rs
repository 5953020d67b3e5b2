//! Logs what a start is waiting for. A disk that does not answer gives no error, so the node would otherwise hang silently.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::lock;

/// Length of a step from which it is logged, and the time between two messages about it.
const REPORT_PERIOD: Duration = Duration::from_secs(10);
const LOOK_PERIOD: Duration = Duration::from_secs(1);

/// What to check if a step on the disk does not end.
pub(super) const DISK: &str = "the disk and the kernel's log";

/// The steps of a start that are in progress, on any thread. The thread that logs them ends after the last clone.
#[derive(Clone, Default)]
pub(super) struct Waits(Arc<Mutex<Steps>>);

#[derive(Default)]
struct Steps {
    count: u64,
    running: BTreeMap<u64, Running>,
}

struct Running {
    what: String,
    check: &'static str,
    began_at: Instant,
    reported_at: Instant,
}

/// A step in progress. Dropping it ends the step.
#[must_use]
pub(super) struct Step<'a> {
    waits: &'a Waits,
    number: u64,
}

impl Waits {
    /// Starts the thread that logs long steps.
    pub fn watch() -> io::Result<Waits> {
        let waits = Waits::default();
        let steps = Arc::downgrade(&waits.0);
        thread::Builder::new().name("start".to_owned()).spawn(move || {
            while let Some(overdue) = steps.upgrade().map(|steps| Waits(steps).overdue(Instant::now())) {
                overdue.iter().for_each(|message| tracing::warn!("{message}"));
                thread::sleep(LOOK_PERIOD);
            }
        })?;
        Ok(waits)
    }

    /// Begins a step. `what` follows the words "waited for", and `check` the word "check".
    pub fn begin(&self, what: String, check: &'static str) -> Step<'_> {
        let (mut steps, now) = (lock(&self.0), Instant::now());
        steps.count += 1;
        let number = steps.count;
        steps.running.insert(number, Running { what, check, began_at: now, reported_at: now });
        Step { waits: self, number }
    }

    /// Returns the messages to log now.
    fn overdue(&self, now: Instant) -> Vec<String> {
        let mut steps = lock(&self.0);
        let due = steps.running.values_mut().filter(|step| now >= step.reported_at + REPORT_PERIOD);
        due.map(|step| {
            step.reported_at = now;
            let (what, check, seconds) = (&step.what, step.check, (now - step.began_at).as_secs());
            format!("the start has waited {seconds} s for {what}; if this does not end, check {check}")
        })
        .collect()
    }
}

impl Drop for Step<'_> {
    fn drop(&mut self) {
        lock(&self.waits.0).running.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_step_is_reported_once_per_period_until_it_ends() {
        let (waits, before) = (Waits::default(), Instant::now());
        let [log, shard] = ["the log", "a shard"].map(|what| waits.begin(what.to_owned(), DISK));
        let after = Instant::now();
        assert!(waits.overdue(before + REPORT_PERIOD / 2).is_empty());
        assert_eq!(waits.overdue(after + REPORT_PERIOD).len(), 2);
        assert!(waits.overdue(after + REPORT_PERIOD + LOOK_PERIOD).is_empty());
        drop(log);
        let messages = waits.overdue(after + 2 * REPORT_PERIOD);
        assert!(matches!(&messages[..], [only] if only.contains(" s for a shard; ")), "{messages:?}");
        drop(shard);
        assert!(waits.overdue(after + 3 * REPORT_PERIOD).is_empty());
    }
}
