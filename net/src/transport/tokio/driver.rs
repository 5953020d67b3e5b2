//! Drives [`ClientCore`] on tokio: one task per connection, and one for the timer. These tasks and the
//! callers share one lock.
//!
//! **Invariants**: the lock is never held across an await or while a caller's waker runs; frames leave in the
//! order in which they were encoded. The core's `inflight_bytes_max` limits the data that waits for a socket.

use crate::client::core::{ClientCore, ConnectionId, Effect, Event, OpId, Target};
use crate::client::{ClientConfig, ClientError, ConnectError};
use crate::credentials::{Credentials, Secret, tls};
use crate::frame::{FrameDecoder, SendBuffer};
use crate::map::{ClusterMap, SlotRange};
use crate::protocol::{Answer, ClusterIdentity, Encoder, FrameTooLong, Op, decode_cluster_identity};
use crate::transport::attempts::first_connected;
use crate::transport::linger::{Backlog, Flush, Linger};
use crate::transport::link::{self, LinkError};
use crate::transport::names::resolve_with;
use crate::transport::slots::Slots;
use crate::types::{Nanos, RequestId};
use ::tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use ::tokio::net::TcpStream;
use ::tokio::runtime::Handle;
use ::tokio::sync::{Notify, oneshot};
use ::tokio::task::AbortHandle;
use ::tokio::time::{sleep, timeout};
use bytes::BytesMut;
use futures_lite::future::{or, yield_now};
use std::collections::BTreeMap;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use tokio_rustls::TlsConnector;

/// Length of read buffers; a longer frame gets a buffer of its own.
const READ_BUFFER_BYTES: usize = 128 * 1024;
/// Time for which the other host may leave sent data unacknowledged.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A connection, from the moment it is dialled.
struct Link {
    /// Encoded data that the writing task has not taken yet.
    pending: SendBuffer,
    /// True if the writing task has been woken for the pending data.
    is_due: bool,
    work: Arc<Notify>,
    /// Longest frame that the server accepts, once its hello has named it.
    frame_bytes_max: u32,
    task: AbortHandle,
}

/// The state that the lock protects.
struct State {
    core: ClientCore,
    encoder: Encoder,
    slots: Slots,
    linger: Linger,
    links: BTreeMap<ConnectionId, Link>,
    /// Taken once the cluster was found, or could not be found.
    bootstrap: Option<oneshot::Sender<Result<(), ConnectError>>>,
    /// Time until which the timer task sleeps.
    armed: Nanos,
    closed: bool,
}

/// Receives the result of the search for the cluster.
type Bootstrapped = oneshot::Receiver<Result<(), ConnectError>>;

/// The state that all clones of a client share.
pub(super) struct Driver {
    state: Mutex<State>,
    runtime: Handle,
    rearmed: Notify,
    timer: Mutex<Option<AbortHandle>>,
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

/// Closes the client when dropped.
#[derive(Debug)]
pub(super) struct Shutdown {
    driver: Arc<Driver>,
}

impl Shutdown {
    pub(super) fn new(driver: Arc<Driver>) -> Shutdown {
        Shutdown { driver }
    }
}

impl Drop for Shutdown {
    fn drop(&mut self) {
        self.driver.shut_down();
        let timer = self.driver.timer.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(timer) = timer {
            timer.abort();
        }
    }
}

impl Driver {
    /// Starts to look for the cluster. The receiver gets the result.
    pub(super) fn start(
        runtime: Handle,
        config: ClientConfig,
    ) -> Result<(Arc<Driver>, Bootstrapped), ConnectError> {
        let config = link::checked(config)?;
        let (bootstrap, bootstrapped) = oneshot::channel();
        let (connect_timeout, frame_bytes_max) = (config.connect_timeout, config.frame_bytes_max);
        let credentials = config.credentials.clone();
        let seed = link::seed(&config);
        let state = State {
            core: ClientCore::new(config, seed)?,
            encoder: Encoder::new(frame_bytes_max),
            slots: Slots::default(),
            linger: Linger::default(),
            links: BTreeMap::new(),
            bootstrap: Some(bootstrap),
            armed: Nanos(u64::MAX),
            closed: false,
        };
        let driver = Arc::new(Driver {
            state: Mutex::new(state),
            runtime,
            rearmed: Notify::new(),
            timer: Mutex::new(None),
            credentials,
            connect_timeout,
            frame_bytes_max,
            started: Instant::now(),
        });
        let guard = EndOfRuntime(Arc::clone(&driver));
        let timer = driver.runtime.spawn(run_timer(guard)).abort_handle();
        *driver.timer.lock().unwrap_or_else(PoisonError::into_inner) = Some(timer);
        driver.act(|state, now| state.core.start(now));
        Ok((driver, bootstrapped))
    }

