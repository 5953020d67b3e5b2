//! Drives a client's [`State`] on tokio: one task per connection, and one for the timer. These tasks and the
//! callers share one lock.
//!
//! **Invariants**: the lock is never held across an await or while a caller's waker runs; frames leave in the
//! order in which they were encoded. The core's `inflight_bytes_max` limits the data that waits for a socket.

use crate::client::core::{ConnectionId, Event};
use crate::client::{ClientConfig, ConnectError};
use crate::credentials::{Credentials, Secret, tls};
use crate::frame::{FrameDecoder, SendBuffer};
use crate::transport::attempts::first_connected;
use crate::transport::drive::{Drive, Shutdown, after_replies, run_timer};
use crate::transport::link::{self, LinkError};
use crate::transport::names::resolve_with;
use crate::transport::state::{Action, Dial, Queue, State};
use crate::types::Nanos;
use ::tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use ::tokio::net::TcpStream;
use ::tokio::runtime::Handle;
use ::tokio::sync::Notify;
use ::tokio::task::AbortHandle;
use ::tokio::time::{sleep, timeout};
use bytes::BytesMut;
use futures_lite::future::{or, yield_now};
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::{Duration, Instant};
use tokio_rustls::TlsConnector;

/// Length of read buffers; a longer frame gets a buffer of its own.
const READ_BUFFER_BYTES: usize = 128 * 1024;
/// Time for which the other host may leave sent data unacknowledged.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The queue of a connection, and its task.
pub(super) struct Outbox {
    /// Encoded data that the writing task has not taken yet.
    pending: SendBuffer,
    /// True if the writing task has been woken for the pending data.
    is_due: bool,
    work: Arc<Notify>,
    task: AbortHandle,
}

/// What all clones of a client share.
pub(super) struct Driver {
    state: Mutex<State<Outbox>>,
    pub(super) runtime: Handle,
    credentials: Credentials,
    connect_timeout: Duration,
    frame_bytes_max: u32,
    started: Instant,
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").finish_non_exhaustive()
    }
}

impl Drive for Arc<Driver> {
    type Queue = Outbox;

    fn now(&self) -> Nanos {
        Nanos(0).after(self.started.elapsed())
    }

    fn with<T>(&self, using: impl FnOnce(&mut State<Outbox>) -> T) -> T {
        using(&mut self.lock())
    }

    fn act<T>(&self, input: impl FnOnce(&mut State<Outbox>, Nanos) -> T) -> T {
        let now = self.now();
        let mut state = self.lock();
        let result = input(&mut state, now);
        self.run_actions(state, now);
        result
    }
}

impl Driver {
    pub(super) fn start(runtime: Handle, config: ClientConfig) -> Result<Arc<Driver>, ConnectError> {
        let (state, started) = (Mutex::new(State::new(&config)?), Instant::now());
        let ClientConfig { credentials, connect_timeout, frame_bytes_max, .. } = config;
        let driver =
            Arc::new(Driver { state, runtime, credentials, connect_timeout, frame_bytes_max, started });
        // A runtime that ends drops its tasks, and then nothing else would wake the callers.
        let shutdown = Shutdown(Arc::clone(&driver));
        driver.runtime.spawn(async move {
            run_timer(Arc::clone(&shutdown.0), sleep).await;
            drop(shutdown);
        });
        Ok(driver)
    }

    // Ignores poisoning: a panic while the lock is held is a bug, after which the state may be half changed.
    fn lock(&self) -> MutexGuard<'_, State<Outbox>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Performs the actions, until there are no more. `now` is the time of the last input.
    fn run_actions(self: &Arc<Self>, mut state: MutexGuard<'_, State<Outbox>>, now: Nanos) {
        let mut woken = Vec::new();
        while let Some(action) = state.poll_action(now) {
            match action {
                Action::Dial(dial) => {
                    let (id, work) = (dial.id, Arc::new(Notify::new()));
                    let task = self.runtime.spawn(Arc::clone(self).run_link(dial, Arc::clone(&work)));
                    let task = task.abort_handle();
                    state.add_link(id, Outbox { pending: SendBuffer::default(), is_due: false, work, task });
                }
                Action::Wake(waker) => woken.push(waker),
            }
        }
        drop(state);
        woken.into_iter().for_each(Waker::wake);
    }

    async fn run_link(self: Arc<Self>, dial: Dial, work: Arc<Notify>) {
        let Err(error) = self.serve(&dial, &work).await;
        self.act(|state, now| state.on_link_ended(&dial, error, now));
    }

    async fn serve(self: &Arc<Self>, dial: &Dial, work: &Notify) -> Result<Infallible, LinkError> {
        let addresses = resolve_with(&dial.address, self.connect_timeout, sleep).await;
        self.lock().core.on_lookup_ended(dial.id, self.now());
        let connect = first_connected(addresses.map_err(LinkError::Unresolved)?, TcpStream::connect, sleep);
        let stream = timeout(self.connect_timeout, connect)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        stream.set_nodelay(true)?;
        link::detect_silence(&stream, SILENCE_MAX)?;
        // The core ends this task if the handshakes take too long.
        let server = stream.peer_addr()?.to_string();
        let Some(tls) = &self.credentials.tls else {
            return self.exchange(dial, stream, &server, work).await;
        };
        let stream =
            TlsConnector::from(tls.client()).connect(tls::server_name(&dial.address)?, stream).await?;
        self.exchange(dial, stream, &server, work).await
    }

