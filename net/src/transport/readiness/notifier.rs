//! Wake-ups from io_uring and from other threads, through the epoll instance.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use super::{Watched, checked};

/// An eventfd that this executor watches. It is never read, because each write makes an event.
#[derive(Debug)]
pub struct Notifier(Watched<Arc<OwnedFd>>);

/// The waker of a future that runs with a [`Notifier`].
struct Notify(Arc<OwnedFd>);

impl Notifier {
    /// Watches an eventfd.
    ///
    /// # Errors
    /// Those of epoll_create(2) and epoll_ctl(2).
    pub fn watch(eventfd: OwnedFd) -> io::Result<Notifier> {
        Watched::new(Arc::new(eventfd), libc::EPOLLIN).map(Notifier).map_err(|(error, _)| error)
    }

    /// Waits until the eventfd has been written to since the last wait.
    pub async fn wait(&mut self) {
        let _ = poll_fn(|cx| self.0.poll_read(cx, |_| Ok(()))).await;
        self.0.note_emptied();
    }

    /// Runs a future that other threads wake often. Its wake-ups arrive like data on a socket, without a pass of glommio's
    /// event loop. If there is no descriptor for that, they take glommio's way.
    pub async fn run<T>(work: impl Future<Output = T>) -> T {
        // SAFETY: the call takes no pointer, and the new descriptor has no other owner.
        let eventfd =
            unsafe { checked(libc::eventfd(0, libc::EFD_CLOEXEC)).map(|fd| OwnedFd::from_raw_fd(fd)) };
        let Ok(mut notifier) = eventfd.and_then(Notifier::watch) else { return work.await };
        let (waker, mut work) = (Waker::from(Arc::new(Notify(Arc::clone(notifier.0.io())))), pin!(work));
        loop {
            if let std::task::Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result;
            }
            notifier.wait().await;
        }
    }
}

impl Wake for Notify {
    fn wake(self: Arc<Self>) {
        // SAFETY: the call takes no pointer. It cannot fail or block before the 2^64th wake-up.
        unsafe { libc::eventfd_write(self.0.as_raw_fd(), 1) };
    }
}