    pub(super) fn lengths_max(&self) -> Option<(u32, u32)> {
        self.lock().core.lengths_max()
    }

    pub(super) fn cluster_map(&self) -> ClusterMap {
        self.lock().core.cluster_map().cloned().unwrap_or_default()
    }

    pub(super) fn shard_slots(&self, slot: u16) -> Option<SlotRange> {
        self.lock().core.shard_slots(slot)
    }

    pub(super) fn cluster_identity(&self) -> Option<ClusterIdentity> {
        self.lock().core.cluster_identity().cloned()
    }

    /// Submits a request, and returns the future of its result.
    pub(super) fn call(self: &Arc<Self>, target: Target, namespace: u8, op: Op) -> Waiting<'_> {
        let (slot, op) = self.act(|state, now| {
            let slot = state.slots.occupy();
            let submitted = if state.closed {
                Err(ClientError::Closed)
            } else {
                state.core.submit(target, namespace, op, slot, now)
            };
            let op = submitted.map_err(|error| state.slots.fill(slot, Err(error))).ok();
            (slot, op)
        });
        Waiting { driver: self, slot: Some(slot), op }
    }

    // Ignores poisoning: a panic while the lock is held is a bug, after which the state may be half changed.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Nanos {
        Nanos(0).after(self.started.elapsed())
    }

    /// Changes the state, then performs the effects of the core, until there are no more.
    fn act<T>(self: &Arc<Self>, change: impl FnOnce(&mut State, Nanos) -> T) -> T {
        let now = self.now();
        let mut woken = Vec::new();
        let mut state = self.lock();
        let result = change(&mut state, now);
        while let Some(effect) = state.core.poll_effect() {
            woken.extend(self.perform(&mut state, effect, now));
        }
        let earlier = state.core.deadline_before(state.armed, now);
        let earlier = state.linger.deadline_or(earlier).filter(|at| *at < state.armed);
        state.armed = earlier.unwrap_or(state.armed);
        drop(state);
        if earlier.is_some() {
            self.rearmed.notify_one();
        }
        woken.into_iter().for_each(Waker::wake);
        result
    }

    /// Performs one effect of the core. Returns the waker to call.
    fn perform(self: &Arc<Self>, state: &mut State, effect: Effect, now: Nanos) -> Option<Waker> {
        match effect {
            Effect::Connect { connection, address, wants_core } => {
                state.core.on_lookup_begun(connection);
                let work = Arc::new(Notify::new());
                let dial = run_link(Arc::clone(self), connection, address, wants_core, Arc::clone(&work));
                let task = self.runtime.spawn(dial).abort_handle();
                let frame_bytes_max = self.frame_bytes_max;
                let link =
                    Link { pending: SendBuffer::default(), is_due: false, work, frame_bytes_max, task };
                state.links.insert(connection, link);
            }
            Effect::Send { connection, id } => state.send(connection, id, now),
            Effect::Close { connection } => {
                if let Some(link) = state.links.remove(&connection) {
                    link.task.abort();
                }
            }
            Effect::Complete { token, result, .. } => return state.slots.fill(token, result),
            Effect::Ready => state.end_bootstrap(Ok(())),
            Effect::Unreachable { error } => state.end_bootstrap(Err(error)),
        }
        None
    }

    fn shut_down(self: &Arc<Self>) {
        self.act(|state, _| {
            state.closed = true;
            state.bootstrap = None;
            state.core.shut_down();
        });
    }

    async fn serve(
        self: &Arc<Self>,
        id: ConnectionId,
        address: &str,
        wants_core: Option<u32>,
        work: &Notify,
    ) -> Result<(), LinkError> {
        let addresses = resolve_with(address, self.connect_timeout, sleep).await;
        self.lock().core.on_lookup_ended(id, self.now());
        let connect = first_connected(addresses.map_err(LinkError::Unresolved)?, TcpStream::connect, sleep);
        let stream = timeout(self.connect_timeout, connect)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        stream.set_nodelay(true)?;
        link::detect_silence(&stream, SILENCE_MAX)?;
        // The core ends this task if the handshakes take too long.
        let server = stream.peer_addr()?.to_string();
        let Some(tls) = &self.credentials.tls else {
            return self.exchange(id, stream, &server, wants_core, work).await;
        };
        let stream = TlsConnector::from(tls.client()).connect(tls::server_name(address)?, stream).await?;
        self.exchange(id, stream, &server, wants_core, work).await
    }

    /// Sends the hello, then reads and writes until the connection ends.
    async fn exchange(
        self: &Arc<Self>,
        id: ConnectionId,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        server: &str,
        wants_core: Option<u32>,
        work: &Notify,
    ) -> Result<(), LinkError> {
        if let Some(secret) = &self.credentials.secret {
            prove(secret, server, &mut stream, self.frame_bytes_max).await?;
        }
        let (reader, mut writer) = ::tokio::io::split(stream);
        let mut hello = BytesMut::new();
        link::write_hello(wants_core, &self.credentials, self.frame_bytes_max, &mut hello)?;
        send(&mut writer, &hello).await?;
        match or(self.receive(id, reader), self.write(id, writer, work)).await {
            Ok(never) => match never {},
            Err(error) => Err(error),
        }
    }

    /// Reads until the connection ends. Takes the lock once for all data that was received together.
    async fn receive(
        self: &Arc<Self>,
        id: ConnectionId,
        mut reader: impl AsyncRead + Unpin,
    ) -> Result<std::convert::Infallible, LinkError> {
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
                self.act(|state, now| state.receive(&mut events, now));
            }
            if self.lock().runs_dry() {
                yield_now().await;
                self.act(State::after_callers);
            }
            read?;
        }
    }

    /// Turns what was received into events.
    fn take_frames(
        &self,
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
            let hello = link::read_hello(&frame)?;
            if let Some(frame_bytes_max) = hello.frame_bytes_max {
                decoder.set_frame_bytes_max(frame_bytes_max);
                if let Some(link) = self.lock().links.get_mut(&id) {
                    link.frame_bytes_max = frame_bytes_max;
                }
            }
            let identity = decode_cluster_identity(&frame)?;
            self.lock().core.on_identity(id, identity);
            *greeted = true;
            events.push(Event::Connected { connection: id, hello });
        }
    }

    /// Writes until the connection ends. Data that gathers during one write is sent in the next.
    async fn write(
        &self,
        id: ConnectionId,
        mut writer: impl AsyncWrite + Unpin,
        work: &Notify,
    ) -> Result<std::convert::Infallible, LinkError> {
        let mut sending = SendBuffer::default();
        loop {
            work.notified().await;
            // tokio runs a woken task before those that are already in its queue. Without this yield, callers
            // whose replies came together would each cause a system call of their own.
            let has_other_callers = self.lock().slots.occupied() > 1;
            if has_other_callers {
                yield_now().await;
            }
            self.lock().links.get_mut(&id).ok_or(LinkError::Closed)?.take_batch(&mut sending);
            send_pieces(&mut writer, &mut sending.io_slices()).await?;
            sending.clear();
        }
    }
}

