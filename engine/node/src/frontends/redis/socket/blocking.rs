//! Carries out the steps of a blocking command. It has a task of its own, so that a pop in flight ends properly even if
//! its connection is dropped.

use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_lite::future::or;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency, Refusal, WriteConsistency};
use net::resp::Value;

use super::RedisServer;
use super::answers::{failed, unexpected};
use super::wait::is_gone;
use crate::access::Caller;
use crate::blocking::{Block, Interruption, Next, Waiter};
use crate::driver::gateway::{Call, GatewayError, Mode};
use crate::frontends::redis::Row;
use crate::frontends::redis::registry::Place;

/// Time for which a leader holds a wait. A leader that has failed in silence is noticed after it, and so is a change of
/// the user.
const HOLD_MS: u64 = 2_000;
/// Pause after a request that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Time for which a woken command lets earlier ones go first, and the pause between two looks.
const TURN_MAX: Duration = Duration::from_millis(250);
const TURN_PAUSE: Duration = Duration::from_millis(1);

/// A blocking command, and what it knows of its connection.
pub(super) struct Blocked {
    pub server: Rc<RedisServer>,
    pub waiter: Waiter,
    pub mode: Mode,
    pub caller: Caller,
    pub row: Arc<Row>,
    /// Valid until the connection has sent [`Interruption::Gone`].
    pub fd: RawFd,
    pub interruptions: (flume::Sender<Interruption>, flume::Receiver<Interruption>),
}

impl Blocked {
    /// Returns the waiter at its end, and its reply; `None` if the connection must be closed without one.
    pub async fn run(mut self) -> (Waiter, Option<Value>) {
        let deadline = self.waiter.block().timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let hold_ms = HOLD_MS.min(self.server.gateway.config().limits.request_timeout_ms / 2).max(1);
        let place = self.waiter.block().line().map(|line| (line, Instant::now(), self.row.id));
        let mut is_listed = false;
        let reply = loop {
            self.check(deadline);
            let next = self.waiter.next(hold_ms);
            let result = match next {
                Next::Reply(reply) => break Some(reply),
                Next::Leave => break None,
                Next::Write(program) => {
                    let result = self.send(program, Access::Write(WriteConsistency::Strong)).await;
                    self.check(deadline);
                    result
                }
                Next::Read(program) => {
                    let call = self.send(program, Access::Read(ReadConsistency::Linearizable));
                    if self.waiter.has_blocked() && !std::mem::replace(&mut is_listed, true) {
                        self.server.registry.set_blocked(&self.row, Some(self.interruptions.0.clone()));
                        place.into_iter().for_each(|place| self.server.registry.set_in_line(place, true));
                    }
                    let Some(result) = self.read(call, deadline).await else { continue };
                    result
                }
            };
            if let (Some(place), Ok(Answer::Executed { replies: None, .. })) = (place, &result) {
                self.wait_for_turn(place).await;
            }
            self.on_result(result).await;
        };
        if let Some(error) = self.waiter.restore_error() {
            tracing::warn!(client_id = self.row.id, slot = self.waiter.block().slot, %error,
                "cannot push back the elements that were popped for a client that has left; they may be lost. \
                 To keep jobs safe, use BLMOVE or XREADGROUP");
        }
        if is_listed {
            self.server.registry.set_blocked(&self.row, None);
            place.into_iter().for_each(|place| self.server.registry.set_in_line(place, false));
        }
        (self.waiter, reply)
    }

    /// Lets the earlier commands of this node pop first. The leader wakes a waiter for each element, and the pops of different
    /// cores race. With COUNT, a later command could take all elements from an earlier one.
    async fn wait_for_turn(&self, place: Place) {
        let begun = Instant::now();
        while !self.server.registry.is_first(place) && begun.elapsed() < TURN_MAX {
            glommio::timer::sleep(TURN_PAUSE).await;
        }
    }

    /// Tells the waiter every reason to stop.
    fn check(&mut self, deadline: Option<Instant>) {
        self.interruptions.1.try_iter().for_each(|why| self.waiter.interrupt(why));
        let Block { spec, args, namespace, .. } = self.waiter.block();
        let checked = self
            .caller
            .user()
            .map(|user| user.is_unrestricted() || user.check_command(spec, args, *namespace).is_ok());
        let reasons = [
            (deadline.is_some_and(|deadline| deadline <= Instant::now()), Interruption::Timeout),
            (checked == Some(false), Interruption::Denied),
            (self.server.gateway.is_draining(), Interruption::Stopping),
            // The connection may not have noticed yet.
            (checked.is_none() || self.row.is_killed() || is_gone(self.fd), Interruption::Gone),
        ];
        reasons.into_iter().filter(|(applies, _)| *applies).for_each(|(_, why)| self.waiter.interrupt(why));
    }

    fn send(&mut self, program: Program, consistency: Access) -> Call {
        // Only the first request redirects its client. From then on, the node follows the leader for it.
        let mode = std::mem::replace(&mut self.mode, Mode::Proxy);
        let (gateway, namespace) = (&self.server.gateway, self.waiter.block().namespace);
        let (shard, op) = (gateway.shard_of_slot(program.slot), Op::Execute { program, consistency });
        match consistency {
            Access::Write(_) => gateway.call_patiently(mode, namespace, shard, op),
            Access::Read(_) => gateway.call(mode, namespace, shard, op),
        }
    }

    /// Waits for the result of a read. Returns `None` if the command is interrupted first.
    async fn read(&mut self, call: Call, deadline: Option<Instant>) -> Option<Result<Answer, GatewayError>> {
        let interrupted =
            async { Err(self.interruptions.1.recv_async().await.unwrap_or(Interruption::Gone)) };
        // A timer is set only for a deadline that is near; each step looks again.
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let left = left.filter(|left| self.waiter.has_blocked() && left.as_secs() < 3600);
        let timed_out = async {
            match left {
                Some(left) => glommio::timer::sleep(left).await,
                None => std::future::pending().await,
            }
            Err(Interruption::Timeout)
        };
        let why = match or(async { Ok(call.await) }, or(interrupted, timed_out)).await {
            Ok(result) => return Some(result),
            Err(why) => why,
        };
        self.waiter.interrupt(why);
        if let Some(program) = self.waiter.cancellation() {
            let call = self.send(program, Access::Read(ReadConsistency::Linearizable));
            glommio::spawn_local(call).detach();
        }
        None
    }

    async fn on_result(&mut self, result: Result<Answer, GatewayError>) {
        match result {
            Ok(Answer::Executed { replies, .. }) => self.waiter.on_replies(replies),
            Ok(_) => self.waiter.on_failure(unexpected(), false),
            Err(error) => {
                let reply = failed(&error, self.waiter.block().slot, &self.server);
                self.waiter.on_failure(reply, may_pass(&error));
                if may_pass(&error) {
                    glommio::timer::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

/// True if a request was not executed, and a later one may succeed.
fn may_pass(error: &GatewayError) -> bool {
    matches!(
        error,
        GatewayError::TimedOut { .. }
            | GatewayError::Refused(
                Refusal::Busy { .. }
                    | Refusal::NotLeader { .. }
                    | Refusal::WrongShard { .. }
                    | Refusal::Unavailable { .. }
                    | Refusal::Timeout
            )
    )
}
