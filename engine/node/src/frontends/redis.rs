//! The Redis protocol without sockets: determines what each command of a connection does.
//!
//! ```text
//!   bytes ── net::resp ──▶ arguments ── Session::command ──▶ Action ── frontends/redis/socket ──▶ calls of the gateway
//!                                                                               replies, in order ──▶ bytes
//! ```
//!
//! A `Session` holds the state of a connection: its namespace, transaction and watched keys. It answers
//! commands about the connection or the node itself. For all other commands it returns a call for the
//! shards. It has no clock and no socket; `Node` is its
//! only access to the node.

mod acl;
pub(crate) mod action;
pub(crate) mod blocking;
mod cluster;
mod command_stats;
mod config;
mod data;
mod diagnostics;
pub(crate) mod info;
pub(crate) mod key_counts;
mod kill;
mod leaderships;
mod monitor;
mod pubsub;
pub(crate) mod registry;
mod scripts;
mod sentinel;
mod server_commands;
pub(crate) mod session;
mod slow_log;
pub(crate) mod socket;
mod substitutes;
mod tracking;
mod transaction;
mod values;
pub(crate) mod vitals;
mod watch;
mod wrong_port;

pub(crate) use action::{Action, Finish, Task};
pub(crate) use cluster::moved;
pub(crate) use info::Facts;
pub(crate) use registry::{Registry, Row};
pub(crate) use session::{Node, Session};
pub use wrong_port::CROSS_SLOT_REMEDY;

use crate::driver::Port;
pub(crate) use crate::pipeline::Call;
