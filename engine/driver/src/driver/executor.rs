//! Starting executors: one per core of a node, or one for a node's requests to other nodes at its start. They are glommio's, or
//! tokio's [without io_uring](uring).

use std::future::Future;
use std::io;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use glommio::{GlommioError, Latency, LocalExecutorBuilder, Placement, Shares};
pub use net::transport::runtime::{sleep as pause, within};
use net::transport::{alarms, runtime};

use crate::host::{IO_MEMORY_BYTES, background, pinning, uring};

/// Depth of the submission queue of a core's executor, which has many connects and reads of the log at the
/// same time.
const RING_DEPTH: usize = 1024;
/// Time for which runnable tasks may keep the executor from checking its rings and timers.
pub(super) const PREEMPT: Duration = Duration::from_millis(2);

/// Starts the executor of a core, pinned to `cpu` if given.
pub fn start_core<F, W>(core: u32, cpu: Option<usize>, work: F) -> io::Result<()>
where
    F: FnOnce() -> W + Send + 'static,
    W: Future + 'static,
    W::Output: Send + 'static,
{
    let builder = LocalExecutorBuilder::new(Placement::Unbound)
        // The driver spins on the epoll instance. If glommio spun, it would miss the ends of log writes.
        .spin_before_park(Duration::ZERO)
        .ring_depth(RING_DEPTH)
        .preempt_timer(PREEMPT)
        .io_memory(IO_MEMORY_BYTES);
    // Other threads interrupt a wait in epoll only for the tasks of a queue with `Latency::Matters`.
    let work = async move || {
        if runtime::is_tokio() {
            return runtime::spawn(work()).await;
        }
        let queue =
            glommio::executor().create_task_queue(Shares::default(), Latency::Matters(PREEMPT), "core");
        glommio::spawn_local_into(work(), queue).expect("the queue exists").await
    };
    spawn(format!("core-{core}"), cpu, builder, work).map(drop)
}

/// Waits until a condition is met, with `pause` between two checks. Returns false if that takes longer than `limit`.
pub async fn until(limit: Duration, pause: Duration, is_met: impl Fn() -> bool) -> bool {
    let begun = Instant::now();
    while !is_met() {
        if begun.elapsed() >= limit {
            return false;
        }
        runtime::sleep(pause).await;
    }
    true
}

/// Runs all of `work` concurrently on this executor. Returns the results in the order given.
pub async fn together<T: 'static>(work: impl Iterator<Item = impl Future<Output = T> + 'static>) -> Vec<T> {
    let tasks: Vec<_> = work.map(runtime::spawn).collect();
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
    let thread =
        spawn("ringkv-client".to_owned(), None, LocalExecutorBuilder::new(Placement::Unbound), work)?;
    thread.join().ok().flatten().ok_or_else(|| io::Error::other("the thread has panicked"))
}

/// Starts an executor on a new thread, and returns once it has started `work`.
fn spawn<F, W>(
    name: String,
    cpu: Option<usize>,
    builder: LocalExecutorBuilder,
    work: F,
) -> io::Result<JoinHandle<Option<W::Output>>>
where
    F: FnOnce() -> W + Send + 'static,
    W: Future + 'static,
    W::Output: Send + 'static,
{
    let ((progress, reports), uses_io_uring) = (mpsc::channel(), uring::is_usable());
    let thread = thread::Builder::new().name(name).spawn(move || {
        let work = async {
            if cpu.is_some() {
                // The runtime's thread for blocking calls has inherited the executor's CPU.
                runtime::spawn_blocking(|| background::give_way(0)).await;
            }
            let _ = progress.send(Ok(()));
            work().await
        };
        // Linux places pages near the CPU that first touches them, so this comes before the executor's buffers.
        cpu.into_iter().for_each(pinning::pin_thread);
        let result = match uses_io_uring.then(|| builder.make()) {
            Some(Ok(executor)) => alarms::run(&executor, work),
            Some(Err(GlommioError::IoError(error))) if error.kind() == io::ErrorKind::OutOfMemory => {
                uring::give_up(error);
                runtime::run_on_tokio(work)
            }
            Some(Err(error)) => Err(error.into()),
            None => runtime::run_on_tokio(work),
        };
        result.map_err(|error| progress.send(Err(error))).ok()
    })?;
    reports.recv().map_err(io::Error::other)??;
    Ok(thread)
}
