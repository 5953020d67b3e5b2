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

use net::map::{ClusterMap, META_SHARD, ReplicaInfo, Settings, UserInfo, decode_map, encode_map};
use net::peer::{GroupBody, MapChange, ShardReport};
use raft::Nanos;

use super::ClusterState;
use super::facts::Facts;
use super::peers::Peers;
use crate::access::users;
use crate::cluster::level::Level;
use crate::cluster::moves::Moves;
use crate::cluster::placement;
use crate::cluster::topology::{Change, ChangeError, ChangeKind, Recent, Touched, sound};
use crate::core::Effect;
use crate::core::effect::MapNews;
use crate::core::local::Local;
use crate::core::replica::Replica;

/// Time for which a node waits for an answer before it asks again.
const ASK_PAUSE: Nanos = Nanos::from_millis(200);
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
const _: () = assert!(HEARD_WITHIN.0 > super::shard_reports::REPORT_PAUSE.0, "epochs follow the reports");

/// State of this core's exchange of cluster maps.
pub(crate) struct MapSync {
    recent: Recent,
    pub moves: Moves,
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

/// The reason why received changes are not applied.
enum Objection {
    /// This core has them all.
    Known,
    /// Earlier changes were lost or delayed.
    Gap,
    /// No correct node sends them.
    Invalid(&'static str),
    /// They do not continue this core's map.
    Unfit(&'static str),
}

impl MapSync {
    pub fn of(map: &ClusterMap) -> MapSync {
        const ZERO: Nanos = Nanos::ZERO;
        MapSync {
            recent: Recent::of(map),
            moves: Moves::default(),
            reports: BTreeMap::new(),
            ask_at: ZERO,
            ask_whole_at: ZERO,
            warn_at: ZERO,
        }
    }

    /// Returns the last epoch that a node has reported; 0 if there was none.
    pub(crate) fn epoch_of(&self, node: u64) -> u64 {
        self.reports.get(&node).map_or(0, |report| report.epoch)
    }

    /// Handles a node's report of its map epoch.
    pub(crate) fn on_epoch(
        &mut self,
        node: u64,
        epoch: u64,
        takes_changes: bool,
        map: &ClusterMap,
        peers: &mut Peers,
        now: Nanos,
    ) {
        let report = self.reports.entry(node).or_default();
        if report.epoch != epoch {
            *report = MapReport { epoch, asked: 0, ..*report };
        }
        if epoch > map.epoch {
            self.ask_if_behind(map.epoch, peers, now);
        } else if epoch < map.epoch
            && let Some(news) = self.news_for(node, takes_changes, map, now)
        {
            peers.send(node, news);
        }
    }

    /// Asks for a map newer than epoch `own`, if there is one, unless an answer may still be on its way. It asks the node
    /// with the newest map among those asked least often.
    pub(crate) fn ask_if_behind(&mut self, own: u64, peers: &mut Peers, now: Nanos) {
        if now < self.ask_at {
            return;
        }
        let ahead = self.reports.iter_mut().filter(|(_, report)| report.epoch > own);
        if let Some((node, report)) = ahead.min_by_key(|(_, report)| (report.asked, Reverse(report.epoch))) {
            report.asked = report.asked.saturating_add(1);
            // The pause grows if even the node asked least often was asked before: the newer map may not exist.
            self.ask_at = now.saturating_add(ASK_PAUSE.times(1 << report.asked.min(6) >> 1));
            peers.send_epoch(*node, own, true);
        }
    }

    /// Asks a node for its whole map, because its changes do not apply to the map of epoch `own`.
    fn ask_for_all(&mut self, node: u64, why: &str, own: u64, peers: &mut Peers, now: Nanos) {
        if now < self.ask_whole_at {
            return;
        }
        self.ask_whole_at = now.saturating_add(ASK_PAUSE);
        if now >= self.warn_at {
            self.warn_at = now.saturating_add(WARNING_PAUSE);
            tracing::warn!(node, epoch = own, why, "requesting the whole cluster map");
        }
        peers.send_epoch(node, own, false);
    }

    /// Returns those of the received changes that continue the map of epoch `own`.
    fn lacking(&self, sent: &[MapChange], own: u64, supported: Level) -> Result<Vec<Change>, Objection> {
        let changes: Option<Vec<Change>> = sent.iter().map(|it| Change::decode(&it.change)).collect();
        let mut changes =
            changes.ok_or(Objection::Unfit("a received change of the cluster map cannot be decoded"))?;
        for change in &changes {
            match &change.what {
                ChangeKind::PutNode(node) => sound::check_node(node).map_err(Objection::Invalid)?,
                _ if change.level() > supported => return Err(Objection::Invalid(UNSUPPORTED_LEVEL)),
                _ => {}
            }
        }
        let first = changes.iter().position(|change| change.epoch > own).ok_or(Objection::Known)?;
        if changes[first].epoch > own + 1 {
            return Err(Objection::Gap);
        }
        if sent[first].digest != self.recent.digest() {
            return Err(Objection::Unfit(
                "the cluster map of this node differs from the sender's map of the same epoch",
            ));
        }
        Ok(changes.split_off(first))
    }

    /// True if more than the sender confirms a whole map: another node reports the same or a newer epoch, or
    /// no other node could.
    ///
    /// A wrong map with a high epoch would otherwise stay forever, on the disk and, because this node sends
    /// it on, on all the others.
    fn is_confirmed(&self, node: u64, epoch: u64, facts: Facts<'_>) -> bool {
        if self.reports.iter().any(|(other, report)| *other != node && report.epoch >= epoch) {
            return true;
        }
        let is_only_voter = |report: &ShardReport| report.voters == [node];
        let is_heard = |other: u64| {
            let heard = facts.peers.heard_at(other, META_SHARD);
            other != node && heard.is_some_and(|(at, _)| facts.now.since(at) < HEARD_WITHIN)
        };
        facts.reports.get(META_SHARD).is_some_and(is_only_voter) || !facts.peers.nodes().any(is_heard)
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

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, map: &ClusterMap) {
        assert_eq!(
            self.recent.digest(),
            Recent::of(map).digest(),
            "only its changes alter the decisions of a map"
        );
    }
}

impl ClusterState {
    /// Replaces this core's map by a newer one.
    pub(crate) fn adopt(&mut self, map: &Arc<ClusterMap>, local: &mut Local<'_>) {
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
        local.shards.grow_to(self.map.shards.len());
        keep_members(&mut self.map, &former);
        self.peers.follow(&self.map, local.now);
        let has_new_plan = |replica: &Replica| {
            let shard = replica.id.shard;
            let before = former.shard(shard).map(|info| &info.plan);
            // A new child shard is not in the map yet.
            self.map.shard(shard).is_some_and(|info| Some(&info.plan) != before)
        };
        for shard in local.shards.matching(has_new_plan) {
            self.follow_membership(shard, local);
            local.shards.wake(shard, local.now);
        }
        // Reports may have arrived for shards that this core did not know before.
        local.shards.numbers().for_each(|shard| self.follow_group(shard, local));
        self.publish_map(MapNews::Whole(map.clone()), former.epoch, (&former.users, &former.settings), local);
    }

    /// Applies those changes that this core's map lacks, up to the first that does not apply.
    pub(crate) fn take(&mut self, changes: &[Change], local: &mut Local<'_>) -> Result<(), ChangeError> {
        let (former, users, settings) = (self.map.epoch, self.map.users.clone(), self.map.settings.clone());
        let mut taken = Vec::new();
        let mut result = Ok(());
        for change in changes.iter().filter(|change| change.epoch > former) {
            let shards = self.map.shards.len();
            match self.map_sync.recent.apply(&mut self.map, change) {
                Ok(touched) => {
                    local.shards.grow_to(self.map.shards.len());
                    // A new shard may be the first that this core shares with a core of another node.
                    if !touched.nodes.is_empty() || self.map.shards.len() > shards {
                        self.peers.follow(&self.map, local.now);
                    }
                    self.follow_change(&touched, local);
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
            self.publish_map(MapNews::Changes(taken.into()), former, (&users, &settings), local);
        }
        result
    }

    /// Updates everything that depends on a change of the map which was just applied.
    fn follow_change(&mut self, touched: &Touched, local: &mut Local<'_>) {
        let mut shards = touched.shards.clone();
        for node in &touched.nodes {
            // Reports may have named the node before the map did.
            let names = |report: &&ShardReport| {
                report.leader == *node || report.voters.contains(node) || report.learners.contains(node)
            };
            shards.extend(self.shard_reports.reports.values().filter(names).map(|report| report.shard));
            let members = local.shards.hosted();
            let holds = members.filter(|replica| replica.members.nodes().contains(node));
            shards.extend(holds.map(|replica| replica.id.shard));
        }
        for shard in shards {
            if local.shards.get(shard).is_some() {
                self.follow_membership(shard, local);
                local.shards.wake(shard, local.now);
            }
            self.follow_group(shard, local);
        }
    }

    /// Publishes this core's newer map. The former one had the epoch `former` and these users and settings.
    fn publish_map(
        &mut self,
        news: MapNews,
        former: u64,
        (before, settings): (&BTreeMap<String, UserInfo>, &Settings),
        local: &mut Local<'_>,
    ) {
        let (epoch, after) = (self.map.epoch, &*self.map.users);
        assert!(epoch > former, "a map is replaced only by one with a higher epoch");
        let narrows = (before != after || *settings != *self.map.settings)
            .then(|| users::narrows(before, after, local.config.protection));
        // A whole map does not show what has happened since the former one.
        let is_whole = matches!(news, MapNews::Whole(_));
        self.control.revocations.on_map(former, epoch, is_whole.then_some(true).or(narrows));
        if narrows.is_some() {
            // The leader of the meta shard waits for this. The message leaves after the node has loaded the users.
            self.peers.send_epoch_to_all(epoch);
        }
        self.siblings.need_status = true;
        self.map_sync.ask_at = Nanos::ZERO;
        self.map_sync.moves.follow(&self.map);
        local.effects.push(Effect::MapChanged(news));
    }

    /// Handles a map, or changes of it, from another core of this node or from a client port.
    pub(crate) fn on_map_news(&mut self, news: &MapNews, local: &mut Local<'_>) {
        let former = self.map.epoch;
        match news {
            MapNews::Whole(map) => self.adopt(map, local),
            // The first core sends every epoch to its siblings, in order.
            MapNews::Changes(changes) => {
                self.take(changes, local).expect("changes of the map that this core has")
            }
        }
        if self.map.epoch > former {
            self.peers.pass_epoch_on(self.map.epoch);
        }
    }

    /// Follows the log of the meta shard: `map` is its newest map, and `changes` led there.
    pub(crate) fn follow_log(&mut self, map: &Arc<ClusterMap>, changes: &[Change], local: &mut Local<'_>) {
        let former = self.map.epoch;
        // If the changes do not apply, the whole map is used.
        let fits = former != CONFIGURED && self.take(changes, local).is_ok();
        if !fits || self.map.epoch < map.epoch {
            self.adopt(map, local);
        }
        if self.map.epoch > former {
            self.peers.send_epoch_to_all(self.map.epoch);
        }
    }

    /// Handles map changes from another node.
    pub(crate) fn on_map_changes(&mut self, node: u64, sent: &[MapChange], local: &mut Local<'_>) {
        let former = self.map.epoch;
        let result = self.map_sync.lacking(sent, former, local.config.level).and_then(|changes| {
            let unfit = Objection::Unfit("a received change does not apply to the cluster map of this node");
            self.take(&changes, local).map_err(|_| unfit)
        });
        let own = self.map.epoch;
        local.counters.map_changes_received += own - former;
        match result {
            Ok(()) => self.peers.pass_epoch_on(own),
            Err(Objection::Known) => {}
            Err(Objection::Gap) => self.map_sync.ask_if_behind(own, &mut self.peers, local.now),
            Err(Objection::Invalid(why)) => {
                self.suspect(
                    node,
                    META_SHARD,
                    &format_args!("an invalid change of the cluster map: {why}"),
                    local,
                );
            }
            Err(Objection::Unfit(why)) => {
                local.counters.map_changes_refused += 1;
                self.map_sync.ask_for_all(node, why, own, &mut self.peers, local.now);
            }
        }
    }

    /// Handles a whole map from another node.
    pub(crate) fn on_map(&mut self, node: u64, map: &[u8], local: &mut Local<'_>) {
        match decode_map(map) {
            Ok(map) if map.epoch > self.map.epoch => {
                if let Err(why) = check_map(&map, &self.map, local.config.level) {
                    return self.suspect(
                        node,
                        META_SHARD,
                        &format_args!("an invalid cluster map: {why}"),
                        local,
                    );
                }
                // A voter of the meta shard that has a leader gets the map from the log. A halted one may need the map for its repair.
                let has_log = local.shards.get(META_SHARD).is_some_and(|it| {
                    it.members.is_voter() && it.raft.leader().is_some() && !it.apply.awaits_repair()
                });
                let facts = self.facts(local.config, local.now);
                let is_proven = !has_log && self.map_sync.is_confirmed(node, map.epoch, facts);
                if !is_proven {
                    tracing::debug!(
                        node,
                        epoch = map.epoch,
                        "ignoring a newer cluster map that no other node confirms"
                    );
                    return;
                }
                self.adopt(&Arc::new(map), local);
                local.counters.maps_received += 1;
                self.peers.pass_epoch_on(self.map.epoch);
            }
            Ok(_) => {}
            Err(error) => {
                self.suspect(node, META_SHARD, &format_args!("an undecodable cluster map: {error}"), local)
            }
        }
    }
}

/// Keeps the members of the groups that this core knew before it got a new map, except on nodes that were
/// removed.
fn keep_members(map: &mut ClusterMap, former: &ClusterMap) {
    let cores: BTreeMap<u64, u32> = map.nodes.iter().map(|node| (node.id, node.cores)).collect();
    for (shard, before) in map.shards.iter_mut().zip(&former.shards) {
        let replica = |replica: &ReplicaInfo| {
            let core = placement::core_of(shard.id, *cores.get(&replica.node)?);
            Some(ReplicaInfo { node: replica.node, core })
        };
        shard.replicas = before.replicas.iter().filter_map(replica).collect();
    }
}

/// True if no cluster can have reached an epoch since it had this map.
pub(crate) fn is_implausible(epoch: u64, own: &ClusterMap) -> bool {
    epoch.saturating_sub(own.epoch) > EPOCH_LEAP_MAX
}

/// Refuses a map that cannot be a successor of this core's.
fn check_map(map: &ClusterMap, own: &ClusterMap, supported: Level) -> Result<(), &'static str> {
    sound::check(map)?;
    if map.level > supported {
        return Err(UNSUPPORTED_LEVEL);
    }
    if is_implausible(map.epoch, own) {
        return Err("the epoch is implausibly high");
    }
    // Shards are split, but never merged. A configuration, however, may list more shards than the cluster
    // was founded with.
    let is_shorter = own.epoch != CONFIGURED && map.shards.len() < own.shards.len();
    (!is_shorter).then_some(()).ok_or("it has fewer shards than the current map")
}
