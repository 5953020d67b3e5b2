//! The HTTP port: hyper on the executor's sockets.
//!
//! ```text
//!   stream    a socket with hyper's traits, and the time limits for its client
//!   payload   bodies in and out, within the memory limit of a core
//!   memory    the share of a connection in the memory limit of the node
//!   authorize the login and the permissions of a request
//!   handle    a route → calls of the gateway → an answer
//!   programs  the calls that need Redis commands, such as those for Redis databases
//!   pages     the calls for a page of a scan, and for a deletion of many keys
//!   transaction  the permissions of a transaction, and its call
//!   events    a watch, as server-sent events
//!   hot_keys  the busiest keys, as far as the user may see them
//!   overview  the state of all nodes, for the status page
//!   record    the operation of a request and the reason of its error, for the metrics
//!   redirect  redirects clients that ask for it to the leader of their key
//! ```
//!
//! hyper reads a connection's next request only when the previous answer is being sent, so a connection holds
//! one body at a time. One task checks all connections of the core, and closes those of slow clients: an
//! incomplete request head, an unread answer, or no request at all.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_ORIGIN, CONNECTION, EXPECT, HeaderName, HeaderValue,
    ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use net::transport::runtime;

mod authorize;
mod events;
mod handle;
mod hot_keys;
mod memory;
mod overview;
mod pages;
mod payload;
mod programs;
mod record;
mod redirect;
mod stream;
mod transaction;

use super::event_source::EventSource;
use super::hosts::Hosts;
use super::reply::{Problem, Reply};
use super::requests::Requests;
use super::route::{Head, Route, route, space_of};
use crate::config::Config;
use crate::driver::gateway::Gateway;
use crate::driver::meter::{Operation, Reason, micros};
use crate::driver::pending_connections::PendingConnections;
use crate::driver::{ConnectionSlot, Protocol, State};
use payload::{Held, ReplyBody};
use programs::Database;
use redirect::RedirectRequest;
use stream::{Line, Stream};

/// Size limit of a request head, and of the data read ahead on a connection.
const HEAD_BYTES_MAX: usize = 128 << 10;
/// Number of headers that a request may have; each proxy on the way adds some.
const HEADERS_MAX: usize = 256;
/// Number of a core's connections beyond the limit, which may only send health requests.
const PROBES_MAX: usize = 16;
/// Time after which a connection without a request is closed. Load balancers reuse connections for up to ten
/// minutes, and answer 502 if the node closes one just before the next request.
const IDLE_MAX: Duration = Duration::from_secs(620);
/// The same while the node has three quarters of the connections that it may have.
const CROWDED_IDLE_MAX: Duration = Duration::from_secs(75);
/// The same for a connection that never had a request.
const CROWDED_UNUSED_MAX: Duration = Duration::from_secs(10);
/// Interval of the checks for slow clients.
const LOOK: Duration = Duration::from_secs(1);
/// The state that all HTTP connections of one core share.
pub(crate) struct HttpServer {
    open: RefCell<Vec<Weak<Line>>>,
    /// True while the task that checks the connections is running.
    is_watched: Cell<bool>,
    /// Bytes of request and response bodies in memory.
    held_bytes: Rc<Cell<usize>>,
    /// The connections beyond the limit.
    probes: PendingConnections,
    hosts: Hosts,
    /// Counts the HTTP requests of the node.
    requests: Arc<Requests>,
}

impl HttpServer {
    pub fn new(config: &Config, requests: Arc<Requests>) -> HttpServer {
        HttpServer {
            open: RefCell::default(),
            is_watched: Cell::new(false),
            held_bytes: Rc::default(),
            probes: PendingConnections::new(PROBES_MAX),
            hosts: Hosts::new(config),
            requests,
        }
    }

