//! Checkers for the safety properties of Raft (thesis figure 3.2, chapter 4). The caller reports its
//! observations.

pub mod configurations;
pub mod cursors;
pub mod election_safety;
pub mod leader_completeness;
pub mod log_matching;
pub mod read_freshness;
pub mod state_machine_safety;

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::entry::Entry;

pub use configurations::Configurations;
pub use cursors::{Cursors, Position};
pub use election_safety::ElectionSafety;
pub use leader_completeness::LeaderCompleteness;
pub use log_matching::LogMatching;
pub use read_freshness::ReadFreshness;
pub use state_machine_safety::StateMachineSafety;

/// A violated safety property, with the two observations that contradict each other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The property.
    pub property: &'static str,
    /// The two observations.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

/// Hashes the contents of an entry.
fn content(entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    (entry.kind, &entry.data).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
pub(super) fn entry(index: u64, term: u64, data: &'static str) -> Entry {
    use crate::types::{Index, Term};
    Entry {
        term: Term(term),
        index: Index(index),
        kind: crate::entry::EntryKind::Normal,
        data: bytes::Bytes::from_static(data.as_bytes()),
        checksum: crate::Checksum::UNKNOWN,
    }
}
