//! In some runs an operator adds and removes users, and each node runs its [`UserWatch`] as the driver does.
//!
//! Property: when the users of a node become current again, they include none whose removal was acknowledged before the node
//! began to doubt them. The exception is a node that has waited for the leader of the meta shard for the longest time allowed.
//! A starting node has no such exception for logins, and a removal succeeds only if no running node has the user any more.

use std::collections::BTreeMap;

use net::map::META_SHARD;
use net::protocol::{Answer, ClusterOp, Op, Reply, Request};
use net::types::RequestId;

use super::oracle::{Verdict, violated};
use super::plan::{MS, SECOND};
use super::rng::Rng;
use super::trace::note;
use super::world::{Place, World};
use crate::access::Guard;
use crate::access::watch::STORED;
use crate::access::watch::{LEADER_WAIT_MS_MAX, Next, UserWatch, doubt};
use crate::config::Protection;
use crate::core::ConnectionId;
use crate::width::usize_of;

/// The connection of all requests about users.
pub(super) const CONNECTION: ConnectionId = ConnectionId(u64::MAX - 1);
/// Limit on the operator's requests: the checkers need the maps of all epochs.
const OPERATIONS_MAX: u64 = 40;

/// The operator, and the watches of the nodes.
#[derive(Default)]
pub(super) struct Users {
    is_enabled: bool,
    /// Number of the operator's requests, and the time of the next one.
    operations: u64,
    operate_at: u64,
    last_request: u64,
    /// The users that are being removed, by request. No name is used twice.
    removals: BTreeMap<u64, String>,
    /// The users whose removal was acknowledged, in that order.
    removed: Vec<String>,
    /// Those of them whose removal has succeeded, with the nodes of the cluster at that time.
    confirmed: Vec<(String, Vec<u64>)>,
    /// By node: the watch of its last process.
    watches: BTreeMap<usize, Watch>,
}

struct Watch {
    life: u64,
    machine: UserWatch,
    guard: Guard,
    /// Time of the next step, by the node's clock.
    step_at_ms: u64,
    /// The request whose answer the watch waits for.
    asked: Option<u64>,
    /// While the users are not current: since when, and the number of removals before.
    doubted: Option<(u64, usize)>,
    /// Until the process accepts logins: the number of removals before its start.
    removed_at_start: Option<usize>,
    /// True if `default` was its only user then.
    began_open: bool,
}

impl Watch {
    /// Returns a user that can log in at this node, but should not.
    fn wrongly_admitted<'a>(
        &mut self,
        node: u64,
        removed: &'a [String],
        confirmed: &'a [(String, Vec<u64>)],
    ) -> Option<&'a String> {
        // A node whose map has no users accepts logins at once, in a cluster that is open to all anyway.
        self.began_open |=
            self.guard.is_confirmed() && self.removed_at_start.is_some() && self.guard.users().len() == 1;
        if !self.guard.is_confirmed() || self.began_open {
            return None;
        }
        let before_start = &removed[..self.removed_at_start.take().unwrap_or(0)];
        let confirmed = confirmed.iter().filter(|(_, nodes)| nodes.contains(&node)).map(|(name, _)| name);
        before_start.iter().chain(confirmed).find(|name| self.guard.user(name.as_bytes()).is_some())
    }
}

impl Users {
    pub fn new(rng: &mut Rng) -> Users {
        Users { is_enabled: rng.below(4) == 0, ..Users::default() }
    }
}

