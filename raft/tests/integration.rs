//! All tests of Raft's interface. They are one binary, because each would compile the generic node again.

#[path = "paper/node.rs"]
mod node;

mod distrust;
mod paper;
mod properties;
mod quorum;
mod replacement;
mod scripts;
mod thesis;
