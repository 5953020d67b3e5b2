//! The executor of a load thread: glommio, or tokio where this process cannot use io_uring.
//!
//! Invariant: [`spawn`] and [`sleep`] are called only below [`Runtime::block_on`], which records the thread's runtime.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use clap::ValueEnum;
use glommio::{LocalExecutorBuilder, Placement};
use net::transport::{alarms, readiness};
use tokio::runtime::LocalOptions;

/// The executor does no disk I/O, so this is the least memory that glommio accepts.
const EXECUTOR_IO_BYTES: usize = 64 * 1024;
/// Time for which a busy executor may leave its timers unchecked.
const PREEMPT: Duration = Duration::from_millis(10);
/// glommio refuses to start with a lower limit on locked memory.
const LOCKED_BYTES_MIN: libc::rlim_t = 512 * 1024;
/// `IORING_OP_TEE`, the last operation that Linux 5.8 knows. glommio needs that version.
const LAST_OPERATION_MIN: u8 = 33;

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

    /// Returns the name of the runtime on the command line and in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Glommio => "glommio",
            Self::Tokio => "tokio",
        }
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
    const REGISTER_PROBE: libc::c_uint = 8;
    let checked = |result: libc::c_long| match libc::c_int::try_from(result) {
        Ok(result @ 0..) => Ok(result),
        _ => Err(io::Error::last_os_error()),
    };
    // The kernel's `struct io_uring_params`, zero for the defaults.
    let mut parameters = [0u64; 15];
    // SAFETY: the call accesses only the structure, which is as long as the kernel's.
    let ring = checked(unsafe { libc::syscall(libc::SYS_io_uring_setup, 2, parameters.as_mut_ptr()) })?;
    // SAFETY: the descriptor was just opened and has no other owner.
    let ring = unsafe { OwnedFd::from_raw_fd(ring) };
    let (ring, no_signals) = (ring.as_raw_fd(), std::ptr::null::<libc::sigset_t>());
    // SAFETY: the call submits nothing, waits for nothing, and gets no memory.
    checked(unsafe { libc::syscall(libc::SYS_io_uring_enter, ring, 0, 0, 0, no_signals, 0usize) })?;
    // The kernel's `struct io_uring_probe` with room for one operation. Its first byte is the last known operation.
    let mut probe = [0u8; 24];
    // SAFETY: the call accesses only that structure.
    checked(unsafe {
        libc::syscall(libc::SYS_io_uring_register, ring, REGISTER_PROBE, probe.as_mut_ptr(), 1)
    })?;
    if probe[0] < LAST_OPERATION_MIN {
        return Err(io::Error::other("the kernel is older than Linux 5.8"));
    }
    let mut locked = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the call writes only the structure.
    checked(unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &raw mut locked) }.into())?;
    if locked.rlim_cur < LOCKED_BYTES_MIN {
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
