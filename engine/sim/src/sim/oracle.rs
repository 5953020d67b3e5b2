//! Checks all properties of a simulated cluster. Each property has its own file; this file finds the changes
//! since a core's last turn and passes them on.
//!
//! The oracle trusts only disks and state machines, never a core's own account: an entry counts as flushed
//! when the simulated disk has written its batch, and states are compared by the contents of their engines.

mod acknowledgement;
mod commitment;
mod commits;
mod computed;
mod cursors;
mod exactly_once;
mod key_changes;
mod mirror;
mod open_changes;
mod reference;
mod restored;
mod same_map;
mod stale_reads;
mod state_equality;
mod steps;
mod unique_versions;
pub mod value_files;
mod writes;

use net::keys::ALL_SLOTS;
use net::map::SlotRange;
use net::protocol::Program;
use raft::confchange::changed;
use raft::testing::checker::{ElectionSafety, LeaderCompleteness, LogMatching, Violation};
use raft::{ConfState, EntryKind, Index, NodeId, Role, Term};
use wal::Lsn;
use wal::disk::sim::SimDisk;

use super::store::SimEngine;
use crate::cluster::level::{self, Level};
use crate::cluster::topology::Topology;
use crate::core::Core;
use crate::core::replica::Replica;
use crate::machine::SessionLimits;
use crate::width::{u64_of, usize_of};
use computed::Sent;
use mirror::Mirror;

pub use commits::Commits;
pub use key_changes::{Change, KeyChanges};
pub use reference::{Execution, stored};
pub use restored::{KEYS_OF_CUT, Records, records_in};

/// Result of a checker.
pub type Verdict = Result<(), Violation>;

/// Returns a violation: the name of the property and the contradiction.
pub fn violated(property: &'static str, detail: String) -> Verdict {
    Err(Violation { property, detail })
}

/// What the committed entries contain.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Bundles.
    pub bundles: u64,
    /// Puts in these bundles.
    pub bundled_puts: u64,
    /// Compressed values.
    pub compressed: u64,
    /// The highest feature level of any entry.
    pub level: Level,
    /// Programs that a leader has computed.
    pub computed: u64,
}

impl Tally {
    fn count(&mut self, writes: &writes::Writes<'_>) {
        self.compressed += u64_of(writes.compressed());
        self.computed += u64::from(writes.computed().is_some());
        if writes.is_bundle {
            self.bundles += 1;
            self.bundled_puts += u64_of(writes.all.len());
        }
    }
}

/// Checkers of one shard.
struct Shard {
    election: ElectionSafety,
    matching: LogMatching,
    completeness: LeaderCompleteness,
    commitment: commitment::Commitment,
    reference: reference::Reference,
    /// Index of the last membership change.
    last_conf_change: u64,
}

/// What the checkers of all shards share. The world takes the news after each turn.
#[derive(Default)]
pub struct Shared {
    sent: Sent,
    /// What the committed entries contain.
    pub tally: Tally,
    pub commits: Commits,
    pub key_changes: KeyChanges,
    /// The published messages in the order of their commits, each with its shard, and the slots that this has recorded.
    pub messages: Vec<(u32, Option<SlotRange>, crate::machine::redis::Message)>,
    /// Child shards of recent splits that are not registered yet.
    cut_off: Vec<(u32, Shard)>,
    /// News: the number of replicas that became leader.
    pub elections: usize,
    /// News: true if a membership change was committed.
    pub has_conf_change: bool,
    /// News: the programs with a session that were executed or repeated, in the order of each log.
    pub executions: Vec<Execution>,
}

/// State of a replica after its core's last turn.
struct Seen {
    raft_id: u64,
    mirror: Mirror,
    /// End of the core's log at that time: the mirror is up to date until this position changes.
    end_lsn: Lsn,
    flushed_lsn: Lsn,
    /// Index up to which entries are on disk, according to the disk.
    flushed: u64,
    role: Role,
    term: Term,
    /// Members as of `conf_index`.
    conf_state: ConfState,
    conf_index: u64,
    cursors: cursors::Cursors,
}

