//! Tasks and timers on the executor of this thread: glommio, or tokio below [`run_on_tokio`], which needs no io_uring.
//!
//! Both have glommio's rules, on which callers rely:
//! - A new task runs at once, until it first waits.
//! - Tasks that are woken on this thread, or call [`yield_now`], run in that order.
//! - Dropping a [`Task`] cancels it.
//! - [Blocking work](spawn_blocking) runs on one thread, in the order of the calls.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

pub use futures_lite::future::yield_now;
use io_uring::{IoUring, Probe, opcode};

/// glommio refuses to start with a lower limit on locked memory.
pub const LOCKED_BYTES_MIN: u64 = 512 << 10;
/// Time after which [`yield_if_needed`] lets tokio look at its sockets, its timers and the wake-ups from other threads.
const PREEMPT: Duration = Duration::from_millis(2);
/// Number of polls after which tokio does so in any case. A busy connection wakes itself, so tokio may never run out of tasks.
const POLLS_PER_LOOK: u32 = 8;

thread_local! {
    static IS_TOKIO: Cell<bool> = const { Cell::new(false) };
    /// The last time that a yield has let tokio look.
    static LOOKED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Checks what glommio needs; without that it would panic. Makes all three system calls of io_uring, because a seccomp profile may
/// allow only some.
///
/// # Errors
/// That of the first call that fails; [`io::ErrorKind::OutOfMemory`] for too little locked memory.
pub fn check_io_uring() -> io::Result<()> {
    let named = |call| move |error: io::Error| io::Error::new(error.kind(), format!("{call}: {error}"));
    let limit = rlimit::Resource::MEMLOCK.get()?.0;
    let lacks_memory = || {
        io::Error::new(
            io::ErrorKind::OutOfMemory,
            format!("the limit on locked memory is {} KiB", limit >> 10),
        )
    };
    let ring = IoUring::new(2).map_err(|error| match error.kind() {
        io::ErrorKind::OutOfMemory => lacks_memory(),
        _ => named("io_uring_setup")(error),
    })?;
    let mut probe = Probe::new();
    ring.submit().map_err(named("io_uring_enter"))?;
    ring.submitter().register_probe(&mut probe).map_err(named("io_uring_register"))?;
    // This is the last operation that Linux 5.8 knows.
    if !probe.is_supported(opcode::Tee::CODE) {
        return Err(io::Error::other("the kernel is older than Linux 5.8"));
    }
    if limit < LOCKED_BYTES_MIN { Err(lacks_memory()) } else { Ok(()) }
}

/// Runs `work` to its end on a new executor of tokio on this thread.
///
/// # Errors
/// Those of epoll_create(2) and eventfd(2).
pub fn run_on_tokio<T>(work: impl Future<Output = T>) -> io::Result<T> {
    // A `LocalSet` would have a queue of its own, and let the connections send before all woken tasks have run.
    let executor = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .event_interval(POLLS_PER_LOOK)
        .global_queue_interval(POLLS_PER_LOOK)
        .max_blocking_threads(1)
        .thread_keep_alive(Duration::MAX)
        .thread_name("blocking")
        .build_local(tokio::runtime::LocalOptions::default())?;
    IS_TOKIO.set(true);
    let result = executor.block_on(work);
    drop(executor);
    IS_TOKIO.set(false);
    Ok(result)
}

/// True below [`run_on_tokio`].
#[inline]
#[must_use]
pub fn is_tokio() -> bool {
    IS_TOKIO.get()
}

/// Starts a task on this thread.
pub fn spawn<T: 'static>(work: impl Future<Output = T> + 'static) -> Task<T> {
    let handle = if is_tokio() {
        spawn_on_tokio(Box::pin(work))
    } else {
        Handle::Glommio(glommio::spawn_local(work).detach())
    };
    Task(Some(JoinHandle(handle)))
}

/// tokio would only queue the task, so its first poll happens here.
fn spawn_on_tokio<T: 'static>(mut work: Pin<Box<dyn Future<Output = T>>>) -> Handle<T> {
    let first = Arc::new(FirstWaker::default());
    if let Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(&Waker::from(first.clone()))) {
        return Handle::Done(Some(result));
    }
    let mut first = Some(first);
    Handle::Tokio(tokio::task::spawn_local(poll_fn(move |cx| {
        if let Some(first) = first.take() {
            first.0.get_or_init(|| cx.waker().clone());
        }
        work.as_mut().poll(cx)
    })))
}

/// The waker of a first poll, which a task may keep. It has nothing to do before it knows the task, because a poll follows anyway.
#[derive(Default)]
struct FirstWaker(OnceLock<Waker>);

