//! The **catalog** of a replica: its stored pointers, in a temporary file. A [pass](super::pass) reads it in place of the
//! stored keys, so its cost follows the pointers and the writes, however many small values there are.
//!
//! ```text
//! stored keys ──one scan──▶ counted blocks ─┐
//!                                 ▲         ├──▶ sweep: the last record of each key ──▶ counts and survivors
//!                                 └─────────┼──────┘ marks the others as dead
//! flushes and moves ───────▶ recent blocks ─┘
//! ```
//!
//! A key without a pointer gets a record too when it is written, which ends its earlier one. A sweep rewrites the file only
//! when most of it is dead. Nothing is durable, and a catalog may be dropped at any time: the next pass then scans.
//!
//! The catalog also knows most keys that a pass may repoint without a lookup. Those lookups would each wait for the disk.
//!
//! Invariants:
//! - A catalog is used only if it has recorded every change that the ledger has noted. So a writer that does not know about
//!   it, or a flush that fails, causes a scan.
//! - A write is recorded after it is stored, and before the ledger is unlocked.
//! - A key has at most one live record in the counted blocks, and its recent records are newer.
//! - A count ends only if each block had its checksum, which is in memory.

mod blocks;
mod sweep;

use std::num::NonZeroUsize;
use std::sync::Arc;

use raft::mutation::Mutation;

use super::pointer::{self, Pointer};
use crate::store::Write;
use crate::width::{u64_of, usize_of};
pub use blocks::Scratch;
use blocks::{Block, File, Writer};
use sweep::KeyCount;
pub(super) use sweep::{Sweep, Swept};

/// A sweep rewrites a file that is larger than this many times its live records, plus these bytes.
const REWRITE_AT: (u64, u64) = (3, 64 << 10);
/// A file that is still larger than this after a sweep is dropped, because the next pass may never come.
const DROP_AT: (u64, u64) = (6, 32 << 20);
/// The live records may take this part of the size of their values, plus these bytes. Very long keys take more.
const LIVE_MAX: (u64, u64) = (10, 1 << 20);
/// A sweep has the recent keys in memory. They may take the first size more than the live records, and at most the second.
const RECENT_BYTES: (u64, u64) = (16 << 20, 128 << 20);
/// The least and the greatest size of [`Written`]. In between, it has about 16 bits per pointer.
const WRITTEN_WORDS: (u64, u64) = (1 << 10, 1 << 19);
/// After a catalog that served no pass, so many scans write none.
const RESTING_SCANS: u32 = 3;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    open: Option<Open>,
    resting_scans: u32,
}

#[derive(Debug)]
struct Open {
    file: Arc<File>,
    /// The number of changes that were noted and not recorded.
    missed: u64,
    /// `None` during a pass, and after one that did not end.
    counted: Option<Vec<Block>>,
    /// The size of the records that the last pass has found alive.
    live_bytes: u64,
    /// The writes since that pass began, oldest first.
    recent: Vec<Block>,
    recent_keys: KeyCount,
    written: Written,
}

/// A Bloom filter of the keys that were written during a pass. It has no bits, and contains all keys, between two passes.
#[derive(Debug, Default)]
struct Written(Vec<u64>);

impl Written {
    fn place(&self, key: &[u8]) -> Option<(usize, u64)> {
        let words = NonZeroUsize::new(self.0.len())?;
        let hash = usize_of(crc32c::crc32c(key));
        Some((hash / 64 % words, 1 << (hash % 64)))
    }

    fn add(&mut self, key: &[u8]) {
        if let Some((word, bit)) = self.place(key) {
            self.0[word] |= bit;
        }
    }

    fn may_have(&self, key: &[u8]) -> bool {
        self.place(key).is_none_or(|(word, bit)| self.0[word] & bit != 0)
    }
}

impl Open {
    fn has_missed_only(&self, changes: u64) -> bool {
        self.missed == changes || Mutation::CatalogMissesChange.is_active()
    }

    /// Returns `None` if the catalog cannot take the writes.
    fn append<'a>(&mut self, writes: impl Iterator<Item = Write<'a>>) -> Option<()> {
        let bytes_max = (RECENT_BYTES.0 + self.live_bytes).min(RECENT_BYTES.1);
        let mut writer = Writer::new(&self.file);
        for write in writes {
            let (key, stored) = match write {
                Write::Put { key, value } => (key, Pointer::parse(key, value)),
                Write::Delete { key } => (key, None),
                Write::DeleteRange { .. } => return None,
            };
            if pointer::may_point(key) {
                self.recent_keys.add(key);
                if self.recent_keys.memory_bytes() > bytes_max {
                    return None;
                }
                writer.add(key, stored)?;
                self.written.add(key);
            }
        }
        self.recent.extend(writer.finish()?);
        self.missed = 0;
        Some(())
    }
}

