//! Moves a whole stream: as the pieces of RINGKV.EXPORT, and as the payload of DUMP.
//!
//! Redis' commands cannot rebuild all of a stream, such as pending entries that were deleted, so the pieces are
//! forms of an internal command. Times are times of day.
//!
//! ```text
//!   RINGKV.XRESTORE key ENTRIES (id count (field value)*)*
//!                       STATE last-id entries-added highest-deleted-id
//!                       GROUP group last-delivered-id entries-read|?
//!                       CONSUMERS group (consumer seen-ms)*
//!                       PENDING group (id consumer delivered-ms deliveries)*
//! ```

use bytes::{Buf, Bytes};
use resp::Value;

use super::group::{Group, Pending};
use super::id::Id;
use super::{ENTRY_TREE, Entry, GROUP_TREE, NODE_BYTES_MAX, NODE_ENTRIES_MAX, Stream};
use crate::arguments::{Halt, complaint, decimal, integer_argument, syntax};
use crate::elements::Budget;
use crate::execute::{Context, Outcome};
use crate::head::Collection;
use crate::rdb::packed::Listpack;
use crate::rdb::{put_length, put_string};

pub(crate) const ENTRIES: &str = "ENTRIES";
pub(crate) const STATE: &str = "STATE";
pub(crate) const GROUP: &str = "GROUP";
pub(crate) const CONSUMERS: &str = "CONSUMERS";
pub(crate) const PENDING: &str = "PENDING";
/// In place of the entries read, which Redis has stored only since 7.0.
pub(crate) const ESTIMATE: &str = "?";

/// A piece ends with the element that reaches one of these limits.
const PIECE_BYTES: usize = 256 << 10;
const PIECE_ELEMENTS: usize = 1024;

pub(super) fn restore(context: &mut Context<'_>) -> Outcome {
    let key = &context.args[1];
    let mut stream = Stream::open(context, key)?.unwrap_or_else(Stream::new);
    stream.restore(context, &context.args[2..])?;
    stream.save(context, key)?;
    Ok(Value::OK)
}

impl Stream {
    /// Applies the arguments of RINGKV.XRESTORE after its key.
    pub(crate) fn restore(&mut self, context: &mut Context<'_>, args: &[Bytes]) -> Result<(), Halt> {
        let (form, mut rest) = args.split_first().ok_or_else(syntax)?;
        match (str::from_utf8(form).unwrap_or_default(), rest) {
            (ENTRIES, _) => {
                while let [id, count, after @ ..] = rest {
                    let count = usize::try_from(integer_argument(count)?).ok().filter(|&count| count > 0);
                    let fields;
                    (fields, rest) =
                        count.and_then(|count| after.split_at_checked(2 * count)).ok_or_else(syntax)?;
                    self.append(context, Id::parse(id)?, fields)?;
                }
                if rest.is_empty() { Ok(()) } else { Err(syntax()) }
            }
            (STATE, [last, added, deleted]) => {
                (self.counters.added, self.counters.deleted) =
                    (integer_argument(added)?.cast_unsigned(), Id::parse(deleted)?);
                self.set_last(context, Id::parse(last)?)
            }
            (GROUP, [name, last, read]) => {
                let (first, last) = (self.first_id(context)?, Id::parse(last)?);
                let read =
                    if read == ESTIMATE { self.added_up_to(first, last) } else { integer_argument(read)? };
                let mut group =
                    self.group(context, name)?.unwrap_or_else(|| Group::new(name.clone(), last, read));
                (group.last, group.read) = (last, read);
                self.put_group(context, group)
            }
            (form @ (CONSUMERS | PENDING), [name, rest @ ..]) => {
                let mut group =
                    self.group(context, name)?.ok_or(complaint("NOGROUP No such consumer group"))?;
                for element in rest.chunks(if form == PENDING { 4 } else { 2 }) {
                    self.restore_in_group(context, &mut group, form, element)?;
                }
                self.put_group(context, group)
            }
            _ => Err(syntax()),
        }
    }

    fn restore_in_group(
        &mut self,
        context: &mut Context<'_>,
        group: &mut Group,
        form: &str,
        element: &[Bytes],
    ) -> Result<(), Halt> {
        match (form, element) {
            (CONSUMERS, [name, seen]) => {
                let seen_ms = context.expiry_at(integer_argument(seen)?);
                group.see(context, self.body(), name, seen_ms)
            }
            (PENDING, [id, consumer, time, deliveries]) => {
                let (time_ms, deliveries) =
                    (context.expiry_at(integer_argument(time)?), integer_argument(deliveries)?);
                // The consumer may have been created between two pieces of an export.
                if group.find_consumer(context, self.body(), consumer)?.is_err() {
                    group.see(context, self.body(), consumer, time_ms)?;
                }
                let pending = Pending { id: Id::parse(id)?, consumer: consumer.clone(), time_ms, deliveries };
                group.put_pending(context, self.body(), &pending)
            }
            _ => Err(syntax()),
        }
    }
}

