//! Reports of leaders about their groups.
//!
//! ```text
//!   leaders: members of the group ─▶ Reports ─▶ first core of every node ─▶ its sibling cores
//! ```
//!
//! So every core of every node knows the leaders and can redirect clients, and each node that becomes leader
//! of the meta shard has all reports. After a restart, a leader reports only when it has replayed its log, because starting
//! nodes take a report as the sign that the shard serves (`core::status::startup`).

use std::collections::BTreeMap;

use net::map::{ClusterMap, META_SHARD};
use net::peer::{GroupBody, GroupMessage, ShardReport};
use raft::{Index, Nanos};

use super::ClusterState;
use super::map_sync::is_implausible;
use super::peers::Peers;
use crate::cluster::replica_id;
use crate::core::groups::membership::{list_replicas, placed};
use crate::core::local::Local;
use crate::core::replica::Replica;
use crate::core::replica::members::BEHIND_MAX;
use crate::core::shards::Shards;
use crate::core::status::Siblings;
use crate::core::{Effect, usize_of};

/// Time after which an unchanged report is repeated, because messages may be lost.
pub(crate) const REPORT_PAUSE: Nanos = Nanos::from_millis(10_000);
/// Time after which a report that was not repeated names no leader any more, and is replaced by any other. A leader that
/// steps down sends no message, and may have no successor. One repetition may be lost.
const REPORT_LASTS: Nanos = Nanos::from_millis(25_000);
const _: () = assert!(REPORT_LASTS.0 > 2 * REPORT_PAUSE.0, "one repetition of a report may be lost");
/// Shards beyond those in the map that may be reported: they are new children of splits.
const NEWER_SHARDS_MAX: usize = 1024;
/// Largest accepted increase of a term between two reports.
const TERM_LEAP_MAX: u64 = 1 << 32;
/// Upper limit on the members in a report; no group has as many.
const MEMBERS_MAX: usize = 256;

/// This core's knowledge of the groups of the cluster.
#[derive(Default)]
pub(crate) struct ShardReports {
    /// The newest report of each shard.
    pub reports: BTreeMap<u32, ShardReport>,
    /// Time at which each report was last repeated.
    heard: BTreeMap<u32, Nanos>,
    /// True if this core's groups have changed since the last report.
    pub due: bool,
    next: Nanos,
    /// By shard: the end of the log at the start of the process, for replicas that have not applied that much yet.
    replaying: BTreeMap<u32, Index>,
}

/// What this node's replica of a shard knows of its group.
pub(crate) struct Own {
    /// The leading node; 0: none.
    leader: u64,
    /// The term and the commit index.
    pub position: (u64, u64),
    pub applied: u64,
    pub is_voter: bool,
    pub is_halted: bool,
    members: Vec<u64>,
}

impl Own {
    /// Looks for the replica on this core, and then on the others of the node, which has so many `cores`.
    pub fn of(shard: u32, shards: &Shards, siblings: &Siblings, cores: u32) -> Option<Own> {
        if let Some(replica @ Replica { raft, .. }) = shards.get(shard) {
            return Some(Own {
                leader: raft.leader().map_or(0, |leader| replica_id::node_of(leader.0)),
                position: (raft.term().0, raft.committed().0),
                applied: raft.applied().0,
                is_voter: replica.members.is_established_voter(),
                is_halted: replica.apply.is_halted(),
                members: replica.members.nodes(),
            });
        }
        let (status, is_voter) = siblings.shard(shard, cores)?;
        let position = (status.term, status.committed);
        Some(Own {
            leader: status.leader,
            position,
            applied: status.applied,
            is_voter,
            is_halted: status.halted,
            members: status.members.clone(),
        })
    }

    /// True if the replica, which is on `node`, knows better than a report. A replica outside of the group does not,
    /// because no leader sends it messages.
    fn outweighs(&self, report: &ShardReport, node: u64) -> bool {
        let takes_part = self.is_voter && report.voters.contains(&node);
        takes_part || (self.leader != 0 && self.position > (report.term, report.index))
    }
}

impl ShardReports {
    /// Returns the newest report of a shard.
    pub fn get(&self, shard: u32) -> Option<&ShardReport> {
        self.reports.get(&shard)
    }

