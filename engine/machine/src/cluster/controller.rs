//! The shard controller: computes the next change of the cluster map from the map itself and the reports of
//! shard leaders. It runs on the leader of the meta shard. It keeps no state that matters and decides from
//! the current situation, so it can continue after any crash and on any node.
//!
//! ```text
//!   nodes, cores, weights, pins ──▶ placement::plan ──▶ goal
//!   goal ≠ placed               ──▶ Place, a few shards at a time
//!   placed ≠ members            ──▶ the shard's leader changes its group (`core::groups::membership`), and reports
//! ```
//!
//! A shard that cannot move does not block the others ([`stuck`]). Large shards are split when nothing else is to do
//! ([`splits`]).
//!
//! Invariants:
//! - a move begins only if each of its nodes sends, or receives, fewer than `moves_max` shards, not counting stuck ones. Only the
//!   empty shards of a new cluster move faster. No shard moves to a node where another shard is stuck;
//! - only an operator can reduce the number of a shard's replicas ([`super::replicas`]). Unless the operator lists its nodes,
//!   a shard shrinks only while all nodes that keep it answer, and the meta shard shrinks last;
//! - a shard whose group sends no reports or has no majority gets no new placement: it could not move;
//! - a node is removed from the map only if no shard is placed on it, every group has reported, and no group
//!   has a member there.

pub mod splits;
pub mod stuck;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use net::map::{ClusterMap, META_SHARD, NodeInfo, ShardInfo, ShardPlan};
use net::peer::ShardReport;
use net::protocol::{PlannedMove, StuckShard};
use raft::Nanos;
use raft::mutation::Mutation;

use super::level::GROWING_REPLICAS;
use super::placement::{copies, lead_from_zones, planned, scattered};
use super::settings::{REMOVE_AFTER, leader_zones};
use super::topology::{ChangeKind, Place};
use crate::width::usize_of;

/// Inputs of the controller.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The cluster map.
    pub map: &'a ClusterMap,
    /// Latest report of each shard.
    pub reports: &'a BTreeMap<u32, ShardReport>,
    /// Time since each node was last heard.
    pub silent: &'a BTreeMap<u64, Nanos>,
    /// Silence after which a node counts as dead; zero for never.
    pub replace_after: Nanos,
    /// Limit on the number of shards that a node sends at the same time, and on those that it receives.
    pub moves_max: usize,
    /// Time for which this node has led the meta shard.
    pub led_for: Nanos,
    /// Current time.
    pub now: Nanos,
}

/// Time for which a leaving node must hold nothing before it is removed from the map. Its last replicas learn
/// in this time that they were removed; afterwards no node would tell them. Only time in which the node is
/// reachable counts, unless it is gone.
const DRAINED_FOR: Nanos = Nanos::from_millis(15_000);
/// Silence after which a node counts as unreachable.
pub const HEARD_WITHIN: Nanos = Nanos::from_millis(2_000);
/// Silence after which a leaving node that holds nothing counts as gone, so it need not be told.
const GONE_AFTER: Nanos = Nanos::from_millis(60_000);
/// Silence after which a node does not count towards the majority of a group.
const UNHEARD_AFTER: Nanos = Nanos::from_millis(10_000);
/// Time for which a new leader of the meta shard waits for the reports of all groups. Leaders repeat their
/// reports every 10 s. The wait is limited, because a group without a majority sends no report and must not
/// block the others forever.
const REPORTS_WITHIN: Nanos = Nanos::from_millis(30_000);

/// A shard with fewer entries counts as empty.
const EMPTY_ENTRIES: u64 = 64;
/// The number of empty shards that a node of a new cluster sends or receives at a time, and that one change moves.
const EMPTY_MOVES_MAX: usize = 16;
const EMPTY_PLACES_MAX: usize = 64;

