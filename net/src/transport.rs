//! Sockets: the only async code of this crate. For servers and clients on glommio:
//!
//! - [`runtime`]: tasks and timers, also on tokio where io_uring is not available.
//! - [`listener`]: bind (a port in use is an error) and accept raw descriptors.
//! - [`readiness`]: one epoll instance for the descriptors of an executor.
//! - [`alarms`]: timers that keep an executor from oversleeping.
//! - [`socket`]: one TCP connection, with or without TLS.
//! - [`connection`]: frames over one TCP connection, with one receive per wake-up and one send per turn. A
//!   connection can move to another core's executor, together with the data that it has already read.
//! - [`client`]: the client library's driver.
//! - [`names`]: looks up host names without blocking the executor.
//!
//! For clients alone: [`tokio`], and [`blocking`] on top of it. A client is its driver plus the methods that
//! all clients share (`client::methods`). Drivers share a pure state (`state`) and the futures on it (`drive`),
//! the handling of connections in `link`, and that of hosts with several addresses in `attempts`.

#[cfg(feature = "glommio")]
pub mod alarms;
#[cfg(any(feature = "glommio", feature = "tokio"))]
mod attempts;
#[cfg(feature = "blocking")]
pub mod blocking;
#[cfg(feature = "glommio")]
pub mod client;
#[cfg(feature = "glommio")]
pub mod connection;
#[cfg(any(feature = "glommio", feature = "tokio"))]
mod drive;
#[doc(hidden)]
pub mod keys;
#[cfg(any(feature = "glommio", feature = "tokio"))]
mod linger;
#[cfg(any(feature = "glommio", feature = "tokio"))]
mod link;
#[cfg(feature = "glommio")]
pub mod listener;
#[cfg(any(feature = "glommio", feature = "tokio"))]
pub mod names;
#[cfg(feature = "glommio")]
pub mod readiness;
#[cfg(feature = "glommio")]
pub mod runtime;
#[cfg(feature = "glommio")]
mod signal;
#[cfg(any(feature = "glommio", feature = "tokio"))]
mod slots;
#[cfg(feature = "glommio")]
pub mod socket;
#[cfg(any(feature = "glommio", feature = "tokio"))]
mod state;
#[cfg(feature = "tokio")]
pub mod tokio;

#[cfg(feature = "glommio")]
pub use connection::{
    Connection, ConnectionConfig, FrameReader, FrameSender, Handoff, ReadError, SenderClosed,
};
#[cfg(any(feature = "glommio", feature = "tokio"))]
pub use link::LinkError;
#[cfg(feature = "glommio")]
pub use listener::Listener;
#[cfg(feature = "glommio")]
pub use socket::{Detached, Socket};
