//! Runs the controller on the meta shard's leader: proposes its decisions and the operators' requests as
//! changes of the cluster map, one at a time, and answers the requester when the change is applied.

use std::collections::BTreeMap;

use net::map::{ClusterMap, META_SHARD, NodeInfo, Split};
use net::protocol::{Answer, ClusterAccount, ClusterOp, Refusal, Reply, Request};
use net::types::RequestId;
use raft::{Index, Nanos, Term};

mod confirm;
mod summary;

use super::{Core, Effect, Origin, usize_of};
use crate::access::users;
use crate::cluster::controller::{self, Controller, View};
use crate::cluster::topology::{Change, ChangeKind, Place, Topology, sound};
use summary::summary;

/// Ticks between two runs of the controller if nothing has changed.
const LOOK_TICKS: u32 = 4;

/// Controller state of a core that may lead the meta shard.
#[derive(Default)]
pub(super) struct Control {
    controller: Controller,
    /// The map according to the meta shard's log; `None` if this core has no replica of it, or the log is
    /// empty.
    topology: Option<Topology>,
    /// The term in which this core leads the meta shard, the end of its log at that time, and the start of
    /// its leadership.
    led: Option<(Term, Index, Nanos)>,
    /// True if the controller should run at once, because an event that it waits for has happened.
    due: bool,
    /// The change that was proposed and is not applied yet.
    under_way: Option<Proposed>,
    /// The answers that wait until this core knows that it still leads, oldest first.
    unconfirmed: Vec<confirm::Unconfirmed>,
}

/// A change that was proposed.
struct Proposed {
    index: Index,
    epoch: u64,
    /// The request to answer.
    waiter: Option<(Origin, RequestId)>,
}

impl Control {
    /// Returns the time for which this core has led the meta shard.
    fn led_for(&self, now: Nanos) -> Nanos {
        self.led.map_or(Nanos::ZERO, |(.., since)| now.since(since))
    }
}

impl Core {
    /// Takes over the map of the meta shard's state machine.
    pub(super) fn follow_topology(&mut self, topology: Topology) {
        let map = topology.map().clone();
        self.control.topology = Some(topology);
        self.follow_log(&map, &[]);
    }

    /// Handles changes of the map that the meta shard has applied.
    pub(super) fn on_changes(&mut self, changes: &[Change]) {
        for change in changes {
            match &mut self.control.topology {
                Some(topology) => drop(topology.apply(change)),
                none => *none = Topology::found(change),
            }
        }
        if let Some(topology) = &self.control.topology {
            let map = topology.map().clone();
            self.follow_log(&map, changes);
        }
    }

    /// Runs the controller if this core leads the meta shard.
    pub(super) fn tick_control(&mut self) {
        if !self.leads_the_map() {
            return self.reset_control();
        }
        self.settle_change();
        self.confirm_answers();
        // A new cluster begins at level 0, and its first writes should have all features.
        let is_new = self.map.level.is_lowest() && self.next_level().is_some();
        let due = self.control.due || is_new || self.clocks.every(LOOK_TICKS);
        if !due || self.control.under_way.is_some() || self.shutdown.is_some() {
            return;
        }
        self.control.due = false;
        let what = match &self.control.topology {
            // The first leader founds the cluster with the map from its configuration.
            None => Some(ChangeKind::Found(Box::new(self.map.clone()))),
            Some(_) => self.next_level().or_else(|| self.with_view(|controller, view| controller.next(view))),
        };
        if let Some(what) = what {
            tracing::info!(change = summary(&what), "the controller is changing the cluster map");
            self.propose_change(what, None);
        }
    }

    /// Lets the controller run soon after reports have arrived if a shard is being split: no replica serves
    /// the upper half until the map lists the child.
    pub(super) fn note_reports(&mut self) {
        self.control.due |= self.map.shards.iter().any(|shard| shard.plan.split.is_some());
    }

    /// True if this core leads the meta shard and has applied all entries that its log had when it was
    /// elected.
    fn leads_the_map(&mut self) -> bool {
        let meta = self.shards.get(META_SHARD).filter(|replica| replica.raft.is_leader());
        let Some(raft) = meta.map(|replica| &replica.raft) else { return false };
        let (term, last, applied) = (raft.term(), raft.last_index(), raft.applied());
        if self.control.led.is_none_or(|(led, ..)| led != term) {
            self.reset_control();
            self.control.led = Some((term, last, self.now));
        }
        self.control.led.is_some_and(|(_, last, _)| applied >= last)
    }