impl View<'_> {
    /// True if the cluster has only its founders, and its shards are still empty and where they began.
    fn is_new(&self) -> bool {
        let ClusterMap { shards, nodes, .. } = self.map;
        let is_untouched = |ShardInfo { id, plan, .. }: &ShardInfo| {
            let is_empty = self.reports.get(id).is_some_and(|report| report.index < EMPTY_ENTRIES);
            let has_stayed = plan.placed.len() == copies(plan)
                && BTreeSet::from_iter(&plan.placed) == BTreeSet::from_iter(&plan.founders);
            is_empty && has_stayed && !plan.pinned && plan.split.is_none()
        };
        let has_founded = |node: &NodeInfo| shards.iter().any(|shard| shard.plan.founders.contains(&node.id));
        shards.iter().skip(1).all(is_untouched)
            && nodes.iter().all(|node| self.is_available(node) && has_founded(node))
    }

    fn silence(&self, node: u64) -> Nanos {
        self.silent.get(&node).copied().unwrap_or_default()
    }

    fn is_dead(&self, node: u64) -> bool {
        self.replace_after > Nanos::ZERO && self.silence(node) >= self.replace_after
    }

    fn is_unheard(&self, node: u64) -> bool {
        self.map.node(node).is_none() || self.is_dead(node) || self.silence(node) >= UNHEARD_AFTER
    }

    fn all_answer(&self, nodes: &[u64]) -> bool {
        nodes.iter().all(|node| self.silence(*node) < HEARD_WITHIN)
    }

    fn is_available(&self, node: &NodeInfo) -> bool {
        !node.leaving && !self.is_dead(node.id)
    }

    /// Returns the nodes of a shard's group according to its last report.
    pub fn members(&self, shard: u32) -> Option<BTreeSet<u64>> {
        let report = self.reports.get(&shard)?;
        Some(report.voters.iter().chain(&report.learners).copied().collect())
    }

    /// True while a missing report may still arrive. Without it, the moves in progress are not fully known.
    fn awaits_reports(&self) -> bool {
        let mut shards = self.map.shards.iter();
        self.led_for < REPORTS_WITHIN && shards.any(|shard| !self.reports.contains_key(&shard.id))
    }

    /// True if a shard's group, according to its last report, differs from its placement.
    fn is_moving(&self, shard: &ShardInfo) -> bool {
        let placed = &shard.plan.placed;
        let Some(report) = self.reports.get(&shard.id) else { return false };
        let there =
            report.voters.len() == placed.len() && placed.iter().all(|node| report.voters.contains(node));
        report.joint || !report.learners.is_empty() || !there
    }
}

/// Inputs of the goal: if they change, a new goal is computed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Basis {
    /// Id, zone, weight, cores, availability.
    nodes: Vec<(u64, Option<String>, u32, u32, bool)>,
    /// Number of copies; and the nodes, if pinned.
    shards: Vec<(usize, Option<Vec<u64>>)>,
    awaits_reports: bool,
    leader_zones: Vec<String>,
}

impl Basis {
    fn of(view: &View<'_>) -> Basis {
        let node =
            |node: &NodeInfo| (node.id, node.zone.clone(), node.weight, node.cores, view.is_available(node));
        let shard =
            |ShardInfo { plan, .. }: &ShardInfo| (copies(plan), plan.pinned.then(|| plan.placed.clone()));
        Basis {
            nodes: view.map.nodes.iter().map(node).collect(),
            shards: view.map.shards.iter().map(shard).collect(),
            awaits_reports: view.awaits_reports(),
            leader_zones: leader_zones(view.map),
        }
    }
}

/// Desired placement of all shards that must change.
#[derive(Clone, Debug)]
struct Goal {
    basis: Basis,
    /// True if it was made for a [new](View::is_new) cluster.
    is_first: bool,
    /// Shards that keep their nodes and only change the order.
    orders: Vec<Place>,
    /// Shards that must move to other nodes, the most urgent first.
    moves: VecDeque<Place>,
}

/// The shard controller; see the module documentation.
#[derive(Clone, Debug, Default)]
pub struct Controller {
    goal: Option<Goal>,
    /// Shards that are moving.
    moving: stuck::Moving,
    /// Leaving or expired nodes that hold nothing, and since when.
    drained: BTreeMap<u64, Nanos>,
    splits: splits::Splits,
}

