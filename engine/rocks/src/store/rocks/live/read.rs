//! Lookups in a database: the young values, the cache of values and pointers, RocksDB, and the value file, in this order.

mod many;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use rocksdb::{DB, ErrorKind, ReadOptions, ReadTier as RocksTier};

use super::{Live, read_options};
use crate::host::ring::OpenFile;
use crate::store::rocks::keys::skip_perf_counts;
use crate::store::rocks::pinned::Pinned;
use crate::store::rocks::tables::{Block, without_waiting};
use crate::store::rocks::value_cache::ValueCache;
use crate::store::values::cache::{KeyCache, is_small};
use crate::store::values::ledger::Lease;
use crate::store::values::pointer::Pointer;
use crate::store::values::{Extent, FileId, Located, ValueRead};
use crate::store::young::{Key, Young};
use crate::store::{Look, Lookup, ReadTier, StoreError, emptied};
use crate::width::usize_of;

/// Limit on the blocks of one lookup: a filter on each level, an index, and the keys. A thread takes over beyond it, because
/// the cache seems to lose blocks before the lookup has used them.
const BLOCKS_MAX: u8 = 12;
/// While a thread opens a file, RocksDB makes other lookups that may read it wait. So after one has met a closed file, this
/// many look only in memory. With far more files than may be open, nearly all do.
const WARY_LOOKUPS: u64 = 256;

/// The state of the cache of values at the time of a lookup. The stored value and the pointer of a key that was not young
/// then stay the same as long as this does.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CacheState {
    /// The database's name in the cache; 0 while it must not be used.
    name: u64,
    epoch: u64,
}

/// What is stored under a key.
enum Stored {
    Known(Lookup),
    /// The parts of a pointer.
    Pointer(Key, Extent),
}

/// A state of the database, for several lookups.
struct Frame<'a> {
    young: Young,
    cache: CacheState,
    lease: Lease,
    snapshot: rocksdb::Snapshot<'a>,
}

impl Frame<'_> {
    fn options(&self, tier: RocksTier) -> ReadOptions {
        let mut options = read_options(tier);
        options.set_snapshot(&self.snapshot);
        options
    }
}

impl Live {
    pub fn get(this: &Arc<Self>, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        let cache = match this.in_memory(key) {
            Ok(found) => return Ok(found),
            Err(Some(cache)) => cache,
            Err(None) => {
                let mut found = Ok(Lookup::NotInMemory);
                Self::read_consistently(this, &mut |look| found = look(key, tier));
                return found;
            }
        };
        let _lease = this.leases.take();
        let stored = match tier {
            ReadTier::Memory => Self::cached_or_stored(this, key, cache, &this.read_memory)?,
            ReadTier::All => Self::stored(this, key, cache, &this.read_all)?,
        };
        this.resolve(key, stored, cache, tier)
    }

    pub fn get_start(this: &Arc<Self>, key: &[u8], tier: ReadTier) -> Result<(Lookup, usize), StoreError> {
        let cache = match this.in_memory(key) {
            Ok(found) => return Ok((found, 0)),
            Err(Some(cache)) => cache,
            Err(None) => return Self::get_updated_start(this, key, tier),
        };
        let options = if tier == ReadTier::Memory { &this.read_memory } else { &this.read_all };
        match Self::cached_or_stored(this, key, cache, options)? {
            Stored::Known(found) => Ok((found, 0)),
            Stored::Pointer(head, extent) if (Pointer { head: &head, extent }).has_start(key) => {
                Ok((Lookup::Found(Bytes::copy_from_slice(&head)), usize_of(extent.bytes)))
            }
            Stored::Pointer(..) => Ok((Self::get(this, key, tier)?, 0)),
        }
    }

    /// Like [`Self::get_start`], for a key that had a young header or rename.
    fn get_updated_start(
        this: &Arc<Self>,
        key: &[u8],
        tier: ReadTier,
    ) -> Result<(Lookup, usize), StoreError> {
        let frame = this.frame();
        if let Some(Pointer { head, extent }) = frame.young.renamed(key).map(|it| it.pointer(key)) {
            return Ok((Lookup::Found(Bytes::copy_from_slice(head)), usize_of(extent.bytes)));
        }
        let options =
            frame.options(if tier == ReadTier::Memory { RocksTier::BlockCache } else { RocksTier::All });
        if frame.young.header(key).is_some()
            && let Stored::Pointer(head, extent) = Self::cached_or_stored(this, key, frame.cache, &options)?
        {
            let start = frame.young.update(key, Bytes::copy_from_slice(&head));
            return Ok((Lookup::Found(start), usize_of(extent.bytes)));
        }
        Ok((Self::get(this, key, tier)?, 0))
    }

    pub fn is_young(&self, key: &[u8]) -> bool {
        self.young().has(key)
    }

