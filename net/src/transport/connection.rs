//! Frames over one TCP connection.
//!
//! ```text
//!   reader: wait for readiness, one receive into a large buffer, then every complete frame in it
//!   sender: frames are appended to `pending`; the writer task swaps it with `sending` and sends that
//! ```
//!
//! Everything that tasks append before the writer's turn is sent together; meanwhile the next batch gathers.
//! **Invariant**: bytes leave in the order in which they were appended, and nothing appended after a close is
//! sent.
//!
//! A broken pipe must be an error, not a signal: the Rust runtime ignores `SIGPIPE`, keep it so.

mod meter;
mod prefetch;
mod relay;

use super::link::{self, LinkError};
use super::runtime;
use super::signal::Signal;
use super::socket::{Detached, Socket};
use crate::credentials::Credentials;
use crate::frame::{Frame, FrameDecoder, FrameError, FrameSink, SendBuffer};
use crate::types::{Limits, RequestId};
use bytes::{Bytes, BytesMut};
use futures_lite::future::poll_fn;
use meter::Meter;
use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

/// The settings of a connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionConfig {
    /// Limit on the body of a received frame.
    pub frame_bytes_max: u32,
    /// Length of read buffers; a longer frame gets a buffer of its own.
    pub read_buffer_bytes: usize,
    /// Number of queued bytes at which [`FrameSender::is_full`] returns true. This is a signal, not a hard
    /// limit: a frame appended beyond it is still sent, so the owner must stop taking requests until there is
    /// room.
    pub write_queue_bytes_max: usize,
    /// Time after which a connection counts as broken, if the other host does not acknowledge sent data, or
    /// does not answer the probes of an idle connection.
    pub silence_max: Duration,
}

impl Default for ConnectionConfig {
    fn default() -> ConnectionConfig {
        ConnectionConfig {
            frame_bytes_max: Limits::DEFAULT.frame_bytes_max,
            read_buffer_bytes: 128 * 1024,
            write_queue_bytes_max: 4 * 1024 * 1024,
            silence_max: Duration::from_secs(60),
        }
    }
}

/// Reasons why no frame was read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The connection is broken: close it.
    #[error("receive failed: {0}")]
    Io(#[from] io::Error),
    /// The bytes are not a frame; see [`FrameError::is_fatal`].
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The peer closed in the middle of a frame.
    #[error("connection closed in the middle of a frame ({buffered} bytes of it)")]
    Truncated {
        /// Bytes of the unfinished frame.
        buffered: usize,
    },
}

impl From<ReadError> for LinkError {
    fn from(error: ReadError) -> LinkError {
        match error {
            ReadError::Io(error) => error.into(),
            ReadError::Frame(error) => LinkError::Frame(error),
            ReadError::Truncated { .. } => LinkError::Truncated,
        }
    }
}

/// The connection is closed or closing; the data to be sent is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the connection is closed")]
pub struct SenderClosed;

/// A connection that moves between executors: the socket, and the data that was read and not used yet.
#[derive(Debug)]
pub struct Handoff {
    socket: Detached,
    unread: Bytes,
}

/// A connection not yet split into reader and sender.
#[derive(Debug)]
pub struct Connection {
    reader: FrameReader,
    config: ConnectionConfig,
    /// The address of the server, if the socket leads to a relay.
    relayed_to: Option<String>,
}

impl Connection {
    /// Connects to `address`.
    ///
    /// # Errors
    /// Those of connect(2); [`io::ErrorKind::TimedOut`] after `timeout`.
    pub async fn connect(
        address: SocketAddr,
        timeout: Duration,
        config: ConnectionConfig,
    ) -> io::Result<Connection> {
        Connection::from_fd(runtime::connect(address, timeout).await?, config)
    }

    /// Performs the handshakes for TLS and for the cluster secret, if `credentials` have them. `address` is the server's
    /// `host:port`.
    ///
    /// # Errors
    /// [`LinkError`]; [`io::ErrorKind::TimedOut`] after `timeout`.
    pub async fn authenticate(
        mut self,
        credentials: &Credentials,
        address: &str,
        timeout: Duration,
    ) -> Result<Connection, LinkError> {
        let handshakes = async {
            if let Some(tls) = &credentials.tls {
                let shared = Rc::get_mut(&mut self.reader.shared).expect("not split yet");
                shared.stream.get_mut().start_tls(tls, address).await?;
            }
            if let Some(secret) = &credentials.secret {
                let (handshake, challenge) = secret.challenge();
                self.send(&challenge).await?;
                let response = self.read_frame().await?.ok_or(LinkError::Closed)?;
                let server = self.relayed_to.take().unwrap_or_else(|| self.socket().peer_address());
                let proof = handshake.finish(link::unless_error(&response)?, &server)?;
                self.send(&proof).await?;
            }
            Ok(self)
        };
        runtime::within(timeout, handshakes)
            .await
            .unwrap_or_else(|| Err(LinkError::Io(io::ErrorKind::TimedOut.into())))
    }

