//! The changes of a shard's latest entries, and the answers that watchers get from them (`RINGKV.CHANGES`).
//!
//! Every replica keeps them in memory, so a watcher continues with the next leader where it was. They have no values: those
//! are read when an answer is made.
//!
//! Invariant: an answer has all changes of its keys between the mark of the request and its own, or it says that there is a gap.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use net::keys::Item;
use net::keys::changes::{Changes, Event, Filter, Mark};
use net::protocol::Answer;
use raft::Nanos;
use raft::mutation::Mutation;

use super::read_task::{ReadTask, Unread};
use super::spared::Spared;
use crate::convert::failed;
use crate::machine::changes::{ALL_CHANGES, ChangeList, Effect, KeyChange, changes_in};
use crate::machine::command::{STORED_KEY_PREFIX_BYTES, StoredKey};
use crate::machine::directive::Space;
use crate::machine::redis::Kind;
use crate::machine::{self, LazyValue, ReadError, whole};
use crate::store::{Lookup, ReadTier};

/// Memory is taken and freed in chunks. An answer begins with a search within one.
const CHUNK_BYTES: usize = 8 << 10;
/// The changes of a batch stay in one chunk up to this size, which spares a look at each.
const WHOLE_BYTES_MAX: usize = 32 << 10;
/// An answer divides an entry only at this size.
pub(super) const ANSWER_BYTES_MAX: usize = 1 << 20;
const KEYS_BYTES: usize = 1 << 10;
/// What a value is expected to add to an answer before it is read.
const VALUE_BYTES: usize = 256;

/// The changes that a replica keeps.
#[derive(Debug, Default)]
pub struct ChangeLog {
    /// Each chunk with the last entry that it covers.
    chunks: VecDeque<(u64, Vec<u8>)>,
    /// All changes of later entries are kept.
    complete_after: u64,
    pub spared: Spared,
}

impl ChangeLog {
    /// Creates the log of a replica that has applied the entries up to an index.
    pub fn after(index: u64) -> ChangeLog {
        ChangeLog { complete_after: index, ..ChangeLog::default() }
    }

    /// Adds the changes of a batch, and reports the memory of each new chunk.
    pub fn extend(&mut self, changes: &ChangeList, mut on_chunk: impl FnMut(usize)) {
        let mut add = |encoded: &[u8], index| match self.chunks.back_mut() {
            Some((last, chunk)) if chunk.capacity() - chunk.len() >= encoded.len() => {
                *last = index;
                chunk.extend_from_slice(encoded);
            }
            _ => {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES.max(encoded.len()));
                chunk.extend_from_slice(encoded);
                on_chunk(chunk.capacity());
                self.chunks.push_back((index, chunk));
            }
        };
        match changes.bytes.len() {
            ..=WHOLE_BYTES_MAX => add(&changes.bytes, changes.index),
            _ => changes_in(&changes.bytes).for_each(|KeyChange { encoded, index }| add(encoded, index)),
        }
    }

    /// Spares the changes that a poll wants from now on, if that fits into `room_bytes`. Returns the memory that this has taken.
    pub fn spare(&mut self, wanted: &Wanted, room_bytes: usize, now: Nanos) -> usize {
        self.spared.note(wanted, self.complete_after, room_bytes, now)
    }

    /// Frees the oldest chunk. The changes that it spares may take `room_bytes`.
    pub(crate) fn drop_chunk(&mut self, room_bytes: usize) {
        let (last, chunk) = self.chunks.pop_front().expect("the core drops only chunks that were reported");
        self.spared.take_from(&chunk, room_bytes);
        self.complete_after = self.complete_after.max(last);
    }

    /// Notes that a snapshot has skipped the entries up to an index.
    pub(crate) fn skip_through(&mut self, index: u64) {
        if !Mutation::SnapshotHidesGap.is_active() {
            self.complete_after = self.complete_after.max(index);
            self.spared.forget_through(index);
        }
    }

    /// Selects the changes after a mark, up to the entry `applied`; `None` if some are lost. Ends between two entries once it
    /// has `bytes_max`, or has looked at as many changes as `steps` allows.
    pub(super) fn select(
        &self,
        wanted: &Wanted,
        (after, applied): (Mark, u64),
        bytes_max: usize,
        steps: &mut usize,
    ) -> Option<Selected> {
        let spared =
            if after.index < self.complete_after { self.spared.after(wanted, after.index)? } else { &[] };
        let next = after.max(Mark::through(applied));
        let has_values = wanted.filter.has_values && !wanted.filter.has_notifications;
        let mut found =
            Selected { changes: Vec::new(), after, next, split: None, bytes_max, has_values, lead: 0 };
        let chunks = self.chunks.range(self.chunks.partition_point(|(last, _)| *last <= after.index)..);
        let chunks = std::iter::once(spared).chain(chunks.map(|(_, chunk)| &chunk[..]));
        let mut changes = chunks.flat_map(changes_in).skip_while(|it| it.index <= after.index);
        let (mut mark, mut skip, mut bytes, mut entry) = (after, after.skip, 0, None);
        let (mut keys, mut left_out) = (BytesMut::new(), None);
        for change in changes.by_ref() {
            if let Some(before) = entry.replace(change.index).filter(|before| *before != change.index)
                && (*steps == 0 || bytes >= bytes_max)
            {
                found.next = Mark::through(before);
                break;
            }
            *steps = steps.saturating_sub(1);
            match change.effect() {
                Effect::Split => {
                    found.next = Mark::through(change.index);
                    found.split = change.key().first_chunk().copied().map(u16::from_be_bytes);
                    break;
                }
                _ if !wanted.matches(change) => continue,
                Effect::Flush => return None,
                _ if skip > 0 && change.index == after.index + 1 => skip -= 1,
                _ if bytes >= ANSWER_BYTES_MAX => {
                    (found.next, left_out) = (mark, Some(change));
                    break;
                }
                _ => {
                    bytes += size_of::<Item>() + change.key().len() + usize::from(has_values) * VALUE_BYTES;
                    mark.pass(change.index);
                    found.changes.push(wanted.copy(change, &mut keys));
                }
            }
        }
        if has_values {
            let rest = left_out.into_iter().chain(changes);
            let rest = rest.take_while(|it| left_out.is_some_and(|first| first.index == it.index));
            found.note_replaced(rest.filter(|it| wanted.matches(*it)));
        }
        Some(found)
    }

    #[cfg(feature = "sim")]
    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// Panics unless the chunks are in order.
    #[cfg(feature = "sim")]
    pub(super) fn check(&self) {
        assert!(
            self.chunks.iter().is_sorted_by_key(|(last, _)| *last),
            "changes are kept in the order of the log"
        );
        self.spared.check();
    }
}

