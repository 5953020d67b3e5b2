//! The **remains** of a damaged stream: its state, its last entry, and the other entries that it certainly had.
//!
//! ```text
//!   base | 5 6 7 | lost records | 9 10 11        entry 8 is missing; another replica may have it
//! ```
//!
//! Lost records may have changed the state, or replaced entries. So a state counts only if it follows the last loss, or if each
//! lost record is accounted for by a missing entry. An entry before a loss counts only if it was committed, has the term of a
//! later one that counts, or was in the stream together with its successor, which counts (thesis §3.5).

use std::collections::BTreeMap;

use crate::read::{Place, ReadPlan};
use crate::record::Change;
use crate::recovery::Recovered;
use crate::stream::{Location, StreamLog};
use crate::types::{Entry, StreamId, StreamState};
use crate::wal::Wal;

/// Limit on the remains of one stream, which stay in memory; and what an entry counts for it besides its record.
const BYTES_MAX: u64 = 256 << 20;
const ENTRY_OVERHEAD_BYTES: u64 = 300;
/// Limit on the entries of one read.
const READ_ENTRIES_MAX: usize = 256;

#[derive(Debug, Clone, Copy)]
struct Kept {
    term: u64,
    location: Location,
    /// The number of losses before its record.
    run: usize,
}

/// What recovery has read of a damaged stream.
#[derive(Debug)]
pub(crate) struct Pieces {
    /// The index and the term of the last dropped entry.
    base: Option<(u64, u64)>,
    entries: BTreeMap<u64, Kept>,
    state: Option<StreamState>,
    /// The commit index before each loss.
    commits: Vec<u64>,
    next_sequence: u32,
    /// The records that were lost since the last append, and true if no state follows them.
    unexplained: u64,
    is_state_doubted: bool,
    /// A state machine beyond this entry may have got a snapshot whose record is lost. One such record explains many entries.
    applied_max: u64,
    /// True if the last records of the stream may be lost.
    pub(crate) is_open: bool,
}

impl Pieces {
    /// Begins with the stream as it was before its first loss.
    pub(crate) fn of(log: &StreamLog) -> Pieces {
        let kept = |(index, location)| Some((index, Kept { term: log.term(index)?, location, run: 0 }));
        Pieces {
            base: log.term(log.base_index()).map(|term| (log.base_index(), term)),
            entries: (log.base_index() + 1..).zip(log.locations()).filter_map(kept).collect(),
            state: log.state(),
            commits: Vec::new(),
            next_sequence: log.next_sequence,
            unexplained: 0,
            is_state_doubted: false,
            applied_max: u64::MAX,
            is_open: false,
        }
    }

    /// Returns the index and the term of the last entry.
    fn last(&self) -> Option<(u64, u64)> {
        self.entries.last_key_value().map(|(index, kept)| (*index, kept.term)).or(self.base)
    }

    /// Takes the next intact record.
    pub(crate) fn add(&mut self, sequence: u32, change: &Change, location: Location) {
        let lost = sequence.wrapping_sub(self.next_sequence);
        // Without a loss before it, the first record contradicts the stream.
        if lost > 0 || self.commits.is_empty() {
            self.commits.push(self.state.map_or(0, |state| state.commit));
            self.unexplained += u64::from(if lost > 0 { lost } else { u32::MAX });
            self.is_state_doubted = true;
        }
        (self.next_sequence, self.is_open) = (sequence.wrapping_add(1), false);
        match *change {
            Change::Append(ref entry) => {
                let last = self.last().map(|(index, _)| index);
                self.explain(last.and_then(|last| Some((last, entry.index.checked_sub(last + 1)?))));
                self.entries.split_off(&entry.index);
                self.entries
                    .insert(entry.index, Kept { term: entry.term, location, run: self.commits.len() });
            }
            Change::Reset { index, term } => {
                self.explain(None);
                (self.base, self.entries) = (Some((index, term)), BTreeMap::new());
            }
            Change::Truncate { from_index } => {
                self.entries.split_off(&from_index);
                // The new last entry may be a lost one. Only the next append shows the end again.
                self.unexplained += u64::from(u32::MAX);
            }
            Change::Compact { index, term } => {
                self.entries = self.entries.split_off(&(index + 1));
                self.base = self.base.max(Some((index, term)));
            }
            Change::State(state) => (self.state, self.is_state_doubted) = (Some(state), false),
            Change::Remove | Change::Resolved { .. } => (self.state, self.is_open) = (None, true),
        }
    }

