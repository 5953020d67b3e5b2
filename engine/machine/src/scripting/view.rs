//! The state as a script sees it: the applied state under the changes of earlier scripts.
//!
//! It needs no snapshot of the engine, which a stuck script would keep forever. The slot is latched, and the overlay hides
//! all that the entries in flight change. What remains is that keys expire, and the view notes the first time of that.
//! A key that was only listed has no watch, so the view itself notices if the log removes it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use foldhash::quality::RandomState;
use net::protocol::Watched;

use super::host::Cut;
use super::{Conditions, Permit, Task};
use crate::machine::command::{Lengths, Record, STORED_KEY_PREFIX_BYTES, StoredKey};
use crate::machine::{ReadError, Source, header_of};
use crate::store::young::Key;
use crate::store::{KeyVisitor, Lookup, Need, ReadTier, StorageEngine, StoreError};

/// Memory of a key in a map, in addition to its bytes.
const OVERHEAD_BYTES: usize = 96;

/// The changes of scripts whose entries may not be applied yet: stored keys with their records.
#[derive(Debug, Default)]
pub struct Overlay {
    records: HashMap<Key, Option<Bytes>, RandomState>,
    bytes: usize,
}

impl Overlay {
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn contains(&self, stored_key: &[u8]) -> bool {
        self.records.contains_key(stored_key)
    }

    pub(super) fn extend(&mut self, records: impl Iterator<Item = (Key, Option<Bytes>)>) {
        for (key, record) in records {
            let fixed = key.len() + OVERHEAD_BYTES;
            let bytes = |record: &Option<Bytes>| fixed + record.as_ref().map_or(0, Bytes::len);
            self.bytes += bytes(&record);
            self.bytes -= self.records.insert(key, record).as_ref().map_or(0, bytes);
        }
    }
}

/// The state for one program.
pub(super) struct View<'a> {
    task: &'a Task,
    engine: &'a dyn StorageEngine,
    overlay: &'a Overlay,
    permit: &'a Permit,
    conditions: Conditions,
    /// The stored keys that were read, with their versions; 0 for a key without a visible value.
    read: BTreeMap<Vec<u8>, u64>,
    /// The listed keys that expire until `end_ms`, when the script's time is over.
    expiring: BTreeSet<Vec<u8>>,
    end_ms: u64,
    /// The first expiry of a value in `read`.
    pub first_expiry_ms: u64,
    pub read_bytes: usize,
    /// The memory of the noted keys and of the program's writes and replies, and its limit.
    held_bytes: usize,
    held_bytes_max: usize,
    pub has_read_overlay: bool,
    /// See [`Executed::valid_until_ms`](super::Executed::valid_until_ms).
    pub valid_until_ms: u64,
    /// In a [trial](super::Runner::try_run): the number of lookups that are left.
    pub trial_lookups: Option<usize>,
}

/// Returns the end of a trial that is not short. No client gets this error.
pub(super) fn not_short() -> Cut {
    Cut::error("ERR the script is not short")
}

