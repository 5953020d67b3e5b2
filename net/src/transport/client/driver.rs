//! Drives a client's [`State`] on the [executor of its thread](crate::transport::runtime).
//!
//! Each connection has one task that reads and one that writes (see `connection`); one more task runs the
//! timer. Futures of requests are woken one by one; nothing is allocated per request here in steady state.
//!
//! **Invariant**: the state is never borrowed across an await, while a caller's waker runs, or while a task is spawned.

use super::Detours;
use crate::client::core::ConnectionId;
use crate::client::{ClientConfig, ConnectError};
use crate::credentials::Credentials;
use crate::frame::{Frame, SendBuffer};
use crate::protocol::decode_reply;
use crate::transport::attempts::first_connected;
use crate::transport::drive::{Drive, after_replies, run_timer};
use crate::transport::link::{self, LinkError};
use crate::transport::names::resolve_with;
use crate::transport::runtime::{sleep, spawn};
use crate::transport::state::{Action, Dial, Queue, State};
use crate::transport::{Connection, ConnectionConfig, FrameReader, FrameSender};
use crate::types::Nanos;
use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// What all clones of a client share.
pub(super) struct Driver {
    state: RefCell<State<Option<FrameSender>>>,
    credentials: Credentials,
    detours: Option<Rc<dyn Detours>>,
    connect_timeout: Duration,
    frame_bytes_max: u32,
    started: Instant,
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").finish_non_exhaustive()
    }
}

impl Drive for Rc<Driver> {
    type Queue = Option<FrameSender>;

    fn now(&self) -> Nanos {
        Nanos(0).after(self.started.elapsed())
    }

    #[inline]
    fn with<T>(&self, using: impl FnOnce(&mut State<Self::Queue>) -> T) -> T {
        using(&mut self.state.borrow_mut())
    }

    #[inline]
    fn act<T>(&self, input: impl FnOnce(&mut State<Self::Queue>, Nanos) -> T) -> T {
        let now = self.now();
        let result = input(&mut self.state.borrow_mut(), now);
        self.run_actions(now);
        result
    }
}

/// `None` until the connection is up.
impl Queue for Option<FrameSender> {
    fn append<R>(&mut self, write: impl FnOnce(&mut SendBuffer) -> R) -> Option<R> {
        self.as_ref()?.queue(write).ok()
    }

    fn queued_bytes(&self) -> usize {
        self.as_ref().map_or(0, FrameSender::queued_bytes)
    }

    fn flush(&mut self) {
        self.iter().for_each(FrameSender::flush);
    }

    fn abort(self) {
        self.iter().for_each(FrameSender::abort);
    }
}

impl Driver {
    pub(super) fn start(
        config: ClientConfig,
        detours: Option<Rc<dyn Detours>>,
    ) -> Result<Rc<Driver>, ConnectError> {
        let state = RefCell::new(State::new(&config)?);
        state.borrow_mut().core.use_core(detours.as_ref().map(|node| node.core()));
        let ClientConfig { credentials, connect_timeout, frame_bytes_max, .. } = config;
        let driver = Rc::new(Driver {
            state,
            credentials,
            detours,
            connect_timeout,
            frame_bytes_max,
            started: Instant::now(),
        });
        spawn(run_timer(Rc::clone(&driver), sleep)).detach();
        Ok(driver)
    }

    /// Performs the actions, until there are no more. `now` is the time of the last input.
    fn run_actions(self: &Rc<Self>, now: Nanos) {
        loop {
            let Some(action) = self.state.borrow_mut().poll_action(now) else { return };
            match action {
                Action::Dial(dial) => {
                    self.state.borrow_mut().add_link(dial.id, None);
                    spawn(Rc::clone(self).run_link(dial)).detach();
                }
                Action::Wake(waker) => waker.wake(),
            }
        }
    }

