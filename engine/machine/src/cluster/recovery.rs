//! Plans how a cluster continues after a majority of its disks was lost, from reports about the data that are
//! left. `engine::server::recover` writes the reports and carries the plan out.
//!
//! The recovered cluster is founded anew, on a new [`Timeline`], but with data: each shard gets one founding
//! replica, made from the most advanced replica that is left. The controller then adds replicas on the other
//! nodes. So no old vote, member or log entry has any meaning in the recovered cluster.
//!
//! Invariants:
//! - the plan is a function of the reports, whatever their order: every surviving node computes the same one. Only the
//!   start then follows each node's clock, which is safe because each log begins on one node;
//! - of the replicas of a shard, the one with the highest last term, then the highest last index is used. That
//!   is Raft's rule for elections: if a majority of the voters is left, it has every acknowledged write. Of equal ones,
//!   an intact one is used. So is an intact one that ends earlier, if it could win an election or an operator prefers it;
//! - a rebuilt replica is used only for the writes that no other has. If it lacks a table, it is used only if no other has the keys:
//!   its log position then says nothing about its data;
//! - all other replicas of a damaged source are its **donors**: they supply the keys that it cannot read;
//! - all log positions and epochs of the recovered cluster are above those that any node can have used before.
//!   Clients keep versions of values and epochs of maps, and must not mistake new ones for old ones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use net::map::{ClusterMap, META_SHARD, NodeInfo, ReplicaInfo, ShardInfo, ShardPlan, SlotRange};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::placement::{core_of, place_founders};
use super::replica_id::{node_of, raft_id};
use super::timeline::Timeline;

mod commits;
mod hex;
mod pieces;
mod splits;

pub use self::commits::Commits;
pub use self::hex::Hex;
pub use self::pieces::{Piece, PieceEntry, Tip};

/// Version of the reports.
pub const FORMAT: u32 = 2;

/// Distance between the highest known log position and the first one of the recovered cluster, if the clock is wrong. No log
/// grows that much while a node is away.
const INDEX_GAP: u64 = 1 << 40;
/// The same for a clock that has only just passed that position.
const INDEX_GAP_MIN: u64 = 1 << 20;
/// A clock that shows a time before 2020 was never set.
const SET_CLOCK_US: u64 = 1_577_836_800_000_000;
/// The same for the epochs of the cluster map. Nodes refuse a map whose epoch rises by more than 2³².
const EPOCH_GAP: u64 = 1 << 20;

/// Returns the index at which the logs of a cluster begin that is restored or recovered now. No log gets more than one entry per
/// microsecond, so it lies above the versions of all earlier clusters, whether or not anything is known of them. It is ahead of
/// the clock, because each recovery by an earlier release has added `INDEX_GAP`.
pub fn first_index(now_us: u64) -> u64 {
    now_us.saturating_add(16 * INDEX_GAP)
}

/// Returns the index at which logs begin if the clock is behind data with the position `highest`, and a write at `written_us`. Such
/// a clock cannot tell how far the lost replicas have got, so the logs begin far above both.
pub fn first_index_without_clock(highest: u64, written_us: u64) -> u64 {
    highest.max(first_index(written_us)).saturating_add(INDEX_GAP)
}

/// Facts about the data of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// [`FORMAT`].
    pub format: u32,
    /// Random number, drawn for this report.
    pub nonce: u64,
    /// Name of the cluster.
    pub cluster: String,
    /// The node.
    pub node: u64,
    /// Timeline of its data.
    pub timeline: Timeline,
    /// The newest cluster map that the node knows.
    pub map: ClusterMap,
    /// Its replicas.
    pub replicas: Vec<ReplicaReport>,
    /// What they know about transactions across shards.
    #[serde(default)]
    pub commits: Commits,
    /// One for each replica of a shard with keys whose log is damaged, or whose database is unusable.
    #[serde(default)]
    pub pieces: Vec<Piece>,
    /// Damage and other problems, for the operator.
    pub problems: Vec<String>,
}