impl World {
    /// Lets the operator and the watch of a node continue, when its first core wakes up.
    pub(super) fn watch_users(&mut self, place: Place) -> Verdict {
        let node = &self.nodes[place.node];
        let runs = self.users.is_enabled && place.core == 0 && node.cores[0].paused_until <= self.now;
        let Some(core) = node.cores[0].running.as_ref().filter(|_| runs) else { return Ok(()) };
        let (map, leader) = (core.known_map(), core.leader_of(META_SHARD));
        let has_links =
            (0..self.nodes.len()).any(|other| other != place.node && self.connects(place.node, other));
        let receives_maps = (has_links || leader == Some(node.id)) && map.node(node.id).is_some();
        let now_ms = node.clock.monotonic(self.now).0 / MS;
        let Users { watches, removed, confirmed, .. } = &mut self.users;
        watches.retain(|other, watch| *other != place.node || watch.life == place.life);
        let watch = watches.entry(place.node).or_insert_with(|| {
            let (machine, guard) = (UserWatch::new(Protection::None, map), Guard::new(Protection::None));
            // A node without a map on its disk knows no users.
            node.map.iter().for_each(|map| guard.follow(map));
            let removed_at_start = Some(removed.len());
            Watch {
                life: place.life,
                machine,
                guard,
                step_at_ms: 0,
                asked: None,
                doubted: None,
                removed_at_start,
                began_open: false,
            }
        });
        if watch.guard.epoch() > 0 {
            watch.guard.follow(map);
        }
        if !receives_maps {
            doubt(&watch.guard, Protection::None, map);
        }
        if now_ms < watch.step_at_ms {
            return Ok(());
        }
        if !watch.guard.is_current(|| now_ms) {
            watch.doubted.get_or_insert((now_ms, removed.len()));
        }
        let Next { ask_ms, pause_ms } = watch.machine.step(&watch.guard, map, receives_maps, now_ms);
        (watch.step_at_ms, watch.asked) = (now_ms + pause_ms, None);
        if let Some((since_ms, removals)) = watch.doubted.take_if(|_| watch.guard.is_current(|| now_ms))
            && now_ms < since_ms + LEADER_WAIT_MS_MAX
            && let Some(name) =
                removed[..removals].iter().find(|name| watch.guard.user(name.as_bytes()).is_some())
        {
            let detail = format!("node {} accepts the removed user {name}", node.id);
            return violated("a node acts only on current users", detail);
        }
        if let Some(name) = watch.wrongly_admitted(node.id, removed, confirmed) {
            let detail = format!("node {} accepts a login of the removed user {name}", node.id);
            return violated("a node acts only on current users", detail);
        }
        // The node asks the leader that it knows, which may have been deposed.
        let leader = leader.map(|id| usize_of(id - 1)).filter(|leader| self.connects(place.node, *leader));
        if let (Some(limit_ms), Some(leader)) = (ask_ms, leader) {
            let request = self.ask_about_users(leader, ClusterOp::Users);
            let watch = self.users.watches.get_mut(&place.node).expect("just used");
            (watch.step_at_ms, watch.asked) = (now_ms + limit_ms, Some(request));
        }
        self.change_users();
        Ok(())
    }

    /// True if a node reaches another one that runs, and hears its answers.
    pub(super) fn connects(&self, node: usize, other: usize) -> bool {
        self.nodes[other].up
            && (node == other || !(self.network.is_cut(node, other) || self.network.is_cut(other, node)))
    }

    /// Adds the next user, or removes an earlier one, if that is due.
    fn change_users(&mut self) {
        let number = self.users.operations;
        let is_due = !self.healed && number < OPERATIONS_MAX && self.now >= self.users.operate_at;
        let Some(leader) = self.leader_of(META_SHARD).filter(|_| is_due) else { return };
        self.users.operations += 1;
        self.users.operate_at = self.now + self.streams.users.below(SECOND);
        if number < 3 || number.is_multiple_of(2) {
            let (name, rules) = (format!("user{number}"), vec!["on".to_owned()]);
            self.ask_about_users(leader, ClusterOp::SetUser { name, rules, exists: None });
        } else {
            let name = format!("user{}", number - 3);
            let request = self.ask_about_users(leader, ClusterOp::RemoveUser { name: name.clone() });
            self.users.removals.insert(request, name);
        }
    }

    /// Sends a request to the first core of a node, and returns its number.
    fn ask_about_users(&mut self, node: usize, op: ClusterOp) -> u64 {
        self.users.last_request += 1;
        let id = RequestId(self.users.last_request);
        note!(self.now, self.nodes[node].id, 0, "users", request = id.0);
        let request = Request { id, shard: META_SHARD, epoch: 1, namespace: 0, op: Op::Cluster(op) };
        self.push_request(node, CONNECTION, request);
        id.0
    }

    pub(super) fn on_users_reply(&mut self, reply: &Reply) {
        let Users { removals, removed, confirmed, watches, .. } = &mut self.users;
        match (removals.remove(&reply.id.0), &reply.result) {
            (Some(name), Ok(Answer::Cluster(account))) => {
                let nodes = account.map.iter().flat_map(|map| &map.nodes).map(|node| node.id);
                confirmed.push((name.clone(), nodes.collect()));
                removed.push(name);
            }
            (Some(name), Err(refusal)) if refusal.to_string().contains(STORED) => removed.push(name),
            _ => {}
        }
        if let Some(watch) = watches.values_mut().find(|watch| watch.asked == Some(reply.id.0)) {
            (watch.step_at_ms, watch.asked) = (0, None);
            if let Ok(Answer::Cluster(account)) = &reply.result {
                watch.machine.on_answer(account.epoch);
            }
        }
    }

    /// Describes a running member whose users are not current, if there is one.
    pub(super) fn doubted_users(&self) -> Option<String> {
        let doubts = |node: &usize| self.users.watches.get(node).is_some_and(|watch| watch.doubted.is_some());
        let node = self.running_members().into_iter().find(doubts)?;
        Some(format!("the users of node {} are not current", self.nodes[node].id))
    }
}
