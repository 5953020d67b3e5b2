//! A keyspace in memory, with collections: for tests, models and conversions.

use std::collections::BTreeMap;

use bytes::Bytes;
use feature_level::{Level, NEWEST};
use resp::Value;

use crate::tree::hash;
use crate::{BodyId, Collections, Entry, Event, KeyPage, Keyspace, Message, execute, head};

/// Error of a [`Memory`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemoryError {
    /// A head or a row is missing or malformed.
    #[error("damaged data: {0}")]
    Damaged(&'static str),
    /// A command exceeds [`Memory::work_bytes_max`].
    #[error("the command processes too much data")]
    TooMuchWork,
}

/// The namespace, the position in a scan, and the key.
type Place = (u8, u64, Bytes);

fn place(namespace: u8, key: &[u8]) -> Place {
    (namespace, hash(key) >> 16, Bytes::copy_from_slice(key))
}

/// The former state of something that was changed.
#[derive(Clone, Debug)]
enum Undo {
    Entry(Place, Option<Entry>),
    Row((BodyId, u64), Option<Bytes>),
    Owner(BodyId, Option<Place>),
    Message,
    Event,
}

/// All databases of one shard. Call [`Memory::run`]; or call [`execute`], and then [`Memory::commit`] or
/// [`Memory::undo`].
#[derive(Clone, Debug)]
pub struct Memory {
    /// The time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The feature level of the commands.
    pub level: Level,
    /// Size limit for values and elements.
    pub value_bytes_max: usize,
    /// Limit on [`Keyspace::work`] between two commits.
    pub work_bytes_max: usize,
    /// True if the databases are one-shard databases.
    pub is_one_shard: bool,
    /// The published messages, oldest first.
    pub messages: Vec<Message>,
    /// Unless this is `None`, it collects the notifications.
    pub events: Option<Vec<(u8, Bytes, Event)>>,
    entries: BTreeMap<Place, Entry>,
    pub(crate) rows: BTreeMap<(BodyId, u64), Bytes>,
    owners: BTreeMap<BodyId, Place>,
    undo: Vec<Undo>,
    work_bytes: usize,
    /// The source of versions, body ids and entropy.
    counter: u64,
}

impl Default for Memory {
    fn default() -> Memory {
        Memory {
            now_ms: 1,
            level: NEWEST,
            value_bytes_max: 512 << 20,
            work_bytes_max: usize::MAX,
            is_one_shard: true,
            messages: Vec::new(),
            events: None,
            entries: BTreeMap::new(),
            rows: BTreeMap::new(),
            owners: BTreeMap::new(),
            undo: Vec::new(),
            work_bytes: 0,
            counter: 0,
        }
    }
}

impl Memory {
    /// Returns an empty keyspace.
    pub fn new() -> Memory {
        Memory::default()
    }

    /// Runs a command and commits it. After an error of the keyspace, undoes it and returns an error reply.
    pub fn run(&mut self, namespace: u8, args: &[Bytes]) -> Value {
        let reply = execute(self, namespace, args).unwrap_or_else(|error| {
            self.undo();
            Value::Error(format!("ERR {error}"))
        });
        self.commit();
        reply
    }

    /// Runs a command in database 0. Single spaces separate its arguments.
    pub fn line(&mut self, line: &str) -> Value {
        self.run(0, &line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect::<Vec<_>>())
    }

    /// Keeps the changes since the last commit, and deletes the bodies that they made garbage.
    pub fn commit(&mut self) {
        self.work_bytes = 0;
        for change in std::mem::take(&mut self.undo) {
            match change {
                Undo::Entry(_, former) => former.as_ref().and_then(head::body_of),
                Undo::Owner(body, _) => Some(body),
                Undo::Row(..) | Undo::Message | Undo::Event => None,
            }
            .into_iter()
            .for_each(|body| self.collect_body(body));
        }
    }

    /// Reverts the changes since the last commit.
    pub fn undo(&mut self) {
        self.work_bytes = 0;
        while let Some(change) = self.undo.pop() {
            match change {
                Undo::Entry(place, former) => drop(assign(&mut self.entries, place, former)),
                Undo::Row(row, former) => drop(assign(&mut self.rows, row, former)),
                Undo::Owner(body, former) => drop(assign(&mut self.owners, body, former)),
                Undo::Message => drop(self.messages.pop()),
                Undo::Event => drop(self.events.as_mut().and_then(Vec::pop)),
            }
        }
    }

    /// Commits, and deletes the expired keys with their bodies.
    pub fn collect(&mut self) {
        let expired = self.entries.iter().filter(|(_, entry)| !self.is_visible(entry));
        for place in expired.map(|(place, _)| place.clone()).collect::<Vec<_>>() {
            self.set_entry(place, None);
        }
        self.commit();
    }

    /// Returns the number of rows in all bodies.
    #[cfg(test)]
    pub(crate) fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// Returns the number of bodies.
    #[cfg(test)]
    pub(crate) fn body_count(&self) -> usize {
        self.owners.len()
    }

