//! The keys that the clients of a node cache, and the notices that wait for each. All cores share them.
//!
//! As in Redis, a key has no database here. Its connection removes it when it sends the invalidation. The keys of a client that has
//! gone stay until their next change. A full table invalidates some keys although they have not changed.
//!
//! Invariant: a key leaves the table in any other way only with a [`Notice::Dropped`]. So the node can always name a client's keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::keys::changes::Mark;
use net::map::SlotRange;

use super::Options;
use crate::driver::messages::Bell;
use crate::driver::messages::progress::Progress;
use crate::frontends::redis::Row;
use crate::lock;
use crate::machine::directive::Space;
use crate::machine::early::hash;
use crate::width::{u64_of, usize_of};

/// Time for which `CLIENT TRACKING ON` waits for the watch.
pub(crate) const START_MAX: Duration = Duration::from_secs(2);
/// The keys are in so many parts, each with a lock.
const PARTS: usize = 32;
/// Memory of a key in the table or in a notice, in addition to its bytes.
pub(super) const KEY_BYTES: usize = 128;
/// Limit on the notices of a connection, as on the messages of a subscriber. Beyond it, the connection is closed.
pub(super) const NOTICES_BYTES_MAX: usize = 32 << 20;
/// A connection with more notices gets only one further notice for each key.
const BEHIND_BYTES: usize = 256 << 10;
/// A connection that cannot take its notices is woken whenever they have grown by this much, so that it counts them.
const NOTICES_STEP_BYTES: usize = 16 << 10;
/// A part remembers only so much of the key that it has dropped, which is no longer counted.
const DROPPED_BYTES_MAX: usize = 256;

/// The change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub key: Bytes,
    pub namespace: u8,
    /// The owner slot.
    pub slot: u16,
    /// The index of its log entry, and the slots of its shard. `None` for an expiry, which is no client's write.
    pub entry: Option<(u64, SlotRange)>,
}

/// Something that a connection must look at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    Changed(Change),
    /// The table no longer has this key.
    Dropped(Bytes),
    /// For `BCAST`: a database was flushed.
    Flushed,
    /// The node cannot name the keys that may have changed, so the connection must end.
    Lost,
    /// Another connection wants this one to send its invalidation: of some keys, or of all.
    Redirected(Option<Vec<Bytes>>),
    /// The connection has had no command for `idle-timeout`.
    Idle,
}

