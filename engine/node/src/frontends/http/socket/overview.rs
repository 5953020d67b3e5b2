//! `/v1/overview`: the state of all nodes, for the status page. This node collects it, because a browser may reach no other.
//!
//! The user is checked here, as for every forwarded request. Its credentials do not leave this node.

use serde_json::json;

use super::hot_keys;
use crate::access::Caller;
use crate::driver::executor;
use crate::driver::gateway::Gateway;
use crate::driver::overview::HISTORY_S;
use crate::frontends::http::query::Query;
use crate::frontends::http::reply::{Problem, Reply};

pub(super) async fn answer(gateway: &Gateway, mut caller: Caller, query: &str) -> Result<Reply, Problem> {
    let seconds =
        Query::parse(query.as_bytes(), &["seconds"])?.number("seconds", 0..=HISTORY_S)?.unwrap_or(0);
    let looks = gateway.map().nodes.into_iter().map(|node| {
        let gateway = gateway.clone();
        async move { (node.id, gateway.look_at(node.id, seconds).await) }
    });
    let nodes = executor::together(looks).await.into_iter().map(|(id, seen)| match seen {
        Ok((status, Some(overview))) => {
            let hot_keys = hot_keys::visible(id, overview.hot_keys(), &mut caller);
            json!({ "id": id, "status": status, "figures": overview.figures, "history": overview.history, "hot_keys": hot_keys })
        }
        Ok((status, None)) => json!({ "id": id, "status": status }),
        Err(error) => json!({ "id": id, "error": error }),
    });
    Ok(Reply::json(200, &json!({ "nodes": nodes.collect::<Vec<_>>() })))
}
