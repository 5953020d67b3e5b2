//! The changes of a program, and what is needed to undo those of its last command.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::machine::changes::Effect;
use crate::machine::read::LazyValue;
use crate::machine::redis::{BodyId, Event, Kind, Message};
use crate::store::KeyVisitor;
use crate::store::young::Key;

/// Memory that a changed head or row, or a message, takes besides its bytes.
const OVERHEAD_BYTES: usize = 128;
/// Further memory of a changed row and of a changed key, for the trees and the undo log here, and later for the batch. The
/// limits below level 7 leave it out.
const ROW_BYTES: usize = 256;
const KEY_BYTES: usize = 512;

/// The last write of a key.
#[derive(Debug, Default)]
pub(in crate::machine) struct Change {
    /// `None` for a deleted key.
    pub value: Option<LazyValue>,
    /// The version of the last value that the program deleted, if removals are recorded.
    pub removed: Option<u64>,
    /// The key that has the string's data before the program, if only its header or its key changes.
    pub origin: Option<Box<Key>>,
    /// The length of that string, while `value` lacks its data.
    pub unread_bytes: Option<usize>,
}

/// The changes of a program.
#[derive(Debug, Default)]
pub struct Changes {
    /// By stored key.
    pub(in crate::machine) keys: BTreeMap<Key, Change>,
    /// Rows and owner rows in their stored form; `None` for a deleted one.
    pub(in crate::machine) rows: BTreeMap<Key, Option<Bytes>>,
    pub(in crate::machine) messages: Vec<Message>,
    /// Keyspace notifications with their stored keys. They count against no limit, which would change the meaning of entries.
    pub(in crate::machine) events: SmallVec<[(Key, Event); 2]>,
    /// Likewise, the effects of each command of a pipeline.
    pub(in crate::machine) steps: Vec<(Key, Effect)>,
    /// Likewise, the keys whose stored values were found expired; with true for a hash that has ended with its last field.
    pub(super) expired: BTreeMap<Key, bool>,
    /// The time of the program, if it must also report the expired values that it has overwritten without reading them.
    pub(in crate::machine) overwritten_at_ms: Option<u64>,
    /// Bodies whose head was deleted or replaced. Another key may own them now.
    pub(in crate::machine) garbage: Vec<BodyId>,
    /// The memory of the heads, rows and messages.
    pub(super) collection_bytes: usize,
    /// The further memory of the keys: their names and strings.
    key_bytes: usize,
    /// What the current command has replaced; `None` if the program had not changed that key or row.
    pub(super) undo_keys: SmallVec<[(Key, Option<Change>); 1]>,
    undo_rows: Vec<(Key, Option<Option<Bytes>>)>,
    /// The memory of those.
    pub(super) replaced_bytes: usize,
    before: Before,
}

/// Sizes before the current command.
#[derive(Debug, Default)]
struct Before {
    /// The number of changed keys and rows.
    records: usize,
    messages: usize,
    events: usize,
    garbage: usize,
    collection_bytes: usize,
    key_bytes: usize,
}

impl Changes {
    /// Returns the changed keys and rows with their new records; `None` for a deleted one.
    pub(crate) fn records(self) -> impl Iterator<Item = (Key, Option<Bytes>)> {
        let keys = self.keys.into_iter().map(|(key, it)| (key, it.value.as_ref().map(LazyValue::record)));
        keys.chain(self.rows)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.collection_bytes + self.key_bytes + self.rows.len() * ROW_BYTES
    }

    pub(super) fn begin_command(&mut self) {
        self.undo_keys.clear();
        self.undo_rows.clear();
        self.replaced_bytes = 0;
        let (messages, garbage) = (self.messages.len(), self.garbage.len());
        self.before = Before {
            records: self.keys.len() + self.rows.len(),
            messages,
            events: self.events.len(),
            garbage,
            collection_bytes: self.collection_bytes,
            key_bytes: self.key_bytes,
        };
    }

