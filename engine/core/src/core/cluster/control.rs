//! Runs the controller on the meta shard's leader: proposes its decisions and the operators' requests as
//! changes of the cluster map, one at a time, and answers the requester when the change is applied.

use std::collections::BTreeMap;

use net::map::{ClusterMap, META_SHARD, NodeInfo, Split};
use net::peer::ShardReport;
use net::protocol::{Answer, ClusterAccount, ClusterOp, Refusal, Reply, Request};
use net::types::RequestId;
use raft::{Index, Nanos, Term};

mod confirm;
mod revocations;
mod summary;

use super::ClusterState;
use super::clocks::Clocks;
use super::facts::Facts;
use crate::access::users;
use crate::cluster::controller::{self, Controller, View};
use crate::cluster::level::{FLOOR, GROWING_REPLICAS};
use crate::cluster::settings::{self, REMOVE_AFTER};
use crate::cluster::topology::{Change, ChangeKind, Place, Topology, sound};
use crate::cluster::{removed, replicas};
use crate::core::damage::healing;
use crate::core::local::Local;
use crate::core::shards::Shards;
use crate::core::{Busy, Core, Effect, Origin};
use revocations::Revocations;
use summary::summary;

/// Ticks between two runs of the controller if nothing has changed.
const LOOK_TICKS: u32 = 4;

/// Controller state of a core that may lead the meta shard.
#[derive(Default)]
pub(crate) struct Control {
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
    pub revocations: Revocations,
}

/// A change that was proposed.
struct Proposed {
    index: Index,
    epoch: u64,
    waiter: Option<Asker>,
    /// True if the request changes a user.
    is_of_user: bool,
}

/// A request to answer.
type Asker = (Origin, RequestId);

impl Core {
    /// Handles a cluster operation. Unless it is refused here, its answer is an effect, now or later.
    pub(crate) fn administer_cluster(
        &mut self,
        origin: Origin,
        request: &Request,
        op: &ClusterOp,
    ) -> Result<(), Refusal> {
        if matches!(op, ClusterOp::Scrub {}) {
            let (replica, epoch) = (self.shards.replica(request.shard), self.cluster.map.epoch);
            if !replica.raft.is_leader() {
                return Err(replica.not_leader(epoch));
            }
            self.heal(|_, shards, parts| healing::scrub(shards.replica(request.shard), parts));
            let account = ClusterAccount { epoch, ..ClusterAccount::default() };
            self.answer(origin, request, Ok(Answer::Cluster(Box::new(account))));
            return Ok(());
        }
        if request.shard != META_SHARD {
            return Err(Refusal::Invalid {
                why: "cluster operations must be sent to the meta shard".to_owned(),
            });
        }
        let ClusterState { control, map, peers, shard_reports, .. } = &mut self.cluster;
        let facts = Facts { config: &self.config, map, peers, reports: shard_reports, now: self.now };
        control.administer((origin, request.id), op, facts, &mut self.shards, &mut self.effects)
    }
}

impl ClusterState {
    /// Takes over the map of the meta shard's state machine.
    pub(crate) fn follow_topology(&mut self, topology: Topology, local: &mut Local<'_>) {
        let map = topology.map().clone();
        self.control.topology = Some(topology);
        self.follow_log(&map, &[], local);
    }

    /// Handles changes of the map that the meta shard has applied.
    pub(crate) fn on_changes(&mut self, changes: &[Change], local: &mut Local<'_>) {
        for change in changes {
            match &mut self.control.topology {
                Some(topology) => drop(topology.apply(change)),
                none => *none = Topology::found(change),
            }
        }
        if let Some(topology) = &self.control.topology {
            let map = topology.map().clone();
            self.follow_log(&map, changes, local);
        }
    }
}

