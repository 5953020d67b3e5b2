//! Starts real clusters of `ringkv` processes on loopback, with real files, for the tests in this directory.
//!
//! ```text
//!   settings   settings of a test's cluster → one configuration file per node
//!   cluster    a set of nodes; waits for leaders and for replicas to catch up
//!     node     one process: start, kill -9, SIGTERM, SIGSTOP, memory, exit, log
//!     status   status report of a node
//!     turn     which clusters may run at the same time
//!   command    runs a program; its exit code and output
//!   soak       more rounds, and goals on time, for `tools/test --soak`
//!   secured    a cluster from `ringkv init --out`, with certificates or a secret
//!   backup     the commands of an operator who backs a cluster up, and restores it
//!     process  a program that runs beside the nodes
//!     s3       an S3 server on loopback
//!   forge      invalid frames, and a kernel without io_uring
//!   fake_peer  messages to the peer port from a process that is not a node
//!   relay      interruptible connections between a node and the others
//!   wire       the binary protocol on a plain blocking socket, for unusual requests
//!   clock      clocks that are wrong or stop
//!   small_disk disks that can be filled
//!   quiet_disk waits for the disk work of earlier tests
//!   host_names host names that only one test knows
//!   hosts      a network namespace for each node, with links that can be cut
//!   redis      the Redis protocol on a plain blocking socket
//!   strace     system calls of nodes, and injected errors
//!   files      the repository, temporary directories, and the files of a node: sizes, copies, damage
//!   walread    the log of a node that is down
//!   library    the client library on a separate executor
//!   groups     members of groups, and changes to them
//!   topology   the cluster map: nodes, placement of shards, moves
//!   load       clients that work and record their operations
//!   failure    what a client knows about an operation without an answer
//!   transactions  transfers and lists across shards, and their checks; transaction_load runs them
//!   register   conversion between numbers and values
//! ```
//!
//! Invariants: every process started here ends with its [`Node`] or `Process`, whether the test passes, fails or is
//! killed; every wait has a deadline and a condition; ports are outside the kernel's range for outgoing
//! connections.

mod backup;
mod clock;
mod cluster;
mod command;
mod deadline;
mod failure;
mod fake_peer;
mod files;
mod forge;
mod groups;
mod held;
mod host_names;
mod hosts;
mod library;
mod load;
mod node;
mod ports;
mod process;
mod quiet_disk;
mod redis;
mod register;
mod relay;
mod s3;
mod secured;
mod settings;
mod small_disk;
mod soak;
mod source;
mod status;
mod strace;
mod topology;
mod transaction_load;
mod transactions;
mod turn;
mod walread;
mod wire;

pub use backup::{Operator, now_ms, patient_client, until_option};
pub use clock::{HostClock, TestClock, clocks_missing};
pub use cluster::Cluster;
pub use command::{RINGKV, S3_SECRET, Said, command};
pub use deadline::{SOON, until, within};
pub use failure::{Failure, Outcome, is_closed, redis_failure};
pub use fake_peer::FakePeer;
pub use files::{bytes_below, copy, files_below, flip_byte, repository, scratch};
pub use forge::{Forge, confine, limit_locked_memory};
pub use groups::{Groups, voters};
pub use held::Held;
pub use host_names::HostNames;
pub use hosts::Hosts;
pub use library::{with_client, with_config};
pub use load::{Load, LoadConfig, Outage, assert_kept, put_in_parallel, read_back, write_kept};
pub use node::{Node, Signal};
pub use ports::free as free_ports;
pub use process::{Process, raise_open_files, send_signal};
pub use quiet_disk::wait_for_quiet_disk;
pub use redis::{Redis, encode_command, error_of, keys_of, text_of};
pub use register::{noise, token_of, value_of};
pub use relay::Relay;
pub use s3::S3;
pub use secured::{Secured, exchange, frames_of, replies_of};
pub use settings::{LEADERS_STAY, MIB, Settings};
pub use small_disk::SmallDisk;
pub use soak::{extent, from_environment, is_soak, time_limit};
pub use source::{RandomWriter, Source, load_command};
pub use strace::{Call, Strace, Trace};
pub use topology::{Topology, assert_slots_have_one_owner, cut_at, move_to};
pub use transaction_load::TransactionLoad;
pub use transactions::{Lists, Transactor, await_no_locks, insist};
pub use walread::read_log;
pub use wire::{Incoming, Wire, get_op, key_in, put_op, shard_of};