/// Facts about one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The shard.
    pub shard: u32,
    /// Generation of the replica.
    pub generation: u64,
    /// Term and index of the last entry that can be used.
    pub last: (u64, u64),
    /// Term and index of the last entry that may have changed the data, which the log need not have any more. Replicas with
    /// the same one have the same data.
    pub last_write: (u64, u64),
    /// Time of the last write in it, in milliseconds since 1970; 0 if there is none.
    pub written_ms: u64,
    /// The voters as of the last entry; those of both configurations during a membership change.
    pub voters: [Vec<u64>; 2],
    /// Its slots as of the last entry; `None` for the meta shard.
    pub slots: Option<SlotRange>,
    /// The slots whose keys it has: more than `slots` if the end of its log splits it.
    pub held_slots: Option<SlotRange>,
    /// False if entries at its end may be lost, because its log or its data are damaged or missing.
    pub is_intact: bool,
    /// Number of parts of its data that cannot be read. A recovery leaves them out. It is 2³² − 1 if the database
    /// was rebuilt from its tables: then any key may be missing or older.
    pub damaged_parts: u64,
    /// True if it was rebuilt, but has its position, and no table is known to be missing.
    #[serde(default)]
    pub has_all_tables: bool,
    /// The ranges of stored keys that it lacks after its last entry, because of that damage.
    #[serde(default)]
    pub wanted: Vec<(Hex, Hex)>,
    /// If it is damaged: each term of its log, with the first known index of that term.
    #[serde(default)]
    pub terms: Vec<(u64, u64)>,
    /// What a recovery needs to continue its log.
    #[serde(default)]
    pub tip: Tip,
}

impl ReplicaReport {
    /// The `damaged_parts` of a rebuilt replica, whose loss cannot be counted.
    pub const REBUILT: u64 = (1 << 32) - 1;

    /// True if its database was rebuilt from its tables.
    pub fn is_rebuilt(&self) -> bool {
        self.damaged_parts == Self::REBUILT
    }

    fn is_last_resort(&self) -> bool {
        self.is_rebuilt() && !self.has_all_tables
    }

    /// True if the log of this damaged replica has, or has had, the entry with this term and index.
    pub fn agrees_with(&self, (term, index): (u64, u64)) -> bool {
        let own = self.terms.iter().rev().find(|(_, first)| *first <= index);
        // A log that has an entry of a leader also has that leader's earlier entries.
        index <= self.last.1 && own.or(self.terms.first()).is_some_and(|(own, _)| *own == term)
    }
}

/// The way in which a cluster continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Plan {
    /// Name of the cluster.
    pub cluster: String,
    /// Timeline of the recovered cluster.
    pub timeline: Timeline,
    /// Its map.
    pub map: ClusterMap,
    /// Epoch of the newest map in the reports.
    pub known_epoch: u64,
    /// Term and index at which the logs of all shards begin.
    pub start: (u64, u64),
    /// The nodes with reports.
    pub survivors: BTreeSet<u64>,
    /// All shards, in order.
    pub shards: Vec<RecoveredShard>,
    /// What the reports know about transactions across shards.
    #[serde(skip)]
    pub commits: Commits,
    /// The pieces of all reports.
    #[serde(skip)]
    pub pieces: Vec<Piece>,
    /// Time of the latest write in the reports, in milliseconds since 1970.
    pub written_ms: u64,
}

/// The way in which a shard continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecoveredShard {
    /// The shard.
    pub shard: u32,
    /// The node that gets its first replica.
    pub node: u64,
    /// The replica of that node that it is made from. `None`: all keys of the shard are lost. The meta shard
    /// gets the cluster map of the plan.
    pub source: Option<ReplicaReport>,
    /// Writes that may be missing.
    pub loss: Loss,
    /// If parts of the source are damaged: the best replica without damage, and its node. It ends earlier.
    pub intact: Option<(u64, ReplicaReport)>,
    /// The replicas that supply the keys which the source lacks, each with its node. The most reliable one comes first.
    pub donors: Vec<(u64, ReplicaReport)>,
    /// The number of transactions across shards that other shards may have executed, and that this one lacks.
    pub torn_transactions: usize,
}

