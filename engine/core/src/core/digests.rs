//! Comparing the data of replicas in the background: see `replica::digest`. Each core compares one part of one shard per
//! round, so the load is bounded, however many shards it leads. A difference is reported and changes nothing: the
//! replicas continue to serve.

use net::map::META_SHARD;
use net::peer::GroupBody;
use raft::Nanos;

use super::replica::Digest;
use super::{Core, ReplicaId};
use crate::cluster::{level, replica_id};

/// Ticks between two rounds: half a second by default.
const ROUND_TICKS: u32 = 10;
/// A core with this many requests in a round is busy, and skips up to this many rounds in a row. A part of large values takes
/// hundreds of disk reads on each replica.
const BUSY_REQUESTS: u64 = 1500;
const SKIPPED_ROUNDS_MAX: u32 = 9;
/// Number of digests that a core computes at the same time. Each keeps old data of its replica from being freed. Further
/// ones are dropped: their leaders compare without this node, and ask again with the next part.
const DIGESTS_MAX: u32 = 2;

/// The comparisons of a core.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// The shard whose replicas were compared last.
    last: u32,
    /// Number of digests in progress: from the entry's application until [`Event::Digested`](super::Event::Digested).
    digests: u32,
    /// The core's count of requests at the last round, and the rounds that were skipped since the last part.
    requests: u64,
    skipped: u32,
}

impl Comparison {
    /// Begins a round, given the number of all requests so far. Returns true if it gives way to them.
    fn skips_round(&mut self, requests: u64) -> bool {
        let is_busy = requests - std::mem::replace(&mut self.requests, requests) >= BUSY_REQUESTS;
        self.skipped = if is_busy && self.skipped < SKIPPED_ROUNDS_MAX { self.skipped + 1 } else { 0 };
        self.skipped > 0
    }

    /// Counts a new digest, unless too many are in progress. Returns true if the digest may begin.
    pub fn begin_digest(&mut self) -> bool {
        let may_begin = self.digests < DIGESTS_MAX;
        self.digests += u32::from(may_begin);
        may_begin
    }
}

impl Core {
    /// Compares the digests that have arrived, and proposes the next part of the next shard.
    pub(super) fn tick_digests(&mut self) {
        let interval = self.config.tuning.compare_interval;
        if self.map.level < level::DIGESTS || interval == Nanos::ZERO || !self.clocks.every(ROUND_TICKS) {
            return;
        }
        // The meta shard has no keys.
        let led: Vec<u32> = self.shards.led().into_iter().filter(|shard| *shard != META_SHARD).collect();
        led.iter().for_each(|shard| self.compare_digests(*shard));
        if self.comparison.skips_round(self.counters.requests) {
            return;
        }
        let after = led.iter().filter(|shard| **shard > self.comparison.last);
        let in_turn: Vec<u32> = after.chain(led.iter()).copied().collect();
        for shard in in_turn {
            // A split copies state machines, and must not wait.
            if self.is_splitting(shard) {
                continue;
            }
            let Some(first) = self.shards.replica(shard).next_part(self.now) else { continue };
            self.shards.wake(shard, self.now);
            if self.shards.replica_mut(shard).propose_digest(first, interval, self.now) {
                self.comparison.last = shard;
                self.shards.touch(shard);
                return;
            }
        }
    }

    fn compare_digests(&mut self, shard: u32) {
        let compared = self.shards.replica_mut(shard).compare_digests(self.now);
        let Some((count, difference)) = compared else { return };
        self.counters.digests_compared += u64::from(count > 1);
        if let Some(difference) = difference {
            self.counters.digest_differences += 1;
            tracing::error!(
                shard,
                index = difference.index.0,
                nodes = ?difference.nodes,
                digests = ?difference.hashes,
                "replicas of the shard have different data; see \"Different data\" in docs/upgrades.md"
            );
        }
    }

    /// Handles the digest of a replica on another node.
    pub(super) fn on_digest(&mut self, shard: u32, to: u64, from: u64, index: u64, hash: u64) {
        if let Some(replica) = self.shards.get_mut(shard).filter(|replica| replica.raft.id().0 == to) {
            replica.on_digest(from, index, hash);
        }
    }

    /// Handles the digest of a part that this core has computed; `None` if the data could not be read.
    pub(super) fn on_digested(&mut self, id: ReplicaId, digest: Option<Digest>) {
        self.comparison.digests -= 1;
        let (Some(replica), Some(digest)) = (self.shards.current_mut(id), digest) else { return };
        if replica.raft.is_leader() {
            return replica.on_own_digest(digest);
        }
        // Without a leader, nobody compares.
        let Some(leader) = replica.raft.leader() else { return };
        let body = GroupBody::Digest { index: digest.index.0, hash: digest.hash };
        self.peers.push(replica_id::node_of(leader.0), replica.message(leader.0, body));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_core_compares_in_every_tenth_round() {
        let mut comparison = Comparison::default();
        let used: Vec<u64> =
            (1..=25).filter(|round| !comparison.skips_round(round * BUSY_REQUESTS)).collect();
        assert_eq!(used, [10, 20]);
        assert!(!comparison.skips_round(26 * BUSY_REQUESTS - 1));
    }
}