    /// Takes over an accepted socket on the current executor, without TLS.
    ///
    /// # Errors
    /// Those of [`Detached::attach`].
    pub fn from_fd(fd: OwnedFd, config: ConnectionConfig) -> io::Result<Connection> {
        Connection::attach(Detached::accepted(fd, None), config)
    }

    /// Takes over a socket on the current executor.
    ///
    /// # Errors
    /// The errors of [`Connection::from_fd`].
    pub fn attach(socket: Detached, config: ConnectionConfig) -> io::Result<Connection> {
        let shared = Rc::new(Shared {
            stream: RefCell::new(socket.attach(config.silence_max)?),
            pending: RefCell::default(),
            sending_bytes: Cell::new(0),
            state: Cell::new(State::Open),
            work: Signal::default(),
            room: Signal::default(),
            meter: OnceCell::new(),
        });
        let decoder = FrameDecoder::new(config.read_buffer_bytes, config.frame_bytes_max);
        Ok(Connection { reader: FrameReader { shared, decoder }, config, relayed_to: None })
    }

    /// Takes over, on the current executor, a connection that another executor gave up.
    ///
    /// # Errors
    /// The errors of [`Connection::from_fd`].
    pub fn from_handoff(handoff: Handoff, config: ConnectionConfig) -> io::Result<Connection> {
        let mut connection = Connection::attach(handoff.socket, config)?;
        connection.reader.decoder.feed(&handoff.unread);
        Ok(connection)
    }

    /// Gives the connection up for another executor.
    #[must_use]
    pub fn into_handoff(self) -> Handoff {
        let shared = Rc::into_inner(self.reader.shared).expect("not split yet");
        Handoff { socket: shared.stream.into_inner().release(), unread: self.reader.decoder.into_unread() }
    }

    /// Returns the socket, for the address and certificate of the other end.
    #[must_use]
    pub fn socket(&self) -> Ref<'_, Socket> {
        self.reader.shared.stream.borrow()
    }

    /// Sends a frame of a handshake.
    ///
    /// # Errors
    /// Those of send(2): close the connection.
    pub async fn send(&mut self, frame: &[u8]) -> io::Result<()> {
        self.reader.shared.send_all(&mut [IoSlice::new(frame)]).await
    }

    /// Reads one frame, usually the hello; see [`FrameReader::read_frame`].
    ///
    /// # Errors
    /// The errors of [`FrameReader::read_frame`].
    pub async fn read_frame(&mut self) -> Result<Option<Frame>, ReadError> {
        self.reader.read_frame().await
    }

    /// Splits the connection, and starts the task that writes.
    #[must_use]
    pub fn split(self) -> (FrameReader, FrameSender) {
        let shared = Rc::clone(&self.reader.shared);
        runtime::spawn(write_loop(Rc::clone(&shared))).detach();
        let handle = Rc::new(SenderHandle { shared, full_bytes: self.config.write_queue_bytes_max });
        (self.reader, FrameSender { handle })
    }
}

/// The receiving half.
#[derive(Debug)]
pub struct FrameReader {
    shared: Rc<Shared>,
    decoder: FrameDecoder,
}

impl FrameReader {
    /// Waits until the socket is readable and receives once. Returns the number of bytes; 0 if the peer will
    /// send nothing more. Afterwards take the frames with [`FrameReader::next_frame`].
    ///
    /// # Errors
    /// Those of recv(2): close the connection.
    pub async fn fill(&mut self) -> io::Result<usize> {
        // A peer that always has more to send must not keep the other tasks from running.
        runtime::yield_if_needed().await;
        let (shared, decoder) = (&self.shared, &mut self.decoder);
        let count = poll_fn(|cx| {
            if let Some(meter) = shared.meter.get() {
                meter.before_read(decoder, cx.waker());
            }
            // An unfinished frame gets its room at once, so that it counts against the owner's limit.
            let read = if decoder.buffered_bytes() > 0 || shared.stream.borrow().poll_readable(cx).is_ready()
            {
                shared.stream.borrow_mut().poll_read(cx, decoder.unfilled())
            } else {
                decoder.rest();
                Poll::Pending
            };
            shared.measure(|meter| meter.receiving.set(decoder.memory_bytes()));
            read
        })
        .await?;
        self.decoder.advance(count);
        Ok(count)
    }

