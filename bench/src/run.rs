//! The main thread of a run: starts the load threads, gives the start signal, and collects the counts.
//!
//! Invariant: no thread begins its load before every thread is ready, and all threads measure the same
//! window.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use net::Nanos;
use rlimit::Resource;

use crate::cli::Plan;
use crate::clock::Control;
use crate::driver::{self, Event, Handle};
use crate::progress::Progress;
use crate::runtime::Runtime;
use crate::sample::Failure;
use crate::timeline::{Timeline, Totals};
use crate::{cpu, interrupt};

/// Interval at which the main thread checks the clock and for a signal.
const TURN: Duration = Duration::from_millis(100);
/// Time between the readiness of the last thread and the start, so that all threads see the start in time.
const START_DELAY: Duration = Duration::from_millis(20);

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The plan of the run.
    pub plan: Arc<Plan>,
    /// Length of the window; shorter than planned after an interrupt.
    pub window: Duration,
    /// All counts.
    pub totals: Totals,
    /// Open loop: requests due in the window that were never sent.
    pub unsent: u64,
    /// An example of each kind of failure, as text.
    pub examples: BTreeMap<Failure, String>,
    /// CPU time that the load generator used in the window.
    pub cpu: Duration,
    /// The executor of the load threads.
    pub runtime: Runtime,
}

/// Runs a plan to its end. Returns `None` if the plan was only to write the keys.
///
/// # Errors
/// If nothing was measured.
pub fn run(plan: Plan) -> Result<Option<Outcome>> {
    let plan = Arc::new(plan);
    let control = Arc::new(Control::new());
    raise_limits();
    let runtime = Runtime::choose(plan.runtime).map_err(|error| {
        anyhow!(
            "--runtime glommio cannot use io_uring: {error}; leave the option out, or use --runtime tokio"
        )
    })?;
    let (events, inbox) = channel();
    let mut handles: Vec<Handle> = Vec::new();
    let masked = interrupt::Masked::new();
    for thread in 0..plan.threads {
        match driver::spawn(runtime, plan.clone(), control.clone(), thread, events.clone()) {
            Ok(handle) => handles.push(handle),
            Err(error) => {
                // The threads already started would wait for a start that never comes.
                control.stop();
                return Err(error);
            }
        }
    }
    drop(events);
    interrupt::listen().context("cannot install the handler for Ctrl-C")?;
    drop(masked);

    let mut collector = Collector::new(&plan, &control);
    collector.collect(&inbox);
    let mut unsent = 0;
    for handle in handles {
        unsent += handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    }
    if plan.load_only && control.loaded() == plan.keys {
        return Ok(None);
    }
    let outcome = collector.into_outcome(plan.clone(), runtime, unsent);
    outcome.map(Some).context("interrupted before the measurement began")
}

/// Raises the soft limits to the hard ones: each connection is a file, and io_uring locks memory. If a limit is still too
/// low, the call that needs more reports an error.
fn raise_limits() {
    for resource in [Resource::NOFILE, Resource::MEMLOCK] {
        let _ = resource.get().and_then(|(_, hard)| resource.set(hard, hard));
    }
}

/// The data that the main thread has received so far.
struct Collector<'run> {
    plan: &'run Plan,
    control: &'run Control,
    timeline: Timeline,
    progress: Progress,
    examples: BTreeMap<Failure, String>,
    ready: u32,
    cpu_at_start: Option<Duration>,
    cpu_at_end: Option<Duration>,
}

impl<'run> Collector<'run> {
    fn new(plan: &'run Plan, control: &'run Control) -> Self {
        Self {
            plan,
            control,
            timeline: Timeline::new(plan.threads),
            progress: Progress::new(plan.progress),
            examples: BTreeMap::new(),
            ready: 0,
            cpu_at_start: None,
            cpu_at_end: None,
        }
    }

    /// Handles the events of the threads until all threads have ended.
    fn collect(&mut self, inbox: &Receiver<Event>) {
        loop {
            match inbox.recv_timeout(self.pause()) {
                Ok(event) => self.on_event(event),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            self.on_turn(self.control.now());
        }
        self.progress.close();
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Ready => {
                self.ready += 1;
                if self.ready == self.plan.threads && self.plan.load_only {
                    self.control.stop();
                } else if self.ready == self.plan.threads {
                    let load = self.control.now().after(START_DELAY);
                    self.control.begin(load, self.plan.warmup, self.plan.window);
                }
            }
            Event::Sample(sample) => {
                if let Some(row) = self.timeline.add(&sample) {
                    self.progress.row(&row);
                }
            }
            Event::Example(failure, words) => {
                self.examples.entry(failure).or_insert(words);
            }
            // A thread that ends before the start has failed, so the others need not wait for it. A thread
            // that ends after the end has done its work, and then stopping changes nothing.
            Event::Ended => self.control.stop(),
        }
    }

    /// Returns the time until the next turn. The CPU time is read at both ends of the window, so those turns must be punctual.
    fn pause(&self) -> Duration {
        let next = match self.control.start() {
            Some(start) if self.cpu_at_start.is_none() => start.window,
            Some(_) if self.cpu_at_end.is_none() => self.control.end(),
            _ => return TURN,
        };
        next.since(self.control.now()).min(TURN)
    }

    fn on_turn(&mut self, now: Nanos) {
        if interrupt::requested() && !self.control.is_stopped() {
            self.progress.note("interrupted: waiting for the requests in flight");
            self.control.stop();
        }
        match self.control.start() {
            None => {
                if self.plan.preload {
                    self.progress.loading(now, self.control.loaded(), self.plan.keys);
                }
            }
            Some(start) => {
                if now >= start.window && self.cpu_at_start.is_none() {
                    self.cpu_at_start = Some(cpu::used());
                }
                if now >= self.control.end() && self.cpu_at_end.is_none() {
                    self.cpu_at_end = Some(cpu::used());
                }
            }
        }
    }

    fn into_outcome(self, plan: Arc<Plan>, runtime: Runtime, unsent: u64) -> Option<Outcome> {
        let start = self.control.start()?;
        let window = self.control.end().since(start.window);
        if window.is_zero() {
            return None;
        }
        let at_end = self.cpu_at_end.unwrap_or_else(cpu::used);
        Some(Outcome {
            plan,
            window,
            totals: self.timeline.finish(window),
            unsent,
            examples: self.examples,
            cpu: at_end.saturating_sub(self.cpu_at_start.unwrap_or(at_end)),
            runtime,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_reaches_the_hard_one() {
        raise_limits();
        let (soft, hard) = Resource::NOFILE.get().expect("the limits of this process");
        assert_eq!(soft, hard);
    }
}
