//! Handlers of the HTTP routes: they call the shards through the gateway, and format the answers.

use std::rc::Rc;

use bytes::Bytes;
use hyper::body::Incoming;
use net::protocol::{
    Answer, Expected, Freshness, Mutation, MutationOutcome, Op, ReadConsistency, WriteConsistency,
};
use serde_json::{Map, json};

use super::HttpServer;
use super::authorize::authorize_set;
use super::programs::Database;
use super::redirect::RedirectRequest;
use super::{hot_keys, overview, pages, payload, transaction};
use crate::access::Caller;
use crate::driver::gateway::{Gateway, GatewayError, Mode, SLICED_BYTES_MAX};
use crate::frontends::http::body::{self, Set};
use crate::frontends::http::metrics::{self, NodeFacts};
use crate::frontends::http::reply::{self, Problem, Reply, etag};
use crate::frontends::http::route::{Condition, Head, Known, Read, Route, WriteOptions, condition_of};
use crate::frontends::http::{OPENAPI, PAGE, PAGE_SCRIPT, cluster, health, obstacle, probes, scan};
use crate::frontends::url;
use crate::host;
use crate::machine::directive::Space;
use crate::width::usize_of;

/// Number of attempts for a change that requires the key to exist, with any version.
const PRESENT_ATTEMPTS_MAX: u32 = 8;

/// Returns the limit on the bytes of all bodies of a core.
pub(super) fn held_max(gateway: &Gateway) -> usize {
    usize_of(gateway.config().limits.inflight_bytes_max)
}

/// Answers a request.
pub(super) async fn handle(
    gateway: &Gateway,
    server: &Rc<HttpServer>,
    caller: Caller,
    head: &Head<'_>,
    route: Route,
    body: Incoming,
    redirect_request: RedirectRequest<'_>,
) -> Result<Reply, Problem> {
    let limits = &gateway.config().limits;
    let body_of = |bytes_max| payload::read(body, bytes_max, &server.held_bytes, held_max(gateway));
    let database = |namespace| Database { gateway, space: redirect_request.space, namespace };
    match route {
        Route::Page => {
            Ok(Reply::new(200, "text/html; charset=utf-8", PAGE).with("content-security-policy", PAGE_POLICY))
        }
        Route::PageScript => Ok(Reply::new(200, "text/javascript; charset=utf-8", PAGE_SCRIPT)),
        Route::OpenApi => Ok(Reply::new(200, reply::JSON, OPENAPI)),
        Route::Health => Ok(probes::health(gateway.config().node.id, gateway.node_state().get(), None)),
        Route::Ready => Ok(health::ready(gateway)),
        Route::CanStop => Ok(health::can_stop(gateway).await),
        Route::HotKeys => Ok(hot_keys::answer(gateway, caller)),
        Route::Overview => overview::answer(gateway, caller, head.query).await,
        Route::Status => Ok(Reply::new(200, reply::JSON, gateway.status_json())),
        Route::Metrics => Ok(Reply::new(200, metrics::CONTENT_TYPE, metrics_of(gateway, server))),
        Route::Cluster => Ok(describe_cluster(gateway)),
        Route::Options(methods) => {
            Ok(Reply::empty(204).with("allow", methods.clone()).with("access-control-allow-methods", methods))
        }
        Route::GetJson(read) => get_json(database(read.namespace), read).await,
        Route::GetRaw(read, known) => get_raw(database(read.namespace), read, known, head).await,
        Route::SetJson | Route::Transaction => {
            let bytes_max = body::json_bytes_max(limits.key_bytes_max, limits.value_bytes_max);
            let (body, _held) = body_of(bytes_max).await?;
            if matches!(route, Route::Transaction) {
                return transaction::answer(gateway, caller, &body, redirect_request).await;
            }
            set(gateway, caller, body::set_of_json(&body)?, condition_of(head)?, redirect_request).await
        }
        Route::SetForm => {
            let bytes_max = body::form_bytes_max(limits.key_bytes_max, limits.value_bytes_max);
            let (body, _held) = body_of(bytes_max).await?;
            set(gateway, caller, body::set_of_form(&body)?, condition_of(head)?, redirect_request).await
        }
        Route::PutRaw(key, options) => {
            let (value, _held) = body_of(limits.value_bytes_max).await?;
            let version = write(database(options.namespace), &key, Some(value), options).await?.version()?;
            Ok(Reply::json(200, &json!({ "version": version })).with("etag", etag(version)))
        }
        Route::DeleteJson(key, options) => {
            let deleted = match write(database(options.namespace), &key, None, options).await? {
                Done::Removed(existed) => Some(existed),
                Done::Stored(_) => Some(options.condition != Condition::Absent),
                Done::Accepted => None,
            };
            Ok(Reply::json(200, &json!({ "deleted": deleted })))
        }
        Route::DeleteRaw(key, options) => {
            match write(database(options.namespace), &key, None, options).await? {
                Done::Removed(true) | Done::Stored(_) => Ok(Reply::empty(204)),
                Done::Removed(false) => Err(database(options.namespace).no_key(&key).await),
                Done::Accepted => Ok(Reply::json(202, &json!({ "accepted": true }))),
            }
        }
        Route::Scan(wanted) => pages::scan(database(wanted.namespace), wanted).await,
        Route::DeleteRange { namespace, range } => pages::delete(database(namespace), range).await,
        Route::Watch { .. } => unreachable!("its body has no end"),
    }
}

