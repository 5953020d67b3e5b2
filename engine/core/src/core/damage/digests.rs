//! Comparing the data of replicas in the background: see `replica::digest`. The cores of a node take turns to compare one part of one shard per
//! round, so the load is bounded, however many cores and shards it has. A difference is reported and changes no data. A
//! replica that differs from the majority stops leading, so that it spreads its data no further: see `core::damage::healing`.

use net::map::META_SHARD;
use net::peer::GroupBody;
use net::protocol::Op;
use raft::Nanos;

use crate::cluster::replica_id;
use crate::core::cluster::clocks::Clocks;
use crate::core::cluster::facts::Facts;
use crate::core::cluster::peers::Peers;
use crate::core::replica::Replica;
use crate::core::shards::Shards;
use crate::core::{Counters, Digest};
use crate::machine::directive;
use crate::machine::names::{BATCH, MULTI};
use crate::width::u64_of;

/// Ticks between two rounds: half a second by default.
const ROUND_TICKS: u32 = 10;
/// A core with this many requests between two of its rounds is busy, and skips up to this many rounds in a row. A part of large values takes
/// hundreds of disk reads on each replica.
const BUSY_REQUESTS: u64 = 1500;
const SKIPPED_ROUNDS_MAX: u32 = 9;
/// Number of digests that a core computes at the same time. Each keeps old data of its replica from being freed. Further
/// ones are dropped: their leaders compare without this node, and ask again with the next part.
const DIGESTS_MAX: u32 = 2;

/// The comparisons of a core.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    /// The shard whose replicas were compared last.
    last: u32,
    /// Number of digests in progress: from the entry's application until [`Event::Digested`](crate::core::Event::Digested).
    digests: u32,
    /// The core's count of requests at the last round, and the rounds that were skipped since the last part.
    requests: u64,
    skipped: u32,
    /// Number of all rounds, including those of the other cores.
    rounds: u64,
    /// Number of all commands and mutations so far, without the first of each request.
    batched: u64,
}

impl Comparison {
    /// Counts each command or mutation of a request as a request. A pipeline keeps a core busy with few requests.
    pub fn note_request(&mut self, op: &Op) {
        let count = match op {
            Op::Write { mutations, .. } => mutations.len(),
            Op::Execute { program, .. } => directive::split(program)
                .1
                .iter()
                .filter(|it| it.args.first().is_some_and(|name| name != BATCH && name != MULTI))
                .count(),
            _ => return,
        };
        self.batched += u64_of(count.saturating_sub(1));
    }

    /// Begins a round, given the number of all requests so far. Returns true if it gives way to them.
    fn skips_round(&mut self, requests: u64, cores: u32) -> bool {
        // The cores take turns.
        let requests = (requests + self.batched) / u64::from(cores);
        let is_busy = requests - std::mem::replace(&mut self.requests, requests) >= BUSY_REQUESTS;
        self.skipped = if is_busy && self.skipped < SKIPPED_ROUNDS_MAX { self.skipped + 1 } else { 0 };
        self.skipped > 0
    }

    /// Counts a new digest, unless too many are in progress. Returns true if the digest may begin.
    pub(crate) fn begin_digest(&mut self) -> bool {
        let may_begin = self.digests < DIGESTS_MAX;
        self.digests += u32::from(may_begin);
        may_begin
    }

