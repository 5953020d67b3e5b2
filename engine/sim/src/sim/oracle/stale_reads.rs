//! Checks that a stale read shows a prefix of the log: the value that the key had at some entry between the
//! applied index in the answer and the last committed entry.

use bytes::Bytes;
use net::types::Value;

use super::{Oracle, Verdict, violated};
use crate::machine::command::Record;
use crate::sim::requests::stored_key;

impl Oracle {
    /// Checks the answer of a node, which reports that it has `applied` this index.
    pub(crate) fn observe_stale_read(
        &self,
        (node, shard): (u64, u32),
        key: &Bytes,
        applied: u64,
        value: Option<&Value>,
    ) -> Verdict {
        let past = self.shard(shard).reference.values(&stored_key(key));
        let before = past.partition_point(|(index, _)| *index <= applied);
        let at_index = before.checked_sub(1).map_or(&None, |at| &past[at].1);
        let mut possible = std::iter::once(at_index).chain(past[before..].iter().map(|(_, value)| value));
        if possible.any(|stored| matches(stored.as_ref(), value)) {
            return Ok(());
        }
        let detail = format!(
            "node {node} answered {value:?} for {key:?} of shard {shard}, but from entry {applied} on the key had {:?}",
            &past[before.saturating_sub(1)..]
        );
        violated("stale reads show a prefix", detail)
    }
}

fn matches(stored: Option<&Bytes>, answered: Option<&Value>) -> bool {
    let record = stored.and_then(|stored| Record::parse(stored).ok());
    match (record, answered) {
        (None, None) => true,
        (Some(record), Some(Value { version, data })) => {
            record.version() == *version && record.original().is_ok_and(|original| *original == data[..])
        }
        _ => false,
    }
}
