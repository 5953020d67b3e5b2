//! The state of a client on any runtime: its [`ClientCore`], the waiting callers, the queue of each connection, and the
//! timer. It has no clock and no socket.
//!
//! After each input, take every [`State::poll_action`]. The state returns the wakers of other tasks and never calls them,
//! because they may run code that uses the client.

use super::linger::{Backlog, Flush, Linger};
use super::link::{self, LinkError};
use super::slots::Slots;
use crate::client::core::{ClientCore, ConnectionId, Effect, Event, OpId, Target};
use crate::client::{ClientConfig, ClientError, ConnectError};
use crate::frame::{Frame, SendBuffer};
use crate::protocol::{Encoder, FrameTooLong, Op, Reply};
use crate::types::{Nanos, RequestId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// The time of a timer without a deadline.
pub(super) const NEVER: Nanos = Nanos(u64::MAX);

/// The frames that wait for the socket of a connection.
pub(super) trait Queue {
    /// Lets `write` append frames, which may wait until [`Queue::flush`]. Returns `None` if the connection takes none.
    fn append<R>(&mut self, write: impl FnOnce(&mut SendBuffer) -> R) -> Option<R>;
    fn queued_bytes(&self) -> usize;
    /// Starts to send the frames.
    fn flush(&mut self);
    /// Closes the connection at once.
    fn abort(self);
}

/// A connection, from the moment it is dialled.
pub(super) struct Link<Q> {
    pub queue: Q,
    /// Longest frame that the server accepts, once its hello has named it.
    frame_bytes_max: u32,
}

/// A connection that the driver must make.
pub(super) struct Dial {
    pub id: ConnectionId,
    pub address: Arc<str>,
    pub wants_core: Option<u32>,
}

/// Actions for the driver.
pub(super) enum Action {
    /// Call [`State::add_link`], and connect.
    Dial(Dial),
    Wake(Waker),
}

pub(super) struct State<Q> {
    pub core: ClientCore,
    pub slots: Slots,
    pub links: BTreeMap<ConnectionId, Link<Q>>,
    encoder: Encoder,
    linger: Linger,
    /// Longest frame before a server's hello.
    frame_bytes_max: u32,
    /// The result of the search for the cluster, and the task that waits for it.
    bootstrap: Option<Result<(), ConnectError>>,
    connecting: Option<Waker>,
    /// Time until which the timer task sleeps, and that task.
    armed: Nanos,
    timer: Option<Waker>,
    is_closed: bool,
}

impl<Q: Queue> State<Q> {
    pub(super) fn new(config: &ClientConfig) -> Result<State<Q>, ConnectError> {
        Ok(State {
            core: ClientCore::new(link::checked(config.clone())?, link::seed(config))?,
            slots: Slots::default(),
            links: BTreeMap::new(),
            encoder: Encoder::new(config.frame_bytes_max),
            linger: Linger::default(),
            frame_bytes_max: config.frame_bytes_max,
            bootstrap: None,
            connecting: None,
            armed: NEVER,
            timer: None,
            is_closed: false,
        })
    }

    /// Submits a request. Returns the slot of its result, and its id unless it has already failed.
    #[inline]
    pub(super) fn submit(
        &mut self,
        target: Target,
        namespace: u8,
        op: Op,
        now: Nanos,
    ) -> (u64, Option<OpId>) {
        let slot = self.slots.occupy();
        let submitted = match self.is_closed {
            true => Err(ClientError::Closed),
            false => self.core.submit(target, namespace, op, slot, now),
        };
        (slot, submitted.map_err(|error| self.slots.fill(slot, Err(error))).ok())
    }

    /// Ends every request and connection. Returns further wakers to call.
    pub(super) fn shut_down(&mut self) -> [Option<Waker>; 2] {
        self.is_closed = true;
        self.core.shut_down();
        // While a task waits for the cluster, nothing else closes its client.
        let last = "the runtime has ended".to_owned();
        [self.end_bootstrap(Err(ConnectError::Unreachable { last })), self.timer.take()]
    }

    pub(super) fn add_link(&mut self, id: ConnectionId, queue: Q) {
        self.links.insert(id, Link { queue, frame_bytes_max: self.frame_bytes_max });
    }

    /// Handles the first frame of a connection. Returns the longest frame that the connection may carry from now on.
    pub(super) fn on_hello(&mut self, id: ConnectionId, frame: &Frame, now: Nanos) -> Result<u32, LinkError> {
        let hello = link::read_hello(frame)?;
        let frame_bytes_max = hello.frame_bytes_max.unwrap_or(self.frame_bytes_max);
        if let Some(link) = self.links.get_mut(&id) {
            link.frame_bytes_max = frame_bytes_max;
        }
        self.core.handle(Event::Connected { connection: id, hello }, now);
        Ok(frame_bytes_max)
    }

    /// Handles the event of a later frame.
    #[inline]
    pub(super) fn on_event(&mut self, event: Event, now: Nanos) {
        match event {
            Event::Reply { connection, reply } => self.on_reply(connection, reply, now),
            event => self.core.handle(event, now),
        }
    }

    #[inline]
    pub(super) fn on_reply(&mut self, id: ConnectionId, reply: Reply, now: Nanos) {
        self.linger.on_reply(&reply, now);
        self.core.on_reply(id, reply, now);
    }

    /// Handles the end of a connection, unless the core has closed it.
    pub(super) fn on_link_ended(&mut self, dial: &Dial, error: LinkError, now: Nanos) {
        tracing::debug!(address = %dial.address, %error, "a connection ended");
        if let Some(link) = self.links.remove(&dial.id) {
            link.queue.abort();
            self.core.handle(error.into_event(dial.id), now);
        }
    }

    /// See [`Linger::runs_dry`].
    pub(super) fn runs_dry(&self) -> bool {
        self.linger.runs_dry(|| self.core.unanswered())
    }

    /// See [`Linger::after_callers`].
    pub(super) fn after_callers(&mut self, now: Nanos) {
        if self.linger.after_callers(self.core.unanswered(), now) {
            self.flush();
        }
    }

    /// Returns the time until which the timer task may sleep; `None` if it must end.
    pub(super) fn arm(&mut self) -> Option<Nanos> {
        self.armed = self.linger.deadline_or(self.core.next_deadline()).unwrap_or(NEVER);
        (!self.is_closed).then_some(self.armed)
    }

    /// Handles the timer that was armed for `due`.
    pub(super) fn on_deadline(&mut self, due: Nanos, now: Nanos) {
        if self.is_closed {
            return;
        }
        if self.linger.on_deadline(now) {
            self.flush();
        }
        self.core.on_timer_delay(due, now);
        self.core.handle(Event::Deadline, now);
    }

    /// Is ready when the timer task must not sleep until `due` any more.
    pub(super) fn poll_rearmed(&mut self, due: Nanos, waker: &Waker) -> Poll<()> {
        if self.armed < due || self.is_closed {
            return Poll::Ready(());
        }
        self.timer = Some(waker.clone());
        Poll::Pending
    }

    /// Is ready once the cluster was found, or could not be found.
    pub(super) fn poll_bootstrap(&mut self, waker: &Waker) -> Poll<Result<(), ConnectError>> {
        self.connecting = self.bootstrap.is_none().then(|| waker.clone());
        self.bootstrap.clone().map_or(Poll::Pending, Poll::Ready)
    }

    /// Performs the effects of the core, up to the next one that needs the driver. `now` is the time of the last input.
    #[inline]
    pub(super) fn poll_action(&mut self, now: Nanos) -> Option<Action> {
        while let Some(effect) = self.core.poll_effect() {
            let waker = match effect {
                Effect::Connect { connection, address, wants_core } => {
                    self.core.on_lookup_begun(connection);
                    return Some(Action::Dial(Dial { id: connection, address, wants_core }));
                }
                Effect::Send { connection, id } => {
                    self.send(connection, id, now);
                    continue;
                }
                Effect::Close { connection } => {
                    if let Some(link) = self.links.remove(&connection) {
                        link.queue.abort();
                    }
                    continue;
                }
                Effect::Complete { token, result, .. } => self.slots.fill(token, result),
                Effect::Ready => self.end_bootstrap(Ok(())),
                Effect::Unreachable { error } => self.end_bootstrap(Err(error)),
            };
            if let Some(waker) = waker {
                return Some(Action::Wake(waker));
            }
        }
        let earlier = self.core.deadline_before(self.armed, now);
        self.armed = self.linger.deadline_or(earlier).filter(|at| *at < self.armed)?;
        self.timer.take().map(Action::Wake)
    }

    fn send(&mut self, connection: ConnectionId, id: RequestId, now: Nanos) {
        let (requests, connections) = (self.slots.occupied(), self.links.len());
        let Some(Link { queue, frame_bytes_max }) = self.links.get_mut(&connection) else { return };
        let Some(request) = self.core.request(id) else { return };
        self.encoder.set_frame_bytes_max(*frame_bytes_max);
        match queue.append(|out| self.encoder.request_shared(request, out)) {
            Some(Ok(())) => {
                let backlog = Backlog { requests, connections, queued_bytes: queue.queued_bytes() };
                match self.linger.on_request(request, backlog, now) {
                    Flush::Nothing => {}
                    Flush::Own => queue.flush(),
                    Flush::All => self.flush(),
                }
            }
            Some(Err(FrameTooLong { length, limit })) => {
                self.core.handle(Event::Unsendable { id, length, limit }, now);
            }
            // The reader of the connection is about to report its end.
            None => {}
        }
    }

    fn flush(&mut self) {
        self.links.values_mut().for_each(|link| link.queue.flush());
    }

    fn end_bootstrap(&mut self, result: Result<(), ConnectError>) -> Option<Waker> {
        self.bootstrap.get_or_insert(result);
        self.connecting.take()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;

    const NOW: Nanos = Nanos(0);

    /// The queue of a connection that is never made. It counts how often it is closed.
    impl Queue for Rc<Cell<u32>> {
        fn append<R>(&mut self, _: impl FnOnce(&mut SendBuffer) -> R) -> Option<R> {
            None
        }
        fn queued_bytes(&self) -> usize {
            0
        }
        fn flush(&mut self) {}
        fn abort(self) {
            self.set(self.get() + 1);
        }
    }

    fn state() -> State<Rc<Cell<u32>>> {
        State::new(&ClientConfig::new(vec!["127.0.0.1:1".into()])).unwrap()
    }

    fn start(state: &mut State<Rc<Cell<u32>>>, aborts: &Rc<Cell<u32>>) -> Dial {
        state.core.start(NOW);
        let Some(Action::Dial(dial)) = state.poll_action(NOW) else { panic!("the client dials first") };
        state.add_link(dial.id, Rc::clone(aborts));
        dial
    }

    #[test]
    fn timer_is_woken_only_for_an_earlier_deadline() {
        let mut state = state();
        assert_eq!(state.arm(), Some(NEVER));
        assert!(state.poll_rearmed(NEVER, Waker::noop()).is_pending());
        start(&mut state, &Rc::default());
        assert!(matches!(state.poll_action(NOW), Some(Action::Wake(_))));
        assert!(state.poll_rearmed(NEVER, Waker::noop()).is_ready());

        let due = state.arm().unwrap();
        assert!(state.poll_rearmed(due, Waker::noop()).is_pending());
        state.submit(Target::AnyNode, 0, Op::Status, NOW);
        while let Some(action) = state.poll_action(NOW) {
            assert!(matches!(action, Action::Dial(_)));
        }
        assert!(state.poll_rearmed(due, Waker::noop()).is_pending());
    }

    #[test]
    fn shutdown_ends_everything_that_waits() {
        let (mut state, aborts) = (state(), Rc::default());
        let dial = start(&mut state, &aborts);
        let (earlier, _) = state.submit(Target::AnyNode, 0, Op::Status, NOW);
        while state.poll_action(NOW).is_some() {}
        let due = state.arm().unwrap();
        assert!(state.poll_rearmed(due, Waker::noop()).is_pending());
        assert!(state.poll_bootstrap(Waker::noop()).is_pending());

        assert!(state.shut_down().iter().all(Option::is_some));
        while state.poll_action(NOW).is_some() {}
        let (later, op) = state.submit(Target::AnyNode, 0, Op::Status, NOW);
        assert!(op.is_none());
        for slot in [earlier, later] {
            assert_eq!(state.slots.take(slot, Waker::noop()), Some(Err(ClientError::Closed)));
        }
        assert!(matches!(state.poll_bootstrap(Waker::noop()), Poll::Ready(Err(_))));
        assert!(state.poll_rearmed(due, Waker::noop()).is_ready());
        assert_eq!(state.arm(), None);
        state.on_link_ended(&dial, LinkError::Closed, NOW);
        assert_eq!(aborts.get(), 1);
    }
}
