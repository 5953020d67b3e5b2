//! Converts the head of a request to a [`Route`].

use bytes::Bytes;
use net::keys::Range;
use net::keys::changes::Filter;
use net::keys::watch::Start;
use net::protocol::{NAMESPACES, ReadConsistency, WriteConsistency};
use percent_encoding::percent_decode_str;

use super::query::Query;
use super::reply::Problem;
use crate::machine::directive::Space;

/// The relevant parts of a request's head.
#[derive(Clone, Copy, Debug, Default)]
pub struct Head<'a> {
    /// The method, for example `GET`.
    pub method: &'a str,
    /// The path, still encoded.
    pub path: &'a str,
    /// The part after the `?`.
    pub query: &'a str,
    /// `If-Match`.
    pub if_match: Option<&'a str>,
    /// `If-None-Match`.
    pub if_none_match: Option<&'a str>,
    /// `Origin`: the origin of the web page that sends the request.
    pub origin: Option<&'a str>,
    /// `Host`.
    pub host: Option<&'a str>,
    /// `X-Forwarded-Host`: the original `Host`, if a proxy has replaced it, and those of further proxies.
    pub forwarded_host: Option<&'a str>,
    /// `RingKV-Route`: how to handle a key that another node leads.
    pub ringkv_route: Option<&'a str>,
    /// `Last-Event-ID`: the position of a watch that reconnects.
    pub last_event: Option<&'a str>,
}

/// The properties of a route.
struct Entry {
    path: &'static str,
    /// The allowed methods. `OPTIONS` is always allowed, and `HEAD` wherever `GET` is.
    methods: &'static [&'static str],
    /// True if the status pages of other nodes may read the reply. Never true for values, or for a list of all keys.
    shared: bool,
}

const ENTRIES: &[Entry] = &[
    Entry { path: "/", methods: &["GET"], shared: true },
    Entry { path: "/page.js", methods: &["GET"], shared: true },
    Entry { path: "/openapi.json", methods: &["GET"], shared: true },
    Entry { path: "/health", methods: &["GET"], shared: true },
    Entry { path: "/ready", methods: &["GET"], shared: true },
    Entry { path: CAN_STOP, methods: &["GET"], shared: false },
    Entry { path: "/status", methods: &["GET"], shared: true },
    Entry { path: "/metrics", methods: &["GET"], shared: true },
    Entry { path: "/v1/cluster", methods: &["GET"], shared: true },
    Entry { path: HOT_KEYS, methods: &["GET"], shared: true },
    Entry { path: OVERVIEW, methods: &["GET"], shared: false },
    Entry { path: "/get", methods: &["GET"], shared: false },
    Entry { path: "/set", methods: &["POST"], shared: false },
    Entry { path: "/delete", methods: &["DELETE"], shared: false },
    Entry { path: "/raft/read", methods: &["GET"], shared: false },
    Entry { path: "/raft/write", methods: &["POST"], shared: false },
    Entry { path: "/v1/scan", methods: &["GET"], shared: false },
    Entry { path: WATCH, methods: &["GET"], shared: false },
    Entry { path: KEYS, methods: &["DELETE"], shared: false },
    Entry { path: TRANSACTION, methods: &["POST"], shared: false },
    Entry { path: KV, methods: &["GET", "PUT", "DELETE"], shared: false },
];

const CAN_STOP: &str = "/can-stop";
const HOT_KEYS: &str = "/v1/hot-keys";
const OVERVIEW: &str = "/v1/overview";
pub(super) const WATCH: &str = "/v1/watch";
const KEYS: &str = "/v1/keys";
const TRANSACTION: &str = "/v1/transaction";
/// The parameter that selects the Redis databases.
const ONE_SHARD: &str = "one_shard";
/// Prefix of paths that end with a key.
const KV: &str = "/v1/kv/";
/// Default and maximum number of keys in a page of a scan.
const SCAN_LIMIT: u32 = 100;
const SCAN_LIMIT_MAX: u32 = 1000;

