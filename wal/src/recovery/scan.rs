//! Reads the batches of the chain, in order, and passes their records to the replay.
//!
//! Invariant: a batch is applied whole or not at all, and only if it continues the log exactly (LSN and
//! sequence). After the first batch that does not, blocks are only probed for the flushed position that they
//! record.

use std::collections::{BTreeMap, BTreeSet};

use super::chain::{Defect, Link};
use super::replay::Replay;
use super::salvage::salvage;
use crate::batch::{BATCH_HEADER_BYTES, BatchHeader};
use crate::record::RecordView;
use crate::segment::file_name;
use crate::types::{BLOCK, BLOCK_BYTES, BatchId, Lsn, SegmentId};
use crate::width::{to_u64, to_usize};

/// A place after which the log could not be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hole {
    pub(super) segment: SegmentId,
    pub(super) offset: u64,
    pub(super) lsn: Lsn,
    pub(super) why: Why,
}

/// What the reader has found at a hole.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Why {
    /// A block that never held a batch.
    #[error("no batch starts here")]
    CleanEnd,
    /// An invalid record, which may reach over many blocks.
    #[error("{0}")]
    Record(&'static str),
    #[error("{0}")]
    Other(String),
}

impl From<&str> for Why {
    fn from(text: &str) -> Why {
        Why::Other(text.to_owned())
    }
}

impl Hole {
    pub(super) fn file(&self) -> String {
        file_name(self.segment)
    }
}

/// A hole that a survey went past. Everything from its LSN up to `to` is lost.
#[derive(Debug, Clone)]
pub(super) struct Loss {
    pub(super) hole: Hole,
    pub(super) to: Lsn,
    /// True if the streams of the lost records are known; otherwise they may have belonged to any stream.
    pub(super) attributed: bool,
}

impl Loss {
    /// Returns the range that a `resolved` record names. Other streams still need the intact records of a salvaged batch, so its
    /// range ends one byte early: it must not cover a later loss of the whole batch.
    pub(super) fn range(&self) -> (Lsn, Lsn) {
        (self.hole.lsn, Lsn(self.to.0.saturating_sub(u64::from(self.attributed))))
    }

