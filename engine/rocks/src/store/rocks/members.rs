//! The open databases of a node, for its background threads.

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use super::live::Live;
use super::tidy::lock;
use super::value_files;

/// A database that may be closed at any time.
pub(super) struct Member {
    live: Weak<Live>,
    /// False after the database has left. Locked for reading while a thread uses it.
    is_member: RwLock<bool>,
    /// A random number. Replicas of a shard see the same writes; this makes them work at different times.
    pub phase: u64,
    /// Size of the young values that the collector has stored since it last began a flush.
    pub unflushed_bytes: AtomicUsize,
}

impl Member {
    /// Works on the database, unless it was closed. Closing waits for the work.
    pub fn with<T>(&self, work: impl FnOnce(&Live) -> T) -> Option<T> {
        let is_member = self.is_member.read().unwrap_or_else(PoisonError::into_inner);
        is_member.then(|| self.live.upgrade()).flatten().map(|live| work(&live))
    }
}

/// The databases. Clones refer to the same list.
#[derive(Clone, Default)]
pub(super) struct Members(Arc<Mutex<Vec<Arc<Member>>>>);

impl Members {
    pub fn enter(&self, live: &Arc<Live>) {
        let mut members = lock(&self.0);
        members.retain(|known| known.live.strong_count() > 0);
        let (live, phase) = (Arc::downgrade(live), value_files::random());
        let (is_member, unflushed_bytes) = (RwLock::new(true), AtomicUsize::new(0));
        members.push(Arc::new(Member { live, is_member, phase, unflushed_bytes }));
    }

    /// Removes a database. Afterwards no thread has a reference that would keep it open.
    pub fn leave(&self, live: &Arc<Live>) {
        let member = lock(&self.0).iter().find(|known| known.live.as_ptr() == Arc::as_ptr(live)).cloned();
        let member = member.expect("an open database has entered");
        *member.is_member.write().unwrap_or_else(PoisonError::into_inner) = false;
    }

    pub fn all(&self) -> Vec<Arc<Member>> {
        lock(&self.0).clone()
    }
}
