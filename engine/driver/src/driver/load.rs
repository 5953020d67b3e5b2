//! The load of each shard: its requests, keys and bytes, and the busiest keys.
//!
//! A core counts the requests for its own shards, whichever core has the connection. Once per second it publishes the result
//! to the [`Loads`] of the node.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use net::map::META_SHARD;
use net::protocol::{Access, Answer, Op, ProgramCommand, Reply};
use net::transport::runtime;

use super::Driver;
use super::cpu::Loop;
use super::hot_keys::{HotKey, Sampler, busiest, per_second};
use super::mesh::data_bytes;
use super::store_stats::Size;
use crate::core::ShortRead;
use crate::core::{Effect, ShardLoad, ShardLocks};
use crate::lock;
use crate::machine::directive::Space;
use crate::machine::early;
use crate::machine::redis::table;
use crate::width::{u64_of, usize_of};

const INTERVAL: Duration = Duration::from_secs(1);
/// Number of intervals that a rate covers.
const RATE_INTERVALS: usize = 5;
/// A core is busy while it has more than one operation per this time, beyond a burst.
const OPERATION_TIME: Duration = Duration::from_millis(10);
const BURST: Duration = Duration::from_secs(1);
/// So many bytes of log writes or answers count as a further operation.
const OPERATION_BYTES: usize = 64 << 10;
/// Limit on the time for which it stays busy afterwards.
const BUSY_STAYS: Duration = Duration::from_secs(2);

/// The latest figures of all cores, by core.
#[derive(Debug, Default)]
pub struct Loads(Mutex<BTreeMap<u32, Published>>);

#[derive(Debug)]
struct Published {
    shards: Vec<ShardLoad>,
    hot_keys: Vec<HotKey>,
    locks: Vec<ShardLocks>,
}

impl Loads {
    /// Returns the load of each replica of this node that has keys, in the order of the shards.
    pub fn shards(&self) -> Vec<ShardLoad> {
        let mut shards: Vec<ShardLoad> = lock(&self.0).values().flat_map(|it| it.shards.clone()).collect();
        shards.sort_unstable_by_key(|it| it.shard);
        shards
    }

    /// Returns the busiest keys of this node, the busiest first.
    pub fn hot_keys(&self) -> Vec<HotKey> {
        busiest(lock(&self.0).values().flat_map(|it| it.hot_keys.clone()).collect())
    }

    /// Returns the locks of the replicas of this node.
    pub fn locks(&self) -> Vec<ShardLocks> {
        lock(&self.0).values().flat_map(|it| it.locks.clone()).collect()
    }
}

/// The load of the shards of one core.
pub(super) struct Load {
    /// By shard, since the start of the process.
    counts: Vec<Counts>,
    /// The counts at the latest intervals, oldest first, each with the time since the start of the process.
    earlier: VecDeque<(Duration, Vec<Counts>)>,
    sampler: Sampler,
    /// By shard; they are read with the statistics of the storage engines.
    pub sizes: BTreeMap<u32, Size>,
    /// The delays of the core's event loop.
    pub event_loop: Loop,
    /// The operations at the last call of [`Self::is_busy`], and the time by which they have had their [`OPERATION_TIME`].
    operations: (u64, Duration),
    /// The operations that are not in `counts`.
    further: u64,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    reads: u64,
    writes: u64,
}

impl Load {
    /// Creates the counters; `now` is the time since the start of the process.
    pub fn new(now: Duration) -> Load {
        let earlier = VecDeque::from([(now, Vec::new())]);
        Load {
            counts: Vec::new(),
            earlier,
            sampler: Sampler::new(now),
            sizes: BTreeMap::new(),
            event_loop: Loop::default(),
            operations: (0, now),
            further: 0,
        }
    }

