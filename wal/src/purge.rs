//! Purging: frees the oldest segments once nothing in them is needed, and the disk records that.
//!
//! A segment is needed while it holds the newest record of an entry, of a state, or of a base. When only
//! states and bases keep the oldest segment (idle streams), they are written again. Once nothing does:
//!
//! ```text
//!  decided -> all records that made it obsolete are flushed -> oldest_lsn moves past it -> a batch
//!  that says so is flushed -> no read plan uses it -> the file goes to the pool, or to the history
//! ```
//!
//! Each arrow matters. If `compact_to(9)` is queued, the segment with entry 9 is recycled, and a crash comes
//! before the flush, then the log on disk claims an entry that is gone. If `oldest_lsn` is stamped before
//! that flush, the stamp may survive a crash that the compaction does not, because batches land out of order;
//! then recovery begins too late. And because `oldest_lsn` is on disk before the file is freed, recovery can
//! distinguish a purged segment from a lost one.

use crate::pool::FreeSegment;
use crate::record::{Change, RECORD_HEADER_BYTES};
use crate::stream::Pin;
use crate::types::{BatchId, Lsn, SegmentId, StreamId};
use crate::wal::Wal;
use crate::width::to_u64;

/// A purge of the oldest segments, up to but not including `keep`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingPurge {
    keep: SegmentId,
    /// Position at which `keep` begins.
    keep_lsn: Lsn,
    /// End of the records that made the contents obsolete.
    needless_lsn: Lsn,
    /// The first batch that carries the new `oldest_lsn`, once it exists.
    stamped_by: Option<BatchId>,
}

/// Limit on the bytes of a state and a base that are written again.
const PINS_BYTES: u64 = 2 * (RECORD_HEADER_BYTES as u64) + 8;
/// Size of the segments from which their purge is worth a batch of its own.
const HASTENED_BYTES_MIN: u64 = 4 << 20;

impl Wal {
    /// Returns the last entry of a stream in the oldest segments that must go for the log to be smaller than `bytes`, or
    /// at least in the oldest one. The segment being written does not count. O(segments and entries of the stream).
    pub fn last_index_beyond(&self, stream: StreamId, bytes: u64) -> Option<u64> {
        let (mut left, mut last) = (self.ledger.bytes(), None);
        for segment in self.ledger.iter().filter(|segment| Some(segment.id) != self.active_segment()) {
            (left, last) = (left - segment.bytes, Some(segment.id));
            if left < bytes {
                break;
            }
        }
        self.streams.get(&stream)?.last_index_in(last?)
    }

    /// Requests an empty batch if much disk space waits for the next one. Call this when idle: no record may follow.
    pub fn hasten_purge(&mut self) {
        let Some(purge) = self.purge.filter(|_| self.is_purge_waiting()) else { return };
        let purged = self.ledger.iter().take_while(|segment| segment.id < purge.keep);
        if purged.map(|segment| segment.bytes).sum::<u64>() >= HASTENED_BYTES_MIN {
            self.want_batch();
        }
    }

    /// True if a purge waits for the next batch.
    pub(crate) fn is_purge_waiting(&self) -> bool {
        self.purge.is_some_and(|purge| purge.stamped_by == Some(self.batch_cursors().0))
    }

    /// Frees what can be freed. Cheap when there is nothing to do. Called after every change that may help.
    pub(crate) fn maintain(&mut self) {
        if !self.quarantine.is_over() {
            // The next start could not report the damage again if its segments were purged.
            return;
        }
        self.finish_purge();
        if self.purge.is_some() {
            return;
        }
        self.rewrite_pins();
        self.decide_purge();
    }

    fn finish_purge(&mut self) {
        if !self.held.is_empty() && self.batch_cursors().1 > self.first_batch {
            self.held.drain(..).for_each(|segment| self.pool.free(segment));
        }
        let Some(purge) = self.purge else { return };
        if self.flushed_lsn() < purge.needless_lsn {
            return;
        }
        let (next_batch, flushed_batch) = self.batch_cursors();
        let Some(stamped_by) = purge.stamped_by else {
            self.oldest_lsn = purge.keep_lsn;
            self.purge = Some(PendingPurge { stamped_by: Some(next_batch), ..purge });
            if self.pool.ready() < self.config.pool_min {
                // The space is needed, so do not wait for the next record.
                self.want_batch();
            }
            return;
        };
        if flushed_batch <= stamped_by {
            return;
        }
        while let Some(oldest) = self.ledger.oldest() {
            if oldest.id >= purge.keep {
                self.purge = None;
                break;
            }
            if oldest.is_being_read() {
                // The next call tries again.
                return;
            }
            assert_eq!((oldest.live_entries, oldest.live_pins), (0, 0), "{} is still needed", oldest.id);
            let oldest = self.ledger.pop_oldest().expect("looked at above");
            if oldest.is_kept() {
                self.history.keep(oldest);
            } else {
                self.pool.free(FreeSegment { id: oldest.id, bytes: oldest.bytes });
            }
        }
    }

    fn decide_purge(&mut self) {
        let active = self.active_segment();
        let needless = self.ledger.iter().take_while(|segment| {
            segment.live_entries == 0 && segment.live_pins == 0 && Some(segment.id) != active
        });
        let count = needless.count();
        let Some(keep) = self.ledger.iter().nth(count).filter(|_| count > 0) else { return };
        // No segment follows the obsolete ones, or some of their records may still be in flight: not yet.
        if keep.first_lsn > self.flushed_lsn() {
            return;
        }
        self.purge = Some(PendingPurge {
            keep: keep.id,
            keep_lsn: keep.first_lsn,
            needless_lsn: self.end_lsn(),
            stamped_by: None,
        });
        self.finish_purge();
    }

    /// Writes states and bases again, if nothing else keeps the oldest segment in use.
    fn rewrite_pins(&mut self) {
        let Some(oldest) = self.ledger.oldest() else { return };
        if oldest.live_entries > 0 || oldest.live_pins == 0 || self.ledger.second().is_none() {
            return;
        }
        // This must free much more than it writes; otherwise an idle log would rewrite itself forever.
        let pins_bytes = to_u64(self.streams.len()) * PINS_BYTES;
        if Some(oldest.id) == self.active_segment() || self.ledger.bytes() < 4 * pins_bytes {
            return;
        }
        let oldest = oldest.id;
        let in_oldest = |pin: Pin| pin.is_in(oldest);
        let pinned: Vec<StreamId> = (self.streams.iter())
            .filter(|(_, log)| in_oldest(log.state_pin) || in_oldest(log.base_pin))
            .map(|(stream, _)| *stream)
            .collect();
        for stream in pinned {
            let log = &self.streams[&stream];
            let (base, state) = ((log.base_index(), log.base_term()), log.state());
            if in_oldest(log.base_pin) {
                let lsn = self.queue_record(stream, Change::Compact { index: base.0, term: base.1 });
                let log = self.streams.get_mut(&stream).expect("listed above");
                log.pin_base(Pin::Queued(lsn), &mut self.ledger);
            }
            if let Some(state) = state.filter(|_| in_oldest(self.streams[&stream].state_pin)) {
                self.set_state(stream, state);
            }
        }
    }
}
