//! Finds the ready descriptors of an executor with one epoll instance.
//!
//! glommio would submit a poll to io_uring after every receive, and each completed poll interrupts the executor's CPU, even
//! while it is busy. Here glommio polls only the epoll instance, so the data that arrive during a turn interrupt nothing.
//! A busy executor can also [wait there directly](wait_directly). tokio polls that instance in the same way.
//!
//! **Invariant**: events are edge-triggered, so a descriptor counts as readable until its owner has emptied it.

mod direct;
mod notifier;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use foldhash::HashMap;
use futures_lite::AsyncRead;
use glommio::net::TcpStream;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::runtime;
use super::signal::Signal;

pub use direct::wait_directly;
pub use notifier::Notifier;

/// Number of events that one system call returns.
const EVENTS_MAX: u16 = 1024;
/// After these events, a short receive may leave something behind: the end of the stream, an error, or the data after an
/// urgent byte.
const IRREGULAR: libc::c_int = libc::EPOLLRDHUP | libc::EPOLLHUP | libc::EPOLLERR | libc::EPOLLPRI;
/// Interval at which the epoll instance is checked while the process has no free descriptor.
const POLL_PAUSE: Duration = Duration::from_millis(1);

thread_local! {
    /// The poller of this thread, with the id of its executor.
    static CURRENT: RefCell<(usize, Weak<Poller>)> = const { RefCell::new((0, Weak::new())) };
}

/// A descriptor in the epoll instance of this executor. One task at a time may wait for each direction.
#[derive(Debug)]
pub(super) struct Watched<T: AsRawFd> {
    /// It comes first, because it must end before the descriptor is closed.
    registration: Registration,
    io: T,
    state: Rc<State>,
}

/// A descriptor's place in the epoll instance of its executor.
#[derive(Debug)]
struct Registration {
    fd: RawFd,
    poller: Rc<Poller>,
}

#[derive(Debug, Default)]
struct State {
    is_readable: Cell<bool>,
    is_irregular: Cell<bool>,
    reader: RefCell<Option<Waker>>,
    writer: RefCell<Option<Waker>>,
}

/// Lives as long as its descriptors. Its task owns nothing, because glommio never frees a task that sleeps when the
/// executor ends.
struct Poller {
    /// The place of `epoll` in tokio. It comes first, because it must end before the descriptor is closed.
    in_tokio: Option<AsyncFd<RawFd>>,
    epoll: OwnedFd,
    /// By descriptor.
    states: RefCell<HashMap<u64, Rc<State>>>,
    events: RefCell<Vec<libc::epoll_event>>,
    /// Notified whenever the executor has reported events.
    activity: Signal,
    /// The copy of `epoll` that glommio polls.
    polled: RefCell<Option<TcpStream>>,
    /// The task that waits for events.
    task: RefCell<Option<Waker>>,
}

impl<T: AsRawFd> Watched<T> {
    /// Watches a socket in both directions.
    pub(super) fn socket(io: T) -> io::Result<Watched<T>> {
        Watched::try_socket(io).map_err(|(error, _)| error)
    }

    /// Like [`Self::socket`]. An error comes with the socket.
    pub(super) fn try_socket(io: T) -> Result<Watched<T>, (io::Error, T)> {
        Watched::new(io, libc::EPOLLIN | libc::EPOLLOUT | IRREGULAR)
    }

    fn new(io: T, events: libc::c_int) -> Result<Watched<T>, (io::Error, T)> {
        let add =
            |poller: Rc<Poller>| poller.control(libc::EPOLL_CTL_ADD, io.as_raw_fd(), events).map(|()| poller);
        let (poller, state) = match Poller::current().and_then(add) {
            Ok(poller) => (poller, Rc::<State>::default()),
            Err(error) => return Err((error, io)),
        };
        poller.states.borrow_mut().insert(token(io.as_raw_fd()), Rc::clone(&state));
        Ok(Watched { registration: Registration { fd: io.as_raw_fd(), poller }, io, state })
    }

    pub(super) fn io(&self) -> &T {
        &self.io
    }

    /// Stops watching.
    pub(super) fn into_io(self) -> T {
        drop(self.registration);
        self.io
    }

    /// Calls `read`, which must not block, if the descriptor is readable.
    pub(super) fn poll_read<R>(
        &self,
        cx: &Context<'_>,
        read: impl FnOnce(&T) -> io::Result<R>,
    ) -> Poll<io::Result<R>> {
        if self.state.is_readable.get() {
            match read(&self.io) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.state.is_readable.set(false),
                result => return Poll::Ready(result),
            }
        }
        self.state.reader.replace(Some(cx.waker().clone()));
        Poll::Pending
    }

    /// Notes that a read has taken all data. That spares the next one, which would fail.
    pub(super) fn note_emptied(&self) {
        self.state.is_readable.set(self.state.is_irregular.get());
    }

    /// Wakes the task when there is room, after a write has found none.
    pub(super) fn await_room(&self, cx: &Context<'_>) {
        self.state.writer.replace(Some(cx.waker().clone()));
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // Closing would not remove a socket that has moved to another executor.
        let _ = self.poller.control(libc::EPOLL_CTL_DEL, self.fd, 0);
        self.poller.states.borrow_mut().remove(&token(self.fd));
    }
}