/// All checkers of a simulated cluster.
#[derive(Default)]
pub struct Oracle {
    shards: Vec<Shard>,
    /// By node (from 1) and shard; `None` while the node is down.
    seen: Vec<Vec<Option<Seen>>>,
    pub shared: Shared,
    maps: same_map::SameMap,
    /// The highest feature level that a replica of the meta shard has applied.
    level: Level,
    /// The index after which the logs of the first shards begin; 0 unless the cluster was restored.
    pub start: u64,
    /// The restored keys that only writes of clients may change.
    kept: Records,
}

impl Oracle {
    /// Creates the checkers for a new cluster of `nodes` nodes. `founders` are the initial members of each
    /// shard, starting with the meta shard.
    pub fn new(nodes: usize, founders: &[ConfState], limits: SessionLimits) -> Oracle {
        let shard = |founders| {
            Shard::new(commitment::Commitment::default(), reference::Reference::new(founders, limits))
        };
        let unseen = || founders.iter().map(|_| None).collect();
        Oracle {
            shards: founders.iter().map(shard).collect(),
            seen: (0..=nodes).map(|_| unseen()).collect(),
            ..Oracle::default()
        }
    }

    /// Registers child shards after a split.
    fn take_in(&mut self) {
        for (number, shard) in self.shared.cut_off.drain(..) {
            assert_eq!(usize_of(number), self.shards.len(), "a new shard takes the next number");
            self.shards.push(shard);
            self.seen.iter_mut().for_each(|seen| seen.push(None));
        }
    }

    /// Returns the number of shards, including the meta shard.
    pub fn shards(&self) -> u32 {
        u32::try_from(self.shards.len()).expect("few shards")
    }

    /// Returns the slots and the committed state of each shard from 1 on. A shard without recorded slots has only its own keys.
    pub fn states(&self) -> impl Iterator<Item = (SlotRange, &SimEngine)> + Clone {
        let references = self.shards[1..].iter().map(|shard| &shard.reference);
        references.map(|it| (it.machine.domain().map_or(ALL_SLOTS, |own| own.slots), &*it.engine))
    }

    fn shard(&self, shard: u32) -> &Shard {
        &self.shards[usize_of(shard)]
    }

    fn seen_mut(&mut self, node: u64, shard: u32) -> &mut Option<Seen> {
        &mut self.seen[usize_of(node)][usize_of(shard)]
    }

    /// Checks a core after a turn or after its start.
    pub fn observe(&mut self, node: u64, core: &Core, disk: &SimDisk) -> Verdict {
        if core.counters().digest_differences > 0 {
            let detail = format!("node {node} has compared digests that differ");
            return violated("the digests of all replicas are equal", detail);
        }
        for replica in core.replicas() {
            let mut seen = match self.seen_mut(node, replica.id.shard).take() {
                Some(seen) if seen.raft_id == replica.raft.id().0 => seen,
                _ => Seen::new(core, replica),
            };
            let shard = &mut self.shards[usize_of(replica.id.shard)];
            let led = seen.role == Role::Leader;
            let verdict = shard.observe(&mut seen, core, replica, disk, &mut self.shared);
            self.take_in();
            self.shared.elections += usize::from(seen.role == Role::Leader && !led);
            *self.seen_mut(node, replica.id.shard) = Some(seen);
            verdict?;
        }
        self.check_level()
    }

    /// Checks that the logs contain nothing that a node of the cluster's feature level could not read.
    fn check_level(&self) -> Verdict {
        let (tally, level) = (self.shared.tally, self.level);
        if tally.level > level.max(level::FLOOR) {
            let detail = format!("the cluster has level {level}, and its logs have {tally:?}");
            return violated("entries belong to the feature level of the cluster", detail);
        }
        Ok(())
    }

    /// Takes note of a client's program that writes, and of its session and sequence number.
    pub(crate) fn note_program(&mut self, stamp: Option<(u64, u64)>, program: &Program) {
        self.shared.sent.note(stamp, program);
    }

    /// Returns the index of a shard's last membership change; 0 if there was none.
    pub(crate) fn last_conf_change(&self, shard: u32) -> u64 {
        self.shard(shard).last_conf_change
    }

    /// Returns the number of entries that a node has committed as the only voter of a shard.
    pub(crate) fn lone_commits(&self, node: u64) -> u64 {
        (0..self.shards()).filter_map(|shard| self.shard(shard).commitment.alone.get(&node)).sum()
    }