impl Wake for FirstWaker {
    fn wake(self: Arc<Self>) {
        self.0.get().into_iter().for_each(Waker::wake_by_ref);
    }
}

/// A task, and a future for its result. Dropping it cancels the task.
#[must_use = "a task is cancelled unless it is detached"]
pub struct Task<T>(Option<JoinHandle<T>>);

/// A future for the result of a task that goes on without it; `None` if the task has panicked.
pub struct JoinHandle<T>(Handle<T>);

enum Handle<T> {
    Glommio(glommio::task::JoinHandle<T>),
    Tokio(tokio::task::JoinHandle<T>),
    Done(Option<T>),
}

impl<T> Task<T> {
    /// Lets the task go on by itself.
    #[expect(clippy::missing_panics_doc, reason = "only this method and `drop` take the handle")]
    pub fn detach(mut self) -> JoinHandle<T> {
        self.0.take().expect("a task has its handle")
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        match &self.0 {
            Some(JoinHandle(Handle::Glommio(task))) => task.cancel(),
            Some(JoinHandle(Handle::Tokio(task))) => task.abort(),
            _ => {}
        }
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let handle = self.0.as_mut().expect("a task has its handle");
        Pin::new(handle).poll(cx).map(|result| result.expect("the task has panicked"))
    }
}

impl<T> Unpin for JoinHandle<T> {}

impl<T> Future for JoinHandle<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        match &mut self.0 {
            Handle::Glommio(task) => Pin::new(task).poll(cx),
            Handle::Tokio(task) => Pin::new(task).poll(cx).map(Result::ok),
            Handle::Done(result) => Poll::Ready(result.take()),
        }
    }
}

impl<T> std::fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").finish_non_exhaustive()
    }
}

impl<T> std::fmt::Debug for JoinHandle<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinHandle").finish_non_exhaustive()
    }
}

/// Runs `work` on the executor's thread for blocking calls.
///
/// # Panics
/// If `work` does.
pub async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if is_tokio() {
        return tokio::task::spawn_blocking(work).await.expect("blocking work has panicked");
    }
    glommio::executor().spawn_blocking(work).await
}

/// Yields if the executor has not looked at its sockets and timers for some time.
#[inline]
pub async fn yield_if_needed() {
    if !is_tokio() {
        glommio::executor().yield_if_needed().await;
    } else if is_look_due() {
        Box::pin(tokio::task::yield_now()).await;
    }
}

fn is_look_due() -> bool {
    let now = Instant::now();
    let is_due = LOOKED_AT.get().is_none_or(|at| now - at >= PREEMPT);
    if is_due {
        LOOKED_AT.set(Some(now));
    }
    is_due
}

/// A future that ends some time after its creation. On tokio, that time is rounded up to a millisecond.
#[derive(Debug)]
pub struct Timer(AnyTimer);

#[derive(Debug)]
enum AnyTimer {
    Glommio(glommio::timer::Timer),
    Tokio(Pin<Box<tokio::time::Sleep>>),
}

impl Timer {
    /// Starts a timer.
    #[must_use]
    pub fn new(length: Duration) -> Timer {
        Timer(if is_tokio() {
            AnyTimer::Tokio(Box::pin(tokio::time::sleep(length)))
        } else {
            AnyTimer::Glommio(glommio::timer::Timer::new(length))
        })
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.0 {
            AnyTimer::Glommio(timer) => Pin::new(timer).poll(cx).map(drop),
            AnyTimer::Tokio(timer) => timer.as_mut().poll(cx),
        }
    }
}

/// Waits for at least this time.
pub async fn sleep(length: Duration) {
    Timer::new(length).await;
}

/// Runs `work`. Returns `None`, and drops the work, if it takes longer than `limit`.
pub async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut timer) = (pin!(work), Timer::new(limit));
    poll_fn(|cx| match work.as_mut().poll(cx) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => Pin::new(&mut timer).poll(cx).map(|()| None),
    })
    .await
}

/// Returns a connected socket that belongs to no executor.
pub(super) async fn connect(address: SocketAddr, timeout: Duration) -> io::Result<OwnedFd> {
    if is_tokio() {
        let stream = within(timeout, tokio::net::TcpStream::connect(address)).await;
        return Ok(stream.ok_or(io::ErrorKind::TimedOut)??.into_std()?.into());
    }
    let stream = glommio::net::TcpStream::connect_timeout(address, timeout).await?;
    // glommio does not give up a descriptor, so take a duplicate; the original closes with the stream.
    // SAFETY: `stream` keeps its descriptor open for the whole call.
    unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) }.try_clone_to_owned()
}

#[cfg(test)]
mod tests;
