//! Pages of `RINGKV.LIST`, and `KEYS` and `SCAN` with a pattern that begins with a literal prefix. The shards seek to the keys
//! with that prefix.

use std::time::{Duration, Instant};

use bytes::Bytes;
use net::keys::list::{List, Page};
use net::keys::{Database, Range};
use net::protocol::ReadConsistency;
use net::resp::Value;
use net::slot::slot_of;

use super::databases::{reply_of, scan_command, scanned};
use super::{Filter, PAGE_KEYS, Tasks, unexpected};
use crate::frontends::redis::action::Scan;
use crate::machine::HashPosition;
use crate::machine::redis::glob;

/// Time after which `SCAN` returns what it has found.
const SCAN_TIME: Duration = Duration::from_millis(500);

impl Tasks {
    /// Returns the request for the first keys that can match a pattern, if they are fewer than all.
    pub(super) fn prefixed(&self, pattern: &[u8]) -> Option<List> {
        let prefix = glob::literal_prefix(pattern);
        let gateway = &self.server.gateway;
        let fits =
            (1..=crate::width::usize_of(gateway.config().limits.key_bytes_max)).contains(&prefix.len());
        fits.then(|| List::of(Range::of_prefix(Bytes::copy_from_slice(prefix))))
    }

    /// Like [`Self::page`], but in cluster mode skips the shards that other nodes lead.
    pub(super) async fn list(
        &self,
        database: Database,
        list: &mut List,
        consistency: ReadConsistency,
    ) -> Result<Option<Page>, Value> {
        if !database.is_one_shard {
            let found = self.shards().into_iter().find(|(_, slots)| slots.last >= list.slots.first);
            let first = found.map_or(u16::MAX, |(_, slots)| slots.first);
            if first > list.slots.first {
                (list.slots.first, list.resume) = (first, Bytes::new());
            }
        }
        self.page(database, list, consistency).await
    }

    /// Reads a page from the shard that has it now, and moves `list` behind it; `None` at the end. In cluster mode the client
    /// is redirected there.
    pub(super) async fn page(
        &self,
        database: Database,
        list: &mut List,
        consistency: ReadConsistency,
    ) -> Result<Option<Page>, Value> {
        if list.slots.first > list.slots.last {
            return Ok(None);
        }
        // The place behind a key is longer than that key, and may be too long for an argument. Then the page repeats the key.
        let (mut asked, longest) = (list.clone(), &self.server.longest);
        asked.resume.truncate(longest.key_bytes.max(longest.value_bytes));
        asked.limit += u32::from(asked.resume.len() < list.resume.len());
        let (slot, op) = (database.owner(list.slots.first), asked.op(database, consistency));
        let answer = self.ask(database.namespace, self.server.gateway.shard_of_slot(slot), slot, op).await?;
        let mut page = Page::decode(answer).ok_or_else(unexpected)?;
        page.items.retain(|item| item.key >= list.resume || slot_of(&item.key) > list.slots.first);
        let next = page.next.clone().unwrap_or((page.last_slot + 1, Bytes::new()));
        if next.0 == list.slots.first && next.1 <= list.resume {
            return Err(Value::error(
                "ERR many keys are longer than limits.key_bytes_max; raise that limit, or use SCAN",
            ));
        }
        (list.slots.first, list.resume) = next;
        Ok(Some(page))
    }

    /// Returns the next cursor and the keys. A cursor cannot name a key, so only whole slots come from a listing.
    pub(super) async fn scan_prefixed(
        &self,
        scan: &Scan,
        mut list: List,
    ) -> Result<(u64, Vec<Bytes>), Value> {
        let database = Database { namespace: scan.namespace, is_one_shard: scan.is_one_shard };
        let at = HashPosition::of_cursor(scan.cursor).ok_or_else(|| Value::error("ERR invalid cursor"))?;
        let mut filter = Filter::new(scan.pattern.as_deref().unwrap_or_default())?;
        let (mut keys, mut left, begun) = (Vec::new(), scan.count.min(10 * PAGE_KEYS), Instant::now());
        let cursor =
            |slot: u16, last: u16| if slot > last { 0 } else { HashPosition { slot, hash: 0 }.cursor() };
        list.slots.first = list.slots.first.max(at.slot);
        let mut crowded = (at.hash != 0 && at.slot == list.slots.first).then_some(at);
        while crowded.is_none() && left > 0 && begun.elapsed() < SCAN_TIME {
            list.limit = left;
            let Some(mut page) = self.list(database, &mut list, scan.consistency).await? else { break };
            page.items.retain(|item| slot_of(&item.key) < list.slots.first);
            if page.items.is_empty() && page.next.is_some() && left == scan.count.min(10 * PAGE_KEYS) {
                crowded = Some(HashPosition { slot: list.slots.first, hash: 0 });
            }
            left = if page.next.is_some() {
                0
            } else {
                left.saturating_sub(page.items.len().try_into().unwrap_or(left))
            };
            for item in page.items {
                let kind = item.collection.as_deref().unwrap_or("string");
                if scan.kind.as_ref().is_none_or(|wanted| wanted == kind) && filter.accepts(&item.key).await {
                    keys.push(item.key);
                }
            }
        }
        let Some(at) = crowded else { return Ok((cursor(list.slots.first, list.slots.last), keys)) };
        let (next, mut keys) = self.scan_by_hash(&Scan { cursor: at.cursor(), ..scan.clone() }).await?;
        if next != 0 && HashPosition::of_cursor(next).is_some_and(|next| next.slot == at.slot) {
            return Ok((next, keys));
        }
        keys.retain(|key| slot_of(key) == at.slot);
        Ok((cursor(at.slot + 1, list.slots.last), keys))
    }

    /// Lets the shard of a one-shard database run `SCAN`.
    pub(super) async fn scan_database(&self, scan: &Scan) -> Result<(u64, Vec<Bytes>), Value> {
        let mut args = scan_command(scan.cursor, scan.count);
        for (name, value) in [("MATCH", &scan.pattern), ("TYPE", &scan.kind)] {
            args.extend(value.iter().flat_map(|value| [name.into(), value.clone()]));
        }
        let access = net::protocol::Access::Read(scan.consistency);
        let reply = reply_of(self.execute(scan.namespace, args, access).await?)?;
        scanned(&reply).ok_or_else(unexpected)
    }
}
