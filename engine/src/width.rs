//! Conversions between lengths in memory and 64-bit numbers.

pub use engine_node::width::{u64_of, usize_of};
