//! The **tail** of a damaged stream: the records after the last one that it has lost.
//!
//! A tail is replayed like a stream whose older records were purged. With a state record and an appended entry, it determines the
//! stream's state and all entries from some index on, whatever was lost. A state machine that has reached this index needs no more.

use std::collections::BTreeMap;

use crate::ledger::Ledger;
use crate::mutation::Mutation;
use crate::record::{Change, RecordView};
use crate::stream::{Location, Pin, StreamLog};
use crate::types::StreamId;

#[derive(Debug)]
struct Tail {
    log: StreamLog,
    /// True after a record that determines the last entry. Until then, the lost records may have held later entries.
    has_end: bool,
}

/// The tails of all damaged streams. Their entries are not cached.
#[derive(Debug, Default)]
pub(super) struct Tails(BTreeMap<StreamId, Tail>);

impl Tails {
    /// Adds a record of a damaged stream. If it does not continue the tail, it begins another.
    pub(super) fn extend(
        &mut self,
        view: &RecordView<'_>,
        change: Change,
        place: Location,
        ledger: &mut Ledger,
    ) {
        if self.0.get(&view.stream).is_some_and(|tail| tail.log.next_sequence != view.sequence) {
            self.discard(view.stream, ledger);
        }
        let new = || Tail { log: StreamLog::new_floating(), has_end: false };
        let Tail { log, has_end } = self.0.entry(view.stream).or_insert_with(new);
        log.next_sequence = view.sequence.wrapping_add(1);
        match change {
            Change::Append(entry) if log.can_append(entry.index, entry.term) => {
                log.truncate(entry.index, ledger);
                log.append(entry.index, entry.term, place, ledger);
                *has_end = true;
            }
            Change::Reset { index, term } => {
                log.reset(index, term, ledger);
                *has_end = true;
            }
            Change::Truncate { from_index } => drop(log.truncate(from_index, ledger)),
            Change::Compact { index, term } => drop(log.compact(index, term, ledger)),
            Change::State(state) => {
                log.set_state(state, Pin::OnDisk(place.segment().expect("a place on disk")), ledger);
            }
            Change::Append(_) | Change::Remove | Change::Resolved { .. } => self.discard(view.stream, ledger),
        }
    }

    pub(super) fn discard(&mut self, stream: StreamId, ledger: &mut Ledger) {
        if let Some(mut tail) = self.0.remove(&stream) {
            tail.log.release(ledger);
        }
    }

    pub(super) fn discard_all(&mut self, ledger: &mut Ledger) {
        std::mem::take(&mut self.0).into_values().for_each(|mut tail| tail.log.release(ledger));
    }

    /// Returns the tails that determine the state and the end of their streams.
    pub(super) fn finish(self, ledger: &mut Ledger) -> BTreeMap<StreamId, StreamLog> {
        let mut complete = BTreeMap::new();
        for (stream, Tail { mut log, has_end }) in self.0 {
            if has_end && (log.state().is_some() || Mutation::HoleHidesVote.is_active()) {
                log.settle();
                complete.insert(stream, log);
            } else {
                log.release(ledger);
            }
        }
        complete
    }
}
