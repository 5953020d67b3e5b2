//! Messages that no correct node sends. Each is refused by itself and changes nothing. The log reports them
//! at intervals only, because a broken node sends many.

use std::collections::BTreeMap;
use std::fmt::Display;

use raft::{Index, Nanos, RawNode};

use super::ClusterState;
use crate::core::local::Local;
use crate::core::replica::WalLog;
use crate::width::u64_of;

/// Time between two log messages about refused messages.
const LOG_PAUSE: Nanos = Nanos::from_millis(10_000);

/// Refused messages, and lost log entries.
#[derive(Default)]
pub(crate) struct Suspicion {
    /// Number of messages refused since the last log message.
    unlogged: u64,
    log_at: Nanos,
    /// By shard: the newest entry that this node has acknowledged but does not have.
    lost: BTreeMap<u32, Index>,
}

impl Suspicion {
    /// Counts refused messages, and logs them if the last log message is old enough.
    fn refuse(
        &mut self,
        node: u64,
        shard: Option<u32>,
        count: u64,
        why: &dyn Display,
        local: &mut Local<'_>,
    ) {
        let now = local.now;
        local.counters.peer_messages_refused += count;
        self.unlogged += count;
        if now < self.log_at {
            return;
        }
        self.log_at = now.saturating_add(LOG_PAUSE);
        let refused = std::mem::take(&mut self.unlogged);
        tracing::warn!(
            node,
            shard,
            refused,
            %why,
            "refused invalid messages from another node; check that all nodes run the same version, and that only \
             nodes of the cluster can reach the peer port"
        );
    }

    /// Logs an error if the log of a replica lacks entries that the node had acknowledged.
    pub(crate) fn check_log(&mut self, shard: u32, raft: &RawNode<WalLog>) {
        let (lost, last) = (raft.lost_up_to().filter(|_| !raft.is_in_doubt()), raft.last_index().0);
        if lost.is_none() && self.lost.is_empty() {
            return;
        }
        match lost {
            Some(index) => {
                let before = self.lost.insert(shard, index);
                if before.is_none_or(|before| before < index) {
                    tracing::error!(
                        shard,
                        log_ends_at = last,
                        acknowledged = index.0,
                        "the log of this shard has lost entries that this node had acknowledged: the disk lost writes, \
                         or the data directory is an old copy. The shard's leader is sending them again, and this node \
                         does not become leader before it has them. Keep the other nodes running, and check the disk"
                    );
                }
            }
            None if self.lost.remove(&shard).is_some() => {
                tracing::info!(shard, "the log of this shard has recovered the lost entries");
            }
            None => {}
        }
    }
}

impl ClusterState {
    /// Refuses and counts a message of a node.
    pub(crate) fn suspect(&mut self, node: u64, shard: u32, why: &dyn Display, local: &mut Local<'_>) {
        self.suspicion.refuse(node, Some(shard), 1, why, local);
    }

    /// Counts messages of a node that the driver has discarded.
    pub fn on_refused(&mut self, node: u64, count: usize, local: &mut Local<'_>) {
        let why = "unknown, or with a position past all logs";
        self.suspicion.refuse(node, None, u64_of(count), &why, local);
    }
}
