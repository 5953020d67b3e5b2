//! Distribution of the cluster map: each epoch costs about as much as it changes.
//!
//! ```text
//!   meta shard applies changes ─▶ take ─▶ MapChanged: to the sibling cores, and now and then to disk
//!                                   └─▶ MapEpoch to every node ─▶ nodes with an older map reply with theirs
//!                                         ─▶ MapChanges ─▶ take
//!                                         └▶ Map ─▶ adopt
//! ```
//!
//! The first cores of the nodes exchange these messages, and pass the result on to their sibling cores. The
//! node with the newer map sends the changes that the other one lacks, or the whole map if it no longer has
//! them all. Each change comes with the digest of the map to which it applies. A node whose map has another
//! digest asks for the whole map.
//!
//! Invariants:
//! - a map is replaced only by a map with a higher epoch, and by a whole map from another node only if a
//!   second node confirms the epoch, or none can;
//! - the decisions in the map of an epoch are the same on every core of every node: those in the meta shard's
//!   log.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use net::map::{ClusterMap, META_SHARD, ReplicaInfo, decode_map, encode_map};
use net::peer::{GroupBody, MapChange, ShardReport};
use raft::Nanos;
use raft::mutation::{self, Mutation};

use super::effect::MapNews;
use super::replica::Replica;
use super::{Core, Effect};
use crate::cluster::placement;
use crate::cluster::topology::{Change, ChangeError, ChangeKind, Recent, Touched, sound};

/// Time for which a node waits for an answer before it asks again.
const ASK_PAUSE: Nanos = Nanos::from_millis(200);
/// Number of nodes to which an epoch from another node is passed on. All nodes get it from those that
/// have it from the log, unless messages are lost.
const PASSED_ON_MAX: usize = 8;
/// Epoch of the map in the configuration. Its content may differ between nodes.
const CONFIGURED: u64 = 1;

/// Time between two log messages about changes that do not apply.
const WARNING_PAUSE: Nanos = Nanos::from_millis(10_000);
/// Number of whole maps sent to one node within `WHOLE_WHILE`, however often it asks: they may be large.
const WHOLE_MAX: u32 = 4;
const WHOLE_WHILE: Nanos = Nanos::from_millis(200);
/// Largest accepted increase of the epoch: no cluster changes more often while a node is away.
const EPOCH_LEAP_MAX: u64 = 1 << 32;
/// Reason for refusing a newer map.
const UNSUPPORTED_LEVEL: &str =
    "its feature level is higher than this version of RingKV supports; upgrade this node";
/// Every node reports its epoch at shorter intervals than this.
const HEARD_WITHIN: Nanos = Nanos::from_millis(25_000);

/// State of this core's exchange of cluster maps.
pub(super) struct MapSync {
    recent: Recent,
    /// The last report of each other node about its map.
    reports: BTreeMap<u64, MapReport>,
    /// Time of the next possible question. There is one at a time, because answers may be large.
    ask_at: Nanos,
    /// Times from which a change that does not apply may lead to another request for the whole map, and to
    /// another log message.
    ask_whole_at: Nanos,
    warn_at: Nanos,
}

/// Report of a node about its map.
#[derive(Clone, Copy, Default)]
struct MapReport {
    epoch: u64,
    /// Number of times that it was asked for the map of that epoch.
    asked: u32,
    /// Number of whole maps that it was sent, and since when.
    whole: (Nanos, u32),
}

impl MapSync {
    pub fn of(map: &ClusterMap) -> MapSync {
        const ZERO: Nanos = Nanos::ZERO;
        MapSync {
            recent: Recent::of(map),
            reports: BTreeMap::new(),
            ask_at: ZERO,
            ask_whole_at: ZERO,
            warn_at: ZERO,
        }
    }

    /// Returns the last epoch that a node has reported; 0 if there was none.
    pub fn epoch_of(&self, node: u64) -> u64 {
        self.reports.get(&node).map_or(0, |report| report.epoch)
    }

    /// Notes the epoch that a node has reported.
    fn note_epoch(&mut self, node: u64, epoch: u64) {
        let report = self.reports.entry(node).or_default();
        if report.epoch != epoch {
            *report = MapReport { epoch, asked: 0, ..*report };
        }
    }

