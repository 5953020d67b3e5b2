//! Streams: their entries and counters, and the commands that add, read and remove entries.
//!
//! ```text
//!   head     last id | highest deleted id | entries ever added | the current node
//!   tree 0   id    ->  node u32 | fields and values, each after its length
//!   tree 1   name  ->  a consumer group (see `group`)
//! ```
//!
//! Redis stores entries in *nodes* of up to 100 entries or 4 KiB, and trimming with `~` removes only whole nodes.
//! Here a node is just a number in each entry, so that the same entries go.

mod claims;
mod group;
pub(crate) mod id;
mod info;
mod read;
pub(crate) mod transfer;
mod trim;
mod waiting;

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use resp::Value;

use self::claims::{acknowledge, auto_claim, claim, pending};
use self::id::Id;
pub use self::info::stream_help;
use self::info::{describe_consumers, describe_groups, describe_stream, help, manage_group};
use self::read::read;
pub(crate) use self::transfer::export;
use self::transfer::restore;
use self::trim::{Options, trim};
pub use self::waiting::entries_added;
use self::waiting::group_position;
use crate::arguments::{Halt, complaint, integer_argument, is_word, syntax, word};
use crate::elements::{Budget, length};
use crate::execute::{Context, Outcome, commands};
use crate::head::{Collection, damaged};
use crate::held::{ALLOCATION, VALUE, detached};
use crate::table::wrong_arity;
use crate::tree::Element;
use crate::{Event, Kind};

commands! {
    "xadd" => add,
    "xlen" => count,
    "xrange" | "xrevrange" => range,
    "xdel" => delete,
    "xtrim" => trim,
    "xsetid" => set_id,
    "xread" | "xreadgroup" => read,
    "xack" => acknowledge,
    "xpending" => pending,
    "xclaim" => claim,
    "xautoclaim" => auto_claim,
    "xgroup|create" | "xgroup|setid" | "xgroup|destroy" | "xgroup|createconsumer"
        | "xgroup|delconsumer" => manage_group,
    "xinfo|stream" => describe_stream,
    "xinfo|groups" => describe_groups,
    "xinfo|consumers" => describe_consumers,
    "xgroup|help" | "xinfo|help" => help,
    "ringkv.group" => group_position,
    "ringkv.lastid" => last_id,
    "ringkv.xrestore" => restore,
}

const ENTRY_TREE: usize = 0;
const GROUP_TREE: usize = 1;
/// Redis' defaults of `stream-node-max-entries` and `stream-node-max-bytes`.
const NODE_ENTRIES_MAX: u8 = 100;
const NODE_BYTES_MAX: usize = 4096;
/// The memory of an id as a text.
const ID_BYTES: usize = 2 * ALLOCATION;
const NO_SUCH_KEY: &str = "ERR no such key";

/// The counters in the head.
#[derive(Clone, Copy, Default)]
struct Counters {
    /// No entry has a higher id.
    last: Id,
    /// The highest id that XDEL has removed.
    deleted: Id,
    added: u64,
    node: u32,
    /// The entries that were added to that node; 0 if the next one starts another.
    node_entries: u8,
    node_bytes: u16,
}

impl Counters {
    fn decode(mut bytes: &[u8]) -> Option<Counters> {
        Some(Counters {
            last: Id::take(&mut bytes)?,
            deleted: Id::take(&mut bytes)?,
            added: bytes.try_get_u64().ok()?,
            node: bytes.try_get_u32().ok()?,
            node_entries: bytes.try_get_u8().ok()?,
            node_bytes: bytes.try_get_u16().ok()?,
        })
    }

    fn encode(&self) -> Bytes {
        let (added, node, bytes) =
            (self.added.to_be_bytes(), self.node.to_be_bytes(), self.node_bytes.to_be_bytes());
        [&self.last.key()[..], &self.deleted.key(), &added, &node, &[self.node_entries], &bytes]
            .concat()
            .into()
    }
}

/// A stored entry.
struct Entry {
    id: Id,
    node: u32,
    encoded_fields: Bytes,
}

impl Entry {
    fn decode(context: &mut Context<'_>, Element { key, mut value }: Element) -> Result<Entry, Halt> {
        let (id, node) =
            Id::of_key(&key).zip(value.try_get_u32().ok()).ok_or_else(|| damaged(context, "an entry"))?;
        Ok(Entry { id, node, encoded_fields: value })
    }

    /// Like [`Self::decode`], for an entry that keeps no page in memory.
    fn decode_one(context: &mut Context<'_>, element: Element) -> Result<Entry, Halt> {
        let entry = Entry::decode(context, element)?;
        Ok(Entry { encoded_fields: detached(entry.encoded_fields), ..entry })
    }

