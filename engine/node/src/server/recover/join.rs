//! Continues the logs of a shard with the entries that other replicas cannot apply: those behind the damage of a log, and those
//! of a replica whose database is unusable.
//!
//! ```text
//!   node 1   5 6 x 8 9 10 11     its replica ends at 6; its report has the piece 8 9 10 11
//!   node 2   5 6 7 8 x 10 11     its replica ends at 8, and continues with 9 10 11
//! ```
//!
//! The replica that ends last needs no entry from before the end of another one. So the reports need only have the pieces.
//!
//! Invariant: a continued log is a log that a leader has had. An entry is appended only if it has the term of the last one, or
//! follows that one in its piece (thesis §3.5).

use std::cmp::Reverse;

use bytes::Bytes;
use raft::{Checksum, Entry, EntryKind, Index, Term};

use super::remains::End;
use crate::cluster::recovery::{Hex, Piece, PieceEntry, ReplicaReport, Report};
use crate::machine::Bare;
use crate::machine::repair::Gaps;

pub(super) fn piece_entry(entry: &Entry) -> PieceEntry {
    let Entry { term, index, kind, data, .. } = entry;
    PieceEntry { term: term.0, index: index.0, kind: (*kind).into(), payload: Hex(data.to_vec()) }
}

/// Returns the entries that continue the log of a replica.
pub(super) fn entries_after<'a>(
    replica: &ReplicaReport,
    pieces: &'a [Piece],
) -> impl Iterator<Item = Entry> + use<'a> {
    let mut pieces = Vec::from_iter(pieces.iter().filter(|piece| piece.shard == replica.shard));
    // Where two logs part, the one that would win an election counts.
    pieces.sort_by_key(|piece| Reverse(piece.last()));
    let mut last = replica.last;
    std::iter::from_fn(move || {
        let (term, index) = last;
        let next = pieces.iter().copied().find_map(|piece| {
            let follows =
                piece.base == Some(last) || piece.entry(index).is_some_and(|before| before.term == term);
            piece.entry(index + 1).filter(|next| follows || next.term == term)
        })?;
        let (kind, data) = (EntryKind::try_from(next.kind).ok()?, Bytes::copy_from_slice(&next.payload.0));
        last = (next.term, next.index);
        Some(Entry {
            term: Term(next.term),
            index: Index(next.index),
            kind,
            data,
            checksum: Checksum::UNKNOWN,
        })
    })
}

/// False for the entries that a leader appends by itself, and that leave the data as they are.
pub(super) fn may_write(payload: &[u8]) -> bool {
    !payload.is_empty() && Bare::decode(payload).is_none()
}

/// Returns the report of a replica as of the end of its continued log.
pub(super) fn continued(replica: &ReplicaReport, pieces: &[Piece]) -> ReplicaReport {
    let (mut report, mut end) = (replica.clone(), End::of_report(replica));
    for entry in entries_after(replica, pieces) {
        end.pass(&entry);
        if may_write(&entry.data) {
            report.last_write = end.last;
        }
        if report.terms.last().is_some_and(|(term, _)| *term != end.last.0) {
            report.terms.push(end.last);
        }
    }
    end.describe(&mut report);
    // No report can tell which further keys these entries compute from the missing ones.
    if report.last_write != replica.last_write && !report.wanted.is_empty() {
        report.wanted.push(Gaps::all_keys());
    }
    report.is_intact |= report.tip.damaged_end.is_some_and(|end| end <= report.last);
    report
}

/// Continues all replicas of the reports.
pub(super) fn continue_all(reports: &mut [Report]) {
    let pieces = Piece::all_of(reports);
    for replica in reports.iter_mut().flat_map(|report| &mut report.replicas) {
        *replica = continued(replica, &pieces);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the end of a log that ends at `last`, and is continued from pieces with these terms and indexes.
    fn end(last: (u64, u64), pieces: &[&[(u64, u64)]]) -> (u64, u64) {
        let entry = |&(term, index): &(u64, u64)| PieceEntry {
            term,
            index,
            kind: EntryKind::Noop.into(),
            payload: Hex::default(),
        };
        let piece = |entries: &&[(u64, u64)]| Piece {
            shard: 1,
            base: Some((1, 3)),
            entries: entries.iter().map(entry).collect(),
            end: None,
        };
        let replica = ReplicaReport { shard: 1, last, ..ReplicaReport::default() };
        continued(&replica, &Vec::from_iter(pieces.iter().map(piece))).last
    }

    #[test]
    fn log_continues_only_with_entries_that_have_followed_its_last_one() {
        assert_eq!(end((2, 6), &[&[(2, 7), (2, 9), (3, 10)], &[(2, 8), (2, 9)]]), (3, 10));
        assert_eq!(end((2, 6), &[&[(2, 8)]]), (2, 6));
        assert_eq!(end((2, 6), &[&[(2, 6), (3, 7)]]), (3, 7));
        assert_eq!(end((1, 3), &[&[(2, 4)]]), (2, 4));
        // The leader of term 3 may have replaced entry 6, or has.
        assert_eq!(end((2, 6), &[&[(3, 7)]]), (2, 6));
        assert_eq!(end((2, 6), &[&[(3, 6), (3, 7)]]), (2, 6));
    }

    #[test]
    fn compaction_of_the_log_is_no_write() {
        for (payload, last_write) in
            [(Bare::Compaction(5).encode(), (2, 6)), (Bytes::from_static(b"put"), (2, 7))]
        {
            let entry = PieceEntry {
                term: 2,
                index: 7,
                kind: EntryKind::Normal.into(),
                payload: Hex(payload.to_vec()),
            };
            let piece = Piece { shard: 1, base: None, entries: vec![entry], end: None };
            let replica =
                ReplicaReport { shard: 1, last: (2, 6), last_write: (2, 6), ..ReplicaReport::default() };
            assert_eq!(continued(&replica, &[piece]).last_write, last_write);
        }
    }

    #[test]
    fn log_that_would_win_an_election_is_followed() {
        let (loser, winner) = (&[(2, 6), (3, 7)][..], &[(2, 7), (4, 8)][..]);
        assert_eq!([end((2, 6), &[loser, winner]), end((2, 6), &[winner, loser])], [(4, 8); 2]);
    }
}
