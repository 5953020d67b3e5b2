//! Health checks for supervisors and load balancers: `/health` and `/ready`, also while the node starts and
//! stops, and `/can-stop`.

use serde_json::json;

use super::event_source::EventSource;
use super::reply::{Problem, Reply};
use super::route::{self, Head, Route};
use crate::driver::State;

/// Returns the reply to `/ready`. `obstacle` is the reason why requests should go to other nodes, if there is one.
pub(super) fn ready(obstacle: Option<String>, leaderless: &[u32]) -> Reply {
    match obstacle {
        None => Reply::json(200, &json!({ "ready": true, "shards_without_leader": leaderless })),
        Some(why) => not_ready(&why, leaderless),
    }
}

fn not_ready(why: &str, leaderless: &[u32]) -> Reply {
    let body = json!({ "ready": false, "why": why, "shards_without_leader": leaderless });
    Reply::json(503, &body).with("retry-after", "1")
}

/// Returns the reply to `/can-stop`. `obstacles` are the reasons why the node must keep running.
pub fn can_stop(node: u64, obstacles: &[String]) -> Reply {
    let body = json!({ "can_stop": obstacles.is_empty(), "node": node, "obstacles": obstacles });
    if obstacles.is_empty() {
        Reply::json(200, &body)
    } else {
        Reply::json(503, &body).with("retry-after", "1")
    }
}

/// Returns the reply to `/health`. `doing` describes the current step of the start.
pub fn health(node: u64, state: State, doing: Option<&str>) -> Reply {
    let mut body = json!({ "status": "ok", "node": node, "state": state.word() });
    if let Some(doing) = doing {
        body["doing"] = doing.into();
    }
    Reply::json(200, &body)
}

/// Returns the reply to any request while the node starts. `doing` describes the current step of the start.
pub(crate) fn starting<'a>(
    method: &str,
    path: &str,
    header: impl Fn(&str) -> Option<&'a str>,
    node: u64,
    doing: &str,
) -> Reply {
    let asked = route::route(&Head { method, path, ..Head::default() });
    match asked.ok().map(|asked| asked.route) {
        Some(Route::Health) => health(node, State::Starting, Some(doing)),
        Some(Route::Ready) => not_ready(doing, &[]),
        _ => {
            let message = format!("the node is starting: {doing}");
            let problem = Problem::new(503, "starting", message).with("retry-after", "1");
            match EventSource::of(path, header) {
                Some(source) => source.refusal(problem, false),
                None => problem.into_reply(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_shard_without_a_leader_does_not_make_a_node_unready() {
        let reply = ready(Some("the node is still applying the log of shard 1".to_owned()), &[]);
        assert!(reply.status == 503 && String::from_utf8_lossy(&reply.body).contains("shard 1"), "{reply:?}");
        let reply = ready(None, &[5]);
        assert!(reply.status == 200 && String::from_utf8_lossy(&reply.body).contains("[5]"), "{reply:?}");
    }
}
