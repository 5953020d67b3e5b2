//! The cluster map, and who changes it.
//!
//! ```text
//!   topology     the map as replicated state: the changes it may go through, each an epoch
//!   level        what all nodes of the cluster understand
//!   controller   decides the next change, on the node that leads the meta shard
//!   moves        new addresses of nodes that the map does not have yet
//!   placement    where shards belong: slots, nodes, cores, preferred leaders
//!   recovery     how the cluster continues after a majority of its disks was lost
//!   removed      the nodes that have left, whose certificates are revoked
//!   replica_id   the names of a replica, by node, shard and generation
//!   replicas     how the number of replicas follows the number of nodes
//!   settings     what operators set for the whole cluster
//!   backup       the backup process of the cluster, and its requests
//!   backlog      how far the replicas of a node are behind
//!   routes       whether a node connects to another one directly, or through a relay
//!   stop_check   whether a node may stop without costing a shard its majority
//!   tag          the first byte of each kind of log entry
//!   timeline     which history of the cluster's data a node has
//! ```
//!
//! How the map reaches the other nodes is in `core`, the file that keeps it in `data_dir`.

pub mod backlog;
pub mod backup;
pub mod controller;
pub mod level;
pub mod moves;
pub mod notifications;
pub mod placement;
pub mod recovery;
pub mod removed;
pub mod replica_id;
pub mod replicas;
pub mod routes;
pub mod settings;
pub mod stop_check;
pub mod tag;
pub mod timeline;
pub mod topology;
