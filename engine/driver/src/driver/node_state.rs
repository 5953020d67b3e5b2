//! State shared by all threads of a node: whether it is starting, serving or stopping, its connection
//! limits, and its statistics.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use super::anonymous::Anonymous;
use super::client_memory::ClientMemory;
use super::cpu::Loops;
use super::load::Loads;
use super::messages::Hub;
use super::meter::{Meter, PerCore};
use super::overview::History;
use crate::cluster::routes::{Link, Routes};
use crate::data_dir::roster::Rosters;
use crate::data_dir::runs::Runs;
use crate::host::descriptors::Share;
use crate::store::{RocksShared, ValueFileStats};
use crate::width::u64_of;

/// State shared by all threads of a node.
#[derive(Default)]
pub struct NodeState {
    is_serving: AtomicBool,
    is_stopping: AtomicBool,
    /// True if this node has no contact to the others, and one of them has refused its certificate as that of a removed node.
    pub(super) is_revoked: AtomicBool,
    /// Number of cores that have answered their last requests.
    pub(super) drained_cores: AtomicU32,
    /// The limit from the configuration, and that from the number of open files on the host.
    connections_max: AtomicUsize,
    connections_affordable: AtomicUsize,
    refused_max: AtomicUsize,
    /// The client connections that have not logged in yet.
    pub anonymous: Anonymous,
    /// The memory of all client connections.
    pub client_memory: Arc<ClientMemory>,
    /// Latency and errors of client requests.
    pub meters: PerCore<Meter>,
    /// The load of the shards, and the busiest keys.
    pub loads: Loads,
    /// The CPU time and the delays of the event loops.
    pub loops: Loops,
    /// The last minutes, for the status page.
    pub(super) history: History,
    /// The subscriptions of all Redis connections.
    pub messages: Arc<Hub>,
    /// The texts of scripts and functions that this node has seen.
    pub(super) scripts: super::script_calls::Known,
    /// The writes that were slowed down.
    pub slowed_writes: super::pressure::SlowedWrites,
    /// Size of the files that only snapshots keep.
    pub(super) snapshot_bytes: AtomicUsize,
    /// The ways to the other nodes.
    pub(super) routes: Arc<Mutex<Routes>>,
    pub(super) attempts: Arc<super::pending_connections::Attempts>,
    /// Number of connections that the peer port has accepted.
    pub peer_accepts: AtomicU64,
    /// Number of `CROSSSLOT` errors, while they keep coming.
    pub cross_slot_errors: AtomicU64,
    /// What each core uses of the budgets of the node.
    pub(super) uses: PerCore<super::shares::Use>,
    /// This process, and those of the other nodes.
    pub runs: Arc<Mutex<Runs>>,
    /// The rosters before the start. Those on the disk go back while the replicas replay their logs.
    pub(super) first_rosters: OnceLock<Arc<Rosters>>,
    /// The scrub of the files outside of the storage engines.
    pub(super) scrubs: super::scrub::Scrubs,
    /// Unset with an engine other than RocksDB.
    pub(super) stores: OnceLock<RocksShared>,
}

impl NodeState {
    /// Notes that all cores serve requests now.
    pub fn serve(&self) {
        self.is_serving.store(true, Ordering::SeqCst);
    }

    /// Notes that the process is shutting down.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    /// Returns the current state of the node.
    pub fn get(&self) -> State {
        match (self.is_stopping.load(Ordering::SeqCst), self.is_serving.load(Ordering::SeqCst)) {
            (true, _) => State::Stopping,
            (false, true) => State::Serving,
            (false, false) => State::Starting,
        }
    }

    /// Returns the state of the link to each other node.
    pub fn links(&self) -> Vec<Link> {
        crate::lock(&self.routes).links()
    }

    /// Returns the limit on client connections.
    pub fn connections_max(&self) -> usize {
        let affordable = self.connections_affordable.load(Ordering::Relaxed);
        self.connections_max.load(Ordering::Relaxed).min(affordable)
    }

    /// Sets the configured limit on client connections. Open ones stay.
    pub fn set_connections_max(&self, connections: usize) {
        self.connections_max.store(connections, Ordering::Relaxed);
    }

    /// Returns the number of connections beyond the limit that may be open at the same time to receive a
    /// refusal.
    pub(crate) fn refused_max(&self) -> usize {
        self.refused_max.load(Ordering::Relaxed)
    }

    /// Sets the limits on client connections that follow from the number of open files on the host.
    pub fn afford(&self, share: &Share) {
        self.connections_affordable.store(share.connections_affordable, Ordering::Relaxed);
        self.refused_max.store(share.refused, Ordering::Relaxed);
    }

    /// Sets the source of [`Self::value_stats`], once.
    pub fn set_stores(&self, shared: RocksShared) {
        assert!(self.stores.set(shared).is_ok(), "a node opens its storage engine once");
    }

    /// Returns the statistics of the node's value files.
    pub fn value_stats(&self) -> ValueFileStats {
        let mut stats =
            self.scrubs.add_to(self.stores.get().map(RocksShared::value_stats).unwrap_or_default());
        stats.snapshot_bytes = u64_of(self.snapshot_bytes.load(Ordering::Relaxed));
        stats
    }
}

/// Phase in the life of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Some cores do not serve requests yet.
    Starting,
    /// The node serves requests.
    Serving,
    /// The node is shutting down.
    Stopping,
}

impl State {
    /// Returns the name of the state in answers to clients.
    pub fn word(self) -> &'static str {
        match self {
            State::Starting => "starting",
            State::Serving => "serving",
            State::Stopping => "stopping",
        }
    }
}

/// The current step of the start, as text for operators. All clones share the same text.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<String>>);

impl Progress {
    /// Sets the current step.
    pub fn set(&self, doing: impl Into<String>) {
        *crate::lock(&self.0) = doing.into();
    }

    /// Returns what the node does now.
    pub fn get(&self) -> String {
        crate::lock(&self.0).clone()
    }
}
