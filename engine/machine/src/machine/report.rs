//! What an apply tells the replica besides outcomes: messages, changes, written keys and garbage. It is not part of the state.

use bytes::Bytes;

use super::Machine;
use super::changes::ChangeList;
use super::command::{Record, StoredKey};
use super::redis::{self, BodyId, Message};
use crate::store::Write;

/// The report of one apply.
#[derive(Debug, Default)]
pub struct Report {
    /// Published messages with the index of their entry, in order. A retry publishes nothing.
    pub messages: Vec<(u64, Message)>,
    /// What the entries have done to keys.
    pub changes: ChangeList,
    /// See [`Machine::report_writes`]. The last item of a key gives its present state; earlier ones may be left out.
    pub written: Vec<Written>,
    /// Bodies that have lost their head, or that a collect entry has not finished. Those that a write replaces without
    /// reading the key are missing.
    pub garbage: Vec<BodyId>,
    /// Number of expired keys that were removed.
    pub expired: u64,
    /// True if a flush has removed a database. `written` and `garbage` lack its keys and bodies.
    pub has_flushed: bool,
}

/// A user's key that was written or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The stored key.
    pub key: Bytes,
    /// 0 if the key was removed.
    pub version: u64,
    /// The number of elements; 0 unless the value is a collection.
    pub length: u64,
    /// The number of entries that were ever added; 0 unless the value is a stream.
    pub added: u64,
}

impl Machine {
    /// Says whether reports list the written keys.
    pub fn report_writes(&mut self, is_wanted: bool) {
        self.reports_writes = is_wanted;
    }

    /// Returns the report of the last apply. The next apply drops it.
    pub fn take_report(&mut self) -> Report {
        std::mem::take(&mut self.report)
    }
}

impl Written {
    /// Returns `None` for writes of other keys than those of users.
    pub fn of(write: &Write<'_>) -> Option<Written> {
        let (key, record) = match *write {
            Write::Put { key, value } => (key, Some(value)),
            Write::Delete { key } => (key, None),
            Write::DeleteRange { .. } => return None,
        };
        let key = Bytes::copy_from_slice(StoredKey::parse(key).ok()?.as_bytes());
        let record = record.and_then(|record| Record::parse(record).ok());
        let counts = |head| (redis::head::length(&head), redis::entries_added(&head));
        let (length, added) = record.and_then(Record::head).map_or((0, 0), counts);
        Some(Written { key, version: record.map_or(0, Record::version), length, added })
    }
}
