//! The steps of blocking commands and of transactions across shards, and the conversions that they share with a core.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod blocking;
pub mod convert;
pub mod transaction;

#[cfg(test)]
use engine_base::store;
use engine_base::{config, width};
use engine_files::data_dir;
use engine_machine::{cluster, machine};
