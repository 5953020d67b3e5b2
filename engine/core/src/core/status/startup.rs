//! The end of a node's start: the time from which it does its part for all shards, at normal speed.
//!
//! The reports of leaders are the measure. A leader reports only when it has replayed its log, and its report has the
//! voters and a commit index. The start ends once: replicas that the node gets later, or that fall behind later, do not
//! take it out of service. So it must not end in a moment at which the node hears no leader.

use std::collections::BTreeMap;
use std::fmt;

use net::peer::ShardReport;
use raft::Nanos;
use raft::mutation::Mutation;

use super::Siblings;
use crate::cluster::level::Level;
use crate::core::cluster::clocks::Clocks;
use crate::core::cluster::facts::Facts;
use crate::core::cluster::map_sync::MapSync;
use crate::core::cluster::shard_reports::Own;
use crate::core::shards::Shards;
use crate::core::usize_of;

/// Election timeouts for which a shard without a leader delays the start, counted while the node reaches most other shards.
/// After that, the shard has probably lost its majority, and the others must not wait for it. The wait for the feature
/// level has the same limit.
const ELECTION_TIMEOUTS: u32 = 10;

/// Ticks between two checks for replicas that lack entries.
const LACK_TICKS: u32 = 20;

/// Finds out whether this core's replicas are far behind the reports of their leaders, also after the start. One that waits
/// for a snapshot has no other way to know.
#[derive(Default)]
pub(crate) struct Lack {
    /// By shard: the reported entry, for the replicas that had not applied it at the last check.
    awaited: BTreeMap<u32, u64>,
    /// True if one of them still has not. The core should get no leadership.
    pub is_lacking: bool,
}

impl Lack {
    pub fn tick(&mut self, facts: Facts<'_>, clocks: &Clocks, shards: &Shards) {
        if !clocks.every(LACK_TICKS) {
            return;
        }
        let before = std::mem::take(&mut self.awaited);
        let was_lacking = std::mem::take(&mut self.is_lacking);
        for replica in shards.hosted().filter(|it| !it.apply.is_halted() && !it.apply.is_parked()) {
            // A replica that has won an election gets no more reports.
            self.is_lacking |= was_lacking && replica.leads_late(facts.config.inflight_bytes_max);
            let (shard, applied) = (replica.id.shard, replica.raft.applied().0);
            let report = facts.reports.get(shard);
            if let Some(report) =
                report.filter(|it| applied < it.index && it.voters.contains(&facts.config.node))
            {
                self.awaited.insert(shard, report.index);
                self.is_lacking |= before.get(&shard).is_some_and(|index| applied < *index);
            }
        }
    }
}

/// The progress of the node's start, as one core sees it.
pub(crate) struct Startup {
    /// What the node waits for; `None` once the start has ended.
    pub pending: Option<Pending>,
    /// True if the data directory may be an old copy.
    is_set_back: bool,
    /// By shard: the time since which it has had no reachable leader, or this node's replica has been halted.
    stuck_since: BTreeMap<u32, Nanos>,
    /// The feature level of the map at the first tick.
    first_level: Option<Level>,
    /// The first epoch that this core saw with a higher level.
    raised_epoch: Option<u64>,
    /// Time since which only the feature level has been missing.
    level_awaited_since: Option<Nanos>,
}

impl Default for Startup {
    fn default() -> Startup {
        Startup {
            pending: Some(Pending::Election(0)),
            is_set_back: false,
            stuck_since: BTreeMap::new(),
            first_level: None,
            raised_epoch: None,
            level_awaited_since: None,
        }
    }
}

/// What a starting node waits for, with the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pending {
    /// This node's replica may have forgotten votes and acknowledgements.
    OldCopy(u32),
    /// The shard counts on a vote of this node, whose replica is lost or not a voter yet.
    Vote(u32),
    /// This node's replica has not applied what the leader has committed.
    Apply(u32),
    /// The leader replays its log.
    Replay(u32),
    /// The node knows no leader of the shard. After an outage, the other nodes usually do.
    Election(u32),
    /// The feature level is about to rise. Until then, the nodes refuse the commands of the new level.
    Level,
}

