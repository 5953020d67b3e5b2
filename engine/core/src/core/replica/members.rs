//! Members of the group: what this replica knows of them, and the changes that a leader makes by itself.
//!
//! A leader derives the next step from the configuration alone, in each round, so a new leader continues
//! where the old one stopped. A learner that has caught up becomes a voter, in one change that also removes
//! the other replica of its node (the one it replaces). A node is invited to create a replica if its own is
//! silent for long, or if one is wanted there. One change is in flight at a time.

use raft::{ConfChange, ConfChangeStep, ConfState, Index, Nanos, NodeId, PeerState, PeerStatus};

use super::healing::Fitness;
use super::{Health, Raft, Replica};
use crate::cluster::placement;
use crate::cluster::replica_id::{self, nodes_of};

/// Time between two invitations of one node.
const INVITE_PAUSE: Nanos = Nanos::from_millis(1_000);
/// Silence of a member after which its node is invited to create a new replica; a node that still has its
/// replica ignores that.
const SILENT_BEFORE_INVITED: Nanos = Nanos::from_millis(10_000);
/// Number of entries by which a voter may lag and still count as caught up.
pub(crate) const BEHIND_MAX: u64 = 1024;
/// A voter that lacks more than a few entries and this many bytes does not follow closely.
const BEHIND_BYTES_MAX: u64 = 16 << 20;
/// Time for which a single voter waits for a second learner that gets no snapshot.
const PAIR_WAIT: Nanos = Nanos::from_millis(60_000);
/// Time between two requests to join.
const JOIN_PAUSE: Nanos = Nanos::from_millis(1_000);
/// Additional time that a voter waits without a leader before it asks.
const VOTER_PAUSE: Nanos = Nanos::from_millis(4_000);
/// Time for which leaders must keep answering that a replica was removed, and no leader send entries, before
/// it is destroyed.
const GONE_AFTER: Nanos = Nanos::from_millis(2_500);

const _: () = assert!(GONE_AFTER.0 > 2 * JOIN_PAUSE.0, "a single answer does not end a replica");

/// The members of the group, as one replica knows them.
#[derive(Debug, Default)]
pub struct Members {
    /// This replica.
    own: NodeId,
    /// The configuration, as of `index`.
    pub conf: ConfState,
    /// The last entry whose effect on the configuration is known here.
    pub index: Index,
    /// The last change of the configuration before which this replica was no voter.
    pub promoted_at: Index,
    /// The voter that should lead the shard when all voters are healthy.
    pub preferred_leader: Option<NodeId>,
    /// Nodes where the group is placed, but which have no replica yet.
    pub invited: Vec<u64>,
    /// Time of the next invitations.
    invites_at: Nanos,
    /// Index up to which a learner must have the log to count as caught up: the end of the log one round ago.
    catch_up_target: Option<Index>,
    /// Time since which a single voter has waited for a second learner.
    pair_awaited_since: Option<Nanos>,
    /// Silent members, and the start of their silence.
    silent: Vec<(NodeId, Nanos)>,
    /// Time of the next request to join, if this replica is not a member.
    joins_at: Nanos,
    /// Time since which leaders have answered that this replica was removed, and none has sent it entries.
    gone_since: Option<Nanos>,
}

impl Members {
    /// Returns the members as of entry `index`, for a replica that starts at `now`.
    pub fn new(own: NodeId, conf: ConfState, index: Index, now: Nanos) -> Members {
        Members { own, conf, index, joins_at: now, ..Members::default() }
    }

    /// Returns all members: voters, voters of an outgoing configuration, learners. A voter of both
    /// configurations is returned twice.
    pub fn iter(&self) -> impl Iterator<Item = NodeId> {
        let conf = &self.conf;
        conf.voters.iter().chain(&conf.voters_outgoing).chain(&conf.learners).copied()
    }

    /// Returns the members on a node: at most two, a lost replica and its replacement.
    pub fn on_node(&self, node: u64) -> impl Iterator<Item = NodeId> {
        self.iter().filter(move |id| node_of(*id) == node)
    }

    /// Returns the nodes of the members, without duplicates.
    pub fn nodes(&self) -> Vec<u64> {
        nodes_of(self.iter())
    }