/// The page runs only the script of this node, loads no other resources, and connects only to this node.
const PAGE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'self'; img-src data:; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

fn describe_cluster(gateway: &Gateway) -> Reply {
    let config = gateway.config();
    let mut described = cluster::describe(&gateway.map(), &config.cluster.id, config.node.id);
    described["redis_url"] = url::of_redis(config).into();
    Reply::json(200, &described)
}

fn metrics_of(gateway: &Gateway, server: &HttpServer) -> String {
    let tls = gateway.config().security.credentials.tls.as_ref();
    let facts = NodeFacts {
        node: gateway.config().node.id,
        connections: gateway.mesh().connections(),
        connections_max: gateway.node_state().connections_max(),
        is_ready: obstacle(gateway).is_none() && gateway.catching_up().is_none(),
        log_lines_dropped: crate::host::logging::dropped_lines(),
        resident_bytes: host::resident_bytes(),
        disk: gateway.disk_bytes(),
        uptime_seconds: gateway.uptime().as_secs_f64(),
        refusals: gateway.guard().audit.totals(),
        expiry_s: tls.and_then(|tls| Some((tls.chain_validity_s()?.end, tls.authority_not_after_s()))),
    };
    let node = gateway.node_state();
    metrics::render(&facts, &gateway.statuses(), &gateway.store_stats(), &server.requests)
        + &metrics::render_cpu(&node.loops.cpu())
        + &metrics::render_client_memory(node.client_memory.bytes(), node.client_memory.closed())
        + &metrics::render_slowed(&node.slowed_writes)
        + &metrics::render_backlog(&gateway.backlog())
        + &metrics::render_locks(&gateway.locks())
        + &metrics::render_backup(gateway.backup_status())
        + &metrics::render_links(&node.links(), node.peer_accepts.load(std::sync::atomic::Ordering::Relaxed))
        + &metrics::render_values(&node.value_stats())
        + &metrics::render_clients(&node.meters.totals(), &node.loads.shards())
}

pub(super) async fn call(gateway: &Gateway, namespace: u8, shard: u32, op: Op) -> Result<Answer, Problem> {
    gateway.call(Mode::Proxy, namespace, shard, op).await.map_err(|error| problem_of(&error))
}

