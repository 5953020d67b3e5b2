//! Authentication and authorization, the same for all ports.
//!
//! ```text
//!   rules         a user as Redis ACL rules
//!   permission    what each request needs, and whether a user has it
//!   users         the users of the cluster map, and changes to them
//!   guard         the users of a running node, and the identity of each connection
//!   watch         whether those users are current
//!   audit         the audit log, and ACL LOG
//!   authority     issues certificates
//! ```
//!
//! Invariant: a request is checked once, at the port where it enters the cluster. A node forwards it under the node's own
//! identity, which has all permissions.

pub mod audit;
pub mod authority;
mod guard;
pub mod permission;
pub mod rules;
pub mod users;
pub mod watch;

pub use guard::{Caller, Guard};
pub use permission::Denial;
pub use rules::User;
