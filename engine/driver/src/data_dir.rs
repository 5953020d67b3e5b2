//! The data directory: [`engine_core::data_dir`], and its parts that open storage engines.

pub mod kept_log;
pub mod offline;
pub mod replay_file;
pub mod replica_dirs;

pub use engine_core::data_dir::*;

#[cfg(test)]
mod tests;
