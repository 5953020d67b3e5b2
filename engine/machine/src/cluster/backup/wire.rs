//! The requests of a backup process. They travel as scans, whose `start` and `next` have these forms:
//!
//! ```text
//! start  = 0x41 | kind u8 | shard u32 | four numbers u64          big-endian; kind 0 is a page of a view
//! next   = kind u8 | three numbers u64
//! ```
//!
//! No slot begins with that byte, so a version without backups refuses them as invalid. A dump begins its requests with 0x42.

use bytes::{Buf, BufMut, Bytes};
use net::map::SlotRange;
use net::protocol::{Answer, Op, ReadConsistency, ScanItem};
use net::types::Value;
use raft::{Checksum, Entry, EntryKind, Index, Term};

/// The first byte of the `start` of all these requests.
pub const MARKER: u8 = 0x41;
/// The same for the requests of dumps and loads, which need fewer permissions. From level 9 on.
const READER_MARKER: u8 = 0x42;
/// The kind of [`Ask::Raise`].
const RAISE: u8 = 5;
/// Limit on a hold, which delays all writes of a shard.
pub const HOLD_MS_MAX: u64 = 400;
/// The `after` of a request for no entries.
pub const AFTER_ALL: u64 = u64::MAX;

/// A request to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// The leader commits nothing more until [`Ask::Confirm`], or for this time.
    Hold { ms: u64 },
    /// Ends the hold. It succeeds only if no entry after `index` was committed before the request.
    Confirm { index: u64 },
    /// Returns committed entries. The leader keeps those after `stored`; without it, any replica answers.
    Log { after: u64, stored: Option<u64>, owner: u64, restorable_ms: u64 },
    /// Raises the versions above those that any cluster had at this time. It is refused until they are, and then confirmed.
    Raise { ms: u64 },
}

/// The answer to an [`Ask`], or to the request for a page of rows. Times are the median of the nodes' wall clocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    Held {
        index: u64,
        wall_ms: u64,
    },
    Confirmed {
        slots: SlotRange,
        wall_ms: u64,
    },
    /// `entries` is `None` if the replica no longer has the first one. `epoch` is that of the node's map.
    Log {
        entries: Option<Vec<Entry>>,
        committed: u64,
        epoch: u64,
    },
    /// Stored keys and values of the state after the entry `index`.
    Rows {
        rows: Vec<(Bytes, Bytes)>,
        index: u64,
        more: bool,
    },
}

/// The tool that has sent a scan, if that decides which permission the scan needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A backup, which may read all logs and rows.
    Backup,
    /// A load, which raises the versions.
    Load,
}

impl Sender {
    /// Looks only at the first bytes of `start`, so that malformed requests need the permission too.
    pub fn of_wire(start: &[u8]) -> Option<Sender> {
        match start {
            [MARKER, ..] => Some(Sender::Backup),
            [READER_MARKER, RAISE, ..] => Some(Sender::Load),
            _ => None,
        }
    }
}

impl Ask {
    pub fn op(self, shard: u32) -> Op {
        self.marked(MARKER, shard)
    }

    /// Like [`Self::op`], for a user who may dump or load keys, but not make backups.
    pub fn reader_op(self, shard: u32) -> Op {
        self.marked(READER_MARKER, shard)
    }

    fn marked(self, marker: u8, shard: u32) -> Op {
        let (kind, numbers) = match self {
            Ask::Hold { ms } => (1, [ms, 0, 0, 0]),
            Ask::Confirm { index } => (2, [index, 0, 0, 0]),
            Ask::Raise { ms } => (RAISE, [ms, 0, 0, 0]),
            Ask::Log { after, stored, owner, restorable_ms } => {
                (if stored.is_some() { 3 } else { 4 }, [after, stored.unwrap_or(0), owner, restorable_ms])
            }
        };
        let mut start = vec![marker, kind];
        start.put_u32(shard);
        numbers.into_iter().for_each(|number| start.put_u64(number));
        // Clients send linearizable reads to the leader.
        let consistency = ReadConsistency::Linearizable;
        Op::Scan { start: start.into(), end: None, limit: 0, consistency, keys_only: false }
    }

    /// Decodes the `start` of a scan, and returns the shard with the request; `None` for any other scan.
    pub fn of_wire(start: &[u8]) -> Option<(u32, Ask)> {
        let (&marker, mut rest) = start.split_first().filter(|it| [MARKER, READER_MARKER].contains(it.0))?;
        let (kind, shard) = (rest.try_get_u8().ok()?, rest.try_get_u32().ok()?);
        let ask = match (kind, numbers::<4>(rest)?) {
            (1, [ms, ..]) => Ask::Hold { ms },
            (2, [index, ..]) => Ask::Confirm { index },
            (3 | 4, [after, stored, owner, restorable_ms]) if marker == MARKER => {
                Ask::Log { after, stored: (kind == 3).then_some(stored), owner, restorable_ms }
            }
            (RAISE, [ms, ..]) => Ask::Raise { ms },
            _ => return None,
        };
        Some((shard, ask))
    }
}

