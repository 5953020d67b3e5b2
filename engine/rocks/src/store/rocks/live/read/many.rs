//! Lookups of many keys by a thread that may block. Their reads go to the disk together, in rounds: first the blocks of
//! tables, until each lookup has its value or its pointer, and then the value files.
//!
//! Invariant: a lookup that meets any error has no answer, and reports no damage. The caller repeats it alone.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::{BLOCKS_MAX, CacheState, Live, Stored};
use crate::host::ring;
use crate::store::rocks::tables::{Block, from_page_cache};
use crate::store::values::Extent;
use crate::store::values::pointer::Pointer;
use crate::store::young::Key;
use crate::store::{Answers, HEAD_KIND, Lookup, Need};
use crate::width::usize_of;

/// Limit on the reads of one call. More could evict its first values before they are used.
const ALL_BYTES_MAX: usize = 16 << 20;
/// Limit on one read. The wait for the disk is a small part of a longer one.
const READ_BYTES_MAX: usize = 256 << 10;
/// Number of keys that a prefetch looks up at a time. It bounds the memory of the lists.
const STEP_KEYS: usize = 256;

/// The lookups of one call. Each is named by the position of its key.
struct Lookups<'a, 'f> {
    live: &'a Arc<Live>,
    keys: &'a [(Key, Need)],
    answers: &'a mut Answers<'f>,
    /// The lookups that wait for a block.
    blocks: Vec<(usize, CacheState, Block)>,
    /// The lookups that wait for a value, with the parts of their pointers.
    values: Vec<(usize, CacheState, Key, Extent)>,
    /// What is left of [`ALL_BYTES_MAX`].
    room_bytes: usize,
}

impl Live {
    /// See [`crate::store::EngineValueFiles::get_many`].
    pub fn get_many(this: &Arc<Self>, keys: &[(Key, Need)], answers: &mut Answers<'_>) {
        Lookups::run(this, keys, answers, ALL_BYTES_MAX);
    }

    /// Reads the values of keys into the cache. Leaves out strings whose pointers describe them: only `DEL` announces strings.
    pub fn prefetch(this: &Arc<Self>, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        let mut keys = keys.map(|key| (Key::from_vec(key), Need::Head)).peekable();
        let mut room_bytes = ALL_BYTES_MAX;
        while room_bytes >= READ_BYTES_MAX && keys.peek().is_some() {
            let step = Vec::from_iter(keys.by_ref().take(STEP_KEYS));
            room_bytes = Lookups::run(this, &step, &mut |_, _| (), room_bytes);
        }
    }
}

impl Lookups<'_, '_> {
    /// Reads at most `room_bytes`, and returns what is left of them.
    fn run(live: &Arc<Live>, keys: &[(Key, Need)], answers: &mut Answers<'_>, room_bytes: usize) -> usize {
        let _lease = live.leases.take();
        let mut lookups = Lookups { live, keys, answers, blocks: Vec::new(), values: Vec::new(), room_bytes };
        (0..keys.len()).for_each(|position| lookups.begin(position));
        for _ in 0..BLOCKS_MAX {
            let blocks = std::mem::take(&mut lookups.blocks);
            ring::groups(&blocks, |(_, _, block)| block.bytes).for_each(|group| lookups.read_blocks(group));
        }
        let values = std::mem::take(&mut lookups.values);
        ring::groups(&values, |(_, _, _, it)| usize_of(it.bytes))
            .for_each(|group| lookups.read_values(group));
        lookups.room_bytes
    }

    fn begin(&mut self, position: usize) {
        let (live, keys) = (self.live, self.keys);
        let key = &keys[position].0[..];
        match live.in_memory(key) {
            Ok(found) => (self.answers)(position, (found, 0)),
            Err(Some(cache)) => match live.cached_pointer(key, cache) {
                Some(pointer) => self.on_stored(position, cache, pointer),
                None => self.look_up(position, cache, None),
            },
            // A young header or rename needs a frame.
            Err(None) => {}
        }
    }

    /// Begins a lookup in RocksDB, or repeats it with the block that it has asked for.
    fn look_up(&mut self, position: usize, cache: CacheState, given: Option<(&Block, &[u8])>) {
        let (live, keys) = (self.live, self.keys);
        let look = || Live::look_up(live, &keys[position].0, cache, &live.read_all);
        match from_page_cache(given, look) {
            // After an error, the table may only be closed, and this thread may open it.
            Ok(stored) => {
                if let Ok(stored) = stored.or_else(|_| look()) {
                    self.on_stored(position, cache, stored);
                }
            }
            Err(block) => {
                if self.takes_room(block.bytes) {
                    self.blocks.push((position, cache, block));
                }
            }
        }
    }

    fn on_stored(&mut self, position: usize, cache: CacheState, stored: Stored) {
        let (head, extent) = match stored {
            Stored::Known(found) => return (self.answers)(position, (found, 0)),
            Stored::Pointer(head, extent) => (head, extent),
        };
        let (key, need) = &self.keys[position];
        let is_enough = (Pointer { head: &head, extent }).has_start(key)
            && (*need == Need::Start || (*need == Need::Head && head[0] != HEAD_KIND));
        if is_enough {
            (self.answers)(position, (Lookup::Found(Bytes::copy_from_slice(&head)), usize_of(extent.bytes)));
        } else if self.takes_room(usize_of(extent.bytes)) {
            self.values.push((position, cache, head, extent));
        }
    }

    /// Counts a read, if the limits allow it.
    fn takes_room(&mut self, bytes: usize) -> bool {
        let fits = bytes <= READ_BYTES_MAX.min(self.room_bytes);
        if fits {
            self.room_bytes -= bytes;
        }
        fits
    }

    fn read_blocks(&mut self, blocks: &[(usize, CacheState, Block)]) {
        let reads = Vec::from_iter(blocks.iter().map(|(_, _, it)| (&*it.file, it.offset, it.bytes)));
        ring::read_all(&reads, &mut |read, data| {
            let (position, cache, block) = &blocks[read];
            if let Ok(data) = data {
                self.look_up(*position, *cache, Some((block, data)));
            }
            ControlFlow::Continue(())
        });
    }

    fn read_values(&mut self, values: &[(usize, CacheState, Key, Extent)]) {
        let (live, keys) = (self.live, self.keys);
        let extents = Vec::from_iter(values.iter().map(|(_, _, _, extent)| *extent));
        let _ = live.files.read(&extents, &mut |read, data| {
            let (position, cache, head, extent) = &values[read];
            if let Some(data) = data {
                let (key, value) = (&keys[*position].0, Pointer { head, extent: *extent }.value(data));
                live.remember(*cache, |cached| cached.insert(cache.name, key, value.clone()));
                (self.answers)(*position, (Lookup::Found(value), 0));
            }
            Ok(())
        });
    }
}