    /// Ends a loss, which has skipped `missing` entries after `last`. Forgets the state if a lost record may have replaced it.
    fn explain(&mut self, skipped: Option<(u64, u64)>) {
        let lost = std::mem::take(&mut self.unexplained);
        if !std::mem::take(&mut self.is_state_doubted) {
            return;
        }
        match skipped {
            Some((_, 1)) if lost == 1 => {}
            Some((last, missing)) if missing == lost => self.applied_max = self.applied_max.min(last),
            _ => self.state = None,
        }
    }

    /// Returns the entries that count, newest first.
    fn certain(&self) -> Vec<(u64, Kept)> {
        let mut certain: Vec<(u64, Kept)> = Vec::new();
        for (&index, &kept) in self.entries.iter().rev() {
            let is_proven = |(next, later): &(u64, Kept)| {
                later.term == kept.term || (*next == index + 1 && later.run == kept.run)
            };
            // The last run has no commit index here, and needs none.
            let is_committed = self.commits.get(kept.run).is_none_or(|commit| index <= *commit);
            if is_committed || certain.last().is_some_and(is_proven) {
                certain.push((index, kept));
            }
        }
        certain
    }
}

/// The remains of a stream, for a state machine at some position.
#[derive(Debug, Clone)]
pub struct Remains {
    /// The index and the term before the first entry of the stream that [`Wal::restore`] writes.
    base: (u64, u64),
    /// False while only the state machine has that term. The stream may have another entry there, if a snapshot was installed.
    is_base_proven: bool,
    entries: BTreeMap<u64, Entry>,
    /// The entries after this one are complete.
    complete_after: u64,
    /// The state, as it was.
    pub state: StreamState,
    /// The term and the index of the last entry.
    pub end: (u64, u64),
    /// True if the stream has also lost entries that the state machine does not need. They stay lost.
    pub is_shortened: bool,
}

impl Remains {
    /// Returns an entry.
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        self.entries.get(&index)
    }

    /// Returns the newest missing entry, and the term of its successor; `None` if the stream is complete.
    pub fn missing(&self) -> Option<(u64, u64)> {
        let index = Some(self.complete_after).filter(|index| *index > self.base.0 || !self.is_base_proven)?;
        Some((index, self.entries.get(&(index + 1))?.term))
    }

    /// Takes the [missing](Self::missing) entry, from a log in which it or its successor has that term. Returns false for any
    /// other entry.
    pub fn fill(&mut self, entry: Entry, next_term: u64) -> bool {
        let before = self.entries.range(..entry.index).next_back().map(|(_, before)| before.term);
        let term_min = before.unwrap_or(if self.is_base_proven { self.base.1 } else { 0 });
        if self.missing() != Some((entry.index, next_term)) || !(term_min..=next_term).contains(&entry.term) {
            return false;
        }
        if entry.index == self.base.0 {
            (self.base.1, self.is_base_proven) = (entry.term, true);
        } else {
            self.entries.insert(entry.index, entry);
        }
        self.advance();
        true
    }

    fn advance(&mut self) {
        while self.entries.contains_key(&self.complete_after) {
            self.complete_after -= 1;
        }
        self.is_base_proven |= self.entries.values().next().is_none_or(|first| first.term == self.base.1);
    }

    /// Returns the size of the records of all entries.
    pub fn bytes(&self) -> u64 {
        let bytes = |entry: &Entry| crate::record::RECORD_HEADER_BYTES + entry.payload.len();
        crate::width::to_u64(self.entries.values().map(bytes).sum())
    }
}