    /// True while the group changes from one configuration to another.
    pub fn is_joint(&self) -> bool {
        !self.conf.voters_outgoing.is_empty()
    }

    /// True if each of these nodes has a voter.
    pub(super) fn vote_on(&self, nodes: &[u64]) -> bool {
        let voters = placement::voter_nodes(&self.conf);
        nodes.iter().all(|node| voters.contains(node))
    }

    /// True if no change is in progress or wanted: there are only voters, on the nodes where the group is
    /// placed.
    pub(crate) fn are_settled(&self, placed: &[u64]) -> bool {
        let voters = placement::voter_nodes(&self.conf).len();
        let are_placed = placed.is_empty() || (voters == placed.len() && self.vote_on(placed));
        are_placed && self.conf.learners.is_empty() && !self.is_joint() && self.invited.is_empty()
    }

    /// True if a member is on a node where the group is not placed, and is no longer needed there.
    pub(crate) fn is_surplus(&self, id: NodeId, placed: &[u64]) -> bool {
        !placed.is_empty() && !placed.contains(&node_of(id)) && self.vote_on(placed)
    }

    /// Invites the nodes where the group is placed but has no member, and no others.
    fn invite_missing(&mut self, placed: &[u64]) {
        let members = self.nodes();
        self.invited = placed.iter().filter(|node| !members.contains(node)).copied().collect();
    }

    /// Moves to an installed snapshot, whose members Raft knows.
    pub(crate) fn follow_snapshot(&mut self, index: Index) {
        (self.index, self.gone_since) = (index, None);
    }

    /// Notes that the leader has sent entries or a heartbeat: this replica is a member.
    pub(crate) fn note_leader(&mut self, now: Nanos) {
        self.gone_since = None;
        self.joins_at = now.saturating_add(JOIN_PAUSE);
    }

    /// Notes that a leader has answered that this replica was removed. Returns true if this is certain.
    pub fn note_removal(&mut self, now: Nanos) -> bool {
        // A delayed message must not end a replica that has joined since, nor may a message from a broken
        // node end any replica. If the group has a leader, that one answers when the replica wakes, and
        // nothing is lost.
        let since = *self.gone_since.get_or_insert(now);
        now.since(since) >= GONE_AFTER
    }

    /// Returns the nodes that are to be invited now: those where a replica is wanted, or lost.
    fn invite(&mut self, now: Nanos) -> Vec<u64> {
        if now < self.invites_at {
            return Vec::new();
        }
        self.invites_at = now.saturating_add(INVITE_PAUSE);
        let silent = self.silent(now).map(node_of);
        self.invited.iter().copied().chain(silent).collect()
    }

    /// Returns the members that have been silent for long.
    fn silent(&self, now: Nanos) -> impl Iterator<Item = NodeId> {
        let is_long = move |since: &Nanos| now.since(*since) >= SILENT_BEFORE_INVITED;
        self.silent.iter().filter(move |(_, since)| is_long(since)).map(|(id, _)| *id)
    }

    pub fn has_others(&self) -> bool {
        self.iter().any(|id| id != self.own)
    }

    /// Returns the other members, without duplicates. A replica that lacks entries may not list its leader yet.
    pub fn others(&self, raft: &Raft) -> Vec<NodeId> {
        let mut others = Vec::from_iter(self.iter().chain(raft.leader()).filter(|id| *id != self.own));
        others.sort_unstable();
        others.dedup();
        others
    }

    /// True if this replica is a member of its group, as far as it knows.
    pub fn is_member(&self) -> bool {
        self.iter().any(|id| id == self.own)
    }

    /// True if this replica is a voter of its group, as far as it knows.
    pub fn is_voter(&self) -> bool {
        let conf = &self.conf;
        conf.voters.iter().chain(&conf.voters_outgoing).any(|id| *id == self.own)
    }

    /// True if this replica is a voter, and is not still being added. Until a joint configuration ends, the group also needs a
    /// majority of its former voters, which may include a lost replica of this node.
    pub(crate) fn is_established_voter(&self) -> bool {
        let former = &self.conf.voters_outgoing;
        self.is_voter() && (former.is_empty() || former.contains(&self.own))
    }

