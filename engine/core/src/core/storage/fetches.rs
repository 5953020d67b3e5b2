//! Reads of the log for followers that catch up. They take turns, and wait while their follower has enough to do. Otherwise
//! all shards would fill their windows at once: the connection would drop messages, or the follower would refuse them, and
//! they would be read and sent again.
//!
//! While commits are slow, the reads yield to the clients: they get only what the followers need to gain on the writes.

use std::collections::VecDeque;

use raft::{Entry, Fetch, FetchId, LogReadError, LogStorage, Nanos, PeerStatus};

use crate::core::replica::Replica;
use crate::core::shards::Shards;
use crate::core::{Effect, ReplicaId};
use crate::width::u64_of;

/// Limit on the reads in flight. The writes of the log share the disk.
const READS_MAX: usize = 4;
/// Unacknowledged bytes of all these followers together. Each may have one more append.
const WINDOW_BYTES: u64 = 16 << 20;
/// A commit is slow if it takes this long, and twice as long as is usual without reads.
const SLOW_COMMIT: Nanos = Nanos::from_millis(5);
/// The usual time of a commit before the first one, and the number of commits over which it is averaged.
const USUAL_UNKNOWN: Nanos = Nanos::from_millis(12);
const USUAL_COMMITS: u64 = 1024;
/// What reads get while most commits are slow: a percentage of their shards' writes, but at least this rate. Under a steady
/// load, a follower then needs at most twice the time for which it was away.
const OF_WRITES_PERCENT: u64 = 150;
const _: () = assert!(OF_WRITES_PERCENT > 100, "followers gain on the writes");
const BYTES_PER_MS_MIN: u64 = 20_000;

#[derive(Default)]
pub(crate) struct Fetches {
    /// Raft asks for one read per follower at a time.
    waiting: VecDeque<(ReplicaId, Fetch)>,
    reading: Vec<(ReplicaId, FetchId)>,
    pub allowance: Allowance,
}

/// The limit on the rate of the reads.
#[derive(Default)]
pub(crate) struct Allowance {
    /// The slow commits since the last tick, less the others.
    slow_commits: i64,
    /// The mean time of the commits without reads, and their number.
    usual: Option<Nanos>,
    commits: u64,
    /// True if there were reads at the last tick.
    has_reads: bool,
    /// The bytes that may still be read, while there is a limit.
    credit: Option<i64>,
}

impl Allowance {
    /// Notes the time from a proposal to its commit.
    pub(crate) fn note_commit(&mut self, time: Nanos) {
        let Nanos(usual) = self.usual.unwrap_or(USUAL_UNKNOWN);
        if self.has_reads {
            self.slow_commits += if time.0 >= SLOW_COMMIT.0.max(2 * usual) { 1 } else { -1 };
        } else {
            self.commits = USUAL_COMMITS.min(self.commits + 1);
            self.usual = Some(Nanos(usual - usual / self.commits + time.0 / self.commits));
        }
    }

    /// True if commits, or log writes that take this time, are slow.
    pub fn is_slow(&self, log_write: Nanos) -> bool {
        self.usual.unwrap_or_default().max(log_write) >= SLOW_COMMIT
    }

    /// Renews the credit. The late shards have `written` so many bytes in this tick.
    fn tick(&mut self, written: u64, tick: Nanos) {
        let bytes = (written * OF_WRITES_PERCENT / 100).max(BYTES_PER_MS_MIN * tick.0 / 1_000_000);
        let left = self.credit.unwrap_or(0).min(bytes.cast_signed());
        self.credit =
            (std::mem::take(&mut self.slow_commits) > 0).then(|| left.saturating_add_unsigned(bytes));
    }

    fn spend(&mut self, bytes: u64) {
        self.credit = self.credit.map(|credit| credit.saturating_sub_unsigned(bytes));
    }

    fn is_spent(&self) -> bool {
        self.credit.is_some_and(|credit| credit < 0)
    }
}

impl Fetches {
    /// Takes the reads that a replica asks for. Those of entries that it has yet to apply begin at once.
    pub fn add(&mut self, replica: &mut Replica, fetches: &[Fetch], effects: &mut Vec<Effect>) {
        for fetch in fetches {
            if fetch.low <= replica.raft.applied() {
                self.waiting.push_back((replica.id, *fetch));
                continue;
            }
            let fetch = replica.repair.gaps.narrow(*fetch);
            if read(replica, &fetch, effects) {
                replica.repair.gaps.note_reading(fetch);
            }
        }
    }