    fn reset_control(&mut self) {
        // The change may have been applied since the last tick, before or after the leadership ended.
        if let (Some((term, ..)), Some(proposed)) = (self.control.led, &self.control.under_way)
            && self.shards.get(META_SHARD).is_some_and(|meta| meta.raft.has_entry(proposed.index, term))
        {
            self.settle_change();
        }
        self.control.controller = Controller::default();
        self.control.led = None;
        self.refuse_unconfirmed();
        // Another leader may still apply the change.
        if let Some((origin, id)) = self.control.under_way.take().and_then(|proposed| proposed.waiter) {
            let reply = Reply { id, result: Err(Refusal::Timeout) };
            self.effects.push(Effect::Reply { origin, reply });
        }
    }

    /// Answers the request for the change in progress if that is applied by now.
    fn settle_change(&mut self) {
        let applied = self.shards.replica(META_SHARD).raft.applied();
        let Some(proposed) = self.control.under_way.take_if(|proposed| proposed.index <= applied) else {
            return;
        };
        let Some((origin, id)) = proposed.waiter else { return };
        let result = if self.map.epoch >= proposed.epoch {
            Ok(Answer::Cluster(Box::new(self.account())))
        } else {
            // Only one change is in progress at a time, so another leader has changed the map.
            Err(Refusal::Busy { retry_after_ms: 50 })
        };
        self.effects.push(Effect::Reply { origin, reply: Reply { id, result } });
    }

    fn propose_change(&mut self, what: ChangeKind, waiter: Option<(Origin, RequestId)>) -> bool {
        let epoch = match &self.control.topology {
            Some(topology) => topology.map().epoch + 1,
            None => self.map.epoch,
        };
        let payload = Change { epoch, what }.encode();
        let Ok((_, index)) = self.shards.replica_mut(META_SHARD).raft.propose(payload) else { return false };
        self.control.under_way = Some(Proposed { index, epoch, waiter });
        self.shards.wake(META_SHARD, self.now);
        self.shards.touch(META_SHARD);
        true
    }

