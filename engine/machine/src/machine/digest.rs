//! The digest of a part of a state, by which the replicas of a shard compare their data.
//!
//! Only the keys of users and the rows of their collections are compared. Versions may store the records of the state machine itself in different ways.
//!
//! All replicas must use the same size of a part and the same hash: a change of `PART_BYTES`, `PART_KEYS` or
//! `hash` needs a new feature level.

use bytes::Bytes;
use raft::Index;

use super::command::COMPARED_RANGE;
use crate::store::{PendingScan, ScanPage, StorageEngine, StoreError};
use crate::width::u64_of;

/// Size of a part, unless a single value is larger. It limits the disk access, the memory and the time for which old
/// data cannot be freed. All replicas must use the same values: a change needs a new feature level.
const PART_BYTES: usize = 1 << 20;
const PART_KEYS: usize = 10_000;

/// The digest of a part, which can be computed on any thread.
pub struct DigestTask {
    /// The entry after which the state was as seen here.
    pub index: Index,
    scan: PendingScan,
}

impl std::fmt::Debug for DigestTask {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DigestTask").field("index", &self.index).finish_non_exhaustive()
    }
}

impl DigestTask {
    /// Prepares the digest of the part that begins with `first`, in the current state of the engine.
    pub fn new(engine: &dyn StorageEngine, index: Index, first: &[u8]) -> Result<Self, StoreError> {
        let (start, end) = COMPARED_RANGE;
        let scan = engine.scan_later(first.max(&start[..]), &end, PART_KEYS, PART_BYTES)?;
        Ok(DigestTask { index, scan })
    }

    /// Reads the part. May block.
    pub fn run(self) -> Result<Digest, StoreError> {
        let page = (self.scan)()?;
        Ok(Digest { index: self.index, hash: hash(&page), next: next(&page) })
    }
}

/// The digest of a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The entry after which the state was as described.
    pub index: Index,
    /// The hash of its keys and stored values, which include expiry times and versions.
    pub hash: u64,
    /// The first key of the next part; `None` after the last part.
    pub next: Option<Bytes>,
}

/// Returns the hash of a part. All replicas must use the same function: a change needs a new feature level.
fn hash(page: &ScanPage) -> u64 {
    let add = |crc, bytes: &Bytes| {
        let crc = crc32c::crc32c_append(crc, &u64_of(bytes.len()).to_le_bytes());
        crc32c::crc32c_append(crc, bytes)
    };
    let crc = page.items.iter().fold(0, |crc, (key, value)| add(add(crc, key), value));
    (u64::from(crc) << 32) | u64_of(page.items.len())
}

fn next(page: &ScanPage) -> Option<Bytes> {
    let (last, _) = page.items.last().filter(|_| page.more)?;
    Some([last, &[0][..]].concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Applied, MemEngine, Write, WriteSet};

    fn put(engine: &MemEngine, index: u64, key: &[u8], value: &[u8]) {
        let stored = crate::machine::command::StoredKeyBuf::new(0, 7, key);
        let writes = [Write::Put { key: stored.as_bytes(), value }];
        engine
            .apply(&WriteSet { shared: &[], applied: Applied { index, term: 1 }, writes: &writes })
            .unwrap();
    }

    #[test]
    fn parts_cover_all_keys_and_see_the_state_of_their_entry() {
        let engine = MemEngine::new();
        for index in 1..=30u8 {
            put(&engine, u64::from(index), &[index], &vec![index; 100_000]);
        }
        let digest_all = || {
            let (mut first, mut hashes) = (Bytes::new(), Vec::new());
            loop {
                let task = DigestTask::new(&engine, Index(30), &first).unwrap();
                let digest = task.run().unwrap();
                hashes.push(digest.hash);
                match digest.next {
                    Some(next) => first = next,
                    None => return hashes,
                }
            }
        };
        let before = digest_all();
        assert_eq!(before.iter().map(|hash| hash & 0xffff_ffff).collect::<Vec<u64>>(), [10, 10, 10]);
        let task = DigestTask::new(&engine, Index(30), &[]).unwrap();
        put(&engine, 31, &[3], b"other");
        assert_eq!(task.run().unwrap().hash, before[0], "a later write is not visible");
        let after = digest_all();
        assert!(after[0] != before[0] && after.len() == 3, "{after:?}");
    }
}
