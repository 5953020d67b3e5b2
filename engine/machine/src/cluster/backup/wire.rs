//! The answers to a backup's requests. They travel as those of scans, whose `next` is `kind u8 | three numbers u64`, big-endian.
//!
//! A scan position can have the same bytes, so only the sender of the request can decode them.

use bytes::{BufMut, Bytes};
use net::map::SlotRange;
pub use net::protocol::backup::{Ask, MARKER};
use net::protocol::{Answer, ScanItem};
use net::types::Value;
use raft::{Checksum, Entry, EntryKind, Index, Term};

/// Limit on a hold, which delays all writes of a shard.
pub const HOLD_MS_MAX: u64 = 400;
/// The `after` of a request for no entries.
pub const AFTER_ALL: u64 = u64::MAX;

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
