//! The configuration, the host, and the interface of storage engines.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod config;
pub mod host;
pub mod store;
pub mod width;