/// A read of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The namespace.
    pub namespace: u8,
    /// The key.
    pub key: Bytes,
    /// The read consistency.
    pub consistency: ReadConsistency,
}

/// Condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// No condition.
    None,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key has this version.
    Version(u64),
}

/// The options of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteOptions {
    /// The namespace.
    pub namespace: u8,
    /// The write consistency.
    pub consistency: WriteConsistency,
    /// Time to live in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The condition.
    pub condition: Condition,
}

impl WriteOptions {
    /// Adds the condition of the request's head.
    pub(crate) fn with_condition(self, condition: Condition) -> Result<WriteOptions, Problem> {
        if condition != Condition::None && self.consistency != WriteConsistency::Strong {
            return Err(Problem::invalid("a conditional write is always strong; remove `consistency`"));
        }
        Ok(WriteOptions { condition, ..self })
    }
}

/// The versions of a value that a client already has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Known {
    /// Whatever version there is.
    Any,
    /// These versions.
    These(Vec<u64>),
}

impl Known {
    /// True if the client has this version.
    pub fn includes(&self, version: u64) -> bool {
        match self {
            Known::Any => true,
            Known::These(versions) => versions.contains(&version),
        }
    }

    /// Parses `If-None-Match`. An unknown tag matches no version.
    fn parse(tags: &str) -> Known {
        match tags.trim() {
            "*" => Known::Any,
            tags => Known::These(tags.split(',').filter_map(version_of).collect()),
        }
    }
}

/// The parameters of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// The namespace.
    pub namespace: u8,
    /// The keys to return.
    pub range: Range,
    /// True if they come in byte order.
    pub is_sorted: bool,
    /// The start position in scan order: slot and key.
    pub from: Option<(u16, Bytes)>,
    /// The maximum number of keys in the reply.
    pub limit: u32,
    /// True if the reply includes values.
    pub values: bool,
    /// The read consistency.
    pub consistency: ReadConsistency,
}

/// A parsed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// `/`
    Page,
    /// `/page.js`
    PageScript,
    /// `/openapi.json`
    OpenApi,
    /// `/health`
    Health,
    /// `/ready`
    Ready,
    /// `/status`
    Status,
    /// `/can-stop`
    CanStop,
    /// `/v1/hot-keys`
    HotKeys,
    /// `/v1/overview`
    Overview,
    /// `/metrics`
    Metrics,
    /// `/v1/cluster`
    Cluster,
    /// `/get` and `/raft/read`: returns a value as JSON.
    GetJson(Read),
    /// `/v1/kv/…`: returns the bytes of a value, unless the client already has this version.
    GetRaw(Read, Known),
    /// `/set`: writes the key and value in the JSON body.
    SetJson,
    /// `/v1/transaction`
    Transaction,
    /// `/raft/write`: writes the key and value in the form body.
    SetForm,
    /// `/v1/kv/…`: writes the body as the value.
    PutRaw(Bytes, WriteOptions),
    /// `/delete`
    DeleteJson(Bytes, WriteOptions),
    /// `/v1/kv/…`
    DeleteRaw(Bytes, WriteOptions),
    /// `/v1/scan`
    Scan(Scan),
    /// `/v1/watch`
    Watch { namespace: u8, filter: Filter, start: Start },
    /// `/v1/keys`: deletes the keys of a range.
    DeleteRange { namespace: u8, range: Range },
    /// `OPTIONS`: returns the allowed methods.
    Options(String),
}

impl Route {
    /// True for the routes that need no login: health checks, and files that are the same in every cluster.
    pub fn is_public(&self) -> bool {
        matches!(
            self,
            Route::Page
                | Route::PageScript
                | Route::OpenApi
                | Route::Health
                | Route::Ready
                | Route::Options(_)
        )
    }

    /// True for health checks and metrics, which are served even above the connection limit.
    pub fn is_probe(&self) -> bool {
        matches!(self, Route::Health | Route::Ready | Route::Metrics)
    }

