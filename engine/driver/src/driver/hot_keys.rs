//! The busiest keys of a core, from a sample of its requests.
//!
//! The distance between two samples is random, so that no pattern of a client hides a key. Its mean follows the load: a
//! quiet core looks at every request, and a busy one at a few hundred per second. The samples go into a table of fixed size,
//! by the Space-Saving algorithm: a new key replaces the lightest one and inherits its weight. So a key stays in the table
//! if it has more than one in `TABLE_KEYS` of the requests.

use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::machine::directive::Space;
use crate::width::{u64_of, usize_of};

const TABLE_KEYS: usize = 128;
/// Length to which keys are cut.
const KEY_BYTES_MAX: usize = 128;
/// Number of samples between two ticks under a steady load.
const SAMPLES_PER_TICK: u64 = 256;
/// Time after which a new table is begun. Rates cover that table and the one before it.
const TABLE_TIME: Duration = Duration::from_secs(10);
/// Number of keys that a core, and a node, reports.
const REPORTED_KEYS: usize = 20;

/// A key with many requests.
#[derive(Clone, Debug, PartialEq)]
pub struct HotKey {
    pub shard: u32,
    pub space: Space,
    pub namespace: u8,
    /// The key, or its beginning.
    pub key: Vec<u8>,
    pub is_truncated: bool,
    pub requests_per_s: f64,
}

/// Samples the keys of one core. Call [`Sampler::is_due`] for each request, and [`Sampler::tick`] every second.
pub(super) struct Sampler {
    /// Number of requests before the next sample.
    skip: u64,
    /// The mean distance between two samples.
    period: u64,
    /// Number of samples since the last tick, and of the requests that they stand for.
    samples: u64,
    requests: u64,
    random: SplitMix64,
    current: Table,
    previous: Table,
}

#[derive(Default)]
struct Table {
    begun: Duration,
    entries: Vec<Entry>,
}

struct Entry {
    id: KeyId,
    shard: u32,
    key: Vec<u8>,
    /// Number of samples since the key entered the table, and of the requests that they stand for.
    samples: u64,
    requests: u64,
    /// The weight of the key that this one replaced.
    inherited: u64,
}

/// Tells keys apart whose beginnings are equal.
#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyId {
    checksum: u32,
    space: Space,
    namespace: u8,
    length: usize,
}

impl Sampler {
    /// Creates a sampler; `now` is the time since the start of the process.
    pub fn new(now: Duration) -> Sampler {
        let table = || Table { begun: now, entries: Vec::new() };
        let random = SplitMix64::seed_from_u64(now.subsec_nanos().into());
        Sampler { skip: 0, period: 1, samples: 0, requests: 0, random, current: table(), previous: table() }
    }

    /// Counts a request. Returns true if it must be passed to [`Sampler::take`].
    pub fn is_due(&mut self) -> bool {
        let is_due = self.skip == 0;
        self.skip = self.skip.saturating_sub(1);
        is_due
    }

    /// Takes a request as a sample. One of its keys, chosen at random, stands for all of them.
    pub fn take<'a>(
        &mut self,
        shard: u32,
        space: Space,
        namespace: u8,
        mut keys: impl ExactSizeIterator<Item = &'a [u8]>,
    ) {
        let count = u64_of(keys.len());
        let chosen = self.random.next_u64() % count.max(1);
        if let Some(key) = keys.nth(usize_of(chosen)) {
            self.current.add(shard, space, namespace, key, self.period * count);
        }
        self.samples += 1;
        self.requests += self.period;
        // A sudden load must not be sampled at the rate of a quiet core until the next tick.
        if self.samples.is_multiple_of(2 * SAMPLES_PER_TICK) {
            self.period *= 2;
        }
        self.draw();
    }

    /// Adapts the sampling to the load. Returns the busiest keys, the busiest first.
    pub fn tick(&mut self, now: Duration) -> Vec<HotKey> {
        self.period = (self.requests / SAMPLES_PER_TICK).max(1);
        (self.samples, self.requests) = (0, 0);
        self.draw();
        if now.saturating_sub(self.current.begun) >= TABLE_TIME {
            self.previous = std::mem::replace(&mut self.current, Table { begun: now, entries: Vec::new() });
        }
        let (current, previous) = (&self.current, &self.previous);
        let continued = current.entries.iter().map(|entry| (entry, previous.find(entry.id, &entry.key)));
        let ended = previous.entries.iter().filter(|entry| current.find(entry.id, &entry.key).is_none());
        let mut keys = Vec::new();
        for (entry, earlier) in continued.chain(ended.map(|entry| (entry, None))) {
            let (samples, requests) = earlier.map_or((0, 0), |it| (it.samples, it.requests));
            // Under an even load, every sample is of another key, and says nothing about it.
            if entry.samples + samples > 1 {
                keys.push(HotKey {
                    shard: entry.shard,
                    space: entry.id.space,
                    namespace: entry.id.namespace,
                    key: entry.key.clone(),
                    is_truncated: entry.id.length > entry.key.len(),
                    requests_per_s: per_second(entry.requests + requests, now.saturating_sub(previous.begun)),
                });
            }
        }
        busiest(keys)
    }

    fn draw(&mut self) {
        self.skip = self.random.next_u64() % (2 * self.period - 1);
    }
}

