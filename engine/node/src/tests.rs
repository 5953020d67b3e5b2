//! Tests of lower crates that need RocksDB or a front end.

mod access;
mod hash_order;