/// Writes of a shard that may be missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "missing")]
pub enum Loss {
    /// None: a majority of the voters is left.
    Nothing,
    /// Writes after the last entry of the source.
    LaterWrites {
        /// The nodes that may have had them.
        nodes: BTreeSet<u64>,
    },
    /// Parts of the source that cannot be read.
    DamagedParts {
        /// Their number.
        parts: u64,
        /// The nodes that may have had writes after the last entry of the source.
        nodes: BTreeSet<u64>,
    },
    /// All.
    Everything {
        /// The nodes that had the shard, as far as known.
        nodes: BTreeSet<u64>,
    },
}

/// Reasons why there is no plan.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PlanError {
    /// There are no reports.
    #[error("there are no reports")]
    Nothing,
    /// Another version of the program wrote a report.
    #[error(
        "the report of node {0} was written by another version of ringkv; write all reports with the same version"
    )]
    Format(u64),
    /// The reports are from different clusters.
    #[error("node {0} belongs to cluster `{1}`, but node {2} to `{3}`")]
    Clusters(u64, String, u64, String),
    /// Some of the nodes were recovered without the others.
    #[error(
        "the nodes {0} and {1} were not recovered together. To use the data of both, run this command with --undo on each \
         recovered node, then write all reports again"
    )]
    Timelines(u64, u64),
    /// There are two reports of one node.
    #[error("there are two reports of node {0}; use the newer one")]
    Twice(u64),
    /// The nodes have no data.
    #[error(
        "there is no data of this cluster on {}, so nothing can be recovered; run this command on a node that has data",
        list(.0)
    )]
    NoData(BTreeSet<u64>),
    /// Every shard has a majority, and no node reports a problem.
    #[error(
        "nothing needs to be recovered: every shard has a majority of its replicas on {}; start the cluster as usual",
        list(.0)
    )]
    NothingLost(BTreeSet<u64>),
}

/// Names nodes in a message.
pub fn list(nodes: &BTreeSet<u64>) -> String {
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    match nodes.len() {
        0 => "other nodes".to_owned(),
        1 => format!("node {}", nodes[0]),
        _ => format!("nodes {}", nodes.join(", ")),
    }
}

/// A replica and its node.
type Candidate<'a> = (u64, &'a ReplicaReport);

impl Plan {
    /// Plans the recovery from the reports of all nodes whose data are left. With `prefer_intact`, a shard continues from
    /// an intact replica even if a damaged one has later writes.
    pub fn of(reports: &[Report], prefer_intact: bool) -> Result<Plan, PlanError> {
        check(reports)?;
        let survivors: BTreeSet<u64> = reports.iter().map(|report| report.node).collect();
        let newest = reports.iter().max_by_key(|report| (report.map.epoch, report.node)).expect("checked");
        let all = || reports.iter().flat_map(|report| &report.replicas);
        if all().all(|replica| replica.last.1 == 0 || replica.shard == META_SHARD) {
            return Err(PlanError::NoData(survivors));
        }
        let map = current_map(&newest.map, reports);
        let (term, index) = all()
            .fold((0, 0), |(term, index), replica| (replica.last.0.max(term), replica.last.1.max(index)));
        let mut homes: BTreeMap<u64, usize> = survivors.iter().map(|node| (*node, 0)).collect();
        let mut prefers_intact = prefer_intact;
        let mut recover = |info: &mut ShardInfo| {
            let best = |prefer_intact| source(reports, info, &homes, prefer_intact);
            let is_damaged =
                |(_, replica): &Candidate<'_>| replica.damaged_parts > 0 && info.id != META_SHARD;
            let mut source = best(prefer_intact);
            let mut intact =
                source.filter(is_damaged).and_then(|_| best(true)).filter(|best| !is_damaged(best));
            if let Some(elected) = intact.take_if(|(_, replica)| could_be_elected(reports, info, replica)) {
                (source, prefers_intact) = (Some(elected), true);
            }
            let intact = intact.map(|(node, replica)| (node, replica.clone()));
            let loss = loss(reports, info, source);
            let vacant =
                || homes.iter().min_by_key(|(node, shards)| (**shards, **node)).map(|(node, _)| *node);
            let node = source.map(|(node, _)| node).or_else(vacant).expect("there is a report");
            *homes.get_mut(&node).expect("a survivor") += 1;
            refound(info, node, map.epoch, &map.nodes);
            let source = source.filter(|_| info.id != META_SHARD);
            let donors = source.map(|source| donors(reports, info, source)).unwrap_or_default();
            let source = source.map(|(_, replica)| replica.clone());
            RecoveredShard { shard: info.id, node, source, loss, intact, donors, torn_transactions: 0 }
        };
        let mut infos = map.shards.clone();
        let mut shards: Vec<RecoveredShard> = infos.iter_mut().map(&mut recover).collect();
        let (map, commits) = (ClusterMap { shards: infos, ..map }, Commits::of(reports));
        for shard in &mut shards {
            shard.torn_transactions = commits.count_torn(&map, shard);
        }
        // With a problem, a node may not start although its replicas are complete.
        let has_problems = reports.iter().any(|report| !report.problems.is_empty());
        if !has_problems && shards.iter().all(|shard| shard.loss == Loss::Nothing) {
            return Err(PlanError::NothingLost(survivors));
        }
        // The same reports and preference give the same timeline on every node, and any others give another one.
        let random = reports.iter().fold(u64::from(prefers_intact), |random, report| random ^ report.nonce);
        Ok(Plan {
            cluster: newest.cluster.clone(),
            timeline: newest.timeline.next(random),
            map,
            known_epoch: newest.map.epoch,
            start: (term + 1, index + INDEX_GAP),
            survivors,
            shards,
            commits,
            pieces: Piece::all_of(reports),
            written_ms: all().map(|replica| replica.written_ms).max().unwrap_or(0),
        })
    }