impl Poller {
    fn current() -> io::Result<Rc<Poller>> {
        let executor = if runtime::is_tokio() { usize::MAX } else { glommio::executor().id() };
        if let Some(poller) = CURRENT.with_borrow(|(id, poller)| poller.upgrade().filter(|_| *id == executor))
        {
            return Ok(poller);
        }
        // SAFETY: the call takes no pointer, and the new descriptor has no other owner.
        let epoll = unsafe { OwnedFd::from_raw_fd(checked(libc::epoll_create1(libc::EPOLL_CLOEXEC))?) };
        let events = RefCell::new(vec![libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX.into()]);
        // SAFETY: the poller owns the descriptor, and closes it after this registration has ended.
        let register = || unsafe { AsyncFd::register_with_interest(epoll.as_raw_fd(), Interest::READABLE) };
        let in_tokio = runtime::is_tokio().then(register);
        let (in_tokio, (states, activity, polled, task)) = (in_tokio.transpose()?, Default::default());
        let poller = Rc::new(Poller { in_tokio, epoll, states, events, activity, polled, task });
        let run = Poller::run(Rc::downgrade(&poller));
        if runtime::is_tokio() {
            tokio::task::spawn_local(run);
        } else {
            // The caller's queue may have a small share, or be removed while other descriptors remain.
            glommio::spawn_local_into(run, Default::default())?.detach();
        }
        CURRENT.set((executor, Rc::downgrade(&poller)));
        Ok(poller)
    }

    fn control(&self, operation: libc::c_int, fd: RawFd, events: libc::c_int) -> io::Result<()> {
        let mut event =
            libc::epoll_event { events: (events | libc::EPOLLET).cast_unsigned(), u64: token(fd) };
        // SAFETY: the call only reads the event, which lives through it.
        checked(unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), operation, fd, &raw mut event) }).map(drop)
    }

    async fn run(this: Weak<Poller>) {
        loop {
            if poll_fn(|cx| this.upgrade().map_or(Poll::Ready(Ok(())), |poller| poller.poll_events(cx)))
                .await
                .is_err()
            {
                runtime::sleep(POLL_PAUSE).await;
            }
            let Some(poller) = this.upgrade() else { return };
            if poller.dispatch(Duration::ZERO) {
                poller.activity.notify();
            }
        }
    }

    /// Wakes the tasks of the ready descriptors, after blocking for up to `wait`. Returns false if there were none.
    fn dispatch(&self, wait: Duration) -> bool {
        let (mut events, millis) =
            (self.events.borrow_mut(), wait.as_millis().try_into().unwrap_or(libc::c_int::MAX));
        // SAFETY: the kernel writes at most that many events. The call fails only if it is interrupted.
        let count = unsafe {
            libc::epoll_wait(self.epoll.as_raw_fd(), events.as_mut_ptr(), EVENTS_MAX.into(), millis)
        };
        for &libc::epoll_event { events, u64: token } in &events[..usize::try_from(count).unwrap_or(0)] {
            let state = self.states.borrow().get(&token).cloned();
            state.inspect(|state| state.wake(events.cast_signed()));
        }
        drop(events);
        // tokio would not report the remaining events again.
        if count == libc::c_int::from(EVENTS_MAX) && self.in_tokio.is_some() {
            self.dispatch(Duration::ZERO);
        }
        count > 0
    }

    /// Waits until the epoll instance has events.
    ///
    /// glommio has no public way to poll a descriptor. But a new stream polls its descriptor before its first receive, which
    /// then fails because this is no socket.
    fn poll_events(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.task.borrow_mut().get_or_insert_with(|| cx.waker().clone());
        if let Some(epoll) = &self.in_tokio {
            ready!(epoll.poll_read_ready(cx))?.clear_ready();
            return Poll::Ready(Ok(()));
        }
        let mut stream = match self.polled.take() {
            Some(stream) => stream,
            // SAFETY: the copy gives up its ownership.
            None => unsafe { TcpStream::from_raw_fd(self.epoll.try_clone()?.into_raw_fd()) },
        };
        if Pin::new(&mut stream).poll_read(cx, &mut [0]).is_ready() {
            return Poll::Ready(Ok(()));
        }
        self.polled.replace(Some(stream));
        Poll::Pending
    }
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.task.take().into_iter().for_each(Waker::wake);
    }
}

impl std::fmt::Debug for Poller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Poller").field("epoll", &self.epoll).finish_non_exhaustive()
    }
}

impl State {
    fn wake(&self, events: libc::c_int) {
        self.is_irregular.update(|was| was || events & IRREGULAR != 0);
        if events & (libc::EPOLLIN | IRREGULAR) != 0 {
            self.is_readable.set(true);
            self.reader.take().into_iter().for_each(Waker::wake);
        }
        if events & (libc::EPOLLOUT | IRREGULAR) != 0 {
            self.writer.take().into_iter().for_each(Waker::wake);
        }
    }
}

fn token(fd: RawFd) -> u64 {
    fd.cast_unsigned().into()
}

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[cfg(test)]
mod tests;