impl Controller {
    /// Returns the next change of the map, if one is due. Repeats it until the map shows it.
    pub fn next(&mut self, view: &View<'_>) -> Option<ChangeKind> {
        self.moving.follow(view);
        self.splits.follow(view);
        if let Some(split) = ended_split(view) {
            return Some(split);
        }
        if view.awaits_reports() {
            return None;
        }
        if let Some(node) = self.drained(view) {
            return Some(ChangeKind::RemoveNode { node });
        }
        self.goal(view);
        let goal = self.goal.as_ref().expect("just made");
        if !goal.orders.is_empty() {
            return Some(ChangeKind::Place(goal.orders.clone()));
        }
        if goal.moves.is_empty() {
            return self.splits.next(view);
        }
        let (moves_max, places_max) = match goal.is_first {
            true => (view.moves_max.max(EMPTY_MOVES_MAX), EMPTY_PLACES_MAX),
            false => (view.moves_max.max(1), 1),
        };
        let mut underway = self.moving.underway(view);
        let dead_ends = self.moving.dead_ends(view);
        // A moving shard gets no other goal unless its current one cannot be reached.
        let ready = |place: &&Place| {
            let shard = view.map.shard(place.shard).expect("a goal is of the map's shards");
            let lost = is_lost(view, place.shard);
            let may = !view.is_moving(shard) || lost || is_left(view, shard);
            let held = view.members(place.shard).unwrap_or_default();
            let reachable = |node: &u64| held.contains(node) || !dead_ends.contains(node);
            may && view.has_majority(place.shard)
                && place.nodes.iter().all(reachable)
                && (place.nodes.len() >= shard.plan.placed.len() || may_shrink(view, place))
                // A split waits for all voters. So a shard that is being split moves only if one of them is
                // lost: otherwise the split would wait forever.
                && (shard.plan.split.is_none() || lost)
        };
        let has_room = |place: &&Place| {
            let ends = stuck::ends(view, place.shard, &place.nodes);
            let is_free = |end| underway.iter().filter(|other| *other == end).count() < moves_max;
            let may =
                view.map.shard(place.shard).is_some_and(|it| view.is_moving(it)) || ends.iter().all(is_free);
            underway.extend(ends.into_iter().filter(|_| may));
            may
        };
        let places: Vec<Place> =
            goal.moves.iter().filter(ready).filter(has_room).take(places_max).cloned().collect();
        (!places.is_empty()).then_some(ChangeKind::Place(places))
    }

    /// Takes the request of a leader to split its shard at a slot, because it is too large.
    pub fn on_split_request(&mut self, map: &ClusterMap, report: &ShardReport, at: u16, now: Nanos) {
        if let Some(slots) = report.slots {
            self.splits.on_request(map, report.shard, slots, at, now);
        }
    }

    /// Returns the moves in progress and the moves that are waiting.
    pub fn progress(&mut self, view: &View<'_>) -> (Vec<PlannedMove>, Vec<PlannedMove>) {
        let moving = view.map.shards.iter().filter(|shard| view.is_moving(shard)).map(|shard| {
            let from = view.members(shard.id).unwrap_or_default().into_iter().collect();
            PlannedMove { shard: shard.id, from, to: shard.plan.placed.clone() }
        });
        let moving = moving.collect();
        let waiting = self.goal(view).moves.iter().map(|place| PlannedMove {
            shard: place.shard,
            from: placed(view, place.shard).to_vec(),
            to: place.nodes.clone(),
        });
        (moving, waiting.collect())
    }

    /// Returns a node that has held nothing for long enough to be removed: a leaving node, or a node that was silent for
    /// `remove-after`. The latter is not marked as leaving, so it stays if it returns in time.
    fn drained(&mut self, view: &View<'_>) -> Option<u64> {
        let hears = |node: u64| {
            let silent = view.silence(node);
            silent < HEARD_WITHIN || silent >= GONE_AFTER || view.is_dead(node)
        };
        let remove_after = REMOVE_AFTER.get(view.map);
        let is_expired = |node: u64| {
            remove_after.is_some_and(|after| view.silence(node).0 >= after)
                && may_leave(view.map, node).is_ok()
        };
        let leaving =
            view.map.nodes.iter().filter(|node| (node.leaving && hears(node.id)) || is_expired(node.id));
        if Mutation::RemoveVotingNode.is_active() {
            let is_placed = |node: &u64| view.map.shards.iter().any(|shard| shard.plan.placed.contains(node));
            return leaving.map(|node| node.id).find(|node| !is_placed(node));
        }
        let free = leaving.filter(|node| is_free(view, node.id));
        let since = |node: &NodeInfo| self.drained.get(&node.id).copied().unwrap_or(view.now);
        self.drained = free.map(|node| (node.id, since(node))).collect();
        let mut drained = self.drained.iter();
        drained.find(|(_, since)| view.now.since(**since) >= DRAINED_FOR).map(|(node, _)| *node)
    }

