//! Read access to a core for the simulator's checkers.

use std::cell::Ref;

use wal::{StreamId, Wal};

use super::replica::Replica;
use super::{Core, Counters};

impl Core {
    /// Returns the replicas of this core.
    #[doc(hidden)] // Internal.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.shards.hosted()
    }

    /// Returns the replica of a shard.
    #[doc(hidden)] // Internal.
    pub fn replica(&self, shard: u32) -> Option<&Replica> {
        self.shards.get(shard)
    }

    /// Returns the counters of this core.
    #[doc(hidden)] // Internal.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the log.
    #[doc(hidden)] // Internal.
    pub fn log(&self) -> Ref<'_, Wal> {
        self.log.wal.borrow()
    }

    /// Returns the log stream of a replica.
    #[doc(hidden)] // Internal.
    pub fn stream(&self, replica: &Replica) -> StreamId {
        replica.log().stream()
    }
}
