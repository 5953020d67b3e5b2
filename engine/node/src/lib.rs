//! A running node: drivers, front ends and the server. The command line reaches all lower layers through this crate.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod data_dir;
pub mod driver;
pub mod frontends;
pub mod server;

pub use engine_base::{config, host, width};
pub use engine_core::{blocking, convert, core, transaction};
pub use engine_machine::{access, cluster, machine, scripting};
pub use engine_rocks::store;

/// Locks a mutex. Poisoning does not matter, because a panic ends the process.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
