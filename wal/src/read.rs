//! Reads: from memory at once, or from disk with a plan.
//!
//! Invariants: an answer is contiguous and begins at the requested index; a plan pins the segments that it
//! uses, so their files are not recycled before it is dropped; data from disk is checked against both its
//! checksum and the index before it is returned.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::{BATCH_HEADER_BYTES, BatchHeader};
use crate::error::{CorruptRecord, ReadError};
use crate::mutation::Mutation;
use crate::record::{Change, NO_STREAM, RECORD_HEADER_BYTES, RecordView};
use crate::segment::{SegmentSeed, file_name};
use crate::types::{BLOCK, BLOCK_BYTES, Entry, SegmentId, StreamId, StreamState};
use crate::wal::Wal;
use crate::width::{len_of, to_u32, to_u64, to_usize};

/// Two records of one plan with a smaller gap than this are fetched by one read, because reading the gap is
/// cheaper than another access to the disk. With a larger one, each stream would read most of the log.
const GAP_BYTES_MAX: u64 = 8 << 10;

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

/// A part of a segment that begins and ends with a record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place {
    pub(crate) segment: SegmentId,
    pub(crate) seed: SegmentSeed,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

/// Entries of one term, which lie in order at a place, perhaps between other records.
#[derive(Debug, Clone)]
struct Planned {
    indexes: Range<u64>,
    term: u64,
    place: Place,
    extent: usize,
}

/// A plan to fetch a range of entries from disk. The segments that it uses cannot be freed, so drop it soon.
#[derive(Debug, Clone)]
pub struct ReadPlan {
    stream: StreamId,
    bytes_max: u64,
    extents: Vec<ReadExtent>,
    /// The sum of the lengths of the extents.
    buffer_bytes: usize,
    entries: Vec<Planned>,
    _pins: Vec<Arc<()>>,
}

impl ReadPlan {
    pub(crate) fn new(stream: StreamId, bytes_max: u64) -> Self {
        let (extents, entries) = (Vec::new(), Vec::new());
        Self { stream, bytes_max, extents, buffer_bytes: 0, entries, _pins: Vec::new() }
    }

    /// Returns a plan that reads bytes, and decodes no entries.
    pub(crate) fn of_extent(extent: ReadExtent) -> Self {
        Self { extents: vec![extent], buffer_bytes: extent.len_bytes, ..Self::new(NO_STREAM, 0) }
    }

    /// Adds the next entries. `pin` keeps their segment.
    pub(crate) fn add(&mut self, indexes: Range<u64>, term: u64, place: Place, pin: &Arc<()>) {
        let start = u64::from(place.offset) / BLOCK * BLOCK;
        let end = (u64::from(place.offset) + u64::from(place.len)).div_ceil(BLOCK) * BLOCK;
        let is_near = |last: &ReadExtent| {
            last.segment == place.segment
                && start >= last.offset_bytes
                && start <= last.offset_bytes + to_u64(last.len_bytes) + GAP_BYTES_MAX
                && end - last.offset_bytes <= EXTENT_BYTES_MAX
        };
        if !self.extents.last().is_some_and(is_near) {
            self.extents.push(ReadExtent { segment: place.segment, offset_bytes: start, len_bytes: 0 });
            self._pins.push(Arc::clone(pin));
        }
        let extent = self.extents.len() - 1;
        let last = &mut self.extents[extent];
        let added = len_of(end - last.offset_bytes).saturating_sub(last.len_bytes);
        last.len_bytes += added;
        self.buffer_bytes += added;
        self.entries.push(Planned { indexes, term, place, extent });
    }

