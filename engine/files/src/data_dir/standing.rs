//! Decides from a meeting with another node whether this node's data are still those of its cluster.
//!
//! Two nodes that have no connection exchange **cards** (`driver/presence/roll_call.rs`). A node is **superseded** if its
//! cluster has continued without it, while it could still serve its own data. It records that, and never serves them again.
//!
//! Invariant: the name of a cluster and the address of a node supersede nothing by themselves. The other node must know a
//! random id of this node's cluster, except against a single node that was founded in the place of one of its members.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use net::map::ClusterMap;
use net::peer::Seen;
use serde::{Deserialize, Serialize};

use super::identity::{DirStatus, StoreId};
use super::lineage;
use crate::cluster::level::Level;
use crate::cluster::timeline::Timeline;

/// What a data directory knows about its past.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// The ids of the cluster before it was recovered.
    pub former_ids: Vec<StoreId>,
    /// The timelines of recoveries that were undone.
    pub undone: BTreeSet<Timeline>,
    /// The wall clock when the directory founded or joined its cluster; 0 if that is unknown.
    pub settled_ms: u64,
    /// True if an operator has confirmed a move of the directory in its present timeline: it is no exercise on a copy.
    pub has_moved: bool,
    /// The feature level of the first map, if the directory has founded its cluster; otherwise 0.
    pub first_level: Level,
}

/// What a node tells one other node about its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Card {
    pub node: u64,
    /// The sender's peer address.
    pub address: String,
    pub timeline: Timeline,
    /// The ids of the cluster: see [`lineage`].
    pub ids: BTreeSet<u64>,
    pub history: History,
    /// The epoch of the sender's map.
    pub epoch: u64,
    /// The nodes of that map, with their binary addresses.
    pub members: BTreeMap<u64, String>,
    /// The shards that the map places on the receiver alone.
    pub alone: BTreeSet<u32>,
    /// The newest run of the receiver that the sender has met.
    pub seen: Seen,
    /// From a node that is starting: its [sole votes](super::roster::Rosters::sole_votes).
    pub sole: BTreeMap<u32, u64>,
    /// In an answer: true if one of those shards has got another voter since then.
    pub has_later_voters: bool,
}

impl Card {
    /// Returns the card of `node` for `receiver`, as far as the identity and the map determine it.
    pub fn new(node: u64, own: &DirStatus, history: History, map: &ClusterMap, receiver: u64) -> Card {
        let identity = lineage::identity(own, &history.former_ids, map);
        Card {
            node,
            timeline: own.timeline,
            ids: identity.map_or_else(|| [own.store.0].into(), |identity| identity.ids().collect()),
            history,
            epoch: map.epoch,
            members: map.nodes.iter().map(|node| (node.id, node.binary_addr.clone())).collect(),
            alone: map.shards.iter().filter(|it| it.plan.placed == [receiver]).map(|it| it.id).collect(),
            ..Card::default()
        }
    }

    /// True if both nodes belong to the same cluster, in the same timeline.
    pub fn is_same(&self, other: &Card) -> bool {
        self.timeline == other.timeline && !self.ids.is_disjoint(&other.ids)
    }

    /// True if this node's cluster was recovered from that of `other`.
    fn continues(&self, other: &Card) -> bool {
        // Two parts that were recovered separately share the ids of their common past.
        let knows = match other.timeline {
            Timeline::FIRST => !self.ids.is_disjoint(&other.ids),
            timeline => self.ids.contains(&timeline.0),
        };
        knows && self.timeline.recoveries() > other.timeline.recoveries()
    }
}

/// What the node knows besides the two cards.
#[derive(Clone, Copy, Debug, Default)]
pub struct Evidence {
    /// True if this data directory has founded its cluster alone.
    pub is_lone_founder: bool,
    /// True if the node is starting on a copy of its files.
    pub is_copy: bool,
    /// True if the other node has met a later run of this one.
    pub is_outdated: bool,
    /// True if the node has applied its logs. Until then, its saved map may lack the last changes.
    pub has_caught_up: bool,
    /// True if the other node has answered a call of this one, so it runs at its address in this node's map.
    pub was_called: bool,
}

/// The result of [`judge`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The other node belongs to this cluster.
    Member,
    /// It does, and has a newer map that no connection between the two can bring: one of them is missing in the other's map.
    Behind,
    /// It belongs to another cluster or timeline, which does not concern this node.
    Foreign,
    Superseded(Superseded),
}