    /// Calls the controller with the current state of the cluster.
    fn with_view<T>(&mut self, look: impl FnOnce(&mut Controller, &View<'_>) -> T) -> T {
        let silent = self.silent_nodes();
        let mut controller = std::mem::take(&mut self.control.controller);
        let result = look(&mut controller, &self.view(&self.map, &silent));
        self.control.controller = controller;
        result
    }

    /// Returns the state of the cluster as it would be with another map.
    fn view<'a>(&'a self, map: &'a ClusterMap, silent: &'a BTreeMap<u64, Nanos>) -> View<'a> {
        View {
            map,
            reports: &self.shard_reports.reports,
            silent,
            replace_after: self.config.tuning.replace_after,
            moves_max: self.config.tuning.moves_max,
            led_for: self.control.led_for(self.now),
            now: self.now,
        }
    }

    /// Returns the time since the last message from each of the other nodes. It is also valid on a new
    /// leader, because all nodes listen all the time.
    pub(super) fn silent_nodes(&self) -> BTreeMap<u64, Nanos> {
        let heard = self.map.nodes.iter().filter(|node| node.id != self.config.node);
        let silent = |node: &NodeInfo| {
            let (heard, _) = self.peers.heard_at(node.id, META_SHARD)?;
            Some((node.id, self.now.since(heard)))
        };
        heard.filter_map(silent).collect()
    }

    /// Returns the state of the cluster.
    fn account(&mut self) -> ClusterAccount {
        let ((moving, waiting), stuck) =
            self.with_view(|controller, view| (controller.progress(view), controller.stuck(view)));
        let reports = &self.shard_reports.reports;
        let ids = self.map.shards.iter().map(|shard| shard.id);
        let unheard = ids.filter(|shard| !reports.contains_key(shard)).collect();
        let mut account = ClusterAccount {
            epoch: self.map.epoch,
            map: Some(self.map()),
            moving,
            waiting,
            stuck,
            unheard,
            ..ClusterAccount::default()
        };
        for report in self.shard_reports.reports.values().filter(|report| report.shard != META_SHARD) {
            for node in report.voters.iter().chain(&report.learners) {
                *account.replicas.entry(*node).or_default() += 1;
            }
            *account.leaders.entry(report.leader).or_default() += 1;
        }
        let timeout = self.config.raft.election_timeout();
        let silent = self.silent_nodes().into_iter().filter(|(_, silent)| *silent >= timeout);
        account.silent_ms = silent.map(|(node, silent)| (node, silent.0 / 1_000_000)).collect();
        account
    }

    /// Handles a cluster operation. Unless it is refused here, its answer is an effect, now or later.
    pub(super) fn administer_cluster(
        &mut self,
        origin: Origin,
        request: &Request,
        op: &ClusterOp,
    ) -> Result<(), Refusal> {
        if request.shard != META_SHARD {
            return Err(Refusal::Invalid {
                why: "cluster operations must be sent to the meta shard".to_owned(),
            });
        }
        let epoch = self.map.epoch;
        let replica = self.shards.replica(META_SHARD);
        if !replica.raft.is_leader() {
            return Err(replica.not_leader(epoch));
        }
        self.shards.wake(META_SHARD, self.now);
        self.shards.touch(META_SHARD);
        if !self.leads_the_map() || self.control.topology.is_none() {
            return Err(Refusal::Busy { retry_after_ms: 50 });
        }
        self.settle_change();
        match self.decide(origin, request, op).transpose() {
            None => Ok(()),
            Some(Err(busy @ Refusal::Busy { .. })) => Err(busy),
            Some(result) => self.answer_when_confirmed(origin, Reply { id: request.id, result }),
        }
    }

    /// Returns the answer to a cluster operation according to this core's map; `None` if it follows when the change is
    /// applied.
    fn decide(
        &mut self,
        origin: Origin,
        request: &Request,
        op: &ClusterOp,
    ) -> Result<Option<Answer>, Refusal> {
        let epoch = self.map.epoch;
        if let ClusterOp::Map { epoch } = op {
            return self.map_of(*epoch).map(|account| Some(Answer::Cluster(Box::new(account))));
        }
        if *op == ClusterOp::Users {
            let users = users::all(&self.map, self.config.protection);
            return Ok(Some(Answer::Cluster(Box::new(ClusterAccount {
                epoch,
                users,
                ..ClusterAccount::default()
            }))));
        }
        let what = self.wanted(op)?;
        if self.has_no_effect(&what) {
            return Ok(Some(Answer::Cluster(Box::new(self.account()))));
        }
        let mut changed = self.map.clone();
        let change = Change { epoch: epoch + 1, what };
        change.apply(&mut changed).map_err(|error| Refusal::Conflict { why: error.to_string() })?;
        sound::check(&changed).map_err(|why| Refusal::Invalid {
            why: format!("the change would make the cluster map invalid: {why}"),
        })?;
        if !op.is_change() {
            return Ok(Some(Answer::Cluster(Box::new(self.dry_run(changed)))));
        }
        if self.control.under_way.is_some() {
            return Err(Refusal::Busy { retry_after_ms: 20 });
        }
        tracing::info!(change = summary(&change.what), "changing the cluster map on request of an operator");
        match self.propose_change(change.what, Some((origin, request.id))) {
            true => Ok(None),
            false => Err(Refusal::Busy { retry_after_ms: 50 }),
        }
    }

    fn map_of(&mut self, epoch: Option<u64>) -> Result<ClusterAccount, Refusal> {
        let mut account = self.account();
        if let Some(epoch) = epoch {
            let topology = self.control.topology.as_ref().expect("checked by the caller");
            let Some(map) = topology.at(epoch) else {
                let (oldest, newest) = (topology.base().epoch, topology.map().epoch);
                let why = format!(
                    "the cluster map of epoch {epoch} is not available; epochs {oldest} to {newest} are"
                );
                return Err(Refusal::Conflict { why });
            };
            account.map = Some(map);
        }
        Ok(account)
    }

    /// Returns the moves that would follow from this map.
    fn dry_run(&mut self, map: ClusterMap) -> ClusterAccount {
        let silent = self.silent_nodes();
        let view = self.view(&map, &silent);
        let (moving, waiting) = Controller::default().progress(&view);
        ClusterAccount { epoch: map.epoch, moving, waiting, map: Some(map), ..ClusterAccount::default() }
    }

    /// True if a change would have no effect.
    fn has_no_effect(&self, what: &ChangeKind) -> bool {
        match what {
            ChangeKind::PutNode(node) => self.map.node(node.id) == Some(node),
            ChangeKind::SetLeaving { node, leaving } => {
                self.map.node(*node).is_some_and(|known| known.leaving == *leaving)
            }
            ChangeKind::Place(places) => places.is_empty(),
            _ => false,
        }
    }

    /// Returns the change that an operation requires.
    fn wanted(&self, op: &ClusterOp) -> Result<ChangeKind, Refusal> {
        let conflict = |why: String| Err(Refusal::Conflict { why });
        match op {
            ClusterOp::Map { .. } | ClusterOp::Users => unreachable!("answered before"),
            ClusterOp::Join { node } => {
                self.check_id_is_free(node)?;
                let known = self.map.node(node.id);
                let leaving = known.is_some_and(|known| known.leaving);
                // Operators who describe a node do not know the identity of its data directory.
                let store = if node.store == 0 { known.map_or(0, |known| known.store) } else { node.store };
                Ok(ChangeKind::PutNode(NodeInfo { leaving, store, ..node.clone() }))
            }
            ClusterOp::Leave { node, stay, .. } => {
                if !stay {
                    self.may_leave(*node)?;
                }
                Ok(ChangeKind::SetLeaving { node: *node, leaving: !stay })
            }
            ClusterOp::Move { shard, nodes, .. } => {
                self.may_take(*shard, nodes)?;
                Ok(ChangeKind::Place(vec![Place { shard: *shard, nodes: nodes.clone(), pinned: true }]))
            }
            ClusterOp::SetUser { name, rules, exists } => {
                users::set(&self.map, self.config.protection, name, rules, *exists)
            }
            ClusterOp::RemoveUser { name } => users::remove(&self.map, self.config.protection, name),
            ClusterOp::Rebalance { .. } => {
                Ok(controller::rebalance(&self.map).unwrap_or(ChangeKind::Place(Vec::new())))
            }
            ClusterOp::Split { shard, at, .. } => {
                let Some(slots) = self.map.shard(*shard).and_then(|shard| shard.slots) else {
                    return conflict(format!("the cluster has no shard {shard} with slots"));
                };
                if slots.first == slots.last {
                    return conflict(format!("shard {shard} has only one slot and cannot be split"));
                }
                let at = at.unwrap_or_else(|| slots.first + (slots.last - slots.first) / 2 + 1);
                self.may_split(*shard)?;
                let into = u32::try_from(self.map.shards.len()).expect("shards are numbered in 20 bits");
                Ok(ChangeKind::BeginSplit { shard: *shard, split: Split { at, into } })
            }
        }
    }
}

