//! Carries out the steps of a blocking command. It has a task of its own, so that a pop in flight ends properly even if
//! its connection is dropped.

mod spread;

use std::os::fd::RawFd;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_lite::future::or;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency, Refusal, WriteConsistency};
use net::resp::Value;
use net::transport::runtime;

use super::RedisServer;
use super::answers::{failed, unexpected};
use super::wait::is_gone;
use crate::access::Caller;
use crate::blocking::{Block, Interruption, Next, Waiter};
use crate::convert::SEVERAL_SHARDS;
use crate::driver::client_memory::Reservation;
use crate::driver::executor::{until, within};
use crate::driver::gateway::{Call, GatewayError, Mode};
use crate::frontends::redis::Row;
use crate::frontends::redis::registry::Place;

/// Time for which a leader holds a wait for few keys. A leader that has failed in silence is noticed after it, and so is a
/// change of the user.
const HOLD_MS: u64 = 2_000;
/// Time for which a woken command lets earlier ones go first, and the pause between two looks.
const TURN_MAX: Duration = Duration::from_millis(250);
const TURN_PAUSE: Duration = Duration::from_millis(1);
/// Time for which the reply to a timeout waits for its sign of life.
const SIGN_WAIT_MAX: Duration = Duration::from_millis(250);

const READ: Access = Access::Read(ReadConsistency::Linearizable);
const WRITE: Access = Access::Write(WriteConsistency::Strong);

type CallResult = Result<Answer, GatewayError>;

/// What a blocking command knows of its connection.
pub(super) struct Blocked {
    pub server: Rc<RedisServer>,
    pub mode: Mode,
    pub caller: Caller,
    pub row: Arc<Row>,
    /// Valid until the connection has sent [`Interruption::Gone`].
    pub fd: RawFd,
    pub interruptions: (flume::Sender<Interruption>, flume::Receiver<Interruption>),
    /// The write that follows a timeout.
    pub sign_of_life: Option<Program>,
    pub _memory: Option<Reservation>,
}

/// The times of a command, and its entries in the registry.
struct Stay {
    deadline: Option<Instant>,
    hold_ms: u64,
    place: Option<Place>,
    is_listed: bool,
}

impl Blocked {
    /// Returns the waiter at its end, and its reply; `None` if the connection must be closed without one.
    pub async fn run(mut self, mut waiter: Waiter) -> (Waiter, Option<Value>) {
        let mut stay = self.begin(waiter.block());
        let reply = loop {
            self.check(waiter.block(), &stay).into_iter().for_each(|why| waiter.interrupt(why));
            let result = match waiter.next(stay.hold_ms) {
                Next::Reply(reply) => break Some(reply),
                Next::Leave => break None,
                Next::Write(program) => {
                    let result = paced(self.send(waiter.block(), program, WRITE), waiter.pause()).await;
                    self.check(waiter.block(), &stay).into_iter().for_each(|why| waiter.interrupt(why));
                    result
                }
                Next::Read(program) => {
                    let call = paced(self.send(waiter.block(), program, READ), waiter.pause());
                    match self.read(call, waiter.block(), &mut stay, waiter.has_blocked()).await {
                        Ok(result) => result,
                        Err(why) => {
                            waiter.interrupt(why);
                            self.cancel(waiter.block(), waiter.cancellation());
                            continue;
                        }
                    }
                }
            };
            if is_wake_up(&result) {
                self.wait_for_turn(&stay).await;
            }
            match self.replies_of(result, waiter.block().slot) {
                Ok(replies) => waiter.on_replies(replies),
                Err((error, may_pass)) => waiter.on_failure(error, may_pass),
            }
        };
        self.end(&waiter, &stay);
        if let Some(program) = self.sign_of_life.take().filter(|_| reply == Some(Value::NullArray)) {
            let (gateway, namespace) = (&self.server.gateway, waiter.block().namespace);
            let (shard, op) =
                (gateway.shard_of_slot(program.slot), Op::Execute { program, consistency: WRITE });
            within(SIGN_WAIT_MAX, gateway.call(Mode::Proxy, namespace, shard, op)).await;
        }
        (waiter, reply)
    }

    fn begin(&self, block: &Block) -> Stay {
        Stay {
            deadline: block.timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
            hold_ms: block
                .hold_ms(HOLD_MS.min(self.server.gateway.config().limits.request_timeout_ms / 2).max(1)),
            place: block.line().map(|line| (line, Instant::now(), self.row.id)),
            is_listed: false,
        }
    }

    fn end(&self, waiter: &Waiter, stay: &Stay) {
        if let Some(error) = waiter.restore_error() {
            tracing::warn!(client_id = self.row.id, slot = waiter.block().slot, %error,
                "cannot push back the elements that were popped for a client that has left; they may be lost. \
                 To keep jobs safe, use BLMOVE or XREADGROUP");
        }
        if stay.is_listed {
            self.server.registry.set_blocked(&self.row, None);
            stay.place.into_iter().for_each(|place| self.server.registry.set_in_line(place, false));
        }
    }