impl Table {
    fn find(&self, id: KeyId, key: &[u8]) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.id == id && entry.key == key)
    }

    fn add(&mut self, shard: u32, space: Space, namespace: u8, key: &[u8], requests: u64) {
        let id = KeyId { checksum: crc32c::crc32c(key), space, namespace, length: key.len() };
        let key = &key[..key.len().min(KEY_BYTES_MAX)];
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.id == id && entry.key == key) {
            entry.shard = shard;
            entry.samples += 1;
            entry.requests += requests;
            return;
        }
        let new = Entry { id, shard, key: key.to_vec(), samples: 1, requests, inherited: 0 };
        if self.entries.len() < TABLE_KEYS {
            self.entries.push(new);
        } else if let Some(lightest) = self.entries.iter_mut().min_by_key(|it| it.inherited + it.requests) {
            *lightest = Entry { inherited: lightest.inherited + lightest.requests, ..new };
        }
    }
}

/// Returns the [`REPORTED_KEYS`] busiest keys, the busiest first.
pub(super) fn busiest(mut keys: Vec<HotKey>) -> Vec<HotKey> {
    keys.sort_by(|one, other| other.requests_per_s.total_cmp(&one.requests_per_s));
    keys.truncate(REPORTED_KEYS);
    keys
}

/// Returns a rate with one decimal place. A time below one second counts as one second.
pub(super) fn per_second(count: u64, time: Duration) -> f64 {
    (count as f64 / time.as_secs_f64().max(1.0) * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Sends `rate` requests in each of these seconds. Returns the last report, and the number of samples.
    fn run(
        sampler: &mut Sampler,
        seconds: Range<u64>,
        rate: u64,
        key_of: impl Fn(u64) -> String,
    ) -> (Vec<HotKey>, u64) {
        let (mut report, mut samples) = (Vec::new(), 0);
        for second in seconds {
            for number in second * rate..(second + 1) * rate {
                if sampler.is_due() {
                    sampler.take(1, Space::Sharded, 0, [key_of(number).as_bytes()].into_iter());
                    samples += 1;
                }
            }
            report = sampler.tick(Duration::from_secs(second + 1));
        }
        (report, samples)
    }

    #[test]
    fn hot_keys_stand_out_among_millions() {
        let mut sampler = Sampler::new(Duration::ZERO);
        let key_of = |number: u64| match number % 20 {
            0..4 => "hot".to_owned(),
            4 => "warm".to_owned(),
            _ => number.to_string(),
        };
        let (report, samples) = run(&mut sampler, 0..15, 200_000, key_of);
        let keys: Vec<&[u8]> = report.iter().map(|it| &it.key[..]).collect();
        assert_eq!(keys, [&b"hot"[..], b"warm"]);
        assert!((32_000.0..48_000.0).contains(&report[0].requests_per_s), "{report:?}");
        assert!((7_000.0..13_000.0).contains(&report[1].requests_per_s), "{report:?}");
        assert!(samples < 10_000, "{samples}");
        assert_eq!(sampler.current.entries.len(), TABLE_KEYS);
    }

    #[test]
    fn quiet_core_counts_exactly_and_forgets() {
        let mut sampler = Sampler::new(Duration::ZERO);
        run(&mut sampler, 0..1, 100_000, |_| "earlier".to_owned());
        let (report, _) = run(&mut sampler, 1..25, 3, |_| "now".to_owned());
        let now = HotKey {
            shard: 1,
            space: Space::Sharded,
            namespace: 0,
            key: b"now".to_vec(),
            is_truncated: false,
            requests_per_s: 3.0,
        };
        assert_eq!(report, [now]);
    }

    #[test]
    fn long_keys_are_cut_but_counted_apart() {
        let key_of = |number: u64| format!("{}{}", "k".repeat(1000), number % 4 / 3);
        let (report, _) = run(&mut Sampler::new(Duration::ZERO), 0..1, 8, key_of);
        let found: Vec<_> =
            report.iter().map(|it| (it.key.len(), it.is_truncated, it.requests_per_s)).collect();
        assert_eq!(found, [(KEY_BYTES_MAX, true, 6.0), (KEY_BYTES_MAX, true, 2.0)]);
    }
}
