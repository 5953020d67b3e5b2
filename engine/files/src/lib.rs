//! The files of a node, and the decisions at a start.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod data_dir;

use engine_base::{config, host, store, width};
use engine_machine::{cluster, machine};
