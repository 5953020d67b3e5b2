//! Builds Luau so that its errors use `longjmp`.
//!
//! By default they are C++ exceptions. Nodes are built with `panic = "abort"`, and there an exception that
//! reaches a Rust frame ends the process.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // The pseudo-indices in `mlua-sys` are derived from this stack size.
    luau0_src::Build::new().use_longjmp(true).set_max_cstack_size(1_000_000).build().print_cargo_metadata();
    // GNU ld, the default on ARM64, reads each library once. So these two must also follow the compiler, which uses them.
    println!("cargo:rustc-link-lib=static=luaubytecode");
    println!("cargo:rustc-link-lib=static=luaucommon");
}
