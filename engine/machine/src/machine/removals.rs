//! The versions of removed values. They let `WATCH` notice that an absent key was written and removed again.
//!
//! A hash of the stored key selects one of [`BUCKETS`] records. A bucket holds the versions of the [`WAYS`] newest values
//! that were removed there, and a floor: the highest version that it has dropped.
//!
//! ```text
//! meta tag | 'r'                  = (no value)                                       removals are recorded
//! meta tag | 'r' | bucket u16     = floor u64 | (version u64 | hash u32)*            newest first; little-endian
//! meta tag | 'd' | tag | namespace = index u64                                       the last flush of a database
//! ```
//!
//! Instead of a version, `WATCH` remembers a *mark* for an absent key: [`ABSENT`] and the highest version in the key's
//! bucket. Every later write has a higher version. So the key was written since then if its expired value, or the bucket's
//! entry for it, is above the mark. If the floor is above the mark, the bucket may have dropped that entry, and the key
//! counts as written; that takes more than [`WAYS`] other keys of the same bucket. A flush (`flush`) does not know its
//! keys, so it counts as a write of all keys of its database.
//!
//! The records are stored with the data, so restarts, snapshots and splits keep them. They take at most 432 KiB per shard,
//! and a put never touches them.
//!
//! Invariants:
//! - Recording begins with the first command of level 3 or higher in the log, and never
//!   ends. So the records are a function of the log, whichever version applied the entries before.
//! - All replicas use the same hash and the same sizes: a change needs a new feature level.

use bumpalo::Bump;
use bytes::Bytes;

use super::command::{META_TAG, Record};
use super::garbage::stored;
use super::overlay::Overlay;
use crate::store::{StorageEngine, StoreError, Write};

const KIND: u8 = b'r';
const STARTED_KEY: [u8; 2] = [META_TAG, KIND];
/// If 10,000 other keys are removed between `WATCH` and `EXEC`, these sizes fail one transaction in a thousand.
const BUCKETS: u32 = 4096;
const WAYS: usize = 8;
const WAY_BYTES: usize = 12;
/// The bit that distinguishes a mark from a version. Log indexes stay below it, and a mark fits a Redis integer.
const ABSENT: u64 = 1 << 62;

/// The machine's side: records removals.
#[derive(Clone, Copy, Debug)]
pub(super) struct Removals {
    is_recording: bool,
}

impl Removals {
    /// Reads from `engine` whether recording has begun.
    pub(super) fn load(engine: &dyn StorageEngine) -> Result<Removals, StoreError> {
        Ok(Removals { is_recording: stored(engine, &STARTED_KEY)?.is_some() })
    }

    pub(super) fn is_recording(self) -> bool {
        self.is_recording
    }

    /// Begins to record, unless that has happened. Call it between two commands, so that it is never undone.
    pub(super) fn start(&mut self, overlay: &mut Overlay<'_>) {
        if !self.is_recording {
            self.is_recording = true;
            overlay.push(Write::Put { key: &STARTED_KEY, value: &[] });
        }
    }

    /// Records that the current command removes the value with this version from a stored key.
    pub(super) fn note<'a>(
        self,
        engine: &dyn StorageEngine,
        overlay: &mut Overlay<'a>,
        arena: &'a Bump,
        key: &[u8],
        version: u64,
    ) -> Result<(), StoreError> {
        if !self.is_recording {
            return Ok(());
        }
        let (hash, bucket_key) = locate(key);
        let mut bucket = Bucket::decode(overlay.get(engine, &bucket_key)?.as_deref());
        if version > bucket.last_of(hash) {
            bucket.add(hash, version);
            let (key, value) =
                (arena.alloc_slice_copy(&bucket_key), arena.alloc_slice_copy(&bucket.encode()));
            overlay.push(Write::Put { key, value });
        }
        Ok(())
    }
}

/// Records that the entry `index` removes all keys of the database to which this stored key belongs.
pub(super) fn note_flush<'a>(overlay: &mut Overlay<'a>, arena: &'a Bump, key: &[u8], index: u64) {
    let (key, value) =
        (arena.alloc_slice_copy(&flush_key(key)), arena.alloc_slice_copy(&index.to_le_bytes()));
    overlay.push(Write::Put { key, value });
}

fn flush_key(key: &[u8]) -> [u8; 4] {
    [META_TAG, b'd', key[0], key[1]]
}