    /// Takes over the present configuration of the group, whose placement is `placed`.
    pub fn follow(&mut self, shard: u32, raft: &Raft, placed: &[u64]) {
        self.conf = raft.conf_state();
        if let Some(node) = placement::ranked(shard, &self.conf, placed).first() {
            self.preferred_leader = self.conf.voters.iter().copied().find(|id| node_of(*id) == *node);
        }
    }

    /// Returns the steps that make a voter of a learner that has caught up, and remove the other replicas of
    /// its node. If the group is placed on three or more nodes and then has a voter on each, the steps also remove
    /// the members on other nodes, unless it `needs_all`. If it `awaits_pair`, they promote two learners or none.
    fn promotion(
        &mut self,
        raft: &Raft,
        placed: &[u64],
        awaits_pair: bool,
        needs_all: bool,
    ) -> Option<Vec<ConfChangeStep>> {
        let target = self.catch_up_target;
        let has_caught_up = |learner: &NodeId| {
            raft.peers().any(|peer| {
                peer.node == *learner
                    && peer.active
                    && peer.state == PeerState::Replicate
                    && target.is_some_and(|target| peer.match_index >= target)
            })
        };
        // The learner must now have on disk the entries that the log had in the previous round: this is the
        // last round of thesis §4.2.1.
        let learns = !self.conf.learners.is_empty();
        self.catch_up_target = learns.then(|| raft.last_index());
        let mut ready = self.conf.learners.iter().copied().filter(has_caught_up);
        let mut promoted = vec![ready.next()?];
        let voters = placement::voter_nodes(&self.conf);
        if awaits_pair {
            promoted.push(ready.find(|other| node_of(*other) != node_of(promoted[0]))?);
        }
        let nodes = nodes_of(promoted.iter().copied());
        // Until a replica has its promotion on disk, a start may restore a sealed predecessor instead. Each quorum of two
        // voters would need it, so the group shrinks to two in a later change.
        let complete = placed.len() >= 3 && placed.iter().all(|it| nodes.contains(it) || voters.contains(it));
        let goes = |id: NodeId| {
            let at = node_of(id);
            nodes.contains(&at) || (complete && !needs_all && id != self.own && !placed.contains(&at))
        };
        let others = self.iter().filter(|id| !promoted.contains(id) && goes(*id)).map(ConfChangeStep::Remove);
        Some(promoted.iter().copied().map(ConfChangeStep::AddVoter).chain(others).collect())
    }

    /// True if a single voter should promote no learner alone, because two voters survive no failure of either. It waits for
    /// a second one while that gets a snapshot, and for [`PAIR_WAIT`] otherwise.
    fn awaits_pair(&mut self, raft: &Raft, answering: usize, troubled: &[u64], now: Nanos) -> bool {
        let Members { conf, pair_awaited_since, .. } = self;
        let is_single = conf.voters.len() == 1 && answering >= 3;
        let is_fed = raft.peers().any(|peer| {
            peer.active && peer.state == PeerState::Snapshot && !troubled.contains(&node_of(peer.node))
        });
        if !is_single || is_fed || conf.learners.is_empty() {
            *pair_awaited_since = None;
            return is_single;
        }
        now.since(*pair_awaited_since.get_or_insert(now)) < PAIR_WAIT
    }

    /// Returns the removal of the other members on nodes where the group is not placed. Voters stay until
    /// every node where it is placed has one, while the leader `awaits_intact` ones, and active ones while it `needs_all`;
    /// learners can be removed at once.
    fn surplus(
        &self,
        raft: &Raft,
        placed: &[u64],
        needs_all: bool,
        awaits_intact: bool,
    ) -> Option<Vec<ConfChangeStep>> {
        if placed.is_empty() || self.is_joint() {
            return None;
        }
        let Members { conf, .. } = self;
        let is_surplus = |id: &NodeId| !placed.contains(&node_of(*id));
        removal(conf.learners.iter().copied().filter(is_surplus)).or_else(|| {
            let is_active = |id: NodeId| raft.peers().any(|peer| peer.node == id && peer.active);
            let is_needed = |id: NodeId| id == self.own || (needs_all && is_active(id));
            let others = conf.voters.iter().copied().filter(|id| is_surplus(id) && !is_needed(*id));
            if self.vote_on(placed) && !awaits_intact { removal(others) } else { None }
        })
    }

