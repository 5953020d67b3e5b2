//! The keys that the clients of a node cache, and the invalidations that wait for each. All cores share them.
//!
//! As in Redis, a key has no database here, and leaves the table with its invalidation. The keys of a client that has gone stay
//! until then too. A full table invalidates some keys although they have not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use bytes::Bytes;

use super::Options;
use crate::driver::messages::Bell;
use crate::frontends::redis::Row;
use crate::lock;
use crate::machine::directive::Space;
use crate::machine::early::hash;
use crate::width::{u64_of, usize_of};

/// The keys are in so many parts, each with a lock.
const PARTS: usize = 32;
/// Memory of a key in the table or in a notice, in addition to its bytes.
const KEY_BYTES: usize = 128;
/// Limit on the notices of a connection. Beyond it, its whole cache is invalidated instead.
const NOTICES_BYTES_MAX: usize = 1 << 20;
/// A connection that cannot take its notices is woken whenever they have grown by this much, so that it counts them.
const NOTICES_STEP_BYTES: usize = 16 << 10;
/// A part remembers only so much of the key that it has dropped, which is no longer counted.
const DROPPED_BYTES_MAX: usize = 256;

/// Something that a connection must look at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// The log entry with this index has changed a key; with 0, the table has dropped it.
    Changed(Bytes, u64),
    /// Any key may have changed.
    Lost,
    /// The node does not follow the changes, so whatever was cached since the last such notice may be stale.
    Blind,
    /// Another connection wants this one to send its invalidation: of some keys, or of all.
    Redirected(Option<Vec<Bytes>>),
    /// The connection has had no command for `idle-timeout`.
    Idle,
}

impl Notice {
    /// Returns its memory.
    pub fn bytes(&self) -> usize {
        match self {
            Notice::Changed(key, _) => KEY_BYTES + key.len(),
            Notice::Redirected(Some(keys)) => keys.iter().map(|key| KEY_BYTES + key.len()).sum(),
            _ => KEY_BYTES,
        }
    }
}

/// The notices for a connection.
#[derive(Debug, Default)]
pub(crate) struct Notices {
    has_any: AtomicBool,
    state: Mutex<(Vec<Notice>, usize, Option<Waker>)>,
}

impl Notices {
    /// Sets the task of the connection.
    pub(crate) fn wake_with(&self, waker: Option<Waker>) {
        lock(&self.state).2 = waker;
    }

    #[inline]
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    pub fn bytes(&self) -> usize {
        lock(&self.state).1
    }

    pub fn put(&self, notice: Notice) {
        let (notices, bytes, waker) = &mut *lock(&self.state);
        let steps = *bytes / NOTICES_STEP_BYTES;
        *bytes += notice.bytes();
        notices.push(notice);
        if *bytes > NOTICES_BYTES_MAX {
            let is_redirected = notices.iter().any(|it| matches!(it, Notice::Redirected(_)));
            *notices =
                [Notice::Lost].into_iter().chain(is_redirected.then_some(Notice::Redirected(None))).collect();
            *bytes = 0;
        }
        if !self.has_any.swap(true, Ordering::AcqRel) || *bytes / NOTICES_STEP_BYTES != steps {
            waker.iter().for_each(Waker::wake_by_ref);
        }
    }

    pub fn take(&self) -> Vec<Notice> {
        let (notices, bytes, _) = &mut *lock(&self.state);
        self.has_any.store(false, Ordering::Release);
        *bytes = 0;
        std::mem::take(notices)
    }
}

/// A key, and the id of a client that caches it.
type Cached = (Space, Bytes, u64);

#[derive(Debug, Default)]
struct Part {
    keys: BTreeSet<Cached>,
    bytes: usize,
    /// The key that was last dropped for room.
    dropped: Cached,
}

#[derive(Debug, Default)]
struct Clients {
    all: BTreeMap<u64, (Arc<Row>, Options)>,
    prefixes: BTreeMap<(Space, Bytes), BTreeSet<u64>>,
}

/// The table of a node.
#[derive(Debug, Default)]
pub(crate) struct Table {
    clients: Mutex<Clients>,
    parts: [Mutex<Part>; PARTS],
    /// True while the node gets every change.
    pub is_following: AtomicBool,
    /// Rings for each new client.
    pub demand: Bell,
}

impl Part {
    fn remove(&mut self, cached: &Cached) {
        self.bytes -= if self.keys.remove(cached) { KEY_BYTES + cached.1.len() } else { 0 };
    }
}

