//! Nodes that start, stop or come back while clients keep working, and addresses at which another cluster answers.

#[path = "identity/addresses.rs"]
mod addresses;
#[path = "identity/copies.rs"]
mod copies;
#[path = "identity/founding.rs"]
mod founding;
#[path = "identity/restarts.rs"]
mod restarts;
#[path = "identity/runs.rs"]
mod runs;
#[path = "identity/users.rs"]
mod users;
