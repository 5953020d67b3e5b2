//! XREAD and XREADGROUP. They never wait here: the front end repeats them when a key has changed.
//!
//! An XREADGROUP that finds no new entry writes only once per second and consumer, to show that the consumer lives.
//!
//! If the keyspace limits memory, both return only the first entries of a long backlog, as if they had a lower COUNT. A
//! consumer could otherwise never go on.

use std::collections::BTreeMap;
use std::collections::btree_map;
use std::ops::Range;

use bytes::Bytes;
use resp::Value;

use super::group::{Group, Pending, UNKNOWN};
use super::id::Id;
use super::{ENTRY_TREE, Entry, ID_BYTES, Stream, entries_reply, limited, quoted};
use crate::arguments::{Halt, complaint, integer, integer_argument, is_word, syntax, word};
use crate::elements::Budget;
use crate::execute::{Context, Outcome};
use crate::held::{ELEMENT, ELEMENT_BYTES, VALUE};

/// One read returns entries of up to the limit on memory divided by this. They take up to nine times their size there.
const READ_PART: usize = 16;

struct Request<'a> {
    count: u64,
    /// The group and the consumer.
    reader: Option<(&'a Bytes, &'a Bytes)>,
    needs_acknowledgement: bool,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

impl<'a> Request<'a> {
    fn parse(mut rest: &'a [Bytes], has_group: bool) -> Result<Request<'a>, Halt> {
        let mut request =
            Request { count: u64::MAX, reader: None, needs_acknowledgement: true, keys: &[], ids: &[] };
        let only_with_group = |option: &str| match has_group {
            true => Ok(()),
            false => Err(complaint(format!(
                "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
            ))),
        };
        loop {
            rest = match rest {
                [option, ms, after @ ..] if is_word(option, b"block") => match integer(ms) {
                    None => return Err(complaint("ERR timeout is not an integer or out of range")),
                    Some(..0) => return Err(complaint("ERR timeout is negative")),
                    Some(_) => after,
                },
                [option, count, after @ ..] if is_word(option, b"count") => {
                    let count = integer_argument(count)?;
                    request.count = if count > 0 { count.cast_unsigned() } else { u64::MAX };
                    after
                }
                [option, group, consumer, after @ ..] if is_word(option, b"group") => {
                    only_with_group("GROUP")?;
                    request.reader = Some((group, consumer));
                    after
                }
                [option, after @ ..] if is_word(option, b"noack") => {
                    only_with_group("NOACK")?;
                    request.needs_acknowledgement = false;
                    after
                }
                [option, _, ..] if is_word(option, b"streams") => break,
                _ => return Err(syntax()),
            };
        }
        (request.keys, request.ids) = rest[1..].split_at(rest.len() / 2);
        if request.keys.len() != request.ids.len() {
            return Err(complaint(
                "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.",
            ));
        }
        if has_group && request.reader.is_none() {
            return Err(complaint("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(request)
    }

    /// Returns the id after which to read. For a group, the highest id stands for `>`.
    fn parse_id(
        &self,
        context: &mut Context<'_>,
        text: &[u8],
        stream: Option<&mut Stream>,
    ) -> Result<Id, Halt> {
        match (word(text), self.reader) {
            (b"+", None) if context.has_newer_options() => match stream.filter(|stream| stream.len() > 1) {
                Some(stream) => Ok(stream.at(context, stream.len() - 2)?.id),
                None => Ok(Id::MIN),
            },
            (b"$", None) => Ok(stream.map_or(Id::MIN, |stream| stream.counters.last)),
            (b">", Some(_)) => Ok(Id::MAX),
            (b"$", Some(_)) => Err(complaint(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this \
                 consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return \
                 an empty result set.",
            )),
            (b">", None) => Err(complaint(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            )),
            _ => Id::parse(text),
        }
    }
}

/// What the reply has taken so far.
struct Room {
    budget: Budget,
    /// `None` for no limit but that of the budget.
    bytes_max: Option<usize>,
    bytes: usize,
    /// What each entry counts for its id, and for its records in the group.
    entry_bytes: usize,
}

impl Room {
    fn new(context: &Context<'_>, request: &Request<'_>) -> Room {
        let bytes_max = context.keyspace.memory_bytes_max().map(|bytes| bytes / READ_PART);
        let entry_bytes = 3 * Id::BYTES + request.reader.map_or(0, |(_, consumer)| consumer.len());
        Room { budget: Budget::default(), bytes_max, bytes: 0, entry_bytes }
    }

    /// Counts an entry if it fits; `None` is a deleted entry. The first entry always fits.
    fn admits(&mut self, entry: Option<&Entry>) -> bool {
        let of_fields = |entry: &Entry| entry.encoded_fields.len() + entry.spans().count() * ELEMENT_BYTES;
        let bytes = self.bytes + self.entry_bytes + entry.map_or(0, of_fields);
        let fits = self.bytes == 0 || self.bytes_max.is_none_or(|max| bytes <= max);
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// Returns the first entries at these ranks that fit.
    fn entries(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut Stream,
        ranks: Range<u64>,
    ) -> Result<Vec<Entry>, Halt> {
        if self.bytes_max.is_none() {
            return stream.entries(context, ranks, false);
        }
        let (mut cursor, mut entries) = (stream.collection.trees[ENTRY_TREE].iter(ranks, false), Vec::new());
        while let Some(element) = cursor.next_to_keep(context, &mut stream.collection.body)? {
            let entry = Entry::decode(context, element)?;
            if !self.admits(Some(&entry)) {
                break;
            }
            context.hold(2 * ELEMENT)?;
            entries.push(entry);
        }
        Ok(entries)
    }
}

/// A key of the command. A key that is named twice is opened once.
struct Source {
    stream: Option<Stream>,
    group: Option<Group>,
    is_changed: bool,
}

impl Source {
    fn open(context: &mut Context<'_>, request: &Request<'_>, key: &[u8]) -> Result<Source, Halt> {
        let mut source = Source { stream: Stream::open(context, key)?, group: None, is_changed: false };
        let Some((name, _)) = request.reader else { return Ok(source) };
        if let Some(stream) = &mut source.stream {
            source.group = stream.group(context, name)?;
        }
        if source.group.is_none() {
            let (key, name) = (quoted(key), quoted(name));
            let text = format!(
                "NOGROUP No such key '{key}' or consumer group '{name}' in XREADGROUP with GROUP option"
            );
            return Err(complaint(text));
        }
        Ok(source)
    }

    fn read(
        &mut self,
        context: &mut Context<'_>,
        request: &Request<'_>,
        after: Id,
        room: &mut Room,
    ) -> Result<Option<Value>, Halt> {
        let Some(stream) = &mut self.stream else { return Ok(None) };
        let reader = self.group.as_mut().zip(request.reader.map(|(_, consumer)| consumer));
        let after = match reader {
            Some((group, consumer)) if after != Id::MAX => {
                self.is_changed = true;
                return history(context, stream, (group, consumer), after, request.count, room).map(Some);
            }
            Some((ref group, _)) => group.last,
            None => after,
        };
        let ranks = limited(stream.rank_after(context, after)?..stream.len(), request.count, false);
        let entries = if ranks.is_empty() { Vec::new() } else { room.entries(context, stream, ranks)? };
        if entries.is_empty() {
            if let Some((group, consumer)) = reader {
                self.is_changed |= group.see_polling(context, stream.body(), consumer)?;
            }
            return Ok(None);
        }
        let reply = entries_reply(context, &entries, &mut room.budget)?;
        if let Some((group, consumer)) = reader {
            self.is_changed = true;
            let (time_ms, first) = (context.now_ms(), stream.first_id(context)?);
            group.see(context, stream.body(), consumer, time_ms)?;
            for id in entries.iter().map(|entry| entry.id) {
                if group.read != UNKNOWN && !stream.has_gap_from(first, id) {
                    group.read = group.read.wrapping_add(1);
                } else if stream.counters.added != 0 {
                    group.read = stream.added_up_to(first, id);
                }
                group.last = id;
                if request.needs_acknowledgement {
                    let pending = Pending { id, consumer: consumer.clone(), time_ms, deliveries: 1 };
                    group.put_pending(context, stream.body(), &pending)?;
                }
            }
        }
        Ok(Some(reply))
    }
}

/// Delivers a consumer's pending entries again.
fn history(
    context: &mut Context<'_>,
    stream: &mut Stream,
    (group, consumer): (&mut Group, &Bytes),
    after: Id,
    count: u64,
    room: &mut Room,
) -> Outcome {
    let time_ms = context.now_ms();
    group.see(context, stream.body(), consumer, time_ms)?;
    let ranks = group.pending_ranks(
        context,
        stream.body(),
        Some(consumer),
        (after.next().unwrap_or(after), Id::MAX),
    )?;
    let mut replies = Vec::new();
    for rank in limited(ranks, count, false) {
        let pending = group.pending_at(context, stream.body(), true, rank)?;
        let entry = stream.get(context, pending.id)?;
        // An empty history would tell the consumer that nothing is pending.
        if !room.admits(entry.as_ref()) && !replies.is_empty() {
            break;
        }
        let Some(entry) = entry else {
            room.budget.take_with(context, 2 * Id::BYTES, 4 * VALUE + ID_BYTES)?;
            replies.push(Value::Array(vec![pending.id.reply(), Value::NullArray]));
            continue;
        };
        replies.push(entry.single_reply(context, &mut room.budget)?);
        let deliveries = pending.deliveries.wrapping_add(1);
        group.put_pending(context, stream.body(), &Pending { time_ms, deliveries, ..pending })?;
    }
    Ok(Value::Array(replies))
}

pub(super) fn read(context: &mut Context<'_>) -> Outcome {
    let request = Request::parse(&context.args[1..], context.spec.name == "xreadgroup")?;
    let (mut sources, mut ids) = (BTreeMap::new(), Vec::new());
    for (key, id) in request.keys.iter().zip(request.ids) {
        let source = match sources.entry(key) {
            btree_map::Entry::Occupied(known) => known.into_mut(),
            btree_map::Entry::Vacant(new) => new.insert(Source::open(context, &request, key)?),
        };
        ids.push(request.parse_id(context, id, source.stream.as_mut())?);
    }
    let (mut replies, mut room) = (Vec::new(), Room::new(context, &request));
    for (key, after) in request.keys.iter().zip(ids) {
        let source = sources.get_mut(key).expect("all keys were opened");
        let entries = source.read(context, &request, after, &mut room)?;
        replies.extend(entries.map(|entries| (Value::Bulk(key.clone()), entries)));
    }
    // Nothing is saved before all keys were read, because a reply that is too long must change nothing.
    for (key, source) in sources {
        if let Source { stream: Some(mut stream), group: Some(group), is_changed: true } = source {
            stream.put_group(context, group)?;
            stream.save(context, key)?;
        }
    }
    Ok(if replies.is_empty() { Value::NullArray } else { Value::Map(replies) })
}
