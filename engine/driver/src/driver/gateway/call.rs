//! One call of the gateway: its attempt on this node, and the handover to the client.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use net::map::META_SHARD;
use net::protocol::{Answer, Op, Refusal, SessionStamp};
use raft::Nanos;

use super::forward::Purpose;
use super::{Gateway, GatewayError, Mode};
use crate::core::{OVERLOADED, STALLED, wait_max};

/// Time for which refusals for overload count as a dip of the rate, and the pause after which a new one may begin.
const DIP_MAX: Nanos = Nanos::from_millis(1_000);
const DIP_PAUSE: Nanos = Nanos::from_millis(5_000);

/// The first and the last of the latest series of refusals for overload.
#[derive(Default)]
pub(super) struct Refusals(Cell<Option<(Nanos, Nanos)>>);

impl Refusals {
    /// Counts a refusal. Returns true if the series has only just begun.
    fn is_dip(&self, now: Nanos) -> bool {
        let first = self.0.get().filter(|(_, last)| now.since(*last) < DIP_PAUSE).map_or(now, |it| it.0);
        self.0.set(Some((first, now)));
        now.since(first) < DIP_MAX
    }
}

/// A request in progress. Dropping it discards the answer; a write may still be executed, or not.
pub struct Call {
    pub(super) gateway: Gateway,
    pub(super) bytes: usize,
    pub(super) shard: u32,
    pub(super) is_write: bool,
    pub(super) mode: Mode,
    /// The request, to be forwarded if it is refused here because the leadership has moved.
    pub(super) again: Option<(u8, Op)>,
    /// The stamp of a write that was tried on this node, and the time after which that attempt is not repeated.
    pub(super) stamped: Option<(SessionStamp, Nanos)>,
    pub(super) purpose: Purpose,
    pub(super) state: State,
}

pub(super) enum State {
    /// The core has the request.
    Here(u64),
    /// The client has the request.
    Sent(Pin<Box<dyn Future<Output = Result<Answer, GatewayError>>>>),
    Ended(Result<Answer, GatewayError>),
    /// The result was taken.
    Over,
}

impl Call {
    /// Handles a refusal by this node's core: returns the error, or forwards the request through the client.
    fn on_refusal(&mut self, refusal: Refusal) -> State {
        if let Some(state) = self.repeat_write(&refusal) {
            return state;
        }
        let moved = match refusal {
            Refusal::NotLeader { leader: None, .. } => true,
            Refusal::NotLeader { .. } => self.mode == Mode::Proxy,
            // The map has changed since the request was routed.
            Refusal::WrongShard { .. } => true,
            // A leadership transfer or an election is in progress. Other nodes would redirect the request
            // back to this one.
            Refusal::Unavailable { .. } => true,
            // The map takes one change at a time; the client repeats the request.
            Refusal::Busy { .. } => self.shard == META_SHARD,
            _ => false,
        };
        if moved && let Some((namespace, op)) = self.again.take() {
            return self.gateway.forward(self.purpose, namespace, self.shard, op, false);
        }
        State::Ended(Err(match refusal {
            Refusal::NotLeader { leader, .. } if self.mode == Mode::LocalOnly => {
                GatewayError::NotHere { shard: self.shard, leader }
            }
            refusal if refusal.may_have_executed() && self.is_write => {
                GatewayError::Indeterminate { cause: refusal.to_string() }
            }
            Refusal::Timeout => GatewayError::TimedOut { last: "the shard did not answer".to_owned() },
            refusal => GatewayError::Refused(refusal),
        }))
    }

    /// Sends a stamped write again, if the refusal concerns its session or leaves its outcome open.
    fn repeat_write(&mut self, refusal: &Refusal) -> Option<State> {
        let ((mut stamp, deadline), driver) = (self.stamped?, &self.gateway.driver);
        let sessions = &driver.calls.sessions;
        let wait = wait_max(Nanos::from_millis(driver.config.limits.request_timeout_ms));
        let may_wait = || driver.clock.read().0.saturating_add(wait) <= deadline;
        let is_dip = || *refusal == OVERLOADED && driver.calls.refusals.is_dip(driver.clock.read().0);
        match *refusal {
            Refusal::PositionRequired { position } => {
                sessions.borrow_mut().learn(self.shard, position);
                let is_first = stamp.since.is_none_or(|since| since == 0);
                // A position that is refused although it is new goes to the client, which pauses between attempts.
                if stamp.since.replace(position) != Some(position) && (is_first || may_wait()) {
                    let (namespace, op) = self.again.as_mut()?;
                    op.set_stamp(stamp);
                    self.stamped = Some((stamp, deadline));
                    return Some(self.gateway.send_here(*namespace, self.shard, op.clone()));
                }
            }
            // Redis clients do not repeat a refused write, and Redis lets them wait for a long command or a slow moment.
            _ if (*refusal == STALLED || is_dip()) && may_wait() => {
                let (namespace, op) = self.again.as_ref()?;
                return Some(self.gateway.send_here(*namespace, self.shard, op.clone()));
            }
            // Nothing was executed, so the client may give the write a new stamp.
            Refusal::SessionExpired => sessions.borrow_mut().renew(self.shard),
            Refusal::Timeout if self.purpose == Purpose::Patient || driver.clock.read().0 < deadline => {
                stamp.retry = true;
            }
            _ => return None,
        }
        let (namespace, mut op) = self.again.take()?;
        op.set_stamp(stamp);
        Some(self.gateway.forward(self.purpose, namespace, self.shard, op, stamp.retry))
    }

    fn leave_machine(&mut self) {
        if let State::Here(id) = self.state {
            self.gateway.driver.calls.waiting.borrow_mut().remove(&id);
        }
    }
}

impl Future for Call {
    type Output = Result<Answer, GatewayError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            match &mut this.state {
                State::Here(id) => {
                    let taken = this.gateway.driver.calls.take(*id, context.waker());
                    let Some(result) = taken else { return Poll::Pending };
                    this.leave_machine();
                    this.state = State::Over;
                    this.state = match result {
                        Ok(answer) => {
                            if this.stamped.is_some() {
                                this.gateway
                                    .driver
                                    .calls
                                    .sessions
                                    .borrow_mut()
                                    .learn_from(this.shard, &answer);
                            }
                            State::Ended(Ok(answer))
                        }
                        Err(refusal) => this.on_refusal(refusal),
                    };
                }
                State::Sent(sent) => match sent.as_mut().poll(context) {
                    Poll::Ready(result) => this.state = State::Ended(result),
                    Poll::Pending => return Poll::Pending,
                },
                State::Ended(_) => match std::mem::replace(&mut this.state, State::Over) {
                    State::Ended(result) => return Poll::Ready(result),
                    _ => unreachable!("just looked at"),
                },
                State::Over => panic!("a call was polled after its end"),
            }
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.leave_machine();
        if let Some((stamp, _)) = &self.stamped {
            self.gateway.driver.calls.sessions.borrow_mut().settle(stamp);
        }
        let bytes = &self.gateway.driver.calls.bytes;
        bytes.set(bytes.get() - self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_series_of_refusals_is_a_dip() {
        let refusals = Refusals::default();
        let dips = [0, 900, 1_000, 5_000, 9_000, 14_000].map(|ms| refusals.is_dip(Nanos::from_millis(ms)));
        assert_eq!(dips, [true, true, false, false, false, true]);
    }
}