impl fmt::Display for Pending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Pending::OldCopy(shard) => write!(
                f,
                "its data directory may be an old copy, so its replica of shard {shard} waits for a leader or for all other \
                 voters; start the other nodes, or run `ringkv recover` if they are lost or were removed since the copy was made"
            ),
            Pending::Vote(shard) => write!(f, "the node has no voting replica of shard {shard} yet"),
            Pending::Apply(shard) => write!(f, "the node is still applying the log of shard {shard}"),
            Pending::Replay(shard) => write!(f, "the leader of shard {shard} is still applying its log"),
            Pending::Election(shard) => {
                write!(f, "the node has not heard from a leader of shard {shard} yet")
            }
            Pending::Level => write!(f, "the cluster is still raising its feature level"),
        }
    }
}

/// What a core knows of one shard.
#[derive(Clone, Copy)]
struct Evidence<'a> {
    report: Option<&'a ShardReport>,
    has_leader: bool,
    /// The term and the applied index of this node's replica, if that is a voter.
    voter: Option<(u64, u64)>,
}

impl Evidence<'_> {
    fn pending(self, shard: u32, node: u64) -> Option<Pending> {
        // Without a report, the shard has no leader that could give the node a vote.
        let is_needed = self.report.is_some_and(|report| report.voters.contains(&node));
        match (self.report, self.voter) {
            (_, None) if is_needed => Some(Pending::Vote(shard)),
            _ if !self.has_leader => Some(Pending::Election(shard)),
            (None, _) => Some(Pending::Replay(shard)),
            // The report is that of an earlier leader.
            (Some(report), Some((term, _))) if is_needed && report.term < term => {
                Some(Pending::Replay(shard))
            }
            (Some(report), Some((_, applied))) if is_needed && applied < report.index => {
                (!Mutation::ReadyBeforeApply.is_active()).then_some(Pending::Apply(shard))
            }
            _ => None,
        }
    }
}

fn is_overdue(since: Nanos, facts: Facts<'_>) -> bool {
    facts.now.since(since) >= facts.config.raft.election_timeout().times(ELECTION_TIMEOUTS)
}

impl Startup {
    /// Begins the start again, with replicas that count for no quorum until they know what they have forgotten.
    pub(crate) fn on_set_back(&mut self, shards: &mut Shards, now: Nanos) {
        self.is_set_back = true;
        for shard in shards.matching(|_| true) {
            shards.replica_mut(shard).raft.doubt_log();
            shards.note_activity(shard, now);
            self.pending = Some(Pending::OldCopy(shard));
        }
    }

    /// True if a replica that starts now may have forgotten votes: the child of a split that is replayed has had its id before.
    pub(crate) fn doubts_logs(&self) -> bool {
        self.is_set_back && self.pending.is_some()
    }

    /// Checks what the node still waits for, until its start has ended.
    pub fn tick(&mut self, facts: Facts<'_>, shards: &Shards, siblings: &mut Siblings, map_sync: &MapSync) {
        if self.pending.is_none() {
            return;
        }
        if *self.first_level.get_or_insert(facts.map.level) < facts.map.level {
            self.raised_epoch.get_or_insert(facts.map.epoch);
        }
        // The other cores judge the whole node too.
        siblings.need_status = true;
        if let Some(replica) = shards.hosted().find(|replica| replica.raft.is_in_doubt()) {
            self.pending = Some(Pending::OldCopy(replica.id.shard));
            return;
        }
        if facts.reports.reports.is_empty() || siblings.heard() + 1 < usize_of(facts.config.cores) {
            return;
        }
        self.pending =
            self.pending_shard(facts, shards, siblings).or_else(|| self.pending_level(facts, map_sync));
        if self.pending.is_none() && facts.config.core == 0 {
            tracing::info!("the node has caught up with the cluster");
        }
    }