/// What a shard knows about the former values of a key that has no visible value.
#[derive(Clone, Copy, Debug)]
pub struct History {
    /// No write of the key had a higher version.
    written: u64,
    /// The highest version of the key or in its bucket.
    newest: u64,
}

impl History {
    /// Reads the history of a stored key. `get` must return the records of one consistent state.
    pub(crate) fn read<E>(
        key: &[u8],
        mut get: impl FnMut(&[u8]) -> Result<Option<Bytes>, E>,
    ) -> Result<History, E> {
        // The caller has looked the key up before, so a damaged record was reported.
        let expired = get(key)?.and_then(|stored| Some(Record::parse(&stored).ok()?.version())).unwrap_or(0);
        let (hash, bucket_key) = locate(key);
        let bucket = Bucket::decode(get(&bucket_key)?.as_deref());
        let newest = bucket.ways.first().map_or(0, |way| way.version);
        let flushed = get(&flush_key(key))?.and_then(|record| record.first_chunk().copied());
        let own = expired.max(flushed.map_or(0, u64::from_le_bytes));
        Ok(History { written: own.max(bucket.last_of(hash)), newest: own.max(newest) })
    }

    /// True if what a program expects of a watched key is a mark, not a version.
    pub fn is_mark(expected: u64) -> bool {
        expected & ABSENT != 0
    }

    /// Returns the mark that `WATCH` remembers.
    pub(crate) fn mark(self) -> u64 {
        ABSENT | self.newest
    }

    /// True if the key was certainly not written since it had this mark.
    pub(crate) fn is_unchanged_since(self, mark: u64) -> bool {
        self.written <= mark & !ABSENT
    }
}

/// Returns the hash of a stored key, and the key of its bucket.
fn locate(key: &[u8]) -> (u32, [u8; 4]) {
    let hash = crc32c::crc32c(key);
    let [_, _, high, low] = (hash % BUCKETS).to_be_bytes();
    (hash, [META_TAG, KIND, high, low])
}

#[derive(Debug, Default)]
struct Bucket {
    floor: u64,
    /// The newest first; none is below `floor`.
    ways: Vec<Way>,
}

#[derive(Clone, Copy, Debug)]
struct Way {
    version: u64,
    hash: u32,
}

impl Bucket {
    fn decode(record: Option<&[u8]>) -> Bucket {
        let Some((floor, ways)) = record.and_then(<[u8]>::split_first_chunk) else {
            return Bucket::default();
        };
        let way = |bytes: &[u8]| {
            let (version, hash) = (bytes.first_chunk()?, bytes.last_chunk()?);
            Some(Way { version: u64::from_le_bytes(*version), hash: u32::from_le_bytes(*hash) })
        };
        Bucket { floor: u64::from_le_bytes(*floor), ways: ways.chunks(WAY_BYTES).filter_map(way).collect() }
    }

    fn encode(&self) -> Vec<u8> {
        let mut record = Vec::with_capacity(size_of::<u64>() + WAYS * WAY_BYTES);
        record.extend_from_slice(&self.floor.to_le_bytes());
        for way in &self.ways {
            record.extend_from_slice(&way.version.to_le_bytes());
            record.extend_from_slice(&way.hash.to_le_bytes());
        }
        record
    }

    /// Returns the highest version that a removed value of a key with this hash may have had.
    fn last_of(&self, hash: u32) -> u64 {
        self.ways.iter().find(|way| way.hash == hash).map_or(self.floor, |way| way.version)
    }

    fn add(&mut self, hash: u32, version: u64) {
        self.ways.retain(|way| way.hash != hash);
        self.ways.insert(self.ways.partition_point(|way| way.version > version), Way { version, hash });
        if self.ways.len() > WAYS {
            self.floor = self.ways.pop().expect("just counted").version;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_bucket_drops_its_oldest_version_into_the_floor() {
        let mut bucket = Bucket::default();
        for hash in [5, 3, 9, 4, 8, 2, 7, 6] {
            bucket.add(hash, u64::from(hash) * 10);
        }
        bucket.add(9, 95);
        assert_eq!([1, 2, 9].map(|hash| bucket.last_of(hash)), [0, 20, 95], "a key takes one way");
        bucket.add(10, 100);
        let bucket = Bucket::decode(Some(&bucket.encode()));
        assert_eq!([1, 2, 3, 10].map(|hash| bucket.last_of(hash)), [20, 20, 30, 100]);
        assert_eq!(bucket.ways.len(), WAYS);
    }
}