    /// Returns the removal of silent learners whose node has another, active member. They were to replace
    /// that member, but their node restored it instead.
    fn abandoned_learners(&self, raft: &Raft, now: Nanos) -> Option<Vec<ConfChangeStep>> {
        let silent: Vec<NodeId> = self.silent(now).collect();
        let lives = |node: u64| {
            let peers = raft.peers().filter(|peer| peer.active).map(|peer| peer.node);
            peers.chain([self.own]).any(|id| node_of(id) == node)
        };
        let learners = self.conf.learners.iter().copied();
        removal(learners.filter(|id| silent.contains(id) && lives(node_of(*id))))
    }

    /// Updates the list of silent members, with the start of their silence.
    fn note_silence(&mut self, raft: &Raft, now: Nanos) {
        let silent = &mut self.silent;
        silent.retain(|(id, _)| raft.peers().any(|peer| peer.node == *id && !peer.active));
        for peer in raft.peers().filter(|peer| !peer.active) {
            if silent.iter().all(|(id, _)| *id != peer.node) {
                silent.push((peer.node, now));
            }
        }
    }

    /// True if it is time to ask for membership, or whether this replica is still a member.
    pub(crate) fn is_join_due(&mut self, now: Nanos) -> bool {
        // A replica that was removed without being notified must ask. A learner never becomes a candidate, and
        // a voter that does may know only followers among the present members. So a voter waits longer, in
        // order to elect a leader or to hear from one.
        let pause = if self.is_voter() { VOTER_PAUSE } else { Nanos::ZERO };
        let is_due = now >= self.joins_at.saturating_add(pause);
        if is_due {
            self.joins_at = now.saturating_add(JOIN_PAUSE);
        }
        is_due
    }

    /// Panics unless the members are those that Raft knows.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self, raft: &Raft) {
        assert_eq!(self.conf, raft.conf_state(), "the core follows each change of the configuration");
        assert!(self.index <= raft.committed(), "only committed entries change the members");
        assert!(self.promoted_at <= self.index, "a promotion counts from its entry on");
    }
}

impl Health<'_> {
    /// True if the group is about to shrink, but a voter that would remain lags, is damaged, or is on a `troubled` node. The
    /// planner knows none of that. A move of one among three or more replicas does not wait: it may be the remedy.
    fn needs_all_voters(&self, placed: &[u64], troubled: &[u64], now: Nanos) -> bool {
        let voters = &self.members.conf.voters;
        let is_unfit = |id: NodeId| {
            let is_active = self.raft.peers().any(|peer| peer.node == id && peer.active);
            (is_active && !self.is_healthy(id, BEHIND_MAX))
                || troubled.contains(&node_of(id))
                || self.fitness_of(id, now) != Fitness::Fit
        };
        (placed.len() < 3 || voters.len() > placed.len() + 1)
            && voters.iter().any(|id| placed.contains(&node_of(*id)) && is_unfit(*id))
    }

    /// True if this leader should find the successor that removes it, because the group is not placed on its node. A leader that
    /// is to be removed must not count itself.
    pub(crate) fn must_leave(&self, placed: &[u64], troubled: &[u64], now: Nanos) -> bool {
        self.members.is_surplus(self.raft.id(), placed)
            && !(self.members.is_joint()
                || self.raft.is_changing()
                || self.needs_all_voters(placed, troubled, now))
    }

    /// True if the leader sees that this voter is active and follows closely.
    pub fn is_healthy(&self, id: NodeId, behind_max: u64) -> bool {
        self.raft.peers().any(|peer| {
            let behind = self.raft.last_index().distance_from(peer.match_index);
            // The entries may be bundles.
            let is_near = || {
                behind <= behind_max / 16
                    || peer.match_index >= self.raft.storage().index_beyond(BEHIND_BYTES_MAX)
            };
            peer.node == id
                && peer.active
                && peer.state == PeerState::Replicate
                && behind <= behind_max
                && is_near()
        })
    }
}

