//! Verifies the segments of a running log, and frees damaged ones before a start has to read them.
//!
//! A pass covers the headers of all segments, also of spares, and the flushed batches of the log and of the history. It also reads
//! the unused blocks of the log and of the next spares, because a start that cannot read one must assume that the log continues there.
//! Its reads keep no segment: the result for a segment freed meanwhile is ignored. Empty batches are verified only once records
//! follow them in their segment.
//!
//! A damaged segment leaves the log like any other, once its user has dropped the entries up to there. Its file is then deleted,
//! not recycled. In the history it stays, because only the reads of the damaged entries fail.

use crate::batch::{BATCH_HEADER_BYTES, BatchHeader};
use crate::directory;
use crate::read::{ReadExtent, ReadPlan};
use crate::record::RecordView;
use crate::segment::{SegmentHeader, SegmentSeed};
use crate::types::{BLOCK, BLOCK_BYTES, Lsn, SegmentId, StreamId};
use crate::wal::Wal;
use crate::width::{len_of, to_u64, to_usize};

/// Size of a read, unless a batch is larger.
const STEP_BYTES: u64 = 256 << 10;
/// Size of a read of unused blocks, which need no checksums.
const UNUSED_STEP_BYTES: u64 = 1 << 20;
/// Number of spares that are read to their ends. A start reads only the first, and an idle log may keep gigabytes of them.
const WHOLE_SPARES: usize = 4;

/// A segment, and the records that it must hold.
#[derive(Debug, Clone, Copy)]
struct Target {
    id: SegmentId,
    seed: SegmentSeed,
    bytes: u64,
    /// The records that are not verified yet.
    lsn: Lsn,
    end_lsn: Lsn,
    /// False in the history and in later spares.
    reads_unused: bool,
    /// The next read.
    offset: u64,
    len: u64,
}

impl Target {
    fn new(id: SegmentId, seed: SegmentSeed, bytes: u64, (lsn, end_lsn): (Lsn, Lsn)) -> Self {
        Self {
            id,
            seed,
            bytes: bytes / BLOCK * BLOCK,
            lsn,
            end_lsn,
            reads_unused: true,
            offset: 0,
            len: STEP_BYTES,
        }
    }

    fn is_done(&self) -> bool {
        self.lsn >= self.end_lsn && (!self.reads_unused || self.offset >= self.bytes)
    }

    fn extent(&self) -> ReadExtent {
        let len_bytes = len_of(self.len.min(self.bytes - self.offset));
        ReadExtent { segment: self.id, offset_bytes: self.offset, len_bytes }
    }

    /// Verifies the data of [`Self::extent`], and moves past its whole batches.
    fn verify(&mut self, mut rest: &[u8]) -> Result<(), &'static str> {
        let read = self.extent();
        if rest.len() < read.len_bytes.max(BLOCK_BYTES) {
            return Err("the file is too short, or cannot be read");
        }
        if self.offset == 0 {
            if !SegmentHeader::decode(rest).is_ok_and(|header| header.seed() == self.seed) {
                return Err("the segment header is damaged");
            }
            (self.offset, rest) = (BLOCK, &rest[BLOCK_BYTES..]);
        }
        self.len = STEP_BYTES;
        while self.lsn < self.end_lsn && !rest.is_empty() {
            let header = BatchHeader::decode(self.id, self.seed, self.offset, rest)?;
            let len = u64::from(header.len_bytes);
            if self.offset + len > self.bytes {
                return Err("the batch extends beyond the end of the file");
            }
            let Some((batch, after)) = rest.split_at_checked(to_usize(header.len_bytes)) else {
                self.len = len.max(STEP_BYTES);
                break;
            };
            self.verify_batch(&header, batch)?;
            (self.offset, self.lsn, rest) = (self.offset + len, header.end_lsn(), after);
        }
        if self.lsn >= self.end_lsn {
            (self.offset, self.len) = (read.offset_bytes + to_u64(read.len_bytes), UNUSED_STEP_BYTES);
        }
        Ok(())
    }

    fn verify_batch(&self, header: &BatchHeader, batch: &[u8]) -> Result<(), &'static str> {
        let (mut at, end) = (BATCH_HEADER_BYTES, header.records_end());
        while at < end {
            at += RecordView::parse(self.seed, self.offset + to_u64(at), &batch[at..end])?.len_bytes();
        }
        let shares = directory::decode(header.shares, self.seed, self.offset + to_u64(end), &batch[end..]);
        if header.shares > 0 && shares.is_none() {
            return Err("the directory of a batch is damaged");
        }
        Ok(())
    }
}

