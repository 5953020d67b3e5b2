//! Drives [`ClientCore`]: sockets and a timer in, effects out.
//!
//! Each connection has one task that reads and one that writes (see `connection`); one more task runs the
//! timer. Futures of requests wait in a slab of slots, and are woken one by one; nothing is allocated per
//! request here in steady state. **Invariant**: no borrow of a cell is held across an await or while a waker
//! runs.

use crate::client::core::{ClientCore, ConnectionId, Effect, Event, OpId, Target};
use crate::client::{ClientConfig, ClientError, ConnectError};
use crate::credentials::Credentials;
use crate::frame::Frame;
use crate::map::ClusterMap;
use crate::protocol::{
    Answer, ClusterIdentity, Encoder, FrameTooLong, Op, decode_cluster_identity, decode_reply,
};
use crate::transport::attempts::first_connected;
use crate::transport::linger::{Backlog, Flush, Linger};
use crate::transport::link::{self, LinkError};
use crate::transport::names::resolve_with;
use crate::transport::signal::Signal;
use crate::transport::slots::Slots;
use crate::transport::{Connection, ConnectionConfig, FrameReader, FrameSender};
use crate::types::{Nanos, RequestId};
use futures_lite::future::{self, poll_fn};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// A connection that is up.
struct Link {
    sender: FrameSender,
    /// Longest frame that the server accepts, once its hello has named it.
    frame_bytes_max: u32,
}

/// The state that all clones of a client share.
pub(super) struct Driver {
    core: RefCell<ClientCore>,
    encoder: RefCell<Encoder>,
    slots: RefCell<Slots>,
    linger: RefCell<Linger>,
    /// `None`: not connected yet.
    links: RefCell<BTreeMap<ConnectionId, Option<Link>>>,
    credentials: Credentials,
    connect_timeout: Duration,
    frame_bytes_max: u32,
    started: Instant,
    /// `None` while the client looks for the cluster.
    bootstrap: RefCell<Option<Result<(), ConnectError>>>,
    bootstrap_over: Signal,
    /// Time until which the timer task sleeps.
    armed: Cell<Nanos>,
    rearm: Cell<bool>,
    rearmed: Signal,
    closed: Cell<bool>,
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("closed", &self.closed).finish_non_exhaustive()
    }
}

/// Closes the client when dropped.
#[derive(Debug)]
pub(super) struct Shutdown {
    driver: Rc<Driver>,
}

impl Shutdown {
    pub(super) fn new(driver: Rc<Driver>) -> Shutdown {
        Shutdown { driver }
    }
}

impl Drop for Shutdown {
    fn drop(&mut self) {
        self.driver.core.borrow_mut().shut_down();
        self.driver.closed.set(true);
        self.driver.run_effects(self.driver.now());
        self.driver.wake_timer();
    }
}

impl Driver {
    pub(super) fn start(
        config: ClientConfig,
        only: Option<ClusterIdentity>,
    ) -> Result<Rc<Driver>, ConnectError> {
        let config = link::checked(config)?;
        let seed = link::seed(&config);
        let driver = Rc::new(Driver {
            encoder: RefCell::new(Encoder::new(config.frame_bytes_max)),
            slots: RefCell::new(Slots::default()),
            linger: RefCell::default(),
            links: RefCell::new(BTreeMap::new()),
            credentials: config.credentials.clone(),
            connect_timeout: config.connect_timeout,
            frame_bytes_max: config.frame_bytes_max,
            started: Instant::now(),
            bootstrap: RefCell::new(None),
            bootstrap_over: Signal::default(),
            armed: Cell::new(Nanos(u64::MAX)),
            rearm: Cell::new(false),
            rearmed: Signal::default(),
            closed: Cell::new(false),
            core: RefCell::new(ClientCore::new(config, seed)?),
        });
        if let Some(identity) = only {
            driver.core.borrow_mut().restrict_to(identity);
        }
        driver.act(ClientCore::start);
        glommio::spawn_local(run_timer(Rc::clone(&driver))).detach();
        Ok(driver)
    }

    /// Waits for the first cluster map.
    pub(super) async fn bootstrapped(&self) -> Result<(), ConnectError> {
        poll_fn(|cx| match &*self.bootstrap.borrow() {
            Some(result) => Poll::Ready(result.clone()),
            None => {
                self.bootstrap_over.register(cx.waker());
                Poll::Pending
            }
        })
        .await
    }

    pub(super) fn cluster_map(&self) -> ClusterMap {
        self.core.borrow().cluster_map().cloned().unwrap_or_default()
    }

    pub(super) fn cluster_identity(&self) -> Option<ClusterIdentity> {
        self.core.borrow().cluster_identity().cloned()
    }

    pub(super) fn map_epoch(&self) -> u64 {
        self.core.borrow().cluster_map().map_or(0, |map| map.epoch)
    }

    pub(super) fn set_patience(&self, patience: Duration) {
        self.core.borrow_mut().set_patience(patience);
    }

