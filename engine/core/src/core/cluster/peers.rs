//! Messages between this core and the cores of other nodes. Incoming messages go to their replica. Outgoing
//! messages are collected by destination, so that all groups share one frame per turn. A core that was sent
//! nothing for a while gets an empty frame, so that silence is a sign of failure: hibernating groups wake
//! when the core of their leader falls silent.
//!
//! Each node tells the others its number of cores, in place of the term of a [`GroupBody::MapEpoch`]. The map gets a new number only
//! while the meta shard has a majority, and no other shard may depend on that.

use std::collections::BTreeMap;
use std::ops::Range;

use net::map::{ClusterMap, META_SHARD, NodeInfo, ShardInfo};
use net::peer::{Condition, GroupBody, GroupMessage};
use raft::{Entry, Message, MessageBody, Nanos, NodeId};

use super::ClusterState;
use crate::cluster::level::Level;
use crate::cluster::{placement, replica_id};
use crate::convert;
use crate::core::groups::replicas::reply_removed;
use crate::core::local::{Local, local};
use crate::core::{Core, Effect, Pressure, usize_of};

/// State of the connection to one core of another node.
#[derive(Default)]
struct Link {
    node: u64,
    core: u32,
    /// True if some shard is hosted by both this core and that one.
    shares_shards: bool,
    /// Messages of this turn.
    parcel: Vec<GroupMessage>,
    /// Time of the last frame sent.
    sent: Nanos,
    /// Time of the last frame received.
    heard: Nanos,
    /// True if that was too long ago, and the groups led from there were woken.
    silent: bool,
    /// The condition that it last reported, and the time at which the report expires.
    condition: (Condition, Nanos),
    /// The pressure in that report.
    pressure: Pressure,
}

/// No configuration has more cores.
const CORES_MAX: u32 = 512;
/// Time for which a reported condition is valid.
const CONDITION_STAYS: Nanos = Nanos::from_millis(1_000);
/// Number of nodes to which an epoch from another node is passed on. All nodes get it from those that
/// have it from the log, unless messages are lost.
const PASSED_ON_MAX: usize = 8;

/// The other nodes, and the messages of this turn to their cores.
pub(crate) struct Peers {
    /// This core: its node, its number, and the number of cores of the node.
    here: (u64, u32, u32),
    /// All cores of all other nodes; the cores of a node are adjacent and in order.
    links: Vec<Link>,
    /// The positions of the links with messages of this turn.
    used: Vec<usize>,
    /// For each other node: its id, its number of cores, and the position of the first one in `links`.
    nodes: Vec<(u64, u32, usize)>,
    /// By node: the process that connected last.
    processes: BTreeMap<u64, Process>,
    /// By node: the number of cores that the node has reported, which overrides the number in the map.
    told_cores: BTreeMap<u64, u32>,
}

/// What the process of a node reported when it connected.
#[derive(Clone, Copy)]
pub(crate) struct Process {
    /// Time for which its replicas vote for no other candidate after they have heard from a leader.
    vote_hold: Nanos,
    /// The identity of its data directory; 0: not known.
    pub store: u64,
    /// The highest feature level that the node supports.
    pub level: Level,
    /// False if no connection to the node is left. The process may have stopped, or may connect again.
    pub is_connected: bool,
}

impl Peers {
    pub fn new(map: &ClusterMap, this_node: u64, this_core: u32, this_cores: u32) -> Peers {
        let here = (this_node, this_core, this_cores);
        let mut peers = Peers {
            here,
            links: Vec::new(),
            used: Vec::new(),
            nodes: Vec::new(),
            processes: BTreeMap::new(),
            told_cores: BTreeMap::new(),
        };
        peers.follow(map, Nanos::ZERO);
        peers
    }

