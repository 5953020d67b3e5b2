//! Runs the watch over the users of a node ([`crate::access::watch`]), and lets requests wait for it.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use net::map::META_SHARD;
use net::protocol::{Answer, ClusterOp, Op, Refusal};
use net::transport::runtime;

use super::gateway::{Gateway, GatewayError, Mode, OVERLOADED};
use super::{Driver, executor};
use crate::access::watch::{LOOK_MS, Next, UserWatch, doubt};
pub(super) use crate::access::watch::{is_about_cluster, needs_current_users, unconfirmed};

const HAS_LEFT: &str = "this node has left the cluster; use another node";

impl GatewayError {
    /// True if the request was not executed, and another one for the same shard would probably wait and fail too.
    pub fn follows_a_wait(&self) -> bool {
        match self {
            GatewayError::Refused(refusal) => *refusal == OVERLOADED || *refusal == unconfirmed(),
            other => matches!(other, GatewayError::TimedOut { .. }),
        }
    }
}

impl Gateway {
    /// Waits until the node accepts logins. Returns false if that takes too long.
    pub async fn wait_for_confirmed_users(&self) -> bool {
        if self.guard().is_confirmed() {
            return true;
        }
        let limit = Duration::from_millis(self.config().limits.request_timeout_ms);
        executor::until(limit, Duration::from_millis(LOOK_MS), || self.guard().is_confirmed()).await
    }
}

impl Driver {
    /// True if the users of this node are current.
    pub(super) fn has_current_users(&self) -> bool {
        self.clients.guard.is_current(|| self.uptime_ms())
    }

    /// Ends the time in which the users count as current if the node has lost its contact. The first core calls it after
    /// each turn.
    pub(super) fn doubt_users_if_cut_off(&self) {
        if !self.receives_maps() {
            doubt(&self.clients.guard, self.config.security.protection(), &self.map.get());
        }
    }

    /// True if this node has left the cluster, so that nobody will confirm its users again. The others may have closed their
    /// connections before it got the map without itself.
    pub(super) fn turns_clients_away(&self) -> bool {
        let own = self.map.node(self.config.node.id);
        let is_revoked = self.mesh.node.is_revoked.load(Ordering::Relaxed);
        own.is_none_or(|own| (own.leaving || is_revoked) && !self.peers.has_links())
            && !self.has_current_users()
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
            runtime::sleep(Duration::from_millis(LOOK_MS)).await;
            if self.turns_clients_away() {
                return Err(Refusal::Unavailable { why: HAS_LEFT.to_owned() });
            }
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
        let gateway = Gateway::new(self.clone());
        let mut watch = UserWatch::new(self.config.security.protection(), &self.map.get());
        loop {
            let Next { ask_ms, pause_ms } =
                watch.step(&self.clients.guard, &self.map.get(), self.receives_maps(), self.uptime_ms());
            if let Some(limit) = ask_ms.map(Duration::from_millis) {
                let asked = gateway.call(Mode::Proxy, 0, META_SHARD, Op::Cluster(ClusterOp::Users));
                if let Some(Ok(Answer::Cluster(account))) = executor::within(limit, asked).await {
                    watch.on_answer(account.epoch);
                }
            }
            runtime::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    /// True if a change of the users would reach this node.
    fn receives_maps(&self) -> bool {
        let own = self.config.node.id;
        let is_in_contact = self.peers.has_links() || self.core.borrow().leader_of(META_SHARD) == Some(own);
        is_in_contact && self.map.cores_of(own).is_some()
    }
}
