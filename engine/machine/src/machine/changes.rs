//! The list of what entries have done to users' keys, for watches and keyspace notifications. It is not part of the state, and
//! counts against no limit of a program.
//!
//! ```text
//! change = index u64 | effect u8 | code of the notification, or 0: u8 | length u32 | stored key        little-endian
//! ```
//!
//! Invariant: all replicas list the same changes for an entry, in the same order. A retry, an undone command and a trim have none.
//! The exception is the expiry of an overwritten value that is damaged.

use super::command::Record;
use super::redis::{Event, Kind};
use crate::width::usize_of;

const HEADER_BYTES: usize = 14;

/// In place of the classes of a poll for notifications: it wants each change of a key, and a gap for a flush. From level 8 on.
pub const ALL_CHANGES: &str = "*";

/// What has become of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The change is only a further notification.
    None,
    Put(Kind),
    Delete,
    Expired,
    /// The shard was split. The key is the first slot of the child, big-endian.
    Split,
    /// All keys of a database were removed. The key is the least stored key of any of them.
    Flush,
}

impl Effect {
    const OTHERS: [Effect; 5] = [Effect::None, Effect::Delete, Effect::Expired, Effect::Split, Effect::Flush];

    fn code(self) -> u8 {
        match self {
            Effect::Put(kind) => kind.shown().flags(),
            Effect::None => 1,
            Effect::Delete => 2,
            Effect::Expired => 3,
            Effect::Split => 4,
            Effect::Flush => 5,
        }
    }

    fn of_code(code: u8) -> Effect {
        let other = Effect::OTHERS.get(usize::from(code.wrapping_sub(1)));
        other.copied().unwrap_or_else(|| Effect::Put(Kind::of_flags(code)))
    }
}

/// One change.
#[derive(Clone, Copy, Debug)]
pub struct KeyChange<'a> {
    /// All its bytes.
    pub encoded: &'a [u8],
    /// The version of its entry.
    pub index: u64,
}

impl<'a> KeyChange<'a> {
    pub fn effect(self) -> Effect {
        Effect::of_code(self.encoded[8])
    }

    pub fn notification(self) -> Option<Event> {
        Event::of_code(self.encoded[9])
    }

    pub fn key(self) -> &'a [u8] {
        &self.encoded[HEADER_BYTES..]
    }
}

/// Returns the changes in the bytes of a [`ChangeList`], or of some of its changes.
#[inline]
pub fn changes_in(mut bytes: &[u8]) -> impl Iterator<Item = KeyChange<'_>> {
    std::iter::from_fn(move || {
        let [index @ .., _, _, a, b, c, d] = *bytes.first_chunk::<HEADER_BYTES>()?;
        let encoded = bytes.split_off(..HEADER_BYTES + usize_of(u32::from_le_bytes([a, b, c, d])))?;
        Some(KeyChange { encoded, index: u64::from_le_bytes(index) })
    })
}

/// Room for the changes of a small batch.
const FIRST_BYTES: usize = 256;

/// The changes of some entries, in the order of the log.
#[derive(Debug, Default)]
pub struct ChangeList {
    pub bytes: Vec<u8>,
    /// The version of the entry that is being applied; afterwards, of the last one.
    pub index: u64,
}

impl ChangeList {
    #[inline(always)]
    pub(super) fn add(&mut self, effect: Effect, notification: Option<Event>, key: &[u8]) {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(&self.index.to_le_bytes());
        (header[8], header[9]) = (effect.code(), notification.map_or(0, Event::code));
        header[10..]
            .copy_from_slice(&u32::try_from(key.len()).expect("a key fits into a frame").to_le_bytes());
        if self.bytes.capacity() == 0 {
            self.bytes = Vec::with_capacity(FIRST_BYTES);
        }
        self.bytes.extend_from_slice(&header);
        self.bytes.extend_from_slice(key);
    }

    /// Adds a put that no Redis command has made, with the notifications of `SET`.
    #[inline(always)]
    pub(super) fn add_put(&mut self, key: &[u8], record: Record<'_>) {
        self.add(Effect::Put(Kind::String), Some(Event::Set), key);
        if record.expiry_ms() != 0 {
            self.add(Effect::None, Some(Event::Expire), key);
        }
    }

    /// Adds the removal of a value. If it had already expired, no sweep will report that.
    pub(super) fn add_removal(&mut self, key: &[u8], was_visible: bool) {
        match was_visible {
            true => self.add(Effect::Delete, Some(Event::Del), key),
            false => self.add(Effect::Expired, Some(Event::Expired), key),
        }
    }

    /// Adds the removal of an expired value. It `is_emptied` if it is a hash whose last field has expired.
    pub(super) fn add_expiry(&mut self, key: &[u8], is_emptied: bool) {
        if !is_emptied {
            return self.add_removal(key, false);
        }
        self.add(Effect::Expired, Some(Event::Hexpired), key);
        self.add(Effect::None, Some(Event::Del), key);
    }

    /// Adds the effects of a program on its keys, and its notifications in their order.
    pub(super) fn add_program<'k>(
        &mut self,
        effects: impl Iterator<Item = (&'k [u8], Effect)>,
        notifications: impl Iterator<Item = (&'k [u8], Event)>,
    ) {
        let mut notifications = notifications.peekable();
        for (key, effect) in effects {
            self.add(effect, notifications.next_if(|(of, _)| *of == key).map(|(_, event)| event), key);
        }
        notifications.for_each(|(key, event)| self.add(Effect::None, Some(event), key));
    }
}
