//! Simulates whole clusters in one thread and on simulated time: the production machines
//! ([`Core`](crate::core::Core) with its log, and the state machines) run on disks, networks and clocks that
//! fail according to a seed, and checkers run after every turn. `README.md` of this crate explains how to
//! run it and what it has found.
//!
//! ```text
//!   plan       parameters drawn from the seed: shape of the cluster, faults and their strength
//!   features   the larger parts that a seed draws; meetings counts which events meet which states
//!   world      the event queue; node, perform, network and chaos replace the production drivers
//!   store      the engine of a replica; files and collector are its value files and their collection
//!   workload   clients with sessions, retries and a history; bursts make their puts share entries
//!   queues     clients that use collections, scripts and blocking pops, and their checkers
//!   commands   random commands from the table of Redis, also used by tests of real clusters
//!   overload   runs with more writes than the cluster can apply; costs sets the speed of each core
//!   links      single links that stay broken, and the routes of each node around them
//!   users      an operator who adds and removes users, and the watch of each node over them
//!   backup     a backup process with its store, restores of its cuts, and the clusters made from them
//!   watchers   clients that watch and list keys, and their checkers
//!   transactions  clients and coordinators of transactions across shards; cycles checks their history
//!   dumps      dumps of one instant, and loads that raise the versions
//!   scale      large clusters without faults, whose CPUs, disks and links take measured times
//!   oracle     one checker per property, called with the changes of each turn
//!   history    linearizability of the clients' history, also used by tests of real clusters
//! ```
//!
//! Invariant: a run depends only on its seed and options. Nothing here reads a clock, and nothing iterates
//! over a hash table in an order that could matter.

mod backup;
mod bursts;
mod chaos;
mod client;
mod clock;
mod collector;
pub mod commands;
mod confusion;
mod contents;
mod convergence;
mod costs;
pub mod cycles;
mod describe;
mod dumps;
mod expiring;
mod features;
mod files;
mod folders;
mod full_disks;
mod growth;
mod harm;
pub mod history;
mod holes;
mod links;
mod loss;
mod meetings;
mod network;
mod node;
mod old_disks;
mod operators;
mod oracle;
mod overload;
mod perform;
mod plan;
mod probes;
mod queues;
mod reads;
mod regroup;
mod requests;
mod rng;
mod rot;
pub mod scale;
mod scripts;
mod snapshots;
mod stalls;
mod store;
mod streams;
pub mod trace;
mod transactions;
mod users;
mod watchers;
mod workload;
mod world;

use std::sync::Arc;

use raft::ConfState;
use raft::testing::checker::Violation;
use tracing_subscriber::util::SubscriberInitExt;

use crate::machine::{Machine, SessionLimits};
use crate::store::StorageEngine;

pub use features::Feature;
pub use meetings::Meetings;
pub use plan::{Plan, SECOND};

/// Options of one run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed, which determines the whole run.
    pub seed: u64,
    /// Simulated seconds with faults, before all faults are repaired.
    pub seconds: u64,
    /// True to print every event.
    pub trace: bool,
    /// Command that repeats the run, for the report of a failure.
    pub rerun: String,
}

impl Options {
    /// Returns the default options for a seed.
    pub fn new(seed: u64) -> Options {
        Options { seed, seconds: SECONDS, trace: false, rerun: format!("tools/sim --seed {seed} --trace") }
    }
}

/// Default number of simulated seconds with faults.
pub const SECONDS: u64 = 30;

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Hash of all events.
    pub hash: u64,
    /// Simulated time in nanoseconds.
    pub simulated_ns: u64,
    /// Number of client operations that were answered.
    pub operations: u64,
    /// Numbers of interesting events.
    pub counts: Counts,
    /// The failed property, if any, with the information needed to investigate it.
    pub failure: Option<Failure>,
}