    /// True if the next lookup on an executor may ask for blocks.
    pub(crate) fn finds_blocks(&self) -> bool {
        let is_wary =
            self.wary_lookups.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        is_wary.is_err() && self.shared.finds_blocks()
    }

    /// With `finds_blocks`, the result may be the read of a block.
    pub fn locate(this: &Arc<Self>, key: &[u8], finds_blocks: bool) -> Result<Located, StoreError> {
        let cache = match this.in_memory(key) {
            Ok(found) => return Ok(Located::Known(found)),
            Err(Some(cache)) => cache,
            Err(None) => return Ok(Self::locate_all(this, &[key], finds_blocks)?.remove(0)),
        };
        let lease = this.leases.take();
        let options = if finds_blocks { &this.read_all } else { &this.read_memory };
        Self::locate_stored(this, key, (cache, lease), options, finds_blocks)
    }

    pub(crate) fn locate_all(
        this: &Arc<Self>,
        keys: &[&[u8]],
        finds_blocks: bool,
    ) -> Result<Vec<Located>, StoreError> {
        let frame = this.frame();
        let options = frame.options(if finds_blocks { RocksTier::All } else { RocksTier::BlockCache });
        let locate = |key: &&[u8]| {
            let state = (frame.cache, frame.lease.clone());
            let located = match this.in_frame(&frame, key) {
                Some(found) => Located::Known(found),
                None => Self::locate_stored(this, key, state, &options, finds_blocks)?,
            };
            Ok(frame.young.update_located(key, located))
        };
        keys.iter().map(locate).collect()
    }

    /// Locates a key that is not young. The `options` allow reads of the disk if it `finds_blocks`, and only then.
    fn locate_stored(
        this: &Arc<Self>,
        key: &[u8],
        (cache, lease): (CacheState, Lease),
        options: &ReadOptions,
        finds_blocks: bool,
    ) -> Result<Located, StoreError> {
        if !finds_blocks {
            let stored = Self::cached_or_stored(this, key, cache, options)?;
            return Ok(Self::located(this, key, stored, cache, lease));
        }
        Ok(match this.cached_pointer(key, cache) {
            Some(pointer) => Self::located(this, key, pointer, cache, lease),
            None => Self::step(this, key, (cache, lease), options, None),
        })
    }

    /// Begins or continues a lookup in RocksDB, after the read of a block. Any error is left to a thread, which reports it.
    fn step(
        this: &Arc<Self>,
        key: &[u8],
        (cache, lease): (CacheState, Lease),
        options: &ReadOptions,
        after: Option<(&BlockRead, &[u8])>,
    ) -> Located {
        let blocks = after.map_or(0, |(read, _)| read.blocks) + 1;
        let given = after.map(|(read, data)| (&read.block, data));
        match without_waiting(given, || Self::look_up(this, key, cache, options)) {
            Ok(Ok(stored)) => Self::located(this, key, stored, cache, lease),
            Err(block) if blocks <= BLOCKS_MAX && cache.name != 0 => {
                let (Ok(offset), Ok(bytes)) = (block.offset.try_into(), block.bytes.try_into()) else {
                    return Located::Known(Lookup::NotInMemory);
                };
                let extent = Extent { file: FileId::from_random(0), offset, bytes, crc32c: 0 };
                let (live, key) = (Arc::clone(this), Key::from_slice(key));
                Located::InFile(Box::new(BlockRead { live, key, block, extent, cache, blocks }))
            }
            Ok(Err(_)) => {
                this.wary_lookups.store(WARY_LOOKUPS, Ordering::Relaxed);
                Located::Known(Lookup::NotInMemory)
            }
            Err(_) => Located::Known(Lookup::NotInMemory),
        }
    }