    fn pending_shard(&mut self, facts: Facts<'_>, shards: &Shards, siblings: &Siblings) -> Option<Pending> {
        let reach = facts.reach(shards, |_| true);
        // A node that misses many leaders is probably cut off itself, and learns nothing about the shards meanwhile.
        let before = std::mem::take(&mut self.stuck_since);
        let is_in_contact = reach.obstacle().is_none();
        let since = |shard: &u32| before.get(shard).copied().filter(|_| is_in_contact).unwrap_or(facts.now);
        let own_of = |shard: u32| Own::of(shard, shards, siblings, facts.config.cores);
        let all = || facts.map.shards.iter().map(|shard| shard.id);
        let halted = all().filter(|shard| own_of(*shard).is_some_and(|own| own.is_halted));
        let stuck: BTreeMap<u32, Nanos> =
            reach.unserved.iter().copied().chain(halted).map(|shard| (shard, since(&shard))).collect();
        let is_awaited = |shard: &u32| !stuck.get(shard).is_some_and(|since| is_overdue(*since, facts));
        let pending = all().filter(is_awaited).filter_map(|shard| {
            let own = own_of(shard).filter(|own| own.is_voter);
            let evidence = Evidence {
                report: facts.reports.get(shard),
                has_leader: !reach.unserved.contains(&shard),
                voter: own.map(|own| (own.position.0, own.applied)),
            };
            evidence.pending(shard, facts.config.node)
        });
        let pending = pending.min();
        self.stuck_since = stuck;
        pending
    }

    /// Waits for a rise of the feature level, and until the other nodes know of it. Only the first core has the evidence.
    fn pending_level(&mut self, facts: Facts<'_>, map_sync: &MapSync) -> Option<Pending> {
        if facts.config.core != 0 {
            return None;
        }
        let levels = facts.levels();
        let is_unknown_to = |node: &u64| {
            let raised = self.raised_epoch;
            *node != facts.config.node && raised.is_some_and(|epoch| map_sync.epoch_of(*node) < epoch)
        };
        if facts.next_level(None).is_none() && !levels.keys().any(is_unknown_to) {
            return None;
        }
        let since = *self.level_awaited_since.get_or_insert(facts.now);
        (!is_overdue(since, facts)).then_some(Pending::Level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returning_node_does_not_claim_that_a_shard_has_no_leader() {
        let why = Startup::default().pending.expect("a start").to_string();
        assert_eq!(why, "the node has not heard from a leader of shard 0 yet");
    }

    #[test]
    fn a_start_waits_for_what_the_shard_needs_of_the_node() {
        let (voters, learners) = (vec![1, 2, 3], vec![4]);
        let report = ShardReport {
            shard: 5,
            term: 2,
            index: 90,
            leader: 1,
            voters,
            learners,
            joint: false,
            slots: None,
        };
        let well = Evidence { report: Some(&report), has_leader: true, voter: Some((2, 90)) };
        let cases = [
            (3, well, None),
            (3, Evidence { voter: Some((2, 89)), ..well }, Some(Pending::Apply(5))),
            (3, Evidence { voter: Some((3, 90)), ..well }, Some(Pending::Replay(5))),
            (3, Evidence { voter: None, ..well }, Some(Pending::Vote(5))),
            (3, Evidence { report: None, has_leader: false, voter: None }, Some(Pending::Election(5))),
            (3, Evidence { report: None, ..well }, Some(Pending::Replay(5))),
            (3, Evidence { has_leader: false, ..well }, Some(Pending::Election(5))),
            // The shard moves to node 4, and does not need it yet.
            (4, Evidence { voter: None, ..well }, None),
        ];
        for (number, (node, evidence, pending)) in cases.into_iter().enumerate() {
            assert_eq!(evidence.pending(5, node), pending, "case {number}");
        }
    }
}