    pub(crate) fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }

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
        let ends = self.entries.first().zip(self.entries.last());
        ends.map_or((0, 0), |(first, last)| (first.indexes.start, last.indexes.end))
    }

    /// Decodes the entries. `buffers` holds the data of each extent, in order, each of the extent's length.
    pub fn decode<B: AsRef<[u8]>>(&self, buffers: &[B]) -> Result<Vec<Entry>, CorruptRecord> {
        let (mut entries, mut bytes) = (Vec::with_capacity(self.entries.len()), 0);
        for planned in &self.entries {
            let buffer = buffers.get(planned.extent).map_or(&[][..], AsRef::as_ref);
            let start = len_of(u64::from(planned.place.offset) - self.extents[planned.extent].offset_bytes);
            let (part, mut at) = (buffer.get(start..start + to_usize(planned.place.len)), 0);
            for index in planned.indexes.clone() {
                let offset = u64::from(planned.place.offset) + to_u64(at);
                let found = part
                    .ok_or("the file is truncated")
                    .and_then(|part| self.find(planned, index, part, &mut at));
                let entry = found.map_err(|why| {
                    let file = file_name(planned.place.segment);
                    CorruptRecord { file, offset, stream: self.stream, index, why }
                })?;
                bytes += to_u64(RECORD_HEADER_BYTES + entry.payload.len());
                if bytes > self.bytes_max && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// Finds an entry in the bytes of its place, from `at` on, and moves `at` past it. The term tells it from an entry
    /// that it has replaced.
    fn find(
        &self,
        planned: &Planned,
        index: u64,
        part: &[u8],
        at: &mut usize,
    ) -> Result<Entry, &'static str> {
        let Place { segment, seed, offset, .. } = planned.place;
        let mut why = "another record is stored there";
        while let Some(rest) = part.get(*at..).filter(|rest| !rest.is_empty()) {
            let offset = u64::from(offset) + to_u64(*at);
            if offset.is_multiple_of(BLOCK) && BatchHeader::decode(segment, seed, offset, rest).is_ok() {
                *at += BATCH_HEADER_BYTES;
                continue;
            }
            match RecordView::parse(seed, offset, rest) {
                Ok(view) => {
                    *at += view.len_bytes();
                    if view.stream == self.stream
                        && let Change::Append(entry) = view.change()
                        && entry.index == index
                        && (entry.term == planned.term || Mutation::ServeTruncatedEntry.is_active())
                    {
                        return Ok(entry);
                    }
                }
                // Damage, or the end of a batch. The next one begins with a block.
                Err(defect) => (why, *at) = (defect, *at + BLOCK_BYTES - len_of(offset % BLOCK)),
            }
        }
        Err(why)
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
    /// a crash could still tear its write. A segment that is known to be damaged has no places either.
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
        if self.pool.is_damaged(segment) {
            return None;
        }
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

    /// Returns the next entries from `low` on, from memory or through `fetch`; none at the end of the stream, and `None` if they
    /// cannot be read.
    pub fn read_with(
        &self,
        stream: StreamId,
        low: u64,
        bytes_max: u64,
        fetch: impl FnOnce(&ReadPlan) -> Option<Vec<Entry>>,
    ) -> Option<Vec<Entry>> {
        let end = self.last_index(stream) + 1;
        match self.entries(stream, low, end, bytes_max) {
            Ok(entries) => Some(entries),
            Err(ReadError::OnDisk) => fetch(&self.plan_read(stream, low, end, bytes_max)?),
            Err(ReadError::Compacted | ReadError::Unavailable) => None,
        }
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
        let (mut plan, mut bytes) = (ReadPlan::new(stream, bytes_max), 0);
        for index in low..high {
            let (term, location) =
                log.term(index).zip(log.location(index)).expect("an index inside the stream");
            bytes += u64::from(location.len());
            if index > low && bytes > bytes_max {
                break;
            }
            let segment = location.segment().expect("an entry that memory gave up was flushed");
            let used = self.ledger.get(segment).expect("a location names a segment in use");
            let place = Place { segment, seed: used.seed, offset: location.offset(), len: location.len() };
            plan.add(index..index + 1, term, place, &used.readers);
        }
        Some(plan)
    }
}
