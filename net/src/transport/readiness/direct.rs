//! Lets a busy executor sleep in `epoll_wait`: one system call, where a sleep of glommio takes about thirteen, and
//! interrupts all running threads of the process.
//!
//! For glommio, the task below never stops running. Its preemption timer interrupts the wait, and it then makes a *pass*:
//! it fires its timers, and submits and reaps its own I/O. It does the same when another thread wakes a task of a queue with
//! `Latency::Matters`.
//!
//! **Invariant**: the thread blocks only while no other task can run.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use glommio::timer::Timer;

use super::Poller;
use crate::transport::runtime;

/// Limit on a wait, in preemption periods, in case the preemption timer has expired just before it. A shorter limit would
/// often be the CPU's next timer, which is expensive to set.
const WAIT_PERIODS: u32 = 3;

/// Waits for sockets and [notifiers](super::Notifier) in place of glommio, as long as their events are less than `preempt`
/// apart, and `is_allowed` returns true. `preempt` must be the executor's preemption period: its timers and its own I/O are
/// late by up to that time meanwhile. No other task may read the executor's statistics, because that resets them.
///
/// When the work of an event is done, it polls for the next event for `spin` before it blocks. On tokio, it does only that.
///
/// # Errors
/// Those of epoll_create(2). Otherwise it never returns.
pub async fn wait_directly(
    preempt: Duration,
    spin: Duration,
    is_allowed: impl Fn() -> bool,
) -> io::Result<()> {
    let poller = Poller::current()?;
    if runtime::is_tokio() {
        return spin_on_tokio(&poller, spin).await;
    }
    let (mut active_at, mut _alarm) = (Instant::now(), alarm(preempt));
    loop {
        next_activity(&poller).await;
        let pause = std::mem::replace(&mut active_at, Instant::now()).elapsed();
        if pause >= preempt && spin.is_zero() {
            continue;
        }
        _alarm = alarm(preempt);
        let (limit, mut idle_at) = (preempt.saturating_add(spin), None);
        while active_at.elapsed() < limit {
            others_are_done(|| _alarm = alarm(preempt)).await;
            if !is_allowed() {
                break;
            }
            let spins = !spin.is_zero() && idle_at.get_or_insert_with(Instant::now).elapsed() < spin;
            let wait = if spins { Duration::ZERO } else { WAIT_PERIODS * preempt };
            if !glommio::executor().need_preempt() && poller.dispatch(wait) {
                (active_at, idle_at) = (Instant::now(), None);
            }
        }
    }
}

async fn spin_on_tokio(poller: &Poller, spin: Duration) -> io::Result<()> {
    while !spin.is_zero() {
        next_activity(poller).await;
        let mut active_at = Instant::now();
        while active_at.elapsed() < spin {
            tokio::task::yield_now().await;
            if poller.dispatch(Duration::ZERO) {
                active_at = Instant::now();
            }
        }
    }
    std::future::pending().await
}

async fn next_activity(poller: &Poller) {
    let mut is_registered = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut is_registered, true) {
            return Poll::Ready(());
        }
        poller.activity.register(cx.waker());
        Poll::Pending
    })
    .await;
}

/// Yields until no other task can run. Calls `on_pass` after each pass of glommio.
///
/// glommio counts tasks when their queue yields, so a reading covers the tasks that ran before the previous one. It adds to
/// the total time only at a pass, which may wake tasks. So it takes two readings without either.
async fn others_are_done(mut on_pass: impl FnMut()) {
    let mut quiet_readings = 0;
    while quiet_readings < 2 {
        glommio::executor().yield_task_queue_now().await;
        let stats = glommio::executor().executor_stats();
        let has_passed = !stats.total_runtime().is_zero();
        if has_passed {
            on_pass();
        }
        quiet_readings = if has_passed || stats.tasks_executed() > 1 { 0 } else { quiet_readings + 1 };
    }
}

/// Starts a timer that ends after the next pass. If the thread loses its CPU for a whole period during that pass, glommio
/// overlooks the runnable tasks, and sleeps until its next timer.
fn alarm(preempt: Duration) -> Timer {
    let mut timer = Timer::new(2 * preempt);
    let _ = Pin::new(&mut timer).poll(&mut Context::from_waker(Waker::noop()));
    timer
}
