//! Opening a view of a replica and reading its pages, on a reader thread. `core::views` describes the requests.

pub(super) mod offline;
pub(super) mod position;
mod settled;

use std::sync::Arc;

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{self, Answer, Refusal};
use net::types::{RequestId, Value};
use raft::Nanos;

use self::settled::Settled;
use super::located::Values;
use super::read_task::{Query, ReadTask, failed, is_string};
use super::scan::{SCAN_BYTES_MAX, SCAN_ITEMS_MAX, met_collection};
use super::{Origin, PageStart, Position, ReplicaId};
use crate::cluster::backup::wire::Told;
use crate::machine::command::{DATA_RANGE, StoredKey, StoredKeyBuf, slot_range_end, slot_range_start};
use crate::machine::transaction::Prepared;
use crate::machine::{self, ReadError, ScanPosition};
use crate::store::values::stand_in::Beyond;
use crate::store::{ScanPage, StorageEngine, StoreError};
use crate::width::usize_of;

/// One state of some slots of a shard.
#[derive(Clone)]
pub struct ShardView {
    state: Arc<Settled>,
    /// The id that the views of one cut share.
    pub(crate) cut: Option<u64>,
    pub(crate) replica: ReplicaId,
    pub(super) engine: Arc<dyn StorageEngine>,
    pub(super) slots: SlotRange,
    /// The shard's time when the view was opened, and its lead over the wall clocks.
    pub(super) now_ms: u64,
    pub(super) ahead_ms: i64,
    expects_repair: bool,
    /// What the replica knew when the present page was requested.
    beyond: Beyond,
}

impl std::fmt::Debug for ShardView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardView").field("replica", &self.replica).finish_non_exhaustive()
    }
}

impl ReadTask {
    /// Opens a view of the replica's slots from `first` on.
    pub(super) fn open_view(
        &self,
        first: u16,
        slots: SlotRange,
        cut: Option<u64>,
    ) -> Result<ShardView, Refusal> {
        if !slots.contains(first) {
            return Err(Refusal::Conflict { why: format!("slot {first} is not in this shard") });
        }
        let state = self.engine.view().map_err(|error| failed(&error.into(), self.expects_repair))?;
        let state =
            state.ok_or_else(|| Refusal::Invalid { why: "the storage engine has no views".to_owned() })?;
        Ok(ShardView {
            state: Settled::of(state),
            cut,
            replica: self.replica,
            engine: self.engine.clone(),
            slots: SlotRange { first, last: slots.last },
            now_ms: self.now_ms,
            ahead_ms: self.ahead_ms,
            expects_repair: self.expects_repair,
            beyond: Beyond::None,
        })
    }
}

impl ShardView {
    /// Returns the memory that the view keeps from being freed.
    pub fn held_bytes(&self) -> u64 {
        self.state.held_bytes()
    }

    /// Returns the start of a namespace in this view, without the view's id.
    pub fn start(&self, node: u64, namespace: u8) -> Position {
        let start = ScanPosition { slot: self.slots.first, key: Bytes::new() };
        Position { node, shard: self.replica.shard, view: 0, last_slot: self.slots.last, namespace, start }
    }

    /// True if the position lies in this view.
    pub fn shows(&self, at: &PageStart) -> bool {
        // An export skips what lies before the view.
        let is_inside = matches!(at, PageStart::Export(_)) || self.slots.contains(at.position().start.slot);
        at.position().shard == self.replica.shard && is_inside
    }

    /// Returns the task that reads a page.
    pub fn page(
        &self,
        origin: Origin,
        request: RequestId,
        at: PageStart,
        limit: u32,
        beyond: Beyond,
    ) -> ReadTask {
        ReadTask {
            replica: self.replica,
            engine: self.engine.clone(),
            origin,
            request,
            now_ms: self.now_ms,
            seen_ms: self.now_ms,
            ahead_ms: self.ahead_ms,
            deadline: Nanos::ZERO,
            applied_index: 0,
            freshness: None,
            slots: Some(self.slots),
            query: Query::Page(Box::new((ShardView { beyond, ..self.clone() }, at, limit))),
            values: Values::Unknown,
            expects_repair: self.expects_repair,
            unlocked: None,
            beyond: Beyond::None,
        }
    }

    /// Reads a page. May block.
    pub(super) fn read(&self, at: &PageStart, limit: u32) -> Result<Answer, Refusal> {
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
    pub(super) fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, StoreError> {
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
    pub(super) fn scan_whole(&self, start: &[u8], end: &[u8], limit: usize) -> Result<ScanPage, ReadError> {
        let mut page = self.scan(start, end, limit, SCAN_BYTES_MAX)?;
        let assemble =
            |_: &[u8], head| machine::whole::of_record(head, &mut |key| Ok(self.get(key)?)).map(Some);
        machine::whole::of_page(&mut page, SCAN_BYTES_MAX, assemble).map(|()| page)
    }

    /// Returns the record under a stored key, or its stand-in.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.scan(key, &[key, &[0]].concat(), 1, 0)?.items.pop().map(|(_, record)| record))
    }

    fn items(&self, at: &Position, limit: usize) -> Result<Result<Answer, Refusal>, ReadError> {
        let from = StoredKeyBuf::new(at.namespace, at.start.slot, &at.start.key);
        let end = slot_range_end(at.namespace, self.slots.last);
        let stored = self.scan_whole(from.as_bytes(), &end, limit)?;
        let page = machine::ScanValues::of(stored, &at.start, self.now_ms, SCAN_BYTES_MAX)?;
        if let Some(item) = page.items.iter().find(|item| !is_string(item.value.flags)) {
            return Ok(Err(met_collection(&item.key)));
        }
        let next = match page.next {
            Some(start) => Some(Position { start, ..at.clone() }),
            None => (self.namespace_after(at.namespace)?)
                .map(|namespace| Position { view: at.view, ..self.start(at.node, namespace) }),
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
    pub(super) fn wall_ms(&self, expiry_ms: u64) -> u64 {
        match expiry_ms {
            0 => 0,
            _ => expiry_ms.saturating_add_signed(self.ahead_ms.saturating_neg()).max(1),
        }
    }
}
