//! Forwards the requests that this node cannot answer, through clients of the cluster on each core. They use only
//! nodes of this node's cluster and timeline.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use net::protocol::{Answer, Op, Oversize, PROGRAM_ARGS_MAX, Refusal, SessionStamp};
use net::slot::slot_of;
use net::transport::client::Target;
use net::transport::runtime;
use net::{Client, ClientConfig, ClientError, ConnectError};

use super::{Gateway, GatewayError, OVERLOADED, State};
use crate::convert::DAMAGED;
use crate::core::{Busy, is_long_poll};
use crate::driver::{Driver, authenticate, users};
use crate::machine::names::WAIT;
use crate::machine::redis::integer;
use crate::machine::transaction::Step;
use crate::scripting::has_scripts;
use crate::width::usize_of;

/// Time for which a patient write is repeated if it may have been executed.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
/// Longest time for which another node may be asked to hold a wait. A longer silence counts as its failure.
const HOLD_MS_MAX: u64 = 5_000;
/// Refuses what another node would refuse to decode, so that a request has the same limits through every node.
pub(super) fn check_counts(op: &Op) -> Result<(), Refusal> {
    let Op::Execute { program, .. } = op else { return Ok(()) };
    let commands = program.commands.iter().skip(program.stamp().is_some().into());
    if commands.map(|it| it.args.len()).sum::<usize>().max(program.watched.len()) > usize_of(PROGRAM_ARGS_MAX)
    {
        return Err(Refusal::TooLarge { what: Oversize::Batch, limit: PROGRAM_ARGS_MAX.into() });
    }
    Ok(())
}

/// Limits the time of a wait to [`HOLD_MS_MAX`].
fn shorten_wait(op: &mut Op) {
    if let Op::Execute { program, .. } = op
        && let Some([name, _, hold_ms, _]) = program.commands.last_mut().map(|it| &mut it.args[..])
        && *name == WAIT
        && integer(hold_ms).is_some_and(|ms| ms.unsigned_abs() > HOLD_MS_MAX)
    {
        *hold_ms = HOLD_MS_MAX.to_string().into();
    }
}

/// The kinds of requests. Each has a client of its own, with other timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Ordinary,
    /// Writes that are repeated for [`PATIENCE`] once a leader may have got them.
    Patient,
    /// Reads that the shard holds until something happens. Their silence is no failure, and they must not fill the
    /// window of the other requests.
    Held,
    /// Scripts, which may run for most of the request timeout. Large ones need some of the patience too.
    Scripted,
    /// The steps that end locks. The window of the other requests may be full of writes that wait for these locks.
    Releasing,
}

impl Purpose {
    pub(super) fn of(op: &Op) -> Purpose {
        match op {
            Op::Execute { .. } if is_long_poll(op) => Purpose::Held,
            Op::Execute { .. } if has_scripts(op) => Purpose::Scripted,
            Op::Execute { .. } if Step::releases(op) => Purpose::Releasing,
            _ => Purpose::Ordinary,
        }
    }

    fn adjust(self, config: ClientConfig) -> ClientConfig {
        let hold = Duration::from_millis(HOLD_MS_MAX);
        match self {
            Purpose::Ordinary | Purpose::Patient | Purpose::Releasing => config,
            Purpose::Scripted => ClientConfig { silence_timeout: config.request_timeout, ..config },
            Purpose::Held => ClientConfig {
                request_timeout: config.request_timeout + hold,
                silence_timeout: config.silence_timeout + hold,
                ..config
            },
        }
    }
}

/// A client that is being connected. All calls that need it wait for this attempt.
#[derive(Default)]
pub(super) struct Dialing {
    pub(super) result: RefCell<Option<Result<Client, ConnectError>>>,
    wakers: RefCell<Vec<Waker>>,
}

