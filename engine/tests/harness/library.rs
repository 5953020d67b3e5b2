//! Runs the client library on a separate executor, for tests that have none.

use std::time::Duration;

use engine_node::driver::executor;
use net::{Client, ClientConfig};

/// Runs `work` with a client of the cluster and returns its result.
///
/// # Panics
/// If `work` panics or no endpoint answers.
pub fn with_client<T, F>(endpoints: Vec<String>, work: F) -> T
where
    T: Send + 'static,
    F: AsyncFnOnce(Client) -> T + Send + 'static,
{
    with_config(
        ClientConfig { request_timeout: Duration::from_secs(20), ..ClientConfig::new(endpoints) },
        work,
    )
}

/// Like [`with_client`], with a custom configuration.
pub fn with_config<T, F>(config: ClientConfig, work: F) -> T
where
    T: Send + 'static,
    F: AsyncFnOnce(Client) -> T + Send + 'static,
{
    let work = move || async move {
        let client = Client::connect(config).await.expect("an endpoint answers");
        work(client).await
    };
    executor::run_client(work).expect("the client's work ends without a panic")
}
