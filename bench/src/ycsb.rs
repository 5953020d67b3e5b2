//! The core workloads of YCSB (Cooper et al., "Benchmarking cloud serving systems with YCSB", SoCC 2010).
//!
//! Invariant: workload D reads a key only after its insert and all earlier ones were acknowledged.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::ValueEnum;

/// The exponent of YCSB's Zipf distributions.
pub const EXPONENT: f64 = 0.99;
/// YCSB draws among this many ranks, whatever the number of keys.
const RANKS: f64 = 10_000_000_001.0;
/// The sum of the weights of all ranks.
const ZETA: f64 = 26.469_028_201_783_02;

/// The workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Mix {
    /// Half reads, half updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// Only reads.
    C,
    /// 95 % reads that prefer the newest keys, 5 % inserts.
    D,
    /// 95 % scans. It is parsed only to be refused with a reason.
    #[value(hide = true)]
    E,
    /// Half reads, half read-modify-writes: a read, and then an unconditional write of the same key.
    F,
}

impl Mix {
    /// Returns the share of the requests that only read.
    pub fn read_ratio(self) -> f64 {
        match self {
            Self::A | Self::F => 0.5,
            Self::B | Self::D | Self::E => 0.95,
            Self::C => 1.0,
        }
    }
}

/// YCSB's scrambled Zipf distribution: it draws one of 10¹⁰ ranks, and hashes that to a key.
///
/// This is flatter than a Zipf distribution over the keys: the most frequent key gets 3.8 % of the requests,
/// and among a million keys about 40 % of them are spread evenly. The ranks come from the approximation that
/// YCSB uses (Gray et al., "Quickly generating billion-record synthetic databases", SIGMOD 1994).
#[derive(Debug)]
pub struct Scrambled {
    keys: u64,
    /// The sum of the weights of the first two ranks.
    zeta_two: f64,
    eta: f64,
}

impl Scrambled {
    /// Creates the distribution over `keys` keys, at least one.
    pub fn new(keys: u64) -> Self {
        let zeta_two = 1.0 + 0.5_f64.powf(EXPONENT);
        Self { keys, zeta_two, eta: (1.0 - (2.0 / RANKS).powf(1.0 - EXPONENT)) / (1.0 - zeta_two / ZETA) }
    }

    /// Maps a uniform draw from `[0, 1)` to a key.
    pub fn key_number(&self, unit: f64) -> u64 {
        let rank = if unit * ZETA < self.zeta_two {
            u64::from(unit * ZETA >= 1.0)
        } else {
            // The cast rounds down, as YCSB does.
            (RANKS * (self.eta * (unit - 1.0) + 1.0).powf(1.0 / (1.0 - EXPONENT))) as u64
        };
        hash(rank) % self.keys
    }
}

/// Returns the magnitude of FNV-1a as a signed number, as YCSB computes it in Java.
fn hash(rank: u64) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    rank.to_le_bytes().into_iter().fold(0xcbf2_9ce4_8422_2325_u64, step).cast_signed().unsigned_abs()
}

/// The inserts of all threads, numbered from 0.
#[derive(Debug, Default)]
pub struct Inserts {
    state: Mutex<State>,
    /// The first insert that is not acknowledged. Reads get it without the lock.
    readable: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    unacknowledged: BTreeSet<u64>,
    /// Unacknowledged inserts that are not in flight.
    failed: Vec<u64>,
}

impl Inserts {
    /// Returns the number of an insert to send. A failed one is repeated first, so that the keys have no gap.
    pub fn begin(&self) -> u64 {
        let mut state = self.state.lock().expect("no thread panics with the lock");
        if let Some(number) = state.failed.pop() {
            return number;
        }
        let number = state.next;
        state.next += 1;
        state.unacknowledged.insert(number);
        number
    }

    /// Records the outcome of an insert.
    pub fn finish(&self, number: u64, is_acknowledged: bool) {
        let mut state = self.state.lock().expect("no thread panics with the lock");
        if is_acknowledged {
            state.unacknowledged.remove(&number);
            self.readable
                .store(state.unacknowledged.first().copied().unwrap_or(state.next), Ordering::Release);
        } else {
            state.failed.push(number);
        }
    }

    /// Returns the number of inserts that were acknowledged without a gap.
    pub fn readable(&self) -> u64 {
        self.readable.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_gives_the_first_keys_of_ycsb() {
        assert_eq!([0, 1].map(hash), [6_284_781_860_667_377_211, 8_517_097_267_634_966_620]);
    }

    /// `tools/compare` has the same distribution for RocksDB and etcd, with the same numbers in their tests.
    #[test]
    fn scrambled_keys_are_those_of_the_other_generators() {
        let scrambled = Scrambled::new(1_000_000);
        assert_eq!(
            [0.0, 0.05, 0.1, 0.5, 0.7].map(|unit| scrambled.key_number(unit)),
            [377_211, 966_620, 995_587, 280_260, 418_938]
        );
    }

    #[test]
    fn reads_wait_for_all_earlier_inserts() {
        let inserts = Inserts::default();
        assert_eq!([inserts.begin(), inserts.begin(), inserts.begin()], [0, 1, 2]);
        inserts.finish(2, true);
        assert_eq!(inserts.readable(), 0);
        inserts.finish(1, false);
        inserts.finish(0, true);
        assert_eq!((inserts.readable(), inserts.begin()), (1, 1), "the failed insert is repeated");
        inserts.finish(1, true);
        assert_eq!((inserts.readable(), inserts.begin()), (3, 3));
    }
}
