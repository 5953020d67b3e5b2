//! Collects a page of a scan.
//!
//! A shard refuses to scan values that include a collection, and scans only the keys of a one-shard database. In both
//! cases the strings are read one by one.

use std::time::{Duration, Instant};

use bytes::Bytes;
use net::client::cursor::{Cursor, DatabaseCursor};
use net::protocol::ScanItem;
use net::resp::Value;
use serde_json::json;

use super::handle::{problem_of, unexpected};
use super::programs::{Database, number, version_of};
use crate::driver::gateway::Mode;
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
        let (mut cursor, mut keys_only) =
            (Cursor::of_prefix(self.wanted.prefix.clone()), !self.wanted.values);
        if let Some((slot, key)) = &self.wanted.from {
            cursor.seek(*slot, key);
        }
        loop {
            let (limit, consistency) = (self.keys_wanted(), self.wanted.consistency);
            let page = gateway.next_page(Mode::Proxy, namespace, &mut cursor, limit, consistency, keys_only);
            let items = match page.await.map_err(|error| problem_of(&error)) {
                Err(problem) if problem.is_wrong_type() && !keys_only => {
                    keys_only = true;
                    continue;
                }
                items => items?,
            };
            for item in items.into_iter().flatten() {
                let key = item.key.clone();
                self.add(item, !keys_only).await?;
                if self.is_full() || (keys_only && self.wanted.values && self.is_spent()) {
                    return Ok(Some(scan::position_after(&key)));
                }
            }
            if cursor.position().is_none() || self.is_spent() {
                return Ok(cursor.position().cloned());
            }
        }
    }

    /// Scans a one-shard database in the order of SCAN. A position has the cursor of that in place of a key.
    async fn one_shard(&mut self) -> Result<Option<Bytes>, Problem> {
        let position = |cursor: u64| scan::wire_position(0, &cursor.to_be_bytes());
        let (database, consistency) = (self.database, self.wanted.consistency);
        let mut cursor = DatabaseCursor::START;
        if let Some((_, from)) = &self.wanted.from {
            cursor.0 = Some(u64::from_be_bytes(from[..].try_into().map_err(|_| scan::foreign_cursor())?));
        }
        while let Some(command) = cursor.command(self.keys_wanted()) {
            let (replies, _) = database.read(&[], vec![command], consistency).await?;
            let mut keys = replies.last().and_then(|reply| cursor.advance(reply)).ok_or_else(unexpected)?;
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
            if self.is_full() || self.is_spent() {
                break;
            }
        }
        Ok(cursor.0.map(position))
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