impl Gateway {
    /// Forwards a request. `is_admitted`: this node's core has accepted it while the users were current, and may have
    /// executed it. It does not wait for current users again, because giving up would lose its reply.
    pub(super) fn forward(
        &self,
        purpose: Purpose,
        namespace: u8,
        shard: u32,
        mut op: Op,
        is_admitted: bool,
    ) -> State {
        if purpose == Purpose::Held {
            shorten_wait(&mut op);
        }
        let gateway = self.clone();
        let mut sent: Pin<Box<dyn Future<Output = _>>> = Box::pin(async move {
            let retry = op.stamp().filter(|stamp| stamp.retry);
            let client = if is_admitted {
                gateway.client(purpose).await
            } else {
                gateway.client_for(purpose, &op).await
            };
            let client = client.map_err(|error| match retry {
                Some(_) => GatewayError::Indeterminate { cause: error.to_string() },
                None => error,
            })?;
            // A position proves something only in the log that it comes from.
            if let Some(stamp) = retry.filter(|_| has_moved(&client, shard, &op)) {
                op.set_stamp(SessionStamp { since: Some(0), ..stamp });
            }
            let (client, target) = (client.with_namespace(namespace), target_of(shard, &op));
            let result = match purpose {
                Purpose::Scripted => Box::pin(gateway.forward_scripts(&client, target, op)).await,
                _ => client.call(target, op).await,
            };
            result.map_err(|error| match error_of(error) {
                error @ GatewayError::Refused(_) if retry.is_some() => {
                    GatewayError::Indeterminate { cause: error.to_string() }
                }
                error => error,
            })
        });
        // A future is sent only when it is polled. Without this poll, calls would be sent in the order in
        // which they are awaited.
        match sent.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => State::Ended(result),
            Poll::Pending => State::Sent(sent),
        }
    }

    /// Sends a request to the node with this address.
    pub(in crate::driver) async fn call_node(&self, address: &str, op: Op) -> Result<Answer, GatewayError> {
        let client = self.client_for(Purpose::Ordinary, &op).await?;
        client.call(Target::Endpoint(address.into()), op).await.map_err(error_of)
    }

    /// Returns the client for a request, as soon as the request may leave this node.
    async fn client_for(&self, purpose: Purpose, op: &Op) -> Result<Client, GatewayError> {
        // The receiver does not check the request again.
        if !users::is_about_cluster(op) {
            self.driver.wait_for_current_users().await.map_err(GatewayError::Refused)?;
        }
        self.client(purpose).await
    }

    /// Returns a client of this core, which is connected on first use.
    async fn client(&self, purpose: Purpose) -> Result<Client, GatewayError> {
        let dialing = self.driver.calls.clients[purpose as usize].borrow().clone();
        let dialing = dialing.unwrap_or_else(|| self.dial(purpose));
        std::future::poll_fn(|context| match &*dialing.result.borrow() {
            Some(Ok(client)) => Poll::Ready(Ok(client.clone())),
            Some(Err(error)) => Poll::Ready(Err(GatewayError::TimedOut { last: error.to_string() })),
            None => {
                dialing.wakers.borrow_mut().push(context.waker().clone());
                Poll::Pending
            }
        })
        .await
    }

    fn dial(&self, purpose: Purpose) -> Rc<Dialing> {
        let dialing = Rc::new(Dialing::default());
        *self.driver.calls.clients[purpose as usize].borrow_mut() = Some(dialing.clone());
        let (driver, waited_for) = (self.driver.clone(), dialing.clone());
        runtime::spawn(async move {
            let config = purpose.adjust(client_config(&driver));
            let result =
                Client::connect_with_detours(config, driver.cluster_identity(), Some(driver.peers.clone()))
                    .await;
            if let (Ok(client), Purpose::Patient | Purpose::Scripted) = (&result, purpose) {
                client.set_patience(PATIENCE);
            }
            if let Err(error) = &result {
                tracing::warn!(%error,
                    "cannot connect to any node of the cluster; check the addresses in [[cluster.nodes]]");
                // The next call tries again.
                driver.calls.clients[purpose as usize].borrow_mut().take();
            }
            *waited_for.result.borrow_mut() = Some(result);
            waited_for.wakers.take().into_iter().for_each(Waker::wake);
        })
        .detach();
        dialing
    }
}