    /// Submits a request, and returns the future of its result.
    #[inline]
    pub(super) fn call(self: &Rc<Self>, target: Target, namespace: u8, op: Op) -> Waiting<'_> {
        let slot = self.slots.borrow_mut().occupy();
        let submitted = self.act(|core, now| core.submit(target, namespace, op, slot, now));
        let op = submitted.map_err(|error| self.slots.borrow_mut().fill(slot, Err(error))).ok();
        Waiting { driver: self, slot: Some(slot), op }
    }

    fn now(&self) -> Nanos {
        Nanos(0).after(self.started.elapsed())
    }

    /// Gives the core an input, and performs the effects.
    fn act<T>(self: &Rc<Self>, input: impl FnOnce(&mut ClientCore, Nanos) -> T) -> T {
        let now = self.now();
        let result = input(&mut self.core.borrow_mut(), now);
        self.run_effects(now);
        result
    }

    fn handle(self: &Rc<Self>, event: Event) {
        self.act(|core, now| core.handle(event, now));
    }

    /// Performs the effects of the core, until there are no more. `now` is the time of the last input.
    fn run_effects(self: &Rc<Self>, now: Nanos) {
        loop {
            let Some(effect) = self.core.borrow_mut().poll_effect() else { break };
            match effect {
                Effect::Connect { connection, address, wants_core } => {
                    self.core.borrow_mut().on_lookup_begun(connection);
                    self.links.borrow_mut().insert(connection, None);
                    let task = run_link(Rc::clone(self), connection, address, wants_core);
                    glommio::spawn_local(task).detach();
                }
                Effect::Send { connection, id } => self.send(connection, id, now),
                Effect::Close { connection } => self.unlink(connection),
                Effect::Complete { token, result, .. } => {
                    let waker = self.slots.borrow_mut().fill(token, result);
                    if let Some(waker) = waker {
                        waker.wake();
                    }
                }
                Effect::Ready => self.end_bootstrap(Ok(())),
                Effect::Unreachable { error } => self.end_bootstrap(Err(error)),
            }
        }
        let earlier = self.core.borrow().deadline_before(self.armed.get(), now);
        let earlier = self.linger.borrow().deadline_or(earlier).filter(|at| *at < self.armed.get());
        if let Some(earlier) = earlier {
            self.armed.set(earlier);
            self.wake_timer();
        }
    }

    fn wake_timer(&self) {
        self.rearm.set(true);
        self.rearmed.notify();
    }

    fn send(&self, connection: ConnectionId, id: RequestId, now: Nanos) {
        let links = self.links.borrow();
        let Some(Some(Link { sender, frame_bytes_max })) = links.get(&connection) else { return };
        let core = self.core.borrow();
        let Some(request) = core.request(id) else { return };
        let mut encoder = self.encoder.borrow_mut();
        encoder.set_frame_bytes_max(*frame_bytes_max);
        // A closed sender belongs to a connection whose reader is about to report its end.
        let encoded = sender.queue(|out| encoder.request_shared(request, out));
        if let Ok(Ok(())) = encoded {
            let requests = self.slots.borrow().occupied();
            let backlog = Backlog { requests, connections: links.len(), queued_bytes: sender.queued_bytes() };
            let flush = self.linger.borrow_mut().on_request(request, backlog, now);
            match flush {
                Flush::Nothing => {}
                Flush::Own => sender.flush(),
                Flush::All => self.flush(),
            }
        }
        drop((links, core, encoder));
        if let Ok(Err(FrameTooLong { length, limit })) = encoded {
            self.core.borrow_mut().handle(Event::Unsendable { id, length, limit }, now);
        }
    }

    fn flush(&self) {
        self.links.borrow().values().flatten().for_each(|link| link.sender.flush());
    }

    fn unlink(&self, connection: ConnectionId) {
        let link = self.links.borrow_mut().remove(&connection);
        if let Some(Some(link)) = link {
            link.sender.abort();
        }
    }

    fn end_bootstrap(&self, result: Result<(), ConnectError>) {
        self.bootstrap.borrow_mut().get_or_insert(result);
        self.bootstrap_over.notify();
    }

    async fn serve(
        self: &Rc<Self>,
        id: ConnectionId,
        address: &str,
        wants_core: Option<u32>,
    ) -> Result<(), LinkError> {
        let addresses = resolve_with(address, self.connect_timeout, glommio::timer::sleep).await;
        self.core.borrow_mut().on_lookup_ended(id, self.now());
        let addresses = addresses.map_err(LinkError::Unresolved)?;
        let config = ConnectionConfig { frame_bytes_max: self.frame_bytes_max, ..Default::default() };
        let connect = |address| Connection::connect(address, self.connect_timeout, config);
        let connection = first_connected(addresses, connect, glommio::timer::sleep).await?;
        let connection = connection.authenticate(&self.credentials, address, self.connect_timeout).await?;
        let (mut reader, sender) = connection.split();
        let written =
            sender.append(|out| link::write_hello(wants_core, &self.credentials, self.frame_bytes_max, out));
        written.map_err(|_| LinkError::Closed)??;
        match self.links.borrow_mut().get_mut(&id) {
            Some(link) => *link = Some(Link { sender, frame_bytes_max: self.frame_bytes_max }),
            None => return Err(LinkError::Closed),
        }
        let frame = reader.read_frame().await?.ok_or(LinkError::Closed)?;
        let hello = link::read_hello(&frame)?;
        self.core.borrow_mut().on_identity(id, decode_cluster_identity(&frame)?);
        drop(frame);
        if let Some(frame_bytes_max) = hello.frame_bytes_max {
            reader.set_frame_bytes_max(frame_bytes_max);
            if let Some(Some(link)) = self.links.borrow_mut().get_mut(&id) {
                link.frame_bytes_max = frame_bytes_max;
            }
        }
        self.handle(Event::Connected { connection: id, hello });
        self.receive(id, &mut reader).await
    }

    /// Starts to load what the received replies need, and the requests that will replace them.
    fn prefetch(&self, reader: &FrameReader) {
        cpu_cache::load(self);
        let links = self.links.borrow();
        // Prefetching every sender pays only if there are more replies than connections.
        let is_batch = reader.peek_ids().nth(links.len()).is_some();
        let senders = links.values().take_while(|_| is_batch).flatten().map(|link| &link.sender);
        senders.clone().for_each(FrameSender::prefetch);
        self.slots.borrow().prefetch(self.core.borrow().prefetch(reader.peek_ids()));
        senders.for_each(FrameSender::prefetch_queue);
    }

    fn on_frame(&self, id: ConnectionId, frame: &Frame, now: Nanos) -> Result<(), LinkError> {
        if let Ok(reply) = decode_reply(frame) {
            self.linger.borrow_mut().on_reply(&reply, now);
            self.core.borrow_mut().on_reply(id, reply, now);
        } else if let Some(event) = link::event_of(id, frame)? {
            self.core.borrow_mut().handle(event, now);
        }
        Ok(())
    }

    async fn receive(self: &Rc<Self>, id: ConnectionId, reader: &mut FrameReader) -> Result<(), LinkError> {
        loop {
            self.prefetch(reader);
            let now = self.now();
            loop {
                match reader.next_frame() {
                    Ok(Some(frame)) => {
                        self.on_frame(id, &frame, now)?;
                        // The woken callers run after this task, and the writers after them. So all
                        // requests that follow from these replies are sent together.
                        self.run_effects(now);
                    }
                    Ok(None) => break,
                    // This is a frame of a newer server that the client did not ask for.
                    Err(error) if !error.is_fatal() => tracing::debug!(%error, "skipped a damaged frame"),
                    Err(error) => return Err(error.into()),
                }
            }
            if self.linger.borrow().runs_dry(|| self.core.borrow().unanswered()) {
                future::yield_now().await;
                if self.linger.borrow_mut().after_callers(self.core.borrow().unanswered(), self.now()) {
                    self.flush();
                }
            }
            if reader.fill().await? == 0 {
                return Err(LinkError::Closed);
            }
        }
    }
}