    /// Takes over the nodes of a cluster map. Nodes that were there before keep their state; the silence of
    /// new ones is counted from now.
    pub fn follow(&mut self, map: &ClusterMap, now: Nanos) {
        let (this_node, this_core, this_cores) = self.here;
        let former = std::mem::take(&mut self.links);
        let mut former: BTreeMap<(u64, u32), Link> =
            former.into_iter().map(|link| ((link.node, link.core), link)).collect();
        self.nodes.clear();
        // Computed once per number of cores, because most nodes have the same number.
        let mut shared: BTreeMap<u32, Vec<bool>> = BTreeMap::new();
        for node in map.nodes.iter().filter(|node| node.id != this_node) {
            let cores = self.count_cores(node);
            self.nodes.push((node.id, cores, self.links.len()));
            let shared = shared.entry(cores).or_insert_with(|| {
                let mut shared = vec![false; usize_of(cores)];
                let here = |shard: &&ShardInfo| placement::core_of(shard.id, this_cores) == this_core;
                for shard in map.shards.iter().filter(here) {
                    shared[usize_of(placement::core_of(shard.id, cores))] = true;
                }
                shared
            });
            for core in 0..cores {
                let shares_shards = shared[usize_of(core)];
                let new = Link { node: node.id, core, heard: now, ..Link::default() };
                let link = former.remove(&(node.id, core)).unwrap_or(new);
                self.links.push(Link { shares_shards, ..link });
            }
        }
        self.used =
            (0..self.links.len()).filter(|position| !self.links[*position].parcel.is_empty()).collect();
    }

    fn count_cores(&self, node: &NodeInfo) -> u32 {
        self.told_cores.get(&node.id).copied().filter(|told| *told > 0).unwrap_or(node.cores)
    }

    /// Returns the positions in `links` of the cores of a node.
    fn cores_of(&self, node: u64) -> Option<Range<usize>> {
        let (_, cores, first) = self.nodes.iter().find(|(id, ..)| *id == node)?;
        Some(*first..first + usize_of(*cores))
    }

    fn link_mut(&mut self, node: u64, core: u32) -> Option<&mut Link> {
        let position = self.cores_of(node)?.nth(usize_of(core))?;
        Some(&mut self.links[position])
    }

    /// Returns the link to the core of a node that hosts the shard.
    fn link_for(&self, node: u64, shard: u32) -> Option<&Link> {
        let (_, cores, first) = self.nodes.iter().find(|(id, ..)| *id == node)?;
        Some(&self.links[first + usize_of(placement::core_of(shard, *cores))])
    }

    /// Returns the core of a node that hosts the shard.
    pub(crate) fn core_for(&self, node: u64, shard: u32) -> Option<u32> {
        self.link_for(node, shard).map(|link| link.core)
    }

    /// Queues messages of a replica, together with the shard's time.
    pub fn extend(&mut self, shard: u32, time_ms: Option<u64>, messages: Vec<Message>) {
        for message in messages {
            let node = replica_id::node_of(message.to.0);
            self.push(node, GroupMessage { time_ms, ..convert::group_message(shard, message) });
        }
    }

    /// Queues a message for the core of a node that hosts the message's shard.
    pub fn push(&mut self, node: u64, message: GroupMessage) {
        let Some((_, cores, first)) = self.nodes.iter().find(|(id, ..)| *id == node) else {
            // The node has left the cluster, or the map of this core is old.
            tracing::debug!(
                shard = message.group,
                node,
                "dropped a message for a node that is not in the cluster map"
            );
            return;
        };
        let position = first + usize_of(placement::core_of(message.group, *cores));
        let parcel = &mut self.links[position].parcel;
        if parcel.is_empty() {
            self.used.push(position);
        }
        parcel.push(message);
    }

    /// Queues a message for the first core of a node, which hosts the meta shard.
    pub fn send(&mut self, node: u64, body: GroupBody) {
        let (from, _, cores) = self.here;
        let term = if matches!(body, GroupBody::MapEpoch { .. }) { cores.into() } else { 0 };
        self.push(node, GroupMessage { group: META_SHARD, from, to: node, term, body, time_ms: None });
    }

    /// Queues a message for the first core of every other node.
    pub(crate) fn send_to_all(&mut self, body: &GroupBody) {
        for position in 0..self.nodes.len() {
            self.send(self.nodes[position].0, body.clone());
        }
    }

    /// Sends this node's map epoch to a node, and whether it accepts changes as an answer. Only first cores send epochs.
    pub(crate) fn send_epoch(&mut self, node: u64, epoch: u64, takes_changes: bool) {
        if self.here.1 == 0 {
            self.send(node, GroupBody::MapEpoch { epoch, takes_changes });
        }
    }

    pub(crate) fn send_epoch_to_all(&mut self, epoch: u64) {
        if self.here.1 == 0 {
            self.send_to_all(&GroupBody::MapEpoch { epoch, takes_changes: true });
        }
    }

    /// Sends this node's map epoch to the [`PASSED_ON_MAX`] nodes that follow it by id: each node covers others.
    pub(crate) fn pass_epoch_on(&mut self, epoch: u64) {
        let (before, after): (Vec<u64>, Vec<u64>) = self.nodes().partition(|node| *node < self.here.0);
        for node in after.into_iter().chain(before).take(PASSED_ON_MAX) {
            self.send_epoch(node, epoch, true);
        }
    }

