//! One budget for the young values of all databases of a node. When it is nearly used up, a thread flushes the database
//! that has the most. Values that stay in the log have a lower limit of their own: their flush is cheap, and lets the
//! log shrink.
//!
//! Under an even load, the databases are flushed in turn, each at twice its share of the budget. So the log must keep
//! about twice the budget, and a restart replays about the budget.
//!
//! If several databases are due, a node with many cores flushes them in parallel.
//!
//! The same thread gives the unused part of the budget to the caches, and divides their memory. It also measures the work that its
//! flushes have left to the compactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::caches::Caches;
use super::config::RocksConfig;
use super::live::Live;
use super::members::{Member, Members};
use crate::host::background;
use crate::store::StoreError;
use crate::store::young::Young;
use crate::width::usize_of;

/// Share of the budget for young values. The rest is for the memtables that are being flushed.
const YOUNG_SHARE: (usize, usize) = (7, 8);
/// Growth of the young values between two checks, as a fraction of the budget.
const LOOK: usize = 64;
/// Time between two divisions of the caches' memory.
const DIVIDE_PAUSE: Duration = Duration::from_secs(1);
/// In the order of flushes, each database counts as up to this many percent larger, by its phase.
const PHASE_PERCENT: u64 = 20;

/// The budget of the databases.
pub(super) struct Budget {
    /// Size of all young values.
    bytes: Arc<AtomicUsize>,
    backlog: Arc<[AtomicU64; 2]>,
    look_bytes: usize,
    wake: SyncSender<()>,
}

/// The thread that flushes.
struct Flusher {
    members: Members,
    caches: Caches,
    bytes: Arc<AtomicUsize>,
    /// See [`RocksShared::compaction_backlog`](super::RocksShared::compaction_backlog).
    backlog: Arc<[AtomicU64; 2]>,
    /// Limits on all young values, on the backlog of one database, and on all that stay in the log.
    all_max: usize,
    one_max: usize,
    logged_max: usize,
    /// Limit on the concurrent flushes.
    threads: usize,
}

impl Budget {
    /// Starts the thread. It ends when this is dropped.
    pub(super) fn start(
        config: &RocksConfig,
        logged_max: usize,
        threads: usize,
        members: Members,
        caches: Caches,
    ) -> io::Result<Budget> {
        let (wake, woken) = sync_channel(1);
        let (bytes, backlog) = (Arc::<AtomicUsize>::default(), Arc::<[AtomicU64; 2]>::default());
        let (all_max, one_max) = (Budget::young_bytes_max(config), config.memtable_bytes);
        let mut flusher = Flusher {
            members,
            caches,
            bytes: Arc::clone(&bytes),
            backlog: Arc::clone(&backlog),
            all_max,
            one_max,
            logged_max,
            threads,
        };
        thread::Builder::new().name("store-flush".to_owned()).spawn(move || flusher.work(&woken))?;
        let look_bytes = (config.memtables_bytes.min(logged_max.saturating_mul(2)) / LOOK).max(1);
        Ok(Budget { bytes, backlog, look_bytes, wake })
    }

    /// Returns the size of the young values from which they are flushed.
    pub(super) fn young_bytes_max(config: &RocksConfig) -> usize {
        config.memtables_bytes / YOUNG_SHARE.1 * YOUNG_SHARE.0
    }

    /// Returns the size of all young values.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn compaction_backlog(&self) -> (u64, u64) {
        self.backlog.each_ref().map(|figure| figure.load(Ordering::Relaxed)).into()
    }

    /// Records a new size of one database's young values. Does not block.
    pub(super) fn resize(&self, before: usize, after: usize) {
        let all = self.bytes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        if (all - before + after) / self.look_bytes > all / self.look_bytes {
            // If the channel is full, the thread checks again anyway.
            let _ = self.wake.try_send(());
        }
    }
}

impl Flusher {
    fn work(&mut self, woken: &Receiver<()>) {
        let mut divided = Instant::now();
        while woken.recv_timeout(DIVIDE_PAUSE) != Err(RecvTimeoutError::Disconnected) {
            let members = self.members.all();
            if divided.elapsed() >= DIVIDE_PAUSE {
                let sum =
                    |bytes: fn(&Live) -> u64| members.iter().filter_map(|member| member.with(bytes)).sum();
                self.caches.values.forget_retired();
                // The first flush into value files already needs the memory.
                let in_value_files = sum(|live| live.value_bytes() + u64::from(live.separates()));
                self.caches.values.divide(sum(Live::blob_bytes), in_value_files);
                self.caches.follow_load();
                super::tables::close_unused();
                let backlogs = Vec::from_iter(
                    members.iter().filter_map(|member| member.with(Live::compaction_backlog)?),
                );
                for (position, most) in self.backlog.iter().enumerate() {
                    most.store(backlogs.iter().map(|it| it[position]).max().unwrap_or(0), Ordering::Relaxed);
                }
                divided = Instant::now();
            }
            self.caches.resize(self.all_max.saturating_sub(self.bytes.load(Ordering::Relaxed)));
            self.flush(largest(&members, Young::bytes, self.all_max, usize::MAX));
            self.flush(largest(&members, Young::backlog_bytes, usize::MAX, self.one_max));
            self.flush(largest(&members, Young::logged_bytes, self.logged_max, usize::MAX));
        }
    }

    fn flush(&self, members: Vec<&Member>) {
        background::for_each(self.threads, members, |member| match member.with(Live::begin_flush) {
            None | Some(Ok(()) | Err(StoreError::Destroyed { .. } | StoreError::NoSpace { .. })) => {}
            // The log keeps the values. When it or the memory reaches its limit, another flush gets the same error.
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot start flushing a state machine; check the disk")
            }
        });
    }
}

/// Returns the databases with the most young values by `measure`, so many that the others are within the limits.
fn largest(
    members: &[Arc<Member>],
    measure: fn(&Young) -> usize,
    all_max: usize,
    one_max: usize,
) -> Vec<&Member> {
    let size = |member: &Member| member.with(|live| live.young_bytes(measure));
    let mut sizes: Vec<_> = members.iter().filter_map(|member| Some((size(member)?, member))).collect();
    sizes.sort_unstable_by_key(|(bytes, member)| {
        (*bytes > one_max, bytes * usize_of(100 + member.phase % PHASE_PERCENT))
    });
    let mut all: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
    let mut due = Vec::new();
    while let Some((bytes, member)) = sizes.pop().filter(|(bytes, _)| *bytes > one_max || all > all_max) {
        all -= bytes;
        due.push(member.as_ref());
    }
    due
}