impl Catalog {
    /// Returns the size of the live records; `None` if the next pass must scan.
    pub fn live_bytes(&self) -> Option<u64> {
        let open = self.open.as_ref().filter(|open| open.has_missed_only(0) && open.counted.is_some());
        open.map(|open| open.live_bytes)
    }

    /// True if it is certain that the key was not written since the present pass began.
    pub fn is_unchanged(&self, key: &[u8]) -> bool {
        self.open.as_ref().is_some_and(|open| open.has_missed_only(0) && !open.written.may_have(key))
    }

    pub fn discard(&mut self) {
        self.open = None;
    }

    pub fn note_change(&mut self) {
        if let Some(open) = &mut self.open {
            open.missed += 1;
        }
    }

    /// Records writes as they were stored. The ledger has noted them as one change, or as none.
    pub fn record<'a>(&mut self, writes: impl Iterator<Item = Write<'a>>, is_noted: bool) {
        self.open.take_if(|open| !open.has_missed_only(u64::from(is_noted)) || open.append(writes).is_none());
    }

    /// Begins a pass. Returns the pointers as of now, unless it must scan; and what must get all pointers that it finds.
    pub fn begin(
        &mut self,
        create: impl FnOnce() -> Option<Box<dyn Scratch>>,
    ) -> (Option<Sweep>, Option<Tally>) {
        let (sweep, reused, live_bytes) = match self.open.take().filter(|open| open.has_missed_only(0)) {
            Some(Open { file, counted: Some(counted), live_bytes, recent, recent_keys, .. }) => {
                self.resting_scans = 0;
                let reused = Some(file).filter(|file| is_within(file, live_bytes, REWRITE_AT));
                (Some(Sweep::new(counted, recent, recent_keys)), reused, live_bytes)
            }
            _ if self.resting_scans > 0 => {
                self.resting_scans -= 1;
                return (None, None);
            }
            _ => {
                self.resting_scans = RESTING_SCANS;
                (None, None, 0)
            }
        };
        let is_new = reused.is_none();
        let Some(file) = reused.or_else(|| create().map(File::new)) else { return (sweep, None) };
        let writer = is_new.then(|| Writer::new(&file));
        let tally =
            Tally { file: Arc::clone(&file), writer, kept: Vec::new(), live_bytes: 0, value_bytes: 0 };
        let (recent, recent_keys) = (Vec::new(), KeyCount::default());
        let written = Written(vec![0; usize_of((live_bytes / 256).clamp(WRITTEN_WORDS.0, WRITTEN_WORDS.1))]);
        self.open = Some(Open { file, missed: 0, counted: None, live_bytes, recent, recent_keys, written });
        (sweep, Some(tally))
    }

    /// Ends a pass that has found all pointers.
    pub fn end(&mut self, tally: Option<Tally>) {
        self.open = self.open.take().zip(tally).and_then(|(open, tally)| {
            let Tally { file, writer, kept, live_bytes, .. } = tally;
            let counted = Some(writer.map_or(Some(kept), Writer::finish)?);
            let is_kept = Arc::ptr_eq(&file, &open.file) && is_within(&file, live_bytes, DROP_AT);
            is_kept.then_some(Open { counted, live_bytes, written: Written::default(), ..open })
        });
    }
}

fn is_within(file: &File, live_bytes: u64, (factor, slack_bytes): (u64, u64)) -> bool {
    file.bytes() <= factor * live_bytes + slack_bytes
}

/// The counted blocks for the next pass: either new ones, or those that the sweep has kept.
pub(super) struct Tally {
    file: Arc<File>,
    writer: Option<Writer>,
    kept: Vec<Block>,
    live_bytes: u64,
    value_bytes: u64,
}

impl Tally {
    /// Takes a pointer that the pass has found. Returns false if the catalog must be given up.
    pub fn add(&mut self, key: &[u8], pointer: Pointer<'_>) -> bool {
        self.live_bytes += u64_of(blocks::record_bytes(key, pointer.head));
        self.value_bytes += u64::from(pointer.extent.bytes);
        self.live_bytes <= self.value_bytes / LIVE_MAX.0 + LIVE_MAX.1
            && self.writer.as_mut().is_none_or(|writer| writer.add(key, Some(pointer)).is_some())
    }

    /// Takes the blocks of a sweep that has ended.
    pub fn keep(&mut self, sweep: Sweep) {
        self.kept = sweep.into_kept();
    }
}

#[cfg(test)]
mod tests;
