//! Authentication and authorization, the same for all ports.

pub use engine_node::access::{Caller, Denial, Guard, User};

/// The audit log, and the recent denials for `ACL LOG`.
pub mod audit {
    pub use engine_node::access::audit::{Audit, Incident, Source, UNKNOWN, action_of_command, action_of_op};
}

/// The certificate authority of a cluster.
pub mod authority {
    pub use engine_node::access::authority::{CERTIFICATE_DAYS, Issued, create, issue};
}

/// What each request needs, and whether a user has it.
pub mod permission {
    pub use engine_node::access::permission::{CATEGORIES, Checked, Denial, MANAGE, METRICS, in_category};
}

/// A user, and the rules of `ACL SETUSER` that describe it.
pub mod rules {
    pub use engine_node::access::rules::{KeyUse, User, hide_password, password_rule, shown};
}

/// The users of a cluster, and changes to them.
pub mod users {
    pub use engine_node::access::users::{ADMIN, DEFAULT, USER_BYTES_MAX, all, check_name, remove, set};
}
