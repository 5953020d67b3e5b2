//! The client library on tokio: a handle that is `Send + Sync` and may be used from any task.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use net::ClientConfig;
//! use net::tokio::Client;
//! let client = Client::connect(ClientConfig::new(vec!["127.0.0.1:7051".into()])).await?;
//! client.put("greeting", "hello").await?;
//! assert_eq!(client.get("greeting").await?.unwrap().data, "hello");
//! # Ok(()) }
//! ```
//!
//! It has the same methods as [`net::Client`](crate::transport::client::Client), with the same meaning.
//! Requests of all tasks share one connection per (node, core) and are sent together.

mod driver;
#[doc(hidden)] // Internal.
pub mod lock;

use super::drive::{Drive, Shutdown, bootstrap};
use super::keys::Caller;
use crate::client::methods::typed_methods;
use crate::client::{ClientConfig, ClientError, ConnectError, calls};
use crate::map::ClusterMap;
use crate::protocol::{
    Access, AdminAccepted, AdminOp, Answer, ClusterAccount, ClusterIdentity, ClusterOp, Expected, Freshness,
    Mutation, MutationOutcome, Op, Program, ReadConsistency, ShardDescription, WriteConsistency,
};
use crate::types::Value;
use ::tokio::runtime::Handle;
use bytes::Bytes;
use driver::Driver;
use std::sync::Arc;

pub use crate::client::{PutOptions, ScanPage, Swap, Target};

/// A client with a connection pool, routing and retries. Clones share everything.
#[derive(Clone, Debug)]
pub struct Client {
    driver: Arc<Driver>,
    /// Ends the driver's tasks when the last clone is dropped.
    _shutdown: Arc<Shutdown<Arc<Driver>>>,
    namespace: u8,
}

impl Client {
    /// Connects to the cluster: fetches the cluster map from the first endpoint that answers. The client's
    /// tasks run on the current runtime, which must have I/O and time enabled.
    ///
    /// # Errors
    /// [`ConnectError`] if none did within `config.request_timeout`.
    ///
    /// # Panics
    /// Outside of a tokio runtime: see [`Client::connect_on`].
    pub async fn connect(config: ClientConfig) -> Result<Client, ConnectError> {
        Client::connect_on(&Handle::current(), config).await
    }

    /// Like [`Client::connect`], with the client's tasks on the given runtime. This future, and those of the
    /// client's methods, may then be awaited anywhere. Once the runtime has ended, every request fails with
    /// [`ClientError::Closed`].
    ///
    /// # Errors
    /// The errors of [`Client::connect`].
    pub async fn connect_on(runtime: &Handle, config: ClientConfig) -> Result<Client, ConnectError> {
        let driver = Driver::start(runtime.clone(), config)?;
        let shutdown = Arc::new(Shutdown(Arc::clone(&driver)));
        bootstrap(&driver).await?;
        Ok(Client { driver, _shutdown: shutdown, namespace: 0 })
    }

    typed_methods!([async] [.await]);

    /// Returns the longest key and the longest value that the servers accept.
    #[must_use]
    pub fn lengths_max(&self) -> Option<(u32, u32)> {
        self.driver.with(|state| state.core.lengths_max())
    }

    /// Returns the last known cluster map.
    #[must_use]
    pub fn cluster_map(&self) -> ClusterMap {
        self.driver.with(|state| state.core.cluster_map().cloned().unwrap_or_default())
    }

    /// Returns the identity of the client's cluster; `None` if no server has named it.
    #[must_use]
    pub fn cluster_identity(&self) -> Option<ClusterIdentity> {
        self.driver.with(|state| state.core.cluster_identity().cloned())
    }

    /// Sends any request. The session of a write is stamped on the way.
    ///
    /// # Errors
    /// [`ClientError`]
    pub async fn call(&self, target: Target, op: Op) -> Result<Answer, ClientError> {
        self.call_in(self.namespace, target, op).await
    }

    /// Sends a request in the given namespace, for the blocking client, which has its own.
    pub(super) async fn call_in(&self, namespace: u8, target: Target, op: Op) -> Result<Answer, ClientError> {
        self.driver.call(target, namespace, op).await
    }

    /// Submits the request at once, so that the future does not have to hold it. The public methods are lazy
    /// all the same, because they call this when they are polled.
    fn run<T>(&self, call: calls::Call<impl calls::Read<T>>) -> impl Future<Output = Result<T, ClientError>> {
        let calls::Call { target, op, read } = call;
        let waiting = self.driver.call(target, self.namespace, op);
        async move { read(waiting.await?) }
    }
}

#[doc(hidden)] // Internal.
impl Caller for Client {
    type Call = futures_lite::future::Boxed<Result<Answer, ClientError>>;

    fn send(&self, namespace: u8, op: Op) -> Self::Call {
        let client = self.clone();
        Box::pin(async move { client.call_in(namespace, Target::Key, op).await })
    }

    fn first_slots(&self) -> Vec<u16> {
        self.driver.with(|state| state.core.cluster_map().map(crate::keys::first_slots).unwrap_or_default())
    }

    fn identity(&self) -> Option<ClusterIdentity> {
        self.cluster_identity()
    }

    fn timeline(&self) -> u64 {
        self.driver.with(|state| state.core.cluster_identity().map_or(0, ClusterIdentity::timeline))
    }
}
