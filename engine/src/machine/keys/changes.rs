//! The changes of a program, and what is needed to undo those of its last command.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::machine::read::LazyValue;
use crate::machine::redis::{BodyId, Kind, Message};
use crate::store::KeyVisitor;
use crate::store::young::Key;

/// Memory that a changed head or row, or a message, takes besides its bytes.
const OVERHEAD_BYTES: usize = 128;

/// The last write of a key.
#[derive(Debug)]
pub(in crate::machine) struct Change {
    /// `None` for a deleted key.
    pub value: Option<LazyValue>,
    /// The version of the last value that the program deleted, if removals are recorded.
    pub removed: Option<u64>,
}

/// The changes of a program.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// By stored key.
    pub(in crate::machine) keys: BTreeMap<Key, Change>,
    /// Rows and owner rows in their stored form; `None` for a deleted one.
    pub(in crate::machine) rows: BTreeMap<Key, Option<Bytes>>,
    pub(in crate::machine) messages: Vec<Message>,
    /// Bodies whose head was deleted or replaced. Another key may own them now.
    pub(in crate::machine) garbage: Vec<BodyId>,
    /// The memory of the heads, rows and messages.
    pub(super) collection_bytes: usize,
    undo: SmallVec<[Undo; 1]>,
    before: Before,
}

/// What the current command has replaced; `None` if the program had not changed that key.
#[derive(Debug)]
enum Undo {
    Key(Key, Option<Change>),
    Row(Key, Option<Option<Bytes>>),
}

/// Sizes before the current command.
#[derive(Debug, Default)]
struct Before {
    messages: usize,
    garbage: usize,
    collection_bytes: usize,
}

impl Changes {
    /// Returns the changed keys and rows with their new records; `None` for a deleted one.
    pub(crate) fn records(self) -> impl Iterator<Item = (Key, Option<Bytes>)> {
        let keys = self.keys.into_iter().map(|(key, it)| (key, it.value.as_ref().map(LazyValue::record)));
        keys.chain(self.rows)
    }

    pub(super) fn begin_command(&mut self) {
        self.undo.clear();
        let (messages, garbage) = (self.messages.len(), self.garbage.len());
        self.before = Before { messages, garbage, collection_bytes: self.collection_bytes };
    }

    pub(super) fn has_written(&self) -> bool {
        !self.undo.is_empty() || self.messages.len() > self.before.messages
    }

    pub(super) fn undo_command(&mut self) {
        while let Some(undo) = self.undo.pop() {
            match undo {
                Undo::Key(key, Some(old)) => _ = self.keys.insert(key, old),
                Undo::Key(key, None) => _ = self.keys.remove(&key),
                Undo::Row(key, Some(old)) => _ = self.rows.insert(key, old),
                Undo::Row(key, None) => _ = self.rows.remove(&key),
            }
        }
        self.messages.truncate(self.before.messages);
        self.garbage.truncate(self.before.garbage);
        self.collection_bytes = self.before.collection_bytes;
    }

    pub(super) fn set_key(&mut self, key: &[u8], change: Change) {
        let bytes = |change: &Change| {
            let head = change.value.as_ref().filter(|value| value.kind() != Kind::String);
            head.map_or(0, |head| OVERHEAD_BYTES + key.len() + head.body.original_bytes())
        };
        self.collection_bytes += bytes(&change);
        let old = self.keys.insert(Key::from_slice(key), change);
        self.collection_bytes -= old.as_ref().map_or(0, bytes);
        self.undo.push(Undo::Key(Key::from_slice(key), old));
    }

    pub(super) fn set_row(&mut self, key: &[u8], record: Option<Bytes>) {
        let bytes = |record: &Option<Bytes>| OVERHEAD_BYTES + record.as_ref().map_or(0, Bytes::len);
        self.collection_bytes += bytes(&record);
        let old = self.rows.insert(Key::from_slice(key), record);
        self.collection_bytes -= old.as_ref().map_or(0, bytes);
        self.undo.push(Undo::Row(Key::from_slice(key), old));
    }

    pub(super) fn publish(&mut self, message: Message) {
        self.collection_bytes += OVERHEAD_BYTES + message.channel.len() + message.payload.len();
        self.messages.push(message);
    }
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