impl Link {
    /// Wakes the writing task, which runs elsewhere, if there are pending data.
    fn flush(&mut self) {
        if !self.pending.is_empty() && !std::mem::replace(&mut self.is_due, true) {
            self.work.notify_one();
        }
    }

    /// Swaps the pending data into `sending`.
    fn take_batch(&mut self, sending: &mut SendBuffer) {
        std::mem::swap(&mut self.pending, sending);
        self.is_due = false;
    }
}

impl State {
    /// Handles the events of one read from a connection.
    fn receive(&mut self, events: &mut Vec<Event>, now: Nanos) {
        let replies = events.iter().filter_map(|event| match event {
            Event::Reply { reply, .. } => Some(reply),
            _ => None,
        });
        self.slots.prefetch(self.core.prefetch(replies.clone().map(|reply| reply.id)));
        replies.for_each(|reply| self.linger.on_reply(reply, now));
        events.drain(..).for_each(|event| self.core.handle(event, now));
    }

    fn send(&mut self, connection: ConnectionId, id: RequestId, now: Nanos) {
        let (requests, connections) = (self.slots.occupied(), self.links.len());
        let Some(link) = self.links.get_mut(&connection) else { return };
        let Some(request) = self.core.request(id) else { return };
        self.encoder.set_frame_bytes_max(link.frame_bytes_max);
        match self.encoder.request_shared(request, &mut link.pending) {
            Ok(()) => {
                let backlog = Backlog { requests, connections, queued_bytes: link.pending.len() };
                match self.linger.on_request(request, backlog, now) {
                    Flush::Nothing => {}
                    Flush::Own => link.flush(),
                    Flush::All => self.links.values_mut().for_each(Link::flush),
                }
            }
            Err(FrameTooLong { length, limit }) => {
                self.core.handle(Event::Unsendable { id, length, limit }, now);
            }
        }
    }