    /// Returns the key and the required consistency, if the request's head contains a key. Writes need the
    /// leader.
    pub fn key(&self) -> Option<(&Bytes, ReadConsistency)> {
        match self {
            Route::GetJson(read) | Route::GetRaw(read, _) => Some((&read.key, read.consistency)),
            Route::PutRaw(key, _) | Route::DeleteJson(key, _) | Route::DeleteRaw(key, _) => {
                Some((key, ReadConsistency::Linearizable))
            }
            _ => None,
        }
    }
}

/// A parsed request with its access rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routed {
    /// The request.
    pub route: Route,
    /// True if the status pages of other nodes may read the reply.
    pub shared: bool,
    /// True if the client wants to be redirected to the leader of the key's shard.
    pub redirect: bool,
}

/// Parses the head of a request.
pub fn route(head: &Head<'_>) -> Result<Routed, Problem> {
    let path = plain(head.path);
    let Some(entry) = number_of(path).map(|number| &ENTRIES[number]) else {
        let message = format!("there is no route {}; see /openapi.json", head.path);
        return Err(Problem::new(404, "no_route", message));
    };
    let shared = entry.shared;
    if !shared && let Some(origin) = head.origin.filter(|origin| !is_own(origin, head)) {
        let message = format!("web pages from {origin} may not access the data");
        return Err(Problem::new(403, "foreign_origin", message));
    }
    let redirect = match head.ringkv_route {
        None | Some("proxy") => false,
        Some("redirect") => true,
        Some(_) => return Err(Problem::invalid("`RingKV-Route` must be one of: proxy, redirect")),
    };
    if head.method == "OPTIONS" {
        return Ok(Routed { route: Route::Options(allowed(entry)), shared, redirect });
    }
    let method = if head.method == "HEAD" { "GET" } else { head.method };
    if !entry.methods.contains(&method) {
        let message =
            format!("{} does not support {}; use {}", head.method, entry.path, entry.methods.join(", "));
        return Err(Problem::new(405, "wrong_method", message).with("allow", allowed(entry)));
    }
    Ok(Routed { route: routed(entry.path, method, &Head { path, ..*head })?, shared, redirect })
}

/// True if the web page was loaded from this address, directly or through a proxy. A page from elsewhere
/// cannot name a forwarded host: browsers ask first, with `OPTIONS`, whether they may send such a header.
fn is_own(origin: &str, head: &Head<'_>) -> bool {
    let Some((_, authority)) = origin.split_once("://") else { return false };
    // If there are several proxies, the first entry is the host that the browser used.
    let forwarded = head.forwarded_host.and_then(|hosts| hosts.split(',').next()).map(str::trim);
    [head.host, forwarded].contains(&Some(authority))
}

/// Returns the path without the slashes that proxies and people add: `//health` and `/health/` are `/health`.
/// A key keeps its slashes.
pub(super) fn plain(path: &str) -> &str {
    let doubled = path.len() - path.trim_start_matches('/').len();
    let path = &path[doubled.saturating_sub(1)..];
    match path.trim_end_matches('/') {
        "" => "/",
        _ if path.starts_with(KV) => path,
        shorter => shorter,
    }
}

fn allowed(entry: &Entry) -> String {
    let head = if entry.methods.contains(&"GET") { ", HEAD" } else { "" };
    format!("{}{head}, OPTIONS", entry.methods.join(", "))
}

