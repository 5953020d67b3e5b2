//! Keeps a node from acting on outdated users.
//!
//! A request is checked once, at the port where it enters the cluster. A node that starts, that has stood still, or that
//! no other node is connected to may have missed the removal of a user. So its users count as current only after the leader
//! of the meta shard has confirmed them, and only as long as new maps reach the node. Without current users, the node
//! answers stale reads of its own replicas and questions about its state. All other requests wait, except the
//! retries of writes that it has accepted before.
//!
//! ```text
//!   start ─▶ unconfirmed ── confirmed, and no user has lost anything ──────────▶ current ─▶ no contact: unconfirmed
//!                        └─ confirmed, with changes ─▶ waiting requests refused ─▶ current
//! ```

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use net::map::{META_SHARD, UserInfo};
use net::protocol::{Access, AdminOp, Answer, ClusterOp, Op, ReadConsistency, Refusal};

use super::gateway::{Gateway, GatewayError, Mode};
use super::{Driver, executor};
use crate::access::users::{ADMIN, DEFAULT};
use crate::config::Protection;

/// Time for which the users stay current without a check. It ends by itself if the process stands still.
const CURRENT_MS: u64 = 2_000;
/// Pause between two checks of current users.
const CHECK_PAUSE: Duration = Duration::from_millis(200);
/// Pause between two looks while the users are not current.
const LOOK: Duration = Duration::from_millis(10);
/// Time limit for one question to the leader of the meta shard.
const ASK_MAX: Duration = Duration::from_secs(1);
/// Time after which the maps of the connected nodes must do if the meta shard has no leader. Users cannot change then,
/// and the other shards must serve.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(4);
/// Time for which requests are refused after outdated users were found: a connection may have checked a command that
/// still waits for earlier ones.
const REFUSE_FOR: Duration = Duration::from_millis(300);

type Users = BTreeMap<String, UserInfo>;

/// True for the requests that a node sends to learn about its cluster, and those with which operators examine it.
pub(super) fn is_about_cluster(op: &Op) -> bool {
    matches!(
        op,
        Op::ClusterMap
            | Op::Status
            | Op::Admin(AdminOp::Describe)
            | Op::Cluster(ClusterOp::Users | ClusterOp::Map { .. } | ClusterOp::Join { .. })
    )
}

