//! Scans: a reader thread returns one part of a shard's keys in each answer.

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{self, Answer, Refusal};
use net::types::Value;

use super::read_task::{ReadTask, Unread, failed, is_string};
use crate::machine::redis::Kind;
use crate::machine::{self, HashPosition, ScanPosition};
use crate::width::usize_of;

/// Limits on the items and, approximately, on the bytes of one answer, whatever limit the client gives.
pub(super) const SCAN_ITEMS_MAX: u32 = 10_000;
pub(super) const SCAN_BYTES_MAX: usize = 4 << 20;

impl ReadTask {
    pub(super) fn scan(
        &self,
        namespace: u8,
        slots: SlotRange,
        start: &Bytes,
        end: Option<&Bytes>,
        limit: u32,
        keys_only: bool,
    ) -> Result<Answer, Unread> {
        if let Some(from) = HashPosition::of_wire(start) {
            return self.scan_by_hash(namespace, slots, from, end, limit).map_err(Unread::from);
        }
        let start = match start.is_empty() {
            true => ScanPosition { slot: slots.first, key: Bytes::new() },
            false => position(start, slots)?,
        };
        let end = end.map(|end| position(end, slots)).transpose()?;
        let limit = usize_of(limit.min(SCAN_ITEMS_MAX));
        let engine = self.engine.as_ref();
        let mut page =
            machine::scan_values(engine, namespace, &start, slots.last, self.seen_ms, limit, SCAN_BYTES_MAX)
                .map_err(|error| failed(&error))?;
        if let Some(end) = end {
            let before = |slot: u16, key: &Bytes| (slot, key) < (end.slot, &end.key);
            page.items.retain(|item| before(item.slot, &item.key));
            page.next = page.next.filter(|next| before(next.slot, &next.key));
        }
        if page.items.iter().any(|item| self.is_due(item.value.expiry_ms)) {
            return Err(Unread::Due);
        }
        // Otherwise a client that copies all keys would leave the collections out without notice.
        if let Some(item) = page.items.iter().find(|item| !keys_only && !is_string(item.value.flags)) {
            return Err(met_collection(&item.key).into());
        }
        let items = page
            .items
            .into_iter()
            .map(|item| protocol::ScanItem {
                key: item.key,
                value: Value {
                    data: match item.value.kind() {
                        Kind::String if keys_only => Bytes::new(),
                        Kind::String => item.value.data,
                        kind => kind.name().into(),
                    },
                    version: item.value.version,
                },
            })
            .collect();
        let next = page.next.map(|next| [&next.slot.to_be_bytes(), next.key.as_ref()].concat().into());
        Ok(Answer::Scan { items, next, freshness: self.freshness })
    }

    /// Returns the keys in the order of SCAN; only those of one kind, if its name is given.
    fn scan_by_hash(
        &self,
        namespace: u8,
        slots: SlotRange,
        from: HashPosition,
        kind_name: Option<&Bytes>,
        limit: u32,
    ) -> Result<Answer, Refusal> {
        if !slots.contains(from.slot) {
            return Err(outside_of_shard());
        }
        let limit = usize_of(limit.min(SCAN_ITEMS_MAX));
        let engine = self.engine.as_ref();
        let kind = kind_name.and_then(|name| Kind::ALL.into_iter().find(|kind| name == kind.name()));
        let mut page =
            machine::scan_kind_by_hash(engine, namespace, from, slots.last, self.now_ms, limit, kind)
                .map_err(|error| failed(&error))?;
        if kind_name.is_some() && kind.is_none() {
            page.keys.clear();
        }
        let item = |key| protocol::ScanItem { key, value: Value { data: Bytes::new(), version: 0 } };
        Ok(Answer::Scan {
            items: page.keys.into_iter().map(item).collect(),
            next: page.next.map(HashPosition::wire),
            freshness: self.freshness,
        })
    }
}

/// Parses a scan position from the wire: slot (two bytes, big-endian), then key.
fn position(wire: &Bytes, slots: SlotRange) -> Result<ScanPosition, Refusal> {
    let invalid = |why: &str| Refusal::Invalid { why: why.to_owned() };
    let Some((slot, _)) = wire.split_first_chunk::<2>() else {
        return Err(invalid(
            "invalid scan position: it must be a slot (two bytes, big-endian) followed by a key",
        ));
    };
    let slot = u16::from_be_bytes(*slot);
    if !slots.contains(slot) {
        return Err(outside_of_shard());
    }
    Ok(ScanPosition { slot, key: wire.slice(2..) })
}

/// Returns the refusal of a scan with values that has come to a collection.
pub(super) fn met_collection(key: &[u8]) -> Refusal {
    let key = key[..key.len().min(128)].escape_ascii();
    let why = format!(
        "WRONGTYPE the key '{key}' holds a Redis collection, which a scan with values cannot return; scan only the keys, or \
         use a current 'ringkv dump'"
    );
    Refusal::Conflict { why }
}

fn outside_of_shard() -> Refusal {
    Refusal::Invalid { why: "the scan position is outside the shard's slots".to_owned() }
}
