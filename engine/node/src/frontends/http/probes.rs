//! Health checks for supervisors and load balancers: `/health` and `/ready`, also while the node starts and
//! stops, and `/can-stop`.

use std::fmt::Write;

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

/// Returns the complete response to a request while the node starts; the connection is closed afterwards.
/// `doing` describes the current step of the start.
pub fn answer_early(head: &[u8], node: u64, doing: &str) -> Vec<u8> {
    let head = String::from_utf8_lossy(head);
    let mut words = head.split(' ');
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    // Proxies may send the whole address.
    let target = match target.split_once("://") {
        Some((_, address)) => address.find('/').map_or("/", |at| &address[at..]),
        None => target,
    };
    let path = target.split('?').next().unwrap_or_default();
    let asked = route::route(&Head { method, path, ..Head::default() });
    let reply = match asked.ok().map(|asked| asked.route) {
        Some(Route::Health) => health(node, State::Starting, Some(doing)),
        Some(Route::Ready) => not_ready(doing, &[]),
        _ => {
            let message = format!("the node is starting: {doing}");
            let problem = Problem::new(503, "starting", message).with("retry-after", "1");
            let header = |wanted: &str| {
                let mut headers = head.lines().filter_map(|line| line.split_once(':'));
                headers.find_map(|(name, value)| name.eq_ignore_ascii_case(wanted).then_some(value.trim()))
            };
            match EventSource::of(path, header) {
                Some(source) => source.refusal(problem, false),
                None => problem.into_reply(),
            }
        }
    };
    let status = if reply.status == 200 { "200 OK" } else { "503 Service Unavailable" };
    let mut text = format!("HTTP/1.1 {status}\r\ncontent-type: {}\r\n", reply.content_type);
    for (name, value) in &reply.headers {
        write!(text, "{name}: {value}\r\n").expect("writing to a string");
    }
    let length = reply.body.len();
    write!(text, "cache-control: no-cache\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n")
        .expect("writing to a string");
    let mut response = text.into_bytes();
    if method != "HEAD" {
        response.extend_from_slice(&reply.body);
    }
    response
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

    #[test]
    fn a_starting_node_is_healthy_but_not_ready() {
        let text = |target: &str| {
            let head = format!("GET {target} HTTP/1.1\r\nhost: x\r\n\r\n");
            String::from_utf8(answer_early(head.as_bytes(), 7, "waiting for node 2")).expect("text")
        };
        for target in ["/health?t=1", "/health/", "http://node-7:8081/health"] {
            let health = text(target);
            assert!(health.starts_with("HTTP/1.1 200 ") && health.contains("\"node\":7"), "{health}");
        }
        for target in ["/ready", "/get?key=a", "/metrics", "/v1/watch?key=a", "", "http://node-7:8081"] {
            let answer = text(target);
            assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("waiting for node 2"), "{answer}");
        }
        let head = answer_early(b"HEAD /health HTTP/1.1\r\n\r\n", 7, "");
        assert!(head.ends_with(b"\r\n\r\n"), "an answer to HEAD has no body");
        assert!(answer_early(b"\xff\xfe", 7, "").starts_with(b"HTTP/1.1 503 "));
    }

    #[test]
    fn starting_node_lets_a_browser_reconnect_at_its_position() {
        let head = b"GET /v1/watch?key=a HTTP/1.1\r\nAccept: text/event-stream\r\nLast-Event-ID: 1-2\r\n\r\n";
        let answer = String::from_utf8(answer_early(head, 7, "")).expect("text");
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n"), "{answer}");
        assert!(
            answer.contains("\nretry: 1000\nid: 1-2\nevent: failed\ndata: {\"error\":\"starting\""),
            "{answer}"
        );
        assert!(answer.ends_with("}\n\n"), "{answer}");
    }
}