    /// Lets the logs begin at the [`first_index`] of this time, unless the data have a later write or a later position. Call it once.
    pub fn follow_clock(&mut self, now_us: u64) {
        let (highest, first) = (self.start.1 - INDEX_GAP, first_index(now_us));
        let written_us = self.written_ms.saturating_mul(1000);
        if now_us >= SET_CLOCK_US.max(written_us) && first > highest {
            self.start.1 = first.max(highest + INDEX_GAP_MIN);
        } else if written_us >= SET_CLOCK_US {
            self.start.1 = first_index_without_clock(highest, written_us);
        }
    }

    /// Returns the shards that may lack data for another reason than that the lost nodes were ahead: no replica is left, or damage
    /// hides keys or entries in all that are.
    pub fn incomplete_shards(&self) -> Vec<u32> {
        let is_incomplete = |recovered: &&RecoveredShard| {
            let Some(source) = &recovered.source else { return recovered.shard != META_SHARD };
            let is_supplied = |(start, end): &(Hex, Hex)| {
                recovered.donors.iter().any(|(_, donor)| {
                    let lacks = donor.wanted.iter().any(|(first, last)| first < end && start < last);
                    let is_current = donor.last_write == source.last_write
                        || (donor.last >= source.last_write && source.agrees_with(donor.last));
                    is_current && !donor.is_rebuilt() && !lacks
                })
            };
            let has_more = |piece: &Piece| {
                // A position in the log of a parent says nothing about the log of its child.
                let is_later = |end| source.shard != piece.shard || end > source.last;
                piece.shard == recovered.shard && piece.end.is_none_or(is_later)
            };
            let has_all_entries = match &recovered.loss {
                Loss::Nothing => true,
                Loss::DamagedParts { nodes, .. } if nodes.is_empty() => true,
                _ => !self.pieces.iter().any(has_more),
            };
            source.is_rebuilt() || !has_all_entries || !source.wanted.iter().all(is_supplied)
        };
        self.shards.iter().filter(is_incomplete).map(|it| it.shard).collect()
    }

    /// Returns the nodes of the cluster without a report. They must never start with their former data.
    pub fn lost_nodes(&self) -> BTreeSet<u64> {
        self.map.nodes.iter().map(|node| node.id).filter(|node| !self.survivors.contains(node)).collect()
    }
}

fn check(reports: &[Report]) -> Result<(), PlanError> {
    let first = reports.first().ok_or(PlanError::Nothing)?;
    let mut nodes = BTreeSet::new();
    for report in reports {
        if report.format != FORMAT {
            return Err(PlanError::Format(report.node));
        }
        if report.cluster != first.cluster {
            let (one, other) = (first.cluster.clone(), report.cluster.clone());
            return Err(PlanError::Clusters(first.node, one, report.node, other));
        }
        if report.timeline != first.timeline {
            return Err(PlanError::Timelines(first.node, report.node));
        }
        if !nodes.insert(report.node) {
            return Err(PlanError::Twice(report.node));
        }
    }
    Ok(())
}