    /// True if a node may have sent a report: it reports only the groups that it leads.
    fn is_sound(&self, report: &ShardReport, node: u64, map: &ClusterMap) -> bool {
        let known_term = self.get(report.shard).map_or(report.term, |known| known.term);
        report.leader == node
            && usize_of(report.shard) < map.shards.len() + NEWER_SHARDS_MAX
            && report.voters.len() + report.learners.len() <= MEMBERS_MAX
            && report.term.saturating_sub(known_term) <= TERM_LEAP_MAX
    }

    /// True if the report of a shard was not repeated in time.
    fn has_lapsed(&self, shard: u32, now: Nanos) -> bool {
        self.heard.get(&shard).is_some_and(|heard| now.since(*heard) >= REPORT_LASTS)
    }

    /// True if a report is older than the known one. The first report of a shard is taken with any term, so one that is
    /// implausibly far ahead of the next does not count.
    fn is_outdated(&self, report: &ShardReport, now: Nanos) -> bool {
        let is_newer = |known: &ShardReport| {
            (known.term, known.index) > (report.term, report.index)
                && known.term - report.term <= TERM_LEAP_MAX
        };
        self.get(report.shard).is_some_and(is_newer) && !self.has_lapsed(report.shard, now)
    }

    /// Stores a report. Returns true if it differs from the known one, or names its leader again.
    fn learn(&mut self, report: &ShardReport, now: Nanos) -> bool {
        let is_new = self.get(report.shard) != Some(report) || self.has_lapsed(report.shard, now);
        self.heard.insert(report.shard, now);
        if is_new {
            self.reports.insert(report.shard, report.clone());
        }
        is_new
    }

    /// Notes the logs that the replicas found at the start have to apply.
    pub(crate) fn begin_replay(&mut self, shards: &Shards) {
        let ends = shards.hosted().map(|replica| (replica.id.shard, replica.raft.last_index()));
        self.replaying = ends.collect();
    }

    /// Notes the replicas that have applied the log that they started with, or cannot continue for now.
    fn follow_replay(&mut self, shards: &Shards, has_room: bool) {
        self.replaying.retain(|shard, end| {
            let Some(Replica { raft, apply, .. }) = shards.get(*shard) else { return false };
            let continues = raft.applied() < raft.last_index().min(*end) && has_room && !apply.is_halted();
            self.due |= !continues && raft.is_leader();
            continues
        });
    }

    /// Returns the reports that are due: at once after a change, and otherwise at regular intervals. The regular ones
    /// follow the epoch of the map.
    fn take_due(&mut self, shards: &Shards, epoch: u64, peers: &mut Peers, now: Nanos) -> Vec<ShardReport> {
        if now >= self.next {
            peers.send_epoch_to_all(epoch);
            self.next = now.saturating_add(REPORT_PAUSE);
        } else if !self.due {
            return Vec::new();
        }
        self.due = false;
        let led =
            shards.hosted().filter(|it| it.raft.is_leader() && !self.replaying.contains_key(&it.id.shard));
        led.map(Replica::report).collect()
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        assert!(
            self.reports.iter().all(|(shard, it)| it.shard == *shard),
            "a report lies at its shard's number"
        );
        assert!(self.reports.keys().all(|shard| self.heard.contains_key(shard)), "every report lapses");
    }
}

/// True if a voter of a group that this core leads is running, but lags. Its node may be starting, and must not take an
/// old report for the present state.
fn has_lagging_voter(shards: &Shards) -> bool {
    shards.awake().into_iter().map(|shard| shards.replica(shard)).any(|replica| {
        let mut voters = replica.raft.peers().filter(|peer| replica.members.conf.voters.contains(&peer.node));
        voters.any(|peer| peer.active && !replica.health().is_healthy(peer.node, BEHIND_MAX))
    })
}

impl ClusterState {
    /// Handles a message between first cores. Returns any other message.
    pub(crate) fn on_first_core_message(
        &mut self,
        node: u64,
        message: GroupMessage,
        local: &mut Local<'_>,
    ) -> Option<GroupMessage> {
        match message.body {
            GroupBody::Reports(reports) => {
                match reports.iter().find(|it| !self.shard_reports.is_sound(it, node, &self.map)) {
                    Some(odd) => {
                        self.suspect(node, odd.shard, &"a report of a shard that the node cannot lead", local)
                    }
                    None => {
                        if let [report] = &reports[..] {
                            self.control.on_split_request(&self.map, report, message.term, local.now);
                        }
                        self.on_reports(reports, local);
                    }
                }
            }
            GroupBody::MapEpoch { epoch, .. } if is_implausible(epoch, &self.map) => {
                self.suspect(
                    node,
                    META_SHARD,
                    &format_args!("the implausible cluster map epoch {epoch}"),
                    local,
                );
            }
            GroupBody::MapEpoch { epoch, takes_changes } => {
                self.on_cores(node, message.term.try_into().unwrap_or(0), local);
                self.control.revocations.on_report(node, epoch);
                self.map_sync.on_epoch(node, epoch, takes_changes, &self.map, &mut self.peers, local.now);
            }
            GroupBody::MapChanges(changes) => self.on_map_changes(node, &changes, local),
            GroupBody::Map { map } => self.on_map(node, &map, local),
            _ => return Some(message),
        }
        None
    }