    /// True if the log of some replica contains a membership change that may still be committed.
    pub(crate) fn has_open_change(&self, shard: u32) -> bool {
        let settled = self.last_conf_change(shard);
        self.seen.iter().filter_map(|replicas| replicas[usize_of(shard)].as_ref()).any(|seen| {
            let past = settled.max(seen.mirror.base()) + 1..=seen.mirror.last();
            past.into_iter().any(|index| {
                seen.mirror.entry(index).is_some_and(|entry| entry.kind == EntryKind::ConfChange)
            })
        })
    }

    /// Forgets the state of a node whose process has ended.
    pub fn forget(&mut self, node: u64) {
        self.seen[usize_of(node)].fill_with(|| None);
    }

    /// Returns the newest entry of a shard that is known to be committed.
    pub fn committed(&self, shard: u32) -> u64 {
        self.shard(shard).commitment.last()
    }

    /// Returns the version of that entry.
    pub fn version(&self, shard: u32) -> u64 {
        self.committed(shard) + self.shard(shard).reference.machine.times().version_lead
    }

    /// Checks the cluster map and its history in a node's replica of the meta shard.
    pub(crate) fn observe_topology(&mut self, node: u64, topology: &Topology) -> Verdict {
        self.level = self.level.max(topology.map().level);
        self.maps.observe_log(node, topology)
    }

    /// Checks the new map of a core.
    pub(crate) fn observe_map(&self, node: u64, core: &Core) -> Verdict {
        self.maps.observe(node, core)
    }
}

impl Seen {
    /// Returns the configurations that the replica had since its core's last turn: each of them may have
    /// committed the entries after it.
    fn confs_since(&self, replica: &Replica) -> Vec<ConfState> {
        let mut confs = vec![self.conf_state.clone()];
        let first = self.conf_index.max(self.mirror.base()) + 1;
        let applied = (first..=replica.members.index.0).filter_map(|index| self.mirror.entry(index));
        for entry in applied.filter(|entry| entry.kind == EntryKind::ConfChange) {
            let Ok(next) = changed(confs.last().expect("begun with one"), &entry.data) else { break };
            confs.push(next);
        }
        confs.push(replica.raft.conf_state());
        confs
    }

    fn new(core: &Core, replica: &Replica) -> Seen {
        Seen {
            raft_id: replica.raft.id().0,
            mirror: Mirror::new(&core.log(), replica.log().stream()),
            end_lsn: Lsn(u64::MAX),
            flushed_lsn: Lsn(u64::MAX),
            flushed: 0,
            role: Role::Follower,
            term: Term::ZERO,
            conf_state: replica.raft.conf_state(),
            conf_index: replica.members.index.0,
            cursors: cursors::Cursors::default(),
        }
    }
}

impl Shard {
    fn new(commitment: commitment::Commitment, reference: reference::Reference) -> Shard {
        Shard {
            election: ElectionSafety::default(),
            matching: LogMatching::default(),
            completeness: LeaderCompleteness::default(),
            commitment,
            reference,
            last_conf_change: 0,
        }
    }

    fn observe(
        &mut self,
        seen: &mut Seen,
        core: &Core,
        replica: &Replica,
        disk: &SimDisk,
        shared: &mut Shared,
    ) -> Verdict {
        let is_new = seen.end_lsn == Lsn(u64::MAX);
        self.observe_log(seen, core, replica, disk)?;
        if is_new {
            open_changes::check(seen.raft_id, &seen.mirror, replica.raft.committed().0)?;
        }
        self.observe_flushes(seen, core, replica, disk);
        self.observe_commits(seen, replica, shared)?;
        if seen.conf_index != replica.members.index.0 {
            (seen.conf_index, seen.conf_state) = (replica.members.index.0, replica.raft.conf_state());
        }
        self.observe_role(seen, replica)?;
        seen.cursors.observe(core, replica, seen.flushed)
    }

