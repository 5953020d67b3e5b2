//! Reads the pages of a **view**: one state of a shard, which a dump or a backup reads over many requests. `core::views`
//! describes the requests, and keeps the open views.

mod export;
mod offline;
mod position;
mod settled;

use std::sync::Arc;

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{self, Answer, Refusal};
use net::types::Value;

pub use self::offline::OfflineView;
pub use self::position::{Export, PageStart, Position, opened, opening, opening_at_cut};
use self::settled::Settled;
use crate::cluster::backup::wire::Told;
use crate::convert::failed;
use crate::machine::command::{DATA_RANGE, StoredKey, StoredKeyBuf, slot_range_end, slot_range_start};
use crate::machine::redis::Kind;
use crate::machine::transaction::Prepared;
use crate::machine::{self, ReadError, ScanPosition};
use crate::store::values::stand_in::Beyond;
use crate::store::{ScanPage, StorageEngine, StoreError};
use crate::width::usize_of;

/// Limits on the items and, approximately, on the bytes of one answer to a scan, whatever limit the client gives.
pub const SCAN_ITEMS_MAX: u32 = 10_000;
pub const SCAN_BYTES_MAX: usize = 4 << 20;

/// One state of some slots of a shard.
#[derive(Clone)]
pub struct View {
    state: Arc<Settled>,
    pub engine: Arc<dyn StorageEngine>,
    pub slots: SlotRange,
    /// The shard's time when the view was opened, and its lead over the wall clocks.
    now_ms: u64,
    ahead_ms: i64,
    expects_repair: bool,
    /// What the replica knew when the present page was requested.
    beyond: Beyond,
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View").field("slots", &self.slots).finish_non_exhaustive()
    }
}

impl View {
    /// Opens a view of an engine's present state, at the shard's time `now_ms`.
    pub fn open(
        engine: Arc<dyn StorageEngine>,
        slots: SlotRange,
        (now_ms, ahead_ms): (u64, i64),
        expects_repair: bool,
    ) -> Result<View, Refusal> {
        let state = engine.view().map_err(|error| failed(&error.into(), expects_repair))?;
        let state =
            state.ok_or_else(|| Refusal::Invalid { why: "the storage engine has no views".to_owned() })?;
        Ok(View {
            state: Settled::of(state),
            engine,
            slots,
            now_ms,
            ahead_ms,
            expects_repair,
            beyond: Beyond::None,
        })
    }

    /// Returns the same view, for a page that passes these damaged values.
    pub fn passing(&self, beyond: Beyond) -> View {
        View { beyond, ..self.clone() }
    }

    /// Returns the memory that the view keeps from being freed.
    pub fn held_bytes(&self) -> u64 {
        self.state.held_bytes()
    }

    /// Returns the start of a namespace in this view, without the view's id.
    pub fn start(&self, node: u64, shard: u32, namespace: u8) -> Position {
        let start = ScanPosition { slot: self.slots.first, key: Bytes::new() };
        Position { node, shard, view: 0, last_slot: self.slots.last, namespace, start }
    }

    /// Reads a page. May block.
    pub fn read(&self, at: &PageStart, limit: u32) -> Result<Answer, Refusal> {
        let limit = usize_of(limit.min(SCAN_ITEMS_MAX));
        let page = match at {
            _ if limit == 0 => Ok(Ok(Answer::Scan { items: Vec::new(), next: None, freshness: None })),
            PageStart::Strings(at) => self.items(at, limit),
            PageStart::Export(at) => self.export(at, limit),
            PageStart::Rows(at) => self.rows(&at.start.key, limit),
            PageStart::Finish(at) => self.finish(&at.start.key),
        };
        page.map_err(|error| match error {
            ReadError::Store(StoreError::Destroyed { .. }) => {
                Refusal::Conflict { why: "the view has ended, because its replica was removed".to_owned() }
            }
            error => failed(&error, self.expects_repair),
        })?
    }

