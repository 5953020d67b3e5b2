//! The storage engine on RocksDB, with its value files.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod store;

use engine_base::{host, width};