    fn observe_log(&mut self, seen: &mut Seen, core: &Core, replica: &Replica, disk: &SimDisk) -> Verdict {
        let log = core.log();
        if seen.end_lsn == log.end_lsn() {
            return Ok(());
        }
        seen.end_lsn = log.end_lsn();
        let kept = seen.mirror.follow(&log, replica.log().stream(), disk)?;
        seen.flushed = seen.flushed.min(kept).max(seen.mirror.base());
        if kept < seen.cursors.committed {
            let detail = format!(
                "replica {} dropped its log from {} on, having known {} committed",
                seen.raft_id,
                kept + 1,
                seen.cursors.committed
            );
            return violated("committed never changes", detail);
        }
        // The disk may hold more than was seen of it.
        seen.flushed_lsn = Lsn(u64::MAX);
        for index in kept + 1..=seen.mirror.last() {
            let entry = seen.mirror.entry(index).expect("inside the mirror");
            let before = seen.mirror.term(index - 1).expect("the base has a term");
            self.matching.observe_entry(before, entry)?;
        }
        Ok(())
    }

    fn observe_flushes(&mut self, seen: &mut Seen, core: &Core, replica: &Replica, disk: &SimDisk) {
        let log = core.log();
        if seen.flushed_lsn == log.flushed_lsn() {
            return;
        }
        seen.flushed_lsn = log.flushed_lsn();
        let stream = replica.log().stream();
        let flushed = match log.rewriting() == Some(stream) {
            true => seen.mirror.last_after_crash(&log, stream, disk.clone()),
            false => log.flushed_index(stream).min(seen.mirror.last()),
        };
        for index in seen.flushed.max(seen.mirror.base()) + 1..=flushed {
            let term = seen.mirror.term(index).expect("inside the mirror");
            self.commitment.flushed(index, seen.raft_id, term);
        }
        seen.flushed = seen.flushed.max(flushed);
    }

    fn observe_commits(&mut self, seen: &mut Seen, replica: &Replica, shared: &mut Shared) -> Verdict {
        let (before, committed) = (seen.cursors.committed, replica.raft.committed().0);
        if committed == before {
            return Ok(());
        }
        let confs = seen.confs_since(replica);
        let confs: Vec<&ConfState> = confs.iter().collect();
        let term = replica.raft.term();
        let mut newest = None;
        for index in before.max(seen.mirror.base()) + 1..=committed {
            let Some(entry) = seen.mirror.entry(index) else {
                let detail = format!("replica {} has committed {index} and does not hold it", seen.raft_id);
                return violated("committed never changes", detail);
            };
            self.completeness.observe_commit(term, Index(index), entry.term)?;
            if self.commitment.observe(seen.raft_id, entry, &confs)? {
                newest = Some(entry.term);
                if entry.kind == EntryKind::ConfChange {
                    shared.has_conf_change = true;
                    self.last_conf_change = index;
                }
                let child = self.reference.split_by(entry);
                let into = child.as_ref().map(|(into, _)| *into);
                shared.commits.record(replica.id.shard, entry, into);
                if let Some((into, reference)) = child {
                    shared.cut_off.push((into, Shard::new(self.commitment.of_cut_off(), reference)));
                }
                self.reference.apply(entry, shared)?;
                let slots = self.reference.machine.domain().map(|own| own.slots);
                shared
                    .messages
                    .extend(self.reference.messages.drain(..).map(|it| (replica.id.shard, slots, it)));
                if shared.key_changes.is_kept {
                    shared.key_changes.record(replica.id.shard, entry, into, &self.reference.machine);
                }
            }
        }
        if let Some(of) = newest.filter(|of| replica.raft.is_leader() && *of != term) {
            let detail =
                format!("replica {}, leading term {term}, commits {committed} of term {of}", seen.raft_id);
            return violated("a leader commits by counting only in its own term", detail);
        }
        Ok(())
    }

    fn observe_role(&mut self, seen: &mut Seen, replica: &Replica) -> Verdict {
        let (role, term) = (replica.raft.role(), replica.raft.term());
        if (role, term) == (seen.role, seen.term) {
            return Ok(());
        }
        if term < seen.term {
            let detail = format!("replica {} went from term {} back to {term}", seen.raft_id, seen.term);
            return violated("cursors only grow", detail);
        }
        let became_leader = role == Role::Leader && (seen.role != Role::Leader || seen.term != term);
        (seen.role, seen.term) = (role, term);
        if became_leader {
            let id = NodeId(seen.raft_id);
            self.election.observe_leader(id, term)?;
            let first = Index(seen.mirror.base() + 1);
            self.completeness.observe_leader(id, term, first, |index| seen.mirror.term(index.0))?;
        }
        Ok(())
    }
}
