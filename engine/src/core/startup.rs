//! The end of a node's start: the time from which it does its part for all shards, at normal speed.
//!
//! The reports of leaders are the measure. A leader reports only when it has replayed its log, and its report has the
//! voters and a commit index. The start ends once: replicas that the node gets later, or that fall behind later, do not
//! take it out of service.

use std::collections::BTreeMap;
use std::fmt;

use net::map::ShardInfo;
use net::peer::ShardReport;
use raft::Nanos;

use super::Core;

/// Election timeouts for which a shard without a leader delays the start, counted from the first report of any leader.
/// After that, the shard has probably lost its majority, and the others must not wait for it.
const ELECTION_TIMEOUTS: u32 = 10;

/// The progress of the node's start, as one core sees it.
pub(super) struct Startup {
    /// What the node waits for; `None` once the start has ended.
    pub pending: Option<Pending>,
    /// Time at which the first leader reported.
    first_report_at: Option<Nanos>,
}

impl Default for Startup {
    fn default() -> Startup {
        Startup { pending: Some(Pending::Election(0)), first_report_at: None }
    }
}

/// What a starting node waits for, with the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pending {
    /// The shard counts on a vote of this node, whose replica is lost or not a voter yet.
    Vote(u32),
    /// This node's replica has not applied what the leader has committed.
    Apply(u32),
    /// The leader replays its log.
    Replay(u32),
    /// The shard has no leader.
    Election(u32),
}

impl fmt::Display for Pending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Pending::Vote(shard) => write!(f, "the node has no voting replica of shard {shard} yet"),
            Pending::Apply(shard) => write!(f, "the node is still applying the log of shard {shard}"),
            Pending::Replay(shard) => write!(f, "the leader of shard {shard} is still applying its log"),
            Pending::Election(shard) => write!(f, "shard {shard} has not elected a leader yet"),
        }
    }
}

/// What a core knows of one shard.
#[derive(Clone, Copy)]
struct Evidence<'a> {
    report: Option<&'a ShardReport>,
    has_leader: bool,
    /// The applied index of this node's replica, if that is a voter.
    voter_applied: Option<u64>,
}

impl Evidence<'_> {
    fn pending(self, shard: &ShardInfo, node: u64) -> Option<Pending> {
        // Without a report, the shard has no leader that could give the node a vote.
        let is_needed = self.report.is_some_and(|report| report.voters.contains(&node));
        match (self.report, self.voter_applied) {
            (_, None) if is_needed => Some(Pending::Vote(shard.id)),
            _ if !self.has_leader => Some(Pending::Election(shard.id)),
            (None, _) => Some(Pending::Replay(shard.id)),
            (Some(report), Some(applied)) if is_needed && applied < report.index => {
                Some(Pending::Apply(shard.id))
            }
            _ => None,
        }
    }
}

impl Core {
    /// Checks what the node still waits for, until its start has ended.
    pub(super) fn tick_startup(&mut self) {
        if self.startup.pending.is_none() || self.shard_reports.reports.is_empty() {
            return;
        }
        // The other cores judge the whole node too.
        self.siblings.need_status = true;
        let patience = self.config.raft.election_timeout().times(ELECTION_TIMEOUTS);
        let elections_are_over =
            self.now.since(*self.startup.first_report_at.get_or_insert(self.now)) >= patience;
        let own = self.shards.hosted().map(|it| (it.id.shard, it.is_voter(), it.raft.applied().0));
        let others = self.siblings.shards().map(|(it, votes)| (it.shard, votes, it.applied));
        let voters: BTreeMap<u32, u64> = own
            .chain(others)
            .filter_map(|(shard, votes, applied)| votes.then_some((shard, applied)))
            .collect();
        let pending = self.map.shards.iter().filter_map(|shard| {
            let evidence = Evidence {
                report: self.shard_reports.reports.get(&shard.id),
                has_leader: self.shards.leader(shard.id).is_some(),
                voter_applied: voters.get(&shard.id).copied(),
            };
            evidence.pending(shard, self.config.node)
        });
        self.startup.pending =
            pending.filter(|pending| !(elections_are_over && matches!(pending, Pending::Election(_)))).min();
        if self.startup.pending.is_none() && self.config.core == 0 {
            tracing::info!("the node has caught up with the cluster");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_waits_for_what_the_shard_needs_of_the_node() {
        let shard = ShardInfo { id: 5, ..ShardInfo::default() };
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
        let well = Evidence { report: Some(&report), has_leader: true, voter_applied: Some(90) };
        let cases = [
            (3, well, None),
            (3, Evidence { voter_applied: Some(89), ..well }, Some(Pending::Apply(5))),
            (3, Evidence { voter_applied: None, ..well }, Some(Pending::Vote(5))),
            (
                3,
                Evidence { report: None, has_leader: false, voter_applied: None },
                Some(Pending::Election(5)),
            ),
            (3, Evidence { report: None, ..well }, Some(Pending::Replay(5))),
            (3, Evidence { has_leader: false, ..well }, Some(Pending::Election(5))),
            // The shard moves to node 4, and does not need it yet.
            (4, Evidence { voter_applied: None, ..well }, None),
        ];
        for (number, (node, evidence, pending)) in cases.into_iter().enumerate() {
            assert_eq!(evidence.pending(&shard, node), pending, "case {number}");
        }
    }
}
