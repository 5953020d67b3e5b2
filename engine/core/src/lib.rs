//! The logic of one core, and the files of a node.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod blocking;
pub mod convert;
pub mod core;
pub mod data_dir;
pub mod transaction;

use engine_base::{config, host, store, width};
use engine_machine::{access, cluster, machine, scripting};
