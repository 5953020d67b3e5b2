//! The futures that the clients of all runtimes share: those of requests, and the timer task.

use super::state::{NEVER, Queue, State};
use crate::client::core::{OpId, Target};
use crate::client::{ClientError, ConnectError};
use crate::protocol::{Answer, Op};
use crate::types::Nanos;
use futures_lite::future::{or, poll_fn, yield_now};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// A handle to the driver of a client.
pub(super) trait Drive: Sized {
    type Queue: Queue;

    fn now(&self) -> Nanos;

    /// Lends the state for a use that causes no actions.
    fn with<T>(&self, using: impl FnOnce(&mut State<Self::Queue>) -> T) -> T;

    /// Gives the state an input, and performs the actions.
    fn act<T>(&self, input: impl FnOnce(&mut State<Self::Queue>, Nanos) -> T) -> T;

    /// Submits a request, and returns the future of its result.
    #[inline]
    fn call(&self, target: Target, namespace: u8, op: Op) -> Waiting<'_, Self> {
        let (slot, op) = self.act(|state, now| state.submit(target, namespace, op, now));
        Waiting { driver: self, slot: Some(slot), op }
    }
}

/// Looks for the cluster, and waits for its first map.
pub(super) async fn bootstrap(driver: &impl Drive) -> Result<(), ConnectError> {
    driver.act(|state, now| state.core.start(now));
    poll_fn(|cx| driver.with(|state| state.poll_bootstrap(cx.waker()))).await
}

/// Call this after a batch of replies. It sends the lingering requests if they have no answer left to wait for.
pub(super) async fn after_replies(driver: &impl Drive) {
    if driver.with(|state| state.runs_dry()) {
        yield_now().await;
        driver.with(|state| state.after_callers(driver.now()));
    }
}

/// Handles the deadlines until the client is closed.
pub(super) async fn run_timer<S: Future<Output = ()>>(driver: impl Drive, sleep: impl Fn(Duration) -> S) {
    while let Some(due) = driver.with(State::arm) {
        let rearmed = poll_fn(|cx| driver.with(|state| state.poll_rearmed(due, cx.waker())));
        let pause = due.since(driver.now());
        if due == NEVER {
            rearmed.await;
        } else if !pause.is_zero() {
            or(rearmed, sleep(pause)).await;
        }
        if driver.now() >= due {
            driver.act(|state, now| state.on_deadline(due, now));
        }
    }
}

/// Closes the client when dropped.
#[derive(Debug)]
pub(super) struct Shutdown<D: Drive>(pub D);

impl<D: Drive> Drop for Shutdown<D> {
    fn drop(&mut self) {
        self.0.act(|state, _| state.shut_down()).into_iter().flatten().for_each(Waker::wake);
    }
}

/// The future of a request. Dropping it early cancels the request.
pub(super) struct Waiting<'a, D: Drive> {
    driver: &'a D,
    /// `None` once the result was taken.
    slot: Option<u64>,
    /// `None` if the request was not accepted.
    op: Option<OpId>,
}

impl<D: Drive> Future for Waiting<'_, D> {
    type Output = Result<Answer, ClientError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let slot = self.slot.expect("a future is not polled after its end");
        let Some(result) = self.driver.with(|state| state.slots.take(slot, cx.waker())) else {
            return Poll::Pending;
        };
        self.slot = None;
        Poll::Ready(result)
    }
}

impl<D: Drive> Drop for Waiting<'_, D> {
    fn drop(&mut self) {
        let Some(slot) = self.slot else { return };
        // The slot is freed after the actions, because its result may be among them.
        if let Some(op) = self.op {
            self.driver.act(|state, now| state.core.cancel(op, now));
        }
        let waker = self.driver.with(|state| state.slots.release(slot));
        drop(waker);
    }
}