    /// Returns the next frame already received; `None`: call [`FrameReader::fill`] first.
    ///
    /// # Errors
    /// The errors of [`FrameDecoder::next_frame`].
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        self.decoder.next_frame()
    }

    /// Returns the next frame, and receives it if necessary; `None` if the peer closed between two frames.
    ///
    /// # Errors
    /// [`ReadError`]. After a frame error that is not fatal, the next call continues.
    pub async fn read_frame(&mut self) -> Result<Option<Frame>, ReadError> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(Some(frame));
            }
            if self.fill().await? == 0 {
                return match self.decoder.buffered_bytes() {
                    0 => Ok(None),
                    buffered => Err(ReadError::Truncated { buffered }),
                };
            }
        }
    }

    /// Returns the unverified ids of the received frames.
    pub(super) fn peek_ids(&self) -> impl Iterator<Item = RequestId> + Clone {
        self.decoder.peek_ids()
    }

    /// Changes the limit on a frame's body, from the next frame on, to what the peer's hello announced.
    pub fn set_frame_bytes_max(&mut self, frame_bytes_max: u32) {
        self.decoder.set_frame_bytes_max(frame_bytes_max);
    }
}

/// The sending half; clones share it. Dropping the last clone closes the connection like
/// [`FrameSender::close`].
#[derive(Clone, Debug)]
pub struct FrameSender {
    handle: Rc<SenderHandle>,
}

#[derive(Debug)]
struct SenderHandle {
    shared: Rc<Shared>,
    full_bytes: usize,
}

impl Drop for SenderHandle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl FrameSender {
    /// Lets `write` append whole frames to the queue; they are sent at the end of this turn.
    ///
    /// # Errors
    /// [`SenderClosed`]; `write` was not called.
    pub fn append<R>(&self, write: impl FnOnce(&mut BytesMut) -> R) -> Result<R, SenderClosed> {
        self.append_shared(|buffer| write(buffer.tail()))
    }

    /// Like [`FrameSender::append`], but large values need not be copied.
    ///
    /// # Errors
    /// [`SenderClosed`]; `write` was not called.
    pub fn append_shared<R>(&self, write: impl FnOnce(&mut SendBuffer) -> R) -> Result<R, SenderClosed> {
        self.queue(write).inspect(|_| self.flush())
    }

    /// Appends frames that may wait until [`FrameSender::flush`].
    pub(super) fn queue<R>(&self, write: impl FnOnce(&mut SendBuffer) -> R) -> Result<R, SenderClosed> {
        let shared = &self.handle.shared;
        if shared.state.get() != State::Open {
            return Err(SenderClosed);
        }
        let result = write(&mut shared.pending.borrow_mut());
        shared.measure(|_| {});
        Ok(result)
    }

    /// Sends the queued frames at the end of this turn.
    pub(super) fn flush(&self) {
        if !self.handle.shared.pending.borrow().is_empty() {
            self.handle.shared.work.notify();
        }
    }

    /// Returns the number of bytes appended and not yet taken by the kernel.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.handle.shared.queued_bytes()
    }

    /// True if the queue has reached its limit: stop producing, and wait for [`FrameSender::room`].
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.queued_bytes() >= self.handle.full_bytes
    }

    /// Waits until the queue is below its limit.
    ///
    /// # Errors
    /// [`SenderClosed`]
    pub async fn room(&self) -> Result<(), SenderClosed> {
        self.wait(|| !self.is_full()).await
    }

    /// Waits until the kernel has taken everything appended so far and since.
    ///
    /// # Errors
    /// [`SenderClosed`] if the connection broke first.
    pub async fn flushed(&self) -> Result<(), SenderClosed> {
        self.wait(|| self.queued_bytes() == 0).await
    }

    /// Sends the queued data, then ends the stream. Returns at once.
    pub fn close(&self) {
        self.handle.shared.close();
    }

    /// Drops the queued data and ends both directions now: the reader sees the end of the stream.
    pub fn abort(&self) {
        self.handle.shared.fail();
    }

    /// Like [`FrameSender::abort`], but the kernel drops its unsent data too.
    pub fn reset(&self) {
        self.handle.shared.stream.borrow_mut().reset();
        self.abort();
    }

    /// Calls `report` with the memory of the connection's buffers whenever that may have changed. Only the first
    /// call has an effect.
    pub fn report_memory(&self, report: impl Fn(usize) + 'static) {
        self.handle.shared.meter.get_or_init(|| Meter::new(Box::new(report)));
    }

    /// Lets a connection that reports its memory free the buffers that are empty.
    pub fn shrink(&self) {
        let shared = &self.handle.shared;
        if let Some(meter) = shared.meter.get() {
            meter.ask_to_shrink();
            shared.work.notify();
        }
    }

    /// True if nothing more can be appended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.handle.shared.state.get() != State::Open
    }

    async fn wait(&self, done: impl Fn() -> bool) -> Result<(), SenderClosed> {
        let shared = &self.handle.shared;
        poll_fn(|cx| {
            if shared.state.get() == State::Broken {
                return Poll::Ready(Err(SenderClosed));
            }
            if done() {
                return Poll::Ready(Ok(()));
            }
            shared.room.register(cx.waker());
            Poll::Pending
        })
        .await
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Frames are accepted and sent.
    Open,
    /// Queued data is still sent.
    Closing,
    /// Nothing is sent or received any more.
    Broken,
}

