//! Reads of user values, by the executor (from memory only) and by the reader threads (from memory and disk).

use bytes::Bytes;
use net::map::SlotRange;
use thiserror::Error;

use super::command::{
    Body, KeyError, Lengths, RECORD_HEADER_BYTES, Record, RecordError, STORED_KEY_PREFIX_BYTES, StoredKey,
    StoredKeyBuf, slot_range_end, slot_range_start,
};
use super::redis::{self, BodyId, Entry, Kind};
use crate::store::values::stand_in;
use crate::store::{COMPRESSED_KIND, Lookup, ReadTier, ScanPage, StorageEngine, StoreError, emptied};
use crate::width::usize_of;

/// A user's value, as returned by a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    /// The value. It may pin memory of the engine's cache until it is dropped.
    pub data: Bytes,
    /// The lower four bits of the client's flags, and the type: see [`Kind::of_flags`]. The `data` of other types than
    /// strings are internal.
    pub flags: u8,
    /// Expiry time in milliseconds since the Unix epoch; 0 for never.
    pub expiry_ms: u64,
    /// Index of the entry that wrote the value.
    pub version: u64,
}

impl StoredValue {
    pub fn kind(&self) -> Kind {
        Kind::of_flags(self.flags)
    }
}

impl From<StoredValue> for Entry {
    fn from(value: StoredValue) -> Self {
        let StoredValue { data, flags, expiry_ms, version } = value;
        Self { data, flags, expiry_ms, version }
    }
}

/// A visible value that may still be compressed.
#[derive(Clone, Debug)]
pub struct LazyValue {
    pub body: Body,
    pub flags: u8,
    pub expiry_ms: u64,
    pub version: u64,
}

impl LazyValue {
    pub(crate) fn kind(&self) -> Kind {
        Kind::of_flags(self.flags)
    }

    pub fn is_lost(&self) -> bool {
        self.body.is_lost()
    }

    /// Returns the body of a collection that has one.
    pub(super) fn body_id(&self) -> Option<BodyId> {
        match &self.body {
            Body::Plain(data) if self.kind() != Kind::String => redis::head::body_in(data),
            _ => None,
        }
    }

    /// Returns the header of the stored form.
    pub(super) fn header(&self) -> [u8; RECORD_HEADER_BYTES] {
        self.body.record(self.flags, self.expiry_ms, self.version).0
    }

    /// Returns the stored form.
    pub(super) fn record(&self) -> Bytes {
        let (header, data) = self.body.record(self.flags, self.expiry_ms, self.version);
        [&header[..], data].concat().into()
    }

    pub fn expand(self) -> Result<StoredValue, RecordError> {
        let LazyValue { body, flags, expiry_ms, version } = self;
        Ok(StoredValue { data: body.into_original()?, flags, expiry_ms, version })
    }

    /// Returns the value for a command, and keeps it expanded for the next one.
    pub fn entry(&mut self) -> Result<Entry, RecordError> {
        let LazyValue { flags, expiry_ms, version, .. } = *self;
        Ok(Entry { data: self.body.original()?, flags, expiry_ms, version })
    }
}

/// Result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadValue {
    /// A visible value.
    Found(StoredValue),
    /// No value, or an expired one.
    Missing,
    /// The value is not in memory. Repeat the read with [`ReadTier::All`] on a thread that may block.
    NotInMemory,
}

/// Reason why a read failed.
#[derive(Debug, Error)]
pub enum ReadError {
    /// A stored record is damaged. Rebuild the replica from its peers by snapshot.
    #[error("a damaged record: {0}")]
    Record(#[from] RecordError),
    /// A stored key is damaged. Rebuild the replica from its peers by snapshot.
    #[error("a damaged key: {0}")]
    Key(#[from] KeyError),
    /// The engine failed; its error says what to do.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Start or end of a scan: a position in the order (slot, key) of one namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScanPosition {
    /// The hash slot.
    pub slot: u16,
    /// The user's key; empty for the start of the slot.
    pub key: Bytes,
}

/// One visible item of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanItem {
    /// The hash slot.
    pub slot: u16,
    /// The user's key.
    pub key: Bytes,
    /// The value.
    pub value: StoredValue,
}

/// Result of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanValues {
    /// The visible items, in the order (slot, key).
    pub items: Vec<ScanItem>,
    /// Start of the next page, if a limit ended the scan. There may be no visible items after it.
    pub next: Option<ScanPosition>,
}

/// Reads the value of `key` that is visible at `now_ms` (milliseconds since the Unix epoch).
pub fn read_value(
    engine: &dyn StorageEngine,
    namespace: u8,
    slot: u16,
    key: &[u8],
    now_ms: u64,
    tier: ReadTier,
) -> Result<ReadValue, ReadError> {
    let key = StoredKeyBuf::new(namespace, slot, key);
    Ok(ReadValue::of(engine.get(key.as_bytes(), tier)?, now_ms)?)
}