    pub(crate) fn drain_into(&mut self, now: Nanos, effects: &mut Vec<Effect>) {
        if self.used.is_empty() {
            return;
        }
        self.used.sort_unstable();
        for position in self.used.drain(..) {
            let link = &mut self.links[position];
            link.sent = now;
            let messages = std::mem::take(&mut link.parcel);
            effects.push(Effect::Send { node: link.node, core: link.core, messages });
        }
    }

    /// Returns the ids of the other nodes.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.nodes.iter().map(|(node, ..)| *node)
    }

    /// Returns the process that connected last as a node.
    pub fn process(&self, node: u64) -> Option<Process> {
        self.processes.get(&node).copied()
    }

    /// Returns the limit on this node's leases: zero if it uses none, and otherwise the shortest time for which replicas
    /// of other nodes keep their votes, as far as the nodes reported it.
    pub fn lease_limit(&self, own: &raft::Config) -> Nanos {
        let shortest = self.processes.values().map(|process| process.vote_hold).min();
        if own.lease { shortest.unwrap_or(Nanos(u64::MAX)) } else { Nanos::ZERO }
    }

    fn heard(&mut self, node: u64, core: u32, now: Nanos) {
        if let Some(link) = self.link_mut(node, core) {
            link.heard = now;
            link.silent = false;
        }
    }

    /// Sends an empty frame to every core that shares shards with this one and was sent nothing for `pause`.
    pub(crate) fn send_signs_of_life(&mut self, now: Nanos, pause: Nanos, effects: &mut Vec<Effect>) {
        for link in self.links.iter_mut().filter(|link| link.shares_shards) {
            if now.since(link.sent) >= pause && link.parcel.is_empty() {
                link.sent = now;
                effects.push(Effect::Send { node: link.node, core: link.core, messages: Vec::new() });
            }
        }
    }

    /// Sends this core's condition and pressure to every core that shares shards with this one.
    pub(crate) fn send_condition(
        &mut self,
        condition: Condition,
        pressure: Pressure,
        now: Nanos,
        effects: &mut Vec<Effect>,
    ) {
        for link in self.links.iter_mut().filter(|link| link.shares_shards) {
            link.sent = now;
            let (body, term) = (GroupBody::Condition(condition), pressure.level());
            let messages = vec![GroupMessage { group: 0, from: 0, to: 0, term, body, time_ms: None }];
            effects.push(Effect::Send { node: link.node, core: link.core, messages });
        }
    }

    fn note_condition(&mut self, node: u64, core: u32, condition: Condition, pressure: Pressure, now: Nanos) {
        if let Some(link) = self.link_mut(node, core) {
            (link.condition, link.pressure) = ((condition, now.saturating_add(CONDITION_STAYS)), pressure);
        }
    }

    /// True if a core has recently reported a full disk.
    pub(crate) fn is_some_disk_full(&self, now: Nanos) -> bool {
        self.links.iter().any(|link| link.condition.0.disk_is_full && now < link.condition.1)
    }

    /// True if a core has recently reported pressure.
    pub(crate) fn has_some_pressure(&self, now: Nanos) -> bool {
        self.links.iter().any(|link| link.pressure > Pressure::NONE && now < link.condition.1)
    }

    /// Returns the last reported pressure of the core of a node that hosts the shard.
    pub(crate) fn pressure_of(&self, node: u64, shard: u32, now: Nanos) -> Pressure {
        self.link_for(node, shard)
            .filter(|link| now < link.condition.1)
            .map_or(Pressure::NONE, |link| link.pressure)
    }

    /// Returns the last reported condition of the core of a node that hosts the shard.
    pub fn condition_of(&self, node: u64, shard: u32, now: Nanos) -> Condition {
        let link = self.link_for(node, shard).filter(|link| now < link.condition.1);
        link.map(|link| link.condition.0).unwrap_or_default()
    }

    /// Returns the time of the last frame from the core of a node that hosts the shard, and whether that core
    /// counts as silent.
    pub fn heard_at(&self, node: u64, shard: u32) -> Option<(Nanos, bool)> {
        self.link_for(node, shard).map(|link| (link.heard, link.silent))
    }

    /// True if no core of a node sends its signs of life any more.
    pub fn is_silent(&self, node: u64) -> bool {
        let Some(cores) = self.cores_of(node) else { return true };
        let mut watched = self.links[cores].iter().filter(|link| link.shares_shards);
        watched.next().is_some_and(|link| link.silent) && watched.all(|link| link.silent)
    }

    /// Extends the time limits of all other cores by a pause of this core, during which it could not hear
    /// them.
    pub fn excuse(&mut self, pause: Nanos) {
        for link in &mut self.links {
            link.heard = link.heard.saturating_add(pause);
        }
    }

    /// Returns the cores that were silent for `silence` and not returned before, as node, core and number of
    /// cores.
    pub(crate) fn newly_silent(&mut self, now: Nanos, silence: Nanos) -> Vec<(u64, u32, u32)> {
        let mut found = Vec::new();
        for (node, cores, first) in &self.nodes {
            for link in &mut self.links[*first..first + usize_of(*cores)] {
                if !link.silent && link.shares_shards && now.since(link.heard) >= silence {
                    link.silent = true;
                    found.push((*node, link.core, *cores));
                }
            }
        }
        found
    }

    /// Handles a node that cannot be reached, or did not get all that was sent: the leaders of all groups
    /// probe its replicas again.
    pub(crate) fn on_lost(&mut self, node: u64, is_connected: bool, local: &mut Local<'_>) {
        if let Some(process) = self.processes.get_mut(&node) {
            process.is_connected = is_connected;
        }
        for shard in local.shards.numbers() {
            let Some(replica) = local.shards.get_mut(shard) else { continue };
            replica.members.on_node(node).for_each(|id| replica.raft.report_unreachable(id));
            local.shards.note_awake(shard, local.now);
        }
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, map: &ClusterMap) {
        assert!(self.links.iter().all(|link| link.parcel.is_empty()), "a turn sends all its messages");
        let others = map.nodes.iter().filter(|node| node.id != self.here.0);
        let cores = others.flat_map(|node| (0..self.count_cores(node)).map(|core| (node.id, core)));
        assert!(
            cores.eq(self.links.iter().map(|it| (it.node, it.core))),
            "the links follow the nodes of the map"
        );
    }
}