async fn run_link(driver: Rc<Driver>, id: ConnectionId, address: Arc<str>, wants_core: Option<u32>) {
    let result = driver.serve(id, &address, wants_core).await;
    driver.unlink(id);
    if let Err(error) = result {
        tracing::debug!(%address, %error, "a connection ended");
        driver.handle(error.into_event(id));
    }
}

async fn run_timer(driver: Rc<Driver>) {
    while !driver.closed.get() {
        let next = driver.linger.borrow().deadline_or(driver.core.borrow().next_deadline());
        driver.armed.set(next.unwrap_or(Nanos(u64::MAX)));
        let rearmed = poll_fn(|cx| {
            if driver.rearm.take() {
                return Poll::Ready(());
            }
            driver.rearmed.register(cx.waker());
            Poll::Pending
        });
        let Some(next) = next else {
            rearmed.await;
            continue;
        };
        let pause = next.since(driver.now());
        if !pause.is_zero() {
            let sleep = async {
                glommio::timer::Timer::new(pause).await;
            };
            future::or(rearmed, sleep).await;
        }
        if driver.now() >= next && !driver.closed.get() {
            if driver.linger.borrow_mut().on_deadline(driver.now()) {
                driver.flush();
            }
            driver.core.borrow_mut().on_timer_delay(next, driver.now());
            driver.handle(Event::Deadline);
        }
    }
}

/// The future of a request. Dropping it early cancels the request.
pub(super) struct Waiting<'a> {
    driver: &'a Rc<Driver>,
    /// `None` once the result was taken.
    slot: Option<u64>,
    /// `None` if the request was not accepted.
    op: Option<OpId>,
}

impl Future for Waiting<'_> {
    type Output = Result<Answer, ClientError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let slot = self.slot.expect("a future is not polled after its end");
        let Some(result) = self.driver.slots.borrow_mut().take(slot, cx.waker()) else {
            return Poll::Pending;
        };
        self.slot = None;
        Poll::Ready(result)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Some(slot) = self.slot else { return };
        if let Some(op) = self.op {
            self.driver.act(|core, now| core.cancel(op, now));
        }
        let waker = self.driver.slots.borrow_mut().release(slot);
        drop(waker);
    }
}
