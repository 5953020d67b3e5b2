//! The locks of transactions across shards, for operators. The JSON has no keys.

use serde::Serialize;

use crate::core::{Core, LockStatus};

/// The locks of a replica. A follower reports only the waits of its reads, so that each lock counts once.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ShardLocks {
    pub shard: u32,
    #[serde(flatten)]
    pub status: LockStatus,
    /// The recent waits for the key that has most.
    pub key_waits: u64,
}

impl ShardLocks {
    /// Returns those of the replicas of a core.
    pub fn of_core(core: &Core) -> Vec<ShardLocks> {
        let all = core.shards.hosted().map(|replica| {
            let mut status = replica.locks.status(core.now);
            if !replica.raft.is_leader() {
                status =
                    LockStatus { waits: status.waits, contended: status.contended, ..LockStatus::default() };
            }
            let key_waits = status.contended.first().map_or(0, |(_, waits)| *waits);
            ShardLocks { shard: replica.id.shard, status, key_waits }
        });
        all.collect()
    }

    /// Returns those of all replicas of the core's node; those of the siblings as last received.
    pub fn of_node(core: &Core) -> Vec<ShardLocks> {
        let others = core.cluster.siblings.statuses.values().flat_map(|it| it.locks.iter().cloned());
        let mut all = Vec::from_iter(others.chain(ShardLocks::of_core(core)));
        all.sort_unstable_by_key(|it| it.shard);
        all
    }

    pub(super) fn is_active(&self) -> bool {
        self.status.locks > 0 || self.status.decisions > 0 || self.key_waits > 0
    }
}