impl Core {
    /// Handles messages from a peer. Messages that no replica here can take are dropped: Raft tolerates loss.
    pub(crate) fn on_peer(&mut self, node: u64, core: u32, messages: Vec<GroupMessage>) {
        self.cluster.peers.heard(node, core, self.now);
        for message in messages {
            let shard = message.group;
            if let GroupBody::Condition(condition) = message.body {
                self.cluster.peers.note_condition(
                    node,
                    core,
                    condition,
                    Pressure::of_level(message.term),
                    self.now,
                );
                continue;
            }
            // A node may send messages only for its own replicas.
            if replica_id::node_of(message.from) != node {
                self.cluster.suspect(
                    node,
                    shard,
                    &format_args!("a message with the wrong sender replica {}", message.from),
                    &mut local!(self),
                );
                continue;
            }
            let Some(message) = self.cluster.on_first_core_message(node, message, &mut local!(self)) else {
                continue;
            };
            // A new shard's replica on another node may be ready before this node's, and the sender's map may not have this
            // node's number of cores yet.
            if !self.shards.numbers().contains(&shard) || !self.config.hosts(shard) {
                continue;
            }
            if replica_id::node_of(message.to) != self.config.node {
                self.cluster.suspect(node, shard, &"a message for another node", &mut local!(self));
                continue;
            }
            match message.body {
                GroupBody::Join => self.cluster.on_join(shard, message.from, &mut local!(self)),
                GroupBody::Invite => {
                    self.creation.create(shard, None, self.shutdown.is_some(), &mut local!(self))
                }
                GroupBody::Digest { index, hash } => {
                    if let Some(replica) =
                        self.shards.get_mut(shard).filter(|it| it.raft.id().0 == message.to)
                    {
                        replica.digests.on_digest(message.from, index, hash);
                    }
                }
                GroupBody::Gone { index } => self.on_gone(shard, message.to, message.term, index),
                _ => self.on_raft_message(message),
            }
        }
    }

