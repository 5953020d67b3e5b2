//! The state as a script sees it: the applied state under the changes of earlier scripts.
//!
//! It needs no snapshot of the engine, which a stuck script would keep forever. The slot is latched, and the overlay hides
//! all that the entries in flight change. What remains is expiry, which no latch holds back:
//!
//! - Keys and fields expire. The view notes the times at which all that the script has seen is true.
//! - A purge rewrites the head and the pages of a hash, perhaps between two reads. That changes the version, so the watch
//!   fails. A result without an entry has no watch, and asks [`View::may_be_torn`].
//! - A purge gives the hash the index of the next entry as its version. If that is the entry of a script which then fails, the
//!   hash looks as if the script had written it. The overlay knows from which time on that can happen to a key.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use bytes::Bytes;
use foldhash::quality::RandomState;
use net::protocol::Watched;

use super::host::Cut;
use super::{Conditions, Permit, Task};
use crate::machine::command::{Lengths, Record, STORED_KEY_PREFIX_BYTES, StoredKey};
use crate::machine::redis::Kind;
use crate::machine::{Changes, ReadError, Source, field_expiry, header_of};
use crate::store::young::Key;
use crate::store::{KeyVisitor, Lookup, Need, ReadTier, StorageEngine, StoreError};

/// Memory of a key in a map, in addition to its bytes.
const OVERHEAD_BYTES: usize = 96;

/// The changes of scripts whose entries may not be applied yet: stored keys with their records.
#[derive(Debug, Default)]
pub struct Overlay {
    records: HashMap<Key, Changed, RandomState>,
    bytes: usize,
}

#[derive(Debug)]
struct Changed {
    record: Option<Bytes>,
    /// The [`Read::purge_ms`] of the value that it replaces; 0 if that is unknown. A row has none, because its head covers it.
    purge_ms: u64,
}

/// The stored keys that a program has read.
#[derive(Default)]
pub(super) struct Reads(BTreeMap<Bytes, Read>);

#[derive(Clone, Copy)]
struct Read {
    /// 0 for a key without a visible value.
    version: u64,
    /// No purge before this time changes the value, or one that the overlay has replaced with it.
    purge_ms: u64,
}

impl Reads {
    pub fn watches(&self) -> impl Iterator<Item = Watched> {
        self.0.iter().map(|(key, read)| Watched {
            namespace: StoredKey::parse(key).expect("only keys of users are noted").namespace(),
            key: key.slice(STORED_KEY_PREFIX_BYTES..),
            version: read.version,
        })
    }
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

    /// Adds the changes of a program that has made these `reads`.
    pub(super) fn extend(&mut self, changes: Changes, reads: &Reads, engine: &dyn StorageEngine) {
        for (key, record) in changes.records() {
            let fixed = key.len() + OVERHEAD_BYTES;
            let bytes = |changed: &Changed| fixed + changed.record.as_ref().map_or(0, Bytes::len);
            let purge_ms = match reads.0.get(&key[..]) {
                Some(read) => read.purge_ms,
                None if StoredKey::parse(&key).is_err() => u64::MAX,
                None => self.purge_ms_of_unread(&key, engine).unwrap_or(0),
            };
            let changed = Changed { record, purge_ms };
            self.bytes += bytes(&changed);
            self.bytes -= self.records.insert(key, changed).as_ref().map_or(0, bytes);
        }
    }

    /// Returns the [`Read::purge_ms`] of a key that a script has only written, as far as memory shows it.
    fn purge_ms_of_unread(&self, key: &[u8], engine: &dyn StorageEngine) -> Option<u64> {
        let (stored, unread) = match self.records.get(key) {
            Some(changed) => (changed.record.clone(), None),
            None => match header_of(engine, key, ReadTier::Memory).ok()? {
                (Lookup::Found(stored), unread) => (Some(stored), unread),
                (Lookup::Missing, _) => (None, None),
                (Lookup::NotInMemory, _) => return None,
            },
        };
        Some(self.purge_ms(key, stored.as_deref().map(Record::parse).transpose().ok()?, unread.is_none()))
    }

