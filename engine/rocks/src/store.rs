//! The storage engines: [`engine_base::store`], and RocksDB.

pub mod rocks;

pub use engine_base::store::*;
pub use rocks::{RocksConfig, RocksEngine, RocksShared, ValueFileStats, ValuesConfig};
