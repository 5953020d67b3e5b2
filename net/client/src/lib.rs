//! The Rust client of RingKV, a sharded, replicated, strongly consistent key-value store. It runs on tokio.
//!
//! ```no_run
//! # async fn example() -> Result<(), ringkv::Error> {
//! let client = ringkv::Client::connect("127.0.0.1:7051").await?;
//! client.put("greeting", "hello").await?;
//! let greeting = client.get("greeting").await?;
//! # Ok(()) }
//! ```
//!
//! The client sends each request to the leader of the key's shard, follows changes of leaders and splits, and retries
//! when that is safe. [`Error::may_have_executed`] tells whether a failed write may have taken effect.
//!
//! Connections, routing and sessions are those of [`net`], which also has clients for glommio and for programs without a
//! runtime.

mod blocking;
mod client;
mod command;
mod config;
mod error;
mod into_bytes;
mod lock;
mod reply;
mod scan;
mod strings;
mod watch;

pub use bytes::Bytes;
pub use net;
pub use net::credentials::{Profile, Tls, TlsFiles};
#[doc(inline)]
pub use net::keys::{Item, changes::Event};
pub use net::protocol::{
    Expected, Freshness, Mutation, MutationOutcome, ReadConsistency, ScanItem, WriteConsistency,
};
pub use net::resp::Value as Reply;
pub use net::{PutOptions, Swap, Value};

pub use client::Client;
pub use command::{Command, Comparison, Transaction};
pub use config::Config;
pub use error::{Error, Result};
pub use into_bytes::IntoBytes;
pub use lock::Lock;
pub use reply::FromReply;
pub use scan::Scan;
pub use watch::{Watch, WatchOptions};