impl Control {
    /// Runs the controller if this core leads the meta shard. A core that shuts down begins no change.
    pub fn tick(
        &mut self,
        facts: Facts<'_>,
        clocks: &Clocks,
        is_stopping: bool,
        shards: &mut Shards,
        effects: &mut Vec<Effect>,
    ) {
        self.revocations.tick(facts, effects);
        if !self.leads_the_map(facts, shards, effects) {
            return self.reset(facts, shards, effects);
        }
        effects.extend(self.settle_change(facts, shards));
        let due =
            self.due || facts.map.level < FLOOR || is_unpublished(facts.map) || clocks.every(LOOK_TICKS);
        if !due || self.under_way.is_some() || is_stopping {
            return;
        }
        self.due = false;
        let what = match &self.topology {
            // The first leader founds the cluster with the map from its configuration.
            None => Some(ChangeKind::Found(Box::new(facts.map.clone()))),
            Some(topology) if is_unpublished(topology.map()) => Some(ChangeKind::Place(Vec::new())),
            Some(topology) => facts
                .next_level(Some(topology))
                .or_else(|| removed::record_earlier(topology))
                .or_else(|| self.controller.next(&self.view(facts, &facts.silent_nodes()))),
        };
        if let Some(what) = what {
            tracing::info!(change = summary(&what), "the controller is changing the cluster map");
            self.propose_change(what, None, facts, shards);
        }
    }

    /// Lets the controller run soon after reports have arrived if a shard is being split: no replica serves
    /// the upper half until the map lists the child.
    pub(crate) fn note_reports(&mut self, map: &ClusterMap) {
        self.due |= map.shards.iter().any(|shard| shard.plan.split.is_some());
    }

    /// Passes a leader's request to split its shard at slot `at` to the controller; 0 is no request.
    pub fn on_split_request(&mut self, map: &ClusterMap, report: &ShardReport, at: u64, now: Nanos) {
        if let (Some(_), Ok(at @ 1..)) = (self.led, u16::try_from(at)) {
            self.controller.on_split_request(map, report, at, now);
        }
    }

    /// True if this core leads the meta shard and has applied all entries that its log had when it was
    /// elected.
    fn leads_the_map(&mut self, facts: Facts<'_>, shards: &Shards, effects: &mut Vec<Effect>) -> bool {
        let meta = shards.get(META_SHARD).filter(|replica| replica.raft.is_leader());
        let Some(raft) = meta.map(|replica| &replica.raft) else { return false };
        if self.led.is_none_or(|(led, ..)| led != raft.term()) {
            self.reset(facts, shards, effects);
            self.led = Some((raft.term(), raft.last_index(), facts.now));
        }
        self.led.is_some_and(|(_, last, _)| raft.applied() >= last)
    }

    fn reset(&mut self, facts: Facts<'_>, shards: &Shards, effects: &mut Vec<Effect>) {
        // The change may have been applied since the last tick, before or after the leadership ended.
        if let (Some((term, ..)), Some(proposed)) = (self.led, &self.under_way)
            && shards.get(META_SHARD).is_some_and(|meta| meta.raft.has_entry(proposed.index, term))
        {
            effects.extend(self.settle_change(facts, shards));
        }
        self.controller = Controller::default();
        self.led = None;
        // Another leader may still apply the change.
        if let Some((origin, id)) = self.under_way.take().and_then(|proposed| proposed.waiter) {
            effects.push(Effect::Reply { origin, reply: Reply { id, result: Err(Refusal::Timeout) } });
        }
    }

    /// Ends the change in progress if it is applied by now. Returns the answer to its request.
    fn settle_change(&mut self, facts: Facts<'_>, shards: &Shards) -> Option<Effect> {
        let applied = shards.replica(META_SHARD).raft.applied();
        let proposed = self.under_way.take_if(|proposed| proposed.index <= applied)?;
        let (origin, id) = proposed.waiter?;
        let result = if facts.map.epoch >= proposed.epoch {
            Ok(Answer::Cluster(Box::new(self.account(facts, shards))))
        } else {
            // Only one change is in progress at a time, so another leader has changed the map.
            Err(Busy::Map.refusal())
        };
        // A change without an effect may repeat a narrowing that is not confirmed yet.
        if result.is_ok() && proposed.is_of_user && !self.revocations.has_widened(proposed.epoch) {
            return self.revocations.hold(origin, Reply { id, result }, facts);
        }
        Some(Effect::Reply { origin, reply: Reply { id, result } })
    }

