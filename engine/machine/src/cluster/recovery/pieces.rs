//! The entries that a replica has but cannot apply, and what a recovery needs to continue other logs with that.

use serde::{Deserialize, Serialize};

use super::{Hex, Report};

/// The readable entries of a damaged log, from the last one of its replica on; or those of a replica whose database is unusable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    pub shard: u32,
    /// Term and index of the last entry that the log has dropped, if that is known.
    pub base: Option<(u64, u64)>,
    /// In order, with gaps. All were in the log together.
    pub entries: Vec<PieceEntry>,
    /// Term and index at which the log has ended; `None` if the damage may hide that.
    pub end: Option<(u64, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceEntry {
    pub term: u64,
    pub index: u64,
    pub kind: u8,
    pub payload: Hex,
}

/// What else a replica knows at its last entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tip {
    pub learners: Vec<u64>,
    /// The shard's time at the last write, and its difference to the wall clocks.
    pub clock_ms: u64,
    pub ahead_ms: i64,
    /// If only missing entries keep it from being intact: the term and index at which its log has ended.
    pub damaged_end: Option<(u64, u64)>,
}

impl Piece {
    /// Returns the pieces of all reports, whatever their order.
    pub fn all_of(reports: &[Report]) -> Vec<Piece> {
        let mut reports = Vec::from_iter(reports);
        reports.sort_by_key(|report| report.node);
        reports.into_iter().flat_map(|report| report.pieces.iter().cloned()).collect()
    }

    pub fn entry(&self, index: u64) -> Option<&PieceEntry> {
        self.entries.binary_search_by_key(&index, |entry| entry.index).ok().map(|at| &self.entries[at])
    }

    /// Returns the term and index of its last entry.
    pub fn last(&self) -> Option<(u64, u64)> {
        self.entries.last().map(|entry| (entry.term, entry.index))
    }
}