/// Returns the configuration of the core's client. It asks its own node for the map first, because that one
/// is certainly running.
pub(in crate::driver) fn client_config(driver: &Driver) -> ClientConfig {
    let own = driver.config.this_node().binary.clone();
    let map = driver.map.get();
    let others: Vec<String> =
        map.nodes.iter().map(|node| node.binary_addr.clone()).filter(|other| *other != own).collect();
    let timeout = Duration::from_millis(driver.config.limits.request_timeout_ms);
    let config = ClientConfig::new(std::iter::once(own).chain(others).collect());
    ClientConfig {
        request_timeout: timeout,
        credentials: authenticate::forwarding_credentials(&driver.config, driver.peers.store().store),
        connect_timeout: config.connect_timeout.min(timeout / 2),
        silence_timeout: config.silence_timeout.min(timeout / 2),
        queued_bytes_max: usize_of(driver.config.limits.inflight_bytes_max),
        frame_bytes_max: driver.limits.frame_bytes_max,
        ..config
    }
}

/// Returns the client's target for a request. A request with a slot is routed by that, because the shard may
/// have been split without this node knowing yet. Requests with keys of several slots were composed for this
/// shard.
fn target_of(shard: u32, op: &Op) -> Target {
    match op {
        Op::Get { .. } | Op::Exists { .. } | Op::Execute { .. } | Op::Count { .. } => Target::Key,
        Op::Scan { start, .. } if start.len() >= 2 => Target::Key,
        Op::Write { mutations, .. } if mutations.len() == 1 => Target::Key,
        _ => Target::Shard(shard),
    }
}

/// True if the client would send a write to another shard than the one that it was tried in.
fn has_moved(client: &Client, shard: u32, op: &Op) -> bool {
    let slot = match op {
        Op::Execute { program, .. } => program.slot,
        Op::Write { mutations, .. } if mutations.len() == 1 => slot_of(mutations[0].key()),
        _ => return false,
    };
    !client.cluster_map().shard(shard).and_then(|it| it.slots).is_some_and(|slots| slots.contains(slot))
}

pub fn error_of(error: ClientError) -> GatewayError {
    GatewayError::Refused(match error {
        error if error.is_busy() => OVERLOADED,
        ClientError::Indeterminate { cause } => return GatewayError::Indeterminate { cause },
        ClientError::TimedOut { last } => match last.find(DAMAGED) {
            // The shard serves, but no repair came in time. The client gets the error of a single replica.
            Some(start) => Refusal::Internal { why: last[start..].to_owned() },
            None => return GatewayError::TimedOut { last },
        },
        ClientError::Refused(refusal) => refusal,
        ClientError::TooLarge { what, limit, .. } => Refusal::TooLarge { what, limit },
        ClientError::Overloaded { .. } => Busy::Connection.refusal(),
        ClientError::NoSuchShard => Refusal::WrongShard { epoch: 0 },
        ClientError::Closed => Refusal::Unavailable { why: "this node is shutting down".to_owned() },
        error @ (ClientError::BatchSpansShards | ClientError::EmptyBatch) => {
            Refusal::Invalid { why: error.to_string() }
        }
        ClientError::UnexpectedAnswer => Refusal::Internal { why: error.to_string() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_that_stayed_damaged_ends_as_on_a_single_replica() {
        let why = format!("{DAMAGED}: a value is missing");
        let last = Refusal::Unavailable { why: why.clone() }.to_string();
        assert!(error_of(ClientError::TimedOut { last }) == GatewayError::Refused(Refusal::Internal { why }));
    }

    #[test]
    fn request_that_stayed_busy_ends_as_busy() {
        let timed_out = |last: String| error_of(ClientError::TimedOut { last });
        let busy = timed_out(Refusal::Busy { retry_after_ms: 10 }.to_string());
        assert!(busy == GatewayError::Refused(OVERLOADED) && busy.follows_a_wait());
        assert!(matches!(timed_out("no leader known".to_owned()), GatewayError::TimedOut { .. }));
        assert!(!error_of(ClientError::Overloaded { queued_bytes: 1 }).follows_a_wait());
    }
}
