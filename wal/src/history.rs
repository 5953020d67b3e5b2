//! The history: entries that have left the log, but stay readable in their segments for a replica that lacks them.
//!
//! ```text
//!   forgotten | history ............ | log ............ last_index
//!             ^ oldest_index         ^ first_index
//! ```
//!
//! Only memory knows the history. On disk its segments are purged, so a restart reads just their first blocks, and frees them.
//! They are freed in any order, because no recovery depends on them.
//!
//! The index consists of *spans*: parts of a segment in which consecutive entries of a stream lie, between other records. When
//! the index grows too large, neighbouring spans are joined. A read then costs more, because it covers more of the others.
//!
//! Invariant: the history of a stream has no gap, and ends where its log begins.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::ledger::SegmentUse;
use crate::mutation::Mutation;
use crate::pool::FreeSegment;
use crate::read::{Place, ReadPlan};
use crate::segment::SegmentSeed;
use crate::stream::Location;
use crate::types::{SegmentId, StreamId};
use crate::wal::Wal;
use crate::width::to_u64;

/// Gap up to which spans are joined while the index is small. A read covers whole blocks anyway.
const GAP_BYTES_MIN: u32 = 4 << 10;
const SPAN_BYTES_MAX: u32 = 1 << 20;
/// Limit on the buffers of a read. Each small entry may need a block of its own.
const PLAN_BYTES_MAX: usize = 4 << 20;
/// The index may take this part of the memory of the cache, and at least these bytes.
const CACHE_PART: u64 = 4;
const INDEX_BYTES_MIN: u64 = 64 << 10;

#[derive(Debug, Clone, Copy)]
struct Span {
    entries: u32,
    offset: u32,
    len: u32,
}

impl Span {
    /// Extends the span over `next`, if that is near. Returns true if it did.
    fn join(&mut self, next: Span, gap_bytes: u32) -> bool {
        let len = next.offset + next.len - self.offset;
        let is_near = len - self.len - next.len <= gap_bytes && len <= SPAN_BYTES_MAX;
        if is_near {
            (self.entries, self.len) = (self.entries + next.entries, len);
        }
        is_near
    }
}

/// The entries of one stream and term in one segment.
#[derive(Debug)]
struct Piece {
    segment: SegmentId,
    seed: SegmentSeed,
    /// Keeps the segment.
    pin: Arc<()>,
    term: u64,
    first_index: u64,
    last_index: u64,
    /// The value of [`Kept::bytes_added`] before its first entry.
    bytes_before: u64,
    spans: Vec<Span>,
}

/// The history of one stream: at least one entry.
#[derive(Debug)]
struct Kept {
    /// The term of the entry before the first.
    base_term: u64,
    pieces: VecDeque<Piece>,
    /// Bytes of the records of all entries that it has ever had.
    bytes_added: u64,
}

impl Kept {
    fn push(&mut self, index: u64, term: u64, location: Location, segment: &SegmentUse, gap_bytes: u32) {
        if self.pieces.back().is_none_or(|last| (last.segment, last.term) != (segment.id, term)) {
            if let Some(last) = self.pieces.back_mut() {
                last.spans.shrink_to_fit();
            }
            self.pieces.push_back(Piece {
                segment: segment.id,
                seed: segment.seed,
                pin: Arc::clone(&segment.history_pins),
                term,
                first_index: index,
                last_index: index,
                bytes_before: self.bytes_added,
                spans: Vec::new(),
            });
        }
        let piece = self.pieces.back_mut().expect("there is one by now");
        let span = Span { entries: 1, offset: location.offset(), len: location.len() };
        if !piece.spans.last_mut().is_some_and(|last| last.join(span, gap_bytes)) {
            piece.spans.push(span);
        }
        piece.last_index = index;
        self.bytes_added += u64::from(location.len());
    }

    /// Forgets pieces from the front. Returns true if there were any.
    fn forget(&mut self, is_needless: impl Fn(&Piece) -> bool) -> bool {
        let before = self.pieces.len();
        while let Some(piece) = self.pieces.front().filter(|piece| is_needless(piece)) {
            self.base_term = piece.term;
            self.pieces.pop_front();
        }
        self.pieces.len() < before
    }

    /// Returns the pieces from the one on that has `index`, or a later entry.
    fn from(&self, index: u64) -> impl Iterator<Item = &Piece> {
        self.pieces.range(self.pieces.partition_point(|piece| piece.last_index < index)..)
    }
}

