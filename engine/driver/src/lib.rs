//! The I/O of a node: connections, log writes and storage threads.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod data_dir;
pub mod driver;

use engine_base::{config, host, width};
use engine_core::{convert, core, pipeline, transaction};
use engine_machine::{access, cluster, machine, scripting};
use engine_rocks::store;

/// Locks a mutex. Poisoning does not matter, because a panic ends the process.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
