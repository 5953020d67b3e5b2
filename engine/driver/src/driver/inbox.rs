//! The event queue of a core. Tasks of the same executor push events; the core's main task handles all of
//! them in one turn. There is no lock, because all tasks run on one thread.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use net::transport::runtime;

use crate::core::Event;

/// Events that wait for the next turn. The queue is bounded by its sources: connections pause reading while
/// they have too many unanswered requests, and every other event is the result of one effect.
#[derive(Default)]
pub(super) struct Inbox {
    /// All events but requests. A turn that reaches its time limit must not leave heartbeats and completions
    /// behind: the next tick would overtake them, and leaders would look silent.
    events: RefCell<VecDeque<Event>>,
    requests: RefCell<VecDeque<Event>>,
    /// Requests from other cores. They alternate with the core's own requests, so that neither kind starves.
    forwarded: RefCell<VecDeque<Event>>,
    prefers_forwarded: Cell<bool>,
    turns: Cell<u64>,
    /// Tasks that wait for the end of the current turn.
    between_turns: RefCell<Vec<Waker>>,
    ticked: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Inbox {
    /// Queues an event and wakes the core.
    pub fn push(&self, event: Event) {
        let is_request = matches!(event, Event::Request { .. });
        let queue = if is_request { &self.requests } else { &self.events };
        queue.borrow_mut().push_back(event);
        self.wake();
    }

    /// Queues a request that another core has forwarded, and wakes the core.
    pub(crate) fn push_forwarded(&self, request: Event) {
        self.forwarded.borrow_mut().push_back(request);
        self.wake();
    }

    /// Starts a turn even if there is no event.
    pub fn tick(&self) {
        self.ticked.set(true);
        self.wake();
    }

    /// Like [`Self::tick`], after a delay.
    pub(crate) fn tick_after(self: &Rc<Self>, delay: Duration) {
        let inbox = self.clone();
        runtime::spawn(async move {
            runtime::sleep(delay).await;
            inbox.tick();
        })
        .detach();
    }

    /// Returns the next event of this turn.
    pub fn pop(&self) -> Option<Event> {
        let event = self.events.borrow_mut().pop_front();
        event.or_else(|| {
            let queues = match self.prefers_forwarded.replace(!self.prefers_forwarded.get()) {
                true => [&self.forwarded, &self.requests],
                false => [&self.requests, &self.forwarded],
            };
            queues.into_iter().find_map(|queue| queue.borrow_mut().pop_front())
        })
    }

    /// Ends a turn. Returns true if another one must follow at once. A connection gets its next share only
    /// when all events of this turn have been handled, except for forwarded requests.
    pub fn end_turn(&self) -> bool {
        if self.has_own_events() {
            return true;
        }
        self.turns.set(self.turns.get() + 1);
        self.between_turns.take().into_iter().for_each(Waker::wake);
        self.ticked.get() || !self.is_empty()
    }

    /// Starts a turn and waits for its end.
    pub(crate) async fn turn_over(&self) {
        self.tick();
        self.turn_passed().await;
    }

    /// Waits for the end of the next turn, whatever starts it; the clock does so regularly.
    pub(crate) async fn turn_passed(&self) {
        let turn = self.turns.get();
        poll_fn(|context| {
            if self.turns.get() != turn {
                return Poll::Ready(());
            }
            self.between_turns.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Returns the number of completed turns.
    pub fn turns(&self) -> u64 {
        self.turns.get()
    }

    /// Waits until there is something to do.
    pub async fn wait(&self) {
        poll_fn(|context| {
            if self.ticked.take() || !self.is_empty() {
                return Poll::Ready(());
            }
            let mut waker = self.waker.borrow_mut();
            if !waker.as_ref().is_some_and(|known| known.will_wake(context.waker())) {
                *waker = Some(context.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }

    fn is_empty(&self) -> bool {
        !self.has_own_events() && self.forwarded.borrow().is_empty()
    }

    fn has_own_events(&self) -> bool {
        !self.events.borrow().is_empty() || !self.requests.borrow().is_empty()
    }

    fn wake(&self) {
        // The waker is taken out first, because the task that it wakes may borrow it again.
        let waker = self.waker.borrow_mut().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use net::protocol::{Op, Request};
    use net::types::RequestId;

    use super::*;
    use crate::core::{ConnectionId, Origin};

    fn request(core: u32) -> Event {
        let request = Request { id: RequestId(1), shard: 1, epoch: 0, namespace: 0, op: Op::Status };
        Event::Request { origin: Origin { core, connection: ConnectionId(1) }, request }
    }

    #[test]
    fn a_backlog_from_other_cores_does_not_hold_up_the_own_connections() {
        let inbox = Inbox::default();
        (0..10).for_each(|_| inbox.push_forwarded(request(1)));
        (0..2).for_each(|_| inbox.push(request(0)));
        let cores = [(); 4].map(|()| match inbox.pop() {
            Some(Event::Request { origin, .. }) => origin.core,
            _ => panic!("not a request"),
        });
        assert_eq!((cores, inbox.end_turn(), inbox.turns()), ([0, 1, 0, 1], true, 1));
    }
}