// ---- Refusals --------------------------------------------------------------------------------------------------

fn conflict(why: String) -> Result<(), Refusal> {
    Err(Refusal::Conflict { why })
}

impl Core {
    /// Refuses to remove a node if the remaining nodes are too few for its replicas.
    pub(super) fn may_leave(&self, node: u64) -> Result<(), Refusal> {
        let stays = |other: &&NodeInfo| other.id != node && !other.leaving;
        let staying = self.map.nodes.iter().filter(stays).count();
        let plans = self.map.shards.iter().map(|shard| &shard.plan);
        // A pinned shard may have more replicas than it would have otherwise.
        let pinned = plans.clone().filter(|plan| plan.pinned).map(|plan| plan.placed.len());
        let copies = plans.map(|plan| usize_of(plan.copies)).chain(pinned).max().unwrap_or(0);
        if staying >= copies {
            return Ok(());
        }
        conflict(format!(
            "only {staying} nodes would remain, but shards have {copies} replicas; add another node first"
        ))
    }

    /// Refuses to move a shard to nodes that are leaving or silent: the move would wait for them.
    pub(super) fn may_take(&self, shard: u32, nodes: &[u64]) -> Result<(), Refusal> {
        let leaves = |id: &&u64| self.map.node(**id).is_some_and(|node| node.leaving);
        if let Some(node) = nodes.iter().find(leaves) {
            return conflict(format!("node {node} is leaving the cluster"));
        }
        // A node that holds the shard already may be silent while the others are a majority: an operator may add the
        // replacement of a failed replica first, and remove that afterwards.
        let silent = nodes.iter().filter(|node| self.first_silent(&[**node]).is_some()).count();
        let holds = |node: &u64| self.map.shard(shard).is_some_and(|shard| shard.plan.placed.contains(node));
        let needed: Vec<u64> =
            nodes.iter().copied().filter(|node| 2 * silent >= nodes.len() || !holds(node)).collect();
        match self.first_silent(&needed) {
            Some((node, seconds)) => conflict(format!(
                "no contact with node {node} for {seconds} s; start the node first, or choose another one"
            )),
            None => Ok(()),
        }
    }

    /// Refuses to split a shard if one of its replicas is silent: the split waits until all of them follow
    /// closely.
    pub(super) fn may_split(&self, shard: u32) -> Result<(), Refusal> {
        let Some(report) = self.shard_reports.reports.get(&shard) else {
            return conflict(format!(
                "shard {shard} has no known leader, so it cannot be split now; try again later"
            ));
        };
        match self.first_silent(&report.voters) {
            Some((node, seconds)) => conflict(format!(
                "no contact with node {node} for {seconds} s, but a split needs all replicas of shard {shard}; start \
                 the node, or move the shard to other nodes first"
            )),
            None => Ok(()),
        }
    }

    /// Returns the first of these nodes that has been silent for an election timeout, with the seconds of its
    /// silence.
    fn first_silent(&self, nodes: &[u64]) -> Option<(u64, u64)> {
        let timeout = self.config.raft.election_timeout();
        let silent = self.silent_nodes();
        let silence = |node: &u64| silent.get(node).filter(|silence| **silence >= timeout);
        nodes.iter().find_map(|node| silence(node).map(|silence| (*node, silence.0 / 1_000_000_000)))
    }
}
