//! Checks that state machines with the same applied index have the same state: that of the log, replayed
//! entry by entry. A snapshot must equal the replay up to its index.

use super::{Oracle, Verdict, violated};
use crate::width::usize_of;

impl Oracle {
    /// Notes that all replicas have lost the value of a stored key.
    pub(crate) fn expect_loss(&mut self, shard: u32, key: &[u8], is_single: bool) {
        self.shards[usize_of(shard)].reference.losing = Some((key.to_vec().into(), is_single));
    }

    /// Checks a node's state machine that has applied `index`; `hash` is the hash of its state.
    pub(crate) fn observe_state(&self, node: u64, shard: u32, index: u64, hash: u64) -> Verdict {
        self.compare_with_replay("equal state at equal applied index", (node, shard), index, hash)
    }

    /// Checks a snapshot up to `index` that a node has taken or received.
    pub(crate) fn observe_snapshot(&self, node: u64, shard: u32, index: u64, hash: u64) -> Verdict {
        self.compare_with_replay("a snapshot equals the replay", (node, shard), index, hash)
    }

    fn compare_with_replay(
        &self,
        property: &'static str,
        (node, shard): (u64, u32),
        index: u64,
        hash: u64,
    ) -> Verdict {
        let reference = &self.shard(shard).reference;
        let why = match reference.hash_at(index) {
            Some(expected) if expected == hash || reference.lost == Some((index, hash)) => return Ok(()),
            Some(expected) => format!("replaying the log gives {expected:#018x}"),
            None => "that entry is not committed".to_owned(),
        };
        violated(property, format!("node {node} holds {hash:#018x} after entry {index}; {why}"))
    }
}
