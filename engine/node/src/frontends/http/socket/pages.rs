//! Collects a page of a scan.
//!
//! A shard refuses to scan values that include a collection, and scans only the keys of a one-shard database. In both
//! cases the strings are read one by one.

use std::time::{Duration, Instant};

use bytes::Bytes;
use net::protocol::{Answer, Op, ScanItem};
use net::resp::Value;
use serde_json::json;

use super::handle::{call, unexpected};
use super::programs::{Database, number, version_of};
use crate::frontends::http::reply::{Problem, Reply};
use crate::frontends::http::route::{Read, Scan};
use crate::frontends::http::scan;
use crate::machine::HashPosition;
use crate::machine::directive::Space;
use crate::width::usize_of;

/// Number of keys requested from a shard at a time.
const SCAN_PAGE: u32 = 1000;
/// Time and size after which a scan returns what it has found.
const SCAN_TIME: Duration = Duration::from_millis(500);
const SCAN_BYTES: usize = 4 << 20;

/// Scans until a page is full or the time is up. The reply has the cursor for the next page.
pub(super) async fn scan(database: Database<'_>, wanted: Scan) -> Result<Reply, Problem> {
    let mut page = Page { database, wanted, begun: Instant::now(), items: Vec::new(), bytes: 0 };
    let next = match database.space {
        Space::Sharded => page.sharded().await?,
        _ => page.one_shard().await?,
    };
    let cursor = next.map(|position| scan::cursor_of(&position));
    let mut reply = json!({ "items": page.items, "cursor": cursor });
    if let Some(hint) = database.hint().filter(|_| page.items.is_empty() && cursor.is_none()) {
        reply["hint"] = hint.into();
    }
    Ok(Reply::json(200, &reply))
}

struct Page<'a> {
    database: Database<'a>,
    wanted: Scan,
    begun: Instant,
    items: Vec<serde_json::Value>,
    bytes: usize,
}

impl Page<'_> {
    /// Scans the shards in order. Returns the next position.
    async fn sharded(&mut self) -> Result<Option<Bytes>, Problem> {
        let Database { gateway, namespace, .. } = self.database;
        let (slot, key) = self.wanted.from.clone().unwrap_or_default();
        let (mut start, mut keys_only) = (scan::wire_position(slot, &key), !self.wanted.values);
        loop {
            let shard =
                gateway.shard_of_slot(u16::from_be_bytes(*start.first_chunk().ok_or_else(unexpected)?));
            let (limit, consistency) = (self.keys_wanted(), self.wanted.consistency);
            let op = Op::Scan { start: start.clone(), end: None, limit, consistency, keys_only };
            let answer = match call(gateway, namespace, shard, op).await {
                Err(problem) if problem.is_wrong_type() && !keys_only => {
                    keys_only = true;
                    continue;
                }
                answer => answer?,
            };
            let Answer::Scan { items, next, .. } = answer else { return Err(unexpected()) };
            let next =
                next.or_else(|| gateway.behind_shard(shard, &start, items.last().map(|item| &item.key)));
            for item in items {
                if !item.key.starts_with(&self.wanted.prefix) {
                    continue;
                }
                let key = item.key.clone();
                self.add(item, !keys_only).await?;
                if self.is_full() || (keys_only && self.wanted.values && self.is_spent()) {
                    return Ok(Some(scan::position_after(&key)));
                }
            }
            match next {
                Some(next) if !self.is_spent() => start = next,
                next => return Ok(next),
            }
        }
    }

    /// Scans a one-shard database in the order of SCAN. A position has the cursor of that in place of a key.
    async fn one_shard(&mut self) -> Result<Option<Bytes>, Problem> {
        let position = |cursor: u64| scan::wire_position(0, &cursor.to_be_bytes());
        let (database, consistency) = (self.database, self.wanted.consistency);
        let mut cursor = match &self.wanted.from {
            None => 0,
            Some((_, cursor)) => {
                u64::from_be_bytes(cursor[..].try_into().map_err(|_| scan::foreign_cursor())?)
            }
        };
        loop {
            let args =
                ["SCAN".to_owned(), cursor.to_string(), "COUNT".to_owned(), self.keys_wanted().to_string()];
            let (replies, _) = database.read(&[], vec![args.map(Bytes::from).into()], consistency).await?;
            let (next, mut keys) = keys_of(replies).ok_or_else(unexpected)?;
            keys.retain(|key| key.starts_with(&self.wanted.prefix));
            keys.sort_by_cached_key(|key| HashPosition::of_key(key));
            for (number_in_page, key) in keys.iter().enumerate() {
                // A cursor cannot lie between two keys with the same hash.
                let at = HashPosition::of_key(key);
                let is_apart = || number_in_page > 0 && at != HashPosition::of_key(&keys[number_in_page - 1]);
                if (self.is_full() || self.is_spent()) && is_apart() {
                    return Ok(Some(position(at.cursor())));
                }
                let commands = vec![vec!["TYPE".into(), key.clone()], version_of(key)];
                let (replies, _) = database.read(key, commands, consistency).await?;
                let [Value::Simple(kind), version] = &replies[..] else { return Err(unexpected()) };
                let data = if kind == "string" { Bytes::new() } else { kind.to_string().into() };
                if kind != "none" {
                    let value = net::Value { data, version: number(version)? };
                    self.add(ScanItem { key: key.clone(), value }, false).await?;
                }
            }
            if next == 0 || self.is_full() || self.is_spent() {
                return Ok((next != 0).then(|| position(next)));
            }
            cursor = next;
        }
    }

    /// Adds an item. Without `has_value`, its data are the type of a collection, or empty.
    async fn add(&mut self, mut item: ScanItem, has_value: bool) -> Result<(), Problem> {
        let is_collection = !has_value && !item.value.data.is_empty();
        if self.wanted.values && !has_value && !is_collection {
            let Scan { namespace, consistency, .. } = self.wanted;
            item.value =
                match self.database.get(&Read { namespace, key: item.key.clone(), consistency }).await {
                    Ok((Some(value), _)) => value,
                    Err(problem) if !problem.is_wrong_type() => return Err(problem),
                    // The string was deleted or replaced after the scan.
                    _ => return Ok(()),
                };
        }
        self.bytes += item.key.len() + item.value.data.len();
        self.items.push(if is_collection {
            scan::collection(&item)
        } else {
            scan::item(&item, self.wanted.values)
        });
        Ok(())
    }

    fn keys_wanted(&self) -> u32 {
        match self.wanted.prefix.is_empty() {
            true => self.wanted.limit - u32::try_from(self.items.len()).expect("below the limit"),
            false => SCAN_PAGE,
        }
    }

    fn is_full(&self) -> bool {
        self.items.len() >= usize_of(self.wanted.limit)
    }

    fn is_spent(&self) -> bool {
        self.bytes >= SCAN_BYTES || self.begun.elapsed() >= SCAN_TIME
    }
}

/// Returns the next cursor and the keys in the reply of SCAN.
fn keys_of(mut replies: Vec<Value>) -> Option<(u64, Vec<Bytes>)> {
    let Value::Array(parts) = replies.pop()? else { return None };
    let [Value::Bulk(next), Value::Array(keys)] = &parts[..] else { return None };
    let key = |key: &Value| if let Value::Bulk(key) = key { Some(key.clone()) } else { None };
    Some((str::from_utf8(next).ok()?.parse().ok()?, keys.iter().map(key).collect::<Option<_>>()?))
}
