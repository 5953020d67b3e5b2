//! Keeps a glommio executor from sleeping forever after a standstill. The shorter its preemption period, the more it needs that.

use std::pin::Pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::{Context, Waker};
use std::thread;
use std::time::{Duration, Instant};

use glommio::LocalExecutor;
use glommio::timer::Timer;

/// The shortest of the [`Alarm`]s.
const ALARM_MIN: Duration = Duration::from_millis(100);

/// Like [`LocalExecutor::run`], with timers that end a wrong sleep. Replaces the process's handler for SIGURG.
///
/// Only a task can set the timers, but glommio may fall asleep before its first task. So another thread interrupts the
/// executor with that signal until they are set.
///
/// # Errors
/// If that thread cannot be started.
pub fn run<T>(executor: &LocalExecutor, work: impl Future<Output = T>) -> std::io::Result<T> {
    accept_interruptions();
    // SAFETY: the call has no preconditions.
    let this = unsafe { libc::pthread_self() };
    let (starting, started) = mpsc::channel::<()>();
    thread::scope(|scope| {
        thread::Builder::new().name("alarm".to_owned()).spawn_scoped(scope, move || {
            while started.recv_timeout(ALARM_MIN) == Err(RecvTimeoutError::Timeout) {
                // SAFETY: the executor's thread outlives this scope, so its id is valid.
                unsafe { libc::pthread_kill(this, libc::SIGURG) };
            }
        })?;
        Ok(executor.run(async move {
            let alarms = [1, 10, 100, 1_000, 10_000].map(|factor| Alarm::set(factor * ALARM_MIN));
            drop(starting);
            let keep = glommio::spawn_local(keep_set(alarms));
            let result = work.await;
            keep.cancel().await;
            result
        }))
    })
}

/// Makes SIGURG end a wait for io_uring, and do nothing else.
fn accept_interruptions() {
    extern "C" fn ignore(_: libc::c_int) {}
    // SAFETY: the handler does nothing. With signal(3), the kernel restarts the other system calls.
    unsafe { libc::signal(libc::SIGURG, ignore as *const () as libc::sighandler_t) };
}

/// Restarts each timer when it has passed half of its time.
async fn keep_set(mut alarms: [Alarm; 5]) {
    loop {
        glommio::timer::sleep(ALARM_MIN / 4).await;
        for alarm in alarms.iter_mut().filter(|alarm| alarm.set.elapsed() >= alarm.length / 2) {
            *alarm = Alarm::set(alarm.length);
        }
    }
}

/// One of several timers that always end in the future.
///
/// If the preemption timer expires before the first runnable task has run, because the thread or the whole
/// host stood still at that moment, glommio assumes that nothing is runnable, and sleeps. Then only the next
/// timer or earlier I/O wakes it. If all those have completed as well, it would sleep forever. At least one
/// of these timers is longer than the standstill, so a core oversleeps at most by the length of the shortest
/// such timer.
struct Alarm {
    length: Duration,
    set: Instant,
    /// The timer is cancelled when it is dropped.
    _timer: Timer,
}

impl Alarm {
    fn set(length: Duration) -> Alarm {
        let mut timer = Timer::new(length);
        // A timer starts with its first poll. No task waits for it: its only purpose is to wake the executor.
        let _ = Pin::new(&mut timer).poll(&mut Context::from_waker(Waker::noop()));
        Alarm { length, set: Instant::now(), _timer: timer }
    }
}
