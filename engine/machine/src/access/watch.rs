//! Keeps a node from acting on outdated users.
//!
//! A request is checked once, at the port where it enters the cluster. A node that starts, that has stood still, or that
//! no other node is connected to may have missed the removal of a user. So its users count as current only after the leader
//! of the meta shard has confirmed them, and only as long as new maps reach the node. Without current users, the node
//! answers stale reads of its own replicas and questions about its state. All other requests wait, except the
//! retries of writes that it has accepted before.
//!
//! If the meta shard has no leader, the users count as current again after some seconds, so that the other shards serve. But a
//! starting node accepts no login before its first confirmation: it only executes what other nodes have checked. A running node
//! that misses a removal makes that removal fail (`Revocations` in the core).
//!
//! ```text
//!   start ─▶ unconfirmed ── confirmed, and no user has lost anything ──────────▶ current ─▶ no contact: unconfirmed
//!                        └─ confirmed, with changes ─▶ waiting requests refused ─▶ current
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use net::map::{ClusterMap, UserInfo};
use net::protocol::{Access, AdminOp, ClusterOp, Op, ReadConsistency, Refusal};
use raft::mutation::Mutation;

use super::Guard;
use super::users::{ADMIN, DEFAULT};
use crate::config::Protection;

/// Time for which the users stay current without a check. It ends by itself if the process stands still.
const CURRENT_MS: u64 = 2_000;
/// Pause between two checks of current users.
const CHECK_PAUSE_MS: u64 = 200;
/// Pause between two looks while the users are not current.
pub const LOOK_MS: u64 = 10;
/// Time limit for one question to the leader of the meta shard.
const ASK_MS_MAX: u64 = 1_000;
/// Time after which the maps of the connected nodes must do if the meta shard has no leader. Users cannot change then,
/// and the other shards must serve.
pub const LEADER_WAIT_MS_MAX: u64 = 4_000;
/// Time for which requests are refused after outdated users were found: a connection may have checked a command that
/// still waits for earlier ones.
const REFUSE_MS: u64 = 300;

type Users = BTreeMap<String, UserInfo>;

/// Decides whether the users of a node are current, and tells its [`Guard`].
///
/// Call order: [`Self::step`]; if that asks the meta shard, [`Self::on_answer`]; after the pause, the next step.
pub struct UserWatch {
    protection: Protection,
    /// The users when they were last current.
    trusted: Arc<Users>,
    phase: Phase,
    /// The epoch in the first answer of the meta shard's leader.
    first_answer: Option<u64>,
}

#[derive(Clone, Copy)]
enum Phase {
    Current,
    /// Waits until the node's map is at least as new as that of the cluster was at some time in this phase. Until then the
    /// node may replay old maps, with users that were removed since.
    Confirming {
        in_contact_since_ms: u64,
        leader_epoch: Option<u64>,
    },
    /// Requests may be left that were checked against outdated users.
    Refusing,
}

/// What the driver does before the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Next {
    /// First it sends [`ClusterOp::Users`] to the leader of the meta shard, with this time limit.
    pub ask_ms: Option<u64>,
    pub pause_ms: u64,
}

impl UserWatch {
    pub fn new(protection: Protection, map: &ClusterMap) -> UserWatch {
        UserWatch { protection, trusted: map.users.clone(), phase: Phase::Current, first_answer: None }
    }

    /// Checks the users. `receives_maps` is true if a change of them would reach this node; `now_ms` is the time since the
    /// start of the process.
    pub fn step(&mut self, guard: &Guard, map: &ClusterMap, receives_maps: bool, now_ms: u64) -> Next {
        let next = self.check(guard, map, receives_maps, now_ms);
        if guard.is_confirmed() || !matches!(self.phase, Phase::Current) {
            return next;
        }
        let is_answered = self.first_answer.is_some_and(|epoch| map.epoch >= epoch);
        if is_answered || is_open(self.protection, map) || Mutation::TrustUnconfirmedUsers.is_active() {
            guard.follow(map);
            guard.confirm();
            return next;
        }
        Next { ask_ms: self.first_answer.is_none().then_some(ASK_MS_MAX), pause_ms: LOOK_MS }
    }

