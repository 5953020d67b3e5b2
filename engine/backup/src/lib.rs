//! The format of backups, and the decisions of a backup and of a restore. This crate does no I/O but that of the storage
//! engine which it is given, so the simulator runs it too.
//!
//! A backup consists of **bases**, each with the stored rows of one shard at one index, and of a sequence of **log objects**
//! with the committed entries of all shards. A log object also has **cuts**: one index per shard, which together were the
//! cluster's state at one instant.
//!
//! ```text
//!   shipper    what a backup process asks the cluster, and what it stores
//!   catalog    what the names of the objects say: the restorable instants, and the objects to prune
//!   plan       the cluster that a restore makes
//!   rebuild    the state of one shard at a cut
//!   audit      the intact ways to a cut
//!   header     the cuts of a log object, and the chains that lead to them
//!   names      the names of objects
//!   section    rows and entries as bytes
//!   seal       objects as bytes, encrypted or with checksums
//! ```
//!
//! The last four are a stored format, which every later release must read.
//!
//! **Internal:** any release may change this crate.

// Items that are public only for the neighbouring crates need no documentation.
#![allow(missing_docs)]

pub mod audit;
pub mod catalog;
pub mod header;
pub mod names;
pub mod plan;
pub mod rebuild;
pub mod seal;
pub mod section;
pub mod shipper;

/// The reason why the bytes of an object cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error("it is no object of a RingKV backup")]
    Foreign,
    #[error("it is cut short")]
    Cut,
    #[error("it was changed or renamed, or belongs to another backup")]
    Changed,
    #[error("its content is malformed")]
    Malformed,
}