    /// True if the `resolved` ranges, which the log lists as dealt with, cover the whole loss.
    pub(super) fn is_resolved(&self, resolved: &[(Lsn, Lsn)]) -> bool {
        let mut resolved = resolved.to_vec();
        resolved.sort_unstable();
        let (mut at, end) = self.range();
        for (from, to) in resolved {
            if from <= at {
                at = at.max(to);
            }
        }
        at >= end
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Mode {
    /// The next block must start the batch that continues the log.
    Batches,
    /// Past a hole: look for headers that record a flushed position.
    Probe,
    /// Past a hole, in a survey: continue with any later batch.
    Seek,
    /// Ignore the rest of this segment.
    #[default]
    Skip,
}

/// The position at which the log continues.
#[derive(Debug, Clone, Copy)]
struct Next {
    lsn: Lsn,
    sequence: BatchId,
    generation: SegmentId,
}

#[derive(Debug, Default)]
pub(super) struct Scan {
    replay: Replay,
    mode: Mode,
    /// Position at which the log must begin.
    start_lsn: Lsn,
    /// `None` before the first batch.
    next: Option<Next>,
    /// Offset in the segment of the front of `carry`.
    at: u64,
    carry: Vec<u8>,
    /// The first place after which the log could not be read, unless a later segment continued it.
    hole: Option<Hole>,
    /// Damage that cannot be a torn tail.
    definite: Option<Hole>,
    flushed_lsn: Lsn,
    oldest_lsn: Lsn,
    /// The start of each generation of which a batch was seen.
    generations: BTreeMap<SegmentId, Lsn>,
    /// True if a valid batch was seen that is not part of the log.
    saw_dropped: bool,
    /// The nonce of the current segment, until a batch is found in it.
    unused: Option<u64>,
    /// Set while surveying damage: continue past holes before this position.
    survey: Option<Lsn>,
    /// Losses that are known to be dealt with, in a survey.
    resolved: Vec<(Lsn, Lsn)>,
    /// The losses that the survey found.
    losses: Vec<Loss>,
    /// The holes that the survey went past, also those without records.
    passed: Vec<Hole>,
    /// The highest flushed position in the applied batches. A crash may have made any hole from there on.
    confirmed_lsn: Lsn,
    /// For the generations that follow a loss, the hole at which the earlier ones must end (rule 1).
    pub(super) cuts: BTreeMap<SegmentId, Hole>,
}

impl Scan {
    pub(super) fn new(replay: Replay, start_lsn: Lsn, survey: Option<Lsn>) -> Self {
        Self { replay, start_lsn, survey, ..Self::default() }
    }

    pub(super) fn flushed_lsn(&self) -> Lsn {
        self.flushed_lsn
    }

    pub(super) fn oldest_lsn(&self) -> Lsn {
        self.oldest_lsn
    }

    pub(super) fn generations(&self) -> &BTreeMap<SegmentId, Lsn> {
        &self.generations
    }

    /// True if `link` is a spare: it does not start with a batch, and the previous segment of its process contains none.
    pub(super) fn is_spare(&self, link: &Link) -> bool {
        link.first.is_none() && self.unused == Some(link.nonce)
    }

    pub(super) fn begin_segment(&mut self, link: &Link) {
        self.carry.clear();
        self.unused = link.first.is_none().then_some(link.nonce);
        self.at = BLOCK;
        self.mode = match (link.first, self.next) {
            (None, _) => {
                let hole = Hole { segment: link.id, offset: BLOCK, lsn: self.end_lsn(), why: Why::CleanEnd };
                self.hole.get_or_insert(hole);
                self.past_hole()
            }
            (Some(first), None) if first.first_lsn <= self.start_lsn => {
                self.hole = None;
                self.resume_at(&first);
                Mode::Batches
            }
            (Some(_), None) => {
                let why = "the segments before this one are missing".into();
                let hole = Hole { segment: link.id, offset: BLOCK, lsn: self.start_lsn, why };
                self.leave_hole(link, hole);
                self.past_hole()
            }
            (Some(first), Some(next)) if continues(next, &first) => {
                self.hole = None;
                self.resume_at(&first);
                Mode::Batches
            }
            (Some(first), Some(next)) => {
                let why = format!("the segment starts at {}, the log ends at {}", first.first_lsn, next.lsn);
                let hole = Hole { segment: link.id, offset: BLOCK, lsn: next.lsn, why: Why::Other(why) };
                let hole = self.leave_hole(link, hole);
                if first.generation > next.generation && first.generation_start > next.lsn {
                    // Rule 1: the recovery between the two generations read further than that.
                    self.definite.get_or_insert(hole);
                }
                self.past_hole()
            }
        };
    }

    /// Takes the next bytes of the segment.
    pub(super) fn feed(&mut self, link: &Link, bytes: &[u8]) {
        self.carry.extend_from_slice(bytes);
        let carry = std::mem::take(&mut self.carry);
        let mut used = 0;
        while self.mode != Mode::Skip && carry.len() - used >= BLOCK_BYTES {
            let rest = &carry[used..];
            let step = match self.mode {
                Mode::Batches => self.batch(link, rest),
                Mode::Probe | Mode::Seek => self.probe(link, rest),
                Mode::Skip => unreachable!("the loop ends"),
            };
            let Some(step) = step else { break };
            used += step;
            self.at += to_u64(step);
        }
        self.carry = carry;
        self.carry.drain(..used);
    }

    pub(super) fn wants_more(&self, link: &Link) -> bool {
        self.mode != Mode::Skip && self.at < link.bytes
    }

    pub(super) fn end_segment(&mut self, link: &Link) {
        if self.mode == Mode::Batches && self.at < link.bytes {
            self.stop(link, self.at, "the file ends inside a batch".into());
        }
    }

    /// Ends the survey. Records after the last segment may be missing, too.
    pub(super) fn end_survey(&mut self, last: Option<&Link>, gap_at_end: Option<Defect>) {
        let (from, to) = (self.end_lsn(), self.end_lsn().max(self.flushed_lsn));
        if let Some(defect) = gap_at_end {
            // The size of the loss is unknown. More positions are skipped than it can have been, so that none
            // is used twice and the next start sees the hole.
            let to = Lsn(to.0 + UNKNOWN_BYTES_MAX);
            self.lose(Loss { hole: defect.hole(from), to, attributed: false });
        } else if to > from {
            let hole = self.hole.clone().unwrap_or_else(|| self.hole_at_end(last));
            self.lose(Loss { hole: Hole { lsn: from, ..hole }, to, attributed: false });
        }
    }

    /// Returns the losses that were dealt with according to the log.
    pub(super) fn resolved(&self) -> &[(Lsn, Lsn)] {
        &self.replay.resolved
    }

    /// Sets the losses that the survey treats as dealt with.
    pub(super) fn set_resolved(&mut self, resolved: Vec<(Lsn, Lsn)>) {
        self.resolved = resolved;
    }

    pub(super) fn take_losses(&mut self) -> Vec<Loss> {
        std::mem::take(&mut self.losses)
    }

    /// Returns the damage, given what is known to have been flushed.
    pub(super) fn damage(&self, last: Option<&Link>) -> Option<Hole> {
        if self.definite.is_some() {
            return self.definite.clone();
        }
        if self.flushed_lsn <= self.end_lsn() {
            return None;
        }
        Some(self.hole.clone().unwrap_or_else(|| self.hole_at_end(last)))
    }

    fn hole_at_end(&self, last: Option<&Link>) -> Hole {
        let segment = last.map_or(SegmentId(0), |link| link.id);
        Hole { segment, offset: self.at, lsn: self.end_lsn(), why: "the log ends here".into() }
    }

    /// Returns a defect if the log may continue in one of the `unreadable` blocks. Unlike a torn write, these may hide any
    /// number of acknowledged batches.
    pub(super) fn unreadable_end(
        &self,
        unreadable: &BTreeSet<(SegmentId, u64)>,
        links: &[Link],
    ) -> Option<Defect> {
        // A process uses its segments in order.
        let is_unused = |link: &Link| link.first.is_none() && !unreadable.contains(&(link.id, BLOCK));
        let follows_spare = |id: SegmentId| {
            links.windows(2).any(|two| two[1].id == id && two[0].nonce == two[1].nonce && is_unused(&two[0]))
        };
        let hole = self.hole.as_ref()?;
        let continues = |(segment, offset): &&(SegmentId, u64)| match *segment == hole.segment {
            true if matches!(hole.why, Why::Record(_)) => *offset + BLOCK > hole.offset,
            true => *offset == hole.offset,
            false => *segment > hole.segment && *offset == BLOCK && !follows_spare(*segment),
        };
        let (segment, _) = *unreadable.iter().find(continues)?;
        Some(Defect { segment, why: "the disk cannot read the end of the log" })
    }

    /// Returns the end of the log, if something unacknowledged was dropped there.
    pub(super) fn torn_tail(&self) -> Option<Hole> {
        self.hole.clone().filter(|hole| self.saw_dropped || hole.why != Why::CleanEnd)
    }

    pub(super) fn end_lsn(&self) -> Lsn {
        self.next.map_or(self.start_lsn, |next| next.lsn)
    }

    pub(super) fn next_batch(&self) -> Option<BatchId> {
        self.next.map(|next| next.sequence)
    }

    pub(super) fn note_flushed(&mut self, lsn: Lsn) {
        self.flushed_lsn = self.flushed_lsn.max(lsn);
    }

    pub(super) fn into_replay(self) -> Replay {
        self.replay
    }

    /// Notes a hole, because the log does not continue where this segment begins, and returns the hole.
    fn leave_hole(&mut self, link: &Link, hole: Hole) -> Hole {
        let lsn = hole.lsn;
        // A segment usually ends with unused blocks. If a file is missing, the damage lies in that file, not
        // there.
        let known = self.hole.take().filter(|known| link.gap_before.is_none() || known.why != Why::CleanEnd);
        let hole = known.unwrap_or_else(|| link.gap_before.map_or(hole, |defect| defect.hole(lsn)));
        self.hole.insert(hole).clone()
    }

    fn lose(&mut self, loss: Loss) {
        if !loss.attributed {
            self.replay.gap(self.losses.len(), loss.is_resolved(&self.resolved));
        }
        self.losses.push(loss);
    }

    fn resume_at(&mut self, first: &BatchHeader) {
        self.next =
            Some(Next { lsn: first.first_lsn, sequence: first.sequence, generation: first.generation });
    }

    fn past_hole(&self) -> Mode {
        match self.survey {
            Some(flushed) if self.end_lsn() < flushed => Mode::Seek,
            Some(_) => Mode::Skip,
            None => Mode::Probe,
        }
    }

    fn note(&mut self, header: &BatchHeader) {
        self.unused = None;
        self.generations.insert(header.generation, header.generation_start);
        self.flushed_lsn = self.flushed_lsn.max(header.flushed_lsn);
        self.oldest_lsn = self.oldest_lsn.max(header.oldest_lsn);
    }

    fn stop(&mut self, link: &Link, offset: u64, why: Why) {
        let hole = Hole { segment: link.id, offset, lsn: self.end_lsn(), why };
        self.hole.get_or_insert(hole);
        // An older generation contains no tail: the next generation must continue it.
        self.mode =
            if link.void_from.is_some() && self.survey.is_none() { Mode::Skip } else { self.past_hole() };
    }

    /// Handles one batch at the front of `rest`. Returns the bytes to advance by; `None` if more bytes are
    /// needed.
    fn batch(&mut self, link: &Link, rest: &[u8]) -> Option<usize> {
        let next = self.next.expect("set when the segment began");
        if link.void_from == Some(next.lsn) {
            self.mode = Mode::Skip;
            return Some(0);
        }
        let header = match BatchHeader::decode(link.id, link.seed, self.at, rest) {
            Ok(header) => header,
            Err(why) => {
                self.stop(link, self.at, if BatchHeader::starts(rest) { why.into() } else { Why::CleanEnd });
                return Some(0);
            }
        };
        self.note(&header);
        let len = to_usize(header.len_bytes);
        let fault = if header.first_lsn != next.lsn || header.sequence != next.sequence {
            self.saw_dropped = true;
            Some("the batch does not continue the log")
        } else if to_u64(len) > link.bytes - self.at {
            Some("the batch extends beyond the end of the file")
        } else if link.void_from.is_some_and(|void| header.end_lsn() > void) {
            Some("the batch extends into the next generation")
        } else {
            None
        };
        if let Some(why) = fault {
            self.stop(link, self.at, why.into());
            return Some(0);
        }
        if rest.len() < len {
            return None;
        }
        match self.check_records(link, &header, &rest[..len]) {
            Ok(records) => {
                self.apply_records(link, &header, &records);
                Some(len)
            }
            Err((offset, why)) => {
                if self.survey.is_some_and(|flushed| self.end_lsn() < flushed)
                    && self.salvage(link, &header, &rest[..len], (offset, why.clone()))
                {
                    return Some(len);
                }
                self.stop(link, offset, why);
                Some(0)
            }
        }
    }

    fn check_records<'a>(
        &self,
        link: &Link,
        header: &BatchHeader,
        batch: &'a [u8],
    ) -> Result<Vec<RecordView<'a>>, (u64, Why)> {
        let end = header.records_end();
        let (mut at, mut records) = (BATCH_HEADER_BYTES, Vec::new());
        while at < end {
            let offset = self.at + to_u64(at);
            let view = RecordView::parse(link.seed, offset, &batch[at..end])
                .map_err(|why| (offset, Why::Record(why)))?;
            at += view.len_bytes();
            records.push(view);
        }
        if records.len() != to_usize(header.records) {
            return Err((self.at, "the number of records differs from the batch header".into()));
        }
        Ok(records)
    }

