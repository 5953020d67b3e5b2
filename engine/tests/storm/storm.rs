//! Modules of `cluster_storm.rs`, which describes them.

mod abuse;
mod access;
mod fault;
mod journal;
mod links;
mod load;
mod lock;
mod pipeline;
mod plan;
mod probe;
mod random;
mod reshape;
mod restart;
mod rot;
mod shared;
mod site;
mod visitor;
mod watch;

pub use fault::{Active, Fault};
pub use journal::{Journal, Who};
pub use load::{Load, shown};
pub use plan::Plan;
pub use reshape::{check_replicas, settled_map};
pub use shared::Shared;
pub use site::{Site, allow_many_descriptors};
