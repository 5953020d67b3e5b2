//! Compiles the file system through which RocksDB reads its tables (`src/store/rocks/tables.cc`).

use std::env;
use std::path::Path;

#[path = "../build.rs"]
mod library_path;

const SOURCE: &str = "src/store/rocks/tables.cc";

fn main() {
    library_path::main();
    println!("cargo::rerun-if-changed={SOURCE}");
    let rocksdb = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys names its sources");
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        // A prebuilt RocksDB may lack the type information of its classes.
        .flag("-fno-rtti")
        .define("NDEBUG", None)
        .flag("-isystem")
        .flag(Path::new(&rocksdb).join("rocksdb/include"))
        .file(SOURCE)
        .compile("ringkv_tables");
}