#[derive(Debug, Default)]
pub(crate) struct History {
    streams: BTreeMap<StreamId, Kept>,
    /// The purged segments that are kept, oldest first, and their size.
    segments: VecDeque<SegmentUse>,
    bytes: u64,
    /// How often the gap between joined spans was doubled.
    coarseness: u32,
}

impl History {
    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }

    /// Takes over a purged segment that has entries of the history.
    pub(crate) fn keep(&mut self, segment: SegmentUse) {
        self.bytes += segment.bytes;
        self.segments.push_back(segment);
    }

    pub(crate) fn segments(&self) -> &VecDeque<SegmentUse> {
        &self.segments
    }

    fn gap_bytes(&self) -> u32 {
        GAP_BYTES_MIN << self.coarseness
    }

    fn index_bytes(&self) -> u64 {
        let pieces = self.streams.values().flat_map(|kept| &kept.pieces);
        to_u64(pieces.map(|piece| size_of::<Piece>() + piece.spans.capacity() * size_of::<Span>()).sum())
    }

    /// Joins spans until the index has at most `bytes_max`, if that is possible. Returns its size.
    fn shrink_index(&mut self, bytes_max: u64) -> u64 {
        if self.streams.is_empty() {
            self.coarseness = 0;
        }
        loop {
            let bytes = self.index_bytes();
            if bytes <= bytes_max || self.gap_bytes() >= SPAN_BYTES_MAX {
                return bytes;
            }
            self.coarseness += 1;
            let gap_bytes = self.gap_bytes();
            for piece in self.streams.values_mut().flat_map(|kept| &mut kept.pieces) {
                piece.spans.dedup_by(|next, last| last.join(*next, gap_bytes));
                piece.spans.shrink_to_fit();
            }
        }
    }
}

impl Wal {
    /// Like [`compact_to`](Self::compact_to), but the entries after `needed_after` go into the history. All entries up to
    /// `index` must be flushed.
    pub fn compact_into_history(&mut self, stream: StreamId, index: u64, term: u64, needed_after: u64) {
        self.forget_history(stream, needed_after);
        let Some(log) = self.streams.get(&stream) else { return };
        let after = needed_after.max(log.base_index());
        if after < index {
            let (gap_bytes, base_term) = (self.history.gap_bytes(), log.term(after).expect("in the log"));
            let new = Kept { base_term, pieces: VecDeque::new(), bytes_added: 0 };
            let kept = self.history.streams.entry(stream).or_insert(new);
            for index in after + 1..=index {
                let (term, location) = log.term(index).zip(log.location(index)).expect("in the log");
                let segment = location.segment().and_then(|id| self.ledger.get(id)).expect("flushed");
                kept.push(index, term, location, segment, gap_bytes);
            }
        }
        self.drop_entries(stream, index, term);
    }

    /// Forgets the history of a stream up to about `index`, and no further.
    pub fn forget_history(&mut self, stream: StreamId, index: u64) {
        let Some(kept) = self.history.streams.get_mut(&stream) else { return };
        kept.forget(|piece| piece.last_index <= index);
        if kept.pieces.is_empty() {
            self.history.remove(stream);
        }
    }

    /// Frees the segments that no history needs, and the oldest ones beyond `bytes_max`. Returns the streams that have lost
    /// entries by that. Call it a few times per second: it also limits the memory of the index.
    pub fn limit_history(&mut self, bytes_max: u64) -> Vec<StreamId> {
        self.free_history();
        let index_bytes_max = (self.config.cache_bytes_max / CACHE_PART).max(INDEX_BYTES_MIN);
        let index_bytes = self.history.shrink_index(index_bytes_max);
        self.cache.lend(index_bytes.min(self.config.cache_bytes_max / CACHE_PART));
        let mut excess =
            self.history.bytes.saturating_sub(bytes_max).max(u64::from(index_bytes > index_bytes_max));
        let is_excess = |segment: &&SegmentUse| {
            let before = excess;
            excess = excess.saturating_sub(segment.bytes);
            before > 0
        };
        let Some(last) = self.history.segments.iter().take_while(is_excess).last().map(|it| it.id) else {
            return Vec::new();
        };
        let mut cut = Vec::new();
        self.history.streams.retain(|stream, kept| {
            cut.extend(kept.forget(|piece| piece.segment <= last).then_some(*stream));
            !kept.pieces.is_empty()
        });
        self.free_history();
        cut
    }