/// Why a data directory must not serve, and which node has shown that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "kebab-case")]
pub enum Superseded {
    /// The cluster was recovered without it, and continues in this timeline.
    Recovered { witness: u64, timeline: Timeline },
    /// It is a copy from a time when it needed no other node to serve.
    SetBack { witness: u64 },
    /// It has founded a cluster in the place of a member of an older one.
    Claimed { witness: u64 },
}

/// Judges the card of another node. `own` is the card of this node for itself.
pub fn judge(own: &Card, theirs: &Card, evidence: Evidence) -> Verdict {
    let (witness, timeline) = (theirs.node, theirs.timeline);
    let is_expected = theirs.members.contains_key(&own.node);
    let is_single = own.members.keys().eq([&own.node]);
    if witness == own.node {
        return Verdict::Foreign;
    }
    if theirs.continues(own) {
        // Otherwise the recovery may be an exercise on a cloned machine.
        let is_real = evidence.was_called || theirs.history.has_moved;
        return match is_real && !own.history.undone.contains(&timeline) {
            true => Verdict::Superseded(Superseded::Recovered { witness, timeline }),
            false => Verdict::Foreign,
        };
    }
    if !own.is_same(theirs) {
        // A younger cluster has only used this address while this node was down.
        let is_newer = evidence.is_copy || own.history.settled_ms > theirs.history.settled_ms;
        let is_second = evidence.is_lone_founder && is_single && own.ids.is_disjoint(&theirs.ids);
        return match is_second && is_expected && is_newer {
            true => Verdict::Superseded(Superseded::Claimed { witness }),
            false => Verdict::Foreign,
        };
    }
    // A group changes its voters within one epoch. After a mere crash, the log has what the roster lacks.
    if theirs.has_later_voters && (evidence.is_copy || evidence.is_outdated) {
        return Verdict::Superseded(Superseded::SetBack { witness });
    }
    if theirs.epoch <= own.epoch {
        return Verdict::Member;
    }
    // Only this node could have changed the map of a cluster that has no other.
    let has_forgotten = is_single && (evidence.is_outdated || evidence.is_copy || evidence.has_caught_up);
    // Its replica would elect itself, although the group has other members by now.
    let leads_alone = evidence.is_outdated && !own.alone.is_subset(&theirs.alone);
    if is_expected && (has_forgotten || leads_alone) {
        return Verdict::Superseded(Superseded::SetBack { witness });
    }
    if is_expected && own.members.contains_key(&witness) { Verdict::Member } else { Verdict::Behind }
}

/// Returns the nodes that must still answer before a copy opens its data. Its sole voters would elect themselves, and any member
/// may have their successors. `cards` are those met so far, by node and [`Evidence::was_called`].
pub fn awaited(own: &Card, cards: &BTreeMap<(u64, bool), Card>) -> Vec<u64> {
    let is_newer = |it: &&Card| own.is_same(it) && it.epoch > own.epoch && it.members.contains_key(&own.node);
    let newest = cards.values().filter(is_newer).max_by_key(|card| card.epoch).unwrap_or(own);
    let is_awaited = |node: &u64| *node != own.node && !cards.contains_key(&(*node, true));
    newest.members.keys().copied().filter(|node| !own.sole.is_empty() && is_awaited(node)).collect()
}

impl Superseded {
    /// Returns what has happened to the data directory `dir`, and what to do.
    pub fn explain(&self, dir: &Path) -> String {
        let (what, more) = match self {
            Superseded::Recovered { witness, .. } => (
                format!("its data is from before the cluster was recovered, as node {witness} has shown"),
                " If this node's report was used for the recovery, run `ringkv recover` here instead, with the same reports. \
                 If the recovery was undone, start the nodes on which it was undone, and then this one.",
            ),
            Superseded::SetBack { witness } => (
                format!(
                    "it is an old copy, from a time when this node served a shard alone; node {witness} knows a later state"
                ),
                "",
            ),
            Superseded::Claimed { witness } => (
                format!(
                    "it holds a second cluster, founded in the place of a member of the cluster of node {witness}"
                ),
                " To keep its data as a separate cluster instead, set a new cluster.id and run `ringkv data fork`.",
            ),
        };
        format!(
            "the data directory {} is superseded, and does not serve any more: {what}. Move it away, and start the node \
             again: the node then gets the current data from its cluster. Keep the directory until `ringkv status` \
             succeeds, and while you need writes that only it has. To read those, give it a configuration with a new \
             cluster.id and other addresses, run `ringkv data fork` and then `ringkv recover` with that, and start it: \
             see docs/recovery.md#superseded-nodes.{more}",
            dir.display()
        )
    }
}

#[cfg(test)]
mod tests;