    fn propose_change(
        &mut self,
        what: ChangeKind,
        waiter: Option<Asker>,
        facts: Facts<'_>,
        shards: &mut Shards,
    ) -> bool {
        assert!(self.under_way.is_none(), "only one change of the map is in progress at a time");
        assert!(self.led.is_some(), "only the leader of the meta shard changes the map");
        let epoch = self.topology.as_ref().map_or(facts.map.epoch, |topology| topology.map().epoch + 1);
        let is_of_user = matches!(&what, ChangeKind::SetUser { .. });
        let payload = Change { epoch, what }.encode();
        let Ok((_, index)) = shards.replica_mut(META_SHARD).raft.propose(payload) else { return false };
        self.under_way = Some(Proposed { index, epoch, waiter, is_of_user });
        shards.activate(META_SHARD, facts.now);
        true
    }

    /// Returns the state of the cluster, as the controller needs it.
    fn view<'a>(&self, facts: Facts<'a>, silent: &'a BTreeMap<u64, Nanos>) -> View<'a> {
        // A node must be replaced before it can be removed.
        let times = [Some(facts.config.tuning.replace_after), REMOVE_AFTER.get(facts.map).map(Nanos)];
        View {
            map: facts.map,
            reports: &facts.reports.reports,
            silent,
            replace_after: times
                .into_iter()
                .flatten()
                .filter(|time| *time > Nanos::ZERO)
                .min()
                .unwrap_or_default(),
            moves_max: facts.config.tuning.moves_max,
            led_for: self.led.map_or(Nanos::ZERO, |(.., since)| facts.now.since(since)),
            now: facts.now,
        }
    }

    /// Returns the state of the cluster, as operators see it.
    fn account(&mut self, facts: Facts<'_>, shards: &Shards) -> ClusterAccount {
        let silent = facts.silent_nodes();
        let view = self.view(facts, &silent);
        let ((moving, waiting), stuck) = (self.controller.progress(&view), self.controller.stuck(&view));
        let ids = facts.map.shards.iter().map(|shard| shard.id);
        let mut account = ClusterAccount {
            epoch: facts.map.epoch,
            map: Some(shards.with_leaders(facts.map)),
            moving,
            waiting,
            stuck,
            unheard: ids.filter(|shard| !view.reports.contains_key(shard)).collect(),
            ..ClusterAccount::default()
        };
        for report in view.reports.values().filter(|report| report.shard != META_SHARD) {
            for node in report.voters.iter().chain(&report.learners) {
                *account.replicas.entry(*node).or_default() += 1;
            }
            *account.leaders.entry(report.leader).or_default() += 1;
        }
        let timeout = facts.config.raft.election_timeout();
        let silent = silent.into_iter().filter(|(_, silent)| *silent >= timeout);
        account.silent_ms = silent.map(|(node, silent)| (node, silent.0 / 1_000_000)).collect();
        account
    }