    async fn run_link(self: Rc<Self>, dial: Dial) {
        let Err(error) = self.serve(&dial).await;
        self.detours.iter().for_each(|detours| detours.on_lost(&dial.address));
        self.act(|state, now| state.on_link_ended(&dial, error, now));
    }

    async fn connect(self: &Rc<Self>, id: ConnectionId, address: &str) -> Result<Connection, LinkError> {
        let config = ConnectionConfig { frame_bytes_max: self.frame_bytes_max, ..Default::default() };
        if let Some(relayed) = self.detours.clone().and_then(|detours| detours.connect(address, config)) {
            self.with(|state| state.core.on_lookup_ended(id, self.now()));
            return relayed.await.map_err(|why| LinkError::Io(std::io::Error::other(why)));
        }
        let addresses = resolve_with(address, self.connect_timeout, sleep).await;
        self.with(|state| state.core.on_lookup_ended(id, self.now()));
        let addresses = addresses.map_err(LinkError::Unresolved)?;
        let connect = |address| Connection::connect(address, self.connect_timeout, config);
        Ok(first_connected(addresses, connect, sleep).await?)
    }

    async fn serve(self: &Rc<Self>, dial: &Dial) -> Result<Infallible, LinkError> {
        let Dial { id, ref address, wants_core } = *dial;
        let connection = self.connect(id, address).await?;
        let connection = connection.authenticate(&self.credentials, address, self.connect_timeout).await?;
        let (mut reader, sender) = connection.split();
        let written = sender.append(|out| {
            link::write_hello(
                wants_core,
                self.detours.is_some(),
                &self.credentials,
                self.frame_bytes_max,
                out,
            )
        });
        written.map_err(|_| LinkError::Closed)??;
        self.state.borrow_mut().links.get_mut(&id).ok_or(LinkError::Closed)?.queue = Some(sender);
        let hello = reader.read_frame().await?.ok_or(LinkError::Closed)?;
        reader.set_frame_bytes_max(self.act(move |state, now| state.on_hello(id, &hello, now))?);
        self.receive(id, &mut reader).await
    }

    /// Starts to load what the received replies need, and the requests that will replace them.
    fn prefetch(&self, reader: &FrameReader) {
        cpu_cache::load(self);
        let State { core, slots, links, .. } = &*self.state.borrow();
        // Prefetching every sender pays only if there are more replies than connections.
        let is_batch = reader.peek_ids().nth(links.len()).is_some();
        let senders = links.values().take_while(|_| is_batch).filter_map(|link| link.queue.as_ref());
        senders.clone().for_each(FrameSender::prefetch);
        slots.prefetch(core.prefetch(reader.peek_ids()));
        senders.for_each(FrameSender::prefetch_queue);
    }

    fn on_frame(&self, id: ConnectionId, frame: &Frame, now: Nanos) -> Result<(), LinkError> {
        if let Ok(reply) = decode_reply(frame) {
            self.state.borrow_mut().on_reply(id, reply, now);
        } else if let Some(event) = link::event_of(id, frame)? {
            self.state.borrow_mut().on_event(event, now);
        }
        Ok(())
    }

    async fn receive(
        self: &Rc<Self>,
        id: ConnectionId,
        reader: &mut FrameReader,
    ) -> Result<Infallible, LinkError> {
        loop {
            self.prefetch(reader);
            let now = self.now();
            loop {
                match reader.next_frame() {
                    Ok(Some(frame)) => {
                        self.on_frame(id, &frame, now)?;
                        // The woken callers run after this task, and the writers after them. So all
                        // requests that follow from these replies are sent together.
                        self.run_actions(now);
                    }
                    Ok(None) => break,
                    // This is a frame of a newer server that the client did not ask for.
                    Err(error) if !error.is_fatal() => tracing::debug!(%error, "skipped a damaged frame"),
                    Err(error) => return Err(error.into()),
                }
            }
            after_replies(self).await;
            if reader.fill().await? == 0 {
                return Err(LinkError::Closed);
            }
        }
    }
}