    /// Compares the digests that have arrived, and proposes the next part of the next shard.
    pub fn tick(&mut self, facts: Facts<'_>, clocks: &Clocks, shards: &mut Shards, counters: &mut Counters) {
        let interval = facts.config.tuning.compare_interval;
        if interval == Nanos::ZERO || !clocks.every(ROUND_TICKS) {
            return;
        }
        // The meta shard has no keys.
        let led: Vec<u32> = shards.led().into_iter().filter(|shard| *shard != META_SHARD).collect();
        led.iter().for_each(|shard| compare(shards.replica_mut(*shard), facts.now, counters));
        self.rounds += 1;
        let has_turn = self.rounds % u64::from(facts.config.cores) == u64::from(facts.config.core);
        if !has_turn || self.skips_round(counters.requests, facts.config.cores) {
            return;
        }
        let after = led.iter().filter(|shard| **shard > self.last);
        let in_turn: Vec<u32> = after.chain(led.iter()).copied().collect();
        for shard in in_turn {
            // A split copies state machines, and must not wait.
            if facts.reports.is_splitting(shards.replica(shard), facts.map) {
                continue;
            }
            let replica = shards.replica(shard);
            let Some(first) = replica.digests.next_part(&replica.raft, &replica.members, facts.now) else {
                continue;
            };
            shards.wake(shard, facts.now);
            let replica = shards.replica_mut(shard);
            if replica.digests.propose(&mut replica.raft, first, interval, facts.now) {
                self.last = shard;
                shards.touch(shard);
                return;
            }
        }
    }

    /// Handles the digest of a part that this core has computed; `None` if the data could not be read.
    pub(crate) fn on_digested(
        &mut self,
        replica: Option<&mut Replica>,
        digest: Option<Digest>,
        peers: &mut Peers,
    ) {
        assert!(self.digests > 0, "each digest that ends was counted");
        self.digests -= 1;
        let (Some(replica), Some(digest)) = (replica, digest) else { return };
        if replica.raft.is_leader() {
            return replica.digests.on_own_digest(&replica.raft, digest);
        }
        // Without a leader, nobody compares.
        let Some(leader) = replica.raft.leader() else { return };
        let body = GroupBody::Digest { index: digest.index.0, hash: digest.hash };
        peers.push(replica_id::node_of(leader.0), replica.message(leader.0, body));
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self, requests: u64, cores: u32) {
        assert!(self.digests <= DIGESTS_MAX, "few digests keep old data from being freed");
        assert!(
            self.requests <= (requests + self.batched) / u64::from(cores),
            "the count of requests never falls"
        );
    }
}

fn compare(replica: &mut Replica, now: Nanos, counters: &mut Counters) {
    let Some((count, difference)) = replica.digests.compare(replica.members.iter().map(|id| id.0), now)
    else {
        return;
    };
    counters.digests_compared += u64::from(count > 1);
    if let Some(difference) = difference {
        counters.digest_differences += 1;
        tracing::error!(
            shard = replica.id.shard,
            index = difference.index.0,
            nodes = ?difference.nodes,
            digests = ?difference.hashes,
            "replicas of the shard have different data; see \"Different data\" in docs/recovery.md"
        );
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use net::protocol::{Access, Program, ProgramCommand, WriteConsistency};

    use super::*;

    #[test]
    fn a_busy_core_compares_in_every_tenth_round() {
        let mut comparison = Comparison::default();
        let used: Vec<u64> =
            (1..=25).filter(|round| !comparison.skips_round(round * BUSY_REQUESTS, 1)).collect();
        assert_eq!(used, [10, 20]);
        assert!(!comparison.skips_round(26 * BUSY_REQUESTS - 1, 1));
    }

    #[test]
    fn each_command_of_a_pipeline_counts_as_a_request() {
        let command =
            |name| ProgramCommand { namespace: 0, args: vec![Bytes::from_static(name), "k".into()] };
        let commands = [directive::SESSION, BATCH.as_bytes(), b"INCR", b"GET", b"INCR"].map(command).into();
        let program = Program { slot: 0, watched: Vec::new(), commands };
        let op = Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) };
        for (requests, is_busy) in [(BUSY_REQUESTS / 3 - 1, false), (BUSY_REQUESTS / 3, true)] {
            let mut comparison = Comparison::default();
            (0..requests).for_each(|_| comparison.note_request(&op));
            assert_eq!(comparison.skips_round(requests, 1), is_busy);
        }
    }
}
