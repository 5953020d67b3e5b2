//! Reads: from memory at once, or from disk with a plan.
//!
//! Invariants: an answer is contiguous and begins at the requested index; a plan pins the segments that it
//! uses, so their files are not recycled before it is dropped; data from disk is checked against both its
//! checksum and the index before it is returned.

use std::sync::Arc;

use crate::error::{CorruptRecord, ReadError};
use crate::record::{Change, RECORD_HEADER_BYTES, RecordView};
use crate::segment::{SegmentSeed, file_name};
use crate::stream::Location;
use crate::types::{BLOCK, Entry, SegmentId, StreamId, StreamState};
use crate::wal::Wal;
use crate::width::{len_of, to_u32, to_u64, to_usize};

/// Two records of one plan with a smaller gap than this are fetched by one read, because reading the gap is
/// cheaper than another access to the disk.
const GAP_BYTES_MAX: u64 = 64 << 10;

/// Size limit of a single read of a plan, unless one record is larger.
const EXTENT_BYTES_MAX: u64 = 1 << 20;

/// One read: `len_bytes` at `offset_bytes` of `segment`, all multiples of 4096.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadExtent {
    /// The file to read.
    pub segment: SegmentId,
    /// Offset in the file.
    pub offset_bytes: u64,
    /// Length of the read.
    pub len_bytes: usize,
}

/// The position of an entry's payload on disk: see [`Wal::payload_place`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PayloadPlace {
    /// The file.
    pub segment: SegmentId,
    /// The random seed of the segment's checksums. It distinguishes segments of different logs that have the same id.
    pub seed: u32,
    /// Offset in the file of the payload's first byte.
    pub offset: u32,
}

#[derive(Debug, Clone)]
struct PlannedEntry {
    index: u64,
    extent: usize,
    offset: u64,
    len: usize,
    seed: SegmentSeed,
}

/// A plan to fetch a range of entries from disk. The segments that it uses cannot be freed, so drop it soon.
#[derive(Debug, Clone)]
pub struct ReadPlan {
    stream: StreamId,
    extents: Vec<ReadExtent>,
    entries: Vec<PlannedEntry>,
    _pins: Vec<Arc<()>>,
}

impl ReadPlan {
    /// Returns the reads to do, in order.
    pub fn extents(&self) -> &[ReadExtent] {
        &self.extents
    }

    /// Returns the stream of the entries.
    pub fn stream(&self) -> StreamId {
        self.stream
    }

    /// Returns the first index that the plan fetches, and the index after the last one.
    pub fn range(&self) -> (u64, u64) {
        let first = self.entries.first().map_or(0, |entry| entry.index);
        (first, first + to_u64(self.entries.len()))
    }

    /// Decodes the entries. `buffers` holds the data of each extent, in order, each of the extent's length.
    pub fn decode<B: AsRef<[u8]>>(&self, buffers: &[B]) -> Result<Vec<Entry>, CorruptRecord> {
        self.entries.iter().map(|planned| self.decode_entry(planned, buffers)).collect()
    }

    fn decode_entry<B: AsRef<[u8]>>(
        &self,
        planned: &PlannedEntry,
        buffers: &[B],
    ) -> Result<Entry, CorruptRecord> {
        let extent = &self.extents[planned.extent];
        let corrupt = |why| CorruptRecord {
            file: file_name(extent.segment),
            offset: planned.offset,
            stream: self.stream,
            index: planned.index,
            why,
        };
        let at = len_of(planned.offset - extent.offset_bytes);
        let bytes = buffers.get(planned.extent).and_then(|buffer| buffer.as_ref().get(at..at + planned.len));
        let bytes = bytes.ok_or_else(|| corrupt("the file is truncated"))?;
        let view = RecordView::parse(planned.seed, planned.offset, bytes).map_err(corrupt)?;
        match view.change() {
            Change::Append(entry) if view.stream == self.stream && entry.index == planned.index => Ok(entry),
            _ => Err(corrupt("another record is stored there")),
        }
    }
}

