//! The result of recovery.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::cache::Cache;
use crate::error::RecoveryError;
use crate::ledger::Ledger;
use crate::pool::FreeSegment;
use crate::quarantine::Quarantine;
use crate::segment::parse_file_name;
use crate::stream::StreamLog;
use crate::types::{BatchId, Lsn, SegmentId, StreamId, StreamState};

/// Writes that were never acknowledged and were cut from the end of the log: normal after a crash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file in which the log ends.
    pub file: String,
    /// Offset in the file.
    pub offset: u64,
    /// The end of the log.
    pub lsn: Lsn,
    /// Reason why no batch could be read there.
    pub why: String,
}

/// Acknowledged records that could not be read (quarantine mode only).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The damaged segment file.
    pub file: String,
    /// Offset in the file.
    pub offset: u64,
    /// The defect, and the positions that are lost.
    pub why: String,
    /// The streams that may have lost records. The WAL does not serve them: rebuild them from their peers,
    /// and do not vote on their behalf before that.
    pub streams: Vec<StreamId>,
    /// True if the lost records may have belonged to any stream, even to one that has no other records. Then
    /// a stream that should exist and does not must be treated as lost too, never as new.
    pub may_hide_streams: bool,
}

/// A recovered log, to be passed to [`Wal::new`](crate::Wal::new).
#[derive(Debug)]
pub struct Recovered {
    /// Set if the log ends with anything but the zeros or old bytes of a clean end.
    pub torn_tail: Option<TornTail>,
    /// Damage that is not [resolved](crate::Wal::resolve_damage) yet. Empty unless opened in quarantine mode.
    pub damage: Vec<Damage>,
    pub(crate) nonce: u64,
    pub(crate) state: RecoveredState,
}

#[derive(Debug)]
pub(crate) struct RecoveredState {
    pub(crate) streams: BTreeMap<StreamId, StreamLog>,
    pub(crate) ledger: Ledger,
    pub(crate) cache: Cache,
    /// Files that hold no part of the log: spares, and segments that were cut.
    pub(crate) free: VecDeque<FreeSegment>,
    /// Purged segments older than the log, and the segment that records their purge, if it was cut. They stay until a batch of
    /// the new generation has recorded the purge again. Otherwise the next recovery would take the purged segments for lost ones.
    pub(crate) held: Vec<FreeSegment>,
    /// The files with blocks that cannot be read, or with damage of a rescued stream.
    pub(crate) unreadable: BTreeSet<SegmentId>,
    pub(crate) next_segment: SegmentId,
    pub(crate) end_lsn: Lsn,
    pub(crate) oldest_lsn: Lsn,
    pub(crate) next_batch: BatchId,
    pub(crate) quarantine: Quarantine,
}

impl Recovered {
    /// Creates the result for a WAL that was never written. `nonce` is random and seeds the checksums.
    pub fn empty(nonce: u64) -> Self {
        Self {
            torn_tail: None,
            damage: Vec::new(),
            nonce,
            state: RecoveredState {
                streams: BTreeMap::new(),
                ledger: Ledger::default(),
                cache: Cache::new(u64::MAX),
                free: VecDeque::new(),
                held: Vec::new(),
                unreadable: BTreeSet::new(),
                next_segment: SegmentId(1),
                end_lsn: Lsn(0),
                oldest_lsn: Lsn(0),
                next_batch: BatchId(1),
                quarantine: Quarantine::default(),
            },
        }
    }

    /// Returns the end of the recovered log.
    pub fn end_lsn(&self) -> Lsn {
        self.state.end_lsn
    }

    /// Returns the segments that hold the log, oldest first.
    pub fn segments(&self) -> impl Iterator<Item = SegmentId> + '_ {
        self.state.ledger.iter().map(|segment| segment.id)
    }

    /// Returns the streams found.
    pub fn streams(&self) -> impl Iterator<Item = StreamId> + '_ {
        self.state.streams.keys().copied()
    }

    /// True if the stream was created and never used: it never held an entry, nor a state other than the
    /// first.
    pub fn is_blank(&self, stream: StreamId) -> bool {
        let blank = |state: Option<StreamState>| state.is_none_or(|state| state == StreamState::default());
        let log = self.state.streams.get(&stream);
        log.is_some_and(|log| blank(log.state()) && log.base_index() == 0 && log.last_index() == 0)
    }

    /// Returns the index of the last dropped entry and of the last entry. They are equal if the stream holds
    /// no entry; 0 is the index before the first.
    pub fn extent(&self, stream: StreamId) -> (u64, u64) {
        self.state.streams.get(&stream).map_or((0, 0), |log| (log.base_index(), log.last_index()))
    }
}

impl Recovered {
    /// Returns the damaged streams whose state and last entries are known nevertheless.
    pub fn rescuable(&self) -> Vec<StreamId> {
        self.state.quarantine.tails.keys().copied().collect()
    }

    /// Makes such a stream intact by dropping the entries before those. The caller has durably applied the entry at `index`.
    /// Returns false unless the log has that entry with this `term`, and all later ones.
    pub fn rescue(&mut self, stream: StreamId, index: u64, term: u64) -> bool {
        let RecoveredState { streams, ledger, quarantine, unreadable, .. } = &mut self.state;
        let fits = quarantine.tails.get(&stream).is_some_and(|tail| tail.term(index) == Some(term));
        if !fits || quarantine.lost.remove(&stream).is_none() {
            return false;
        }
        let mut log = quarantine.tails.remove(&stream).expect("looked at above");
        let known = (log.base_index()..).find_map(|index| Some((index, log.term(index)?)));
        let (base_index, base_term) = known.expect("the term of `index` is known");
        log.compact(base_index, base_term, ledger);
        streams.insert(stream, log);
        quarantine.rescued.push(stream);
        self.damage.retain_mut(|damage| {
            unreadable.extend(parse_file_name(&damage.file));
            let was_last = damage.streams == [stream];
            damage.streams.retain(|other| *other != stream);
            !was_last || damage.may_hide_streams
        });
        true
    }

    /// Rescues the streams whose lost entries were dropped according to the log itself, as after an earlier rescue.
    pub fn rescue_compacted(&mut self) {
        for stream in self.rescuable() {
            let tail = &self.state.quarantine.tails[&stream];
            let index = tail.base_index();
            if let Some(term) = tail.term(index) {
                self.rescue(stream, index, term);
            }
        }
    }

    /// Returns the error of [`RecoveryMode::Refuse`](crate::RecoveryMode::Refuse), if a stream may still have lost records.
    pub fn refusal(&self) -> Option<RecoveryError> {
        let first =
            self.damage.iter().find(|damage| !damage.streams.is_empty() || damage.may_hide_streams)?;
        Some(super::report::refusal(first, self.state.quarantine.lost.keys().copied().collect()))
    }
}
