//! `FLUSHALL` and `FLUSHDB`: all shards in parallel, each with one entry per database (`machine/flush.rs`).
//!
//! Few keys are deleted one by one. That spares the shard a flush of its young values,
//! its cache and a compaction, and `WATCH` stays exact. But it would cause keyspace notifications, and a flush has none.
//!
//! Deleting a key looks it up, maybe on the disk, on every replica, and the shards of a core wait for each other. So the
//! pages follow the speed of the slowest node. Otherwise its backlog would grow until its own shards time out.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::keys::list::List;
use net::protocol::{Access, ReadConsistency, WriteConsistency};
use net::resp::Value;
use net::transport::runtime;

use super::databases::{command, reply_of};
use super::{PAGE_KEYS, Tasks, Walk, all_keys, unexpected};
use crate::cluster::notifications::Flags;
use crate::cluster::settings::NOTIFICATIONS;
use crate::convert::SEVERAL_SHARDS;
use crate::frontends::redis::data::ARGUMENT_BYTES;
use crate::machine::directive::Space;
use crate::machine::names::FLUSH;
use crate::pipeline::INDETERMINATE;

/// The first and smallest page.
const PAGE_KEYS_MIN: u32 = 32;
/// A page that takes this long is late.
const PAGE_TIME: Duration = Duration::from_millis(250);
const WAIT_PAUSE: Duration = Duration::from_millis(20);

/// The pages in progress: the time at which each began, by shard or by one-shard database.
#[derive(Default)]
pub(super) struct Pages(RefCell<BTreeMap<u32, Instant>>);

impl Pages {
    /// Begins a page, unless another one is late.
    fn begin(&self, shard: u32, now: Instant) -> bool {
        let mut pages = self.0.borrow_mut();
        let may_begin = pages.values().all(|begun| now.duration_since(*begun) < PAGE_TIME);
        pages.extend(may_begin.then_some((shard, now)));
        may_begin
    }

    /// Begins a page as soon as no other one is late.
    async fn wait_to_begin(&self, shard: u32) {
        while !self.begin(shard, Instant::now()) {
            runtime::sleep(WAIT_PAUSE).await;
        }
    }

    /// Ends a page of `keys`. Returns the size of the shard's next one.
    fn end(&self, shard: u32, keys: u32, now: Instant) -> u32 {
        let begun = self.0.borrow_mut().remove(&shard).expect("the page has begun");
        let next = if now.duration_since(begun) < PAGE_TIME { keys * 2 } else { keys / 2 };
        next.clamp(PAGE_KEYS_MIN, PAGE_KEYS)
    }
}

/// Waits for all parts of a flush, also after an error. A part that was abandoned could still delete keys that the client writes next.
pub(super) async fn reply_of_all(parts: Vec<impl Future<Output = Result<(), Value>>>) -> Value {
    let mut errors = Vec::new();
    for part in parts {
        errors.extend(part.await.err());
    }
    // Another error would invite a retry, which the part with the unknown outcome could overtake.
    let is_known = |error: &Value| !matches!(error, Value::Error(text) if text.starts_with(INDETERMINATE));
    errors.into_iter().min_by_key(is_known).unwrap_or(Value::OK)
}

impl Tasks {
    /// Deletes the keys of one namespace, or of all.
    pub(super) async fn flush(&self, namespace: Option<u8>) -> Value {
        let (mut under_way, pages) = (Vec::new(), Rc::new(Pages::default()));
        for (shard, slots) in self.shards() {
            let (tasks, pages) = (self.clone(), Rc::clone(&pages));
            under_way.push(runtime::spawn(async move {
                let namespaces = match namespace {
                    Some(namespace) => vec![namespace],
                    None => tasks.used_namespaces(shard, slots).await?,
                };
                // The last one takes the rows of all with it if it is large, and that is usually database 0.
                for namespace in namespaces.into_iter().rev() {
                    tasks.flush_walk(namespace, Walk::Sharded(all_keys(slots)), shard, &pages).await?;
                }
                Ok::<(), Value>(())
            }));
        }
        reply_of_all(under_way).await
    }

