//! A group of nodes, their disks and the network between them, driven step by step and watched by every checker.
//!
//! Invariant: after every public call, each node's own invariants and all safety properties hold; otherwise
//! the call panics with the violation.

mod effects;
mod members;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::checker::{
    Configurations, Cursors, ElectionSafety, LeaderCompleteness, LogMatching, ReadFreshness,
    StateMachineSafety,
};
use super::describe::describe_message;
use super::disk::Disk;
use crate::config::Config;
use crate::entry::{ConfState, Entry, SnapshotMeta};
use crate::error::{ProposeError, ReadError, StepError};
use crate::message::{Message, MessageBody};
use crate::raw_node::RawNode;
use crate::ready::{ReadStart, ReadState};
use crate::storage::MemStorage;
use crate::types::{Index, Nanos, NodeId, Term};

use watch::must_hold;

/// One node with its disk, its clock and what the test observed of it.
#[derive(Debug)]
pub struct Host {
    config: Config,
    node: Option<RawNode<MemStorage>>,
    /// The disk of the node, whether or not the node runs.
    pub disk: Disk,
    clock: Nanos,
    incarnation: u64,
    observed: Index,
    /// Reads that got their index.
    pub read_states: Vec<ReadState>,
    /// Reads that were dropped.
    pub reads_dropped: Vec<u64>,
    /// Followers that were reported to need a snapshot.
    pub snapshots_needed: Vec<NodeId>,
    /// The snapshot to be installed.
    pub installing: Option<SnapshotMeta>,
    /// Entries applied since the start.
    pub applied: Vec<Entry>,
    /// True if the node was destroyed for good.
    destroyed: bool,
}

impl Host {
    /// True if the node was never started.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.incarnation == 0
    }
}

/// The checkers of the safety properties.
#[derive(Debug)]
pub struct Checkers {
    /// One leader per term.
    pub elections: ElectionSafety,
    /// Logs agree up to a common entry.
    pub logs: LogMatching,
    /// Leaders hold what was committed.
    pub leaders: LeaderCompleteness,
    /// The same is applied everywhere.
    pub machines: StateMachineSafety,
    /// Reads see what was committed.
    pub reads: ReadFreshness,
    /// Quorums of consecutive configurations meet.
    pub configurations: Configurations,
    /// Cursors never fall.
    pub cursors: Cursors,
}

/// A group under test.
#[derive(Debug)]
pub struct Cluster {
    founding: ConfState,
    /// The configuration of a new node that is no founder.
    pub fresh: ConfState,
    hosts: BTreeMap<NodeId, Host>,
    /// Messages in flight, oldest first. Tests may reorder, drop and copy them.
    pub wire: Vec<Message>,
    /// Directed links that lose everything.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// The checkers that observe every step.
    pub checkers: Checkers,
    /// True if snapshots are sent and installed as soon as they are requested.
    pub auto_snapshots: bool,
    /// The delivered messages, if a script asked for them.
    pub(super) trace: Option<Vec<String>>,
    led: BTreeSet<(NodeId, Term)>,
    seed: u64,
}

impl Cluster {
    /// Creates a group with these founding members. The founders run, with an empty log unless `disks` holds
    /// one; the other nodes must be [started](Cluster::start) when they are needed.
    ///
    /// # Panics
    /// If a configuration or a disk is not valid.
    #[must_use]
    pub fn new(
        configs: Vec<Config>,
        founding: ConfState,
        mut disks: BTreeMap<NodeId, Disk>,
        seed: u64,
    ) -> Cluster {
        let checkers = Checkers {
            elections: ElectionSafety::default(),
            logs: LogMatching::default(),
            leaders: LeaderCompleteness::default(),
            machines: StateMachineSafety::default(),
            reads: ReadFreshness::default(),
            configurations: Configurations::new(founding.clone()),
            cursors: Cursors::default(),
        };
        let mut cluster = Cluster {
            fresh: founding.clone(),
            founding,
            hosts: BTreeMap::new(),
            wire: Vec::new(),
            cut: BTreeSet::new(),
            checkers,
            auto_snapshots: false,
            trace: None,
            led: BTreeSet::new(),
            seed,
        };
        for config in configs {
            let id = config.id;
            let host = Host {
                disk: disks.remove(&id).unwrap_or_default(),
                config,
                node: None,
                clock: Nanos::ZERO,
                incarnation: 0,
                observed: Index::ZERO,
                read_states: Vec::new(),
                reads_dropped: Vec::new(),
                snapshots_needed: Vec::new(),
                installing: None,
                applied: Vec::new(),
                destroyed: false,
            };
            cluster.hosts.insert(id, host);
            if cluster.is_founder(id) {
                cluster.start(id);
            }
        }
        cluster
    }

