//! What the nodes need to know of a stream for the consumers that wait for its entries.

use resp::Value;

use super::{Counters, NO_SUCH_KEY, Stream};
use crate::arguments::complaint;
use crate::execute::{Context, Outcome};
use crate::head::Collection;
use crate::{Entry, Kind};

/// Returns the number of entries that were ever added to a stream; 0 for another value.
pub fn entries_added(entry: &Entry) -> u64 {
    let stream = (entry.kind() == Kind::Stream).then(|| Collection::parse(entry)).flatten();
    stream.and_then(|stream| Counters::decode(&stream.extra)).map_or(0, |counters| counters.added)
}

/// `RINGKV.GROUP key group`: like XINFO GROUPS, but only for this group, and only with its name and its position.
pub(super) fn group_position(context: &mut Context<'_>) -> Outcome {
    let mut stream = Stream::open(context, &context.args[1])?.ok_or(complaint(NO_SUCH_KEY))?;
    let described = stream.group(context, &context.args[2])?.map(|group| {
        let position = (Value::bulk("last-delivered-id"), group.last.reply());
        Value::Map(vec![(Value::bulk("name"), Value::Bulk(group.name)), position])
    });
    Ok(Value::Array(described.into_iter().collect()))
}