    /// Sends the hello, then reads and writes until the connection ends.
    async fn exchange(
        self: &Arc<Self>,
        dial: &Dial,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        server: &str,
        work: &Notify,
    ) -> Result<Infallible, LinkError> {
        if let Some(secret) = &self.credentials.secret {
            prove(secret, server, &mut stream, self.frame_bytes_max).await?;
        }
        let (reader, mut writer) = ::tokio::io::split(stream);
        let mut hello = BytesMut::new();
        link::write_hello(dial.wants_core, false, &self.credentials, self.frame_bytes_max, &mut hello)?;
        send(&mut writer, &hello).await?;
        or(self.receive(dial.id, reader), self.write(dial.id, writer, work)).await
    }

    /// Reads until the connection ends. Takes the lock once for all data that was received together.
    async fn receive(
        self: &Arc<Self>,
        id: ConnectionId,
        mut reader: impl AsyncRead + Unpin,
    ) -> Result<Infallible, LinkError> {
        let mut decoder = FrameDecoder::new(READ_BUFFER_BYTES, self.frame_bytes_max);
        let mut events = Vec::new();
        let mut greeted = false;
        loop {
            let count = reader.read(decoder.unfilled()).await?;
            if count == 0 {
                let cut = decoder.buffered_bytes() > 0;
                return Err(if cut { LinkError::Truncated } else { LinkError::Closed });
            }
            decoder.advance(count);
            let read = self.take_frames(id, &mut decoder, &mut greeted, &mut events);
            if !events.is_empty() {
                self.act(|state, now| {
                    let ids = events.iter().filter_map(|event| match event {
                        Event::Reply { reply, .. } => Some(reply.id),
                        _ => None,
                    });
                    state.slots.prefetch(state.core.prefetch(ids));
                    events.drain(..).for_each(|event| state.on_event(event, now));
                });
            }
            after_replies(self).await;
            read?;
        }
    }

    /// Turns what was received into events.
    fn take_frames(
        self: &Arc<Self>,
        id: ConnectionId,
        decoder: &mut FrameDecoder,
        greeted: &mut bool,
        events: &mut Vec<Event>,
    ) -> Result<(), LinkError> {
        loop {
            let frame = match decoder.next_frame() {
                Ok(Some(frame)) => frame,
                Ok(None) => return Ok(()),
                // This is a frame of a newer server that the client did not ask for.
                Err(error) if !error.is_fatal() && *greeted => {
                    tracing::debug!(%error, "skipped a damaged frame");
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            if *greeted {
                events.extend(link::event_of(id, &frame)?);
                continue;
            }
            decoder.set_frame_bytes_max(self.act(|state, now| state.on_hello(id, &frame, now))?);
            *greeted = true;
        }
    }

    /// Writes until the connection ends. Data that gathers during one write is sent in the next.
    async fn write(
        &self,
        id: ConnectionId,
        mut writer: impl AsyncWrite + Unpin,
        work: &Notify,
    ) -> Result<Infallible, LinkError> {
        let mut sending = SendBuffer::default();
        loop {
            work.notified().await;
            // tokio runs a woken task before those that are already in its queue. Without this yield, callers
            // whose replies came together would each cause a system call of their own.
            let has_other_callers = self.lock().slots.occupied() > 1;
            if has_other_callers {
                yield_now().await;
            }
            self.lock().links.get_mut(&id).ok_or(LinkError::Closed)?.queue.take_batch(&mut sending);
            send_pieces(&mut writer, &mut sending.io_slices()).await?;
            sending.clear();
        }
    }
}

impl Outbox {
    /// Swaps the pending data into `sending`.
    fn take_batch(&mut self, sending: &mut SendBuffer) {
        std::mem::swap(&mut self.pending, sending);
        self.is_due = false;
    }
}

impl Queue for Outbox {
    fn append<R>(&mut self, write: impl FnOnce(&mut SendBuffer) -> R) -> Option<R> {
        Some(write(&mut self.pending))
    }

    fn queued_bytes(&self) -> usize {
        self.pending.len()
    }

    fn flush(&mut self) {
        if !self.pending.is_empty() && !std::mem::replace(&mut self.is_due, true) {
            self.work.notify_one();
        }
    }

    fn abort(self) {
        self.task.abort();
    }
}

async fn send(writer: &mut (impl AsyncWrite + Unpin), data: &[u8]) -> io::Result<()> {
    send_pieces(writer, &mut [IoSlice::new(data)]).await
}

/// Sends pieces, of which none is empty. TLS may hold the last records back until a flush.
async fn send_pieces(writer: &mut (impl AsyncWrite + Unpin), mut rest: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !rest.is_empty() {
        let count = match &*rest {
            // send(2) costs less than writev(2), which goes through the file layer.
            [only] => writer.write(only).await?,
            pieces => writer.write_vectored(pieces).await?,
        };
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut rest, count);
    }
    writer.flush().await
}

/// Performs the handshake for the cluster secret.
async fn prove(
    secret: &Secret,
    server: &str,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    frame_bytes_max: u32,
) -> Result<(), LinkError> {
    let (handshake, challenge) = secret.challenge();
    send(stream, &challenge).await?;
    let mut decoder = FrameDecoder::new(READ_BUFFER_BYTES, frame_bytes_max);
    loop {
        if let Some(response) = decoder.next_frame()? {
            return Ok(send(stream, &handshake.finish(link::unless_error(&response)?, server)?).await?);
        }
        match stream.read(decoder.unfilled()).await? {
            0 => return Err(LinkError::Closed),
            count => decoder.advance(count),
        }
    }
}