    /// Returns the moves without progress and the groups without a majority, for the operator.
    pub fn stuck(&mut self, view: &View<'_>) -> Vec<StuckShard> {
        self.moving.follow(view);
        self.moving.stuck(view)
    }

    fn goal(&mut self, view: &View<'_>) -> &Goal {
        let basis = Basis::of(view);
        if self.goal.as_ref().is_none_or(|goal| goal.basis != basis) {
            self.goal = Some(Goal::new(view, basis));
        }
        let goal = self.goal.as_mut().expect("just made");
        goal.forget_done(view.map);
        goal
    }
}

impl Goal {
    fn new(view: &View<'_>, basis: Basis) -> Goal {
        let start = view.is_new().then(|| scattered(view.map));
        let mut wanted = planned(start.as_ref().unwrap_or(view.map), |node| view.is_available(node));
        lead_from_zones(view.map, &mut wanted);
        let mut goal = Goal { basis, is_first: start.is_some(), orders: Vec::new(), moves: VecDeque::new() };
        let mut urgent = Vec::new();
        for (shard, nodes) in view.map.shards.iter().zip(wanted) {
            let nodes = filled(view, nodes, &shard.plan);
            if nodes.is_empty() || nodes == shard.plan.placed {
                continue;
            }
            let place = Place { shard: shard.id, nodes, pinned: shard.plan.pinned };
            let same: BTreeSet<&u64> = place.nodes.iter().collect();
            if same == shard.plan.placed.iter().collect() {
                goal.orders.push(place);
            } else if is_lost(view, shard.id) {
                urgent.push(place);
            } else {
                goal.moves.push_back(place);
            }
        }
        urgent.into_iter().rev().for_each(|place| goal.moves.push_front(place));
        goal
    }

    /// Drops the parts of the goal that the map already shows.
    fn forget_done(&mut self, map: &ClusterMap) {
        let is_due = |place: &Place| map.shard(place.shard).is_some_and(|it| it.plan.placed != place.nodes);
        self.orders.retain(is_due);
        self.moves.retain(is_due);
    }
}

/// Returns the change that an operator's `rebalance` makes; `None` if it has no effect.
///
/// A shard that is pinned to more nodes than its `copies` keeps its pin, because it would lose replicas without it. Only
/// its leader may change.
pub fn rebalance(map: &ClusterMap) -> Option<ChangeKind> {
    let is_grown = |plan: &ShardPlan| plan.pinned && plan.placed.len() > usize_of(plan.copies);
    if !map.shards.iter().any(|shard| is_grown(&shard.plan)) {
        return map.shards.iter().any(|shard| shard.plan.pinned).then_some(ChangeKind::Unpin);
    }
    let mut free = map.clone();
    for ShardInfo { plan, .. } in &mut free.shards {
        plan.copies =
            plan.copies.max(u32::try_from(plan.placed.len()).expect("nodes are numbered in 20 bits"));
        plan.pinned = false;
    }
    let place = |(ShardInfo { id, plan, .. }, even): (&ShardInfo, Vec<u64>)| {
        let pinned = is_grown(plan);
        let is_order = even.len() == plan.placed.len() && even.iter().all(|node| plan.placed.contains(node));
        let nodes = if pinned && is_order { even } else { plan.placed.clone() };
        (pinned != plan.pinned || nodes != plan.placed).then_some(Place { shard: *id, nodes, pinned })
    };
    let places: Vec<Place> =
        map.shards.iter().zip(planned(&free, |node| !node.leaving)).filter_map(place).collect();
    (!places.is_empty()).then_some(ChangeKind::Place(places))
}