    pub(super) fn has_written(&self) -> bool {
        !self.undo_keys.is_empty() || !self.undo_rows.is_empty() || self.messages.len() > self.before.messages
    }

    pub(super) fn undo_command(&mut self) {
        self.undo_keys.drain(..).rev().for_each(|(key, old)| restore(&mut self.keys, key, old));
        self.undo_rows.drain(..).rev().for_each(|(key, old)| restore(&mut self.rows, key, old));
        assert_eq!(
            self.keys.len() + self.rows.len(),
            self.before.records,
            "an undone command leaves no change"
        );
        (self.key_bytes, self.replaced_bytes) = (self.before.key_bytes, 0);
        self.messages.truncate(self.before.messages);
        self.events.truncate(self.before.events);
        self.garbage.truncate(self.before.garbage);
        self.collection_bytes = self.before.collection_bytes;
    }

    pub(super) fn set_key(&mut self, key: &[u8], change: Change) {
        // Returns the parts of `collection_bytes` and of `key_bytes`.
        let bytes = |change: &Change| {
            let (name, data) = (KEY_BYTES + 2 * key.len(), |value: &LazyValue| value.body.original_bytes());
            match &change.value {
                Some(head) if head.kind() != Kind::String => (OVERHEAD_BYTES + key.len() + data(head), name),
                string => (0, name + change.unread_bytes.or(string.as_ref().map(data)).unwrap_or(0)),
            }
        };
        let added = bytes(&change);
        let old = self.keys.insert(Key::from_slice(key), change);
        let replaced = old.as_ref().map_or((0, 0), bytes);
        self.collection_bytes = self.collection_bytes + added.0 - replaced.0;
        self.key_bytes = self.key_bytes + added.1 - replaced.1;
        self.replaced_bytes += replaced.0 + replaced.1;
        self.undo_keys.push((Key::from_slice(key), old));
    }

    pub(super) fn set_row(&mut self, key: &[u8], record: Option<Bytes>) {
        let bytes = |record: &Option<Bytes>| OVERHEAD_BYTES + record.as_ref().map_or(0, Bytes::len);
        self.collection_bytes += bytes(&record);
        let old = self.rows.insert(Key::from_slice(key), record);
        let replaced = old.as_ref().map_or(0, bytes);
        self.collection_bytes -= replaced;
        self.replaced_bytes += replaced;
        self.undo_rows.push((Key::from_slice(key), old));
    }

    pub(super) fn publish(&mut self, message: Message) {
        self.collection_bytes += OVERHEAD_BYTES + message.channel.len() + message.payload.len();
        self.messages.push(message);
    }
}

fn restore<V>(map: &mut BTreeMap<Key, V>, key: Key, old: Option<V>) {
    match old {
        Some(old) => map.insert(key, old),
        None => map.remove(&key),
    };
}

/// Calls `visit` with the keys of an `older` walk and the `newer` writes, in order, until it breaks. `newer` is sorted; a
/// key without a value is deleted.
pub(in crate::machine) fn visit_over<'a, E>(
    newer: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    visit: &mut KeyVisitor<'_>,
    older: impl FnOnce(&mut KeyVisitor<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let (mut newer, mut flow) = (newer.peekable(), ControlFlow::Continue(()));
    let mut merge = |older_key: &[u8], older_value: Option<&[u8]>| {
        while let Some((key, value)) = newer.next_if(|(key, _)| *key <= older_key) {
            if value.is_some() {
                visit(key, value)?;
            }
            if key == older_key {
                return ControlFlow::Continue(());
            }
        }
        visit(older_key, older_value)
    };
    older(&mut |key, value| {
        flow = merge(key, value);
        flow
    })?;
    if flow.is_continue() {
        let _ = newer.filter(|(_, value)| value.is_some()).try_for_each(|(key, value)| visit(key, value));
    }
    Ok(())
}
