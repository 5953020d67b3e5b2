//! The file of a catalog: blocks of records. These are read from the end, so that the last write of a key comes first.
//!
//! ```text
//! record = key | pointer, if any | its length u8 | length of a long key u32 | min(length of the key, 127) u8
//! ```

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::store::values::pointer::Pointer;
use crate::width::{u64_of, usize_of};

/// Limit on the size of a block, unless it has only one record.
const BLOCK_BYTES_MAX: usize = 64 << 10;
/// Each block begins a page, so that no page is written twice.
const PAGE_BYTES: usize = 4096;
const POINTER_BYTES: usize = 21;
/// The length from which a key is long.
const LONG: u8 = 127;

/// A temporary file. Dropping it frees its space.
pub trait Scratch: Debug + Send + Sync {
    /// Reserves more memory for the list of blocks, until the file is dropped. Returns false at the node's limit.
    fn reserve(&self, _bytes: usize) -> bool {
        true
    }

    /// Returns false after any error.
    fn write(&self, offset: u64, data: &[u8]) -> bool;

    /// Returns false after any error.
    fn read(&self, offset: u64, data: &mut [u8]) -> bool;
}

/// A file to which a flush and a pass may add blocks at the same time.
#[derive(Debug)]
pub struct File {
    scratch: Box<dyn Scratch>,
    bytes: AtomicU64,
}

impl File {
    pub fn new(scratch: Box<dyn Scratch>) -> Arc<File> {
        Arc::new(File { scratch, bytes: AtomicU64::new(0) })
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// Some records; never none.
#[derive(Debug)]
pub struct Block {
    file: Arc<File>,
    pub offset: u64,
    bytes: usize,
    crc32c: u32,
    /// One bit for each record, from the last one on.
    dead: Box<[u64]>,
}

impl Block {
    /// Replaces `data` by the records. Returns false if they are damaged.
    pub fn read(&self, data: &mut Vec<u8>) -> bool {
        data.resize(self.bytes, 0);
        self.file.scratch.read(self.offset, data) && crc32c::crc32c(data) == self.crc32c
    }

    pub fn is_dead(&self, position: usize) -> bool {
        self.dead[position / 64] & (1 << (position % 64)) != 0
    }

    pub(crate) fn mark_dead(&mut self, position: usize) {
        self.dead[position / 64] |= 1 << (position % 64);
    }
}

/// Turns records into blocks. Its methods return `None` if a write fails.
pub struct Writer {
    file: Arc<File>,
    data: Vec<u8>,
    records: usize,
    blocks: Vec<Block>,
}

impl Writer {
    pub fn new(file: &Arc<File>) -> Writer {
        Writer { file: Arc::clone(file), data: Vec::new(), records: 0, blocks: Vec::new() }
    }

    pub fn add(&mut self, key: &[u8], pointer: Option<Pointer<'_>>) -> Option<()> {
        let head = pointer.map_or(&[][..], |it| it.head);
        if self.data.len() + record_bytes(key, head) > BLOCK_BYTES_MAX {
            self.write()?;
        }
        self.data.extend_from_slice(key);
        if let Some(pointer) = pointer {
            pointer.encode(&mut self.data);
        }
        self.data.push(u8::try_from(pointer.map_or(0, |_| POINTER_BYTES + head.len())).ok()?);
        let length = u8::try_from(key.len()).unwrap_or(LONG).min(LONG);
        if length == LONG {
            self.data.extend_from_slice(&u32::try_from(key.len()).ok()?.to_le_bytes());
        }
        self.data.push(length);
        self.records += 1;
        Some(())
    }

    pub fn finish(mut self) -> Option<Vec<Block>> {
        self.write()?;
        Some(self.blocks)
    }

    fn write(&mut self) -> Option<()> {
        let (records, bytes) = (std::mem::take(&mut self.records), self.data.len());
        if records == 0 {
            return Some(());
        }
        let offset = self.file.bytes.fetch_add(u64_of(bytes.next_multiple_of(PAGE_BYTES)), Ordering::Relaxed);
        let (crc32c, dead) =
            (crc32c::crc32c(&self.data), vec![0_u64; records.div_ceil(64)].into_boxed_slice());
        // A list may have twice the capacity that it needs.
        let memory_bytes = 2 * size_of::<Block>() + size_of_val(&*dead);
        if !self.file.scratch.reserve(memory_bytes) || !self.file.scratch.write(offset, &self.data) {
            return None;
        }
        self.blocks.push(Block { file: Arc::clone(&self.file), offset, bytes, crc32c, dead });
        self.data.clear();
        Some(())
    }
}

/// Returns the size of a record with a pointer.
pub fn record_bytes(key: &[u8], head: &[u8]) -> usize {
    key.len() + POINTER_BYTES + head.len() + if key.len() < usize::from(LONG) { 2 } else { 6 }
}

/// Removes the last record from verified `data`. Returns its key, and its stored pointer or no bytes.
pub fn pop<'a>(data: &mut &'a [u8]) -> (&'a [u8], &'a [u8]) {
    let mut take = |bytes: usize| -> &'a [u8] {
        let all = *data;
        let (rest, last) = all.split_at(all.len() - bytes);
        *data = rest;
        last
    };
    let length = match take(1)[0] {
        LONG => usize_of(u32::from_le_bytes(take(4).try_into().expect("four bytes"))),
        short => usize::from(short),
    };
    let pointer_bytes = usize::from(take(1)[0]);
    take(length + pointer_bytes).split_at(length)
}
