//! Scans: a reader thread returns one part of a shard's keys in each answer.

use bytes::Bytes;
use net::keys::list::List;
use net::map::SlotRange;
use net::protocol::{self, Answer, Refusal};
use net::types::Value;

use super::read_task::{ReadTask, Unread};
use crate::cluster::backup::wire::Told;
use crate::convert::failed;
use crate::machine::command::{LOST_VALUE, Record, StoredKeyBuf, slot_range_end};
use crate::machine::directive::Space;
use crate::machine::redis::Kind;
use crate::machine::{self, HashPosition, ScanPosition, ScanValues, whole};
use crate::store::values::stand_in;
use crate::store::{ScanPage, emptied};
use crate::view::{SCAN_BYTES_MAX, SCAN_ITEMS_MAX, check_strings, opened};
use crate::width::usize_of;

/// The operations that a scan request stands for, besides the pages of views (`core::views`). Its `start` says which.
#[derive(Clone, Debug)]
pub enum Scan {
    /// Keys in their stored order. Without a `start`, it begins with the shard's first key.
    Keys { start: Option<ScanPosition>, end: Option<ScanPosition>, keys_only: bool },
    /// Keys in the order of SCAN. The request's `end` may name their kind; `Some(None)` if no kind has that name.
    ByHash { from: HashPosition, kind: Option<Option<Kind>> },
    /// A page of `RINGKV.LIST`, which comes as a program.
    List(Space, List),
    /// Opens a view, from this slot on, perhaps as one of those of a cut.
    OpenView(u16, Option<u64>),
    /// Confirms the cut of a backup, which has arrived at this time.
    Slots { wall_ms: u64 },
}

impl Scan {
    pub fn decode(start: &[u8], end: Option<&[u8]>, keys_only: bool) -> Result<Scan, Refusal> {
        // Pages have values, so the request must need the permission to read them.
        if let Some((first, cut)) = opened(start).filter(|_| !keys_only) {
            return Ok(Scan::OpenView(first, cut));
        }
        if let Some(from) = HashPosition::of_wire(start) {
            let kind = end.map(|name| Kind::ALL.into_iter().find(|kind| name == kind.name().as_bytes()));
            return Ok(Scan::ByHash { from, kind });
        }
        let start = (!start.is_empty()).then(|| position(start)).transpose()?;
        Ok(Scan::Keys { start, end: end.map(position).transpose()?, keys_only })
    }

    /// Returns the size of its keys.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Scan::Keys { start, end, .. } => start.iter().chain(end).map(|position| position.key.len()).sum(),
            Scan::List(_, list) => list.range.from.len() + list.range.to.len() + list.resume.len(),
            _ => 0,
        }
    }
}