    /// Returns the places of the fields and values in turn; `None` for a damaged one.
    fn spans(&self) -> impl Iterator<Item = Option<Range<usize>>> {
        let mut rest = &self.encoded_fields[..];
        std::iter::from_fn(move || {
            let bytes = match rest.try_get_u8().ok()? {
                u8::MAX => rest.try_get_u32().map_or(usize::MAX, |long| long as usize),
                short => short.into(),
            };
            let start = self.encoded_fields.len() - rest.len();
            Some(rest.split_off(..bytes).map(|_| start..start + bytes))
        })
    }

    /// Returns fields and values in turn. `count` gets the length of each.
    fn counted_fields<T>(
        &self,
        context: &mut Context<'_>,
        convert: impl Fn(Bytes) -> T,
        mut count: impl FnMut(&mut Context<'_>, usize) -> Result<(), Halt>,
    ) -> Result<Vec<T>, Halt> {
        let mut fields = Vec::with_capacity(self.spans().count());
        for span in self.spans() {
            let span = span.ok_or_else(|| damaged(context, "the fields of an entry"))?;
            count(context, span.len())?;
            fields.push(convert(self.encoded_fields.slice(span)));
        }
        Ok(fields)
    }

    /// Returns fields and values in turn, for a command that copies them.
    fn fields(&self, context: &mut Context<'_>, budget: &mut Budget) -> Result<Vec<Bytes>, Halt> {
        self.counted_fields(context, |field| field, |context, bytes| budget.take(context, bytes))
    }

    /// The caller counts the memory of the entry itself.
    fn reply(&self, context: &mut Context<'_>, budget: &mut Budget) -> Outcome {
        budget.take_with(context, 2 * Id::BYTES, 3 * VALUE + ID_BYTES)?;
        let fields = self
            .counted_fields(context, Value::Bulk, |context, bytes| budget.take_with(context, bytes, VALUE))?;
        Ok(Value::Array(vec![self.id.reply(), Value::Array(fields)]))
    }

    /// Like [`Self::reply`], for an entry that was read alone, and whose reply goes into a growing vector.
    fn single_reply(&self, context: &mut Context<'_>, budget: &mut Budget) -> Outcome {
        context.hold(self.encoded_fields.len() + 2 * ALLOCATION + VALUE)?;
        self.reply(context, budget)
    }
}

/// An open stream. Changes take effect with [`Stream::save`].
pub(crate) struct Stream {
    collection: Collection,
    counters: Counters,
}

impl Stream {
    pub(crate) fn new() -> Stream {
        Stream { collection: Collection::new(Kind::Stream), counters: Counters::default() }
    }

    fn open(context: &mut Context<'_>, key: &[u8]) -> Result<Option<Stream>, Halt> {
        Collection::open(context, key, Kind::Stream)?
            .map(|collection| Stream::of(context, collection))
            .transpose()
    }

    pub(crate) fn of(context: &mut Context<'_>, collection: Collection) -> Result<Stream, Halt> {
        let counters =
            Counters::decode(&collection.extra).ok_or_else(|| damaged(context, "the head of a stream"))?;
        Ok(Stream { collection, counters })
    }

    pub(crate) fn into_collection(mut self) -> Collection {
        self.collection.extra = self.counters.encode();
        self.collection
    }

    fn save(self, context: &mut Context<'_>, key: &[u8]) -> Result<(), Halt> {
        self.into_collection().save(context, key)
    }

    fn len(&self) -> u64 {
        self.collection.len()
    }

    fn at(&mut self, context: &mut Context<'_>, rank: u64) -> Result<Entry, Halt> {
        let element = self.collection.trees[ENTRY_TREE].at(context, &mut self.collection.body, rank)?;
        Entry::decode_one(context, element)
    }

    /// Returns the first and the last entry.
    fn ends(&mut self, context: &mut Context<'_>) -> Result<Option<(Entry, Entry)>, Halt> {
        let Some(last) = self.len().checked_sub(1) else { return Ok(None) };
        Ok(Some((self.at(context, 0)?, self.at(context, last)?)))
    }

    /// Returns the id of the first entry; 0-0 if there is none.
    fn first_id(&mut self, context: &mut Context<'_>) -> Result<Id, Halt> {
        Ok(if self.len() == 0 { Id::MIN } else { self.at(context, 0)?.id })
    }

    fn get(&mut self, context: &mut Context<'_>, id: Id) -> Result<Option<Entry>, Halt> {
        let found = self.collection.trees[ENTRY_TREE].get(context, &mut self.collection.body, &id.key())?;
        found
            .map(|value| Entry::decode_one(context, Element { key: id.key().to_vec().into(), value }))
            .transpose()
    }

