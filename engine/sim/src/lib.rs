//! The simulator of whole clusters.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod sim;

use engine_base::{config, host, store, width};
use engine_core::{blocking, convert, core, data_dir, pipeline, transaction};
use engine_machine::{access, cluster, machine, scripting};
