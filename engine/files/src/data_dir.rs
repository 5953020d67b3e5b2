//! The data directory of a node, and what is decided from it at a start.
//!
//! ```text
//!   IDENTITY             identity       whose data it is; claimed by one process at a time
//!                        founding       whether a new directory takes part in founding its cluster
//!                        standing       whether its cluster has continued without it
//!   MAY_FOUND            permission     the permission to found a cluster, until it is used
//!   MOVED                identity       an operator has confirmed that the node has moved to a new address
//!   cluster.map          map_file       the newest cluster map that the node knows
//!   replaced-…           contents       former contents, kept when they were replaced as a whole
//!   regrouping/          regroup        the logs for another number of cores, until they are in place
//!   RESTORING            identity       a restore has not finished
//!   RUNS                 runs           the processes that this node has been and met; its former addresses
//!   UNDONE               undone         recoveries that were undone
//!   USERS_UNKNOWN        users_mark     the saved map may have outdated users
//!   core-0/              replica_dirs   the folders of a core's replicas, and those that were set aside
//!     wal/OWNER          log_owner      whether the log is the one that this core wrote
//!     wal/STAMP          stamp          whether its files are a copy
//!     shard-3/OWNER      replica_owner  whether the replica is this node's
//!     shard-3/MEMBERS    roster         the members of a replica's group, in case its database cannot be opened
//!     shard-3/snapshots  snapshot       snapshots taken here, and being received
//!     draft-shard-7/     split_copy     a replica that is being made from that of the shard it is split from
//! ```
//!
//! `start_plan` decides which replicas a core starts with, and `damage` what it does about those that are damaged.
//! `offline` is for operators, while the node is stopped. `replica_dirs` and `offline` open storage engines,
//! so they are in the crate of the driver.

pub mod contents;
pub mod damage;
pub mod founding;
pub mod identity;
pub mod lineage;
pub mod listing;
pub mod log_owner;
pub mod map_file;
pub mod permission;
pub mod regroup;
pub mod replica_owner;
pub mod roster;
pub mod runs;
pub mod snapshot;
pub mod split_copy;
pub mod stamp;
pub mod standing;
pub mod start_plan;
pub mod undone;
pub mod users_mark;