    /// Returns the [`Read::purge_ms`] of a key with this record, of which only the header is known unless it `is_whole`.
    fn purge_ms(&self, key: &[u8], record: Option<Record<'_>>, is_whole: bool) -> u64 {
        let purge_ms = match record.filter(|record| record.redis_kind() == Kind::Hash) {
            Some(hash) if is_whole => field_expiry(Kind::Hash, hash.value()).unwrap_or(u64::MAX),
            Some(_) => 0,
            None => u64::MAX,
        };
        self.records.get(key).map_or(purge_ms, |it| it.purge_ms.min(purge_ms))
    }
}

/// The state for one program.
pub(super) struct View<'a> {
    task: &'a Task,
    engine: &'a dyn StorageEngine,
    overlay: &'a Overlay,
    permit: &'a Permit,
    conditions: Conditions,
    pub reads: Reads,
    /// See [`Executed::entry_ms`](super::Executed::entry_ms).
    pub entry_ms: Range<u64>,
    /// See [`Executed::purge_ms`](super::Executed::purge_ms).
    pub purge_ms: u64,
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
    pub fn new(task: &'a Task, conditions: Conditions, held_bytes_max: usize) -> View<'a> {
        View {
            task,
            engine: task.engine.as_ref(),
            overlay: &task.overlay,
            permit: &task.permit,
            conditions,
            reads: Reads::default(),
            entry_ms: 0..u64::MAX,
            purge_ms: u64::MAX,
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

    /// True unless the engine still has each hash that was read from it, and that a purge could change.
    pub(crate) fn may_be_torn(&self) -> bool {
        let version_of = |key: &[u8]| match header_of(self.engine, key, ReadTier::All) {
            Ok((Lookup::Found(header), _)) => Record::parse(&header).ok().map(Record::version),
            _ => None,
        };
        let mut exposed =
            self.reads.0.iter().filter(|(_, read)| read.version != 0 && read.purge_ms != u64::MAX);
        exposed.any(|(key, read)| !self.overlay.contains(key) && version_of(key) != Some(read.version))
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
                self.purge_ms = self.purge_ms.min(changed.purge_ms);
                (changed.record.clone(), None)
            }
            None => match self.look_up(stored_key, need).map_err(ReadError::from)? {
                (Lookup::Found(stored), unread) => (Some(stored), unread),
                (Lookup::Missing | Lookup::NotInMemory, _) => (None, None),
            },
        };
        if StoredKey::parse(stored_key).is_ok() && !self.reads.0.contains_key(stored_key) {
            self.note(stored_key, stored.as_deref(), unread.is_none())?;
        }
        Ok((stored, unread))
    }

    /// Notes the first version that a key had. A later one differs only after an expiry, and then the watch fails.
    fn note(&mut self, stored_key: &[u8], stored: Option<&[u8]>, is_whole: bool) -> Result<(), Cut> {
        let record = stored.map(Record::parse).transpose().map_err(ReadError::from)?;
        let purge_ms = self.overlay.purge_ms(stored_key, record, is_whole);
        let version =
            record.filter(|record| record.is_visible(self.conditions.now_ms)).map_or(0, Record::version);
        self.reads.0.insert(Bytes::copy_from_slice(stored_key), Read { version, purge_ms });
        self.read_bytes += stored_key.len() + OVERHEAD_BYTES;
        self.hold(stored_key.len() + OVERHEAD_BYTES)
    }

    /// Notes that the result depends on whether this time has passed.
    fn note_expiry(&mut self, expiry_ms: u64) {
        let Range { start, end } = &mut self.entry_ms;
        match expiry_ms <= self.conditions.now_ms {
            true => *start = expiry_ms.max(*start),
            false => *end = expiry_ms.min(*end),
        }
    }
}

impl Source for View<'_> {
    type Error = Cut;

    // A collection may expire and lose its rows while a script runs, and a purge may rewrite them.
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
        Ok(self.engine.visit_keys(start, end, visit).map_err(ReadError::from)?)
    }

    fn has_expired(&mut self, expiry_ms: u64, now_ms: u64) -> Result<bool, Cut> {
        self.note_expiry(expiry_ms);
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
