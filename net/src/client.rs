//! The client library's pure part: configuration, errors and [`core::ClientCore`].
//!
//! [`crate::transport`] drives it with sockets and timers: one client for glommio, one for tokio, and a
//! blocking one. A simulator can drive it without them. `calls` defines the methods of all clients.

#[cfg(any(feature = "glommio", feature = "tokio"))]
pub(crate) mod calls;
pub mod core;
#[cfg(any(feature = "glommio", feature = "tokio"))]
pub(crate) mod methods;

use crate::credentials::Credentials;
use crate::protocol::{Oversize, Refusal};
use std::time::Duration;

pub use self::core::Target;
#[cfg(any(feature = "glommio", feature = "tokio"))]
pub use calls::{PutOptions, ScanPage, Swap};

/// The settings of a client.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// `host:port` of one or more nodes' client ports, from which to learn the cluster; tried in turn.
    pub endpoints: Vec<String>,
    /// TLS, and the identity of the client.
    pub credentials: Credentials,
    /// Time within which a request gets its answer or an error, including retries.
    pub request_timeout: Duration,
    /// Time after which a connection that is not ready (hello included) has failed.
    pub connect_timeout: Duration,
    /// Time after which a connection with requests in flight that receives nothing is closed, and its
    /// requests are sent elsewhere. Keep it well under `request_timeout`.
    pub silence_timeout: Duration,
    /// Pause before the first retry. It doubles with each further one.
    pub retry_backoff_min: Duration,
    /// Longest pause between retries.
    pub retry_backoff_max: Duration,
    /// Limit on the bytes of unanswered requests on one connection. Further requests wait in the client.
    pub inflight_bytes_max: usize,
    /// Limit on the bytes of all unfinished requests of this client. Beyond it a request fails with
    /// [`ClientError::Overloaded`] at once.
    pub queued_bytes_max: usize,
    /// True if writes carry a session stamp, which makes retrying them safe. Without it, a write whose
    /// outcome is unknown fails with [`ClientError::Indeterminate`] instead of being retried.
    pub sessions: bool,
    /// Longest frame body, in bytes, until a server's hello has named its own limit. That limit then applies
    /// to frames sent to and received from this server.
    pub frame_bytes_max: u32,
    /// Seed for the jitter and the session's id; `None`: from the system.
    pub seed: Option<u64>,
}

impl ClientConfig {
    /// Returns the defaults for a cluster reached through `endpoints`.
    #[must_use]
    pub fn new(endpoints: Vec<String>) -> ClientConfig {
        ClientConfig {
            endpoints,
            credentials: Credentials::default(),
            request_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            silence_timeout: Duration::from_secs(2),
            retry_backoff_min: Duration::from_millis(5),
            retry_backoff_max: Duration::from_millis(250),
            inflight_bytes_max: 8 * 1024 * 1024,
            queued_bytes_max: 256 * 1024 * 1024,
            sessions: true,
            frame_bytes_max: crate::types::Limits::DEFAULT.frame_bytes_max,
            seed: None,
        }
    }
}

/// Reasons why no client was created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The configuration names no endpoint.
    #[error("no endpoints given")]
    NoEndpoints,
    /// The system cannot start a thread for the blocking client.
    #[error("cannot start the client's thread: {why}")]
    NoThread {
        /// The system's error.
        why: String,
    },
    /// Authentication failed at every endpoint: correct the credentials.
    #[error("authentication failed: {last}")]
    Rejected {
        /// The last failure, as text.
        last: String,
    },
    /// No endpoint answered in time; the cluster may be down or the addresses wrong.
    #[error("cannot connect to any node of the cluster: {last}")]
    Unreachable {
        /// The last failure, as text.
        last: String,
    },
}

/// Reasons why a request has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The write **may or may not** have taken effect, now or later. Read the key to find out.
    #[error("outcome unknown: {cause}")]
    Indeterminate {
        /// The last failure, as text.
        cause: String,
    },
    /// No answer in time. The request did not take effect: it may be sent again.
    #[error("no answer in time: {last}")]
    TimedOut {
        /// The last failure, as text.
        last: String,
    },
    /// The server refused the request. It did not take effect, and sending it again will not help.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// The request exceeds a limit that the servers announced. Not sent.
    #[error("{what:?} of {actual} is over the limit of {limit}")]
    TooLarge {
        /// The kind of limit.
        what: Oversize,
        /// The requested value.
        actual: u64,
        /// The limit.
        limit: u64,
    },
    /// The keys of a batch belong to different shards. Not sent: give them a common `{hash tag}`.
    #[error("the keys of a batch are in different shards")]
    BatchSpansShards,
    /// A batch without mutations. Not sent.
    #[error("a batch needs at least one mutation")]
    EmptyBatch,
    /// The shard is not in the cluster map, or no shard owns the key's slot. Not sent.
    #[error("the cluster has no such shard")]
    NoSuchShard,
    /// This client has too many unfinished requests. Not sent: wait for some to finish.
    #[error("too many requests in flight ({queued_bytes} bytes)")]
    Overloaded {
        /// Bytes of unfinished requests.
        queued_bytes: usize,
    },
    /// The server's answer does not fit the request: a bug, or a foreign server. Only for reads; a write in
    /// that state is [`ClientError::Indeterminate`].
    #[error("the answer does not match the request")]
    UnexpectedAnswer,
    /// The client has been shut down.
    #[error("the client is closed")]
    Closed,
}

impl ClientError {
    /// True if the request ran out of time because the cluster was too busy. It did not take effect.
    #[doc(hidden)] // Internal.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(self, ClientError::TimedOut { last } if last.starts_with("busy"))
    }
}
