//! Records what clients did and saw, and checks whether one register per key explains it.
//!
//! A [`History`] holds one [`Record`] per operation: its start, its action and its end. A test runs clients
//! that record their operations, merges the records and calls [`History::check`].
//!
//! Values are numbers: the workload writes each number at most once, so a read identifies the write that it
//! saw.
//!
//! Invariant: the times of all records come from one monotonic clock.

mod checker;
mod versions;

use std::collections::BTreeMap;
use std::fmt;

pub use checker::{Exhausted, STEPS_MAX, Verdict, check_register};
pub use versions::VersionConflict;

/// Nanoseconds since the start of the history.
pub type Nanos = u64;

/// Action of an operation on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Read.
    Get,
    /// Store a value.
    Put(u64),
    /// Remove.
    Delete,
    /// Store or remove if the key has the expected value (`None`: does not exist).
    Swap {
        /// Expected value.
        expected: Option<u64>,
        /// New value.
        new: Option<u64>,
    },
}

/// Answer of a successful operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The value a read found.
    Found(Option<u64>),
    /// The put was executed.
    Stored,
    /// The delete was executed; true if the key existed.
    Deleted(bool),
    /// True if the swap was executed.
    Swapped(bool),
}

/// End of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The operation took effect between its start and this time, with this answer.
    Ok {
        /// Time at which the answer arrived.
        at: Nanos,
        /// The answer.
        answer: Answer,
        /// Version in the answer, if any.
        version: Option<u64>,
    },
    /// The operation did not take effect and never will.
    Failed,
    /// The operation may have taken effect, or may do so at any later time, or never.
    Indeterminate,
}

/// One operation on one key.
#[derive(Clone, Debug)]
pub struct Record {
    /// The key.
    pub key: String,
    /// The client.
    pub client: u32,
    /// Start of the operation.
    pub invoked: Nanos,
    /// The action.
    pub action: Action,
    /// The end.
    pub end: End,
}

/// All operations of a test.
#[derive(Clone, Debug, Default)]
pub struct History {
    records: Vec<Record>,
}

/// Reasons why a history is not that of a linearizable store.
#[derive(Clone, Debug)]
pub enum Violation {
    /// No order of the operations on a key explains their answers.
    NotLinearizable {
        /// The key.
        key: String,
        /// The operation that no order explains, the possible states before it, and the operations around it.
        detail: String,
    },
    /// The checker gave up on a key, so the history proves nothing.
    Undecided {
        /// The key.
        key: String,
        /// The limit that was reached.
        reason: Exhausted,
    },
    /// Versions contradict each other.
    Version(VersionConflict),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::NotLinearizable { key, detail } => {
                write!(f, "key `{key}` is not linearizable: {detail}")
            }
            Violation::Undecided { key, reason } => write!(f, "key `{key}` is undecided: {reason}"),
            Violation::Version(conflict) => conflict.fmt(f),
        }
    }
}

impl History {
    /// Adds the records of a client.
    pub fn extend(&mut self, records: impl IntoIterator<Item = Record>) {
        self.records.extend(records);
    }

    /// Counts the operations for which `wanted` is true.
    pub fn count(&self, wanted: impl Fn(&Record) -> bool) -> usize {
        self.records.iter().filter(|record| wanted(record)).count()
    }

    /// Checks every key and returns the first violation found.
    pub fn check(&self) -> Result<(), Violation> {
        versions::check(&self.records).map_err(Violation::Version)?;
        let mut by_key: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
        for record in &self.records {
            by_key.entry(&record.key).or_default().push(record);
        }
        for (key, records) in by_key {
            match check_register(&records, STEPS_MAX) {
                Verdict::Linearizable => {}
                Verdict::Violated { detail } => {
                    return Err(Violation::NotLinearizable { key: key.to_owned(), detail });
                }
                Verdict::Undecided(reason) => {
                    return Err(Violation::Undecided { key: key.to_owned(), reason });
                }
            }
        }
        Ok(())
    }
}