    /// Checks the connections until there are none left.
    async fn watch(self: Rc<Self>, gateway: Gateway) {
        while !self.open.borrow().is_empty() {
            runtime::sleep(LOOK).await;
            let now = Instant::now();
            let is_crowded = gateway.mesh().connections() > gateway.node_state().connections_max() / 4 * 3;
            let (idle_max, unused_max) = match is_crowded {
                true => (CROWDED_IDLE_MAX, CROWDED_UNUSED_MAX),
                false => (IDLE_MAX, IDLE_MAX),
            };
            let look = |line: Rc<Line>| line.look(now, idle_max, unused_max);
            self.open.borrow_mut().retain(|line| line.upgrade().is_some_and(look));
        }
        self.is_watched.set(false);
    }
}

/// Serves a connection until it ends. Answers are sent one by one: a long pipeline of collected answers would
/// fill the memory if the client does not read them.
pub(crate) async fn serve(gateway: Gateway, server: Rc<HttpServer>, fd: OwnedFd, slot: ConnectionSlot) {
    let for_probes = slot.is_for_probes();
    let Ok(line) = Line::new(fd, &gateway, for_probes).map(Rc::new) else { return };
    server.open.borrow_mut().push(Rc::downgrade(&line));
    if !server.is_watched.replace(true) {
        runtime::spawn(server.clone().watch(gateway.clone())).detach();
    }
    if line.memory.account.run(pin!(serve_line(&gateway, &server, &line, for_probes))).await.is_none() {
        line.reset();
    }
    // The connection counts until its memory is freed.
    drop(slot);
}

