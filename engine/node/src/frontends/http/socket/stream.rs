//! A socket with hyper's traits, and the time limits for its client.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Read, ReadBufCursor, Write};
use net::credentials::{Subject, tls};
use net::transport::{Detached, Socket, runtime};

use super::memory::Memory;
use crate::access::{Caller, audit};
use crate::driver::anonymous::AwaitedLogin;
use crate::driver::gateway::Gateway;

/// A connection is closed after this time without any sign of life from the client's host.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Time after which an idle connection is closed if a login is required, and none of its requests had one.
const ANONYMOUS_IDLE_MAX: Duration = Duration::from_secs(30);
/// Time limit for the head of a request, from its first byte.
const HEAD_MAX: Duration = Duration::from_secs(10);
/// Time after which a client that reads nothing of its answer is disconnected.
const WRITE_MAX: Duration = Duration::from_secs(30);
/// Limits on the time and on the bytes for which the node continues to read after it has closed its side of a
/// connection. Without this, the client could lose an answer that it has not read yet.
const LINGER_MAX: Duration = Duration::from_secs(2);
const LINGER_BYTES_MAX: usize = 1 << 20;
/// Number of bytes read at a time.
const READ_BYTES: usize = 16 << 10;

/// Answer to a client that does not complete its request.
const TOO_SLOW: &[u8] = b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-type: application/json\r\n\
    content-length: 82\r\n\r\n{\"error\":\"too_slow\",\"message\":\"the head of the request did not come within 10 s\"}\n";

/// A socket and the timing of its client.
pub(super) struct Line {
    /// Present until the first login, if one is required. It must be dropped before `stream`.
    awaited: RefCell<Option<AwaitedLogin>>,
    /// The client, before the login of a request.
    pub caller: Caller,
    pub memory: Rc<Memory>,
    subject: OnceCell<Option<Subject>>,
    /// Borrowed only inside a poll, never across an await.
    stream: RefCell<Socket>,
    /// Start of the time without any activity.
    quiet_since: Cell<Instant>,
    /// Arrival of the first byte of an incomplete request head.
    head_since: Cell<Option<Instant>>,
    /// True while a request is being answered.
    is_busy: Cell<bool>,
    /// True after the first request.
    is_used: Cell<bool>,
    /// Start of the time for which the client has not received data that are ready to send.
    stuck_since: Cell<Option<Instant>>,
    is_reset: Cell<bool>,
}

impl Line {
    pub fn new(fd: OwnedFd, gateway: &Gateway, for_probes: bool) -> io::Result<Line> {
        let tls = gateway.config().security.credentials.tls.as_ref();
        let stream = Detached::accepted(fd, tls).attach(SILENCE_MAX)?;
        stream.tune_for_client()?;
        let awaits_login = !for_probes && gateway.guard().requires_login();
        let memory = Rc::new(Memory::new(gateway, stream.peer_address()));
        memory.account.set_anonymous(awaits_login);
        Ok(Line {
            awaited: RefCell::new(awaits_login.then(|| gateway.node_state().anonymous.enter(&stream))),
            caller: Caller::new(gateway.guard(), "http", stream.peer_address()),
            memory,
            subject: OnceCell::new(),
            stream: RefCell::new(stream),
            quiet_since: Cell::new(Instant::now()),
            head_since: Cell::new(None),
            is_busy: Cell::new(false),
            is_used: Cell::new(false),
            stuck_since: Cell::new(None),
            is_reset: Cell::new(false),
        })
    }

    /// True if the node has TLS, but the client does not use it.
    pub fn lacks_tls(&self) -> bool {
        self.stream.borrow().lacks_tls()
    }

    /// Returns the owner of the client's certificate. Call this only after a request has arrived.
    pub fn subject(&self) -> Option<&Subject> {
        self.subject.get_or_init(|| self.stream.borrow().subject()).as_ref()
    }

    /// Notes that a request had valid credentials.
    pub(crate) fn logged_in(&self) {
        self.awaited.take();
        self.memory.account.set_anonymous(false);
    }

    /// Notes that the head of a request was read.
    pub(crate) fn head_is_here(&self) {
        self.is_busy.set(true);
        self.is_used.set(true);
        self.head_since.set(None);
    }

    /// Notes that the answer to the request is ready.
    pub fn answered(&self) {
        self.is_busy.set(false);
        self.memory.request_ended();
        self.quiet_since.set(Instant::now());
    }

    /// Disconnects the client if it is too slow, or has sent no request for `idle_max`, or for `unused_max` if it never
    /// sent one. Returns false if it did, so that no further check is needed.
    pub fn look(&self, now: Instant, idle_max: Duration, unused_max: Duration) -> bool {
        let idle_max = if self.is_used.get() { idle_max } else { unused_max };
        let idle_max =
            if self.awaited.borrow().is_some() { idle_max.min(ANONYMOUS_IDLE_MAX) } else { idle_max };
        let over = |since: Instant, limit| now.duration_since(since) > limit;
        if self.stuck_since.get().is_some_and(|since| over(since, WRITE_MAX)) {
            self.reset();
            return false;
        }
        if self.is_busy.get() || self.stuck_since.get().is_some() {
            return true;
        }
        if self.head_since.get().is_some_and(|since| over(since, HEAD_MAX)) {
            // No answer is being sent, because there was no request yet.
            let _ = self.stream.borrow_mut().poll_write(&mut Context::from_waker(Waker::noop()), TOO_SLOW);
            self.shutdown(Shutdown::Both);
            return false;
        }
        if self.head_since.get().is_none() && over(self.quiet_since.get(), idle_max) {
            self.shutdown(Shutdown::Both);
            return false;
        }
        true
    }

    /// Resets the connection, and discards unsent data.
    pub fn reset(&self) {
        self.is_reset.set(true);
        self.stream.borrow_mut().reset();
    }

    /// Closes the sending side, and reads for a moment what the client still sends.
    pub async fn linger(&self) {
        if self.is_reset.get() {
            return;
        }
        self.shutdown(Shutdown::Write);
        let mut left = LINGER_BYTES_MAX;
        let rest = async {
            let mut buffer = [0; 4096];
            while left > 0 {
                let read =
                    std::future::poll_fn(|context| self.stream.borrow_mut().poll_read(context, &mut buffer));
                match read.await {
                    Ok(0) | Err(_) => break,
                    Ok(count) => left = left.saturating_sub(count),
                }
            }
        };
        runtime::within(LINGER_MAX, rest).await;
    }

    fn shutdown(&self, how: Shutdown) {
        self.stream.borrow_mut().shutdown(how);
    }
}

/// The side of a [`Line`] that hyper uses.
pub(super) struct Stream(pub Rc<Line>);

impl Read for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut room: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let line = &self.0;
        let mut buffer = [0; READ_BYTES];
        let wanted = room.remaining().min(READ_BYTES);
        let mut stream = line.stream.borrow_mut();
        let count = ready!(stream.poll_read(context, &mut buffer[..wanted])).inspect_err(|error| {
            if stream.is_handshaking() && tls::describe_error(error).is_some() {
                line.caller.note_failed_login(audit::UNKNOWN);
            }
        })?;
        room.put_slice(&buffer[..count]);
        line.memory.received(count);
        if count > 0 && !line.is_busy.get() && line.head_since.get().is_none() {
            line.head_since.set(Some(Instant::now()));
        }
        Poll::Ready(Ok(()))
    }
}

impl Write for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let line = &self.0;
        let written = line.stream.borrow_mut().poll_write(context, bytes);
        line.memory.sending(bytes.len() + line.stream.borrow().memory_bytes());
        match written {
            Poll::Ready(_) => {
                line.stuck_since.set(None);
                line.quiet_since.set(Instant::now());
            }
            Poll::Pending => line.stuck_since.set(line.stuck_since.get().or_else(|| Some(Instant::now()))),
        }
        written
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.shutdown(Shutdown::Write);
        Poll::Ready(Ok(()))
    }
}