fn routed(path: &'static str, method: &str, head: &Head<'_>) -> Result<Route, Problem> {
    let nothing = |route: Route| Query::parse(head.query.as_bytes(), &[]).map(|_| route);
    let reads_keys = method == "GET" && matches!(path, "/get" | "/raft/read" | "/v1/scan" | KV);
    if reads_keys && head.if_match.is_some() {
        return Err(Problem::invalid(
            "If-Match is only for writes; use If-None-Match with GET /v1/kv/KEY for reads",
        ));
    }
    match path {
        // These routes ignore parameters: links to pages often get additional ones, and probes add some to
        // bypass caches.
        "/" => Ok(Route::Page),
        "/page.js" => Ok(Route::PageScript),
        "/health" => Ok(Route::Health),
        "/ready" => Ok(Route::Ready),
        "/metrics" => Ok(Route::Metrics),
        "/openapi.json" => Ok(Route::OpenApi),
        "/status" => Ok(Route::Status),
        OVERVIEW => Ok(Route::Overview),
        CAN_STOP => nothing(Route::CanStop),
        HOT_KEYS => nothing(Route::HotKeys),
        "/v1/cluster" => Ok(Route::Cluster),
        // An invalid condition is refused before the body is read.
        TRANSACTION if condition_of(head)? != Condition::None => Err(Problem::invalid(
            "a transaction has its conditions in `if` of its body; remove If-Match and If-None-Match",
        )),
        TRANSACTION => Query::parse(head.query.as_bytes(), &[ONE_SHARD]).map(|_| Route::Transaction),
        "/set" => {
            condition_of(head).and(Query::parse(head.query.as_bytes(), &[ONE_SHARD])).map(|_| Route::SetJson)
        }
        "/raft/write" => condition_of(head).and_then(|_| nothing(Route::SetForm)),
        "/get" => {
            let query = Query::parse(head.query.as_bytes(), &["key", "consistency", "namespace", ONE_SHARD])?;
            read_of(query.need("key")?.clone(), &query).map(Route::GetJson)
        }
        "/raft/read" => {
            let query = Query::parse(head.query.as_bytes(), &["key"])?;
            read_of(query.need("key")?.clone(), &query).map(Route::GetJson)
        }
        "/delete" => {
            let query = Query::parse(head.query.as_bytes(), &["key", "consistency", "namespace", ONE_SHARD])?;
            let options = write_of(&query, condition_of(head)?)?;
            Ok(Route::DeleteJson(query.need("key")?.clone(), options))
        }
        KEYS if condition_of(head)? != Condition::None => Err(Problem::invalid(
            "a deletion of many keys has no condition; remove If-Match and If-None-Match",
        )),
        KEYS => deletion_of(&range_query(head)?),
        WATCH => watch_of(&range_query(head)?, head.last_event),
        "/v1/scan" => scan_of(&range_query(head)?).map(Route::Scan),
        _ => kv_of(method, head),
    }
}

fn kv_of(method: &str, head: &Head<'_>) -> Result<Route, Problem> {
    let key: Bytes = percent_decode_str(&head.path[KV.len()..]).collect::<Vec<u8>>().into();
    if key.is_empty() {
        return Err(Problem::invalid("the key is missing; use /v1/kv/KEY with the key percent-encoded"));
    }
    if method == "GET" {
        let query = Query::parse(head.query.as_bytes(), &["consistency", "namespace", ONE_SHARD])?;
        let known = head.if_none_match.map_or(Known::These(Vec::new()), Known::parse);
        return Ok(Route::GetRaw(read_of(key, &query)?, known));
    }
    let condition = condition_of(head)?;
    if method == "DELETE" {
        let query = Query::parse(head.query.as_bytes(), &["consistency", "namespace", ONE_SHARD])?;
        return Ok(Route::DeleteRaw(key, write_of(&query, condition)?));
    }
    let query = Query::parse(head.query.as_bytes(), &["consistency", "namespace", ONE_SHARD, "ttl"])?;
    Ok(Route::PutRaw(key, write_of(&query, condition)?))
}

/// Returns the databases that a request for keys selects.
pub(super) fn space_of(head: &Head<'_>, route: &Route) -> Result<Space, Problem> {
    // The route has refused the parameters that it does not know.
    let query = match route {
        _ if head.query.is_empty() => return Ok(Space::Sharded),
        Route::Scan(_) | Route::Watch { .. } | Route::DeleteRange { .. } => range_query(head)?,
        _ if route.key().is_some() || matches!(route, Route::SetJson | Route::Transaction) => {
            Query::parse(head.query.as_bytes(), &["key", "consistency", "namespace", "ttl", ONE_SHARD])?
        }
        _ => return Ok(Space::Sharded),
    };
    match query.text(ONE_SHARD)? {
        None | Some("false") => Ok(Space::Sharded),
        Some("true") if query.get("start").is_some() => Err(Problem::invalid(
            "a scan of a Redis database cannot `start` at a key; use `prefix` or `cursor`",
        )),
        Some("true") => Ok(Space::OneShard),
        Some(_) => Err(Problem::invalid("`one_shard` must be true or false")),
    }
}