#[derive(Debug)]
struct Shared {
    /// Borrowed only inside a poll, never across an await.
    stream: RefCell<Socket>,
    pending: RefCell<SendBuffer>,
    /// Bytes of the current batch that the kernel has not taken yet.
    sending_bytes: Cell<usize>,
    state: Cell<State>,
    /// Wakes the writer.
    work: Signal,
    /// Wakes the tasks that wait for the queue to shrink.
    room: Signal,
    meter: OnceCell<Meter>,
}

impl Shared {
    /// Reports the memory of the buffers, if the owner has asked for that, after `update` has noted a change.
    fn measure(&self, update: impl FnOnce(&Meter)) {
        if let Some(meter) = self.meter.get() {
            update(meter);
            meter.report(self.pending.borrow().memory_bytes() + self.stream.borrow().memory_bytes());
        }
    }

    fn queued_bytes(&self) -> usize {
        self.pending.borrow().len() + self.sending_bytes.get()
    }

    fn close(&self) {
        if self.state.get() == State::Open {
            self.state.set(State::Closing);
            self.work.notify();
        }
    }

    fn fail(&self) {
        if self.state.replace(State::Broken) != State::Broken {
            self.shutdown(Shutdown::Both);
            self.pending.borrow_mut().clear();
            self.sending_bytes.set(0);
            self.work.notify();
            self.room.notify();
        }
    }

    fn shutdown(&self, how: Shutdown) {
        self.stream.borrow_mut().shutdown(how);
    }

    /// Swaps the pending batch into `sending`. Returns false if there will be no more batches.
    async fn next_batch(&self, sending: &mut SendBuffer) -> bool {
        poll_fn(|cx| {
            let mut pending = self.pending.borrow_mut();
            if self.state.get() == State::Broken {
                return Poll::Ready(false);
            }
            if !pending.is_empty() {
                std::mem::swap(&mut *pending, sending);
                self.sending_bytes.set(sending.len());
                drop(pending);
                self.measure(|meter| meter.sending.set(sending.memory_bytes()));
                return Poll::Ready(true);
            }
            if self.state.get() == State::Closing {
                return Poll::Ready(false);
            }
            if self.meter.get().is_some_and(Meter::shrinks_writer) {
                (*pending, *sending) = Default::default();
            }
            drop(pending);
            self.measure(|meter| meter.sending.set(sending.memory_bytes()));
            self.work.register(cx.waker());
            Poll::Pending
        })
        .await
    }

    async fn send_all(&self, mut rest: &mut [IoSlice<'_>]) -> io::Result<()> {
        while !rest.is_empty() {
            let count = poll_fn(|cx| {
                if self.state.get() == State::Broken {
                    return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
                }
                let written = self.stream.borrow_mut().poll_write_vectored(cx, rest);
                self.measure(|_| {});
                written
            })
            .await?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            IoSlice::advance_slices(&mut rest, count);
            // A handshake is not counted, and a failure resets the count.
            self.sending_bytes.set(self.sending_bytes.get().saturating_sub(count));
        }
        Ok(())
    }
}

async fn write_loop(shared: Rc<Shared>) {
    let mut sending = SendBuffer::default();
    while shared.next_batch(&mut sending).await {
        if let Err(error) = shared.send_all(&mut sending.io_slices()).await {
            tracing::debug!(%error, "send failed, closing the connection");
            shared.fail();
            return;
        }
        sending.clear();
        shared.room.notify();
    }
    if shared.state.get() == State::Closing {
        shared.shutdown(Shutdown::Write);
        shared.room.notify();
    }
}