pub(super) fn problem_of(error: &GatewayError) -> Problem {
    match error {
        GatewayError::Refused(refusal) => Problem::refused(refusal),
        GatewayError::Indeterminate { cause } => Problem::outcome_unknown(cause),
        GatewayError::TimedOut { last } => Problem::timed_out(last),
        GatewayError::NotHere { .. } => unexpected(),
    }
}

pub(super) fn unexpected() -> Problem {
    Problem::new(
        500,
        "internal",
        "the shard's answer does not match the request; this is a bug, please report it",
    )
}

async fn get_json(database: Database<'_>, read: Read) -> Result<Reply, Problem> {
    let (value, freshness) = database.get(&read).await?;
    let Some(value) = value else { return Err(database.no_key(&read.key).await) };
    let mut fields = Map::new();
    scan::put_bytes(&mut fields, "key", &read.key);
    scan::put_bytes(&mut fields, "value", &value.data);
    fields.insert("version".to_owned(), value.version.into());
    if let Some(Freshness { applied_index, lag_ms }) = freshness {
        let lag_ms = (lag_ms != u64::MAX).then_some(lag_ms);
        fields.insert("freshness".to_owned(), json!({ "applied_index": applied_index, "lag_ms": lag_ms }));
    }
    Ok(Reply::json(200, &serde_json::Value::Object(fields)))
}

async fn get_raw(
    database: Database<'_>,
    read: Read,
    known: Known,
    head: &Head<'_>,
) -> Result<Reply, Problem> {
    let is_head = head.method == "HEAD";
    // A value that has changed costs a second request, but one that the client has is not read.
    if is_head || head.if_none_match.is_some() {
        let (version, bytes, freshness) = database.describe(&read).await?;
        if known.includes(version) {
            return Ok(with_version(Reply::empty(304), version, freshness));
        }
        if is_head {
            let reply = Reply::empty(200).with("content-type", reply::BINARY);
            return Ok(with_version(reply.with("content-length", bytes.to_string()), version, freshness));
        }
    }
    let (value, freshness) = database.get(&read).await?;
    let Some(value) = value else { return Err(database.no_key(&read.key).await) };
    let reply = match known.includes(value.version) {
        true => Reply::empty(304),
        false if value.data.len() < SLICED_BYTES_MAX => {
            Reply::new(200, reply::BINARY, Bytes::copy_from_slice(&value.data))
        }
        false => Reply::new(200, reply::BINARY, value.data),
    };
    Ok(with_version(reply, value.version, freshness))
}

/// Adds the headers that say which state of a value a reply describes.
fn with_version(reply: Reply, version: u64, freshness: Option<Freshness>) -> Reply {
    let mut reply = reply.with("etag", etag(version)).with("x-content-type-options", "nosniff");
    if let Some(Freshness { applied_index, lag_ms }) = freshness {
        reply = reply.with("ringkv-applied-index", applied_index.to_string());
        if lag_ms != u64::MAX {
            reply = reply.with("ringkv-lag-ms", lag_ms.to_string());
        }
    }
    reply
}

async fn set(
    gateway: &Gateway,
    mut caller: Caller,
    set: Set,
    condition: Condition,
    redirect_request: RedirectRequest<'_>,
) -> Result<Reply, Problem> {
    let options = set.options.with_condition(condition)?;
    authorize_set(&mut caller, &set.key, options)?;
    redirect_request.redirect(gateway, options.namespace, &set.key, ReadConsistency::Linearizable)?;
    let database = Database { gateway, space: redirect_request.space, namespace: options.namespace };
    let version = write(database, &set.key, Some(set.value), options).await?.version()?;
    Ok(Reply::json(200, &json!({ "ok": true, "version": version })))
}

/// Results of a change.
pub(super) enum Done {
    /// The version of the new value, or of a removal with a condition.
    Stored(u64),
    /// The key was removed; true if it existed.
    Removed(bool),
    /// The change is in the log, but its result is not known yet.
    Accepted,
}