/// True if this node's replicas may execute the request only while its users are current.
pub(super) fn needs_current_users(op: &Op) -> bool {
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
pub(super) fn unconfirmed() -> Refusal {
    let why = "this node does not know whether its users are current: it is starting, has no contact to the other nodes, \
               or was removed from the cluster; try again, or use another node. If a majority of the nodes is down, \
               only stale reads work";
    Refusal::Unavailable { why: why.to_owned() }
}

impl GatewayError {
    /// True if the request was not executed, and another one for the same shard would probably wait and fail too.
    pub(crate) fn follows_a_wait(&self) -> bool {
        match self {
            GatewayError::Refused(refusal) => *refusal == unconfirmed(),
            other => matches!(other, GatewayError::TimedOut { .. }),
        }
    }
}

/// True if a request that `before` allows may not be allowed by `after`. The built-in users exist without an entry.
fn revokes(before: &Users, after: &Users) -> bool {
    let mut names = before.keys().map(String::as_str).chain([DEFAULT, ADMIN]);
    names.any(|name| before.get(name) != after.get(name))
}

impl Driver {
    /// True if the users of this node are current.
    pub(super) fn has_current_users(&self) -> bool {
        self.clients.guard.is_current(|| self.uptime_ms())
    }

    /// Ends the time in which the users count as current if the node has lost its contact. The first core calls it after
    /// each turn.
    pub(super) fn doubt_users_if_cut_off(&self) {
        if !self.receives_maps() && !self.has_no_users() {
            self.clients.guard.set_current_until(0);
        }
    }

    /// True if any client may do anything.
    fn has_no_users(&self) -> bool {
        self.config.security.protection() == Protection::None && self.map.get().users.is_empty()
    }

    fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).expect("a process ends within centuries")
    }

    /// Waits until the users are current. Fails if that takes too long, or if the request that waits may have been checked
    /// against outdated users.
    pub(super) async fn wait_for_current_users(&self) -> Result<(), Refusal> {
        if self.has_current_users() {
            return Ok(());
        }
        let (guard, begun) = (&self.clients.guard, Instant::now());
        let (validity, limit) =
            (guard.validity(), Duration::from_millis(self.config.limits.request_timeout_ms));
        while validity.is_some() && begun.elapsed() < limit {
            glommio::timer::sleep(LOOK).await;
            let is_current = self.has_current_users();
            if guard.validity() != validity {
                break;
            }
            if is_current {
                return Ok(());
            }
        }
        Err(unconfirmed())
    }

    /// Decides whether the users are current, as long as the node runs. It runs on the first core.
    pub(super) async fn keep_users_current(self: Rc<Self>) {
        let guard = &self.clients.guard;
        let mut trusted = self.map.get().users.clone();
        loop {
            let has_no_users = self.has_no_users() && trusted.is_empty();
            if !has_no_users && !self.has_current_users() {
                guard.set_current_until(0);
                self.confirm_users().await;
                let (had_users, map) = (guard.epoch() > 0, self.map.get());
                guard.follow(&map);
                if had_users && revokes(&trusted, &map.users) {
                    guard.toggle_outdated();
                    glommio::timer::sleep(REFUSE_FOR).await;
                    guard.toggle_outdated();
                }
            }
            trusted = self.map.get().users.clone();
            guard.set_current_until(if has_no_users { u64::MAX } else { self.uptime_ms() + CURRENT_MS });
            glommio::timer::sleep(CHECK_PAUSE).await;
        }
    }

    /// True if a change of the users would reach this node.
    fn receives_maps(&self) -> bool {
        let own = self.config.node.id;
        let is_in_contact = self.peers.has_links() || self.core.borrow().leader_of(META_SHARD) == Some(own);
        is_in_contact && self.map.cores_of(own).is_some()
    }

    /// Waits until this node's map is at least as new as that of the cluster was at some time during this call. Until then
    /// the node may replay old maps, with users that were removed since.
    async fn confirm_users(self: &Rc<Self>) {
        let gateway = Gateway::new(self.clone());
        let (mut in_contact_since, mut current) = (Instant::now(), None);
        loop {
            match current {
                _ if !self.receives_maps() => (in_contact_since, current) = (Instant::now(), None),
                Some(epoch) if self.map.epoch() >= epoch => return,
                Some(_) => {}
                // A node that has lost its disk knows no users at all, and must wait for the leader.
                None if self.clients.guard.epoch() > 0 && in_contact_since.elapsed() >= LEADER_WAIT_MAX => {
                    return;
                }
                None => {
                    let asked = gateway.call(Mode::Proxy, 0, META_SHARD, Op::Cluster(ClusterOp::Users));
                    let limit = if self.clients.guard.epoch() > 0 { ASK_MAX } else { LEADER_WAIT_MAX };
                    if let Some(Ok(Answer::Cluster(account))) = executor::within(limit, asked).await {
                        current = Some(account.epoch);
                    }
                }
            }
            glommio::timer::sleep(LOOK).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_users_revoke_nothing() {
        let users = |all: &[(&str, u64)]| -> Users {
            let user = |(name, created): &(&str, u64)| {
                ((*name).to_owned(), UserInfo { created: *created, rules: "on".to_owned() })
            };
            all.iter().map(user).collect()
        };
        let before = users(&[("app", 2)]);
        assert!(!revokes(&before, &before) && !revokes(&before, &users(&[("app", 2), ("new", 3)])));
        for after in [&[][..], &[("app", 4)], &[("app", 2), (DEFAULT, 0)]] {
            assert!(revokes(&before, &users(after)), "{after:?}");
        }
    }
}