/// The changes that a poll asks for.
#[derive(Debug)]
pub struct Wanted {
    pub space: Space,
    pub namespace: u8,
    pub filter: Filter,
}

impl Wanted {
    /// True if a change other than a split concerns the poll.
    pub(super) fn matches(&self, change: KeyChange<'_>) -> bool {
        let (Filter { key: wanted, is_prefix, .. }, Ok(key)) = (&self.filter, StoredKey::parse(change.key()))
        else {
            return false;
        };
        if self.filter.has_notifications {
            return key.space() != Space::Library
                && match wanted == ALL_CHANGES {
                    true => change.effect() != Effect::None,
                    false => change.notification().is_some_and(|event| wanted.contains(&event.class())),
                };
        }
        (key.space(), key.namespace()) == (self.space, self.namespace)
            && match change.effect() {
                Effect::None => false,
                Effect::Flush => true,
                _ if *is_prefix => key.user_key().starts_with(wanted),
                _ => key.user_key() == wanted,
            }
    }

    /// The keys of an answer share the memory of `keys`.
    fn copy(&self, change: KeyChange<'_>, keys: &mut BytesMut) -> Change {
        let code = || change.notification().map_or(0, |event| event.code());
        let notification = self.filter.has_notifications.then(code);
        if keys.capacity() < change.key().len() {
            *keys = BytesMut::with_capacity(change.key().len().max(KEYS_BYTES));
        }
        keys.extend_from_slice(change.key());
        let (index, key) = (change.index, keys.split().freeze());
        Change { index, key, effect: change.effect(), notification, is_replaced: false }
    }
}

#[derive(Clone, Debug)]
struct Change {
    index: u64,
    /// The stored key.
    key: Bytes,
    effect: Effect,
    /// Set if the poll wants notifications.
    notification: Option<u8>,
    /// True if its entry changes the key again. The stored value then has its version, but is a later one.
    is_replaced: bool,
}

/// An answer that lacks only its values.
#[derive(Clone, Debug)]
pub struct Selected {
    changes: Vec<Change>,
    after: Mark,
    pub(super) next: Mark,
    split: Option<u16>,
    bytes_max: usize,
    has_values: bool,
    lead: u64,
}

impl Selected {
    /// Adds the lead of the shard's versions over its indexes. A notification has it after its code, unless it is 0.
    pub(super) fn with_lead(self, lead: u64) -> Selected {
        Selected { lead, ..self }
    }