    pub fn read_consistently(this: &Arc<Self>, read: &mut dyn FnMut(&Look<'_>)) {
        let frame = this.frame();
        let (memory, all) = (frame.options(RocksTier::BlockCache), frame.options(RocksTier::All));
        read(&|key, tier| {
            let stored = || match tier {
                ReadTier::Memory => Self::cached_or_stored(this, key, frame.cache, &memory),
                ReadTier::All => Self::stored(this, key, frame.cache, &all),
            };
            let found = match this.in_frame(&frame, key) {
                Some(Lookup::NotInMemory) if tier == ReadTier::All => this.read_renamed(&frame, key)?,
                Some(found) => found,
                None => this.resolve(key, stored()?, frame.cache, tier)?,
            };
            Ok(frame.young.update_lookup(key, found))
        });
    }

    /// Returns the young values, and a snapshot of the database as of the same moment, with a lease for its pointers.
    pub fn snapshot<'a, S>(&'a self, take: impl FnOnce(&'a DB) -> S) -> (Young, S, Lease) {
        let (lease, young) = (self.leases.take(), self.young());
        (young.clone(), take(self.database()), lease)
    }

    /// Returns the value behind a pointer. The caller must have had a lease since before it found the pointer.
    fn read_value(&self, key: &[u8], pointer: Pointer<'_>) -> Result<Bytes, StoreError> {
        let data =
            self.files.read_one(pointer.extent)?.ok_or_else(|| self.damaged(key, &pointer.stored(), true))?;
        Ok(pointer.value(data.as_ref()))
    }

    /// Reads the value of a young rename. The cache has stored values under their keys, so it has this one under its pointer,
    /// which begins like no key.
    fn read_renamed(&self, frame: &Frame<'_>, key: &[u8]) -> Result<Lookup, StoreError> {
        let renamed = frame.young.renamed(key).expect("all other young values are in memory");
        let value = self.read_value(key, renamed.pointer(key))?;
        self.remember(frame.cache, |values| values.insert(frame.cache.name, &renamed.stored, value.clone()));
        Ok(Lookup::Found(value))
    }

    /// Returns the pointer in what is stored under a key; `None` if that is the value itself.
    pub fn pointer<'a>(&self, key: &[u8], stored: &'a [u8]) -> Option<Pointer<'a>> {
        Pointer::parse(key, stored).filter(|_| self.has_pointers())
    }

    fn frame(&self) -> Frame<'_> {
        let (young, (snapshot, cache), lease) =
            self.snapshot(|database| (database.snapshot(), self.cache_state()));
        Frame { young, cache, lease, snapshot }
    }

    /// The state changes only while the young values are locked for writing.
    fn cache_state(&self) -> CacheState {
        CacheState {
            name: self.cache_name.load(Ordering::SeqCst),
            epoch: self.cache_epoch.load(Ordering::SeqCst),
        }
    }

    /// Looks among the young values and in the cache. Returns the state of the cache if RocksDB has the answer, but none
    /// for a key with a young header or rename: that needs a [`Frame`].
    fn in_memory(&self, key: &[u8]) -> Result<Lookup, Option<CacheState>> {
        let young = self.young();
        match young.get(key) {
            Some(found @ (Lookup::Found(_) | Lookup::Missing)) => return Ok(found),
            None if young.header(key).is_none() => {}
            _ => return Err(None),
        }
        let cache = self.cache_state();
        drop(young);
        self.cached(key, cache).ok_or(Some(cache))
    }

    fn cached(&self, key: &[u8], cache: CacheState) -> Option<Lookup> {
        if !self.is_cached.load(Ordering::SeqCst) {
            return None;
        }
        self.shared
            .value_cache()
            .get(cache.name, key)
            .filter(|_| self.cache_state() == cache)
            .map(|value| if value.is_empty() { Lookup::Missing } else { Lookup::Found(value) })
    }

    /// Lets `insert` cache what a lookup has found, unless a flush or the collector may have replaced it meanwhile.
    fn remember(&self, cache: CacheState, insert: impl FnOnce(&ValueCache)) {
        let young = self.young();
        let is_current = self.cache_state() == cache;
        if cache.name != 0 && is_current && !young.has_frozen_headers() {
            self.is_cached.store(true, Ordering::SeqCst);
            insert(self.shared.value_cache());
        }
    }

    fn in_frame(&self, frame: &Frame<'_>, key: &[u8]) -> Option<Lookup> {
        match frame.young.renamed(key) {
            Some(renamed) => self.cached(&renamed.stored, frame.cache).or(Some(Lookup::NotInMemory)),
            None => frame.young.get(key).or_else(|| self.cached(key, frame.cache)),
        }
    }

    /// Like [`Self::stored`], but asks the cache for a pointer first. Reads that report damage do not, so only a pointer from
    /// RocksDB can make a file count as damaged.
    fn cached_or_stored(
        this: &Arc<Self>,
        key: &[u8],
        cache: CacheState,
        options: &ReadOptions,
    ) -> Result<Stored, StoreError> {
        this.cached_pointer(key, cache).map_or_else(|| Self::stored(this, key, cache, options), Ok)
    }

    fn cached_pointer(&self, key: &[u8], cache: CacheState) -> Option<Stored> {
        let cached = self.has_pointers().then(|| self.shared.value_cache().pointer(cache.name, key))??;
        let Pointer { head, extent } =
            Pointer::parse(key, &cached).filter(|_| self.cache_state() == cache)?;
        Some(Stored::Pointer(Key::from_slice(head), extent))
    }

    fn stored(
        this: &Arc<Self>,
        key: &[u8],
        cache: CacheState,
        options: &ReadOptions,
    ) -> Result<Stored, StoreError> {
        Self::look_up(this, key, cache, options).map_err(|error| this.error(&error))
    }

    fn look_up(
        this: &Arc<Self>,
        key: &[u8],
        cache: CacheState,
        options: &ReadOptions,
    ) -> Result<Stored, rocksdb::Error> {
        skip_perf_counts();
        let is_in_memory = || this.database().get_pinned_opt(key, &this.read_memory).is_ok();
        this.shared.blocks().note_lookup(is_in_memory);
        let slice = match this.database().get_pinned_opt(key, options) {
            Ok(Some(slice)) => slice,
            Ok(None) => {
                this.remember(cache, |values| values.offer(cache.name, key, &Bytes::new()));
                return Ok(Stored::Known(Lookup::Missing));
            }
            Err(error) if error.kind() == ErrorKind::Incomplete => {
                return Ok(Stored::Known(Lookup::NotInMemory));
            }
            Err(error) => return Err(error),
        };
        if let Some(Pointer { head, extent }) = this.pointer(key, &slice) {
            this.remember(cache, |values| values.insert_pointer(cache.name, key, &slice));
            return Ok(Stored::Pointer(Key::from_slice(head), extent));
        }
        if !is_small(&slice) {
            return Ok(Stored::Known(Lookup::Found(Bytes::from_owner(Pinned::new(this, slice)))));
        }
        // A copy costs the same as a pin, and does not keep the database open.
        let value = Bytes::copy_from_slice(&slice);
        this.remember(cache, |values| values.offer(cache.name, key, &value));
        Ok(Stored::Known(Lookup::Found(value)))
    }

    fn resolve(
        &self,
        key: &[u8],
        stored: Stored,
        cache: CacheState,
        tier: ReadTier,
    ) -> Result<Lookup, StoreError> {
        match stored {
            Stored::Known(found) => Ok(found),
            Stored::Pointer(..) if tier == ReadTier::Memory => Ok(Lookup::NotInMemory),
            Stored::Pointer(head, extent) => {
                let value = self.read_value(key, Pointer { head: &head, extent })?;
                self.remember(cache, |values| values.insert(cache.name, key, value.clone()));
                Ok(Lookup::Found(value))
            }
        }
    }

    fn located(this: &Arc<Self>, key: &[u8], stored: Stored, cache: CacheState, lease: Lease) -> Located {
        let (head, extent) = match stored {
            Stored::Known(found) => return Located::Known(found),
            Stored::Pointer(head, extent) => (head, extent),
        };
        // Opening a file may wait for the disk.
        let Some(file) = this.files.if_open(extent.file) else { return Located::Known(Lookup::NotInMemory) };
        let (live, key) = (Arc::clone(this), Key::from_slice(key));
        Located::InFile(Box::new(Pending { live, key, head, extent, file, cache, _lease: lease }))
    }
}

