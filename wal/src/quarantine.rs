//! Quarantine after damage: the streams that lost records, and how the log learns that they were replaced.
//!
//! The damaged bytes stay where they are until their segment is purged, so every start finds them again. Each
//! start must report them, because the last process may have ended before it replaced the streams. This ends
//! when the log itself says that the damage was dealt with: in a `resolved` record, after the removal of every
//! affected stream. Until then nothing is purged. A user that has a copy of the damaged log may give the streams up earlier.

use std::collections::BTreeMap;

use crate::record::{Change, NO_STREAM, Record};
use crate::remains::Pieces;
use crate::stream::{Pin, StreamLog};
use crate::types::{Lsn, StreamId};
use crate::wal::Wal;

/// Damage that was found and is not dealt with yet.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    /// Streams that may have lost records, and the sequence of their next record.
    pub(crate) lost: BTreeMap<StreamId, u32>,
    /// The lost ranges, each with start and end.
    pub(crate) holes: Vec<(Lsn, Lsn)>,
    /// True if damage was reported, even if no record is missing because of it.
    pub(crate) reported: bool,
    /// Until the log is created: what is known of lost streams (`recovery::tail`), and the streams that were rescued with that.
    pub(crate) tails: BTreeMap<StreamId, StreamLog>,
    pub(crate) rescued: Vec<StreamId>,
    /// Likewise, all intact records of lost streams.
    pub(crate) pieces: BTreeMap<StreamId, Pieces>,
    /// See [`Wal::note_copied`].
    pub(crate) copied: Option<Vec<StreamId>>,
}

impl Quarantine {
    pub(crate) fn is_over(&self) -> bool {
        !self.reported
    }
}

impl Wal {
    /// Releases the unused tails, and records where the rescued streams begin: no record on disk may say so yet.
    pub(crate) fn end_rescues(&mut self) {
        self.quarantine.pieces.clear();
        for mut tail in std::mem::take(&mut self.quarantine.tails).into_values() {
            tail.release(&mut self.ledger);
        }
        for stream in std::mem::take(&mut self.quarantine.rescued) {
            let (index, term) = (self.streams[&stream].base_index(), self.streams[&stream].base_term());
            let lsn = self.queue_record(stream, Change::Compact { index, term });
            let log = self.streams.get_mut(&stream).expect("it was rescued");
            log.pin_base(Pin::Queued(lsn), &mut self.ledger);
        }
    }

    /// Returns the streams that may have lost records and are not [removed](Self::remove) yet. They are not
    /// among [`streams`](Self::streams).
    pub fn lost(&self) -> impl Iterator<Item = StreamId> + '_ {
        self.quarantine.lost.keys().copied()
    }

    /// True if damage was found that is not [resolved](Self::resolve_damage) yet.
    pub fn is_damaged(&self) -> bool {
        !self.quarantine.is_over()
    }

    /// Declares that the damage found at the start has been dealt with. Once this is durable, later starts no
    /// longer report it. Does nothing if there is no damage.
    ///
    /// Call this last: first create the streams that replace the lost ones, with new ids; then remove the
    /// lost ones; then call this. Records become durable in the order of the commands, so a crash in between
    /// leaves either a replacement or another report, never neither.
    ///
    /// # Panics
    /// If a lost stream was not removed.
    pub fn resolve_damage(&mut self) -> Lsn {
        assert!(self.quarantine.lost.is_empty(), "remove the lost streams first");
        for (from, to) in std::mem::take(&mut self.quarantine.holes) {
            self.push(Record { stream: NO_STREAM, sequence: 0, change: Change::Resolved { from, to } });
        }
        self.quarantine.reported = false;
        let end_lsn = self.end_lsn();
        self.maintain();
        end_lsn
    }
}

impl Wal {
    /// Notes that the user has a durable copy of the damaged log, and remembers by itself that `streams` are lost. These include
    /// the streams that the damage hides completely.
    pub fn note_copied(&mut self, streams: Vec<StreamId>) {
        self.quarantine.copied = Some(streams);
    }

    /// Removes the lost streams and resolves the damage, so that segments are purged again. Returns false, and does nothing,
    /// unless the log is damaged and [copied](Self::note_copied).
    pub fn give_up_lost(&mut self) -> bool {
        let Some(streams) = self.quarantine.copied.take().filter(|_| self.is_damaged()) else { return false };
        for stream in streams {
            // If a part of a resolved hole becomes readable again, a hidden stream would return without its other records.
            if !self.contains(stream) {
                self.quarantine.lost.entry(stream).or_insert(0);
            }
        }
        for stream in Vec::from_iter(self.lost()) {
            self.remove(stream);
        }
        self.resolve_damage();
        true
    }
}