impl Wal {
    /// Returns all streams, in order.
    pub fn streams(&self) -> impl Iterator<Item = StreamId> + '_ {
        self.streams.keys().copied()
    }

    /// True if the stream exists.
    pub fn contains(&self, stream: StreamId) -> bool {
        self.streams.contains_key(&stream)
    }

    /// Returns the first index not compacted, whether or not there is an entry; 1 for an unknown stream.
    pub fn first_index(&self, stream: StreamId) -> u64 {
        self.streams.get(&stream).map_or(0, |log| log.base_index()) + 1
    }

    /// Returns the last index; without entries that of the compaction point, and 0 for an unknown stream.
    pub fn last_index(&self, stream: StreamId) -> u64 {
        self.streams.get(&stream).map_or(0, |log| log.last_index())
    }

    /// Returns the last entry that is on disk with all entries before it; the compaction point if there is
    /// none.
    pub fn flushed_index(&self, stream: StreamId) -> u64 {
        let Some(log) = self.streams.get(&stream) else { return 0 };
        let unflushed = log.cached.iter().rev().take_while(|cached| cached.end_lsn() > self.flushed_lsn());
        log.last_index() - to_u64(unflushed.count())
    }

    /// Returns the position of an entry's payload. Returns `None` if there is no such entry, or if it is not flushed:
    /// a crash could still tear its write.
    ///
    /// The segment keeps its name until the entry is dropped. A hard link that is made before then keeps the payload
    /// at this position, because the log never overwrites a file that has another name.
    pub fn payload_place(&self, stream: StreamId, index: u64) -> Option<PayloadPlace> {
        let log = self.streams.get(&stream)?;
        let location = log.location(index)?;
        // Only flushed entries leave the cache.
        let cached = index.checked_sub(log.first_cached_index()).map(|at| &log.cached[len_of(at)]);
        if cached.is_some_and(|cached| cached.end_lsn() > self.flushed_lsn()) {
            return None;
        }
        let segment = location.segment().expect("a flushed entry has a place");
        let seed = self.ledger.get(segment).expect("a location names a segment in use").seed.0;
        Some(PayloadPlace { segment, seed, offset: location.offset() + to_u32(RECORD_HEADER_BYTES) })
    }

    /// Returns the term of an entry, or of the compaction point (0 at index 0).
    pub fn term(&self, stream: StreamId, index: u64) -> Result<u64, ReadError> {
        match self.streams.get(&stream) {
            None if index == 0 => Ok(0),
            None => Err(ReadError::Unavailable),
            Some(log) if index < log.base_index() => Err(ReadError::Compacted),
            Some(log) => log.term(index).ok_or(ReadError::Unavailable),
        }
    }

    /// Returns the bytes that the stream's entries since its compaction point take in the log, including
    /// queued ones; 0 for an unknown stream.
    pub fn stream_bytes(&self, stream: StreamId) -> u64 {
        self.streams.get(&stream).map_or(0, |log| log.bytes())
    }

    /// Returns the last state that was set; `None` if there is none.
    pub fn state(&self, stream: StreamId) -> Option<StreamState> {
        self.streams.get(&stream)?.state()
    }

    /// Returns the entries `low..high_exclusive` from memory: at least one, then as many as fit `bytes_max`
    /// payload bytes. An empty range returns no entries.
    pub fn entries(
        &self,
        stream: StreamId,
        low: u64,
        high_exclusive: u64,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, ReadError> {
        if low >= high_exclusive {
            return Ok(Vec::new());
        }
        if low < self.first_index(stream) {
            return Err(ReadError::Compacted);
        }
        let log = self.streams.get(&stream).ok_or(ReadError::Unavailable)?;
        if high_exclusive > log.last_index() + 1 {
            return Err(ReadError::Unavailable);
        }
        let first_cached = log.first_cached_index();
        let from = low.checked_sub(first_cached).ok_or(ReadError::OnDisk)?;
        let (from, count) = (len_of(from), len_of(high_exclusive - low));
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let first = bytes == 0;
            bytes += to_u64(entry.payload.len()).max(1);
            first || bytes <= bytes_max
        };
        let cached = log.cached.range(from..from + count).map(|cached| &cached.entry);
        Ok(cached.take_while(fits).cloned().collect())
    }

    /// Plans a read of `low..high_exclusive` from disk: at least one entry, then as many as fit `bytes_max`
    /// payload bytes, up to the first entry in memory. Returns `None` if `low` is not an entry that lies on
    /// disk only.
    pub fn plan_read(
        &self,
        stream: StreamId,
        low: u64,
        high_exclusive: u64,
        bytes_max: u64,
    ) -> Option<ReadPlan> {
        let log = self.streams.get(&stream)?;
        let high = high_exclusive.min(log.first_cached_index());
        if low <= log.base_index() || low >= high {
            return None;
        }
        let mut plan = ReadPlan { stream, extents: Vec::new(), entries: Vec::new(), _pins: Vec::new() };
        let mut bytes = 0;
        for index in low..high {
            let location = log.location(index).expect("an index inside the stream");
            bytes += u64::from(location.len());
            if index > low && bytes > bytes_max {
                break;
            }
            self.plan_entry(&mut plan, index, location);
        }
        Some(plan)
    }

    fn plan_entry(&self, plan: &mut ReadPlan, index: u64, location: Location) {
        let segment = location.segment().expect("an entry that memory gave up was flushed");
        let segment = self.ledger.get(segment).expect("a location names a segment in use");
        let (offset, len) = (u64::from(location.offset()), to_usize(location.len()));
        let start = offset / BLOCK * BLOCK;
        let end = (offset + u64::from(location.len())).div_ceil(BLOCK) * BLOCK;
        let grown = plan.extents.last_mut().filter(|last| {
            let last_end = last.offset_bytes + to_u64(last.len_bytes);
            last.segment == segment.id
                && start >= last.offset_bytes
                && start <= last_end + GAP_BYTES_MAX
                && end - last.offset_bytes <= EXTENT_BYTES_MAX
        });
        match grown {
            Some(last) => last.len_bytes = last.len_bytes.max(len_of(end - last.offset_bytes)),
            None => {
                let len_bytes = len_of(end - start);
                plan.extents.push(ReadExtent { segment: segment.id, offset_bytes: start, len_bytes });
                plan._pins.push(Arc::clone(&segment.readers));
            }
        }
        let extent = plan.extents.len() - 1;
        plan.entries.push(PlannedEntry { index, extent, offset, len, seed: segment.seed });
    }
}
