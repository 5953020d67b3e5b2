//! Open loop on an executor: passes due requests to idle places in flight.
//!
//! Invariant: a task that waits here is woken when a request falls due or the run ends. An idle place whose
//! request was taken by a place that has just become free waits again.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use net::Nanos;

use crate::clock::Control;
use crate::runtime;
use crate::schedule::Schedule;

/// Shortest sleep. It limits the number of wake-ups per second for pacing. It is also the most that pacing
/// adds to a latency; the report includes it in the lag.
const SLEEP_MIN: Duration = Duration::from_micros(250);
/// Longest sleep, so that a timer never has to be cancelled.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// The requests of one executor, as they fall due.
pub struct Arrivals {
    control: Arc<Control>,
    schedule: RefCell<Schedule>,
    idle: RefCell<VecDeque<Waker>>,
    /// The waker of the pacer, while every place is busy.
    pacer: RefCell<Option<Waker>>,
}

/// A request to send now.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    /// The time at which the request was due.
    pub due: Nanos,
    /// The current time.
    pub sent: Nanos,
}

impl Arrivals {
    /// Creates the arrivals for the requests of `schedule`.
    pub fn new(control: Arc<Control>, schedule: Schedule) -> Self {
        Self {
            control,
            schedule: RefCell::new(schedule),
            idle: RefCell::default(),
            pacer: RefCell::default(),
        }
    }

    /// Returns the next request once it is due; `None` when the run has ended.
    pub async fn next(&self) -> Option<Arrival> {
        poll_fn(|context| {
            let (now, end) = (self.control.now(), self.control.end());
            if self.is_over(now, end) {
                return Poll::Ready(None);
            }
            if let Some(due) = self.schedule.borrow_mut().take(now, end) {
                return Poll::Ready(Some(Arrival { due, sent: now }));
            }
            self.idle.borrow_mut().push_back(context.waker().clone());
            if let Some(pacer) = self.pacer.take() {
                pacer.wake();
            }
            Poll::Pending
        })
        .await
    }

    /// Wakes the tasks that wait in [`Arrivals::next`] as requests fall due. Never returns: drop it after the
    /// run, and call [`Arrivals::wake_all`].
    pub async fn pace(&self) {
        loop {
            self.wait_for_idle_place().await;
            let now = self.control.now();
            let due = {
                let schedule = self.schedule.borrow();
                self.wake(schedule.backlog(now));
                schedule.next_due()
            };
            // After a wake-up `next_due` may still be in the past, because the woken tasks have not run yet.
            runtime::sleep(due.since(now).clamp(SLEEP_MIN, SLEEP_MAX)).await;
        }
    }

    /// Wakes all waiting tasks, because the run is over.
    pub fn wake_all(&self) {
        self.wake(u64::MAX);
    }

    /// Waits until a place is idle. While every place is busy there is no task to wake, because a place that
    /// becomes free takes a due request by itself. Waiting for this, instead of sleeping, avoids useless
    /// wake-ups in an overloaded generator.
    async fn wait_for_idle_place(&self) {
        poll_fn(|context| {
            if !self.idle.borrow().is_empty() {
                return Poll::Ready(());
            }
            self.pacer.replace(Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }

    /// Returns the number of requests due in the window that were never sent, because no place in flight was
    /// free.
    pub fn unsent(&self, window_start: Nanos) -> u64 {
        self.schedule.borrow().untaken(window_start, self.control.end())
    }

    /// True if no request is left to send. Requests that were due and not sent by the end stay unsent: a run
    /// that cannot keep up must not last as long as its backlog.
    fn is_over(&self, now: Nanos, end: Nanos) -> bool {
        now >= end || self.schedule.borrow().next_due() >= end
    }

    fn wake(&self, count: u64) {
        let mut idle = self.idle.borrow_mut();
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(idle.len());
        idle.drain(..count).for_each(Waker::wake);
    }
}