impl Told {
    pub fn answer(self) -> Answer {
        let item = |key, data, version| ScanItem { key, value: Value { data, version } };
        let (kind, numbers, items) = match self {
            Told::Rows { rows, index, more } => {
                let items = rows.into_iter().map(|(key, data)| item(key, data, 0));
                (0, [index, u64::from(more), 0], items.collect())
            }
            Told::Held { index, wall_ms } => (1, [index, wall_ms, 0], Vec::new()),
            Told::Confirmed { slots, wall_ms } => {
                (2, [slots.first.into(), slots.last.into(), wall_ms], Vec::new())
            }
            Told::Log { entries, committed, epoch } => {
                let numbers = [committed, epoch, u64::from(entries.is_some())];
                let items = entries.into_iter().flatten().map(|entry| {
                    let head = [&[u8::from(entry.kind)][..], &entry.term.0.to_be_bytes()].concat();
                    item(head.into(), entry.data, entry.index.0)
                });
                (3, numbers, items.collect())
            }
        };
        let mut next = vec![kind];
        numbers.into_iter().for_each(|number| next.put_u64(number));
        Answer::Scan { items, next: Some(next.into()), freshness: None }
    }

    /// Returns `None` for any other answer.
    pub fn of(answer: Answer) -> Option<Told> {
        let Answer::Scan { items, next: Some(next), .. } = answer else { return None };
        let (kind, rest) = next.split_first()?;
        Some(match (kind, numbers::<3>(rest)?) {
            (0, [index, more, _]) => {
                let rows = items.into_iter().map(|item| (item.key, item.value.data)).collect();
                Told::Rows { rows, index, more: more != 0 }
            }
            (1, [index, wall_ms, _]) => Told::Held { index, wall_ms },
            (2, [first, last, wall_ms]) => {
                let slots = SlotRange { first: first.try_into().ok()?, last: last.try_into().ok()? };
                Told::Confirmed { slots, wall_ms }
            }
            (3, [committed, epoch, has_entries]) => {
                let entries = items.into_iter().map(entry).collect::<Option<_>>()?;
                Told::Log { entries: (has_entries != 0).then_some(entries), committed, epoch }
            }
            _ => return None,
        })
    }
}

fn entry(ScanItem { key, value }: ScanItem) -> Option<Entry> {
    let (kind, term) = key.split_first()?;
    let ([term], kind) = (numbers(term)?, EntryKind::try_from(*kind).ok()?);
    Some(Entry {
        term: Term(term),
        index: Index(value.version),
        kind,
        data: value.data,
        checksum: Checksum::UNKNOWN,
    })
}

fn numbers<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let (numbers, []) = bytes.as_chunks::<8>() else { return None };
    Some(<[[u8; 8]; N]>::try_from(numbers).ok()?.map(u64::from_be_bytes))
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
            let Op::Scan { start, .. } = ask.op(9) else { panic!("a scan") };
            assert_eq!(Ask::of_wire(&start), Some((9, ask)));
            assert!((0..start.len()).all(|length| Ask::of_wire(&start[..length]).is_none()));
        }
    }

    #[test]
    fn reader_may_take_a_cut_but_not_read_the_log() {
        let log = Ask::Log { after: 1, stored: None, owner: 3, restorable_ms: 4 };
        for (ask, is_allowed) in
            [(Ask::Hold { ms: 1 }, true), (Ask::Confirm { index: 7 }, true), (log, false)]
        {
            let Op::Scan { start, .. } = ask.reader_op(9) else { panic!("a scan") };
            assert_eq!(Ask::of_wire(&start), is_allowed.then_some((9, ask)));
        }
    }

    #[test]
    fn answers_are_read_back() {
        let (kind, checksum) = (EntryKind::ConfChange, Checksum::UNKNOWN);
        let entry = Entry { term: Term(2), index: Index(8), kind, data: "x".into(), checksum };
        let log = |entries| Told::Log { entries, committed: 9, epoch: 3 };
        for told in [
            Told::Held { index: 1, wall_ms: 2 },
            Told::Confirmed { slots: SlotRange { first: 3, last: 4 }, wall_ms: 5 },
            Told::Rows { rows: vec![("k".into(), "v".into())], index: 6, more: true },
            log(Some(vec![entry])),
            log(Some(Vec::new())),
            log(None),
        ] {
            assert_eq!(Told::of(told.clone().answer()), Some(told));
        }
    }
}