/// Returns the condition of a write.
pub(super) fn condition_of(head: &Head<'_>) -> Result<Condition, Problem> {
    match (head.if_match, head.if_none_match) {
        (None, None) => Ok(Condition::None),
        (Some("*"), None) => Ok(Condition::Present),
        (Some(tag), None) => version_of(tag).map(Condition::Version).ok_or_else(|| {
            Problem::invalid("If-Match must be one entity tag from an earlier answer, such as \"42\", or *")
        }),
        (None, Some("*")) => Ok(Condition::Absent),
        (None, Some(_)) => Err(Problem::invalid(
            "If-None-Match of a write must be *, which means that the key must not exist",
        )),
        (Some(_), Some(_)) => Err(Problem::invalid("give If-Match or If-None-Match, not both")),
    }
}

/// Returns the version that an entity tag names. Proxies that compress an answer mark its tag: `W/"42"` or
/// `"42-gzip"`. The version is the same.
fn version_of(tag: &str) -> Option<u64> {
    let tag = tag.trim();
    let tag = tag.strip_prefix("W/").unwrap_or(tag).strip_prefix('"')?.strip_suffix('"')?;
    tag.split_once('-').map_or(tag, |(version, _)| version).parse().ok()
}

fn read_of(key: Bytes, query: &Query) -> Result<Read, Problem> {
    Ok(Read { namespace: namespace(query)?, key, consistency: read_consistency(query)? })
}

fn write_of(query: &Query, condition: Condition) -> Result<WriteOptions, Problem> {
    let ttl = query.text("ttl")?.map(|text| text.parse::<f64>().unwrap_or(f64::NAN));
    write_options(namespace(query)?, query.text("consistency")?, ttl, condition)
}

/// Validates the options of a write. `ttl` is in seconds.
pub fn write_options(
    namespace: u8,
    consistency: Option<&str>,
    ttl: Option<f64>,
    condition: Condition,
) -> Result<WriteOptions, Problem> {
    let consistency = match consistency {
        None | Some("strong") => WriteConsistency::Strong,
        Some("leader") => WriteConsistency::Leader,
        Some("eventual") => WriteConsistency::Eventual,
        Some(_) => {
            return Err(Problem::invalid(
                "`consistency` of a write must be one of: strong, leader, eventual",
            ));
        }
    };
    let ttl_ms = ttl.map(ttl_ms).transpose()?;
    WriteOptions { namespace, consistency, ttl_ms, condition: Condition::None }.with_condition(condition)
}

/// A thousand years.
const TTL_SECONDS_MAX: f64 = 31_556_952_000.0;

fn ttl_ms(seconds: f64) -> Result<u64, Problem> {
    if !(0.001..=TTL_SECONDS_MAX).contains(&seconds) {
        return Err(Problem::invalid("`ttl` must be a number of seconds, from 0.001 to a thousand years"));
    }
    let ttl = std::time::Duration::from_secs_f64(seconds);
    Ok(u64::try_from(ttl.as_millis()).expect("at most a thousand years").max(1))
}

fn namespace(query: &Query) -> Result<u8, Problem> {
    let number = query.number("namespace", 0..=u32::from(NAMESPACES - 1))?.unwrap_or(0);
    Ok(u8::try_from(number).expect("below 16"))
}