/// A property that was violated.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The property and the contradiction.
    pub violation: Violation,
    /// Report for people: the final state, the last events and the command that repeats the run.
    pub text: String,
}

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Numbers of interesting events: a simulator that never produces them proves nothing.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counts {
            /// Adds the numbers of another run.
            pub fn add(&mut self, other: &Counts) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

counts! {
    /// Turns of all cores.
    turns,
    /// Entries committed in all shards.
    committed,
    /// Processes crashed.
    crashes,
    /// Partitions.
    partitions,
    /// Snapshots installed.
    snapshots_installed,
    /// Nodes whose disks were erased.
    wiped,
    /// Disks with damage in flushed data.
    damaged,
    /// Refused starts, because a log or a replica was missing or misplaced.
    refused,
    /// Membership changes that were requested and started.
    member_changes,
    /// Nodes that joined the running cluster.
    joined,
    /// Shards that were split.
    cut,
    /// Complete cluster maps that arrived at other nodes.
    maps,
    /// Changes of the cluster map that arrived at other nodes.
    map_changes,
    /// Messages that no correct node sends.
    absurd,
    /// Values that were applied with their place in the log.
    values_logged,
    /// Reads from value files that were in flight while other events happened.
    values_read,
    /// Bytes of values that collectors have copied.
    moved_bytes,
    /// Bundles that were committed.
    bundles,
    /// Puts in these bundles.
    bundled_puts,
    /// Compressed values in committed entries.
    compressed,
    /// Writes that waited at the gate of a shard.
    writes_waited,
    /// Writes that were refused there.
    writes_refused,
    /// Reports of followers with a backlog that arrived at other nodes.
    backlog_reports,
    /// Stored values that were damaged.
    values_damaged,
    /// Committed entries with the results of a program that their leader has computed.
    computed,
    /// Cuts of a backup that were restored.
    cuts_restored,
    /// Those of them in which a shard was restored from the base of its parent.
    cuts_through_parent,
    /// Shards that were restored from another base than their own, because objects had decayed.
    backup_detours,
    /// Gaps in the entries of a backup.
    backup_gaps,
    /// Events that watchers have taken.
    watch_events,
    /// Resets among them.
    watch_resets,
    /// Keys that listings have returned.
    keys_listed,
    /// Runs that have continued on a restored cluster.
    runs_continued,
    /// Transactions on several shards whose clients have seen them commit.
    transactions,
    /// Coordinators that leaders have started for old parts and decisions.
    resolvers,
    /// Transactions of connections that have read several shards without a lock.
    reads_across,
    /// Keys that have moved to another Redis database.
    keys_moved,
    /// Dumps that were completed.
    dumps,
    /// Raises of the versions that shards have confirmed.
    raises,
    /// Starts with another number of cores.
    regroupings,
}

/// Runs one simulated cluster to the end.
pub fn run(options: &Options) -> Report {
    run_changed(options, |_| {})
}

/// Like [`run`], with what `change` makes of the seed's plan.
pub fn run_changed(options: &Options, change: impl FnOnce(&mut Plan)) -> Report {
    trace::begin(options.seed, options.rerun.clone(), options.trace);
    // The log lines of the nodes say why they decide as they do.
    let lines = || tracing_subscriber::fmt().without_time().with_ansi(false).with_writer(std::io::stderr);
    let _lines = options.trace.then(|| lines().set_default());
    meetings::begin();
    #[cfg(feature = "mutations")]
    mutate_log();
    let mut plan = Plan::new(options.seed, options.seconds.saturating_mul(SECOND));
    change(&mut plan);
    let mut world = world::World::new(options.seed, plan);
    let verdict = judge(&mut world);
    let (mut simulated_ns, mut operations, mut counts) = world.account();
    let verdict = verdict.and_then(|()| {
        let Some(restored) = world.restore()? else { return Ok(()) };
        world = restored;
        let verdict = judge(&mut world).and_then(|()| world.oracle.check_kept());
        let (later_ns, later_operations, later_counts) = world.account();
        (simulated_ns, operations) = (simulated_ns + later_ns, operations + later_operations);
        counts.add(&Counts { runs_continued: 1, ..later_counts });
        verdict
    });
    let failure = verdict.err().map(|violation| {
        let text = trace::report(&violation.to_string()).unwrap_or_default();
        Failure { violation, text: format!("final state:\n{}{text}", world.describe()) }
    });
    // Drop the cluster before the trace ends, so that a panic in a destructor is also reported with its seed.
    drop(world);
    Report { hash: trace::end(), simulated_ns, operations, counts, failure }
}

impl world::World {
    /// Returns the simulated time, the number of operations answered, and the event numbers.
    fn account(&mut self) -> (u64, u64, Counts) {
        self.counts.cut = u64::from(self.oracle.shards() - 1 - self.setup.plan.shards);
        let committed = |shard| self.oracle.committed(shard) - self.oracle.start;
        self.counts.committed = (0..self.oracle.shards()).map(committed).sum();
        let oracle::Tally { bundles, bundled_puts, compressed, computed, .. } = self.oracle.shared.tally;
        (
            self.now,
            self.workload.answered,
            Counts { bundles, bundled_puts, compressed, computed, ..self.counts },
        )
    }
}

/// Runs one cluster to its end.
fn judge(world: &mut world::World) -> oracle::Verdict {
    let verdict = world.run().or_else(|violation| world.excuse(violation));
    // What an engine has reported is the cause of anything that followed in the same event.
    oracle::value_files::verdict().and(verdict)
}

/// Passes the active mutation on to the log, which has a switch of its own.
#[cfg(feature = "mutations")]
fn mutate_log() {
    use raft::mutation::Mutation as Fault;
    use wal::mutation::Mutation;
    let pairs = [
        (Fault::ServeTruncatedEntry, Mutation::ServeTruncatedEntry),
        (Fault::HoleHidesVote, Mutation::HoleHidesVote),
    ];
    wal::mutation::set(pairs.into_iter().find_map(|(added, own)| added.is_active().then_some(own)));
}

/// Opens a state machine in the same way as a starting node.
fn open_machine(engine: Arc<dyn StorageEngine>, founders: &ConfState, limits: SessionLimits) -> Machine {
    let machine = Machine::open_with_limits(engine, founders.clone(), limits);
    machine.expect("a simulated engine holds what a machine wrote")
}