impl<'a> View<'a> {
    /// Returns the view of a program that may take `time_limit_ms`.
    pub fn new(
        task: &'a Task,
        conditions: Conditions,
        time_limit_ms: u64,
        held_bytes_max: usize,
    ) -> View<'a> {
        let passing_ms = if conditions.is_time_stopped { 0 } else { time_limit_ms };
        View {
            task,
            engine: task.engine.as_ref(),
            overlay: &task.overlay,
            permit: &task.permit,
            conditions,
            read: BTreeMap::new(),
            expiring: BTreeSet::new(),
            end_ms: conditions.now_ms.saturating_add(passing_ms),
            first_expiry_ms: u64::MAX,
            read_bytes: 0,
            held_bytes: 0,
            held_bytes_max,
            has_read_overlay: false,
            valid_until_ms: u64::MAX,
            trial_lookups: None,
        }
    }

    /// Counts memory that stays in use until the program is in the log.
    pub fn hold(&mut self, bytes: usize) -> Result<(), Cut> {
        self.held_bytes += bytes;
        if self.held_bytes > self.held_bytes_max {
            return Err(Cut::error(format!(
                "ERR the script had no effect: its writes, its reply and the names of its keys take more than \
                 {} bytes; let it work in steps, or raise limits.inflight_bytes_max",
                self.held_bytes_max
            )));
        }
        if self.is_large() && !self.permit.take() { Err(Cut::NotAlone) } else { Ok(()) }
    }

    /// True if the program probably exceeds one entry.
    pub fn is_large(&self) -> bool {
        self.held_bytes > self.conditions.entry_bytes_max
    }

    fn hold_key(&mut self, stored_key: &[u8]) -> Result<(), Cut> {
        self.read_bytes += stored_key.len() + OVERHEAD_BYTES;
        self.hold(stored_key.len() + OVERHEAD_BYTES)
    }

    /// Returns the keys that were read.
    pub fn into_watches(self) -> impl Iterator<Item = Watched> {
        self.read.into_iter().map(|(key, version)| Watched {
            namespace: StoredKey::parse(&key).expect("only keys of users are noted").namespace(),
            key: Bytes::from(key).slice(STORED_KEY_PREFIX_BYTES..),
            version,
        })
    }

    /// Looks a key up in the engine. If it is not in memory, the keys of the next scripts are read with it.
    fn look_up(&self, stored_key: &[u8], need: Need) -> Result<(Lookup, Option<Lengths>), StoreError> {
        let look = |tier| match need {
            Need::Start => header_of(self.engine, stored_key, tier),
            Need::Head | Need::Whole => self.engine.get(stored_key, tier).map(|found| (found, None)),
        };
        let in_memory = look(ReadTier::Memory)?;
        if !matches!(in_memory.0, Lookup::NotInMemory) {
            return Ok(in_memory);
        }
        if StoredKey::parse(stored_key).is_ok() {
            self.task.read_ahead(need);
        }
        look(ReadTier::All)
    }

    /// Returns the record under a stored key, or as much of it as is needed.
    fn find(&mut self, stored_key: &[u8], need: Need) -> Result<(Option<Bytes>, Option<Lengths>), Cut> {
        if let Some(left) = &mut self.trial_lookups {
            *left = left.checked_sub(1).ok_or_else(not_short)?;
        }
        let (stored, unread) = match self.overlay.records.get(stored_key) {
            Some(changed) => {
                (self.has_read_overlay, self.valid_until_ms) = (true, 0);
                (changed.clone(), None)
            }
            None => match self.look_up(stored_key, need).map_err(ReadError::from)? {
                (Lookup::Found(stored), unread) => (Some(stored), unread),
                (Lookup::Missing | Lookup::NotInMemory, _) => (None, None),
            },
        };
        if stored.is_none() && self.expiring.contains(stored_key) {
            return Err(Cut::NotAlone);
        }
        if StoredKey::parse(stored_key).is_ok() && !self.read.contains_key(stored_key) {
            self.note(stored_key, stored.as_deref())?;
        }
        Ok((stored, unread))
    }

    /// Notes the first version that a key had. A later one differs only after an expiry, and then the watch fails.
    fn note(&mut self, stored_key: &[u8], stored: Option<&[u8]>) -> Result<(), Cut> {
        let record = stored.map(Record::parse).transpose().map_err(ReadError::from)?;
        let record = record.filter(|record| record.is_visible(self.conditions.now_ms));
        if let Some(expiry_ms @ 1..) = record.map(Record::expiry_ms) {
            self.first_expiry_ms = self.first_expiry_ms.min(expiry_ms);
        }
        self.read.insert(stored_key.to_vec(), record.map_or(0, Record::version));
        self.hold_key(stored_key)
    }
}

impl Source for View<'_> {
    type Error = Cut;

    // A collection may expire and lose its rows while a script runs.
    const IS_STABLE: bool = false;

    fn get(&mut self, stored_key: &[u8]) -> Result<Option<Bytes>, Cut> {
        Ok(self.find(stored_key, Need::Whole)?.0)
    }

    fn header(&mut self, stored_key: &[u8]) -> Result<(Option<Bytes>, Option<Lengths>), Cut> {
        self.find(stored_key, Need::Start)
    }

    fn visit(&mut self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), Cut> {
        self.may_wait()?;
        if !self.overlay.is_empty() {
            return Err(Cut::Overlaid);
        }
        let (engine, mut found, mut held) = (self.engine, Vec::new(), Ok(()));
        let mut noting = |key: &[u8], value: Option<&[u8]>| {
            let expiry_ms = value.and_then(|value| Record::parse(value).ok()).map_or(0, Record::expiry_ms);
            if self.conditions.now_ms < expiry_ms && expiry_ms <= self.end_ms && !self.expiring.contains(key)
            {
                found.push(key.to_vec());
                held = self.hold_key(key);
            }
            if held.is_err() { ControlFlow::Break(()) } else { visit(key, value) }
        };
        engine.visit_keys(start, end, &mut noting).map_err(ReadError::from)?;
        held?;
        for key in self.expiring.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end))) {
            if matches!(engine.get(key, ReadTier::All).map_err(ReadError::from)?, Lookup::Missing) {
                return Err(Cut::NotAlone);
            }
        }
        self.expiring.extend(found);
        Ok(())
    }

    fn has_expired(&mut self, expiry_ms: u64, now_ms: u64) -> Result<bool, Cut> {
        // If this time has passed, the reply must wait until the log says so.
        if expiry_ms > self.conditions.applied_ms {
            self.valid_until_ms = self.valid_until_ms.min(expiry_ms);
        }
        Ok(expiry_ms <= now_ms)
    }

    fn may_wait(&mut self) -> Result<(), Cut> {
        if self.trial_lookups.is_some() { Err(not_short()) } else { Ok(()) }
    }

    fn prefetch(&mut self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        self.engine.prefetch(keys);
    }
}
