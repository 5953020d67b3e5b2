//! Forwards the requests that this node cannot answer, through one client of the cluster per core. That client uses only
//! nodes of this node's cluster and timeline.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use net::protocol::{Op, Refusal};
use net::transport::client::Target;
use net::{Client, ClientConfig, ClientError, ConnectError};

use super::{Gateway, GatewayError, State};
use crate::driver::{Driver, users};
use crate::width::usize_of;

/// A client that is being connected. All calls that need it wait for this attempt.
#[derive(Default)]
pub(super) struct Dialing {
    pub(super) result: RefCell<Option<Result<Client, ConnectError>>>,
    wakers: RefCell<Vec<Waker>>,
}

impl Gateway {
    pub(super) fn send_on(&self, namespace: u8, shard: u32, op: Op) -> State {
        let gateway = self.clone();
        let mut sent: Pin<Box<dyn Future<Output = _>>> = Box::pin(async move {
            // The receiver does not check the request again.
            if !users::is_about_cluster(&op) {
                gateway.driver.wait_for_current_users().await.map_err(GatewayError::Refused)?;
            }
            let client = gateway.client().await?;
            client.with_namespace(namespace).call(target_of(shard, &op), op).await.map_err(error_of)
        });
        // A future is sent only when it is polled. Without this poll, calls would be sent in the order in
        // which they are awaited.
        match sent.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => State::Ended(result),
            Poll::Pending => State::Sent(sent),
        }
    }

    /// Returns the client of this core, which is connected on first use.
    async fn client(&self) -> Result<Client, GatewayError> {
        let dialing = self.driver.calls.client.borrow().clone();
        let dialing = dialing.unwrap_or_else(|| self.dial());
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

    fn dial(&self) -> Rc<Dialing> {
        let dialing = Rc::new(Dialing::default());
        *self.driver.calls.client.borrow_mut() = Some(dialing.clone());
        let (driver, waited_for) = (self.driver.clone(), dialing.clone());
        glommio::spawn_local(async move {
            let result = Client::connect_within(client_config(&driver), driver.cluster_identity()).await;
            if let Err(error) = &result {
                tracing::warn!(%error,
                    "cannot connect to any node of the cluster; check the addresses in [[cluster.nodes]]");
                // The next call tries again.
                driver.calls.client.borrow_mut().take();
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
        credentials: driver.config.security.credentials.clone(),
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

fn error_of(error: ClientError) -> GatewayError {
    GatewayError::Refused(match error {
        ClientError::Indeterminate { cause } => return GatewayError::Indeterminate { cause },
        ClientError::TimedOut { last } => return GatewayError::TimedOut { last },
        ClientError::Refused(refusal) => refusal,
        ClientError::TooLarge { what, limit, .. } => Refusal::TooLarge { what, limit },
        ClientError::Overloaded { .. } => Refusal::Busy { retry_after_ms: 20 },
        ClientError::NoSuchShard => Refusal::WrongShard { epoch: 0 },
        ClientError::Closed => Refusal::Unavailable { why: "this node is shutting down".to_owned() },
        error @ (ClientError::BatchSpansShards | ClientError::EmptyBatch) => {
            Refusal::Invalid { why: error.to_string() }
        }
        ClientError::UnexpectedAnswer => Refusal::Internal { why: error.to_string() },
    })
}