    fn administer(
        &mut self,
        asker: Asker,
        op: &ClusterOp,
        facts: Facts<'_>,
        shards: &mut Shards,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let replica = shards.replica(META_SHARD);
        if !replica.raft.is_leader() {
            return Err(replica.not_leader(facts.map.epoch));
        }
        shards.activate(META_SHARD, facts.now);
        if !self.leads_the_map(facts, shards, effects) || self.topology.is_none() {
            return Err(Busy::Map.refusal());
        }
        effects.extend(self.settle_change(facts, shards));
        match self.decide(asker, op, facts, shards).transpose() {
            None => Ok(()),
            Some(Err(busy @ Refusal::Busy { .. })) => Err(busy),
            // The user is gone from the map, but perhaps not from all nodes. When it is, the client asks again.
            Some(Err(Refusal::Conflict { .. }))
                if matches!(op, ClusterOp::RemoveUser { .. }) && !self.revocations.is_confirmed(facts) =>
            {
                let reply = Reply { id: asker.1, result: Err(Busy::Map.refusal()) };
                effects.extend(self.revocations.hold(asker.0, reply, facts));
                Ok(())
            }
            Some(result) => {
                let reply =
                    Reply { id: asker.1, result: result.map(|account| Answer::Cluster(Box::new(account))) };
                confirm::answer(asker.0, reply, facts, shards, effects)
            }
        }
    }

    /// Returns the answer to a cluster operation according to this core's map; `None` if it follows when the change is
    /// applied.
    fn decide(
        &mut self,
        asker: Asker,
        op: &ClusterOp,
        facts: Facts<'_>,
        shards: &mut Shards,
    ) -> Result<Option<ClusterAccount>, Refusal> {
        let epoch = facts.map.epoch;
        if let ClusterOp::Map { epoch } = op {
            let account = self.account(facts, shards);
            let Some(epoch) = epoch else { return Ok(Some(account)) };
            return Ok(Some(ClusterAccount { map: Some(self.map_at(*epoch)?), ..account }));
        }
        if *op == ClusterOp::Users {
            let users = users::all(facts.map, facts.config.protection);
            return Ok(Some(ClusterAccount { epoch, users, ..ClusterAccount::default() }));
        }
        let what = facts.wanted(op)?;
        if facts.has_no_effect(&what) {
            return Ok(Some(self.account(facts, shards)));
        }
        let mut changed = facts.map.clone();
        let change = Change { epoch: epoch + 1, what };
        change.apply(&mut changed).map_err(|error| Refusal::Conflict { why: error.to_string() })?;
        sound::check(&changed).map_err(|why| Refusal::Invalid {
            why: format!("the change would make the cluster map invalid: {why}"),
        })?;
        // An assignment carries its own confirmation.
        let is_confirmed = matches!(
            op,
            ClusterOp::ConfirmedMove { .. } | ClusterOp::ConfirmedLeave { .. } | ClusterOp::Set(_)
        );
        if let Some(loss) = replicas::reduction(facts.map, &changed).filter(|_| !is_confirmed) {
            return conflict(format!("{loss}; to confirm it, add --yes"));
        }
        if !op.is_change() {
            return Ok(Some(self.dry_run(changed, facts)));
        }
        if self.under_way.is_some() {
            return Err(Busy::Map.refusal());
        }
        tracing::info!(change = summary(&change.what), "changing the cluster map on request of an operator");
        match self.propose_change(change.what, Some(asker), facts, shards) {
            true => Ok(None),
            false => Err(Busy::Map.refusal()),
        }
    }

    fn map_at(&self, epoch: u64) -> Result<ClusterMap, Refusal> {
        let topology = self.topology.as_ref().expect("checked by the caller");
        let (oldest, newest) = (topology.base().epoch, topology.map().epoch);
        topology.at(epoch).ok_or_else(|| Refusal::Conflict {
            why: format!(
                "the cluster map of epoch {epoch} is not available; epochs {oldest} to {newest} are"
            ),
        })
    }

    /// Returns the moves that would follow from this map.
    fn dry_run(&self, map: ClusterMap, facts: Facts<'_>) -> ClusterAccount {
        let silent = facts.silent_nodes();
        let (moving, waiting) =
            Controller::default().progress(&View { map: &map, ..self.view(facts, &silent) });
        ClusterAccount { epoch: map.epoch, moving, waiting, map: Some(map), ..ClusterAccount::default() }
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, map: &ClusterMap) {
        assert!(
            self.led.is_some() || self.under_way.is_none(),
            "a change is awaited only during its leadership"
        );
        let logged = self.topology.as_ref().map_or(0, |topology| topology.map().epoch);
        assert!(logged <= map.epoch, "the map of a core is not older than that of its log");
        self.revocations.check_invariants(map.epoch);
    }
}

