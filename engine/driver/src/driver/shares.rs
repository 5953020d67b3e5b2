//! Divides the budgets of a node between its cores by their use, so that one busy shard can have all of them.
//!
//! Each core publishes its use twice per tick, and reads that of the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use raft::Nanos;

use super::meter::{PerCore, micros};
use crate::width::u64_of;

/// The number of periods over which rates are averaged.
const PERIODS: u64 = 8;
/// A core counts as writing from this part of an equal share on.
const WRITING_PART: u64 = 4;

/// What one core uses.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(super) struct Use {
    history_bytes: AtomicU64,
    log_bytes_per_s: AtomicU64,
    log_busy_percent: AtomicU64,
}

/// The totals of a core's log at one time.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    pub at: Instant,
    pub history_bytes: u64,
    pub log_bytes: u64,
    pub log_busy: Nanos,
}

/// One core's view of the uses of all.
pub(super) struct Shares {
    own: Arc<Use>,
    others: Vec<Arc<Use>>,
    cores: u64,
    last: Option<Reading>,
}

fn read(number: &AtomicU64) -> u64 {
    number.load(Ordering::Relaxed)
}

impl Shares {
    pub fn new(uses: &PerCore<Use>, cores: u32) -> Shares {
        Shares { own: uses.add(), others: Vec::new(), cores: cores.into(), last: None }
    }

    /// Publishes the use of this core since the last reading.
    pub fn publish(&mut self, uses: &PerCore<Use>, now: Reading) {
        // The other cores may have started later.
        if u64_of(self.others.len()) + 1 < self.cores {
            self.others = uses.all().into_iter().filter(|other| !Arc::ptr_eq(other, &self.own)).collect();
        }
        self.own.history_bytes.store(now.history_bytes, Ordering::Relaxed);
        let Some(last) = self.last.replace(now) else { return };
        let us = micros(now.at - last.at).max(1);
        let rates = [
            (&self.own.log_bytes_per_s, (now.log_bytes - last.log_bytes) * 1_000_000 / us),
            (&self.own.log_busy_percent, (now.log_busy.since(last.log_busy).0 / 10 / us).min(100)),
        ];
        rates.iter().for_each(|(mean, new)| {
            mean.store((read(mean) * (PERIODS - 1) + new) / PERIODS, Ordering::Relaxed)
        });
    }

    /// Returns the mean number of busy logs, in percent.
    pub fn crowd_percent(&self) -> u64 {
        self.others.iter().chain([&self.own]).map(|it| read(&it.log_busy_percent)).sum()
    }

    /// Returns the space for this core's history: what the others leave of theirs, in addition to its equal share.
    pub fn history_bytes(&self, equal_bytes: u64) -> u64 {
        let used: u64 = self.others.iter().map(|it| read(&it.history_bytes)).sum();
        equal_bytes.saturating_mul(self.cores).saturating_sub(used).max(equal_bytes)
    }

    /// Divides a rate of writes equally between this core and the others that write.
    pub fn bytes_per_s(&self, of_node: u64) -> u64 {
        let writes = |it: &&Arc<Use>| read(&it.log_bytes_per_s) >= of_node / self.cores / WRITING_PART;
        of_node / (1 + u64_of(self.others.iter().filter(writes).count()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn busy_cores_get_the_shares_of_idle_ones() {
        let (uses, start) = (PerCore::default(), Instant::now());
        let mut cores = [(); 8].map(|()| Shares::new(&uses, 8));
        for (second, (core, is_busy)) in
            (0..50).flat_map(|second| (0..8).map(move |core| (second, (core, core < 2))))
        {
            let busy = second * u64::from(is_busy);
            let (at, log_busy) = (start + Duration::from_secs(second), Nanos::from_millis(1_000 * busy));
            cores[core]
                .publish(&uses, Reading { at, history_bytes: 10 * busy, log_bytes: 500 * busy, log_busy });
        }
        assert_eq!([0, 7].map(|core| cores[core].history_bytes(100)), [310, 100]);
        assert_eq!([0, 7].map(|core| cores[core].bytes_per_s(1_200)), [600, 400]);
        assert!((180..=200).contains(&cores[7].crowd_percent()));
    }
}