    fn check(&mut self, guard: &Guard, map: &ClusterMap, receives_maps: bool, now_ms: u64) -> Next {
        let needs_no_check = is_open(self.protection, map) && self.trusted.is_empty();
        let mut until_ms = now_ms + CURRENT_MS;
        match self.phase {
            Phase::Current if needs_no_check => until_ms = u64::MAX,
            Phase::Current if guard.is_current(|| now_ms) => {}
            Phase::Current => {
                guard.set_current_until(0);
                self.phase = Phase::Confirming { in_contact_since_ms: now_ms, leader_epoch: None };
                return self.check(guard, map, receives_maps, now_ms);
            }
            Phase::Confirming { .. } if !receives_maps => {
                self.phase = Phase::Confirming { in_contact_since_ms: now_ms, leader_epoch: None };
                return Next { ask_ms: None, pause_ms: LOOK_MS };
            }
            Phase::Confirming { in_contact_since_ms, leader_epoch } => {
                // A node that has lost its disk knows no users at all, and must wait for the leader.
                let had_users = guard.epoch() > 0;
                let is_confirmed = match leader_epoch {
                    Some(epoch) => map.epoch >= epoch,
                    None => had_users && now_ms >= in_contact_since_ms + LEADER_WAIT_MS_MAX,
                };
                if !is_confirmed && !Mutation::TrustUnconfirmedUsers.is_active() {
                    let limit_ms = if had_users { ASK_MS_MAX } else { LEADER_WAIT_MS_MAX };
                    return Next { ask_ms: leader_epoch.is_none().then_some(limit_ms), pause_ms: LOOK_MS };
                }
                guard.follow(map);
                if had_users && revokes(&self.trusted, &map.users) {
                    guard.toggle_outdated();
                    self.phase = Phase::Refusing;
                    return Next { ask_ms: None, pause_ms: REFUSE_MS };
                }
            }
            Phase::Refusing => guard.toggle_outdated(),
        }
        (self.phase, self.trusted) = (Phase::Current, map.users.clone());
        guard.set_current_until(until_ms);
        Next { ask_ms: None, pause_ms: CHECK_PAUSE_MS }
    }

    /// Takes the epoch with which the leader has answered the question of the last step.
    pub fn on_answer(&mut self, epoch: u64) {
        self.first_answer.get_or_insert(epoch);
        if let Phase::Confirming { leader_epoch, .. } = &mut self.phase {
            *leader_epoch = Some(epoch);
        }
    }
}

/// Ends the time in which the users count as current. Call it whenever a change of them would not reach the node.
pub fn doubt(guard: &Guard, protection: Protection, map: &ClusterMap) {
    if !is_open(protection, map) {
        guard.set_current_until(0);
    }
}

/// True if any client may do anything.
fn is_open(protection: Protection, map: &ClusterMap) -> bool {
    protection == Protection::None && map.users.is_empty()
}

/// True if a request that `before` allows may not be allowed by `after`. The built-in users exist without an entry.
fn revokes(before: &Users, after: &Users) -> bool {
    let mut names = before.keys().map(String::as_str).chain([DEFAULT, ADMIN]);
    names.any(|name| before.get(name) != after.get(name))
}

/// True for the requests that a node sends to learn about its cluster, and those with which operators examine it.
pub fn is_about_cluster(op: &Op) -> bool {
    matches!(
        op,
        Op::ClusterMap
            | Op::Status
            | Op::Admin(AdminOp::Describe)
            | Op::Cluster(ClusterOp::Users | ClusterOp::Map { .. } | ClusterOp::Join { .. })
    )
}

/// True if this node's replicas may execute the request only while its users are current.
pub fn needs_current_users(op: &Op) -> bool {
    match op {
        Op::Get { consistency, .. }
        | Op::Exists { consistency, .. }
        | Op::Scan { consistency, .. }
        | Op::Count { consistency, .. }
        | Op::Execute { consistency: Access::Read(consistency), .. } => {
            *consistency != ReadConsistency::Stale
        }
        op => !is_about_cluster(op),
    }
}

/// Returns the refusal of a request while the users are not current.
pub fn unconfirmed() -> Refusal {
    let why = "this node does not know whether its users are current: it is starting, has no contact to the other nodes, \
               or was removed from the cluster; try again, or use another node. If a majority of the nodes is down, \
               only stale reads work";
    Refusal::Unavailable { why: why.to_owned() }
}

/// The reason why a node refuses a login before its users are confirmed.
pub const STARTING: &str = "the node is starting, and accepts no login until a majority of the replicas of shard 0 has \
                            confirmed its users";

/// The start of the error if nodes have not confirmed in time. The change is in the map nevertheless.
pub const STORED: &str = "the change of the users is stored, but is not confirmed by ";
/// The same for the removal of a user that this node does not know. Such a removal stores nothing, and the user may still
/// exist: this node may be a deposed leader, or be about to add that user.
pub const UNKNOWN_USER: &str =
    "the leader knows no such user, but its last change of the users is not confirmed by ";

/// Returns the reason if the text of an error says that nodes have not confirmed a change.
pub fn unconfirmed_in(error: &str) -> Option<&str> {
    error.find(STORED).or_else(|| error.find(UNKNOWN_USER)).map(|start| &error[start..])
}

#[cfg(test)]
mod tests;
