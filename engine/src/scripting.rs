//! Runs Lua scripts on the state of a leader, and turns them into ordinary programs.

pub use engine_node::scripting::{Done, Receivers, Runner, Task};

/// The stored scripts and functions, and the commands `SCRIPT` and `FUNCTION` on them.
pub mod library {
    pub use engine_node::scripting::library::program;
}