    // Getters

    /// Returns the ids of all nodes, ascending.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    /// Returns one host.
    ///
    /// # Panics
    /// If there is none.
    #[must_use]
    pub fn host(&self, id: NodeId) -> &Host {
        self.hosts.get(&id).expect("a host")
    }

    /// Returns one host, for the test to change.
    ///
    /// # Panics
    /// If there is none.
    pub fn host_mut(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).expect("a host")
    }

    /// Returns one running node.
    ///
    /// # Panics
    /// If the node does not run.
    #[must_use]
    pub fn node(&self, id: NodeId) -> &RawNode<MemStorage> {
        self.host(id).node.as_ref().expect("a running node")
    }

    /// Returns one running node, for inputs and commands; call [`Cluster::drain`] afterwards.
    ///
    /// # Panics
    /// If the node does not run.
    pub fn node_mut(&mut self, id: NodeId) -> &mut RawNode<MemStorage> {
        self.host_mut(id).node.as_mut().expect("a running node")
    }

    /// True if the node was a member of the group from the beginning.
    #[must_use]
    pub fn is_founder(&self, id: NodeId) -> bool {
        let lists = [&self.founding.voters, &self.founding.learners, &self.founding.voters_outgoing];
        lists.iter().any(|nodes| nodes.contains(&id))
    }

    /// True if the node was destroyed.
    #[must_use]
    pub fn is_destroyed(&self, id: NodeId) -> bool {
        self.host(id).destroyed
    }

    /// True if the node was started and not destroyed since.
    #[must_use]
    pub fn exists(&self, id: NodeId) -> bool {
        let host = self.host(id);
        host.incarnation > 0 && !host.destroyed
    }

    /// True if the node runs.
    #[must_use]
    pub fn is_up(&self, id: NodeId) -> bool {
        self.host(id).node.is_some()
    }

    /// Returns the running leader of the newest term, if any.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        let running = self.hosts.iter().filter_map(|(id, host)| Some((id, host.node.as_ref()?)));
        let leaders = running.filter(|(_, node)| node.is_leader());
        leaders.max_by_key(|(_, node)| node.term()).map(|(id, _)| *id)
    }

    /// Returns the log of a running node, without compacted entries.
    #[must_use]
    pub fn log(&self, id: NodeId) -> Vec<Entry> {
        self.node(id).storage().iter().cloned().collect()
    }

    // Events at a node

    /// Ticks a node once, and advances its clock by `length`.
    pub fn tick_for(&mut self, id: NodeId, length: Nanos) {
        let host = self.host_mut(id);
        host.clock = host.clock.saturating_add(length);
        let now = host.clock;
        if let Some(node) = &mut host.node {
            node.tick(now);
        }
        self.verify(id);
    }

    /// Ticks a node once, by the configured length.
    pub fn tick(&mut self, id: NodeId) {
        let length = self.host(id).config.tick;
        self.tick_for(id, length);
    }

    /// Advances a node's clock without a tick.
    pub fn pass(&mut self, id: NodeId, length: Nanos) {
        let host = self.host_mut(id);
        host.clock = host.clock.saturating_add(length);
    }

    /// Starts an election.
    pub fn campaign(&mut self, id: NodeId) {
        self.node_mut(id).campaign();
        self.verify(id);
    }

    /// Proposes a command.
    ///
    /// # Errors
    /// The error of the node.
    pub fn propose(&mut self, id: NodeId, data: Bytes) -> Result<(Term, Index), ProposeError> {
        let next = self.node(id).next_index();
        let result = self.node_mut(id).propose(data);
        assert!(result.is_err() || result.is_ok_and(|(_, index)| index == next), "next_index was wrong");
        self.verify(id);
        result
    }

    /// Starts a read.
    ///
    /// # Errors
    /// The error of the node.
    pub fn read(&mut self, id: NodeId, context: u64) -> Result<ReadStart, ReadError> {
        self.checkers.reads.observe_start(context);
        let now = self.host(id).clock;
        let result = self.node_mut(id).read_index(context, now);
        let observed = match result {
            Ok(ReadStart::At(index)) => self.checkers.reads.observe_index(context, index),
            Ok(ReadStart::Pending) => Ok(()),
            Err(_) => self.checkers.reads.observe_dropped(context),
        };
        must_hold(observed);
        self.verify(id);
        result
    }

    /// Delivers one message now, unless the addressee is down.
    ///
    /// # Errors
    /// The error of the node.
    pub fn deliver(&mut self, message: Message) -> Result<(), StepError> {
        let to = message.to;
        if let Some(trace) = &mut self.trace {
            trace.push(describe_message(&message));
        }
        let host = self.host_mut(to);
        let now = host.clock;
        let (from, is_snapshot) = (message.from, matches!(message.body, MessageBody::Snapshot { .. }));
        let result = match &mut host.node {
            Some(node) => node.step(message, now),
            None => Ok(()),
        };
        if is_snapshot && self.auto_snapshots && self.is_up(from) {
            let arrived = self.is_up(to);
            self.node_mut(from).report_snapshot(to, arrived);
        }
        self.verify(to);
        result
    }

    /// Stops a node at once. `kept` of the pending writes still reach the disk and, if `torn`, also the
    /// entries of the next one, without its hard state.
    pub fn crash(&mut self, id: NodeId, kept: usize, torn: bool) {
        let host = self.host_mut(id);
        host.disk.crash(kept, torn);
        host.node = None;
        host.installing = None;
    }

    /// Starts a node from its disk. Its clock keeps running.
    ///
    /// # Panics
    /// If the node runs, was destroyed, or its disk is inconsistent.
    pub fn start(&mut self, id: NodeId) {
        let conf_state = if self.is_founder(id) { &self.founding } else { &self.fresh }.clone();
        let seed = self.seed;
        let host = self.host_mut(id);
        assert!(host.node.is_none() && !host.destroyed, "node {id} runs already, or never again");
        host.incarnation += 1;
        let (initial, log) = host.disk.recover(conf_state);
        let applied = initial.applied;
        let seed = seed ^ (id.0 << 32) ^ host.incarnation;
        host.node = Some(RawNode::new(host.config.clone(), initial, log, seed).expect("a valid node"));
        host.observed = applied;
        host.applied.clear();
        self.checkers.machines.observe_start(id, applied);
        self.checkers.cursors.observe_start(id);
        self.verify(id);
    }

    /// Drops the messages in flight over cut links.
    pub fn apply_cuts(&mut self) {
        let cut = &self.cut;
        self.wire.retain(|message| !cut.contains(&(message.from, message.to)));
    }

    /// Cuts the links between `id` and all others, in both directions.
    pub fn isolate(&mut self, id: NodeId) {
        for other in self.ids() {
            self.cut.insert((id, other));
            self.cut.insert((other, id));
        }
        self.apply_cuts();
    }

    /// Processes, flushes and delivers everything, in order, until nothing is left.
    ///
    /// # Panics
    /// If a node refuses a message, or the group does not become idle.
    pub fn settle(&mut self) {
        for _ in 0..10_000 {
            let mut busy = false;
            for id in self.ids() {
                busy |= self.drain(id);
                while self.flush(id) {
                    busy = true;
                }
                busy |= self.auto_snapshots && self.pass_snapshots(id);
            }
            self.apply_cuts();
            for message in std::mem::take(&mut self.wire) {
                busy = true;
                self.deliver(message).expect("a sound message");
            }
            if !busy {
                return;
            }
        }
        panic!("the group does not become idle");
    }

    /// Ticks all nodes once, `count` times, and settles after each.
    pub fn tick_all(&mut self, count: u32) {
        for _ in 0..count {
            for id in self.ids() {
                self.tick(id);
            }
            self.settle();
        }
    }
}
