//! What the connections of a client add: writes may [linger](crate::transport::linger) in the queue.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use glommio::timer::Timer;

use super::{FrameReader, FrameSender, Shared};
use crate::protocol::{Reply, Request};
use crate::types::RequestId;

impl FrameSender {
    /// Notes an appended request of a client with `pending` unfinished ones.
    pub(in crate::transport) fn on_request(&self, request: &Request, pending: usize) {
        let shared = &self.handle.shared;
        if shared.linger.borrow_mut().on_request(request, shared.queued_bytes(), pending) {
            shared.work.notify();
        }
    }
}

impl FrameReader {
    /// Notes a received reply.
    pub(in crate::transport) fn on_reply(&self, reply: &Reply) {
        if self.shared.linger.borrow_mut().on_reply(reply, Instant::now) {
            // The callers that these replies wake may add to the batch.
            self.shared.yields.set(true);
            self.shared.work.notify();
        }
    }

    /// Returns the unverified ids of the received frames.
    pub(in crate::transport) fn peek_ids(&self) -> impl Iterator<Item = RequestId> + Clone {
        self.decoder.peek_ids()
    }
}

impl Shared {
    /// Waits until the writer should send the queue.
    pub(super) fn poll_due(&self, cx: &mut Context<'_>, timer: &mut Option<Timer>) -> Poll<()> {
        if self.yields.take() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        while let Some(delay) = self.linger.borrow_mut().delay(Instant::now) {
            if Pin::new(timer.insert(Timer::new(delay))).poll(cx).is_pending() {
                self.work.register(cx.waker());
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}
