//! Internal: the progress of scans over many pages. Only the crates of this workspace may use it.

use crate::map::SlotRange;
use crate::protocol::position::slot_of_position;
use crate::protocol::{Answer, Op, ReadConsistency, ScanItem};
use crate::resp::Value;
use crate::slot::{SLOT_COUNT, hash_tag, slot_of};
use bytes::Bytes;

/// The progress of a scan over shards. It iterates over positions (slot, key), so it returns each key once even if shards
/// are split meanwhile. Send [`Cursor::request`] to the shard of its slot, and pass the answer to [`Cursor::advance`].
#[derive(Clone, Debug)]
pub struct Cursor {
    prefix: Bytes,
    slots: SlotRange,
    /// The position of the next page; `None` at the end.
    start: Option<Bytes>,
    /// The position after the last key with the prefix, if a hash tag puts all these keys into one slot.
    end: Option<Bytes>,
}

impl Cursor {
    /// Starts a scan of all keys in these slots.
    #[must_use]
    pub fn of_slots(slots: impl Into<SlotRange>) -> Cursor {
        let slots = slots.into();
        Cursor { prefix: Bytes::new(), slots, start: Some(position(slots.first, &[])), end: None }
    }

    /// Starts a scan of the keys with a prefix, which may be empty.
    #[must_use]
    pub fn of_prefix(prefix: Bytes) -> Cursor {
        let (mut slots, mut end) = (SlotRange { first: 0, last: SLOT_COUNT - 1 }, None);
        if hash_tag(&prefix).len() < prefix.len() {
            let slot = slot_of(&prefix);
            let last = prefix.iter().rposition(|byte| *byte < u8::MAX).expect("a hash tag has braces");
            let mut after = prefix[..=last].to_vec();
            after[last] += 1;
            (slots, end) = ((slot, slot).into(), Some(position(slot, &after)));
        }
        Cursor { start: Some(position(slots.first, &prefix)), prefix, slots, end }
    }

    /// Returns the position of the next page; `None` at the end.
    #[must_use]
    pub fn position(&self) -> Option<&Bytes> {
        self.start.as_ref()
    }

    /// Returns the slot of that position.
    #[must_use]
    pub fn slot(&self) -> Option<u16> {
        self.start.as_deref().map(slot_of_position)
    }

    /// Returns the request for the next page, and its slot; `None` at the end.
    #[must_use]
    pub fn request(&self, limit: u32, consistency: ReadConsistency, keys_only: bool) -> Option<(u16, Op)> {
        let (start, end) = (self.start.clone()?, self.end.clone());
        Some((slot_of_position(&start), Op::Scan { start, end, limit, consistency, keys_only }))
    }

    /// Moves to the first position at or after (`slot`, `key`) that can have a key of the scan. Within a slot, the keys
    /// with a prefix lie together.
    pub fn seek(&mut self, slot: u16, key: &[u8]) {
        let (slot, key) = if slot < self.slots.first {
            (self.slots.first, &self.prefix[..])
        } else if key.starts_with(&self.prefix) {
            (slot, key)
        } else {
            (slot.saturating_add((key > &self.prefix[..]).into()), &self.prefix[..])
        };
        self.start = (slot <= self.slots.last).then(|| position(slot, key));
    }

    /// Moves past a page, and returns its keys that belong to the scan; `None` if the answer is no page.
    ///
    /// `last` is the last slot of the request's shard, according to the map *after* the answer. Shards only shrink, and
    /// refuse a request from before their last split, so the answer covers at least the slots up to that one.
    pub fn advance(&mut self, answer: Answer, last: u16) -> Option<Vec<ScanItem>> {
        let Answer::Scan { mut items, next, .. } = answer else { return None };
        // A replica that lags behind a split also has keys of the child shard, which a later page will return.
        let last = last.min(self.slots.last);
        items.retain(|item| item.key.starts_with(&self.prefix) && slot_of(&item.key) <= last);
        match next.filter(|next| slot_of_position(next) <= last) {
            Some(next) => self.seek(slot_of_position(&next), next.get(2..).unwrap_or_default()),
            None => self.seek(last + 1, &[]),
        }
        Some(items)
    }
}

fn position(slot: u16, key: &[u8]) -> Bytes {
    [&slot.to_be_bytes(), key].concat().into()
}

/// The progress of a scan of a one-shard database, which only `SCAN` lists: the cursor of that command, or `None` at the
/// end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseCursor(pub Option<u64>);

impl DatabaseCursor {
    /// The start of a scan.
    pub const START: DatabaseCursor = DatabaseCursor(Some(0));

    /// Returns the command for about `count` further keys; `None` at the end.
    #[must_use]
    pub fn command(self, count: u32) -> Option<Vec<Bytes>> {
        Some(vec!["SCAN".into(), self.0?.to_string().into(), "COUNT".into(), count.to_string().into()])
    }

    /// Moves past a page, and returns its keys; `None` if the reply is no page.
    pub fn advance(&mut self, reply: &Value) -> Option<Vec<Bytes>> {
        let Value::Array(parts) = reply else { return None };
        let [Value::Bulk(next), Value::Array(keys)] = &parts[..] else { return None };
        let key = |key: &Value| if let Value::Bulk(key) = key { Some(key.clone()) } else { None };
        let keys = keys.iter().map(key).collect::<Option<_>>()?;
        self.0 = Some(str::from_utf8(next).ok()?.parse().ok()?).filter(|next| *next != 0);
        Some(keys)
    }
}

#[cfg(test)]
mod tests;
