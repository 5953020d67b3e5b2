//! The replicated state machine, the cluster map, users, and scripts.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod access;
pub mod cluster;
pub mod machine;
pub mod scripting;

use engine_base::{config, host, store, width};