/// Brings the newest known map up to date with the data, and gives it an epoch that no node can know.
fn current_map(newest: &ClusterMap, reports: &[Report]) -> ClusterMap {
    let mut map = newest.clone();
    map.epoch += EPOCH_GAP;
    // Nodes may have joined after the newest known map was made.
    for report in reports.iter().filter(|report| newest.node(report.node).is_none()) {
        map.nodes.extend(report.map.node(report.node).cloned());
    }
    map.nodes.sort_by_key(|node| node.id);
    // The data directories of all nodes will be new ones.
    map.nodes.iter_mut().for_each(|node| node.store = 0);
    let replicas = reports.iter().flat_map(|report| &report.replicas).filter(|replica| replica.last.1 > 0);
    // The most advanced replica of each shard comes last, so its slots count. A rebuilt one may have older slots.
    let mut known: Vec<_> =
        replicas.filter_map(|it| Some(((!it.is_last_resort(), it.last), it.shard, it.slots?))).collect();
    known.sort_unstable_by_key(|(rank, _, slots)| (*rank, Reverse(slots.last)));
    splits::follow(&mut map, &known.into_iter().map(|(_, shard, slots)| (shard, slots)).collect());
    place_founders(&mut map);
    map
}

/// Returns the most advanced replica of a shard, or the most advanced intact one if `prefer_intact` is set and there is
/// one. Of equal ones, returns that with the least damage, on the node with the fewest shards so far.
/// If there is none, returns a replica of the shard that it was split from, or of an earlier one, that still has the
/// keys. Rebuilt replicas that lack a table come after all of these.
fn source<'a>(
    reports: &'a [Report],
    info: &ShardInfo,
    homes: &BTreeMap<u64, usize>,
    prefer_intact: bool,
) -> Option<Candidate<'a>> {
    let all =
        || reports.iter().flat_map(|report| report.replicas.iter().map(|replica| (report.node, replica)));
    let best = |candidates: Vec<Candidate<'a>>| {
        let rank = |(node, replica): &Candidate<'a>| {
            // A shard that was split later has newer keys, and the positions of different logs cannot be compared.
            let is_avoided = prefer_intact && replica.damaged_parts > 0;
            let newest = (Reverse(replica.shard), is_avoided, Reverse(replica.last));
            (newest, replica.damaged_parts, !replica.is_intact, homes[node], *node, replica.generation)
        };
        let best = candidates.iter().copied().min_by_key(rank)?;
        let is_same = |(_, replica): &Candidate<'a>| {
            (replica.shard, replica.last_write) == (best.1.shard, best.1.last_write)
        };
        // Later entries without data, as a new leader writes them, do not matter.
        let same = candidates.into_iter().filter(is_same);
        same.min_by_key(|candidate| (candidate.1.damaged_parts, rank(candidate)))
    };
    let has_keys = |(_, replica): &Candidate<'a>| has_keys(replica, info);
    [false, true].into_iter().find_map(|is_last_resort| {
        let usable = || all().filter(move |(_, replica)| replica.is_last_resort() == is_last_resort);
        let own = usable().filter(|(_, replica)| replica.shard == info.id && replica.last.1 > 0);
        best(own.collect()).or_else(|| best(usable().filter(has_keys).collect()))
    })
}

/// True if a replica has the keys of all slots of a shard. One that still waits for its first snapshot has none.
fn has_keys(replica: &ReplicaReport, info: &ShardInfo) -> bool {
    let (Some(held), Some(wanted)) = (replica.held_slots, info.slots) else { return false };
    replica.last.1 > 0 && held.first <= wanted.first && held.last >= wanted.last
}