    /// Counts the operations of an effect. A follower has no others than its log writes.
    pub(crate) fn count_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::WriteWal(batch) => self.further += u64_of(1 + batch.len_bytes / OPERATION_BYTES),
            Effect::Reply { reply: Reply { result: Ok(answer), .. }, .. } => self.count_answer(answer),
            _ => {}
        }
    }

    /// Counts the operations of a large answer.
    pub(crate) fn count_answer(&mut self, answer: &Answer) {
        self.further += u64_of(data_bytes(answer) / OPERATION_BYTES);
    }

    /// True if clients use this core.
    pub fn is_busy(&mut self, now: Duration) -> bool {
        let all = self.further + self.counts.iter().map(|it| it.reads + it.writes).sum::<u64>();
        let (before, until) = self.operations;
        let time = OPERATION_TIME * u32::try_from(all.saturating_sub(before)).unwrap_or(u32::MAX);
        self.operations = (all, (until.max(now) + time).min(now + BURST + BUSY_STAYS));
        self.operations.1 > now + BURST
    }

    /// Returns the counts of a shard that exists, and the sampler.
    fn of_shard(&mut self, shard: u32) -> (&mut Counts, &mut Sampler) {
        if self.counts.len() <= usize_of(shard) {
            self.counts.resize(usize_of(shard) + 1, Counts::default());
        }
        (&mut self.counts[usize_of(shard)], &mut self.sampler)
    }

    /// Counts a command that was answered without a request, and the size of its reply.
    pub(crate) fn count_short_read(&mut self, shard: u32, read: &ShortRead<'_>, bytes: usize) {
        self.further += u64_of(bytes / OPERATION_BYTES);
        let (counts, sampler) = self.of_shard(shard);
        count_command((read.namespace, read.args), read.space, false, shard, counts, sampler);
    }

    /// Counts a request for a shard that exists. Each command of a batch counts as a request.
    pub fn count(&mut self, shard: u32, namespace: u8, op: &Op) {
        let (counts, sampler) = self.of_shard(shard);
        let mut offer = |key: &[u8]| {
            if sampler.is_due() {
                sampler.take(shard, Space::Sharded, namespace, std::iter::once(key));
            }
        };
        match op {
            Op::Get { key, .. } | Op::Exists { key, .. } => {
                counts.reads += 1;
                offer(key);
            }
            Op::Write { mutations, .. } => {
                counts.writes += u64_of(mutations.len());
                mutations.iter().for_each(|mutation| offer(mutation.key()));
            }
            // Their batch follows, and has the same commands.
            Op::Execute { program, consistency: Access::Read(_) } if early::is_in(program) => {}
            Op::Execute { program, consistency } => {
                let (space, writes) = (Space::of(program), matches!(consistency, Access::Write(_)));
                for ProgramCommand { namespace, args } in &program.commands {
                    count_command((*namespace, args), space, writes, shard, counts, sampler);
                }
            }
            Op::Scan { .. } | Op::Count { .. } | Op::Backup(_) => counts.reads += 1,
            Op::ClusterMap | Op::Status | Op::Admin(_) | Op::Cluster(_) => {}
        }
    }

    /// Ends an interval, and returns the figures of these shards.
    fn tick(&mut self, now: Duration, shards: impl Iterator<Item = u32>) -> Published {
        let (then, before) = &self.earlier[0];
        let time = now.saturating_sub(*then);
        let load_of = |shard: u32| {
            let counts_in = |all: &[Counts]| all.get(usize_of(shard)).copied().unwrap_or_default();
            let (counts, before) = (counts_in(&self.counts), counts_in(before));
            let size = self.sizes.get(&shard).copied().unwrap_or_default();
            ShardLoad {
                shard,
                keys: size.keys,
                bytes: size.bytes,
                reads: counts.reads,
                writes: counts.writes,
                reads_per_s: per_second(counts.reads - before.reads, time),
                writes_per_s: per_second(counts.writes - before.writes, time),
            }
        };
        let shards = shards.map(load_of).collect();
        self.earlier.push_back((now, self.counts.clone()));
        if self.earlier.len() > RATE_INTERVALS {
            self.earlier.pop_front();
        }
        Published { shards, hot_keys: self.sampler.tick(now), locks: Vec::new() }
    }
}

/// Counts a command of a program. Only a sample is looked up in the table of commands, which would take too long for all. So
/// in a program that writes, every command but `GET` counts as a write.
fn count_command(
    (namespace, args): (u8, &[Bytes]),
    space: Space,
    writes: bool,
    shard: u32,
    counts: &mut Counts,
    sampler: &mut Sampler,
) {
    // The internal commands are not requests of clients.
    let Some(name) = args.first().filter(|name| !name.starts_with(b"RINGKV.")) else { return };
    match writes && !name.eq_ignore_ascii_case(b"get") {
        true => counts.writes += 1,
        false => counts.reads += 1,
    }
    if sampler.is_due()
        && let Some(spec) = table::lookup(name)
        && let Ok(positions) = spec.keys_at(args)
    {
        let keys: Vec<&[u8]> = positions.filter_map(|at| Some(&args.get(at)?[..])).collect();
        sampler.take(shard, space, namespace, keys.into_iter());
    }
}