    /// Handles reports of leaders.
    pub(crate) fn on_reports(&mut self, mut reports: Vec<ShardReport>, local: &mut Local<'_>) {
        reports.retain(|report| !self.shard_reports.is_outdated(report, local.now));
        let new: Vec<&ShardReport> =
            reports.iter().filter(|report| self.shard_reports.learn(report, local.now)).collect();
        if !new.is_empty() {
            new.iter().for_each(|report| self.follow_group(report.shard, local));
            self.control.note_reports(&self.map);
        }
        // The other cores need the repetitions too, or they would forget the leaders.
        if local.config.core == 0 && local.config.cores > 1 && !reports.is_empty() {
            local.effects.push(Effect::Report(reports));
        }
    }

    /// Updates the leader and the members of a shard: from this node's replica if it takes part in the group, and
    /// otherwise from the leader's report. Call it whenever one of the two has changed.
    pub(crate) fn follow_group(&mut self, shard: u32, local: &mut Local<'_>) {
        if !local.shards.numbers().contains(&shard) {
            return;
        }
        let node = local.config.node;
        let own = Own::of(shard, local.shards, &self.siblings, local.config.cores);
        let has_lapsed = self.shard_reports.has_lapsed(shard, local.now);
        let (leader, mut members) = match (own, self.shard_reports.get(shard)) {
            (Some(own), None) => (own.leader, own.members),
            (Some(own), Some(report)) if own.outweighs(report, node) => (own.leader, own.members),
            // This node's own report is outdated if its replica does not confirm it.
            (_, Some(report)) => (
                if report.leader == node || has_lapsed { 0 } else { report.leader },
                report.voters.iter().chain(&report.learners).copied().collect(),
            ),
            (None, None) => return,
        };
        // A replica that waits for its first snapshot knows no members, but clients need nodes to ask.
        if members.is_empty() {
            let placed = placed(&self.map, shard);
            members.extend(placed.iter().copied().filter(|other| *other != node || placed.len() == 1));
            if leader != 0 {
                members.push(leader);
            }
        }
        local.shards.set_leader(shard, leader);
        list_replicas(&mut self.map, shard, &members);
    }

    /// Reports the groups that this core leads, and forgets the leaders that no longer report.
    pub(crate) fn tick_reports(&mut self, has_room: bool, local: &mut Local<'_>) {
        self.map_sync.ask_if_behind(self.map.epoch, &mut self.peers, local.now);
        self.shard_reports.follow_replay(local.shards, has_room);
        if self.clocks.every(local.config.raft.election_ticks) {
            self.shard_reports.due |= has_lagging_voter(local.shards);
            for shard in local.shards.numbers() {
                if local.shards.leader(shard).is_some() && self.shard_reports.has_lapsed(shard, local.now) {
                    self.follow_group(shard, local);
                }
            }
        }
        // The leader of a new child reports itself when it has committed an entry.
        let is_unlisted = |shard| self.map.shard(shard).is_none();
        let has_begun =
            |it: &Replica| it.raft.is_leader() && it.raft.has_entry(it.raft.committed(), it.raft.term());
        let is_founding = |shard| is_unlisted(shard) && !local.shards.get(shard).is_some_and(has_begun);
        let mut children = local.shards.numbers().skip(self.map.shards.len());
        self.shard_reports.due |= children.any(|it| !is_founding(it) && self.shard_reports.get(it).is_none());
        let mut reports =
            self.shard_reports.take_due(local.shards, self.map.epoch, &mut self.peers, local.now);
        reports.retain(|report| !is_founding(report.shard));
        if reports.is_empty() {
            return;
        }
        self.peers.send_to_all(&GroupBody::Reports(reports.clone()));
        if local.config.core != 0 {
            local.effects.push(Effect::Report(reports.clone()));
        }
        self.on_reports(reports, local);
    }
}