    /// Returns the node to ask for a map newer than epoch `own`: of those asked least often, the one with the
    /// newest map. Returns `None` while an answer may be on its way.
    fn next_to_ask(&mut self, own: u64, now: Nanos) -> Option<u64> {
        if now < self.ask_at {
            return None;
        }
        let ahead = self.reports.iter_mut().filter(|(_, report)| report.epoch > own);
        let (node, report) = ahead.min_by_key(|(_, report)| (report.asked, Reverse(report.epoch)))?;
        report.asked = report.asked.saturating_add(1);
        // The pause grows if even the node asked least often was asked before: the newer map may not exist.
        self.ask_at = now.saturating_add(ASK_PAUSE.times(1 << report.asked.min(6) >> 1));
        Some(*node)
    }

    /// Returns the answer to a node that has reported an older epoch: the changes that it lacks, or the whole map if
    /// it needs that and was not sent too many.
    fn news_for(
        &mut self,
        node: u64,
        takes_changes: bool,
        map: &ClusterMap,
        now: Nanos,
    ) -> Option<GroupBody> {
        let report = self.reports.get_mut(&node)?;
        if takes_changes && let Some(changes) = self.recent.since(report.epoch, map) {
            return Some(GroupBody::MapChanges(changes));
        }
        if now.since(report.whole.0) >= WHOLE_WHILE {
            report.whole = (now, 0);
        }
        report.whole.1 += 1;
        (report.whole.1 <= WHOLE_MAX).then(|| GroupBody::Map { map: encode_map(map) })
    }
}

impl Core {
    /// Replaces this core's map by a newer one.
    pub(super) fn adopt(&mut self, map: &Arc<ClusterMap>) {
        if map.epoch <= self.map.epoch {
            return;
        }
        let former = std::mem::replace(&mut self.map, (**map).clone());
        tracing::info!(
            from = former.epoch,
            to = map.epoch,
            nodes = map.nodes.len(),
            "received a newer cluster map"
        );
        self.map_sync.recent = Recent::of(&self.map);
        self.shards.grow_to(self.map.shards.len());
        self.keep_members(&former);
        self.peers.follow(&self.map, self.now);
        let has_new_plan = |replica: &Replica| {
            let shard = replica.id.shard;
            let before = former.shard(shard).map(|info| &info.plan);
            // A new child shard is not in the map yet.
            self.map.shard(shard).is_some_and(|info| Some(&info.plan) != before)
        };
        for shard in self.shards.matching(has_new_plan) {
            self.follow_membership(shard);
            self.shards.wake(shard, self.now);
        }
        // Reports may have arrived for shards that this core did not know before.
        self.shards.numbers().for_each(|shard| self.follow_group(shard));
        self.publish_map(MapNews::Whole(map.clone()));
    }

    /// Keeps the members of the groups that this core knew before it got a new map, except on nodes that were
    /// removed.
    fn keep_members(&mut self, former: &ClusterMap) {
        let cores: BTreeMap<u64, u32> = self.map.nodes.iter().map(|node| (node.id, node.cores)).collect();
        for (shard, before) in self.map.shards.iter_mut().zip(&former.shards) {
            let replica = |replica: &ReplicaInfo| {
                let core = placement::core_of(shard.id, *cores.get(&replica.node)?);
                Some(ReplicaInfo { node: replica.node, core })
            };
            shard.replicas = before.replicas.iter().filter_map(replica).collect();
        }
    }

