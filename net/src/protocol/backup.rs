//! The requests of backups, dumps and loads. On the wire they are scans with values, whose `start` has this form:
//!
//! ```text
//! marker u8 | kind u8 | shard u32 | four numbers u64          big-endian; kind 0 is a page of a view
//! ```
//!
//! No slot begins with a marker, so a node refuses a request that it does not know as an invalid scan. Their answers are those
//! of scans, also in memory: only the request tells them from a page of keys.

use bytes::{Buf, BufMut};

use super::Op;

/// The first byte of the `start` of a backup's requests.
pub const MARKER: u8 = 0x41;
/// The same for the requests of dumps and loads.
const READER_MARKER: u8 = 0x42;
/// The length of a request's `start`.
pub(crate) const START_BYTES: usize = 38;

/// A request of a backup, a dump or a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupOp {
    /// The shard. A backup may ask a certain node, and then only this field names the shard.
    pub shard: u32,
    /// The request to that shard.
    pub ask: Ask,
    /// True for a dump or a load, which needs fewer permissions and may not read the log. From level 9 on.
    pub is_reader: bool,
}

/// A request to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// The leader commits nothing more until [`Ask::Confirm`].
    Hold {
        /// The time after which the hold ends anyway.
        ms: u64,
    },
    /// Ends the hold.
    Confirm {
        /// The request succeeds only if no entry after this one was committed before it.
        index: u64,
    },
    /// Returns committed entries.
    Log {
        /// The index before the first entry.
        after: u64,
        /// The leader keeps the entries after this index. Without it, any replica answers.
        stored: Option<u64>,
        /// The owner number of the backup process.
        owner: u64,
        /// The last instant that the backup can restore.
        restorable_ms: u64,
    },
    /// Raises the versions. It is refused until they are high enough, and then confirmed.
    Raise {
        /// The versions must exceed those that any cluster had at this time.
        ms: u64,
    },
}

impl Ask {
    /// Returns the operation of a backup.
    #[must_use]
    pub fn op(self, shard: u32) -> Op {
        Op::Backup(BackupOp { shard, ask: self, is_reader: false })
    }

    /// Like [`Self::op`], for a user who may dump or load keys, but not make backups.
    #[must_use]
    pub fn reader_op(self, shard: u32) -> Op {
        Op::Backup(BackupOp { shard, ask: self, is_reader: true })
    }
}

impl BackupOp {
    /// Encodes the request as the `start` of a scan.
    #[must_use]
    pub fn wire(&self) -> Vec<u8> {
        let (kind, numbers) = match self.ask {
            Ask::Hold { ms } => (1, [ms, 0, 0, 0]),
            Ask::Confirm { index } => (2, [index, 0, 0, 0]),
            Ask::Log { after, stored, owner, restorable_ms } => {
                (if stored.is_some() { 3 } else { 4 }, [after, stored.unwrap_or(0), owner, restorable_ms])
            }
            Ask::Raise { ms } => (5, [ms, 0, 0, 0]),
        };
        let mut start = vec![if self.is_reader { READER_MARKER } else { MARKER }, kind];
        start.put_u32(self.shard);
        for number in numbers {
            start.put_u64(number);
        }
        start
    }

    /// Decodes the `start` of a scan. Returns `None` for any other scan.
    #[must_use]
    pub fn of_wire(mut start: &[u8]) -> Option<BackupOp> {
        if start.len() != START_BYTES || ![MARKER, READER_MARKER].contains(&start[0]) {
            return None;
        }
        let (is_reader, kind, shard) = (start.get_u8() == READER_MARKER, start.get_u8(), start.get_u32());
        let ask = match (kind, [(); 4].map(|()| start.get_u64())) {
            (1, [ms, ..]) => Ask::Hold { ms },
            (2, [index, ..]) => Ask::Confirm { index },
            (3 | 4, [after, stored, owner, restorable_ms]) if !is_reader => {
                Ask::Log { after, stored: (kind == 3).then_some(stored), owner, restorable_ms }
            }
            (5, [ms, ..]) => Ask::Raise { ms },
            _ => return None,
        };
        Some(BackupOp { shard, ask, is_reader })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_read_back_and_cut_ones_are_refused() {
        let log = |stored| Ask::Log { after: 1, stored, owner: 3, restorable_ms: 4 };
        for ask in
            [Ask::Hold { ms: 100 }, Ask::Confirm { index: 7 }, log(Some(2)), log(None), Ask::Raise { ms: 5 }]
        {
            let op = BackupOp { shard: 9, ask, is_reader: false };
            let start = op.wire();
            assert_eq!(BackupOp::of_wire(&start), Some(op));
            assert!((0..start.len()).all(|length| BackupOp::of_wire(&start[..length]).is_none()));
        }
    }

    #[test]
    fn reader_may_take_a_cut_but_not_read_the_log() {
        let log = Ask::Log { after: 1, stored: None, owner: 3, restorable_ms: 4 };
        for (ask, is_allowed) in
            [(Ask::Hold { ms: 1 }, true), (Ask::Confirm { index: 7 }, true), (log, false)]
        {
            let op = BackupOp { shard: 9, ask, is_reader: true };
            assert_eq!(BackupOp::of_wire(&op.wire()), is_allowed.then_some(op));
        }
    }
}