/// Refuses to remove a node if the remaining nodes are too few for the replicas. The error says what to do.
pub fn may_leave(map: &ClusterMap, node: u64) -> Result<(), String> {
    let staying = map.nodes.iter().filter(|other| other.id != node && !other.leaving).count();
    // A pinned shard may have more replicas than it would have otherwise, or fewer.
    let of_shard = |shard: &ShardInfo| copies(&shard.plan).max(usize_of(shard.plan.copies));
    let needed = map.shards.iter().map(of_shard).max().unwrap_or(0);
    if staying >= needed {
        return Ok(());
    }
    let or = match staying > 0 && map.level >= GROWING_REPLICAS {
        true => format!(", or add --yes to keep only {staying} of them until a node joins"),
        false => String::new(),
    };
    Err(format!(
        "only {staying} nodes would remain, but shards have {needed} replicas; add another node first{or}"
    ))
}

/// True if a shard may be placed on fewer nodes now. The planner does not know which nodes answer, and may keep a silent one.
fn may_shrink(view: &View<'_>, place: &Place) -> bool {
    let has_shrunk =
        |shard: &ShardInfo| shard.plan.placed.len() <= copies(&shard.plan) && !view.is_moving(shard);
    let is_turn = place.shard != META_SHARD || view.map.shards.iter().skip(1).all(has_shrunk);
    is_turn && (view.all_answer(&place.nodes) || Mutation::ShrinkOntoSilentNode.is_active())
}

/// Fills up the nodes of a shard if too few are available: it keeps leaving nodes, which have a current copy, and then
/// dead ones, which may come back.
fn filled(view: &View<'_>, mut nodes: Vec<u64>, plan: &ShardPlan) -> Vec<u64> {
    let missing = copies(plan).min(plan.placed.len()).saturating_sub(nodes.len());
    let stays = |id: &&u64| !nodes.contains(id) && view.map.node(**id).is_some();
    let mut kept: Vec<u64> = plan.placed.iter().filter(stays).copied().collect();
    kept.sort_by_key(|node| view.is_dead(*node));
    nodes.extend(kept.into_iter().take(missing));
    nodes
}

/// True if a shard is placed on a node that is dead or no longer in the map.
fn is_lost(view: &View<'_>, shard: u32) -> bool {
    placed(view, shard).iter().any(|id| view.is_dead(*id) || view.map.node(*id).is_none())
}

/// Returns the nodes on which a shard is placed.
fn placed<'a>(view: &View<'a>, shard: u32) -> &'a [u64] {
    view.map.shard(shard).map_or(&[], |shard| &shard.plan.placed)
}

/// True if a shard is placed on a leaving node that it has not reached yet, so that it need not move there
/// first.
fn is_left(view: &View<'_>, shard: &ShardInfo) -> bool {
    let Some(report) = view.reports.get(&shard.id) else { return false };
    let leaves = |id: &u64| view.map.node(*id).is_some_and(|node| node.leaving);
    shard.plan.placed.iter().any(|id| leaves(id) && !report.voters.contains(id))
}

/// True if no shard is placed on a node and no group has a member there.
fn is_free(view: &View<'_>, node: u64) -> bool {
    view.map.shards.iter().all(|shard| {
        let reported = view.members(shard.id).is_none_or(|members| members.contains(&node));
        !shard.plan.placed.contains(&node) && !reported
    })
}

/// Returns the change that completes a split once both parent and child report their new slot ranges.
fn ended_split(view: &View<'_>) -> Option<ChangeKind> {
    view.map.shards.iter().find_map(|shard| {
        let split = shard.plan.split?;
        let (lower, upper) = (view.reports.get(&shard.id)?, view.reports.get(&split.into)?);
        let done = lower.slots?.last < split.at && upper.slots?.first == split.at;
        done.then_some(ChangeKind::EndSplit { shard: shard.id, nodes: Vec::new() })
    })
}

#[cfg(test)]
mod tests;