    /// Applies those changes that this core's map lacks, up to the first that does not apply.
    pub(super) fn take(&mut self, changes: &[Change]) -> Result<(), ChangeError> {
        let former = self.map.epoch;
        let mut taken = Vec::new();
        let mut result = Ok(());
        for change in changes.iter().filter(|change| change.epoch > former) {
            let shards = self.map.shards.len();
            match self.map_sync.recent.apply(&mut self.map, change) {
                Ok(touched) => {
                    self.shards.grow_to(self.map.shards.len());
                    // A new shard may be the first that this core shares with a core of another node.
                    if !touched.nodes.is_empty() || self.map.shards.len() > shards {
                        self.peers.follow(&self.map, self.now);
                    }
                    self.follow_change(&touched);
                    taken.push(change.clone());
                }
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
        }
        if !taken.is_empty() {
            tracing::info!(from = former, to = self.map.epoch, "the cluster map changed");
            self.publish_map(MapNews::Changes(taken.into()));
        }
        result
    }

    /// Updates everything that depends on a change of the map which was just applied.
    fn follow_change(&mut self, touched: &Touched) {
        let mut shards = touched.shards.clone();
        for node in &touched.nodes {
            // Reports may have named the node before the map did.
            let names = |report: &&ShardReport| {
                report.leader == *node || report.voters.contains(node) || report.learners.contains(node)
            };
            shards.extend(self.shard_reports.reports.values().filter(names).map(|report| report.shard));
            let members = self.shards.hosted();
            let holds = members.filter(|replica| replica.members.nodes().contains(node));
            shards.extend(holds.map(|replica| replica.id.shard));
        }
        for shard in shards {
            if self.shards.get(shard).is_some() {
                self.follow_membership(shard);
                self.shards.wake(shard, self.now);
            }
            self.follow_group(shard);
        }
    }

    /// Publishes this core's newer map.
    fn publish_map(&mut self, news: MapNews) {
        self.siblings.need_status = true;
        self.map_sync.ask_at = Nanos::ZERO;
        self.effects.push(Effect::MapChanged(news));
    }

    /// Handles a map, or changes of it, from another core of this node or from a client port.
    pub(super) fn on_map_news(&mut self, news: &MapNews) {
        let former = self.map.epoch;
        match news {
            MapNews::Whole(map) => self.adopt(map),
            // The first core sends every epoch to its siblings, in order.
            MapNews::Changes(changes) => self.take(changes).expect("changes of the map that this core has"),
        }
        if self.map.epoch > former {
            self.pass_epoch_on();
        }
    }

    /// Follows the log of the meta shard: `map` is its newest map, and `changes` led there.
    pub(super) fn follow_log(&mut self, map: &Arc<ClusterMap>, changes: &[Change]) {
        let former = self.map.epoch;
        // If the changes do not apply, the whole map is used.
        let fits = former != CONFIGURED && self.take(changes).is_ok();
        if !fits || self.map.epoch < map.epoch {
            self.adopt(map);
        }
        if self.map.epoch > former {
            self.send_epoch_to_all();
        }
    }

    /// Sends this node's map epoch to the first core of every node.
    pub(super) fn send_epoch_to_all(&mut self) {
        if self.config.core == 0 {
            let body = GroupBody::MapEpoch { epoch: self.map.epoch, takes_changes: true };
            self.peers.send_to_all(&body);
        }
    }

    /// Sends this node's map epoch to the [`PASSED_ON_MAX`] nodes that follow it by id: each node covers others.
    fn pass_epoch_on(&mut self) {
        let own = self.config.node;
        let (before, after): (Vec<u64>, Vec<u64>) = self.peers.nodes().partition(|node| *node < own);
        for node in after.into_iter().chain(before).take(PASSED_ON_MAX) {
            self.send_epoch(node, true);
        }
    }

    /// Sends this node's map epoch to the first core of a node, and whether it accepts changes as an answer.
    pub(super) fn send_epoch(&mut self, node: u64, takes_changes: bool) {
        if self.config.core == 0 {
            self.peers.send(node, GroupBody::MapEpoch { epoch: self.map.epoch, takes_changes });
        }
    }

    /// Handles a node's report of its map epoch.
    pub(super) fn on_map_epoch(&mut self, node: u64, epoch: u64, takes_changes: bool) {
        if epoch.saturating_sub(self.map.epoch) > EPOCH_LEAP_MAX {
            return self.suspect(
                node,
                META_SHARD,
                &format_args!("the implausible cluster map epoch {epoch}"),
            );
        }
        self.map_sync.note_epoch(node, epoch);
        if epoch > self.map.epoch {
            self.ask_if_behind();
        } else if epoch < self.map.epoch
            && let Some(news) = self.map_sync.news_for(node, takes_changes, &self.map, self.now)
        {
            self.peers.send(node, news);
        }
    }

    /// Asks another node for a newer map if there is one, unless an answer may still be on its way.
    pub(super) fn ask_if_behind(&mut self) {
        if let Some(node) = self.map_sync.next_to_ask(self.map.epoch, self.now) {
            self.send_epoch(node, true);
        }
    }

    /// True if this node has the map from the log of the meta shard, and needs no other node to send it.
    fn has_map_from_log(&self) -> bool {
        let meta = self.shards.get(META_SHARD);
        meta.is_some_and(|replica| replica.is_voter() && replica.raft.leader().is_some())
    }

    /// True if more than the sender confirms a whole map: another node reports the same or a newer epoch, or
    /// no other node could.
    ///
    /// A wrong map with a high epoch would otherwise stay forever, on the disk and, because this node sends
    /// it on, on all the others.
    fn is_confirmed(&self, node: u64, epoch: u64) -> bool {
        if self.map_sync.reports.iter().any(|(other, report)| *other != node && report.epoch >= epoch) {
            return true;
        }
        let is_only_voter = |report: &ShardReport| report.voters == [node];
        let is_heard = |other: u64| {
            let heard = self.peers.heard_at(other, META_SHARD);
            other != node && heard.is_some_and(|(at, _)| self.now.since(at) < HEARD_WITHIN)
        };
        self.shard_reports.reports.get(&META_SHARD).is_some_and(is_only_voter)
            || !self.peers.nodes().any(is_heard)
    }

    /// Handles map changes from another node.
    pub(super) fn on_map_changes(&mut self, node: u64, sent: &[MapChange]) {
        let former = self.map.epoch;
        let Some(changes) = sent.iter().map(|it| Change::decode(&it.change)).collect::<Option<Vec<Change>>>()
        else {
            return self.ask_for_all(node, "a received change of the cluster map cannot be decoded");
        };
        let wrong = changes.iter().find_map(|change| match &change.what {
            ChangeKind::PutNode(node) => sound::check_node(node).err(),
            _ if change.level() > self.config.level => Some(UNSUPPORTED_LEVEL),
            _ => None,
        });
        if let Some(why) = wrong {
            return self.suspect(
                node,
                META_SHARD,
                &format_args!("an invalid change of the cluster map: {why}"),
            );
        }
        let Some(first) = changes.iter().position(|change| change.epoch > former) else { return };
        if changes[first].epoch > former + 1 {
            // Earlier changes were lost or delayed.
            return self.ask_if_behind();
        }
        if sent[first].digest != self.map_sync.recent.digest() {
            return self.ask_for_all(
                node,
                "the cluster map of this node differs from the sender's map of the same epoch",
            );
        }
        let result = self.take(&changes[first..]);
        self.counters.map_changes_received += self.map.epoch - former;
        if result.is_err() {
            return self
                .ask_for_all(node, "a received change does not apply to the cluster map of this node");
        }
        self.pass_epoch_on();
    }

    /// Refuses changes that do not apply, and asks for the whole map instead.
    fn ask_for_all(&mut self, node: u64, why: &'static str) {
        self.counters.map_changes_refused += 1;
        if self.now < self.map_sync.ask_whole_at {
            return;
        }
        self.map_sync.ask_whole_at = self.now.saturating_add(ASK_PAUSE);
        if self.now >= self.map_sync.warn_at {
            self.map_sync.warn_at = self.now.saturating_add(WARNING_PAUSE);
            tracing::warn!(node, epoch = self.map.epoch, why, "requesting the whole cluster map");
        }
        self.send_epoch(node, false);
    }

    /// Handles a whole map from another node.
    pub(super) fn on_map(&mut self, node: u64, map: &[u8]) {
        match decode_map(map) {
            Ok(map) if map.epoch > self.map.epoch => {
                if let Err(why) = self.check_map(&map) {
                    return self.suspect(node, META_SHARD, &format_args!("an invalid cluster map: {why}"));
                }
                let is_proven = !self.has_map_from_log() && self.is_confirmed(node, map.epoch);
                if !is_proven && !mutation::active(Mutation::BelieveAnyMap) {
                    tracing::debug!(
                        node,
                        epoch = map.epoch,
                        "ignoring a newer cluster map that no other node confirms"
                    );
                    return;
                }
                self.adopt(&Arc::new(map));
                self.counters.maps_received += 1;
                self.pass_epoch_on();
            }
            Ok(_) => {}
            Err(error) => {
                self.suspect(node, META_SHARD, &format_args!("an undecodable cluster map: {error}"))
            }
        }
    }

    /// Refuses a map that cannot be a successor of this core's.
    fn check_map(&self, map: &ClusterMap) -> Result<(), &'static str> {
        sound::check(map)?;
        if map.level > self.config.level {
            return Err(UNSUPPORTED_LEVEL);
        }
        let leap = map.epoch.saturating_sub(self.map.epoch);
        if leap > EPOCH_LEAP_MAX && !mutation::active(Mutation::BelieveAnyMap) {
            return Err("the epoch is implausibly high");
        }
        // Shards are split, but never merged. A configuration, however, may list more shards than the cluster
        // was founded with.
        let is_shorter = self.map.epoch != CONFIGURED && map.shards.len() < self.map.shards.len();
        (!is_shorter).then_some(()).ok_or("it has fewer shards than the current map")
    }
}
