//! Refusals of a watch, in the form that a browser's `EventSource` survives.
//!
//! It reconnects when a stream ends, but by the HTML standard any status other than 200 closes it for good. So a refusal that may
//! pass becomes a stream with one event `failed`. Other clients keep getting the status.

use super::reply::{Problem, Reply};
use super::route::{WATCH, plain};

pub(super) const CONTENT_TYPE: &str = "text/event-stream";
/// The first line of a stream: the milliseconds after which the client reconnects.
pub(super) const RETRY: &str = "retry: 1000\n";

/// A request for a watch whose header `Accept` names server-sent events, as that of every `EventSource` does.
pub(super) struct EventSource<'a> {
    position: Option<&'a str>,
}

impl<'a> EventSource<'a> {
    /// `header` returns the value of a header, by its name in lower case.
    pub fn of(path: &str, header: impl Fn(&str) -> Option<&'a str>) -> Option<EventSource<'a>> {
        let is_one =
            plain(path) == WATCH && header("accept").is_some_and(|types| types.contains(CONTENT_TYPE));
        is_one.then(|| EventSource {
            position: header("last-event-id").filter(|id| !id.contains(char::is_control)),
        })
    }

    /// Returns the reply for a refusal. A node without current users may refuse a login or a key that the cluster allows.
    pub fn refusal(&self, problem: Problem, has_current_users: bool) -> Reply {
        let may_pass = match problem.kind() {
            (_, "unauthenticated" | "denied") => !has_current_users,
            (status, _) => status >= 500,
        };
        if !may_pass {
            return problem.into_reply();
        }
        // By the standard, a first event without an id makes the client forget its position.
        let id = self.position.map(|position| format!("id: {position}\n")).unwrap_or_default();
        Reply::new(200, CONTENT_TYPE, [RETRY.as_bytes(), id.as_bytes(), &failure(problem)].concat())
    }
}

/// Returns the last event of a stream. `error` would be taken for the event with which a browser reports a lost connection.
pub(super) fn failure(problem: Problem) -> Vec<u8> {
    [b"event: failed\ndata: ", &problem.into_reply().body[..], b"\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passing_refusals_become_streams() {
        let source = EventSource::of(WATCH, |name| (name == "accept").then_some(CONTENT_TYPE)).unwrap();
        for (problem, statuses) in [
            (Problem::busy(), [200, 200]),
            (Problem::too_many_connections(), [200, 200]),
            (Problem::timed_out("no leader"), [200, 200]),
            (Problem::new(401, "unauthenticated", ""), [200, 401]),
            (Problem::new(403, "denied", ""), [200, 403]),
            (Problem::new(403, "tls_required", ""), [403, 403]),
            (Problem::invalid(""), [400, 400]),
        ] {
            let found = [false, true].map(|is_current| source.refusal(problem.clone(), is_current).status);
            assert_eq!(found, statuses, "{problem:?}");
        }
        assert!(EventSource::of("/v1/scan", |_| Some(CONTENT_TYPE)).is_none());
        assert!(EventSource::of(WATCH, |_| Some("*/*")).is_none());
    }
}