impl ReadTask {
    pub(super) fn scan(
        &self,
        namespace: u8,
        slots: SlotRange,
        scan: &Scan,
        limit: u32,
    ) -> Result<Answer, Unread> {
        let (start, end, keys_only) = match scan {
            Scan::Keys { start, end, keys_only } => (start, end, *keys_only),
            Scan::ByHash { from, kind } => {
                return Ok(self.scan_by_hash(namespace, slots, *from, *kind, limit)?);
            }
            Scan::List(space, list) => {
                let listed = machine::list(self.source(), (*space, namespace), list, self.seen_ms);
                let (page, expiry_ms) = listed.map_err(|error| failed(&error, self.expects_repair))?;
                let (index, freshness) = (self.applied_index, self.freshness);
                return match self.is_due(expiry_ms) {
                    true => Err(Unread::Due),
                    false => Ok(Answer::Executed { index, replies: Some(page.encode()), freshness }),
                };
            }
            Scan::Slots { wall_ms } => return Ok(Told::Confirmed { slots, wall_ms: *wall_ms }.answer()),
            Scan::OpenView(first, cut) => {
                let view = self.open_view(*first, slots, *cut)?;
                self.still_own()?;
                return Err(Unread::Viewed(Box::new(view), namespace));
            }
        };
        assert!(self.is_within(slots), "a scan reads only slots that the replica has");
        if start.iter().chain(end).any(|position| !slots.contains(position.slot)) {
            return Err(outside_of_shard().into());
        }
        let start = start.clone().unwrap_or(ScanPosition { slot: slots.first, key: Bytes::new() });
        let stored = |at: &ScanPosition| StoredKeyBuf::new(namespace, at.slot, &at.key).as_bytes().to_vec();
        let after = end.as_ref().map_or_else(|| slot_range_end(namespace, slots.last).to_vec(), stored);
        let page = self.scan_stored((&stored(&start), &after), limit, keys_only)?;
        let page = ScanValues::of(page, &start, self.seen_ms, SCAN_BYTES_MAX)
            .map_err(|error| failed(&error, self.expects_repair))?;
        if page.items.iter().any(|item| self.is_due(item.value.expiry_ms)) {
            return Err(Unread::Due);
        }
        if !keys_only {
            check_strings(&page.items)?;
        }
        let items = page
            .items
            .into_iter()
            .map(|item| protocol::ScanItem {
                key: item.key,
                value: Value {
                    data: match item.value.kind().shown() {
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

    /// True if the shard had all these slots when the task was created. Others may hold keys that a split has given away.
    pub(super) fn is_within(&self, slots: SlotRange) -> bool {
        self.slots.is_some_and(|own| own.contains(slots.first) && own.contains(slots.last))
    }

    /// Reads a page in the stored order. With values, it ends before a lost one, and fails if it begins with one.
    fn scan_stored(
        &self,
        (start, end): (&[u8], &[u8]),
        limit: u32,
        keys_only: bool,
    ) -> Result<ScanPage, Refusal> {
        let limit = usize_of(limit.min(SCAN_ITEMS_MAX));
        let tried = match keys_only {
            _ if start >= end => Ok(ScanPage::default()),
            true => self.engine.scan_headers(start, end, limit, SCAN_BYTES_MAX),
            false => self.engine.scan(start, end, limit, SCAN_BYTES_MAX),
        };
        let mut page = machine::page_beyond(tried, self.source(), (start, end), (limit, SCAN_BYTES_MAX))
            .map_err(|error| failed(&error.into(), self.expects_repair))?;
        if !keys_only {
            whole::of_page(&mut page, SCAN_BYTES_MAX, |key, head| whole::of_key(self.source(), key, head))
                .map_err(|error| failed(&error, self.expects_repair))?;
        }
        for (at, (key, record)) in
            page.items.iter_mut().enumerate().filter(|(_, it)| stand_in::is_lost(&it.1))
        {
            if keys_only || !Record::parse(record).is_ok_and(|it| it.is_visible(self.seen_ms)) {
                *record = emptied(record);
            } else if at == 0 {
                let name = machine::key_name(key).unwrap_or_default();
                return Err(Refusal::Conflict { why: format!("{LOST_VALUE}: {name}") });
            } else {
                page.items.truncate(at);
                return Ok(ScanPage { more: true, ..page });
            }
        }
        Ok(page)
    }

    /// Returns the keys in the order of SCAN.
    fn scan_by_hash(
        &self,
        namespace: u8,
        slots: SlotRange,
        from: HashPosition,
        wanted: Option<Option<Kind>>,
        limit: u32,
    ) -> Result<Answer, Refusal> {
        assert!(self.is_within(slots), "a scan by hash reads only slots that the replica has");
        if !slots.contains(from.slot) {
            return Err(outside_of_shard());
        }
        let limit = usize_of(limit.min(SCAN_ITEMS_MAX));
        let (source, kind) = (self.source(), wanted.flatten());
        let mut page = machine::scan_by_hash(source, namespace, from, slots.last, self.now_ms, limit, kind)
            .map_err(|error| failed(&error, self.expects_repair))?;
        if wanted == Some(None) {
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

/// Parses a scan position from the wire: slot (two bytes, big-endian), then key. The key is copied, so that it does not keep
/// the receive buffer of the request alive.
fn position(wire: &[u8]) -> Result<ScanPosition, Refusal> {
    let why = "invalid scan position: it must be a slot (two bytes, big-endian) followed by a key";
    let (slot, key) = wire.split_first_chunk().ok_or_else(|| Refusal::Invalid { why: why.to_owned() })?;
    Ok(ScanPosition { slot: u16::from_be_bytes(*slot), key: Bytes::copy_from_slice(key) })
}

fn outside_of_shard() -> Refusal {
    Refusal::Invalid { why: "the scan position is outside the shard's slots".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::opening;

    #[test]
    fn start_of_a_request_selects_the_operation() {
        let hashed = HashPosition { slot: 7, hash: 9 };
        let kind_of = |end| match Scan::decode(&hashed.wire(), end, true) {
            Ok(Scan::ByHash { from, kind }) if from == hashed => kind,
            other => panic!("{other:?}"),
        };
        let kinds = [None, Some(&b"string"[..]), Some(b"strings")].map(kind_of);
        assert_eq!(kinds, [None, Some(Some(Kind::String)), Some(None)]);
        assert!(matches!(Scan::decode(&opening(7), None, false), Ok(Scan::OpenView(7, None))));
        // Without the permission to read values, the marker is a slot that no shard has.
        let Ok(Scan::Keys { start, .. }) = Scan::decode(&opening(7), None, true) else { panic!("a view") };
        assert_eq!(start.map(|it| it.slot), Some(net::slot::SLOT_COUNT));
        let Ok(Scan::Keys { start, end, .. }) = Scan::decode(b"", Some(b"\0\x07k"), true) else { panic!() };
        assert_eq!((start, end), (None, Some(ScanPosition { slot: 7, key: "k".into() })));
        for (start, end) in [(&b"x"[..], None), (b"", Some(&b""[..]))] {
            assert!(matches!(Scan::decode(start, end, false), Err(Refusal::Invalid { .. })));
        }
    }
}
