//! Checks that a stale read shows a prefix of the log: the value that the key had at some entry between the
//! applied index in the answer and the last committed entry.

use bytes::Bytes;

use super::{Oracle, Verdict, violated};
use crate::machine::command::Record;

/// The answer to a stale read of one key.
#[derive(Debug)]
pub struct StaleRead<'a> {
    /// The shard.
    pub shard: u32,
    /// The key as the state machine stores it.
    pub stored_key: &'a [u8],
    /// Applied index in the answer.
    pub applied_index: u64,
    /// Version and content of the value.
    pub value: Option<(u64, &'a Bytes)>,
}

impl Oracle {
    /// Checks the answer of a node.
    pub(crate) fn observe_stale_read(&self, node: u64, read: &StaleRead<'_>) -> Verdict {
        let past = self.shard(read.shard).reference.values(read.stored_key);
        let before = past.partition_point(|(index, _)| *index <= read.applied_index);
        let at_index = before.checked_sub(1).map_or(&None, |at| &past[at].1);
        let mut possible = std::iter::once(at_index).chain(past[before..].iter().map(|(_, value)| value));
        if possible.any(|stored| matches(stored.as_ref(), read.value)) {
            return Ok(());
        }
        let detail = format!(
            "node {node} answered {read:?}, but from that entry on the key had {:?}",
            &past[before.saturating_sub(1)..]
        );
        violated("stale reads show a prefix", detail)
    }
}

fn matches(stored: Option<&Bytes>, answered: Option<(u64, &Bytes)>) -> bool {
    let record = stored.and_then(|stored| Record::parse(stored).ok());
    match (record, answered) {
        (None, None) => true,
        (Some(record), Some((version, data))) => {
            record.version() == version && record.original().is_ok_and(|original| *original == data[..])
        }
        _ => false,
    }
}
