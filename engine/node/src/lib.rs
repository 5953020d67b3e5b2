//! A running node: the front ends and the server. The command line reaches all lower layers through this crate.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod frontends;
pub mod server;

pub use engine_base::{config, host, width};
pub use engine_core::{blocking, convert, core, pipeline, transaction};
pub use engine_driver::{data_dir, driver};
pub use engine_machine::{access, cluster, machine, scripting};
pub use engine_rocks::store;

use engine_driver::lock;

#[cfg(test)]
mod tests;