/// One piece of an export. Its cursor is `form u8 | length u32 | group | the key at which the form continues`, and
/// holds no ranks, so what stays in a changing stream is exported.
struct Export<'a> {
    key: &'a Bytes,
    commands: Vec<Vec<Bytes>>,
    elements: usize,
    bytes: usize,
}

type Next = Result<Option<Bytes>, Halt>;

fn cursor(form: &str, group: &[u8], from: &[u8]) -> Next {
    Ok(Some([&form.as_bytes()[..1], &(group.len() as u32).to_be_bytes(), group, from].concat().into()))
}

impl Export<'_> {
    fn is_full(&self) -> bool {
        self.elements >= PIECE_ELEMENTS || self.bytes >= PIECE_BYTES
    }

    /// Adds an element to the last command, or with `starts` to a new one.
    fn push(
        &mut self,
        starts: bool,
        form: &'static str,
        group: Option<&Group>,
        args: impl IntoIterator<Item = Bytes>,
    ) {
        if starts {
            let start = [Bytes::from("RINGKV.XRESTORE"), self.key.clone(), form.into()];
            self.commands.push(start.into_iter().chain(group.map(|group| group.name.clone())).collect());
            self.bytes += self.key.len() + group.map_or(0, |group| group.name.len());
        }
        let command = self.commands.last_mut().expect("the first element starts a command");
        command.extend(args.into_iter().inspect(|arg| self.bytes += arg.len() + 8));
        self.elements += 1;
    }

    fn entries(&mut self, context: &mut Context<'_>, stream: &mut Stream, from: Id) -> Next {
        let (start, mut budget) = (stream.rank(context, from)?, Budget::default());
        for rank in start..stream.len() {
            let entry = stream.at(context, rank)?;
            if self.is_full() {
                return cursor(ENTRIES, &[], &entry.id.key());
            }
            let fields = entry.fields(context, &mut budget)?;
            let count = Bytes::from((fields.len() / 2).to_string());
            self.push(rank == start, ENTRIES, None, [entry.id.text(), count].into_iter().chain(fields));
        }
        let counters = stream.counters;
        self.push(
            true,
            STATE,
            None,
            [counters.last.text(), decimal(counters.added.cast_signed()), counters.deleted.text()],
        );
        self.groups(context, stream, (b'G', &[], &[]))
    }

    fn groups(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut Stream,
        (form, name, from): (u8, &[u8], &[u8]),
    ) -> Next {
        let start = stream.collection.trees[GROUP_TREE].rank(context, &mut stream.collection.body, name)?;
        for rank in start..stream.group_count() {
            let group = stream.group_at(context, rank)?;
            let (form, from) = if group.name == name { (form, from) } else { (b'G', &[][..]) };
            if form == b'G' {
                if self.is_full() {
                    return cursor(GROUP, &group.name, &[]);
                }
                self.push(true, GROUP, Some(&group), [group.last.text(), decimal(group.read)]);
            }
            if form != b'P' {
                let (Ok(start) | Err(start)) = group.find_consumer(context, stream.body(), from)?;
                for rank in start..group.consumer_count() {
                    let consumer = group.consumer_at(context, stream.body(), rank)?;
                    if self.is_full() {
                        return cursor(CONSUMERS, &group.name, &consumer.name);
                    }
                    self.push(
                        rank == start,
                        CONSUMERS,
                        Some(&group),
                        [consumer.name, decimal(context.time_of(consumer.seen_ms))],
                    );
                }
            }
            let from = Id::of_key(from).filter(|_| form == b'P').unwrap_or_default();
            let ranks = group.pending_ranks(context, stream.body(), None, (from, Id::MAX))?;
            for rank in ranks.clone() {
                let Pending { id, consumer, time_ms, deliveries } =
                    group.pending_at(context, stream.body(), false, rank)?;
                if self.is_full() {
                    return cursor(PENDING, &group.name, &id.key());
                }
                let args = [id.text(), consumer, decimal(context.time_of(time_ms)), decimal(deliveries)];
                self.push(rank == ranks.start, PENDING, Some(&group), args);
            }
        }
        Ok(None)
    }
}

