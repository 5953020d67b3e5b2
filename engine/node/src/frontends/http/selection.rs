//! The routes for many keys: a scan, a watch and a deletion. [`Route`](super::route::Route) cannot grow, so all three are a
//! [`Scan`], and this module reads what their heads say beyond that.

use bytes::Bytes;
use net::keys::Range;
use net::keys::changes::Filter;
use net::keys::watch::Start;

use super::query::Query;
use super::reply::Problem;
use super::route::{Head, ONE_SHARD, Scan, plain};

pub(super) const WATCH: &str = "/v1/watch";
pub(super) const KEYS: &str = "/v1/keys";

/// What a request does with its keys.
#[derive(Debug)]
pub(super) enum Selection {
    List { range: Range, is_sorted: bool },
    Watch(Filter, Start),
    Delete(Range),
}

/// Parses the parameters of one of these routes.
pub(super) fn query_of(head: &Head<'_>) -> Result<Query, Problem> {
    let own: &[&str] = match plain(head.path) {
        WATCH => &["key", "values", "initial", "position"],
        KEYS => &["from", "to", "all"],
        _ => &["from", "to", "sorted", "start", "limit", "cursor", "values", "consistency"],
    };
    Query::parse(head.query.as_bytes(), &[&["prefix"], own, &["namespace", ONE_SHARD]].concat())
}

impl Selection {
    /// `last_event` is the header `Last-Event-ID`.
    pub fn of(head: &Head<'_>, scan: &Scan, last_event: Option<&str>) -> Result<Selection, Problem> {
        let query = query_of(head)?;
        let key = |name| query.get(name).cloned().unwrap_or_else(Bytes::new);
        let range = Range::of_prefix(scan.prefix.clone()).within(Range { from: key("from"), to: key("to") });
        match plain(head.path) {
            WATCH if query.get("key").is_some() == query.get("prefix").is_some() => {
                Err(Problem::invalid("give either `key` or `prefix`; an empty prefix watches all keys"))
            }
            WATCH => {
                let is_prefix = query.get("key").is_none();
                let key = key(if is_prefix { "prefix" } else { "key" });
                // A browser that reconnects repeats its URL, and adds the header.
                let start = match last_event.or(query.text("position")?).filter(|text| !text.is_empty()) {
                    Some(position) => Start::After(position.to_owned()),
                    None if query.flag("initial")? == Some(true) => Start::Initial,
                    None => Start::Now,
                };
                Ok(Selection::Watch(
                    Filter { key, is_prefix, has_values: scan.values, has_notifications: false },
                    start,
                ))
            }
            KEYS if range == Range::default() && query.flag("all")? != Some(true) => {
                Err(Problem::invalid("give a `prefix`, `from` or `to`; to delete all keys, add all=true"))
            }
            KEYS => Ok(Selection::Delete(range)),
            _ => match query.flag("sorted")?.unwrap_or(false) {
                true if query.get("start").is_some() => Err(Problem::invalid(
                    "`start` is a position in the order of slots; a sorted scan begins at `from`",
                )),
                is_sorted => Ok(Selection::List { range, is_sorted }),
            },
        }
    }
}
