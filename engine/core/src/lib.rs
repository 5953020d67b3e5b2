//! The logic of one core.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod core;

pub use engine_files::data_dir;
pub use engine_steps::{blocking, convert, pipeline, transaction, view};

use engine_base::{config, host, store, width};
use engine_machine::{access, cluster, machine, scripting};