impl Replica {
    /// Brings the members of this leader's group one step closer to the wanted ones. Returns the nodes that
    /// are to be invited to create a replica. `answering` is the number of the nodes in `placed` that answer, and
    /// `troubled` are those with a slow or full disk. No voter leaves its node while the leader `awaits_intact` ones.
    pub(crate) fn reconcile_members(
        &mut self,
        placed: &[u64],
        answering: usize,
        troubled: &[u64],
        awaits_intact: bool,
        now: Nanos,
    ) -> Vec<u64> {
        assert!(self.raft.is_leader(), "only a leader changes the members");
        self.members.invite_missing(placed);
        if self.health().drops_learners() {
            self.change_members(
                self.members.conf.learners.iter().copied().map(ConfChangeStep::Remove).collect(),
            );
            return Vec::new();
        }
        let needs_all = self.health().needs_all_voters(placed, troubled, now);
        let awaits_pair = self.members.awaits_pair(&self.raft, answering, troubled, now);
        // Raft leaves a joint configuration by itself.
        if let Some(steps) = self
            .members
            .promotion(&self.raft, placed, awaits_pair, needs_all || awaits_intact)
            .or_else(|| self.members.surplus(&self.raft, placed, needs_all, awaits_intact))
        {
            // Raft refuses a change that silent members would have to confirm. Their nodes must then be invited,
            // or the change would never be possible.
            if self.change_members(steps) {
                return Vec::new();
            }
        }
        self.members.note_silence(&self.raft, now);
        if let Some(steps) = self.members.abandoned_learners(&self.raft, now) {
            self.change_members(steps);
            return Vec::new();
        }
        self.members.invite(now)
    }

    /// Adds a replica to the group, as a learner. In exchange, silent learners of the same node are removed.
    /// Returns false if another replica of the node is active: only one of two can be running, so this request
    /// is an old one.
    pub(crate) fn add_learner(&mut self, id: NodeId) -> bool {
        let neighbours: Vec<NodeId> = self.members.on_node(node_of(id)).collect();
        if self.raft.peers().any(|peer| peer.active && neighbours.contains(&peer.node)) {
            return false;
        }
        let mut steps = vec![ConfChangeStep::AddLearner(id)];
        let learners = neighbours.iter().filter(|other| self.members.conf.learners.contains(other));
        steps.extend(learners.map(|other| ConfChangeStep::Remove(*other)));
        self.change_members(steps);
        true
    }

    /// Proposes a configuration change. Returns false if Raft refuses it; the next round decides again.
    fn change_members(&mut self, steps: Vec<ConfChangeStep>) -> bool {
        assert!(!steps.is_empty(), "only Raft ends a joint configuration");
        if steps.iter().any(|step| matches!(step, ConfChangeStep::AddLearner(_)))
            && self.health().must_stay_alone()
        {
            return false;
        }
        let (shard, change) = (self.id.shard, ConfChange { steps });
        match self.raft.propose_conf_change(&change) {
            Ok((_, index)) => {
                tracing::info!(
                    shard,
                    index = index.0,
                    change = summary(&change),
                    "changing the membership of the shard"
                );
                true
            }
            Err(error) => {
                tracing::debug!(shard, change = summary(&change), %error, "cannot change the membership of the shard now");
                false
            }
        }
    }
}

/// Returns the steps that remove members; `None` if there are none.
fn removal(members: impl Iterator<Item = NodeId>) -> Option<Vec<ConfChangeStep>> {
    let steps: Vec<ConfChangeStep> = members.map(ConfChangeStep::Remove).collect();
    (!steps.is_empty()).then_some(steps)
}

/// True if a member is silent, and its node has another one that is active.
pub fn is_replaced(raft: &Raft, peer: PeerStatus) -> bool {
    !peer.active && raft.peers().any(|other| other.active && node_of(other.node) == node_of(peer.node))
}

/// Returns the node of a replica.
fn node_of(id: NodeId) -> u64 {
    replica_id::node_of(id.0)
}

/// Describes a configuration change for the log.
fn summary(change: &ConfChange) -> String {
    let step = |step: &ConfChangeStep| match *step {
        ConfChangeStep::AddLearner(id) => format!("add a learner on node {}", node_of(id)),
        ConfChangeStep::AddVoter(id) => format!("add a voter on node {}", node_of(id)),
        ConfChangeStep::Remove(id) => format!("remove a replica on node {}", node_of(id)),
    };
    change.steps.iter().map(step).collect::<Vec<_>>().join(", ")
}