    /// Returns the number of entries below an id.
    fn rank(&mut self, context: &mut Context<'_>, id: Id) -> Result<u64, Halt> {
        match id {
            Id::MIN => Ok(0),
            _ if id > self.counters.last => Ok(self.len()),
            _ => self.collection.trees[ENTRY_TREE].rank(context, &mut self.collection.body, &id.key()),
        }
    }

    /// Returns the number of entries up to an id.
    fn rank_after(&mut self, context: &mut Context<'_>, id: Id) -> Result<u64, Halt> {
        id.next().map_or(Ok(self.len()), |next| self.rank(context, next))
    }

    fn entries(
        &mut self,
        context: &mut Context<'_>,
        ranks: Range<u64>,
        reverse: bool,
    ) -> Result<Vec<Entry>, Halt> {
        let elements =
            self.collection.trees[ENTRY_TREE].range(context, &mut self.collection.body, ranks, reverse)?;
        elements.into_iter().map(|element| Entry::decode(context, element)).collect()
    }

    fn set_last(&mut self, context: &mut Context<'_>, last: Id) -> Result<(), Halt> {
        if self.rank_after(context, last)? < self.len() {
            let text = "ERR The ID specified in XSETID is smaller than the target stream top item";
            return Err(complaint(text));
        }
        self.counters.last = last;
        Ok(())
    }

    /// Adds an entry, whose id must be above the last one.
    fn append(&mut self, context: &mut Context<'_>, id: Id, fields: &[Bytes]) -> Result<(), Halt> {
        if id <= self.counters.last {
            let text = "ERR The ID specified in XADD is equal or smaller than the target stream top item";
            return Err(complaint(text));
        }
        let bytes: usize = fields.iter().map(Bytes::len).sum();
        let counters = &mut self.counters;
        let is_full = counters.node_entries >= NODE_ENTRIES_MAX
            || usize::from(counters.node_bytes) + bytes >= NODE_BYTES_MAX;
        if is_full || counters.node_entries == 0 || self.collection.len() == 0 {
            (counters.node, counters.node_entries, counters.node_bytes) =
                (counters.node.wrapping_add(1), 0, 15);
        }
        // An estimate of Redis' listpack, in which only the first entry usually has the names of the fields.
        let stored = fields.iter().rev().step_by(if counters.node_entries == 0 { 1 } else { 2 });
        let stored = stored.map(|field| field.len() + 2).sum::<usize>() + 8;
        counters.node_bytes = (usize::from(counters.node_bytes) + stored).min(NODE_BYTES_MAX) as u16;
        counters.node_entries += 1;
        (counters.last, counters.added) = (id, counters.added.wrapping_add(1));
        let mut value = Vec::with_capacity(4 + 5 * fields.len() + bytes);
        value.put_u32(counters.node);
        for field in fields {
            context.check_length(field.len())?;
            value.push(u8::try_from(field.len()).unwrap_or(u8::MAX));
            if field.len() >= u8::MAX.into() {
                value.put_u32(field.len() as u32);
            }
            value.extend_from_slice(field);
        }
        let end = self.len();
        self.collection.trees[ENTRY_TREE].insert_at(
            context,
            &mut self.collection.body,
            end,
            &id.key(),
            &value,
        )
    }
}

fn entries_reply(context: &mut Context<'_>, entries: &[Entry], budget: &mut Budget) -> Outcome {
    let mut replies = Vec::with_capacity(entries.len());
    for entry in entries {
        replies.push(entry.reply(context, budget)?);
    }
    Ok(Value::Array(replies))
}

/// Returns the first `count` of these ranks, or with `reverse` the last.
fn limited(Range { start, end }: Range<u64>, count: u64, reverse: bool) -> Range<u64> {
    let count = count.min(end.saturating_sub(start));
    if reverse { end - count..end } else { start..start + count }
}

/// Returns an argument as Redis quotes it in errors.
fn quoted(argument: &[u8]) -> String {
    String::from_utf8_lossy(word(argument)).replace(['\r', '\n'], " ")
}

fn parse_ids(args: &[Bytes]) -> Result<Vec<Id>, Halt> {
    args.iter().map(|text| Id::parse(text)).collect()
}

/// The id that XADD is asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Next,
    NextAt(u64),
    Exactly(Id),
}