    /// Deletes the keys of a walk. `id` is its shard or its one-shard database.
    pub(super) async fn flush_walk(
        &self,
        namespace: u8,
        mut walk: Walk,
        id: u32,
        pages: &Pages,
    ) -> Result<(), Value> {
        let mut rest = walk.clone();
        let first = self.next_keys(namespace, &mut rest, PAGE_KEYS, ReadConsistency::Linearizable).await?;
        let first = first.unwrap_or_default();
        if rest.is_over() && first.is_empty() {
            return Ok(());
        }
        let flags = Flags(NOTIFICATIONS.get(&self.server.gateway.map()).unwrap_or(0));
        // The limit may have been lowered, and no command can name such a key.
        let is_too_long = first.iter().any(|key| key.len() > self.server.longest.key_bytes);
        if !rest.is_over() || is_too_long || (flags.are_on() && flags.has(b'g')) {
            return self.flush_ranges(namespace, walk).await;
        }
        let mut keys = PAGE_KEYS_MIN;
        while !walk.is_over() {
            pages.wait_to_begin(id).await;
            let flushed = self.flush_page(namespace, &mut walk, keys).await;
            // Also after an error, or the other walks would wait for ever.
            keys = pages.end(id, keys, Instant::now());
            flushed?;
        }
        Ok(())
    }

    /// Deletes the keys of a walk that has not begun, with one entry for each shard that has them now.
    async fn flush_ranges(&self, namespace: u8, walk: Walk) -> Result<(), Value> {
        let Walk::Sharded(List { mut slots, .. }) = walk else {
            let slot = Space::OneShard.owner_slot(namespace, &[]);
            return self.flush_shard(Space::OneShard, namespace, slot).await.map(drop);
        };
        while slots.first <= slots.last {
            slots.first = self.flush_shard(Space::Sharded, namespace, slots.first).await? + 1;
        }
        Ok(())
    }

    /// Deletes the keys of a database from the shard of a slot. Returns the last slot of that shard.
    async fn flush_shard(&self, space: Space, namespace: u8, slot: u16) -> Result<u16, Value> {
        let op = command(space, namespace, slot, vec![FLUSH.into()], Access::Write(WriteConsistency::Strong));
        match reply_of(self.ask(namespace, self.server.gateway.shard_of_slot(slot), slot, op).await?)? {
            Value::Integer(last) => u16::try_from(last).map_err(|_| unexpected()),
            _ => Err(unexpected()),
        }
    }

    /// Deletes a page of keys.
    async fn flush_page(&self, namespace: u8, walk: &mut Walk, limit: u32) -> Result<(), Value> {
        let start = walk.clone();
        let space = if matches!(walk, Walk::Sharded(_)) { Space::Sharded } else { Space::OneShard };
        let keys = self.next_keys(namespace, walk, limit, ReadConsistency::Linearizable).await?;
        match self.remove(space, namespace, &keys.unwrap_or_default()).await {
            // A shard was split, and keys are left. Reading the page again also fetches the new map.
            Err(Value::Error(text)) if text.starts_with("TRYAGAIN") && text.ends_with(SEVERAL_SHARDS) => {
                *walk = start;
                Ok(())
            }
            removed => removed,
        }
    }

    /// Deletes keys, which are in the order of a scan, from the shards that have them.
    async fn remove(&self, space: Space, namespace: u8, keys: &[Bytes]) -> Result<(), Value> {
        let shards = self.server.gateway.shards();
        let owner = |key: &Bytes| {
            let slot = space.owner_slot(namespace, key);
            shards.iter().find(|(_, slots)| slots.contains(slot)).map(|(shard, _)| *shard)
        };
        let longest = keys.iter().map(Bytes::len).max().unwrap_or(0) + ARGUMENT_BYTES;
        let keys_max = (self.server.longest.value_bytes / longest).max(1);
        let of_shards = keys.chunk_by(|one, other| owner(one) == owner(other));
        for part in of_shards.flat_map(|keys| keys.chunks(keys_max)) {
            let slot = space.owner_slot(namespace, &part[0]);
            let shard = owner(&part[0]).expect("every slot belongs to a shard");
            let args = std::iter::once("DEL".into()).chain(part.iter().cloned()).collect();
            let op = command(space, namespace, slot, args, Access::Write(WriteConsistency::Strong));
            reply_of(self.ask(namespace, shard, slot, op).await?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn flush_reports_an_unknown_outcome_after_another_error() {
        let [busy, unknown] = ["TRYAGAIN busy", "INDETERMINATE no answer"].map(Value::error);
        let parts = [Err(busy), Ok(()), Err(unknown.clone())].map(ready);
        assert_eq!(block_on(reply_of_all(parts.into())), unknown);
        assert_eq!(block_on(reply_of_all(vec![ready(Ok(()))])), Value::OK);
    }

    #[test]
    fn a_late_page_shrinks_and_keeps_the_other_shards_waiting() {
        let (pages, start) = (Pages::default(), Instant::now());
        assert!(pages.begin(1, start) && pages.begin(2, start));
        assert_eq!(pages.end(1, 600, start + PAGE_TIME / 2), PAGE_KEYS);
        assert!(!pages.begin(1, start + PAGE_TIME));
        assert_eq!(pages.end(2, 600, start + PAGE_TIME), 300);
        assert!(pages.begin(1, start + PAGE_TIME));
    }
}
