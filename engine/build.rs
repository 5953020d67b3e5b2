//! Lets the binaries of this crate find a prebuilt RocksDB when they start.
//!
//! `librocksdb-sys` links the shared library in `ROCKSDB_LIB_DIR`, but does not record that directory in the binary.

use std::env;

/// Also called by the build script of `engine/rocks`.
pub fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    // The same rule as in the build script of `librocksdb-sys`.
    let is_compiled =
        env::var("ROCKSDB_COMPILE").is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    if let Ok(directory) = env::var("ROCKSDB_LIB_DIR")
        && !is_compiled
    {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{directory}");
    }
}