    /// Notes the end of any read.
    pub fn end(&mut self, replica: ReplicaId, fetch: FetchId, entries: &[Entry]) {
        if let Some(position) = self.reading.iter().position(|read| *read == (replica, fetch)) {
            self.reading.swap_remove(position);
            self.allowance.spend(entries.iter().map(|entry| u64_of(entry.data.len())).sum());
        }
    }

    /// Must precede the tick of the replicas' pace, which decays their rates.
    pub fn tick(&mut self, shards: &Shards, tick: Nanos) {
        let late = self.waiting.iter().map(|(id, _)| *id).chain(self.reading.iter().map(|(id, _)| *id));
        let late = late.filter_map(|id| shards.current(id));
        self.allowance.has_reads = late.clone().next().is_some();
        // The clients of such a shard wait for the reads, or are slowed down until they end.
        if late.clone().any(|replica| {
            replica.pacing.lacks_majority(&replica.raft, &replica.members) || replica.pacing.has_brake()
        }) {
            self.allowance.slow_commits = 0;
        }
        self.allowance.tick(late.map(|it| it.pacing.committed_within(tick)).sum(), tick);
    }

    /// Begins the reads that may begin.
    pub fn begin(&mut self, shards: &mut Shards, effects: &mut Vec<Effect>) {
        if !self.waiting.is_empty() && !self.allowance.is_spent() {
            self.begin_waiting(shards, effects);
        }
    }

    #[cold]
    fn begin_waiting(&mut self, shards: &mut Shards, effects: &mut Vec<Effect>) {
        let window_bytes = WINDOW_BYTES / u64_of(self.waiting.len() + self.reading.len());
        self.waiting.retain(|(id, fetch)| {
            let Some(replica) = shards.current_mut(*id) else { return false };
            // Raft no longer waits for a read without a follower.
            let mut peers = replica.raft.peers().filter(|peer| peer.next_index == fetch.low).peekable();
            let is_ready = |peer: PeerStatus| {
                peer.inflight_bytes < window_bytes
                    && !replica.pacing.is_saturated(&replica.raft, &replica.members, peer.node)
            };
            let may_begin = self.reading.len() < READS_MAX && (peers.peek().is_none() || peers.any(is_ready));
            drop(peers);
            if may_begin && read(replica, fetch, effects) {
                self.reading.push((*id, fetch.id));
            } else if may_begin {
                shards.touch(id.shard);
            }
            !may_begin
        });
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        assert!(self.reading.len() <= READS_MAX, "the reads for followers are bounded in number");
    }
}

/// Begins a read. Returns false if it has ended at once: the entries were dropped, or a rewrite has brought them into memory.
fn read(replica: &mut Replica, fetch: &Fetch, effects: &mut Vec<Effect>) -> bool {
    let Some(plan) = replica.log().plan_read(fetch) else {
        let cached = replica.log().entries(fetch.low, fetch.high, fetch.bytes_max).ok();
        let result = cached.filter(|entries| !entries.is_empty()).ok_or(LogReadError::Compacted);
        replica.raft.on_entries_fetched(fetch.id, result);
        return false;
    };
    effects.push(Effect::ReadWal { replica: replica.id, fetch: fetch.id, plan });
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_yield_to_slow_commits_but_gain_on_the_writes() {
        let mut allowance = Allowance::default();
        allowance.note_commit(Nanos::from_millis(8));
        allowance.has_reads = true;
        // Returns the MB that are read in 10 s, of at most 10,000.
        let mut read = |commits_ms: &[u64], written_mb: u64| {
            let mut sum = 0;
            for _ in 0..100 {
                commits_ms.iter().for_each(|ms| allowance.note_commit(Nanos::from_millis(*ms)));
                allowance.tick(written_mb * 10_000, Nanos::from_millis(100));
                for _ in 0..100 {
                    if !allowance.is_spent() {
                        allowance.spend(1_000_000);
                        sum += 1;
                    }
                }
            }
            sum
        };
        assert_eq!(read(&[], 0), 10_000);
        assert_eq!(read(&[20, 20, 5], 400), 601);
        assert_eq!(read(&[30, 15, 15], 400), 10_000);
        assert_eq!(read(&[30], 0), 201);
    }
}