/// Returns the next cursor and the commands of a piece of RINGKV.EXPORT.
pub(crate) fn export(
    context: &mut Context<'_>,
    key: &Bytes,
    collection: &mut Collection,
    cursor: &[u8],
) -> Result<(Bytes, Vec<Vec<Bytes>>), Halt> {
    let stream = &mut Stream::of(context, std::mem::replace(collection, Stream::new().collection))?;
    let mut export = Export { key, commands: Vec::new(), elements: 0, bytes: 0 };
    let next = match cursor {
        b"0" => export.entries(context, stream, Id::MIN)?,
        [b'E', rest @ ..] => export.entries(context, stream, Id::of_key(rest).ok_or_else(syntax)?)?,
        [form @ (b'G' | b'C' | b'P'), rest @ ..] => {
            let mut rest = rest;
            let parts = rest.try_get_u32().ok().and_then(|length| rest.split_at_checked(length as usize));
            let (name, from) = parts.ok_or_else(syntax)?;
            export.groups(context, stream, (*form, name, from))?
        }
        _ => return Err(complaint("ERR invalid cursor")),
    };
    Ok((next.unwrap_or(Bytes::from("0")), export.commands))
}

impl Stream {
    /// Appends the stream in the encoding of Redis 7.0.
    pub(crate) fn dump(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) -> Result<(), Halt> {
        let (mut nodes, mut count, budget) = (Vec::new(), 0, &mut Budget::default());
        let mut elements = self.collection.trees[ENTRY_TREE].iter(0..self.len(), false);
        let (mut node, mut bytes) = (Vec::new(), 0);
        for left in (0..self.len()).rev() {
            let Some(element) = elements.next(context, &mut self.collection.body)? else { break };
            let entry = Entry::decode(context, element)?;
            bytes += entry.encoded_fields.len();
            node.push((entry.id, entry.fields(context, budget)?));
            if left == 0 || node.len() == usize::from(NODE_ENTRIES_MAX) || bytes >= NODE_BYTES_MAX {
                put_node(&mut nodes, &std::mem::take(&mut node));
                (count, bytes) = (count + 1, 0);
            }
        }
        put_length(out, count);
        out.append(&mut nodes);
        put_length(out, self.len());
        for id in [self.counters.last, self.first_id(context)?, self.counters.deleted] {
            put_id(out, id);
        }
        put_length(out, self.counters.added);
        put_length(out, self.group_count());
        (0..self.group_count()).try_for_each(|rank| self.dump_group(context, rank, budget, out))
    }

    fn dump_group(
        &mut self,
        context: &mut Context<'_>,
        rank: u64,
        budget: &mut Budget,
        out: &mut Vec<u8>,
    ) -> Result<(), Halt> {
        let group = self.group_at(context, rank)?;
        budget.take(context, group.name.len())?;
        put_string(out, &group.name);
        put_id(out, group.last);
        put_length(out, group.read.cast_unsigned());
        put_length(out, group.pending_count());
        let mut entries = group.pending_iter(false, 0..group.pending_count());
        while let Some(pending) = entries.next(context, self.body())? {
            budget.take(context, 3 * Id::BYTES)?;
            out.extend(pending.id.key());
            out.extend(context.time_of(pending.time_ms).to_le_bytes());
            put_length(out, pending.deliveries.cast_unsigned());
        }
        put_length(out, group.consumer_count());
        for rank in 0..group.consumer_count() {
            let consumer = group.consumer_at(context, self.body(), rank)?;
            budget.take(context, consumer.name.len())?;
            put_string(out, &consumer.name);
            out.extend(context.time_of(consumer.seen_ms).to_le_bytes());
            let owned = group.owned_ranks(context, self.body(), &consumer.name)?;
            put_length(out, owned.end - owned.start);
            let mut ids = group.pending_iter(true, owned);
            while let Some(id) = ids.next_id(context, self.body())? {
                out.extend(id.key());
            }
        }
        Ok(())
    }
}

fn put_id(out: &mut Vec<u8>, id: Id) {
    put_length(out, id.ms());
    put_length(out, id.sequence());
}

/// Appends the id of a node and its listpack. Entries with the same fields as the first one omit them.
fn put_node(out: &mut Vec<u8>, entries: &[(Id, Vec<Bytes>)]) {
    let (base, shared) = (entries[0].0, || entries[0].1.iter().step_by(2));
    let mut listpack = Listpack::default();
    [entries.len(), 0, shared().len()].into_iter().for_each(|count| listpack.push_integer(count as i64));
    shared().for_each(|field| listpack.push(field));
    listpack.push_integer(0);
    for (id, fields) in entries {
        let (is_same, count) = (fields.iter().step_by(2).eq(shared()), fields.len() as i64 / 2);
        listpack.push_integer(if is_same { 2 } else { 0 });
        listpack.push_integer(id.ms().wrapping_sub(base.ms()).cast_signed());
        listpack.push_integer(id.sequence().wrapping_sub(base.sequence()).cast_signed());
        if is_same {
            fields.iter().skip(1).step_by(2).for_each(|value| listpack.push(value));
        } else {
            listpack.push_integer(count);
            fields.iter().for_each(|field| listpack.push(field));
        }
        // The elements of the entry, by which Redis walks backwards.
        listpack.push_integer(if is_same { count + 3 } else { 2 * count + 4 });
    }
    put_string(out, &base.key());
    put_string(out, &listpack.finish());
}