    /// Scans the state, with stand-ins. An error names the key whose value may still be repaired.
    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        self.state.scan_beyond(start, end, limit, bytes_max, &self.beyond).map_err(|mut error| {
            let owner = error.damaged_key().and_then(|key| machine::owner_of(self.engine.as_ref(), key));
            if let (StoreError::Corrupt { detail, .. }, Some(name)) =
                (&mut error, owner.and_then(|it| machine::key_name(&it)))
            {
                *detail = format!("{detail}; it belongs to {name}");
            }
            error
        })
    }

    /// Like [`Self::scan`], with the paged strings assembled.
    fn scan_whole(&self, start: &[u8], end: &[u8], limit: usize) -> Result<ScanPage, ReadError> {
        let mut page = self.scan(start, end, limit, SCAN_BYTES_MAX)?;
        let assemble =
            |_: &[u8], head| machine::whole::of_record(head, &mut |key| Ok(self.get(key)?)).map(Some);
        machine::whole::of_page(&mut page, SCAN_BYTES_MAX, assemble).map(|()| page)
    }

    /// Returns the record under a stored key, or its stand-in.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.scan(key, &[key, &[0]].concat(), 1, 0)?.items.pop().map(|(_, record)| record))
    }

    fn items(&self, at: &Position, limit: usize) -> Result<Result<Answer, Refusal>, ReadError> {
        assert!(self.slots.contains(at.start.slot), "a page of strings begins within its view");
        let from = StoredKeyBuf::new(at.namespace, at.start.slot, &at.start.key);
        let end = slot_range_end(at.namespace, self.slots.last);
        let stored = self.scan_whole(from.as_bytes(), &end, limit)?;
        let page = machine::ScanValues::of(stored, &at.start, self.now_ms, SCAN_BYTES_MAX)?;
        if let Err(refusal) = check_strings(&page.items) {
            return Ok(Err(refusal));
        }
        let next = match page.next {
            Some(start) => Some(Position { start, ..at.clone() }),
            None => (self.namespace_after(at.namespace)?)
                .map(|namespace| Position { view: at.view, ..self.start(at.node, at.shard, namespace) }),
        };
        let item = |item: machine::ScanItem| protocol::ScanItem {
            key: item.key,
            value: Value { data: item.value.data, version: self.wall_ms(item.value.expiry_ms) },
        };
        let items = page.items.into_iter().map(item).collect();
        Ok(Ok(Answer::Scan { items, next: next.as_ref().map(Position::wire), freshness: None }))
    }

    /// Reads rows as they are stored, with those of the state machine itself.
    fn rows(&self, from: &[u8], limit: usize) -> Result<Result<Answer, Refusal>, ReadError> {
        let Some(index) = self.state.applied_index()? else {
            return Ok(Err(Refusal::Invalid {
                why: "the storage engine does not support backups".to_owned(),
            }));
        };
        let page = self.scan(from, &[u8::MAX], limit, SCAN_BYTES_MAX)?;
        Ok(Ok(Told::Rows { rows: page.items, index, more: page.more }.answer()))
    }

    /// Finishes the parts in a list of prepares. The answer's `next` lists those that the shard has decided to commit.
    fn finish(&self, committed: &[u8]) -> Result<Result<Answer, Refusal>, ReadError> {
        let Some(committed) = Prepared::decode(committed) else {
            return Ok(Err(Refusal::Invalid { why: "the list of prepares is malformed".to_owned() }));
        };
        let answer = |decided: Vec<Prepared>| Answer::Scan {
            items: Vec::new(),
            next: Some(Prepared::encode(&decided)),
            freshness: None,
        };
        Ok(self.state.finish(&committed)?.map(answer))
    }

    /// Returns the next namespace with any stored key, so that a client need not ask for each empty one.
    fn namespace_after(&self, namespace: u8) -> Result<Option<u8>, ReadError> {
        let Some(next) = namespace.checked_add(1) else { return Ok(None) };
        let found = self.scan(&slot_range_start(next, 0), &DATA_RANGE.1, 1, 0)?;
        let first = found.items.first().map(|(key, _)| StoredKey::parse(key)).transpose()?;
        Ok(first.map(StoredKey::namespace))
    }

    /// Converts an expiry time from the shard's time to the wall clock; 0 means never in both.
    fn wall_ms(&self, expiry_ms: u64) -> u64 {
        match expiry_ms {
            0 => 0,
            _ => expiry_ms.saturating_add_signed(self.ahead_ms.saturating_neg()).max(1),
        }
    }
}

/// Refuses a page of a scan with values that has a collection. Otherwise a client that copies all keys would leave the
/// collections out without notice.
pub fn check_strings(items: &[machine::ScanItem]) -> Result<(), Refusal> {
    let Some(item) = items.iter().find(|item| item.value.flags >= Kind::Hash.flags()) else { return Ok(()) };
    let key = item.key[..item.key.len().min(128)].escape_ascii();
    let why = format!(
        "WRONGTYPE the key '{key}' holds a Redis collection or a very long string, which a scan with values cannot return; scan only the keys, or \
         use a current 'ringkv dump'"
    );
    Err(Refusal::Conflict { why })
}