impl Recovered {
    /// Returns the remains of a damaged stream whose state machine has durably applied the entry at `index`, of this `term`.
    /// Returns `None` if its state or its end is unknown, if they are too large, or if `read` fails.
    pub fn remains(
        &self,
        stream: StreamId,
        (index, term): (u64, u64),
        mut read: impl FnMut(&ReadPlan) -> Option<Vec<Entry>>,
    ) -> Option<Remains> {
        let quarantine = &self.state.quarantine;
        let pieces = quarantine.pieces.get(&stream).filter(|_| quarantine.lost.contains_key(&stream))?;
        let follows = index <= pieces.applied_max && pieces.base.is_none_or(|base| base.0 <= index);
        let state = pieces.state.filter(|_| !pieces.is_open && pieces.unexplained == 0 && follows)?;
        let (last, mut certain) = (pieces.last()?, pieces.certain());
        certain.reverse();
        // Other replicas may miss the entries that are applied here, so the stream begins as early as it can.
        let mut first = certain.partition_point(|(other, _)| *other <= index);
        let size = |(_, kept): &(u64, Kept)| u64::from(kept.location.len()) + ENTRY_OVERHEAD_BYTES;
        let mut room = BYTES_MAX.checked_sub(certain[first..].iter().map(size).sum())?;
        let term_at = |first: usize, index: u64| {
            let before = certain[..first].last().map(|(index, kept)| (*index, kept.term));
            before.or(pieces.base).filter(|before| before.0 == index)
        };
        let mut base = term_at(first, index);
        while let Some((index, _)) = base.filter(|_| first > 0)
            && let Some(earlier) = term_at(first - 1, index - 1)
            && let Some(left) = room.checked_sub(size(&certain[first - 1]))
        {
            (base, first, room) = (Some(earlier), first - 1, left);
        }
        let mut entries = BTreeMap::new();
        for part in certain[first..].chunks(READ_ENTRIES_MAX) {
            entries.extend(read(&self.plan(stream, part)?)?.into_iter().map(|entry| (entry.index, entry)));
        }
        let mut remains = Remains {
            base: base.unwrap_or((index, term)),
            is_base_proven: base.is_some() || index == 0,
            entries,
            complete_after: last.0.max(index),
            state,
            end: (last.1, last.0),
            is_shortened: base.is_none() || base != pieces.base,
        };
        remains.advance();
        Some(remains)
    }

    /// Returns the reads of the entries that a damaged stream certainly had, in order, each with the index of its last entry.
    pub fn plan_remains(&self, stream: StreamId) -> Vec<(u64, ReadPlan)> {
        let mut certain = self.state.quarantine.pieces.get(&stream).map(Pieces::certain).unwrap_or_default();
        certain.reverse();
        let plan = |part: &[(u64, Kept)]| Some((part.last()?.0, self.plan(stream, part)?));
        certain.chunks(READ_ENTRIES_MAX).filter_map(plan).collect()
    }

    /// Returns the term and the index of the last entry that a damaged stream has ever acknowledged, if the damage cannot hide it.
    pub fn damaged_end(&self, stream: StreamId) -> Option<(u64, u64)> {
        let pieces = self.state.quarantine.pieces.get(&stream)?;
        let state = pieces.state.filter(|_| !pieces.is_open && pieces.unexplained == 0)?;
        pieces.last().map(|(index, term)| (term, index)).max(state.lost)
    }

    fn plan(&self, stream: StreamId, entries: &[(u64, Kept)]) -> Option<ReadPlan> {
        let mut plan = ReadPlan::new(stream, u64::MAX);
        for (index, Kept { term, location, .. }) in entries {
            let used = self.state.ledger.get(location.segment()?)?;
            let place =
                Place { segment: used.id, seed: used.seed, offset: location.offset(), len: location.len() };
            plan.add(*index..index + 1, *term, place, &used.readers);
        }
        Some(plan)
    }
}

impl Wal {
    /// Writes a lost stream again, like [`rewrite`](Self::rewrite). If entries are missing, it ends before them, and its state
    /// records the former end as [lost](StreamState::lost).
    pub fn restore(&mut self, stream: StreamId, remains: &Remains) -> bool {
        let Remains { base: (index, term), mut state, .. } = *remains;
        let held = (index + 1..).map_while(|index| remains.entry(index).filter(|_| remains.is_base_proven));
        let entries: Vec<Entry> = held.cloned().collect();
        if remains.missing().is_some() {
            state.lost = state.lost.max(Some(remains.end));
        }
        state.commit = state.commit.min(entries.last().map_or(index, |entry| entry.index));
        if state.term < remains.end.0 {
            (state.term, state.vote) = (remains.end.0, 0);
        }
        self.write_whole(stream, (index, term, Some(state)), &entries)
    }
}
