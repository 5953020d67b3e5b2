//! Detects shards that should move but make no progress: a group without a majority cannot change its
//! members, and a group may wait forever for a node that creates no replica. Such shards must not use up the
//! slots for parallel moves.
//!
//! The only state is the time since which each group has been unchanged. A new leader of the meta shard
//! starts measuring anew.

use std::collections::{BTreeMap, BTreeSet};

use net::map::ShardInfo;
use net::protocol::StuckShard;
use raft::Nanos;

use super::View;

/// Time without progress after which a move is stuck, unless a reachable node is receiving the data.
const BEGINS_WITHIN: Nanos = Nanos::from_millis(120_000);
/// The same while a reachable node is receiving the data: copying a large shard takes long.
const ARRIVES_WITHIN: Nanos = Nanos::from_millis(15 * 60_000);

/// Shards that are moving.
#[derive(Clone, Debug, Default)]
pub(super) struct Moving(BTreeMap<u32, Way>);

/// A node's part in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Sends(u64),
    Receives(u64),
}

/// Returns the ends of a move of a shard to these nodes.
pub(super) fn ends(view: &View<'_>, shard: u32, nodes: &[u64]) -> Vec<End> {
    let Some(report) = view.reports.get(&shard) else { return Vec::new() };
    let new = nodes.iter().filter(|node| !report.voters.contains(node)).map(|node| End::Receives(*node));
    new.chain([End::Sends(report.leader)]).collect()
}

/// State of one move.
#[derive(Clone, Debug, PartialEq)]
struct Way {
    /// Epoch that placed the shard on its new nodes.
    epoch: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    joint: bool,
    /// Time since which this state has not changed.
    since: Nanos,
}

impl Moving {
    /// Updates the state of all moves from the latest reports.
    pub fn follow(&mut self, view: &View<'_>) {
        let mut former = std::mem::take(&mut self.0);
        for shard in view.map.shards.iter().filter(|shard| view.is_moving(shard)) {
            let report = &view.reports[&shard.id];
            let at = |since| {
                let (voters, learners) = (report.voters.clone(), report.learners.clone());
                Way { epoch: shard.plan.epoch, voters, learners, joint: report.joint, since }
            };
            let known = former.remove(&shard.id).filter(|way| *way == at(way.since));
            self.0.insert(shard.id, known.unwrap_or_else(|| at(view.now)));
        }
    }

    /// Returns the ends of the moves that make progress.
    pub(crate) fn underway(&self, view: &View<'_>) -> Vec<End> {
        let gets_on =
            |(shard, way): &(&u32, &Way)| view.has_majority(**shard) && !self.is_late(view, **shard, way);
        let of = |(shard, _): (&u32, _)| ends(view, *shard, super::placed(view, *shard));
        self.0.iter().filter(gets_on).flat_map(of).collect()
    }

    /// Returns the nodes that stuck moves are waiting for: no other shard should move there.
    pub(crate) fn dead_ends(&self, view: &View<'_>) -> BTreeSet<u64> {
        let late = self
            .0
            .iter()
            .filter(|(shard, way)| view.has_majority(**shard) && self.is_late(view, **shard, way));
        late.flat_map(|(shard, way)| missing(view, *shard, way)).collect()
    }

    /// Returns all stuck shards with the reason, including groups without a majority that need not move.
    pub fn stuck(&self, view: &View<'_>) -> Vec<StuckShard> {
        let of = |shard: &ShardInfo| {
            if let Some(lost) = view.majority_lost(shard.id) {
                return Some((lost, without_majority(view, shard.id)));
            }
            let way = self.0.get(&shard.id).filter(|way| self.is_late(view, shard.id, way))?;
            Some((view.now.since(way.since), waits_for(view, shard.id, way)))
        };
        let told = |shard: &ShardInfo| {
            let (time, why) = of(shard)?;
            Some(StuckShard { shard: shard.id, for_ms: time.0 / 1_000_000, why })
        };
        view.map.shards.iter().filter_map(told).collect()
    }

    fn is_late(&self, view: &View<'_>, shard: u32, way: &Way) -> bool {
        let missing = missing(view, shard, way);
        let fed = missing.iter().any(|node| way.learners.contains(node) && !view.is_unheard(*node));
        let patience = if fed { ARRIVES_WITHIN } else { BEGINS_WITHIN };
        view.now.since(way.since) >= patience
    }
}

/// Returns the nodes on which a shard is placed that have no vote in its group yet.
fn missing(view: &View<'_>, shard: u32, way: &Way) -> Vec<u64> {
    super::placed(view, shard).iter().copied().filter(|node| !way.voters.contains(node)).collect()
}

fn waits_for(view: &View<'_>, shard: u32, way: &Way) -> String {
    let missing = missing(view, shard, way);
    if missing.is_empty() {
        return "waiting for the old replicas to be removed".to_owned();
    }
    let told = |node: &u64| match (way.learners.contains(node), view.is_unheard(*node)) {
        (true, true) => format!("node {node} (no contact; it was receiving the data)"),
        (true, false) => format!("node {node} (it is receiving the data)"),
        (false, true) => format!("node {node} (no contact)"),
        (false, false) => format!("node {node} (it has not created a replica)"),
    };
    format!("waiting for {}", missing.iter().map(told).collect::<Vec<_>>().join(", "))
}

fn without_majority(view: &View<'_>, shard: u32) -> String {
    let voters = view.reports.get(&shard).map_or(&[][..], |report| &report.voters);
    let unheard: BTreeSet<u64> = voters.iter().copied().filter(|node| view.is_unheard(*node)).collect();
    let unheard: Vec<String> = unheard.iter().map(u64::to_string).collect();
    format!(
        "no majority: no contact with {} of {} nodes ({})",
        unheard.len(),
        voters.len(),
        unheard.join(", ")
    )
}

impl View<'_> {
    /// True if a majority of a shard's voters is reachable, according to the last report.
    pub fn has_majority(&self, shard: u32) -> bool {
        self.reports.contains_key(&shard) && self.majority_lost(shard).is_none()
    }

    /// Returns for how long a shard's group has had no majority; `None` if it has one.
    fn majority_lost(&self, shard: u32) -> Option<Nanos> {
        let voters = &self.reports.get(&shard)?.voters;
        let mut silences: Vec<Nanos> =
            voters.iter().filter(|node| self.is_unheard(**node)).map(|node| self.silence(*node)).collect();
        // The majority was lost when the deciding voter went silent.
        let decisive = voters.len() - voters.len() / 2;
        if voters.is_empty() || silences.len() < decisive {
            return None;
        }
        silences.sort_unstable_by(|one, other| other.cmp(one));
        Some(silences[decisive - 1])
    }
}