    /// Applies the valid records of a damaged batch, and notes the streams of the others. Returns false if
    /// that is impossible.
    fn salvage(
        &mut self,
        link: &Link,
        header: &BatchHeader,
        batch: &[u8],
        (offset, why): (u64, Why),
    ) -> bool {
        let Some(salvaged) = salvage(link, header, self.at, batch) else { return false };
        let number = self.losses.len();
        let hole = Hole { segment: link.id, offset, lsn: header.first_lsn, why };
        self.passed.push(hole.clone());
        self.lose(Loss { hole, to: header.end_lsn(), attributed: true });
        self.replay.enter(link, header.first_lsn);
        for (at, view) in salvaged.records {
            let lsn = Lsn(header.first_lsn.0 + to_u64(at - BATCH_HEADER_BYTES));
            if view.sequence == 0 && salvaged.lost_before.contains(&view.stream) {
                self.replay.lose(view.stream, number);
            }
            let applied = self.replay.apply(&view, lsn, link.id, self.at + to_u64(at));
            applied.expect("a survey takes what contradicts itself for damage");
        }
        for stream in salvaged.lost {
            self.replay.lose(stream, number);
        }
        self.go_on_after(header);
        true
    }

    fn apply_records(&mut self, link: &Link, header: &BatchHeader, records: &[RecordView<'_>]) {
        let (mut at, mut lsn) = (BATCH_HEADER_BYTES, header.first_lsn);
        self.replay.enter(link, header.first_lsn);
        for view in records {
            let offset = self.at + to_u64(at);
            if let Err(why) = self.replay.apply(view, lsn, link.id, offset) {
                let why = Why::Other(format!("{why} ({})", view.stream));
                self.definite.get_or_insert(Hole { segment: link.id, offset, lsn, why });
            }
            at += view.len_bytes();
            lsn.0 += view.len_lsn();
        }
        assert_eq!(lsn, header.end_lsn());
        // A batch with a marker is written only when the rest of its rewrite is durable.
        self.note_flushed(self.replay.rewrite_end_lsn);
        self.go_on_after(header);
    }

    fn go_on_after(&mut self, header: &BatchHeader) {
        self.confirmed_lsn = self.confirmed_lsn.max(header.flushed_lsn);
        let (lsn, sequence) = (header.end_lsn(), BatchId(header.sequence.0 + 1));
        self.next = Some(Next { lsn, sequence, generation: header.generation });
    }

    /// Returns the hole at which the log ends, given that its records before the `start` of a later generation are lost. If that
    /// loss is resolved, the log ends where it did then.
    fn cut_before(&self, start: Lsn) -> Option<Hole> {
        let is_resolved = |lsn: Lsn| self.resolved.iter().any(|(from, to)| *from <= lsn && start <= *to);
        let is_end = |hole: &&Hole| match is_resolved(self.end_lsn()) {
            true => is_resolved(hole.lsn),
            false => hole.lsn >= self.confirmed_lsn,
        };
        self.passed.iter().find(is_end).cloned()
    }

    /// Checks one block past a hole.
    fn probe(&mut self, link: &Link, rest: &[u8]) -> Option<usize> {
        let Ok(header) = BatchHeader::decode(link.id, link.seed, self.at, rest) else {
            return Some(BLOCK_BYTES);
        };
        self.note(&header);
        let next_lsn = self.end_lsn();
        let is_void = link.void_from.is_some_and(|void| header.first_lsn >= void);
        if self.mode == Mode::Seek && is_void && self.next.is_some() {
            // Perhaps no other batch says where its generation began, so the segment stays as long as the earlier ones.
            self.replay.enter(link, next_lsn);
        }
        let ahead = header.first_lsn >= next_lsn && !is_void;
        // The damaged batch itself, found again, does not end the hole.
        let is_hole = self.hole.as_ref().is_some_and(|hole| {
            hole.segment == link.id
                && self.at <= hole.offset
                && hole.offset < self.at + u64::from(header.len_bytes)
                && self
                    .next
                    .is_some_and(|next| (next.lsn, next.sequence) == (header.first_lsn, header.sequence))
        });
        if self.mode == Mode::Seek && ahead && !is_hole {
            let hole = self.hole.take().expect("what is sought is the end of a hole");
            if header.generation_start > next_lsn {
                self.cuts
                    .extend(self.cut_before(header.generation_start).map(|hole| (header.generation, hole)));
            }
            // If this is the generation's first batch, the generation itself has no hole yet.
            if (link.id, self.at) != (header.generation, BLOCK) {
                self.passed.push(Hole { lsn: next_lsn.max(header.generation_start), ..hole.clone() });
            }
            if header.first_lsn > next_lsn {
                let hole = Hole { lsn: next_lsn, ..hole };
                self.lose(Loss { hole, to: header.first_lsn, attributed: false });
            }
            self.resume_at(&header);
            self.mode = Mode::Batches;
            return Some(0);
        }
        self.saw_dropped = true;
        Some(BLOCK_BYTES)
    }
}

/// More bytes than all segments at the end of a log can hold together.
const UNKNOWN_BYTES_MAX: u64 = 1 << 40;

/// True if a segment that starts with `first` continues the log: within a generation without a gap, between
/// generations exactly where the later one says that it began.
fn continues(next: Next, first: &BatchHeader) -> bool {
    first.first_lsn == next.lsn
        && if first.generation == next.generation {
            first.sequence == next.sequence
        } else {
            first.generation > next.generation && first.generation_start == next.lsn
        }
}
