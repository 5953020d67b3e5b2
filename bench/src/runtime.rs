//! The executor of a load thread: glommio, or tokio where this process cannot use io_uring.

use std::io;
use std::time::Duration;

use clap::ValueEnum;
use glommio::{LocalExecutorBuilder, Placement};
pub use net::transport::runtime::{Task, sleep, spawn};
use net::transport::runtime::{check_io_uring, is_tokio, run_on_tokio};
use net::transport::{alarms, readiness};

/// The executor does no disk I/O, so this is the least memory that glommio accepts.
const EXECUTOR_IO_BYTES: usize = 64 * 1024;
/// Time for which a busy executor may leave its timers unchecked.
const PREEMPT: Duration = Duration::from_millis(10);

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
        if is_tokio() { Self::Tokio } else { Self::Glommio }
    }

    /// Runs `work` to its end on a new executor on this thread.
    ///
    /// # Errors
    /// If the kernel refused a resource of the executor.
    pub fn block_on<T>(self, work: impl Future<Output = T>) -> io::Result<T> {
        match self {
            Self::Glommio => {
                let builder = LocalExecutorBuilder::new(Placement::Unbound)
                    .io_memory(EXECUTOR_IO_BYTES)
                    .preempt_timer(PREEMPT);
                alarms::run(&builder.make().map_err(|error| io::Error::other(error.to_string()))?, work)
            }
            Self::Tokio => run_on_tokio(work),
        }
    }
}

/// Lets a busy glommio executor sleep in epoll, as the nodes and tokio do. That saves CPU time, but delays timers.
pub async fn wait_directly() {
    if Runtime::current() == Runtime::Glommio {
        // After an error, the executor sleeps in its usual way.
        let _ = readiness::wait_directly(PREEMPT, Duration::ZERO, || true).await;
    }
}
