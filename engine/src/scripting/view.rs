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

use crate::machine::command::{Record, STORED_KEY_PREFIX_BYTES, StoredKey};
use crate::machine::{ReadError, Source};
use crate::store::young::Key;
use crate::store::{KeyVisitor, Lookup, ReadTier, StorageEngine};

/// Memory of a key in a map, in addition to its bytes.
const OVERHEAD_BYTES: usize = 96;
/// Limit on the memory of the keys that one program has read.
pub(super) const READ_BYTES_MAX: usize = 32 << 20;

/// The changes of scripts whose entries may not be applied yet: stored keys with their records.
#[derive(Debug, Default)]
pub(crate) struct Overlay {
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

/// Reasons why a view gives no answer.
#[derive(Debug)]
pub(super) enum Unseen {
    /// The answer would depend on the overlay or on an expiry during the script, and no watch could check it.
    Overlaid,
    /// The program has exceeded [`READ_BYTES_MAX`].
    TooManyKeys,
    Failed(ReadError),
}

impl From<ReadError> for Unseen {
    fn from(error: ReadError) -> Unseen {
        Unseen::Failed(error)
    }
}

/// The state for one program.
pub(super) struct View<'a> {
    engine: &'a dyn StorageEngine,
    overlay: &'a Overlay,
    now_ms: u64,
    applied_ms: u64,
    /// The stored keys that were read, with their versions; 0 for a key without a visible value.
    read: BTreeMap<Vec<u8>, u64>,
    /// The listed keys that expire until `end_ms`, when the script's time is over.
    expiring: BTreeSet<Vec<u8>>,
    end_ms: u64,
    pub read_bytes: usize,
    pub has_read_overlay: bool,
    /// See [`Executed::valid_until_ms`](super::Executed::valid_until_ms).
    pub valid_until_ms: u64,
}

impl<'a> View<'a> {
    pub fn new(
        engine: &'a dyn StorageEngine,
        overlay: &'a Overlay,
        (now_ms, end_ms): (u64, u64),
        applied_ms: u64,
    ) -> View<'a> {
        let read = BTreeMap::new();
        View {
            engine,
            overlay,
            now_ms,
            applied_ms,
            read,
            expiring: BTreeSet::new(),
            end_ms,
            read_bytes: 0,
            has_read_overlay: false,
            valid_until_ms: u64::MAX,
        }
    }

    /// Returns the keys that were read.
    pub fn into_watches(self) -> impl Iterator<Item = Watched> {
        self.read.into_iter().map(|(key, version)| Watched {
            namespace: StoredKey::parse(&key).expect("only keys of users are noted").namespace(),
            key: Bytes::from(key).slice(STORED_KEY_PREFIX_BYTES..),
            version,
        })
    }

    /// Notes the first version that a key had. A later one differs only after an expiry, and then the watch fails.
    fn note(&mut self, stored_key: &[u8], stored: Option<&[u8]>) -> Result<(), Unseen> {
        let record = stored.map(Record::parse).transpose().map_err(ReadError::from)?;
        let version = record.filter(|record| record.is_visible(self.now_ms)).map_or(0, Record::version);
        self.read.insert(stored_key.to_vec(), version);
        self.read_bytes += stored_key.len() + OVERHEAD_BYTES;
        if self.read_bytes > READ_BYTES_MAX { Err(Unseen::TooManyKeys) } else { Ok(()) }
    }
}

impl Source for View<'_> {
    type Error = Unseen;

    // A collection may expire and lose its rows while a script runs.
    const IS_STABLE: bool = false;

    fn get(&mut self, stored_key: &[u8]) -> Result<Option<Bytes>, Unseen> {
        let stored = match self.overlay.records.get(stored_key) {
            Some(changed) => {
                (self.has_read_overlay, self.valid_until_ms) = (true, 0);
                changed.clone()
            }
            None => match self.engine.get(stored_key, ReadTier::All).map_err(ReadError::from)? {
                Lookup::Found(stored) => Some(stored),
                Lookup::Missing | Lookup::NotInMemory => None,
            },
        };
        if stored.is_none() && self.expiring.contains(stored_key) {
            return Err(Unseen::Overlaid);
        }
        if StoredKey::parse(stored_key).is_ok() && !self.read.contains_key(stored_key) {
            self.note(stored_key, stored.as_deref())?;
        }
        Ok(stored)
    }

    fn visit(&mut self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), Unseen> {
        if !self.overlay.is_empty() {
            return Err(Unseen::Overlaid);
        }
        let (engine, mut found) = (self.engine, Vec::new());
        let mut noting = |key: &[u8], value: Option<&[u8]>| {
            let expiry_ms = value.and_then(|value| Record::parse(value).ok()).map_or(0, Record::expiry_ms);
            if self.now_ms < expiry_ms && expiry_ms <= self.end_ms && !self.expiring.contains(key) {
                found.push(key.to_vec());
                self.read_bytes += key.len() + OVERHEAD_BYTES;
            }
            if self.read_bytes > READ_BYTES_MAX { ControlFlow::Break(()) } else { visit(key, value) }
        };
        engine.visit_keys(start, end, &mut noting).map_err(ReadError::from)?;
        for key in self.expiring.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end))) {
            if matches!(engine.get(key, ReadTier::All).map_err(ReadError::from)?, Lookup::Missing) {
                return Err(Unseen::Overlaid);
            }
        }
        self.expiring.extend(found);
        if self.read_bytes > READ_BYTES_MAX { Err(Unseen::TooManyKeys) } else { Ok(()) }
    }

    fn has_expired(&mut self, expiry_ms: u64, now_ms: u64) -> Result<bool, Unseen> {
        // If this time has passed, the reply must wait until the log says so.
        if expiry_ms > self.applied_ms {
            self.valid_until_ms = self.valid_until_ms.min(expiry_ms);
        }
        Ok(expiry_ms <= now_ms)
    }

    fn prefetch(&mut self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        self.engine.prefetch(keys);
    }
}
