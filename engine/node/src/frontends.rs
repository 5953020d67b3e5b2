//! The front ends: Redis and HTTP, served through the driver's gateway.
//!
//! ```text
//!   redis   commands, transactions, cluster mode
//!   http    routes, metrics, probes
//!   early   answers on their ports while the node starts
//!   serve   accepts connections on the first core, and spreads them over all
//!   url     the addresses that users are shown
//! ```
//!
//! The driver does not know them: it passes each connection to the function that `Frontends::start` returns. Only `serve`
//! and the two `socket` modules do I/O, and `early`.

pub(crate) mod early;
pub mod http;
pub mod redis;
mod serve;
pub mod url;

pub(crate) use serve::{Frontends, Sockets};
