//! Starting glommio executors: one per core of a node, or one for a node's requests to other nodes at its start.

use std::future::Future;
use std::io;
use std::os::unix::thread::JoinHandleExt;
use std::pin::Pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::{Context, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use glommio::timer::Timer;
use glommio::{Latency, LocalExecutorBuilder, Placement, Shares};

use crate::host::IO_MEMORY_BYTES;

/// Depth of the submission queue of a core's executor, which has many connects and reads of the log at the
/// same time.
const RING_DEPTH: usize = 1024;
/// Time for which runnable tasks may keep the executor from checking its rings and timers.
pub(super) const PREEMPT: Duration = Duration::from_millis(2);
/// The same for an executor that spins, and so checks them whenever it is idle.
const SPINNING_PREEMPT: Duration = Duration::from_millis(5);
/// The shortest of the [`Alarms`].
const ALARM_MIN: Duration = Duration::from_millis(100);

/// Starts the executor of a core, pinned to `cpu` if given. `spin` is the time for which it polls before it
/// sleeps.
pub fn start_core<F, W>(core: u32, cpu: Option<usize>, spin: Duration, work: F) -> io::Result<()>
where
    F: FnOnce() -> W + Send + 'static,
    W: Future + 'static,
    W::Output: Send + 'static,
{
    let builder = LocalExecutorBuilder::new(cpu.map_or(Placement::Unbound, Placement::Fixed))
        .spin_before_park(spin)
        .ring_depth(RING_DEPTH)
        .preempt_timer(if spin.is_zero() { PREEMPT } else { SPINNING_PREEMPT })
        .io_memory(IO_MEMORY_BYTES);
    // Other threads interrupt a wait in epoll only for the tasks of a queue with `Latency::Matters`.
    let work = async move || {
        let queue = match spin {
            Duration::ZERO => {
                glommio::executor().create_task_queue(Shares::default(), Latency::Matters(PREEMPT), "core")
            }
            _ => glommio::executor().current_task_queue(),
        };
        glommio::spawn_local_into(work(), queue).expect("the queue exists").await
    };
    spawn(format!("core-{core}"), builder, work).map(drop)
}

/// Waits for `length`, on an executor.
pub async fn pause(length: Duration) {
    glommio::timer::sleep(length).await;
}

/// Runs `work` on an executor. Returns `None`, and drops the work, if it takes longer than `limit`.
pub async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    glommio::timer::timeout(limit, async { Ok(work.await) }).await.ok()
}

/// Runs all of `work` concurrently on this executor. Returns the results in the order given.
pub async fn together<T: 'static>(work: impl Iterator<Item = impl Future<Output = T> + 'static>) -> Vec<T> {
    let tasks: Vec<_> = work.map(glommio::spawn_local).collect();
    let mut results = Vec::with_capacity(tasks.len());
    for task in tasks {
        results.push(task.await);
    }
    results
}

/// Runs a client's work on an executor of its own, and waits for it.
pub fn run_client<F, W>(work: F) -> io::Result<W::Output>
where
    F: FnOnce() -> W + Send + 'static,
    W: Future + 'static,
    W::Output: Send + 'static,
{
    let thread = spawn("ringkv-client".to_owned(), LocalExecutorBuilder::new(Placement::Unbound), work)?;
    thread.join().ok().flatten().ok_or_else(|| io::Error::other("the thread has panicked"))
}

/// Starts an executor on a new thread, and returns once it has started `work`.
///
/// Only a task can set the [`Alarms`], but glommio may fall asleep before its first task. So this thread interrupts the
/// executor's sleep with a signal until the alarms are set.
fn spawn<F, W>(
    name: String,
    builder: LocalExecutorBuilder,
    work: F,
) -> io::Result<JoinHandle<Option<W::Output>>>
where
    F: FnOnce() -> W + Send + 'static,
    W: Future + 'static,
    W::Output: Send + 'static,
{
    // Carries the result of creating the executor, and closes when the alarms are set.
    let (progress, reports) = mpsc::channel();
    let thread = thread::Builder::new().name(name).spawn(move || {
        accept_interruptions();
        let executor = builder.make();
        let _ = progress.send(executor.as_ref().map(drop).map_err(ToString::to_string));
        Some(executor.ok()?.run(async move {
            let alarms = Alarms::set();
            drop(progress);
            awake(alarms, work()).await
        }))
    })?;
    reports.recv().map_err(io::Error::other)?.map_err(io::Error::other)?;
    while reports.recv_timeout(ALARM_MIN) == Err(RecvTimeoutError::Timeout) {
        // SAFETY: the thread is neither joined nor detached, so its id is valid.
        unsafe { libc::pthread_kill(thread.as_pthread_t(), libc::SIGURG) };
    }
    Ok(thread)
}

/// Makes SIGURG end a wait for io_uring, and do nothing else.
fn accept_interruptions() {
    extern "C" fn ignore(_: libc::c_int) {}
    // SAFETY: the handler does nothing. With signal(3), the kernel restarts the other system calls.
    unsafe { libc::signal(libc::SIGURG, ignore as *const () as libc::sighandler_t) };
}

/// Runs `work` on an executor that can never sleep forever.
async fn awake<T>(mut alarms: Alarms, work: impl Future<Output = T>) -> T {
    let keep = glommio::spawn_local(async move {
        loop {
            glommio::timer::sleep(ALARM_MIN / 4).await;
            alarms.set_again();
        }
    });
    let result = work.await;
    keep.cancel().await;
    result
}

/// Timers that always end in the future.
///
/// If the preemption timer expires before the first runnable task has run, because the thread or the whole
/// host stood still at that moment, glommio assumes that nothing is runnable, and sleeps. Then only the next
/// timer or earlier I/O wakes it. If all those have completed as well, it would sleep forever. At least one
/// of these timers is longer than the standstill, so a core oversleeps at most by the length of the shortest
/// such timer.
struct Alarms(Vec<Alarm>);

struct Alarm {
    length: Duration,
    set: Instant,
    /// The timer is cancelled when it is dropped.
    _timer: Timer,
}

impl Alarms {
    /// Starts all timers.
    fn set() -> Alarms {
        let lengths = [1, 10, 100, 1_000, 10_000].map(|factor| factor * ALARM_MIN);
        Alarms(lengths.into_iter().map(Alarm::set).collect())
    }

    /// Restarts the timers that have passed half of their time. Call this often.
    fn set_again(&mut self) {
        for alarm in self.0.iter_mut().filter(|alarm| alarm.set.elapsed() >= alarm.length / 2) {
            *alarm = Alarm::set(alarm.length);
        }
    }
}

impl Alarm {
    fn set(length: Duration) -> Alarm {
        let mut timer = Timer::new(length);
        // A timer starts with its first poll. No task waits for it: its only purpose is to wake the executor.
        let _ = Pin::new(&mut timer).poll(&mut Context::from_waker(Waker::noop()));
        Alarm { length, set: Instant::now(), _timer: timer }
    }
}
