//! The locks of transactions across shards: those that stay, and the keys for which requests wait most.

use engine_node::machine::names::CONTENDED;
use net::client::Target;
use net::protocol::{Access, Answer, Op, Program, ReadConsistency};
use serde_json::Value;

use super::{Report, field};
use crate::cli::{Client, text};

/// Age at which a lock is a fault. The lock of a dead coordinator ends sooner.
const AGE_MS_MAX: u64 = 5_000;
/// Recent waits for one key that count as frequent: two or three per second, if they go on.
const FREQUENT_WAITS: u64 = 100;
/// Limit on the keys that are named for a shard.
const NAMED_MAX: usize = 3;

/// A shard, a key, and its recent waits.
pub(super) type Contended = (u64, Vec<u8>, u64);

impl Report {
    /// Describes the shards whose locks stay.
    pub(super) fn old_locks(&self) -> Vec<String> {
        let old = self.locks().filter(|(_, locks)| field(locks, "oldest_ms") >= AGE_MS_MAX);
        let lines = old.map(|(_, locks)| {
            let slot = u16::try_from(field(locks, "home_slot")).unwrap_or(u16::MAX);
            let home = self.map.shards.iter().find(|it| it.slots.is_some_and(|slots| slots.contains(slot)));
            let cause = match home.map(|home| home.id) {
                Some(home) if self.leaders.contains_key(&home) => {
                    format!("shard {home}; check that this shard accepts writes, and that the leaders reach each other")
                }
                Some(home) => format!("shard {home}, which has no leader; start the nodes of that shard"),
                None => format!("the shard of slot {slot}"),
            };
            let (shard, count) = (field(locks, "shard"), field(locks, "locks"));
            format!(
                "shard {shard}: transactions lock {count} {}, and the oldest lock has waited {} s for {cause}; see \
                 docs/monitoring.md#ringkvkeyslocked",
                if count == 1 { "key" } else { "keys" },
                field(locks, "oldest_ms") / 1_000
            )
        });
        lines.collect()
    }

    /// Describes the keys for which requests often wait. That is no fault.
    pub(super) fn contention(&self) -> Vec<String> {
        let lines = self.frequent_waits().map(|(node, locks)| {
            let shard = field(locks, "shard");
            let keys = self.contended.get(&node).into_iter().flatten().filter(|it| it.0 == shard);
            let named = keys.map(|(_, key, waits)| format!("\"{}\" ({waits} recent waits)", text::printable(key)));
            let mut named = Vec::from_iter(named.take(NAMED_MAX)).join(", ");
            if named.is_empty() {
                "a key whose name needs the permission `scan`".clone_into(&mut named);
            }
            format!(
                "shard {shard}: requests on node {node} often wait for the locks of transactions, most for {named}; see \
                 docs/monitoring.md#keys-that-wait-for-locks"
            )
        });
        lines.collect()
    }

    /// Asks the nodes with frequent waits for the keys. Their status has none.
    pub(super) async fn name_contended(&mut self, client: &Client) {
        let mut nodes = Vec::from_iter(self.frequent_waits().map(|(node, _)| node));
        nodes.dedup();
        for node in nodes {
            let program = Program::single(0, 0, vec![CONTENDED.into()]);
            let op = Op::Execute { program, consistency: Access::Read(ReadConsistency::Stale) };
            let answer = client.call(Target::Endpoint(self.nodes[&node].0.as_str().into()), op).await;
            if let Ok(Answer::Executed { replies: Some(json), .. }) = answer {
                self.contended.insert(node, serde_json::from_slice(&json).unwrap_or_default());
            }
        }
    }

    fn frequent_waits(&self) -> impl Iterator<Item = (u64, &Value)> {
        self.locks().filter(|(_, locks)| field(locks, "key_waits") >= FREQUENT_WAITS)
    }

    /// Returns the node and the locks of each replica that has any, or recent waits.
    fn locks(&self) -> impl Iterator<Item = (u64, &Value)> {
        self.statuses().flat_map(|(id, status)| {
            status["transactions"].as_array().into_iter().flatten().map(move |locks| (id, locks))
        })
    }
}
