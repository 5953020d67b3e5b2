//! Nodes that start, stop or come back while clients keep working, and addresses at which another cluster answers.

#[path = "identity/addresses.rs"]
mod addresses;
#[path = "identity/restarts.rs"]
mod restarts;
#[path = "identity/users.rs"]
mod users;