    /// Finds the changes that are replaced. `rest` are those of the last entry that the answer has no room for.
    fn note_replaced<'a>(&mut self, rest: impl Iterator<Item = KeyChange<'a>>) {
        let mut later = BTreeSet::from_iter(rest.map(|change| (change.index, change.key())));
        let is_divided = !later.is_empty();
        let entries = self.changes.chunk_by_mut(|one, next| one.index == next.index).rev();
        for Change { index, key, is_replaced, .. } in
            entries.filter(|entry| is_divided || entry.len() > 1).flat_map(|entry| entry.iter_mut().rev())
        {
            *is_replaced = !later.insert((*index, &key[..]));
        }
    }

    /// True if it has neither a change nor a split.
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.split.is_none()
    }

    /// Returns the slots of the keys whose values it reads.
    pub(super) fn slots(&self) -> impl Iterator<Item = u16> {
        self.changes.iter().filter(|_| self.has_values).filter_map(|change| owner_slot(&change.key))
    }

    pub(super) fn bytes(&self) -> usize {
        self.changes.iter().map(|change| size_of::<Change>() + change.key.len()).sum()
    }
}

fn owner_slot(key: &[u8]) -> Option<u16> {
    StoredKey::parse(key).ok().map(StoredKey::owner_slot)
}

/// Returns the answer with this reply.
pub(super) fn answer(applied: u64, changes: Changes) -> Answer {
    Answer::Executed { index: applied, replies: Some(changes.encode()), freshness: None }
}

impl ReadTask {
    /// Makes the answer to a poll; `None` if a value is not in memory.
    pub(super) fn changes(&self, selected: &Selected, tier: ReadTier) -> Option<Result<Answer, Unread>> {
        let changes = self.read_changes(selected, tier).transpose()?;
        Some(
            changes
                .map(|changes| answer(self.applied_index, changes))
                .map_err(|error| failed(&error, self.expects_repair).into()),
        )
    }

    /// Looks a key up, and passes a value that is beyond repair.
    fn value_of(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, ReadError> {
        let found = match self.engine.get(key, tier) {
            Err(_) if tier == ReadTier::Memory => Lookup::NotInMemory,
            tried => machine::lookup_beyond(tried, self.source(), key)?,
        };
        Ok(match found {
            Lookup::Found(head) if tier == ReadTier::Memory && whole::is_needed(&head) => Lookup::NotInMemory,
            Lookup::Found(record) => {
                whole::of_key(self.source(), key, record)?.map_or(Lookup::Missing, Lookup::Found)
            }
            other => other,
        })
    }

    fn read_changes(&self, selected: &Selected, tier: ReadTier) -> Result<Option<Changes>, ReadError> {
        let (mut events, mut mark, mut bytes) =
            (Vec::with_capacity(selected.changes.len()), selected.after, 0);
        for (position, Change { index, key, effect, notification, is_replaced }) in
            selected.changes.iter().enumerate()
        {
            let is_new_entry = *index > mark.index + 1;
            if position > 0 && bytes >= if is_new_entry { selected.bytes_max } else { ANSWER_BYTES_MAX } {
                let next = if is_new_entry { Mark::through(index - 1) } else { mark };
                return Ok(Some(Changes::Found { events, next, split: None }));
            }
            let mut item = Item::new(key.slice(STORED_KEY_PREFIX_BYTES..), *index);
            let event = match (*effect, notification) {
                (_, Some(code)) => {
                    let mut value = vec![*code];
                    value.extend(selected.lead.to_le_bytes().into_iter().filter(|_| selected.lead > 0));
                    (item.key, item.value) = (key.clone(), Some(value.into()));
                    Event::Put(item)
                }
                (Effect::Put(Kind::String), _) if *is_replaced => Event::Superseded(item),
                (Effect::Put(Kind::String), _) if selected.has_values => match self.value_of(key, tier)? {
                    Lookup::NotInMemory => return Ok(None),
                    Lookup::Found(record) => match machine::visible(record, 0)? {
                        // A marker has a later version, but no later event.
                        Some(value) if value.version == *index || value.is_lost() => Event::Put(
                            machine::item_of(item.key, LazyValue { version: *index, ..value }, true)?,
                        ),
                        _ => Event::Superseded(item),
                    },
                    // A key that has moved to a child may be trimmed here, and then no later event follows.
                    Lookup::Missing
                        if self.slots.zip(owner_slot(key)).is_some_and(|(own, slot)| !own.contains(slot))
                            && selected.changes[position + 1..].iter().all(|later| later.key != key) =>
                    {
                        return Ok(Some(Changes::Gap));
                    }
                    Lookup::Missing => Event::Superseded(item),
                },
                (Effect::Put(kind), _) => {
                    item.collection = (kind != Kind::String).then(|| kind.name().to_owned());
                    Event::Put(item)
                }
                (Effect::Expired, _) => Event::Expired(item),
                _ => Event::Delete(item),
            };
            bytes += event.item().map_or(0, Item::bytes);
            mark.pass(*index);
            events.push(event);
        }
        Ok(Some(Changes::Found { events, next: selected.next, split: selected.split }))
    }
}
