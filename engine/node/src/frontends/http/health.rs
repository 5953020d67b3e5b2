//! Collects what the probes `/ready` and `/can-stop` need to know.

use net::protocol::{AdminOp, Answer, Op};

use super::probes;
use super::reply::Reply;
use crate::cluster::stop_check::{self, StopCheck};
use crate::core::Reach;
use crate::driver::gateway::{Gateway, Mode};
use crate::driver::{State, executor};

/// Returns the reason why requests to this node will fail, if there is one. Unlike `/ready`, this does not wait for the
/// node's own replicas: the node forwards requests in the meantime.
pub(crate) fn obstacle(gateway: &Gateway) -> Option<String> {
    obstacle_within(gateway, &gateway.reach())
}

/// Returns the reply to `/ready`.
pub(super) fn ready(gateway: &Gateway) -> Reply {
    let reach = gateway.reach();
    probes::ready(
        obstacle_within(gateway, &reach).or_else(|| gateway.catching_up()),
        reach.unserved_with_keys(),
    )
}

fn obstacle_within(gateway: &Gateway, reach: &Reach) -> Option<String> {
    let state = gateway.node_state().get();
    if state != State::Serving {
        return Some(format!("the node is {}", state.word()));
    }
    let unconfirmed = || "the node does not know yet whether its users are current".to_owned();
    reach
        .obstacle()
        .or_else(|| (!gateway.has_current_users() || !gateway.guard().is_confirmed()).then(unconfirmed))
}

/// Asks the other nodes and the leaders of all shards, and returns the reply to `/can-stop`.
pub(super) async fn can_stop(gateway: &Gateway) -> Reply {
    let node = gateway.config().node.id;
    let mut check = StopCheck::new(node);
    let statuses = gateway.map().nodes.into_iter().filter(|other| other.id != node).map(|other| {
        let gateway = gateway.clone();
        async move { Some((other.id, gateway.status_of(other.id, stop_check::STATUS_MAX).await.ok()?.0)) }
    });
    for (other, status) in executor::together(statuses).await.into_iter().flatten() {
        check.note_status(other, &status);
    }
    loop {
        let ask = |shard| (shard, gateway.call(Mode::Proxy, 0, shard, Op::Admin(AdminOp::Describe)));
        let calls: Vec<_> = gateway.map().shards.iter().map(|shard| ask(shard.id)).collect();
        let answers = calls.into_iter().map(|(shard, call)| async move {
            let described = match call.await {
                Ok(Answer::Shard(described)) => Ok(described),
                Ok(_) => Err("the answer does not match the request".to_owned()),
                Err(error) => Err(error.to_string()),
            };
            (shard, described)
        });
        if let Some(obstacles) = check.look(&executor::together(answers).await) {
            return probes::can_stop(node, &obstacles);
        }
        executor::pause(stop_check::PAUSE).await;
    }
}
