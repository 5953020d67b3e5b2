//! The client library for applications on glommio.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use net::{Client, ClientConfig};
//! let client = Client::connect(ClientConfig::new(vec!["127.0.0.1:7051".into()])).await?;
//! client.put("greeting", "hello").await?;
//! assert_eq!(client.get("greeting").await?.unwrap().data, "hello");
//! # Ok(()) }
//! ```
//!
//! Many requests in flight on one [`Client`] share one connection per (node, core): start several futures at
//! once and they are pipelined. [`ClientCore`](crate::client::core::ClientCore) decides about waiting and
//! resending; this module has only sockets, a timer and wakers.

mod driver;

use super::drive::{Drive, Shutdown, bootstrap};
use super::{Connection, ConnectionConfig};
use crate::client::methods::typed_methods;
use crate::client::{ClientConfig, ClientError, ConnectError, calls};
use crate::map::ClusterMap;
use crate::protocol::{
    Access, AdminAccepted, AdminOp, Answer, ClusterAccount, ClusterIdentity, ClusterOp, Expected, Freshness,
    Mutation, MutationOutcome, Op, Program, ReadConsistency, ShardDescription, WriteConsistency,
};
use crate::types::Value;
use bytes::Bytes;
use driver::Driver;
use futures_lite::future::BoxedLocal;
use std::rc::Rc;
use std::time::Duration;

pub use crate::client::{PutOptions, ScanPage, Swap, Target};

/// Lets the client of a node reach other nodes through relays.
#[doc(hidden)] // Internal.
pub trait Detours {
    /// Connects to `address` through a relay; `None` if the client should connect directly.
    fn connect(
        self: Rc<Self>,
        address: &str,
        config: ConnectionConfig,
    ) -> Option<BoxedLocal<Result<Connection, String>>>;
    /// Notes that a connection to `address` has ended, or could not be made.
    fn on_lost(&self, address: &str);
    /// Returns the core on which the client runs.
    fn core(&self) -> u32;
}

/// A client with a connection pool, routing and retries, for one executor. Clones share everything.
#[derive(Clone, Debug)]
pub struct Client {
    driver: Rc<Driver>,
    /// Ends the driver's tasks when the last clone is dropped.
    _shutdown: Rc<Shutdown<Rc<Driver>>>,
    namespace: u8,
}

impl Client {
    /// Connects to the cluster: fetches the cluster map from the first endpoint that answers.
    ///
    /// # Errors
    /// [`ConnectError`] if none did within `config.request_timeout`.
    pub async fn connect(config: ClientConfig) -> Result<Client, ConnectError> {
        Client::connect_with_detours(config, None, None).await
    }

    /// Like [`Client::connect`], for a node. With an identity, the client uses only nodes of that cluster and timeline, even at
    /// its first connection, and does not follow a recovery.
    #[doc(hidden)] // Internal.
    pub async fn connect_with_detours(
        config: ClientConfig,
        only: Option<ClusterIdentity>,
        detours: Option<Rc<dyn Detours>>,
    ) -> Result<Client, ConnectError> {
        let driver = Driver::start(config, detours)?;
        let shutdown = Rc::new(Shutdown(Rc::clone(&driver)));
        if let Some(identity) = only {
            driver.with(|state| state.core.restrict_to(identity));
        }
        bootstrap(&driver).await?;
        Ok(Client { driver, _shutdown: shutdown, namespace: 0 })
    }

    typed_methods!([async] [.await]);

    /// Returns the last known cluster map.
    #[must_use]
    pub fn cluster_map(&self) -> ClusterMap {
        self.driver.with(|state| state.core.cluster_map().cloned().unwrap_or_default())
    }

    /// Returns the epoch of that map.
    #[must_use]
    pub fn map_epoch(&self) -> u64 {
        self.driver.with(|state| state.core.cluster_map().map_or(0, |map| map.epoch))
    }

    /// Returns the identity of the cluster; `None` if its nodes are of an earlier release.
    #[must_use]
    pub fn cluster_identity(&self) -> Option<ClusterIdentity> {
        self.driver.with(|state| state.core.cluster_identity().cloned())
    }

    /// Lets a write that may have been executed be repeated until `patience` after its call. All other requests still
    /// end at the request timeout. Call it before the first request; it applies to all clones.
    pub fn set_patience(&self, patience: Duration) {
        self.driver.with(|state| state.core.set_patience(patience));
    }

    /// Closes the connections to `address`. Their requests are repeated as after any lost connection.
    #[doc(hidden)] // Internal.
    pub fn reconnect(&self, address: &str) {
        self.driver.act(|state, now| state.core.close_address(address, now));
    }

    /// Sends any request. The session of a write is stamped on the way.
    ///
    /// # Errors
    /// [`ClientError`]
    pub async fn call(&self, target: Target, op: Op) -> Result<Answer, ClientError> {
        self.driver.call(target, self.namespace, op).await
    }

    /// Submits the request at once, so that the future does not have to hold it. The public methods are lazy
    /// all the same, because they call this when they are polled.
    fn run<T>(&self, call: calls::Call<impl calls::Read<T>>) -> impl Future<Output = Result<T, ClientError>> {
        let calls::Call { target, op, read } = call;
        let waiting = self.driver.call(target, self.namespace, op);
        async move { read(waiting.await?) }
    }
}
