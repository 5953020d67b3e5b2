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
    pub fn observe_state(&self, node: u64, shard: u32, index: u64, hash: u64) -> Verdict {
        match self.shard(shard).reference.hash_at(index) {
            Some(expected) if expected == hash || self.shard(shard).reference.lost == Some((index, hash)) => {
                Ok(())
            }
            Some(expected) => {
                let detail = format!(
                    "node {node} has applied {index} and holds {hash:#018x}; replaying the log gives {expected:#018x}"
                );
                violated("equal state at equal applied index", detail)
            }
            None => {
                let detail = format!("node {node} has applied entry {index}, which is not committed");
                violated("equal state at equal applied index", detail)
            }
        }
    }

    /// Checks a snapshot up to `index` that a node has taken or received.
    pub(crate) fn observe_snapshot(&self, node: u64, shard: u32, index: u64, hash: u64) -> Verdict {
        match self.shard(shard).reference.hash_at(index) {
            Some(expected) if expected == hash || self.shard(shard).reference.lost == Some((index, hash)) => {
                Ok(())
            }
            expected => {
                let detail = format!(
                    "the snapshot of {index} at node {node} holds {hash:#018x}; replaying the log gives {expected:x?}"
                );
                violated("a snapshot equals the replay", detail)
            }
        }
    }
}