    fn free_history(&mut self) {
        let History { segments, bytes, .. } = &mut self.history;
        segments.retain(|segment| {
            let is_kept = segment.is_kept();
            if !is_kept {
                *bytes -= segment.bytes;
                self.pool.free(FreeSegment { id: segment.id, bytes: segment.bytes });
            }
            is_kept
        });
    }

    /// Returns the bytes of the segments that only the history keeps.
    pub fn history_bytes(&self) -> u64 {
        self.history.bytes
    }

    /// Returns the least budget with which the history of a stream keeps its entries after `index`.
    pub fn history_budget_for(&self, stream: StreamId, index: u64) -> u64 {
        let kept = self.history.streams.get(&stream);
        let Some(first) = kept.and_then(|kept| kept.from(index.saturating_add(1)).next()) else { return 0 };
        self.history.segments.iter().filter(|it| it.id >= first.segment).map(|it| it.bytes).sum()
    }

    /// Returns the first index of the history, or else of the log.
    pub fn oldest_index(&self, stream: StreamId) -> u64 {
        let kept = self.history.streams.get(&stream);
        kept.map_or_else(|| self.first_index(stream), |kept| kept.pieces[0].first_index)
    }

    /// Returns the term of an entry of the history, or of the entry before them.
    pub fn history_term(&self, stream: StreamId, index: u64) -> Option<u64> {
        let kept = self.history.streams.get(&stream)?;
        let piece = kept.from(index).next()?;
        match piece.first_index.saturating_sub(index) {
            0 => Some(piece.term),
            1 => Some(kept.base_term),
            _ => None,
        }
    }

    /// Returns about the bytes that the history of a stream has after `index`.
    pub fn history_bytes_after(&self, stream: StreamId, index: u64) -> u64 {
        let Some(kept) = self.history.streams.get(&stream) else { return 0 };
        let mut pieces = kept.from(index.saturating_add(1));
        let Some(piece) = pieces.next() else { return 0 };
        let bytes = pieces.next().map_or(kept.bytes_added, |next| next.bytes_before) - piece.bytes_before;
        let passed = index.saturating_sub(piece.first_index - 1);
        kept.bytes_added - piece.bytes_before - bytes * passed / (piece.last_index + 1 - piece.first_index)
    }

    /// Like [`plan_read`](Self::plan_read), for the history. The result may have fewer entries than fit `bytes_max`.
    pub fn plan_history_read(&self, stream: StreamId, low: u64, bytes_max: u64) -> Option<ReadPlan> {
        let kept = self.history.streams.get(&stream)?;
        if !(self.oldest_index(stream)..self.first_index(stream)).contains(&low) {
            return None;
        }
        let (mut plan, mut bytes) = (ReadPlan::new(stream, bytes_max), 0);
        for piece in kept.from(low) {
            let mut end = piece.first_index;
            for span in &piece.spans {
                let first = end.max(low);
                end += u64::from(span.entries);
                if end <= low {
                    continue;
                }
                bytes += u64::from(span.len);
                if first > low && (bytes > bytes_max || plan.buffer_bytes() >= PLAN_BYTES_MAX) {
                    return Some(plan);
                }
                let offset = if Mutation::ServeTruncatedEntry.is_active() { 0 } else { span.offset };
                let len = span.offset + span.len - offset;
                let place = Place { segment: piece.segment, seed: piece.seed, offset, len };
                plan.add(first..end, piece.term, place, &piece.pin);
            }
        }
        Some(plan)
    }

    pub(crate) fn check_history(&self) {
        assert_eq!(
            self.history.bytes,
            self.history.segments.iter().map(|segment| segment.bytes).sum::<u64>()
        );
        for (stream, kept) in &self.history.streams {
            let mut next = self.oldest_index(*stream);
            for piece in &kept.pieces {
                assert_eq!(piece.first_index, next, "the history has no gap");
                next += piece.spans.iter().map(|span| u64::from(span.entries)).sum::<u64>();
                assert_eq!(piece.last_index + 1, next);
            }
            assert_eq!(next, self.first_index(*stream), "the history ends where the log begins");
        }
    }
}
