//! The login of an HTTP request, and the permission that each route needs.

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, CONTENT_RANGE};
use net::protocol::Refusal;

use super::stream::Line;
use crate::access::permission::{Checked, METRICS};
use crate::access::rules::KeyUse;
use crate::access::watch::STARTING;
use crate::access::{Caller, Denial, User, audit};
use crate::config::Protection;
use crate::driver::gateway::Gateway;
use crate::frontends::http::login;
use crate::frontends::http::reply::Problem;
use crate::frontends::http::route::{Route, WriteOptions};

/// Logs the client in for one request, and checks what the head of the request asks for. Each request is checked by itself,
/// because a proxy sends those of several users over one connection.
pub(super) async fn authorize(
    gateway: &Gateway,
    line: &Line,
    headers: &HeaderMap,
    route: &Route,
) -> Result<Caller, Problem> {
    let mut caller = line.caller.clone();
    if line.lacks_tls() && !matches!(route, Route::Health | Route::Ready) {
        return Err(Problem::new(403, "tls_required", "this port requires TLS; use https://"));
    }
    if route.is_public() {
        return Ok(caller);
    }
    let is_about_node = matches!(
        route,
        Route::Status | Route::CanStop | Route::HotKeys | Route::Overview | Route::Metrics | Route::Cluster
    );
    let is_confirmed =
        if is_about_node { gateway.guard().is_confirmed() } else { gateway.wait_for_confirmed_users().await };
    log_in(gateway, line, headers, &mut caller);
    if !(is_confirmed || is_about_node && caller.is_built_in()) {
        return Err(Problem::refused(&Refusal::Unavailable { why: STARTING.to_owned() }));
    }
    if caller.name().is_none() {
        // `Basic` would make a browser open its own dialog in addition to the form of the status page.
        let is_script = headers.get("sec-fetch-dest").is_some_and(|dest| dest == "empty");
        let challenge =
            if is_script { "Bearer realm=\"RingKV\"" } else { "Basic realm=\"RingKV\", charset=\"UTF-8\"" };
        let message = "the user name or the password is missing or wrong; use Basic authentication, or \
                       `Authorization: Bearer USER:PASSWORD`";
        return Err(Problem::new(401, "unauthenticated", message).with("www-authenticate", challenge));
    }
    line.logged_in();
    // The commands of a transaction decide, which are in the body.
    if !matches!(route, Route::Transaction) {
        caller.check(|user| check_route(user, route)).map_err(denied)?;
    }
    // The part would replace the whole value (RFC 9110, 14.5).
    if headers.contains_key(CONTENT_RANGE)
        && matches!(route, Route::SetJson | Route::Transaction | Route::SetForm | Route::PutRaw(..))
    {
        return Err(Problem::invalid(
            "a value cannot be written in parts; send all of it, without Content-Range",
        ));
    }
    Ok(caller)
}

fn log_in(gateway: &Gateway, line: &Line, headers: &HeaderMap, caller: &mut Caller) {
    let required = gateway.config().resp.password.reveal();
    // Without any protection, credentials that name no user of the cluster are meant for a proxy in front of the node.
    let is_protected = gateway.config().security.protection() != Protection::None || required.is_some();
    match headers.get(AUTHORIZATION).map(|header| login::parse(header.as_bytes())) {
        Some(Some((user, password))) if is_protected || gateway.guard().user(&user).is_some() => {
            caller.log_in(&user, &password, required);
        }
        Some(None) if is_protected => caller.note_failed_login(audit::UNKNOWN),
        _ if required.is_some() => {}
        _ => {
            caller.identify(line.subject());
            caller.note_refused_certificate(line.subject());
        }
    }
}

/// Checks the key of a write that is in the body of its request.
pub(super) fn authorize_set(caller: &mut Caller, key: &Bytes, options: WriteOptions) -> Result<(), Problem> {
    caller.check(|user| user.check_key("set", options.namespace, key, KeyUse::WRITE)).map_err(denied)
}

fn check_route(user: &User, route: &Route) -> Checked {
    match route {
        Route::Page
        | Route::PageScript
        | Route::OpenApi
        | Route::Health
        | Route::Ready
        | Route::Transaction
        | Route::Options(_) => Ok(()),
        Route::Status
        | Route::CanStop
        | Route::HotKeys
        | Route::Overview
        | Route::Metrics
        | Route::Cluster => user.check(METRICS),
        Route::GetJson(read) | Route::GetRaw(read, _) => {
            user.check_key("get", read.namespace, &read.key, KeyUse::READ)
        }
        Route::SetJson | Route::SetForm => user.check("set"),
        Route::PutRaw(key, options) => user.check_key("set", options.namespace, key, KeyUse::WRITE),
        Route::DeleteJson(key, options) | Route::DeleteRaw(key, options) => {
            user.check_key("del", options.namespace, key, KeyUse::WRITE)
        }
        Route::Scan(scan) => user.check_range(scan.namespace, &scan.range, scan.values),
        Route::Watch { namespace, filter, .. } => {
            user.check_range(*namespace, &filter.range(), filter.has_values)
        }
        Route::DeleteRange { namespace, range } => user.check_deletion(*namespace, range),
    }
}

pub(super) fn denied(denial: Denial) -> Problem {
    Problem::new(403, "denied", denial.to_string())
}
