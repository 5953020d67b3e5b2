//! A program written against the HTTP types of release 7c12e20. It names every field and variant, so a new one keeps it
//! from compiling.

use engine::driver::State;
use engine::frontends::http::metrics::NodeFacts;
use engine::frontends::http::probes::Outlook;
use engine::frontends::http::route::{Head, Route, Routed, route};

fn is_write(method: &str, path: &str) -> Option<bool> {
    let Routed { route, shared: _, redirect: _ } = route(&Head { method, path, ..Head::default() }).ok()?;
    Some(match route {
        Route::SetJson
        | Route::SetForm
        | Route::PutRaw(_, _)
        | Route::DeleteJson(_, _)
        | Route::DeleteRaw(_, _) => true,
        Route::Page
        | Route::PageScript
        | Route::OpenApi
        | Route::Health
        | Route::Ready
        | Route::Status
        | Route::Metrics
        | Route::Cluster
        | Route::Options(_)
        | Route::GetJson(_)
        | Route::GetRaw(_, _)
        | Route::Scan(_) => false,
    })
}

pub fn main() {
    assert_eq!((is_write("POST", "/set"), is_write("GET", "/status")), (Some(true), Some(false)));
    let outlook = Outlook { state: State::Serving, nodes: 3, linked: 2, shards: 1, leaderless: &[] };
    assert_eq!((outlook.reply().status, Outlook { linked: 1, ..outlook }.reply().status), (200, 503));
    let NodeFacts {
        node: _,
        connections: _,
        connections_max: _,
        is_ready,
        log_lines_dropped: _,
        resident_bytes: _,
        disk: _,
        uptime_seconds: _,
        refusals: _,
        expiry_s: _,
    } = NodeFacts::default();
    assert!(!is_ready);
}