impl Notice {
    /// Returns its memory.
    pub fn bytes(&self) -> usize {
        match self {
            Notice::Changed(Change { key, .. }) | Notice::Dropped(key) => KEY_BYTES + key.len(),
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

    /// True if the connection must end.
    pub fn are_lost(&self) -> bool {
        lock(&self.state).0.first() == Some(&Notice::Lost)
    }

    pub fn put(&self, notice: Notice) {
        let (notices, bytes, waker) = &mut *lock(&self.state);
        if notices.first() == Some(&Notice::Lost) {
            return;
        }
        let steps = *bytes / NOTICES_STEP_BYTES;
        *bytes += notice.bytes();
        let is_lost = notice == Notice::Lost || *bytes > NOTICES_BYTES_MAX;
        match is_lost {
            true => (*notices, *bytes) = (vec![Notice::Lost], 0),
            false => notices.push(notice),
        }
        if !self.has_any.swap(true, Ordering::AcqRel) || is_lost || *bytes / NOTICES_STEP_BYTES != steps {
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

#[derive(Debug)]
struct Client {
    row: Arc<Row>,
    is_broadcast: bool,
    /// Until then, it waits for the start of the watch, and has missed nothing.
    waits_until: Option<Instant>,
}

#[derive(Debug, Default)]
struct Clients {
    all: BTreeMap<u64, Client>,
    prefixes: BTreeMap<(Space, Bytes), BTreeSet<u64>>,
    /// Until then, the watch is needed even without a client.
    expected_until: Option<Instant>,
}

/// The table of a node.
#[derive(Debug, Default)]
pub(crate) struct Table {
    clients: Mutex<Clients>,
    parts: [Mutex<Part>; PARTS],
    /// How far the changes have become notices.
    pub progress: Arc<Progress>,
    /// Rings for each new client.
    pub demand: Bell,
}

impl Part {
    fn remove(&mut self, cached: &Cached) -> bool {
        let was_there = self.keys.remove(cached);
        self.bytes -= if was_there { KEY_BYTES + cached.1.len() } else { 0 };
        was_there
    }

    fn clients_of(&self, space: Space, key: &Bytes) -> impl Iterator<Item = u64> {
        self.keys.range((space, key.clone(), 0)..=(space, key.clone(), u64::MAX)).map(|(.., id)| *id)
    }
}

impl Clients {
    fn tell(&self, id: u64, notice: Notice) {
        if let Some(client) = self.all.get(&id) {
            client.row.notices.put(notice);
        }
    }

    /// Returns the clients with a prefix of a key.
    fn of_prefixes(&self, space: Space, key: &[u8]) -> impl Iterator<Item = u64> {
        let matching =
            self.prefixes.iter().filter(move |((of, prefix), _)| *of == space && key.starts_with(prefix));
        matching.flat_map(|(_, ids)| ids).copied()
    }
}

impl Table {
    /// Adds a client, or replaces its options. It `waits` if it gets its reply only when the node follows the changes.
    pub(super) fn enter(&self, row: &Arc<Row>, space: Space, options: &Options, waits: bool) {
        let mut clients = lock(&self.clients);
        for prefix in &options.prefixes {
            clients.prefixes.entry((space, prefix.clone())).or_default().insert(row.id);
        }
        let waits_until = (waits && !self.progress.is_following()).then(|| Instant::now() + START_MAX);
        let client = Client { row: row.clone(), is_broadcast: options.is_broadcast, waits_until };
        clients.all.entry(row.id).or_insert(client);
        self.demand.ring();
    }

    pub fn leave(&self, id: u64) {
        let mut clients = lock(&self.clients);
        if clients.all.remove(&id).is_some_and(|client| client.is_broadcast) {
            clients.prefixes.retain(|_, ids| !(ids.remove(&id) && ids.is_empty()));
        }
    }

    /// Starts the watch for a client that is about to enter.
    pub fn expect_client(&self) {
        lock(&self.clients).expected_until = Some(Instant::now() + START_MAX);
        self.demand.ring();
    }

    /// True if it has a client, or expects one.
    pub fn has_clients(&self) -> bool {
        let clients = lock(&self.clients);
        !clients.all.is_empty() || clients.expected_until.is_some_and(|until| Instant::now() < until)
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
        dropped.into_iter().for_each(|(_, key, id)| lock(&self.clients).tell(id, Notice::Dropped(key)));
    }

    /// Removes the key of a client. Returns true if it was there.
    pub fn remove(&self, id: u64, space: Space, key: &Bytes) -> bool {
        lock(self.part(key)).remove(&(space, key.clone(), id))
    }

    /// True if any client may cache this key.
    pub fn is_cached(&self, space: Space, key: &Bytes) -> bool {
        let is_read = lock(self.part(key)).clients_of(space, key).next().is_some();
        is_read || lock(&self.clients).of_prefixes(space, key).next().is_some()
    }

    /// Tells the clients of a key that it has changed.
    pub(crate) fn on_change(&self, space: Space, change: &Change) {
        let (key, clients) = (&change.key, lock(&self.clients));
        let mut part = lock(self.part(key));
        for id in Vec::from_iter(part.clients_of(space, key)) {
            match clients.all.get(&id) {
                // It has read the key before it switched to `BCAST`.
                Some(Client { is_broadcast: true, .. }) | None => _ = part.remove(&(space, key.clone(), id)),
                Some(Client { row, .. }) if row.notices.bytes() > BEHIND_BYTES => {
                    part.remove(&(space, key.clone(), id));
                    row.notices.put(Notice::Dropped(key.clone()));
                }
                Some(Client { row, .. }) => row.notices.put(Notice::Changed(change.clone())),
            }
        }
        drop(part);
        clients.of_prefixes(space, key).for_each(|id| clients.tell(id, Notice::Changed(change.clone())));
    }

    /// Notes that the node follows the changes from these marks on.
    pub(crate) fn begin(&self, marks: impl IntoIterator<Item = (u16, Mark)>) {
        let mut clients = lock(&self.clients);
        clients.all.values_mut().for_each(|client| client.waits_until = None);
        self.progress.set(marks);
    }

    /// Drops the keys of one client, or of all, because their changes may be missing. With `BCAST`, a client gets `instead`.
    pub(crate) fn drop_keys(&self, only: Option<u64>, instead: &Notice) {
        let is_meant = |id: u64| only.is_none_or(|only| only == id);
        for part in &self.parts {
            let (clients, mut part) = (lock(&self.clients), lock(part));
            let Part { keys, bytes, .. } = &mut *part;
            for (_, key, id) in keys.extract_if(.., |(.., id)| is_meant(*id)) {
                *bytes -= KEY_BYTES + key.len();
                clients.tell(id, Notice::Dropped(key));
            }
        }
        let now = Instant::now();
        for Client { row, is_broadcast, waits_until } in lock(&self.clients).all.values() {
            if *is_broadcast && is_meant(row.id) && waits_until.is_none_or(|until| until <= now) {
                row.notices.put(instead.clone());
            }
        }
    }

    fn part(&self, key: &[u8]) -> &Mutex<Part> {
        &self.parts[usize_of(hash(key) % u64_of(PARTS))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontends::redis::Registry;

    fn client(table: &Table, options: &Options, waits: bool) -> Arc<Row> {
        let row = Registry::default().enter(String::new(), String::new(), 0, 0);
        table.enter(&row, Space::Sharded, options, waits);
        row
    }

    fn change(key: &'static str) -> Change {
        Change { key: key.into(), namespace: 0, slot: 0, entry: None }
    }

    #[test]
    fn table_keeps_nothing_of_a_key_that_is_too_long_for_it() {
        let (table, key) = (Table::default(), Bytes::from(vec![b'k'; 1 << 20]));
        table.add(1, Space::Sharded, key.clone(), 1 << 20);
        assert!(key.is_unique());
    }

    #[test]
    fn table_names_each_key_that_it_drops_for_room_or_at_a_gap() {
        let table = Table::default();
        let row = client(&table, &Options::default(), false);
        (0..20_000).for_each(|number| table.add(row.id, Space::Sharded, number.to_string().into(), 64 << 10));
        assert!(table.counts()[1] < 512);
        table.drop_keys(None, &Notice::Lost);
        let name = |notice| if let Notice::Dropped(key) = notice { key } else { panic!("{notice:?}") };
        let named = BTreeSet::from_iter(row.notices.take().into_iter().map(name));
        assert_eq!((named.len(), table.counts()[1]), (20_000, 0));
    }

    #[test]
    fn hot_key_does_not_fill_the_notices_of_a_slow_client() {
        let table = Table::default();
        let row = client(&table, &Options::default(), false);
        table.add(row.id, Space::Sharded, "hot".into(), 1 << 20);
        (0..10_000).for_each(|_| table.on_change(Space::Sharded, &change("hot")));
        assert!(row.notices.bytes() < 2 * BEHIND_BYTES);
        assert_eq!(row.notices.take().pop(), Some(Notice::Dropped("hot".into())));
    }

    #[test]
    fn broadcast_ends_at_a_gap_or_at_the_limit_but_not_before_its_start() {
        let table = Table::default();
        let options = Options { is_broadcast: true, prefixes: vec![Bytes::new()], ..Options::default() };
        let row = client(&table, &options, true);
        table.drop_keys(None, &Notice::Lost);
        assert!(!row.notices.has_any());
        table.begin([]);
        table.drop_keys(None, &Notice::Lost);
        assert_eq!(row.notices.take(), [Notice::Lost]);
        (0..NOTICES_BYTES_MAX / KEY_BYTES).for_each(|_| table.on_change(Space::Sharded, &change("a")));
        assert_eq!(row.notices.take(), [Notice::Lost]);
    }
}
