//! One budget for the young values of all databases of a node. When it is nearly used up, a thread flushes the database
//! that has the most.
//!
//! Under an even load, the databases are flushed in turn, each at twice its share of the budget. So the log must keep
//! about twice the budget, and a restart replays about the budget.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::{io, thread};

use super::config::RocksConfig;
use super::live::Live;
use super::tidy::lock;
use crate::store::StoreError;

/// Share of the budget for young values. The rest is for the memtables that are being flushed.
const YOUNG_SHARE: (usize, usize) = (7, 8);
/// Growth of the young values between two checks, as a fraction of the budget.
const LOOK: usize = 64;

/// A database, and whether the thread may use it. That flag is locked while it does.
struct Member(Weak<Live>, Mutex<bool>);

impl Member {
    fn with<T>(&self, work: impl FnOnce(&Live) -> T) -> Option<T> {
        let is_member = lock(&self.1);
        is_member.then(|| self.0.upgrade()).flatten().map(|live| work(&live))
    }
}

type Databases = Mutex<Vec<Arc<Member>>>;

/// The budget and the databases that share it.
pub(super) struct Budget {
    /// Size of all young values.
    bytes: AtomicUsize,
    look_bytes: usize,
    databases: Arc<Databases>,
    wake: SyncSender<()>,
}

impl Budget {
    /// Starts the thread. It ends when this is dropped.
    pub(super) fn start(config: &RocksConfig) -> io::Result<Budget> {
        let (wake, woken) = sync_channel(1);
        let databases = Arc::<Databases>::default();
        let (all_max, one_max) =
            (config.memtables_bytes / YOUNG_SHARE.1 * YOUNG_SHARE.0, config.memtable_bytes);
        let watched = Arc::clone(&databases);
        thread::Builder::new().name("store-flush".to_owned()).spawn(move || {
            for () in woken {
                let members = lock(&watched).clone();
                flush_largest(&members, all_max, one_max);
            }
        })?;
        let look_bytes = (config.memtables_bytes / LOOK).max(1);
        Ok(Budget { bytes: AtomicUsize::new(0), look_bytes, databases, wake })
    }

    /// Adds a database.
    pub(super) fn enter(&self, live: &Arc<Live>) {
        let mut databases = lock(&self.databases);
        databases.retain(|known| known.0.strong_count() > 0);
        databases.push(Arc::new(Member(Arc::downgrade(live), Mutex::new(true))));
    }

    /// Removes a database. Afterwards the thread has no reference that would keep it open.
    pub(super) fn leave(&self, live: &Arc<Live>) {
        let member =
            lock(&self.databases).iter().find(|known| known.0.as_ptr() == Arc::as_ptr(live)).cloned();
        *lock(&member.expect("an open database has entered").1) = false;
    }

    /// Returns the size of all young values.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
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

/// Starts flushes of the databases with the most young values, until the others are within the limits.
fn flush_largest(members: &[Arc<Member>], all_max: usize, one_max: usize) {
    let mut sizes: Vec<_> =
        members.iter().filter_map(|member| Some((member.with(Live::young_bytes)?, member))).collect();
    sizes.sort_unstable_by_key(|(bytes, _)| *bytes);
    let mut all: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
    while let Some((bytes, member)) = sizes.pop().filter(|(bytes, _)| *bytes > one_max || all > all_max) {
        all -= bytes;
        match member.with(Live::begin_flush) {
            None | Some(Ok(()) | Err(StoreError::Destroyed { .. } | StoreError::NoSpace { .. })) => {}
            // The log keeps the values. When it or the memory reaches its limit, another flush gets the same error.
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot start flushing a state machine; check the disk")
            }
        }
    }
}