    fn runs_dry(&self) -> bool {
        self.linger.runs_dry(|| self.core.unanswered())
    }

    fn after_callers(&mut self, now: Nanos) {
        if self.linger.after_callers(self.core.unanswered(), now) {
            self.links.values_mut().for_each(Link::flush);
        }
    }

    fn on_deadline(&mut self, now: Nanos) {
        if self.linger.on_deadline(now) {
            self.links.values_mut().for_each(Link::flush);
        }
        self.core.handle(Event::Deadline, now);
    }

    fn end_bootstrap(&mut self, result: Result<(), ConnectError>) {
        if let Some(bootstrap) = self.bootstrap.take() {
            // The result has no receiver if the connecting future was dropped.
            let _ = bootstrap.send(result);
        }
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

async fn run_link(
    driver: Arc<Driver>,
    id: ConnectionId,
    address: Arc<str>,
    wants_core: Option<u32>,
    work: Arc<Notify>,
) {
    if let Err(error) = driver.serve(id, &address, wants_core, &work).await {
        tracing::debug!(%address, %error, "a connection ended");
        driver.act(|state, now| {
            if state.links.remove(&id).is_some() {
                state.core.handle(error.into_event(id), now);
            }
        });
    }
}

/// Belongs to the timer task. A runtime that ends drops its tasks, and then nothing else would wake the
/// callers.
struct EndOfRuntime(Arc<Driver>);

impl Drop for EndOfRuntime {
    fn drop(&mut self) {
        self.0.shut_down();
    }
}

async fn run_timer(guard: EndOfRuntime) {
    let driver = &guard.0;
    loop {
        let next = {
            let mut state = driver.lock();
            let next = state.linger.deadline_or(state.core.next_deadline());
            state.armed = next.unwrap_or(Nanos(u64::MAX));
            next
        };
        let Some(next) = next else {
            driver.rearmed.notified().await;
            continue;
        };
        let pause = next.since(driver.now());
        if !pause.is_zero() {
            or(driver.rearmed.notified(), sleep(pause)).await;
        }
        if driver.now() >= next {
            driver.act(|state, now| {
                state.core.on_timer_delay(next, now);
                state.on_deadline(now);
            });
        }
    }
}

/// The future of a request. Dropping it early cancels the request.
pub(super) struct Waiting<'a> {
    driver: &'a Arc<Driver>,
    /// `None` once the result was taken.
    slot: Option<u64>,
    /// `None` if the request was not accepted.
    op: Option<OpId>,
}

impl Future for Waiting<'_> {
    type Output = Result<Answer, ClientError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let slot = self.slot.expect("a future is not polled after its end");
        let Some(result) = self.driver.lock().slots.take(slot, cx.waker()) else { return Poll::Pending };
        self.slot = None;
        Poll::Ready(result)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Some(slot) = self.slot else { return };
        let waker = self.driver.act(|state, now| {
            if let Some(op) = self.op {
                state.core.cancel(op, now);
            }
            state.slots.release(slot)
        });
        drop(waker);
    }
}