async fn serve_line(gateway: &Gateway, server: &Rc<HttpServer>, line: &Rc<Line>, for_probes: bool) {
    let service = service_fn(|request| {
        line.head_is_here();
        let (gateway, server, line) = (gateway.clone(), server.clone(), line.clone());
        async move {
            let response = answer(&gateway, &server, &line, request, for_probes).await;
            line.answered();
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .half_close(true)
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(Stream(line.clone()), service);
    let ended = match for_probes {
        true => server.probes.hear(connection).await,
        false => Some(connection.await),
    };
    match ended {
        Some(Err(error)) => tracing::debug!(%error, "an HTTP connection failed"),
        Some(Ok(())) => {}
        None => return,
    }
    line.linger().await;
}

/// Answers one request. A connection beyond the limit may send one health request.
async fn answer(
    gateway: &Gateway,
    server: &Rc<HttpServer>,
    line: &Line,
    request: Request<Incoming>,
    for_probes: bool,
) -> Response<ReplyBody> {
    let begun = Instant::now();
    let (parts, body) = request.into_parts();
    let head = head_of(&parts);
    let (mut is_whole, mut events, refuse) = (true, None, refusal_for(gateway, &parts));
    let routed = route(&head).and_then(|routed| {
        server.hosts.check(head.host, &routed.route)?;
        Ok((space_of(&head, &routed.route)?, routed))
    });
    let operation =
        routed.as_ref().map_or(Operation::Other, |(_, routed)| record::operation_of(&routed.route));
    let (result, shared) = match routed {
        Ok((_, routed)) if for_probes && !routed.route.is_probe() => {
            (Err(Problem::too_many_connections()), false)
        }
        Ok((space, routed)) => {
            let redirect_request = RedirectRequest::new(routed.redirect, &parts.uri, space);
            let caller = authorize::authorize(gateway, line, &parts.headers, &routed.route).await;
            let stays = |caller| redirect_request.redirect_early(gateway, &routed.route).map(|()| caller);
            let result = match (caller.and_then(stays), routed.route) {
                (Ok(caller), Route::Watch { namespace, filter, start }) => {
                    let opened =
                        events::open(Database { gateway, space, namespace }, filter, &start, caller, line)
                            .await;
                    opened.map(|(reply, later)| (reply, events = Some(later)).0)
                }
                (Ok(caller), route) => {
                    handle::handle(gateway, server, caller, &head, route, body, redirect_request).await
                }
                (Err(problem), _) => {
                    let waits = parts.headers.contains_key(EXPECT);
                    is_whole = payload::pass_over(body, waits, gateway.config().limits.value_bytes_max).await;
                    Err(problem)
                }
            };
            (result, routed.shared)
        }
        Err(problem) => (Err(problem), false),
    };
    let (failed, reply) = (result.as_ref().err().and_then(record::reason_of), result.unwrap_or_else(&refuse));
    // If the body was not read to its end, no further request can be read behind it. A node that is shutting
    // down closes the connections, so that its clients go elsewhere.
    let is_stopping = gateway.node_state().get() == State::Stopping;
    let is_over = !is_whole || is_stopping || for_probes || matches!(reply.status, 408 | 413);
    let held = Held::all(&server.held_bytes, reply.body.len(), reply_held_max(gateway, &parts));
    let (reply, held, failed) = match held {
        Some(held) => (reply, held, failed),
        None => (refuse(Problem::busy()), Held::nothing(&server.held_bytes), Some(Reason::Busy)),
    };
    let took = begun.elapsed();
    server.requests.record(head.path, reply.status, took);
    gateway.meter().record(Protocol::Http, operation, micros(took), failed);
    let mut response = response_of(reply, held, line);
    response.body_mut().events = events.filter(|_| failed.is_none());
    if shared && head.origin.is_some_and(|origin| server.hosts.is_status_page(origin, &gateway.map().nodes)) {
        parts.headers.get(ORIGIN).into_iter().for_each(|origin| share_with(origin, response.headers_mut()));
    }
    if is_over {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Returns the limit on the bodies of a core beyond which status 503 replaces a reply. That status says that nothing was
/// executed, so the reply to a write has no such limit.
fn reply_held_max(gateway: &Gateway, parts: &Parts) -> usize {
    if parts.method.is_safe() { handle::held_max(gateway) } else { usize::MAX }
}

/// Returns the function that makes the reply if a request is refused. Call this before the request is authorized.
fn refusal_for<'a>(gateway: &Gateway, parts: &'a Parts) -> impl Fn(Problem) -> Reply + use<'a> {
    let source = EventSource::of(parts.uri.path(), |name| parts.headers.get(name)?.to_str().ok());
    let source = source.map(|source| (source, gateway.has_current_users()));
    move |problem| match &source {
        Some((source, has_current_users)) => source.refusal(problem, *has_current_users),
        None => problem.into_reply(),
    }
}

/// Lets the pages of an origin read a response.
fn share_with(origin: &HeaderValue, headers: &mut HeaderMap) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("authorization"));
    headers.insert(VARY, HeaderValue::from_static("origin"));
}

fn head_of(parts: &Parts) -> Head<'_> {
    // A value that is not text must not look like a missing header: the condition of a write would be lost.
    let text = |name: HeaderName| parts.headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    Head {
        method: parts.method.as_str(),
        path: parts.uri.path(),
        query: parts.uri.query().unwrap_or_default(),
        if_match: text(hyper::header::IF_MATCH),
        if_none_match: text(hyper::header::IF_NONE_MATCH),
        origin: text(ORIGIN),
        host: text(hyper::header::HOST),
        forwarded_host: text(HeaderName::from_static("x-forwarded-host")),
        ringkv_route: text(HeaderName::from_static("ringkv-route")),
        last_event: text(HeaderName::from_static("last-event-id")),
    }
}

fn response_of(reply: Reply, held: Held, line: &Line) -> Response<ReplyBody> {
    let mut response = Response::new(ReplyBody::new(reply.body.clone(), held, line.memory.clone()));
    *response.status_mut() =
        hyper::StatusCode::from_u16(reply.status).unwrap_or(hyper::StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    if !reply.body.is_empty() {
        headers.insert("content-type", HeaderValue::from_static(reply.content_type));
    }
    // Values and statistics change.
    headers.insert("cache-control", HeaderValue::from_static("no-cache"));
    // Pages from elsewhere can load a value as a script or an image, without asking. Browsers then give them nothing.
    headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    for (name, value) in reply.headers {
        if let Ok(value) = HeaderValue::from_str(&value) {
            headers.insert(name, value);
        }
    }
    response
}