impl ReadValue {
    /// Returns what is visible at `now_ms` in the result of a lookup.
    pub fn of(lookup: Lookup, now_ms: u64) -> Result<ReadValue, RecordError> {
        Ok(match lookup {
            Lookup::Found(record) => match visible(record, now_ms)? {
                Some(value) => ReadValue::Found(value.expand()?),
                None => ReadValue::Missing,
            },
            Lookup::Missing => ReadValue::Missing,
            Lookup::NotInMemory => ReadValue::NotInMemory,
        })
    }
}

impl ScanValues {
    /// Returns the items that are visible at `now_ms` in a page of stored items that begins at `start`. The engine
    /// has counted values as they are stored, so the result ends earlier if their original size exceeds `bytes_max`.
    pub fn of(
        page: ScanPage,
        start: &ScanPosition,
        now_ms: u64,
        bytes_max: usize,
    ) -> Result<ScanValues, ReadError> {
        let mut next = match (page.more, page.items.last()) {
            (true, Some((key, _))) => Some(successor(StoredKey::parse(key)?)),
            (true, None) => Some(start.clone()),
            (false, _) => None,
        };
        let mut items = Vec::with_capacity(page.items.len());
        let mut bytes = 0;
        for (key, record) in page.items {
            let (slot, key) = (StoredKey::parse(&key)?.slot(), key.slice(STORED_KEY_PREFIX_BYTES..));
            if bytes > bytes_max {
                next = Some(ScanPosition { slot, key });
                break;
            }
            if let Some(value) = visible(record, now_ms)? {
                bytes += value.body.original_bytes();
                items.push(ScanItem { slot, key, value: value.expand()? });
            }
        }
        Ok(ScanValues { items, next })
    }
}

/// Counts the stored items of `namespace` in `slots`. Expired items
/// count; concurrent writes may or may not. May block and read all keys.
pub fn count_stored(engine: &dyn StorageEngine, namespace: u8, slots: SlotRange) -> Result<u64, StoreError> {
    engine.count_keys(&slot_range_start(namespace, slots.first), &slot_range_end(namespace, slots.last))
}

/// Looks up a user's key for its header alone. If that saves reading a file, the record is [emptied], and
/// the lengths are those of the real one.
pub fn header_of(
    engine: &dyn StorageEngine,
    key: &[u8],
    tier: ReadTier,
) -> Result<(Lookup, Option<Lengths>), StoreError> {
    engine.get_start(key, tier).map(header_in)
}

/// Converts a result of [`crate::store::EngineValueFiles::get_start`] to that of [`header_of`].
pub(super) fn header_in(found: (Lookup, usize)) -> (Lookup, Option<Lengths>) {
    let (start, left_out) = match found {
        (Lookup::Found(start), left_out @ 1..) => (start, left_out),
        (whole, _) => return (whole, None),
    };
    let (header, rest) = start.split_at(RECORD_HEADER_BYTES);
    let original = rest
        .first_chunk()
        .filter(|_| header[0] == COMPRESSED_KIND)
        .map(|it| usize_of(u32::from_le_bytes(*it)));
    let stored_bytes = rest.len() + left_out;
    let lengths = Lengths { original_bytes: original.unwrap_or(stored_bytes), stored_bytes };
    (Lookup::Found(emptied(&start)), Some(lengths))
}

/// Returns the record that a read of every tier has found.
pub(super) fn record_in(lookup: Lookup) -> Option<Bytes> {
    match lookup {
        Lookup::Found(record) => Some(record),
        Lookup::Missing => None,
        Lookup::NotInMemory => unreachable!("a read of every tier answers"),
    }
}

/// Like [`header_of`], from memory or disk.
pub(super) fn stored_header(
    engine: &dyn StorageEngine,
    key: &[u8],
) -> Result<(Option<Bytes>, Option<Lengths>), StoreError> {
    let (lookup, lengths) = header_of(engine, key, ReadTier::All)?;
    Ok((if let Lookup::Found(record) = lookup { Some(record) } else { None }, lengths))
}

/// Returns the first position after `key`: the key with a zero byte appended.
fn successor(key: StoredKey<'_>) -> ScanPosition {
    let mut next = Vec::with_capacity(key.user_key().len() + 1);
    next.extend_from_slice(key.user_key());
    next.push(0);
    ScanPosition { slot: key.slot(), key: next.into() }
}

pub fn visible(stored: Bytes, now_ms: u64) -> Result<Option<LazyValue>, RecordError> {
    let record = Record::parse(&stored)?;
    if !record.is_visible(now_ms) {
        return Ok(None);
    }
    let mut flags = if record.is_head() { record.flags() } else { record.flags() & 0x0F };
    let (expiry_ms, version) = (record.expiry_ms(), record.version());
    let data = stored.slice(RECORD_HEADER_BYTES..);
    let body = match record.is_compressed() {
        true if stand_in::is_lost(&stored) => Body::lost(data),
        true => match stand_in::parse(&stored) {
            // A replay may use all but the data.
            Some((original_bytes @ 1.., _)) => {
                flags = record.flags();
                Body::Compressed { stored: data, original_bytes, original: None }
            }
            _ => Body::compressed(data)?,
        },
        false => Body::Plain(data),
    };
    Ok(Some(LazyValue { body, flags, expiry_ms, version }))
}
