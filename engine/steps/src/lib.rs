//! What takes several requests: pipelines, blocking commands, transactions across shards, and the reading of views. Also
//! the conversions that they share with a core.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod blocking;
pub mod convert;
pub mod pipeline;
pub mod transaction;
pub mod view;

use engine_base::{store, width};
use engine_files::data_dir;
use engine_machine::{cluster, machine, scripting};