    /// After a wake-up, lets the earlier commands of this node pop first. The leader wakes a waiter for each element, and the
    /// pops of different cores race. With COUNT, a later command could take all elements from an earlier one.
    async fn wait_for_turn(&self, stay: &Stay) {
        let Some(place) = stay.place else { return };
        until(TURN_MAX, TURN_PAUSE, || self.server.registry.is_first(place)).await;
    }

    /// Returns the strongest reason to stop.
    fn check(&mut self, block: &Block, stay: &Stay) -> Option<Interruption> {
        let sent = self.interruptions.1.try_iter().max();
        let Block { spec, args, namespace, .. } = block;
        let checked = self
            .caller
            .user()
            .map(|user| user.is_unrestricted() || user.check_command(spec, args, *namespace).is_ok());
        let reasons = [
            (stay.deadline.is_some_and(|deadline| deadline <= Instant::now()), Interruption::Timeout),
            (checked == Some(false), Interruption::Denied),
            (self.server.gateway.is_draining(), Interruption::Stopping),
            // The connection may not have noticed yet.
            (checked.is_none() || self.row.is_killed() || is_gone(self.fd), Interruption::Gone),
        ];
        reasons.into_iter().filter(|(applies, _)| *applies).map(|(_, why)| why).max().max(sent)
    }

    fn send(&mut self, block: &Block, program: Program, consistency: Access) -> Call {
        // Only the first request redirects its client. From then on, the node follows the leader for it.
        let mode = std::mem::replace(&mut self.mode, Mode::Proxy);
        let gateway = &self.server.gateway;
        let (shard, op) = (gateway.shard_of_slot(program.slot), Op::Execute { program, consistency });
        match consistency {
            Access::Write(_) => gateway.call_patiently(mode, block.namespace, shard, op),
            Access::Read(_) => gateway.call(mode, block.namespace, shard, op),
        }
    }

    /// Sends the read that removes a wait from its leader, if there is one.
    fn cancel(&mut self, block: &Block, cancellation: Option<Program>) {
        if let Some(program) = cancellation {
            runtime::spawn(self.send(block, program, READ)).detach();
        }
    }

    /// Waits for reads, unless the command is interrupted first. Lists the command once it has blocked.
    async fn read<T>(
        &mut self,
        reads: impl Future<Output = T>,
        block: &Block,
        stay: &mut Stay,
        has_blocked: bool,
    ) -> Result<T, Interruption> {
        if has_blocked && !std::mem::replace(&mut stay.is_listed, true) {
            self.server.registry.set_blocked(&self.row, Some(self.interruptions.0.clone()));
            stay.place.into_iter().for_each(|place| self.server.registry.set_in_line(place, true));
        }
        let interruptions = self.interruptions.1.clone();
        let interrupted = async { Err(interruptions.recv_async().await.unwrap_or(Interruption::Gone)) };
        // A timer is set only for a deadline that is near; each step looks again.
        let left = stay.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let left = left.filter(|left| has_blocked && left.as_secs() < 3600);
        let timed_out = async {
            match left {
                Some(left) => runtime::sleep(left).await,
                None => std::future::pending().await,
            }
            Err(Interruption::Timeout)
        };
        let mut ended = pin!(or(async { Ok(reads.await) }, or(interrupted, timed_out)));
        if !has_blocked || stay.hold_ms <= HOLD_MS {
            return ended.await;
        }
        // A longer hold must not delay the checks.
        loop {
            if let Some(ended) = within(Duration::from_millis(HOLD_MS), ended.as_mut()).await {
                return ended;
            }
            if let Some(why) = self.check(block, stay) {
                return Err(why);
            }
        }
    }

    /// Returns the replies of a program; or the error for the client, and whether it [may pass](may_pass).
    fn replies_of(&self, result: CallResult, slot: u16) -> Result<Option<Bytes>, (Value, bool)> {
        match result {
            Ok(Answer::Executed { replies, .. }) => Ok(replies),
            Ok(_) => Err((unexpected(), false)),
            Err(error) => Err((failed(&error, slot, &self.server), may_pass(&error))),
        }
    }
}

fn is_wake_up(result: &CallResult) -> bool {
    matches!(result, Ok(Answer::Executed { replies: None, .. }))
}

/// Returns the result of a call; after a pause if it has failed, and will be repeated.
async fn paced(call: Call, pause: Duration) -> CallResult {
    let result = call.await;
    if result.as_ref().is_err_and(may_pass) || is_split(&result) {
        runtime::sleep(pause).await;
    }
    result
}

/// True if the keys of a request no longer share a shard.
fn is_split(result: &CallResult) -> bool {
    matches!(result, Err(GatewayError::Refused(Refusal::Conflict { why })) if why == SEVERAL_SHARDS)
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
