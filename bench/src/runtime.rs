//! The executor of a load thread: glommio, or tokio where this process cannot use io_uring.
//!
//! Invariant: [`spawn`] and [`sleep`] are called only below [`Runtime::block_on`], which records the thread's runtime.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use clap::ValueEnum;
use glommio::{LocalExecutorBuilder, Placement};
use io_uring::{IoUring, Probe, opcode};
use net::transport::{alarms, readiness};
use tokio::runtime::LocalOptions;

/// The executor does no disk I/O, so this is the least memory that glommio accepts.
const EXECUTOR_IO_BYTES: usize = 64 * 1024;
/// Time for which a busy executor may leave its timers unchecked.
const PREEMPT: Duration = Duration::from_millis(10);
/// glommio refuses to start with a lower limit on locked memory.
const LOCKED_BYTES_MIN: u64 = 512 * 1024;

thread_local! {
    static CURRENT: Cell<Runtime> = const { Cell::new(Runtime::Glommio) };
}

/// The executors that can run the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Runtime {
    /// Uses io_uring, like the nodes.
    Glommio,
    /// Uses epoll; its timers have a resolution of one millisecond.
    Tokio,
}

impl Runtime {
    /// Returns the runtime that was asked for, or else glommio if it can run.
    ///
    /// # Errors
    /// If glommio was asked for and cannot run. It would panic or end the process.
    pub fn choose(asked: Option<Self>) -> io::Result<Self> {
        match asked {
            Some(Self::Tokio) => Ok(Self::Tokio),
            Some(Self::Glommio) => check_io_uring().map(|()| Self::Glommio),
            None => Ok(check_io_uring().map_or(Self::Tokio, |()| Self::Glommio)),
        }
    }

    /// Returns the runtime of this thread.
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Runs `work` to its end on a new executor on this thread.
    ///
    /// # Errors
    /// If the kernel refused a resource of the executor.
    pub fn block_on<T>(self, work: impl Future<Output = T>) -> io::Result<T> {
        CURRENT.set(self);
        match self {
            Self::Glommio => {
                let builder = LocalExecutorBuilder::new(Placement::Unbound)
                    .io_memory(EXECUTOR_IO_BYTES)
                    .preempt_timer(PREEMPT);
                alarms::run(&builder.make().map_err(|error| io::Error::other(error.to_string()))?, work)
            }
            Self::Tokio => {
                // A `LocalSet` would have a queue of its own, and let the connections send before all places
                // with an answer have made their next request.
                let mut builder = tokio::runtime::Builder::new_current_thread();
                Ok(builder.enable_all().build_local(LocalOptions::default())?.block_on(work))
            }
        }
    }
}

/// A task on this thread. Dropping it cancels the task.
pub enum Task<T> {
    /// A task of glommio.
    Glommio(glommio::Task<T>),
    /// A set with one task of tokio. Unlike a `JoinHandle`, the set cancels it when it is dropped.
    Tokio(tokio::task::JoinSet<T>),
}

impl<T: 'static> Task<T> {
    /// Waits for the result of the task.
    pub async fn join(self) -> T {
        match self {
            Self::Glommio(task) => task.await,
            Self::Tokio(mut set) => {
                set.join_next().await.expect("the set has a task").expect("the task does not panic")
            }
        }
    }
}

/// Starts a task on this thread.
pub fn spawn<T: 'static>(work: impl Future<Output = T> + 'static) -> Task<T> {
    match Runtime::current() {
        Runtime::Glommio => Task::Glommio(glommio::spawn_local(work)),
        Runtime::Tokio => {
            let mut set = tokio::task::JoinSet::new();
            set.spawn_local(work);
            Task::Tokio(set)
        }
    }
}

/// Waits for at least this time.
pub async fn sleep(time: Duration) {
    match Runtime::current() {
        Runtime::Glommio => glommio::timer::sleep(time).await,
        Runtime::Tokio => tokio::time::sleep(time).await,
    }
}

/// Lets a busy glommio executor sleep in epoll, as the nodes and tokio do. That saves CPU time, but delays timers.
pub async fn wait_directly() {
    if Runtime::current() == Runtime::Glommio {
        // After an error, the executor sleeps in its usual way.
        let _ = readiness::wait_directly(PREEMPT, Duration::ZERO, || true).await;
    }
}

/// Checks what glommio needs. Makes all three system calls of io_uring, because a seccomp profile may allow only some.
fn check_io_uring() -> io::Result<()> {
    let (ring, mut probe) = (IoUring::new(2)?, Probe::new());
    ring.submit()?;
    ring.submitter().register_probe(&mut probe)?;
    // This is the last operation that Linux 5.8 knows. glommio needs that version.
    if !probe.is_supported(opcode::Tee::CODE) {
        return Err(io::Error::other("the kernel is older than Linux 5.8"));
    }
    if rlimit::Resource::MEMLOCK.get()?.0 < LOCKED_BYTES_MIN {
        return Err(io::Error::other("the limit on locked memory is below 512 KiB"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn tasks_return_results_and_end_when_dropped() {
        for runtime in [Runtime::Glommio, Runtime::Tokio] {
            let work = async {
                let held = Rc::new(());
                let copy = held.clone();
                let endless = spawn(async move {
                    let _copy = copy;
                    std::future::pending::<()>().await;
                });
                assert_eq!(spawn(async { Runtime::current() }).join().await, runtime);
                drop(endless);
                sleep(Duration::from_millis(5)).await;
                assert_eq!(Rc::strong_count(&held), 1, "{runtime:?}");
            };
            runtime.block_on(work).expect("the executor starts");
        }
    }
}
