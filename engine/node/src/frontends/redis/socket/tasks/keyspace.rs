//! Requests about all namespaces at once: the counts for `INFO`, and the namespaces that `FLUSHALL` must empty.

use std::sync::LazyLock;
use std::time::Instant;

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency, Refusal};
use net::resp::{Value, decode_value};
use net::slot::{SLOT_COUNT, slot_of};
use net::transport::runtime;

use super::{RedisServer, Tasks, failed};
use crate::driver::gateway::GatewayError;
use crate::frontends::redis::key_counts::{CHECK_PAUSE, Censuses, KeyCounts};
use crate::frontends::redis::{Node, info};
use crate::machine::Census;
use crate::machine::directive::Space;

impl Tasks {
    /// Completes the reply to `INFO` with the section about keys.
    pub(super) async fn keyspace(&self, space: Space, text: String) -> Result<Value, Value> {
        let counts = self.key_counts(space);
        if counts.begin() {
            let tasks = self.clone();
            let count = async move {
                let keys = if space == Space::OneShard {
                    tasks.count_databases().await
                } else {
                    tasks.count_all().await
                };
                tasks.key_counts(space).end(keys);
            };
            runtime::spawn(count).detach();
        }
        let begun = Instant::now();
        while counts.is_worth_waiting(begun.elapsed()) {
            runtime::sleep(CHECK_PAUSE).await;
        }
        let keys =
            counts.last().or_else(|| (space == Space::Sharded).then(|| self.estimate())).unwrap_or_default();
        Ok(info::keyspace(text, &keys))
    }

    /// Returns the namespaces that may have keys in the slots of a shard.
    pub(super) async fn used_namespaces(&self, shard: u32, slots: SlotRange) -> Result<Vec<u8>, Value> {
        match self.census(shard, slots, 1, ReadConsistency::Linearizable).await {
            Ok(found) => Ok(found.into_iter().map(|(namespace, _)| namespace).collect()),
            // The shard was split.
            Err(GatewayError::Refused(Refusal::Conflict { .. })) => Ok((0..=u8::MAX).collect()),
            Err(error) => Err(failed(&error, slots.first, &self.server)),
        }
    }

    fn key_counts(&self, space: Space) -> &KeyCounts {
        let registry = self.server.registry();
        match space {
            Space::OneShard => &registry.one_shard_keys,
            _ if self.cluster => &registry.led_keys,
            _ => &registry.all_keys,
        }
    }

    async fn count_all(&self) -> Option<Censuses> {
        let count = |(shard, slots): (u32, SlotRange)| {
            let tasks = self.clone();
            runtime::spawn(async move { tasks.count_shard(shard, slots).await })
        };
        let counts: Vec<_> = self.shards().into_iter().map(count).collect();
        let mut keys = Censuses::default();
        for count in counts {
            keys.iter_mut().zip(count.await.ok()?).for_each(|(sum, census)| sum.add(census));
        }
        Some(keys)
    }

    async fn count_shard(&self, shard: u32, slots: SlotRange) -> Result<Censuses, GatewayError> {
        let mut keys = Censuses::default();
        for part in self.counted_parts(slots) {
            for (namespace, census) in self.census(shard, part, u64::MAX, ReadConsistency::Stale).await? {
                if let Some(sum) = keys.get_mut(usize::from(namespace)) {
                    sum.add(census);
                }
            }
        }
        Ok(keys)
    }

    /// Returns the number of keys as estimated by the storage engines, which do not know the namespaces.
    fn estimate(&self) -> Censuses {
        let (keys, slots) = self.keys_here();
        let asked =
            self.shards().iter().map(|(_, slots)| u64::from(slots.last - slots.first) + 1).sum::<u64>();
        let mut estimate = Censuses::default();
        estimate[0].keys = keys * asked / u64::from(slots).max(1);
        estimate
    }

    /// Asks a shard for the namespaces with keys in these slots; it counts at most `keys_max` keys in each.
    async fn census(
        &self,
        shard: u32,
        slots: SlotRange,
        keys_max: u64,
        consistency: ReadConsistency,
    ) -> Result<Vec<(u8, Census)>, GatewayError> {
        // Programs are routed and checked by their keys, so two keys stand for the slots.
        let name = Bytes::from(crate::machine::names::KEYSPACE);
        let args = vec![name, key_in(slots.first), key_in(slots.last), keys_max.to_string().into()];
        let op = Op::Execute {
            program: Program::single(slots.first, 0, args),
            consistency: Access::Read(consistency),
        };
        let answer = self.server.gateway.call(RedisServer::mode(self.cluster), 0, shard, op).await?;
        rows_of(answer).ok_or_else(|| {
            GatewayError::Refused(Refusal::Internal {
                why: "the shard's answer does not match the request".to_owned(),
            })
        })
    }
}

pub(super) fn rows_of(answer: Answer) -> Option<Vec<(u8, Census)>> {
    let Answer::Executed { replies: Some(mut replies), .. } = answer else { return None };
    let Ok(Some(Value::Array(figures))) = decode_value(&mut replies) else { return None };
    let number = |figure: &Value| match figure {
        Value::Integer(number) => u64::try_from(*number).ok(),
        _ => None,
    };
    let row = |row: &[Value]| {
        let [namespace, keys, expires, ttl_ms] = row else { return None };
        let census = Census::new(number(keys)?, number(expires)?, number(ttl_ms)?);
        Some((u8::try_from(number(namespace)?).ok()?, census))
    };
    figures.chunks(4).map(row).collect()
}

/// Returns a key in this slot. CRC16 maps the keys of two bytes to all its values.
fn key_in(slot: u16) -> Bytes {
    static KEYS: LazyLock<Vec<[u8; 2]>> = LazyLock::new(|| {
        let mut keys = vec![[0; 2]; usize::from(SLOT_COUNT)];
        for key in (0..=u16::MAX).map(u16::to_be_bytes) {
            keys[usize::from(slot_of(&key))] = key;
        }
        keys
    });
    Bytes::copy_from_slice(&KEYS[usize::from(slot)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_key() {
        assert!((0..SLOT_COUNT).all(|slot| slot_of(&key_in(slot)) == slot));
    }
}