fn read_consistency(query: &Query) -> Result<ReadConsistency, Problem> {
    match query.text("consistency")? {
        None | Some("linearizable") => Ok(ReadConsistency::Linearizable),
        Some("follower") => Ok(ReadConsistency::Follower),
        Some("stale") => Ok(ReadConsistency::Stale),
        Some(_) => {
            Err(Problem::invalid("`consistency` of a read must be one of: linearizable, follower, stale"))
        }
    }
}

/// Parses the parameters of a route for many keys.
fn range_query(head: &Head<'_>) -> Result<Query, Problem> {
    let own: &[&str] = match plain(head.path) {
        WATCH => &["key", "values", "initial", "position"],
        KEYS => &["from", "to", "all"],
        _ => &["from", "to", "sorted", "start", "limit", "cursor", "values", "consistency"],
    };
    Query::parse(head.query.as_bytes(), &[&["prefix"], own, &["namespace", ONE_SHARD]].concat())
}

fn range_of(query: &Query) -> Range {
    let key = |name| query.get(name).cloned().unwrap_or_default();
    Range::of_prefix(key("prefix")).within(Range { from: key("from"), to: key("to") })
}

fn scan_of(query: &Query) -> Result<Scan, Problem> {
    // A client gets the next page with the query of the first one and the cursor, so `start` may still be
    // present.
    let from = match (query.get("cursor"), query.get("start")) {
        (Some(cursor), _) => Some(super::scan::position_of(cursor)?),
        (None, Some(start)) => Some((net::slot::slot_of(start), start.clone())),
        (None, None) => None,
    };
    let scan = Scan {
        namespace: namespace(query)?,
        range: range_of(query),
        from,
        limit: query.number("limit", 1..=SCAN_LIMIT_MAX)?.unwrap_or(SCAN_LIMIT),
        values: query.flag("values")?.unwrap_or(true),
        consistency: read_consistency(query)?,
        is_sorted: query.flag("sorted")?.unwrap_or(false),
    };
    if scan.is_sorted && query.get("start").is_some() {
        return Err(Problem::invalid(
            "`start` is a position in the order of slots; a sorted scan begins at `from`",
        ));
    }
    Ok(scan)
}

fn watch_of(query: &Query, last_event: Option<&str>) -> Result<Route, Problem> {
    let (namespace, has_values) = (namespace(query)?, query.flag("values")?.unwrap_or(true));
    let (key, is_prefix) = match (query.get("key"), query.get("prefix")) {
        (Some(key), None) => (key.clone(), false),
        (None, Some(prefix)) => (prefix.clone(), true),
        _ => return Err(Problem::invalid("give either `key` or `prefix`; an empty prefix watches all keys")),
    };
    // A browser that reconnects repeats its URL, and adds the header.
    let start = match last_event.or(query.text("position")?).filter(|text| !text.is_empty()) {
        Some(position) => Start::After(position.to_owned()),
        None if query.flag("initial")? == Some(true) => Start::Initial,
        None => Start::Now,
    };
    Ok(Route::Watch {
        namespace,
        filter: Filter { key, is_prefix, has_values, has_notifications: false },
        start,
    })
}

fn deletion_of(query: &Query) -> Result<Route, Problem> {
    let (namespace, range) = (namespace(query)?, range_of(query));
    if range == Range::default() && query.flag("all")? != Some(true) {
        return Err(Problem::invalid("give a `prefix`, `from` or `to`; to delete all keys, add all=true"));
    }
    Ok(Route::DeleteRange { namespace, range })
}

/// Returns the paths of all routes, which have separate metrics.
pub fn paths() -> impl ExactSizeIterator<Item = &'static str> {
    ENTRIES.iter().map(|entry| entry.path)
}

/// Returns the index in [`paths`] of a request's route.
pub fn number_of(path: &str) -> Option<usize> {
    let path = plain(path);
    ENTRIES.iter().position(|entry| match entry.path {
        KV => path.starts_with(KV),
        known => path == known,
    })
}

/// Returns all routes with their methods.
pub fn all() -> impl Iterator<Item = (&'static str, &'static [&'static str])> {
    ENTRIES.iter().map(|entry| (entry.path, entry.methods))
}