impl Table {
    /// Adds a client, or replaces its options.
    pub(super) fn enter(&self, row: &Arc<Row>, space: Space, options: &Options) {
        let mut clients = lock(&self.clients);
        for prefix in &options.prefixes {
            clients.prefixes.entry((space, prefix.clone())).or_default().insert(row.id);
        }
        clients.all.insert(row.id, (row.clone(), options.clone()));
        self.demand.ring();
    }

    pub fn leave(&self, id: u64) {
        let mut clients = lock(&self.clients);
        if clients.all.remove(&id).is_some_and(|(_, options)| options.is_broadcast) {
            clients.prefixes.retain(|_, ids| !(ids.remove(&id) && ids.is_empty()));
        }
    }

    /// Returns the numbers of clients, of their keys, and of their prefixes.
    pub fn counts(&self) -> [usize; 3] {
        let keys = self.parts.iter().map(|part| lock(part).keys.len()).sum();
        let clients = lock(&self.clients);
        [clients.all.len(), keys, clients.prefixes.len()]
    }

    /// Notes that a client is about to read a key.
    pub fn add(&self, id: u64, space: Space, key: Bytes, bytes_max: u64) {
        let (mut part, bytes, mut dropped) = (lock(self.part(&key)), KEY_BYTES + key.len(), Vec::new());
        part.bytes += if part.keys.insert((space, key, id)) { bytes } else { 0 };
        while part.bytes > usize_of(bytes_max) / PARTS {
            let next = part.keys.range((Bound::Excluded(&part.dropped), Bound::Unbounded)).next();
            let cached = next.or(part.keys.first()).expect("keys have these bytes").clone();
            part.remove(&cached);
            let (space, key, id) = &cached;
            part.dropped = (*space, Bytes::copy_from_slice(&key[..key.len().min(DROPPED_BYTES_MAX)]), *id);
            dropped.push(cached);
        }
        drop(part);
        for (_, key, id) in dropped {
            lock(&self.clients)
                .all
                .get(&id)
                .into_iter()
                .for_each(|it| it.0.notices.put(Notice::Changed(key.clone(), 0)));
        }
    }

    /// Tells the clients of a key that the entry with this index has changed it.
    pub(crate) fn on_change(&self, space: Space, key: &[u8], index: u64) {
        let (key, clients) = (Bytes::copy_from_slice(key), lock(&self.clients));
        let mut part = lock(self.part(&key));
        let cached = part.keys.range((space, key.clone(), 0)..=(space, key.clone(), u64::MAX));
        let mut ids = Vec::from_iter(cached.map(|(.., id)| *id));
        // A client that is not told of its own write keeps its key.
        for id in ids.iter().filter(|id| clients.all.get(id).is_none_or(|(_, options)| !options.skips_own)) {
            part.remove(&(space, key.clone(), *id));
        }
        drop(part);
        let matching =
            clients.prefixes.iter().filter(|((of, prefix), _)| *of == space && key.starts_with(prefix));
        ids.extend(matching.flat_map(|(_, ids)| ids));
        for (row, _) in ids.iter().filter_map(|id| clients.all.get(id)) {
            row.notices.put(Notice::Changed(key.clone(), index));
        }
    }

    /// Gives a notice to all clients. Returns false if there is none, and then frees the keys.
    pub(crate) fn tell_all(&self, notice: Option<&Notice>) -> bool {
        let clients = lock(&self.clients);
        if let Some(notice) = notice {
            clients.all.values().for_each(|(row, _)| row.notices.put(notice.clone()));
        }
        if clients.all.is_empty() {
            self.parts.iter().for_each(|part| *lock(part) = Part::default());
        }
        !clients.all.is_empty()
    }

    fn part(&self, key: &[u8]) -> &Mutex<Part> {
        &self.parts[usize_of(hash(key) % u64_of(PARTS))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontends::redis::Registry;

    #[test]
    fn table_keeps_nothing_of_a_key_that_is_too_long_for_it() {
        let (table, key) = (Table::default(), Bytes::from(vec![b'k'; 1 << 20]));
        table.add(1, Space::Sharded, key.clone(), 1 << 20);
        assert!(key.is_unique());
    }

    #[test]
    fn full_table_invalidates_what_it_drops_and_many_notices_become_one() {
        let (table, row) = (Table::default(), Registry::default().enter(String::new(), String::new(), 0, 0));
        table.enter(&row, Space::Sharded, &Options::default());
        let add = |number: u32| table.add(row.id, Space::Sharded, number.to_string().into(), 64 << 10);
        (0..2_000).for_each(add);
        let [_, kept, _] = table.counts();
        assert!(kept < 512 && kept + row.notices.take().len() == 2_000, "{kept}");
        (2_000..20_000).for_each(add);
        assert!(row.notices.bytes() <= NOTICES_BYTES_MAX && row.notices.take()[0] == Notice::Lost);
    }
}
