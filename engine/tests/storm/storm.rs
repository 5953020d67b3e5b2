//! Modules of `cluster_storm.rs`, which describes them.

mod abuse;
mod access;
mod collections;
mod copies;
mod damage;
mod databases;
mod drawn;
mod fault;
mod journal;
mod links;
mod load;
mod lock;
mod migration;
mod pipeline;
mod plan;
mod probe;
mod random;
mod reshape;
mod restart;
mod shared;
mod site;
mod transactions;
mod verify;
mod visitor;
mod watch;

pub use damage::has_values;
pub use drawn::DRAWN;
pub use fault::{Active, Fault};
pub use journal::{DAMAGE, Journal, Who};
pub use load::Load;
pub use plan::Plan;
pub use reshape::{check_replicas, settled_map};
pub use shared::Shared;
pub use site::Site;
pub use transactions::{TRANSACTIONS, restore_at_random};
pub use verify::verify;
