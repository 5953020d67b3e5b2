//! The HTTP interface without sockets: parses requests, and formats replies and errors.
//!
//! ```text
//!   query     parameters of a URL or a form → bytes
//!   route     method, path, parameters and conditions → a Route, or an error
//!   body      JSON and form bodies → keys, values and options
//!   reply     status, headers and body; errors that say what to do
//!   hosts     which web pages may use the port
//!   login     the Authorization header → user and password
//!   redirect  redirects clients to the node that leads a shard, if they ask for it
//!   scan      items as JSON, cursors
//!   transaction  conditions and commands as JSON → a program; its replies as JSON
//!   requests  counts and durations by route
//!   cluster   nodes, shards and leaders as JSON
//!   metrics   the statistics of a node as Prometheus text
//!   probes    whether a node is alive, ready for requests, and may stop
//! ```
//!
//! None of these waits or reads a clock: `socket` reads the requests and sends them to the shards, and `health` collects
//! the inputs of the probes.

pub(crate) mod body;
pub(crate) mod cluster;
mod event_source;
mod health;
pub(crate) mod hosts;
pub(crate) mod login;
pub(crate) mod metrics;
pub(crate) mod probes;
pub(crate) mod query;
pub(crate) mod redirect;
pub mod reply;
pub(crate) mod requests;
pub mod route;
pub(crate) mod scan;
pub(crate) mod socket;
pub mod transaction;

pub(crate) use health::obstacle;

/// The status page. It loads data only from the node that serves it.
pub(crate) const PAGE: &str = include_str!("http/page.html");
/// The script of the status page.
pub(crate) const PAGE_SCRIPT: &str = include_str!("http/page.js");
/// The description of this interface in OpenAPI 3.1.
pub(crate) const OPENAPI: &str = include_str!("http/openapi.json");

#[cfg(test)]
mod tests;