impl Driver {
    /// Publishes the load of this core's shards at intervals.
    pub(super) async fn publish_load(self: Rc<Self>) {
        loop {
            self.mesh.node.loops.publish(self.mesh.core, &self.load.borrow().event_loop);
            runtime::sleep(INTERVAL).await;
            let shards = self.core.borrow().engines().into_iter().map(|(shard, _)| shard);
            let shards = shards.filter(|shard| *shard != META_SHARD);
            let locks = ShardLocks::of_core(&self.core.borrow());
            let published = self.load.borrow_mut().tick(self.started.elapsed(), shards);
            lock(&self.mesh.node.loads.0).insert(self.mesh.core, Published { locks, ..published });
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use net::protocol::{Program, ReadConsistency, WriteConsistency};

    use super::*;

    #[test]
    fn rates_cover_the_last_five_seconds() {
        let mut load = Load::new(Duration::ZERO);
        let get = Op::Get { key: "k".into(), consistency: ReadConsistency::Linearizable };
        (0..10).for_each(|_| load.count(2, 0, &get));
        let mut rates = Vec::new();
        for second in 1..=6 {
            let shards = load.tick(Duration::from_secs(second), [2, 4].into_iter()).shards;
            assert_eq!((shards[0].reads, shards[1].reads), (10, 0));
            rates.push(shards[0].reads_per_s);
        }
        assert_eq!(rates, [10.0, 5.0, 3.3, 2.5, 2.0, 0.0]);
    }

    #[test]
    fn commands_of_a_batch_count_one_by_one() {
        let command = |line: &'static str| ProgramCommand {
            namespace: 3,
            args: line.split(' ').map(Bytes::from).collect(),
        };
        let lines = ["RINGKV.BATCH a", "GET a", "INCR a", "OBJECT ENCODING a", "NOPE b", "NOPE b", "INCR"];
        let program = Program { slot: 0, watched: Vec::new(), commands: lines.map(command).to_vec() };
        let mut load = Load::new(Duration::ZERO);
        load.count(1, 0, &Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) });
        let Published { shards, hot_keys, .. } = load.tick(INTERVAL, [1].into_iter());
        assert_eq!((shards[0].reads, shards[0].writes), (1, 5));
        let found: Vec<_> =
            hot_keys.iter().map(|it| (it.namespace, &it.key[..], it.requests_per_s)).collect();
        assert_eq!(found, [(3, &b"a"[..], 3.0)]);
    }

    #[test]
    fn keys_of_one_shard_databases_count_apart() {
        let mut load = Load::new(Duration::ZERO);
        for (space, count) in [(Space::OneShard, 3), (Space::Sharded, 2)] {
            let incr = ProgramCommand { namespace: 0, args: vec!["INCR".into(), "a".into()] };
            let commands = space.directive().into_iter().chain(vec![incr; count]).collect();
            let program = Program { slot: 0, watched: Vec::new(), commands };
            load.count(1, 0, &Op::Execute { program, consistency: Access::Write(WriteConsistency::Strong) });
        }
        let hot_keys = load.tick(INTERVAL, [1].into_iter()).hot_keys;
        let found: Vec<_> = hot_keys.iter().map(|it| (it.space, it.requests_per_s)).collect();
        assert_eq!(found, [(Space::OneShard, 3.0), (Space::Sharded, 2.0)]);
    }

    #[test]
    fn core_is_busy_beyond_a_hundred_operations_per_second() {
        let mut load = Load::new(Duration::ZERO);
        let mut is_busy = |reads, second| {
            load.counts = vec![Counts { reads, writes: 0 }];
            load.is_busy(Duration::from_secs(second))
        };
        assert!((1..10).all(|second| !is_busy(90 * second, second)));
        assert_eq!([10, 11, 12].map(|second| is_busy(1_000_000, second)), [true, true, false]);
        let value = Some(net::types::Value { data: Bytes::from(vec![0; 8 << 20]), version: 1 });
        load.count_answer(&Answer::Value { value, freshness: None });
        assert!(load.is_busy(Duration::from_secs(20)), "one large answer");
    }
}