impl Done {
    fn version(&self) -> Result<u64, Problem> {
        match self {
            Done::Stored(version) => Ok(*version),
            _ => Err(unexpected()),
        }
    }
}

/// Stores a value, or removes the key if there is none.
async fn write(
    database: Database<'_>,
    key: &Bytes,
    value: Option<Bytes>,
    options: WriteOptions,
) -> Result<Done, Problem> {
    let swap = |expected| swap(database, key, value.clone(), options, expected);
    let mutation = match (options.condition, value.clone()) {
        (Condition::None, value) if database.space != Space::Sharded => {
            return database.write(key, value, options.ttl_ms, None).await?.map_err(Problem::mismatch);
        }
        (Condition::None, Some(value)) => Mutation::Put { key: key.clone(), value, ttl_ms: options.ttl_ms },
        (Condition::None, None) => Mutation::Delete { key: key.clone() },
        (Condition::Absent, _) => return swap(Expected::Absent).await?.map_err(Problem::mismatch),
        (Condition::Version(version), _) => {
            return swap(Expected::Version(version)).await?.map_err(Problem::mismatch);
        }
        (Condition::Present, _) => {
            for _ in 0..PRESENT_ATTEMPTS_MAX {
                let version = database.version(key).await?.ok_or_else(|| Problem::mismatch(None))?;
                match swap(Expected::Version(version)).await? {
                    Ok(done) => return Ok(done),
                    Err(_changed_meanwhile) => {}
                }
            }
            let message = "the key is changing too often; try again";
            return Err(Problem::new(409, "conflict", message));
        }
    };
    mutate(database.gateway, key, options, mutation).await?.map_err(Problem::mismatch)
}

/// Makes a change if the key is as expected; otherwise returns the version found.
async fn swap(
    database: Database<'_>,
    key: &Bytes,
    new: Option<Bytes>,
    options: WriteOptions,
    expected: Expected,
) -> Result<Result<Done, Option<u64>>, Problem> {
    // No value has version 0 or one from 2^62 on, but to a program they mean that the key is absent.
    let is_impossible = matches!(expected, Expected::Version(version) if version == 0 || version >= 1 << 62);
    // A compare-and-swap has no time to live, and reaches only sharded databases.
    if database.space == Space::Sharded && (is_impossible || new.is_none() || options.ttl_ms.is_none()) {
        let swap = Mutation::CompareAndSwap { key: key.clone(), expected, new };
        return mutate(database.gateway, key, options, swap).await;
    }
    if is_impossible {
        return Ok(Err(database.version(key).await?));
    }
    let version = if let Expected::Version(version) = expected { version } else { 0 };
    database.write(key, new, options.ttl_ms, Some(version)).await
}

/// Makes one change. Returns the version found if its condition is not met.
async fn mutate(
    gateway: &Gateway,
    key: &Bytes,
    options: WriteOptions,
    mutation: Mutation,
) -> Result<Result<Done, Option<u64>>, Problem> {
    let is_put = matches!(mutation, Mutation::Put { .. });
    let WriteOptions { namespace, consistency, .. } = options;
    let op = Op::Write { session: None, consistency, mutations: vec![mutation] };
    let answer = call(gateway, namespace, gateway.shard_of_key(key), op).await?;
    let Answer::Written { index, outcomes } = answer else { return Err(unexpected()) };
    Ok(Ok(match outcomes[..] {
        [MutationOutcome::Put { version } | MutationOutcome::Swapped { version }] => Done::Stored(version),
        [MutationOutcome::Deleted { existed }] => Done::Removed(existed),
        [MutationOutcome::NotSwapped { current }] => return Ok(Err(current)),
        // The version of a blind write is its log index.
        [MutationOutcome::Accepted] if is_put => Done::Stored(index),
        [MutationOutcome::Accepted] if consistency != WriteConsistency::Strong => Done::Accepted,
        _ => return Err(unexpected()),
    }))
}
