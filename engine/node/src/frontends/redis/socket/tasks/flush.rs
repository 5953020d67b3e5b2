//! `FLUSHALL` and `FLUSHDB`: all shards in parallel, each page by page.
//!
//! Deleting a key reads its value, maybe from the disk, on every replica, and the shards of a core wait for each other. So the
//! pages follow the speed of the slowest node. Otherwise its backlog would grow until its own shards time out.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::position::{slot_of_position, slot_start};
use net::protocol::{Access, Op, Program, ProgramCommand, ReadConsistency, ScanItem, WriteConsistency};
use net::resp::Value;
use net::slot::slot_of;

use super::{PAGE_KEYS, Tasks};
use crate::convert::SEVERAL_SHARDS;
use crate::frontends::redis::data::ARGUMENT_BYTES;

/// The first and smallest page.
pub(super) const PAGE_KEYS_MIN: u32 = 32;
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
    pub async fn wait_to_begin(&self, shard: u32) {
        while !self.begin(shard, Instant::now()) {
            glommio::timer::sleep(WAIT_PAUSE).await;
        }
    }

    /// Ends a page of `keys`. Returns the size of the shard's next one.
    pub fn end(&self, shard: u32, keys: u32, now: Instant) -> u32 {
        let begun = self.0.borrow_mut().remove(&shard).expect("the page has begun");
        let next = if now.duration_since(begun) < PAGE_TIME { keys * 2 } else { keys / 2 };
        next.clamp(PAGE_KEYS_MIN, PAGE_KEYS)
    }
}

impl Tasks {
    /// Deletes the keys of one namespace, or of all.
    pub(super) async fn flush(&self, namespace: Option<u8>) -> Result<Value, Value> {
        let (mut under_way, pages) = (Vec::new(), Rc::new(Pages::default()));
        for (shard, slots) in self.shards() {
            // The node finishes the slots that it has begun, also if another one leads them by then.
            let (tasks, pages) = (Tasks { cluster: false, ..self.clone() }, Rc::clone(&pages));
            under_way.push(glommio::spawn_local(async move {
                let namespaces = match namespace {
                    Some(namespace) => vec![namespace],
                    None => tasks.used_namespaces(shard, slots).await?,
                };
                for namespace in namespaces {
                    tasks.flush_slots(namespace, (shard, slots), &pages).await?;
                }
                Ok::<(), Value>(())
            }));
        }
        for task in under_way {
            task.await?;
        }
        Ok(Value::OK)
    }

    async fn flush_slots(
        &self,
        namespace: u8,
        (shard, slots): (u32, SlotRange),
        pages: &Pages,
    ) -> Result<(), Value> {
        let (mut next, mut keys) = (Some(slot_start(slots.first)), PAGE_KEYS_MIN);
        while let Some(start) = next.filter(|start| slot_of_position(start) <= slots.last) {
            pages.wait_to_begin(shard).await;
            let flushed = self.flush_page(namespace, start, keys).await;
            // Also after an error, or the other shards would wait for ever.
            keys = pages.end(shard, keys, Instant::now());
            next = flushed?;
        }
        Ok(())
    }

    /// Deletes a page of keys. Returns the start of the next one.
    async fn flush_page(&self, namespace: u8, start: Bytes, keys: u32) -> Result<Option<Bytes>, Value> {
        let (items, rest) = self.step(namespace, start.clone(), keys, ReadConsistency::Linearizable).await?;
        match self.remove(namespace, &items, &self.server.gateway.shards()).await {
            // A shard was split, and keys are left. Reading the page again also fetches the new map.
            Err(Value::Error(text)) if text.starts_with("TRYAGAIN") && text.ends_with(SEVERAL_SHARDS) => {
                Ok(Some(start))
            }
            removed => removed.map(|()| rest),
        }
    }

    /// Deletes keys, which are in slot order, from the shards that have them.
    async fn remove(
        &self,
        namespace: u8,
        items: &[ScanItem],
        shards: &[(u32, SlotRange)],
    ) -> Result<(), Value> {
        let owner = |item: &ScanItem| {
            let slot = slot_of(&item.key);
            shards.iter().find(|(_, slots)| slots.contains(slot)).map(|(shard, _)| *shard)
        };
        let longest = items.iter().map(|item| item.key.len()).max().unwrap_or(0) + ARGUMENT_BYTES;
        let keys_max = (self.server.longest.value_bytes / longest).max(1);
        let of_shards = items.chunk_by(|one, other| owner(one) == owner(other));
        for part in of_shards.flat_map(|keys| keys.chunks(keys_max)) {
            let slot = slot_of(&part[0].key);
            let shard = owner(&part[0]).expect("every slot belongs to a shard");
            let name = Bytes::from_static(b"DEL");
            let args = std::iter::once(name).chain(part.iter().map(|item| item.key.clone())).collect();
            let commands = vec![ProgramCommand { namespace, args }];
            let program = Program { slot, watched: Vec::new(), commands };
            let consistency = Access::Write(WriteConsistency::Strong);
            self.ask(namespace, shard, slot, Op::Execute { program, consistency }).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