/// The position of a pass over the segments that existed when it began.
#[derive(Debug)]
pub struct ScrubPass {
    /// The segments that wait, newest first.
    waiting: Vec<SegmentId>,
    target: Option<Target>,
}

impl Wal {
    /// Begins a pass. Call [`plan_scrub`](Self::plan_scrub) and [`on_scrubbed`](Self::on_scrubbed) in turn. While the damage
    /// that the start has found is not resolved, the pass is empty: nothing could be freed.
    pub fn begin_scrub(&self) -> ScrubPass {
        let used = self.history.segments().iter().chain(self.ledger.iter()).map(|segment| segment.id);
        let all = used.chain(self.pool.spares().map(|header| header.id));
        ScrubPass { waiting: all.rev().filter(|_| !self.is_damaged()).collect(), target: None }
    }

    /// Returns the next read of a pass, which has one extent; `None` at its end.
    pub fn plan_scrub(&self, pass: &mut ScrubPass) -> Option<ReadPlan> {
        loop {
            if let Some(target) = pass.target.filter(|target| self.target(target.id).is_some()) {
                return Some(ReadPlan::of_extent(target.extent()));
            }
            pass.target = self.target(pass.waiting.pop()?);
        }
    }

    /// Verifies the data of that read; pass none if the disk has lost it. Returns the damaged segment, the offset and the defect.
    pub fn on_scrubbed(&self, pass: &mut ScrubPass, bytes: &[u8]) -> Option<(SegmentId, u64, &'static str)> {
        let mut target = pass.target.take().filter(|target| self.target(target.id).is_some())?;
        let defect = target.verify(bytes).err();
        pass.target = Some(target).filter(|_| defect.is_none() && !target.is_done());
        defect.map(|why| (target.id, target.offset, why))
    }

    /// Returns what a segment must hold now, unless it is free or known to be damaged.
    fn target(&self, id: SegmentId) -> Option<Target> {
        let kept = self.history.segments();
        let in_history = || kept.binary_search_by_key(&id, |segment| segment.id).ok().map(|at| &kept[at]);
        let target = match self.ledger.get(id).or_else(in_history) {
            Some(used) => {
                let records = (used.first_lsn, used.end_lsn.min(self.flushed_lsn()));
                Target {
                    reads_unused: self.ledger.get(id).is_some(),
                    ..Target::new(id, used.seed, used.bytes, records)
                }
            }
            None => {
                let (place, spare) = self.pool.spares().enumerate().find(|(_, header)| header.id == id)?;
                let target = Target::new(id, spare.seed(), spare.segment_bytes, (Lsn(0), Lsn(0)));
                Target { reads_unused: place < WHOLE_SPARES, ..target }
            }
        };
        (!self.pool.is_damaged(id)).then_some(target)
    }

    /// Notes that a segment is damaged.
    pub fn note_damaged(&mut self, segment: SegmentId) {
        self.pool.note_damaged(segment);
    }

    /// Returns the newest damaged segment that a start would read, if the log can free it.
    pub fn damaged_segment(&self) -> Option<SegmentId> {
        let mut segments = self.ledger.iter().rev().map(|segment| segment.id);
        segments.find(|id| self.pool.is_damaged(*id)).filter(|_| !self.is_damaged())
    }

    /// Returns the last entry of a stream that must be dropped for a segment to be freed.
    pub fn last_index_through(&self, stream: StreamId, segment: SegmentId) -> Option<u64> {
        self.streams.get(&stream)?.last_index_in(segment)
    }

    /// Continues in a spare if the segment being written is damaged, and frees what can be freed. Call it at intervals while
    /// there is a [`damaged_segment`](Self::damaged_segment), unless the log cannot grow.
    pub fn leave_damaged_segment(&mut self) {
        let newest = self.ledger.iter().next_back().map(|segment| segment.id);
        if newest.is_some_and(|id| self.pool.is_damaged(id)) && self.pool.ready() > 0 {
            self.end_segment();
        }
        self.maintain();
        if self.is_purge_waiting() {
            self.want_batch();
        }
    }
}
