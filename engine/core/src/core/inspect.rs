//! Read access to a core for the simulator's checkers.

use super::replica::Replica;
use super::{Core, Counters};

impl Core {
    /// Returns the replicas of this core.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.shards.hosted()
    }

    /// Returns the replica of a shard.
    pub fn replica(&self, shard: u32) -> Option<&Replica> {
        self.shards.get(shard)
    }

    /// Returns the present time of a shard, by which its keys expire.
    pub fn shard_time_ms(&self, shard: u32) -> u64 {
        self.shards.replica(shard).clock.read(self.clock())
    }

    /// Returns the counters of this core.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Panics if an invariant that spans several parts does not hold. Call it between two turns.
    pub fn check_invariants(&self) {
        assert!(self.outputs.is_empty(), "a turn passes on all its outputs");
        let proposed_bytes: u64 = self.shards.hosted().map(Replica::check_invariants).sum();
        let inflight_bytes = self.throttle.waiting_bytes() + proposed_bytes;
        assert_eq!(self.lane.proposed_bytes, inflight_bytes, "proposed and slowed writes count as in flight");
        assert!(
            self.shards.hosted().all(|it| self.config.hosts(it.id.shard)),
            "a replica runs on the core of its shard"
        );
        assert!(self.effects.is_empty() && self.late_effects.is_empty(), "a turn returns all its effects");
        self.shards.check_invariants();
        self.cluster.check_invariants(&self.shards);
        self.log.check_invariants();
        self.creation.check_invariants(self.log.wal.borrow().flushed_lsn(), &self.shards);
        self.lost.refilling.check_invariants(&self.creation);
        self.bundles.check_invariants(&self.shards);
        self.lane.check_invariants(&self.shards);
        self.backlogs.check_invariants(&self.shards);
        self.lock_waits.check_invariants();
        self.scripts.check_invariants(&self.shards);
        self.polls.check_invariants(&self.shards);
        self.sending.check_invariants(&self.config);
        self.fetches.check_invariants();
        self.views.check_invariants(&self.config);
        self.recent.check_invariants();
        self.throttle.check_invariants();
        self.disks.check_invariants();
        self.comparison.check_invariants(self.counters.requests, self.config.cores);
    }
}