/// True for a first map that no rise of the level will follow. Nodes save and exchange maps only from the second epoch on, and one
/// that replaces a lost disk could not derive the level from its configuration. So an empty change follows the founding.
fn is_unpublished(map: &ClusterMap) -> bool {
    map.epoch == 1 && map.level > FLOOR
}

pub(crate) fn conflict<T>(why: String) -> Result<T, Refusal> {
    Err(Refusal::Conflict { why })
}

impl Facts<'_> {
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
        match op {
            ClusterOp::Map { .. } | ClusterOp::Users | ClusterOp::Scrub {} => unreachable!("answered before"),
            ClusterOp::Join { node } => {
                self.check_id_is_free(node)?;
                let known = self.map.node(node.id);
                let leaving = known.is_some_and(|known| known.leaving);
                // Operators who describe a node know neither the identity of its data directory nor the cores that this has.
                let NodeInfo { store, cores, .. } = *known.filter(|_| node.store == 0).unwrap_or(node);
                Ok(ChangeKind::PutNode(NodeInfo { leaving, store, cores, ..node.clone() }))
            }
            ClusterOp::Leave { node, stay: true, .. } => {
                Ok(ChangeKind::SetLeaving { node: *node, leaving: false })
            }
            ClusterOp::Leave { node, .. } | ClusterOp::ConfirmedLeave { node, .. } => {
                let is_confirmed = matches!(op, ClusterOp::ConfirmedLeave { .. });
                let others_stay = self.map.nodes.iter().any(|other| other.id != *node && !other.leaving);
                let may_shrink = is_confirmed && others_stay && self.map.level >= GROWING_REPLICAS;
                if !may_shrink {
                    controller::may_leave(self.map, *node).or_else(conflict)?;
                }
                Ok(ChangeKind::SetLeaving { node: *node, leaving: true })
            }
            ClusterOp::Move { shard, nodes, .. } | ClusterOp::ConfirmedMove { shard, nodes, .. } => {
                self.may_take(*shard, nodes)?;
                Ok(ChangeKind::Place(vec![Place { shard: *shard, nodes: nodes.clone(), pinned: true }]))
            }
            ClusterOp::Set(assignment) => Ok(settings::change(assignment, self.map, self.answering())?
                .unwrap_or(ChangeKind::Place(Vec::new()))),
            ClusterOp::SetUser { name, rules, exists } => {
                users::set(self.map, self.config.protection, name, rules, *exists)
            }
            ClusterOp::RemoveUser { name } => users::remove(self.map, self.config.protection, name),
            ClusterOp::Rebalance { .. } => {
                Ok(controller::rebalance(self.map).unwrap_or(ChangeKind::Place(Vec::new())))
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

    /// Returns the number of nodes that answer and are not leaving.
    fn answering(&self) -> usize {
        let (timeout, silent) = (self.config.raft.election_timeout(), self.silent_nodes());
        let answers = |node: &&NodeInfo| silent.get(&node.id).is_none_or(|silence| *silence < timeout);
        self.map.nodes.iter().filter(|node| !node.leaving).filter(answers).count()
    }

    /// Refuses to move a shard to nodes that are leaving or silent: the move would wait for them.
    fn may_take(&self, shard: u32, nodes: &[u64]) -> Result<(), Refusal> {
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
    fn may_split(&self, shard: u32) -> Result<(), Refusal> {
        let Some(report) = self.reports.get(shard) else {
            // Just after a start, the leader's first report is still to come. Clients repeat the request.
            let why =
                format!("shard {shard} has no known leader, so it cannot be split now; try again later");
            return Err(Refusal::Unavailable { why });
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
