//! Nodes that start, stop or come back while clients keep working, and addresses at which another cluster answers.

#[path = "identity/restarts.rs"]
mod restarts;