/// Returns the other replicas with the same log as a source that lacks keys.
fn donors(reports: &[Report], info: &ShardInfo, (node, source): Candidate<'_>) -> Vec<(u64, ReplicaReport)> {
    let all = reports.iter().flat_map(|report| report.replicas.iter().map(|replica| (report.node, replica)));
    let helps = |(other, replica): &Candidate<'_>| {
        let is_source = (*other, replica.generation) == (node, source.generation);
        !source.wanted.is_empty() && replica.shard == source.shard && !is_source && has_keys(replica, info)
    };
    let mut donors = Vec::from_iter(all.filter(helps).map(|(node, replica)| (node, replica.clone())));
    donors.sort_by_key(|(node, it)| (it.is_rebuilt(), Reverse(it.last), *node, it.generation));
    // A replica that was set aside may have the generation of its successor.
    donors.dedup_by_key(|(node, it)| (*node, it.generation));
    donors
}

/// Returns the voter of a shard with this Raft id, if its report has the true end of its log.
fn voter<'a>(reports: &'a [Report], info: &ShardInfo, id: u64) -> Option<&'a ReplicaReport> {
    let report = reports.iter().find(|report| report.node == node_of(id))?;
    let is_it = |it: &&ReplicaReport| it.shard == info.id && raft_id(report.node, it.generation) == id;
    report.replicas.iter().filter(is_it).find(|it| it.is_intact && !it.is_rebuilt())
}

/// True if `counts` holds for a majority of the voters that a replica knows.
fn has_majority(replica: &ReplicaReport, counts: &dyn Fn(&u64) -> bool) -> bool {
    let is_enough = |voters: &Vec<u64>| {
        voters.iter().filter(|id| counts(id)).count() > voters.len() / 2 || voters.is_empty()
    };
    !replica.voters[0].is_empty() && replica.voters.iter().all(is_enough)
}

/// True if a majority of the voters is not ahead of a replica. Then it has all committed entries.
fn could_be_elected(reports: &[Report], info: &ShardInfo, replica: &ReplicaReport) -> bool {
    let would_vote = |id: &u64| voter(reports, info, *id).is_some_and(|voter| voter.last <= replica.last);
    replica.shard == info.id && has_majority(replica, &would_vote)
}

/// Returns the writes that may be missing if a shard continues from `source`.
fn loss(reports: &[Report], info: &ShardInfo, source: Option<Candidate<'_>>) -> Loss {
    let listed = || {
        let plan = [&info.plan.placed, &info.plan.founders].into_iter().flatten().copied();
        info.replicas.iter().map(|replica| replica.node).chain(plan).collect()
    };
    let Some((_, replica)) = source else { return Loss::Everything { nodes: listed() } };
    if replica.shard != info.id {
        return Loss::LaterWrites { nodes: listed() };
    }
    let intact = |id: &u64| voter(reports, info, *id).is_some();
    let is_ahead = |other: &ReplicaReport| {
        other.shard == info.id && other.last > replica.last && other.last_write != replica.last_write
    };
    let ahead =
        reports.iter().filter(|report| report.replicas.iter().any(is_ahead)).map(|report| report.node);
    let mut nodes: BTreeSet<u64> = ahead.collect();
    let is_known = has_majority(replica, &intact);
    let has_all_writes = is_known && nodes.is_empty();
    if !is_known {
        nodes.extend(replica.voters.iter().flatten().filter(|id| !intact(id)).map(|id| node_of(*id)));
    }
    match replica.damaged_parts {
        // The recovery makes a new meta shard.
        parts @ 1.. if info.id != META_SHARD => Loss::DamagedParts { parts, nodes },
        _ if has_all_writes => Loss::Nothing,
        _ => Loss::LaterWrites { nodes },
    }
}

/// Describes a shard that starts with one replica, on `node`. The controller restores the former placement. A
/// split that the replica has not applied is cancelled.
fn refound(info: &mut ShardInfo, node: u64, epoch: u64, nodes: &[NodeInfo]) {
    let plan = &mut info.plan;
    if plan.placed.is_empty() {
        plan.placed = vec![node];
    }
    let copies = u32::try_from(plan.placed.len()).expect("nodes are numbered in 20 bits").max(plan.copies);
    *plan = ShardPlan { epoch, founders: vec![node], copies, split: None, ..plan.clone() };
    let cores = nodes.iter().find(|known| known.id == node).map_or(1, |known| known.cores);
    info.replicas = vec![ReplicaInfo { node, core: core_of(info.id, cores) }];
    info.leader = None;
}

#[cfg(test)]
mod tests;