/// A value that the caller reads itself.
struct Pending {
    live: Arc<Live>,
    key: Key,
    head: Key,
    extent: Extent,
    file: Arc<OpenFile>,
    cache: CacheState,
    _lease: Lease,
}

impl ValueRead for Pending {
    fn extent(&self) -> Extent {
        self.extent
    }

    fn file(&self) -> Option<&OpenFile> {
        Some(&self.file)
    }

    fn header(&self) -> Option<Bytes> {
        Pointer { head: &self.head, extent: self.extent }.has_start(&self.key).then(|| emptied(&self.head))
    }

    fn finish(&self, data: &[u8]) -> Option<Bytes> {
        let pointer = Pointer { head: &self.head, extent: self.extent };
        let value = self.extent.is_intact(data).then(|| pointer.value(data))?;
        self.live.remember(self.cache, |values| values.insert(self.cache.name, &self.key, value.clone()));
        Some(value)
    }
}

/// A lookup that needs a block of a table, which the caller reads itself. It keeps no snapshot, and ends without a result
/// if the stored state of the key may have changed.
struct BlockRead {
    live: Arc<Live>,
    key: Key,
    block: Block,
    /// The place of the block; it names no file, and has no checksum.
    extent: Extent,
    cache: CacheState,
    /// The number of blocks of the lookup so far.
    blocks: u8,
}

impl ValueRead for BlockRead {
    fn extent(&self) -> Extent {
        self.extent
    }

    fn file(&self) -> Option<&OpenFile> {
        Some(&self.block.file)
    }

    fn finish(&self, data: &[u8]) -> Option<Bytes> {
        if let Located::Known(Lookup::Found(value)) = self.resume(data) { Some(value) } else { None }
    }

    fn is_value(&self) -> bool {
        false
    }

    fn resume(&self, data: &[u8]) -> Located {
        let BlockRead { live, key, cache, .. } = self;
        let next = Live::step(live, key, (*cache, live.leases.take()), &live.read_all, Some((self, data)));
        let is_current = live.cache_state() == *cache;
        if is_current { next } else { Located::Known(Lookup::NotInMemory) }
    }
}