impl Wanted {
    fn parse(text: &[u8]) -> Result<Wanted, Halt> {
        Ok(match word(text) {
            b"*" => Wanted::Next,
            [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => Wanted::NextAt(Id::parse(ms)?.ms()),
            _ => Wanted::Exactly(Id::parse(text)?),
        })
    }
}

fn add(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let (options, fields) = Options::parse(&context.args[2..], true)?;
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(complaint(wrong_arity(context.spec)));
    }
    if options.id == Wanted::Exactly(Id::MIN) {
        return Err(complaint("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let Some(mut stream) = Stream::open(context, key)?.or_else(|| options.creates.then(Stream::new)) else {
        return Ok(Value::Null);
    };
    let last = stream.counters.last;
    let exhausted = "ERR The stream has exhausted the last possible ID, unable to add more items";
    let next = last.next().ok_or(complaint(exhausted))?;
    let id = match options.id {
        Wanted::Next => next.max(Id::new(context.time_of(context.now_ms()).try_into().unwrap_or(0), 0)),
        Wanted::NextAt(ms) if ms == next.ms() => next,
        Wanted::NextAt(ms) => Id::new(ms, 0),
        Wanted::Exactly(id) => id,
    };
    stream.append(context, id, fields)?;
    let trimmed = options.trim(context, &mut stream)?;
    stream.save(context, key)?;
    if trimmed > 0 {
        context.notify(key, Event::Xtrim);
    }
    Ok(id.reply())
}

fn count(context: &mut Context<'_>) -> Outcome {
    Ok(length(Stream::open(context, &context.args[1])?.map_or(0, |stream| stream.len())))
}

fn last_id(context: &mut Context<'_>) -> Outcome {
    Ok(Stream::open(context, &context.args[1])?.map_or(Id::MIN, |stream| stream.counters.last).reply())
}

fn range(context: &mut Context<'_>) -> Outcome {
    let (args, reverse) = (context.args, context.spec.name == "xrevrange");
    let start = Id::parse_start(&args[2 + usize::from(reverse)])?;
    let end = Id::parse_end(&args[3 - usize::from(reverse)])?;
    let mut count = u64::MAX;
    for option in args[4..].chunks(2) {
        match option {
            [name, value] if is_word(name, b"count") => {
                count = integer_argument(value)?.try_into().unwrap_or(0)
            }
            _ => return Err(syntax()),
        }
    }
    let Some(mut stream) = Stream::open(context, &args[1])? else { return Ok(Value::Array(Vec::new())) };
    if count == 0 {
        return Ok(Value::NullArray);
    }
    let ranks = stream.rank(context, start)?..stream.rank_after(context, end)?;
    let entries = stream.entries(context, limited(ranks, count, reverse), reverse)?;
    entries_reply(context, &entries, &mut Budget::default())
}

fn delete(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let Some(mut stream) = Stream::open(context, key)? else { return Ok(length(0)) };
    let before = stream.len();
    for id in parse_ids(&context.args[2..])? {
        if stream.collection.trees[ENTRY_TREE].remove(context, &mut stream.collection.body, &id.key())? {
            stream.counters.deleted = stream.counters.deleted.max(id);
        }
    }
    let deleted = before - stream.len();
    if deleted > 0 {
        if stream.len() > 0 && stream.at(context, stream.len() - 1)?.node != stream.counters.node {
            stream.counters.node_entries = 0;
        }
        stream.save(context, key)?;
    }
    Ok(length(deleted))
}

fn set_id(context: &mut Context<'_>) -> Outcome {
    let (key, last) = (&context.args[1], Id::parse(&context.args[2])?);
    let (mut added, mut deleted) = (None, Id::MIN);
    for option in context.args[3..].chunks(2) {
        match option {
            [name, value] if is_word(name, b"entriesadded") => {
                let count = u64::try_from(integer_argument(value)?);
                added = Some(count.map_err(|_| complaint("ERR entries_added must be positive"))?);
            }
            [name, value] if is_word(name, b"maxdeletedid") => {
                deleted = Id::parse(value)?;
                if last < deleted {
                    let text =
                        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id";
                    return Err(complaint(text));
                }
            }
            _ => return Err(syntax()),
        }
    }
    let mut stream = Stream::open(context, key)?.ok_or(complaint(NO_SUCH_KEY))?;
    stream.set_last(context, last)?;
    if added.is_some_and(|added| added < stream.len()) {
        let text = "ERR The entries_added specified in XSETID is smaller than the target stream length";
        return Err(complaint(text));
    }
    stream.counters.added = added.unwrap_or(stream.counters.added);
    if deleted != Id::MIN {
        stream.counters.deleted = deleted;
    }
    stream.save(context, key)?;
    Ok(Value::OK)
}

#[cfg(test)]
mod tests;
