//! Writes the entries of a stream again at the end of the log, so that they no longer keep old segments.
//!
//! The records are ordinary ones: a reset, the entries, and the state. Only all of them together leave the stream unchanged, and
//! they may need many batches. So the first of these batches is withheld until the others are durable. After a crash before that,
//! the log ends where it is missing, as with any batches that land out of order.
//!
//! None of the batches can state that the others are flushed, so damage in one would pass for a torn tail, and drop old entries. A
//! **marker** before the reset therefore names the end of the rewrite. It is a `resolved` record with an empty range, which changes
//! nothing for earlier releases. If its batch is intact, the log must reach that end.
//!
//! Invariant: neither `flushed_lsn` nor the end of a recovered log lies inside a rewrite.

use super::Wal;
use crate::batch::WriteBatch;
use crate::record::{Change, NO_STREAM, Record};
use crate::stream::Pin;
use crate::types::{Entry, Lsn, StreamId, StreamState};
use crate::width::len_of;

/// The latest rewrite.
#[derive(Debug, Default)]
pub(super) struct Rewrite {
    stream: Option<StreamId>,
    start_lsn: Lsn,
    end_lsn: Lsn,
    /// Its first batch. It counts as being written, but takes none of the `inflight_max` places.
    pub(super) withheld: Option<WriteBatch>,
}

/// What a stream has besides its entries: the index and the term of its base, and its state.
pub(crate) type Header = (u64, u64, Option<StreamState>);

impl Wal {
    /// Writes a stream again. `entries` were read from it. Returns false, and does nothing, if they are not all of its entries
    /// any more, if one exceeds the present `payload_bytes_max`, or while another rewrite is not flushed.
    ///
    /// Until this one is, no later record is flushed, and the entries count as not flushed. They get new
    /// [places](Self::payload_place), and the old ones may be overwritten.
    pub fn rewrite(&mut self, stream: StreamId, entries: &[Entry]) -> bool {
        self.header_of(stream, entries).is_some_and(|header| self.write_whole(stream, header, entries))
    }

    /// Like [`rewrite`](Self::rewrite), for a stream of the log `from` that this one lacks or has [lost](Self::lost). A crash
    /// leaves all of it or nothing.
    pub fn adopt(&mut self, stream: StreamId, from: &Wal, entries: &[Entry]) -> bool {
        from.header_of(stream, entries).is_some_and(|header| self.write_whole(stream, header, entries))
    }

    /// Returns `None` unless `entries` are all entries of the stream.
    fn header_of(&self, stream: StreamId, entries: &[Entry]) -> Option<Header> {
        let log = self.streams.get(&stream)?;
        let held = (log.base_index() + 1..=log.last_index()).map(|index| (index, log.term(index)));
        let is_current = held.eq(entries.iter().map(|entry| (entry.index, Some(entry.term))));
        is_current.then_some((log.base_index(), log.base_term(), log.state()))
    }

    pub(crate) fn write_whole(
        &mut self,
        stream: StreamId,
        (index, term, state): Header,
        entries: &[Entry],
    ) -> bool {
        let fits = entries.iter().all(|entry| entry.payload.len() <= self.config.payload_bytes_max);
        if !fits || self.rewriting().is_some() {
            return false;
        }
        let marker =
            |to| Record { stream: NO_STREAM, sequence: 0, change: Change::Resolved { from: to, to } };
        let (start_lsn, marker_at) = (self.end_lsn, self.queue.len());
        self.push(marker(start_lsn));
        if self.quarantine.lost.contains_key(&stream) {
            self.remove(stream);
        }
        // Unlike `reset`, this keeps the history.
        let reset_lsn = self.queue_record(stream, Change::Reset { index, term });
        let log = self.streams.get_mut(&stream).expect("queueing a record creates its stream");
        self.cache.forget(&log.reset(index, term, &mut self.ledger));
        log.pin_base(Pin::Queued(reset_lsn), &mut self.ledger);
        self.append(stream, entries);
        if let Some(state) = state {
            self.set_state(stream, state);
        }
        self.queue[marker_at] = marker(self.end_lsn);
        self.rewrite = Rewrite { stream: Some(stream), start_lsn, end_lsn: self.end_lsn, withheld: None };
        true
    }

    /// Creates and keeps spare segments for so many bytes, besides the usual ones. Applies until the next call.
    pub fn reserve_spares(&mut self, bytes: u64) {
        self.pool.reserved = self.config.pool_min + len_of(bytes.div_ceil(self.config.segment_bytes));
    }

    /// Returns the stream whose rewrite is not flushed yet.
    pub fn rewriting(&self) -> Option<StreamId> {
        self.rewrite.stream.filter(|_| self.flushed_lsn < self.rewrite.end_lsn)
    }
}

impl Wal {
    /// Returns `batch`, or the next one if it begins a rewrite and does not end it.
    pub(super) fn withhold_first(&mut self, batch: WriteBatch) -> Option<WriteBatch> {
        let Rewrite { start_lsn, end_lsn, .. } = self.rewrite;
        let records = batch.header.first_lsn..batch.header.end_lsn();
        if !records.contains(&start_lsn) || records.end >= end_lsn {
            return Some(batch);
        }
        self.rewrite.withheld = Some(batch);
        self.poll_rewrite()
    }

    /// Requests a batch that records the flush of a rewrite. Until then, damage in its first batch would pass for a torn write.
    pub(super) fn seal_rewrite(&mut self) {
        self.seal_wanted |= self.rewriting().is_none() && self.flushed_lsn_stamped < self.rewrite.end_lsn;
    }

    /// Returns the next write while a batch is withheld.
    pub(super) fn poll_rewrite(&mut self) -> Option<WriteBatch> {
        let others = self.writing - 1;
        if self.queue_lsn >= self.rewrite.end_lsn {
            return self.rewrite.withheld.take_if(|_| others == 0);
        }
        if others < self.config.inflight_max { self.next_write() } else { None }
    }
}