    fn on_raft_message(&mut self, message: GroupMessage) {
        let shard = message.group;
        let Some(replica) = self.shards.get(shard) else { return };
        let asks_for_votes = matches!(message.body, GroupBody::PreVote { .. } | GroupBody::Vote { .. });
        if asks_for_votes && reply_removed(replica, message.from, &mut self.cluster.peers) {
            return;
        }
        // A replica whose log cannot grow cannot store its vote. A candidate that counted on its vote would
        // raise the term again and again, and keep the others from being elected.
        if matches!(message.body, GroupBody::PreVote { .. }) && self.log.wal.borrow().lacks_segment() {
            return;
        }
        // The message is for a former replica of this node, whose promises do not bind the current one.
        if replica.raft.id() != NodeId(message.to) {
            return;
        }
        let (from, time_ms) = (message.from, message.time_ms);
        let Some(message) = convert::raft_message(message) else {
            tracing::error!(
                shard,
                from,
                "dropped a message with an unknown type of log entry; upgrade this node"
            );
            return;
        };
        let is_too_long = |entry: &Entry| entry.data.len() > self.log.wal.borrow().config().payload_bytes_max;
        let appended = match &message.body {
            MessageBody::Append { entries, .. } if entries.iter().any(is_too_long) => {
                tracing::error!(
                    shard,
                    from,
                    "dropped an entry that is too long for this node's log; raise wal.segment_bytes"
                );
                return;
            }
            MessageBody::Append { entries, .. } => entries.iter().map(Entry::size_bytes).sum(),
            _ => 0,
        };
        if appended > 0 && !self.log.takes_entries(appended, self.lane.queued_bytes, &self.config) {
            self.counters.appends_dropped += 1;
            return;
        }
        self.log.accept(appended);
        self.cluster.step(shard, message, time_ms, &mut local!(self));
    }

    /// Returns the time for which replicas of this core vote for no other candidate after they have heard
    /// from a leader. Leases of other leaders rely on it.
    pub fn vote_hold(&self) -> Nanos {
        self.config.raft.election_timeout()
    }
}

impl ClusterState {
    /// Handles the number of cores that a node has told this one. Earlier releases tell 0, and never change theirs.
    pub(crate) fn on_cores(&mut self, node: u64, cores: u32, local: &mut Local<'_>) {
        if cores > CORES_MAX || self.peers.told_cores.get(&node).copied().unwrap_or(0) == cores {
            return;
        }
        self.peers.told_cores.insert(node, cores);
        self.peers.follow(&self.map, local.now);
        local.effects.push(Effect::PeerCores { node, cores });
    }

    /// Hands a message to its replica. `time_ms` is the shard's time as the sender knew it.
    pub(crate) fn step(&mut self, shard: u32, message: Message, time_ms: Option<u64>, local: &mut Local<'_>) {
        let from = replica_id::node_of(message.from.0);
        if let Err(error) = local.shards.replica_mut(shard).step(message, time_ms, local.now) {
            self.suspect(from, shard, &error, local);
        }
        self.suspicion.check_log(shard, &local.shards.replica(shard).raft);
        if local.shards.replica(shard).raft.is_dormant() {
            local.shards.check_leader_core(shard, &self.peers, local.now);
        }
        local.shards.note_activity(shard, local.now);
    }

    /// Handles a new connection to a node, and limits leader leases to the time for which its replicas keep
    /// their votes.
    pub(crate) fn on_peer_linked(
        &mut self,
        node: u64,
        vote_hold: Nanos,
        store: u64,
        level: Level,
        local: &mut Local<'_>,
    ) {
        // Earlier messages to the node may be lost.
        self.shard_reports.due = true;
        self.peers.send_epoch(node, self.map.epoch, true);
        let before =
            self.peers.processes.insert(node, Process { vote_hold, store, level, is_connected: true });
        if before.is_some_and(|before| before.vote_hold == vote_hold) {
            return;
        }
        let own = local.config.raft.election_timeout();
        if local.config.raft.lease && vote_hold < own {
            tracing::warn!(
                node,
                its_ms = vote_hold.0 / 1_000_000,
                own_ms = own.0 / 1_000_000,
                "the election timeout of the other node is shorter than this node's, so leader leases are shortened or \
                 disabled; use the same [raft] settings on all nodes"
            );
        }
        let limit = self.peers.lease_limit(&local.config.raft);
        for replica in local.shards.hosted_mut() {
            replica.raft.limit_lease(limit);
        }
    }

    /// Queues the messages of a replica, together with the shard's time.
    pub fn send(&mut self, shard: u32, messages: Vec<raft::Message>, local: &mut Local<'_>) {
        if messages.is_empty() {
            return;
        }
        let clock = self.clock(local.config, local.now);
        let time_ms = local.shards.replica_mut(shard).clock.known(clock);
        self.peers.extend(shard, time_ms, messages);
    }
}