    /// Returns the namespace, the key and the value of each visible key.
    pub fn entries(&self) -> impl Iterator<Item = (u8, &Bytes, &Entry)> {
        let visible = self.entries.iter().filter(|(_, entry)| self.is_visible(entry));
        visible.map(|((namespace, _, key), entry)| (*namespace, key, entry))
    }

    fn is_visible(&self, entry: &Entry) -> bool {
        entry.expiry_ms == 0 || entry.expiry_ms > self.now_ms
    }

    fn collect_body(&mut self, body: BodyId) {
        let head = self.owners.get(&body).and_then(|owner| self.entries.get(owner));
        if head.and_then(head::body_of) != Some(body) {
            self.owners.remove(&body);
            while let Some((&row, _)) = self.rows.range((body, 0)..=(body, u64::MAX)).next() {
                self.rows.remove(&row);
            }
        }
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn set_entry(&mut self, place: Place, entry: Option<Entry>) {
        let former = assign(&mut self.entries, place.clone(), entry);
        self.undo.push(Undo::Entry(place, former));
    }

    fn set_row(&mut self, row: (BodyId, u64), data: Option<Bytes>) {
        self.undo.push(Undo::Row(row, assign(&mut self.rows, row, data)));
    }
}

/// Stores or removes a value, and returns the former one.
fn assign<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

impl Keyspace for Memory {
    type Error = MemoryError;

    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, MemoryError> {
        Ok(self.entries.get(&place(namespace, key)).filter(|entry| self.is_visible(entry)).cloned())
    }

    fn put(&mut self, namespace: u8, key: &[u8], value: Entry) -> Result<(), MemoryError> {
        let version = self.next_number();
        self.set_entry(place(namespace, key), Some(Entry { version, ..value }));
        Ok(())
    }

    fn work(&mut self, bytes: usize) -> Result<(), MemoryError> {
        self.work_bytes = self.work_bytes.saturating_add(bytes);
        if self.work_bytes > self.work_bytes_max { Err(MemoryError::TooMuchWork) } else { Ok(()) }
    }

    fn delete(&mut self, namespace: u8, key: &[u8]) -> Result<(), MemoryError> {
        self.set_entry(place(namespace, key), None);
        Ok(())
    }

    fn notify(&mut self, namespace: u8, key: &[u8], event: Event) {
        if let Some(events) = &mut self.events {
            events.push((namespace, Bytes::copy_from_slice(key), event));
            self.undo.push(Undo::Event);
        }
    }

    fn now_ms(&self) -> u64 {
        self.now_ms
    }

    fn level(&self) -> Level {
        self.level
    }

    fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    fn collections(&mut self) -> Option<&mut dyn Collections<Error = MemoryError>> {
        Some(self)
    }
}

impl Collections for Memory {
    type Error = MemoryError;

    fn new_body(&mut self, namespace: u8, key: &[u8]) -> Result<BodyId, MemoryError> {
        let body = BodyId { slot: 0, index: self.next_number(), ordinal: 0 };
        self.pass_body(body, namespace, key).map(|()| body)
    }

    fn pass_body(&mut self, body: BodyId, namespace: u8, key: &[u8]) -> Result<(), MemoryError> {
        self.undo.push(Undo::Owner(body, self.owners.insert(body, place(namespace, key))));
        Ok(())
    }

    fn row(&mut self, body: BodyId, row: u64) -> Result<Option<Bytes>, MemoryError> {
        Ok(self.rows.get(&(body, row)).cloned())
    }

    fn put_row(&mut self, body: BodyId, row: u64, data: Bytes) -> Result<(), MemoryError> {
        self.set_row((body, row), Some(data));
        Ok(())
    }

    fn delete_row(&mut self, body: BodyId, row: u64) -> Result<(), MemoryError> {
        self.set_row((body, row), None);
        Ok(())
    }

    fn damaged(&mut self, what: &'static str) -> MemoryError {
        MemoryError::Damaged(what)
    }

    fn publish(&mut self, message: Message) -> Result<(), MemoryError> {
        self.messages.push(message);
        self.undo.push(Undo::Message);
        Ok(())
    }

    fn scan(&mut self, namespace: u8, cursor: u64, count: usize) -> Result<Option<KeyPage>, MemoryError> {
        if !self.is_one_shard {
            return Ok(None);
        }
        let (mut page, mut last) = (KeyPage::default(), cursor);
        let rest = self.entries.range((namespace, cursor, Bytes::new())..);
        for ((_, position, key), entry) in rest.take_while(|(place, _)| place.0 == namespace) {
            if page.keys.len() >= count && *position != last {
                page.next = *position;
                break;
            }
            last = *position;
            page.keys.extend(self.is_visible(entry).then(|| (key.clone(), entry.kind())));
        }
        Ok(Some(page))
    }

    fn is_one_shard(&self) -> bool {
        self.is_one_shard
    }

    fn entropy(&mut self) -> u64 {
        self.next_number()
    }
}
