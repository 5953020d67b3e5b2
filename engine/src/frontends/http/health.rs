//! Collects what the probes `/ready` and `/can-stop` need to know.

use net::protocol::{AdminOp, Answer, Op};

use super::cluster;
use super::probes::{self, Outlook};
use super::reply::Reply;
use crate::cluster::stop_check::{self, StopCheck};
use crate::driver::executor;
use crate::driver::gateway::{Gateway, Mode};

/// Returns the reason why requests to this node will fail, if there is one. Unlike `/ready`, this does not wait for the
/// node's own replicas: the node forwards requests in the meantime.
pub(crate) fn obstacle(gateway: &Gateway) -> Option<String> {
    with_outlook(gateway, |outlook| outlook.obstacle())
}

/// Returns the reply to `/ready`.
pub(super) fn ready(gateway: &Gateway) -> Reply {
    with_outlook(gateway, |outlook| outlook.reply_while(gateway.catching_up()))
}

fn with_outlook<T>(gateway: &Gateway, judge: impl FnOnce(&Outlook<'_>) -> T) -> T {
    let map = gateway.map();
    let leaderless = cluster::leaderless(&map);
    judge(&Outlook {
        state: gateway.node_state().get(),
        nodes: map.nodes.len(),
        linked: gateway.linked_nodes(),
        shards: map.shards.iter().filter(|shard| shard.slots.is_some()).count(),
        leaderless: &leaderless,
    })
}

/// Asks the leaders of all shards, and returns the reply to `/can-stop`.
pub(super) async fn can_stop(gateway: &Gateway) -> Reply {
    let node = gateway.config().node.id;
    let mut check = StopCheck::new(node);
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
