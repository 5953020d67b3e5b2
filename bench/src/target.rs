//! The cluster as the load uses it: writes, reads, and the kinds of failure.

use std::time::Duration;

use bytes::Bytes;
use net::PutOptions;
use net::client::{ClientConfig, ClientError, ConnectError};
use net::protocol::{ReadConsistency, Refusal};

use crate::cli::Plan;
use crate::runtime::Runtime;
use crate::sample::Failure;

/// One client with its own connections.
#[derive(Clone)]
pub struct Target {
    client: Client,
    put: PutOptions,
    read: ReadConsistency,
}

#[derive(Clone)]
enum Client {
    Glommio(net::Client),
    Tokio(net::tokio::Client),
}

impl Target {
    /// Connects client number `index` of the run.
    ///
    /// # Errors
    /// If no endpoint answered in time.
    pub async fn connect(plan: &Plan, index: u32) -> Result<Self, ConnectError> {
        let config = config(plan, index);
        let client = match Runtime::current() {
            Runtime::Glommio => {
                Client::Glommio(net::Client::connect(config).await?.with_namespace(plan.namespace))
            }
            Runtime::Tokio => {
                Client::Tokio(net::tokio::Client::connect(config).await?.with_namespace(plan.namespace))
            }
        };
        let put = PutOptions { consistency: plan.write_level, ..PutOptions::default() };
        Ok(Self { client, put, read: plan.read_level })
    }

    /// Writes one value, and returns its version. The arguments are functions, because each nested future would keep
    /// a copy of the key and the value.
    ///
    /// # Errors
    /// The client's error.
    pub async fn write(
        &self,
        key: impl FnOnce() -> Bytes,
        value: impl FnOnce() -> Bytes,
    ) -> Result<u64, ClientError> {
        match &self.client {
            Client::Glommio(client) => client.put_with(key(), value(), self.put).await,
            Client::Tokio(client) => client.put_with(key(), value(), self.put).await,
        }
    }

    /// Reads one value.
    ///
    /// # Errors
    /// The client's error.
    pub async fn read(&self, key: impl FnOnce() -> Bytes) -> Result<Option<Bytes>, ClientError> {
        let value = match &self.client {
            Client::Glommio(client) => client.get_with(key(), self.read).await?,
            Client::Tokio(client) => client.get_with(key(), self.read).await?,
        };
        Ok(value.map(|value| value.data))
    }
}

fn config(plan: &Plan, index: u32) -> ClientConfig {
    let defaults = ClientConfig::new(endpoints_for(plan, index));
    let requests = usize::try_from(plan.pipeline).expect("usize has 64 bits here");
    // Limit on the unfinished requests of this client, with room for what the client adds to a request. The
    // load, not the client's own limit, must decide how much is in flight.
    let queued_bytes =
        requests.max(crate::driver::LOAD_IN_FLIGHT_MAX) * (plan.value_bytes + plan.key_bytes + 1024);
    ClientConfig {
        request_timeout: plan.request_timeout,
        silence_timeout: defaults.silence_timeout.min(plan.request_timeout),
        inflight_bytes_max: defaults.inflight_bytes_max.max(queued_bytes),
        queued_bytes_max: defaults.queued_bytes_max.max(queued_bytes.saturating_mul(2)),
        connect_timeout: defaults.connect_timeout.max(Duration::from_secs(5)),
        credentials: plan.credentials.clone(),
        ..defaults
    }
}

/// Returns the endpoints in an order that depends on the client, so that the clients do not all connect to
/// the same node first.
fn endpoints_for(plan: &Plan, index: u32) -> Vec<String> {
    let mut endpoints = plan.endpoints.clone();
    let first = usize::try_from(index).expect("usize has 64 bits here") % endpoints.len();
    endpoints.rotate_left(first);
    endpoints
}

/// Returns the kind of failure for the report.
pub fn classify(error: &ClientError) -> Failure {
    match error {
        ClientError::Indeterminate { .. } => Failure::Indeterminate,
        ClientError::TimedOut { .. } if error.is_busy() => Failure::Busy,
        ClientError::TimedOut { .. } => Failure::Timeout,
        ClientError::Overloaded { .. } => Failure::Busy,
        ClientError::Refused(refusal) => match refusal {
            Refusal::Busy { .. } => Failure::Busy,
            Refusal::NotLeader { .. }
            | Refusal::WrongShard { .. }
            | Refusal::Unavailable { .. }
            | Refusal::DiskFull { .. } => Failure::Unavailable,
            Refusal::Timeout => Failure::Timeout,
            Refusal::Denied { .. }
            | Refusal::Invalid { .. }
            | Refusal::Conflict { .. }
            | Refusal::TooLarge { .. }
            | Refusal::SessionExpired
            | Refusal::PositionRequired { .. } => Failure::Rejected,
            Refusal::Internal { .. } => Failure::Internal,
        },
        ClientError::NoSuchShard => Failure::Unavailable,
        ClientError::TooLarge { .. } | ClientError::BatchSpansShards | ClientError::EmptyBatch => {
            Failure::Rejected
        }
        ClientError::UnexpectedAnswer | ClientError::Closed => Failure::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tests::plan;

    #[test]
    fn clients_begin_with_different_endpoints() {
        let plan = plan("write --endpoints a:1,b:2,c:3");
        assert_eq!(endpoints_for(&plan, 0), ["a:1", "b:2", "c:3"]);
        assert_eq!(endpoints_for(&plan, 4), ["b:2", "c:3", "a:1"]);
    }

    #[test]
    fn the_clients_own_bounds_never_bind() {
        let plan = plan("write --endpoints a:1 --pipeline 10000 --value-size 1048576");
        let config = config(&plan, 0);
        assert!(config.inflight_bytes_max > 10_000 * 1_048_576);
        assert!(config.queued_bytes_max > config.inflight_bytes_max);
    }

    #[test]
    fn the_timeout_of_the_command_line_reaches_the_client() {
        let config = config(&plan("write --endpoints a:1 --timeout-ms 250"), 0);
        assert_eq!(config.request_timeout, Duration::from_millis(250));
        assert!(config.silence_timeout <= config.request_timeout);
    }

    #[test]
    fn indeterminate_and_refused_writes_are_distinguished() {
        let doubt = ClientError::Indeterminate { cause: String::new() };
        assert_eq!(classify(&doubt), Failure::Indeterminate);
        let busy = ClientError::Refused(Refusal::Busy { retry_after_ms: 1 });
        assert_eq!(classify(&busy), Failure::Busy);
        let leaderless = ClientError::Refused(Refusal::NotLeader { leader: None, epoch: 0 });
        assert_eq!(classify(&leaderless), Failure::Unavailable);
    }
}
