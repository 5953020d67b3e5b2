//! The Redis protocol without sockets: determines what each command of a connection does.
//!
//! ```text
//!   bytes ── net::resp ──▶ arguments ── Session::step ──▶ Step, Action ── frontends/redis/socket ──▶ calls of the gateway
//!                                                                                  replies, in order ──▶ bytes
//! ```
//!
//! A [`Session`] holds the state of a connection: its namespace, transaction and watched keys. It answers
//! commands about the connection or the node itself. For all other commands it returns the requests to the
//! shards, and how to combine their responses into one reply. It has no clock and no socket; [`Node`] is its
//! only access to the node.

mod acl;
pub mod action;
pub mod batch;
pub(crate) mod blocking;
mod cluster;
mod command_stats;
mod config;
mod data;
mod diagnostics;
pub mod info;
pub mod key_counts;
mod kill;
mod monitor;
mod pubsub;
pub mod registry;
mod scripts;
mod sentinel;
mod server_commands;
pub mod session;
mod slow_log;
pub(crate) mod socket;
mod step;
mod substitutes;
mod tracking;
mod transaction;
mod values;
pub mod vitals;
mod wrong_port;

pub use action::{Action, Call, Merge, Shape, Task, Touches};
pub use cluster::moved;
pub use info::Facts;
pub use registry::{Registry, Row};
pub use session::{Node, Session};
pub(crate) use step::{Finish, Job, Step};
pub use wrong_port::CROSS_SLOT_REMEDY;

use crate::driver::Port;
