//! The head of a collection: the value under its key.
//!
//! ```text
//!   HAS_TIMES, IS_LARGE, HAS_BODY: u8 | with HAS_BODY: slot: u16, index: u64, ordinal: u32, last row: u64 | trees | extra
//! ```
//!
//! Every change of a collection rewrites its head, so versions and expiry work as for strings.

use bytes::{Buf, BufMut, Bytes};

use crate::arguments::{Halt, Stopped};
use crate::erased::Erased;
use crate::execute::Context;
use crate::hash::times::{self, Summary};
use crate::tree::{Body, Bundle, Shape, Tree};
use crate::{BodyId, Entry, Event, Keyspace, Kind, table};

const HAS_BODY: u8 = 1;
const IS_LARGE: u8 = 2;
/// Marks a hash with expiring fields. Its head ends with a [`Summary`].
const HAS_TIMES: u8 = 4;
const PREFIX_BYTES_MAX: usize = 23;

/// Returns the body that a value points to. Strings and small collections have none.
pub fn body_of(entry: &Entry) -> Option<BodyId> {
    if entry.kind() == Kind::String { None } else { body_in(&entry.data) }
}

/// Like [`body_of`], for the data of a collection.
pub fn body_in(mut head: &[u8]) -> Option<BodyId> {
    parse_prefix(&mut head)?.1.map(|(id, _)| id)
}

/// Returns the earliest expiry of a field in the head of a hash; 0 for none.
#[inline]
pub fn field_expiry_in(data: &[u8]) -> u64 {
    summary_in(data).map_or(0, |summary| summary.earliest_ms)
}

/// Returns the expiry of the key itself. [`Entry::expiry_ms`] is earlier if all fields of a hash expire
/// before it.
pub fn key_expiry(entry: &Entry) -> u64 {
    let summary = if entry.kind() == Kind::Hash { summary_in(&entry.data) } else { None };
    // If the entry has another expiry than its head knows, that was given to the key since.
    summary.filter(|it| it.entry_ms == entry.expiry_ms).map_or(entry.expiry_ms, |it| it.key_ms)
}

#[inline]
fn summary_in(head: &[u8]) -> Option<Summary> {
    if head.first()? & HAS_TIMES == 0 { None } else { Summary::at_end_of(head) }
}

/// Returns the number of elements of a collection; 0 for a string or a damaged head.
pub fn length(entry: &Entry) -> u64 {
    Collection::parse(entry).map_or(0, |collection| collection.len())
}

/// Reads all rows of a value, and returns their number. A missing or malformed one gives the error of
/// [`Collections::damaged`](crate::Collections::damaged). A keyspace without collections has no rows.
pub fn verify<K: Keyspace>(keyspace: &mut K, entry: &Entry) -> Result<u64, K::Error> {
    if entry.kind() == Kind::String {
        return Ok(0);
    }
    Erased::run(keyspace, |keyspace| {
        let spec = table::lookup(b"exists").expect("the table has EXISTS");
        let context = &mut Context::new(keyspace, 0, &[], spec);
        let mut rows = 0;
        let read = Collection::decode(context, entry).and_then(|mut collection| {
            collection.read_rows(context, |_, _, _| {
                rows += 1;
                Ok(())
            })
        });
        if matches!(read, Err(Halt::Keyspace)) { Err(Stopped) } else { Ok(rows) }
    })
}

/// Ends a command because stored data cannot be decoded.
#[cold]
pub(crate) fn damaged(context: &mut Context<'_>, what: &'static str) -> Halt {
    match context.collections() {
        Ok(collections) => collections.damaged(what).into(),
        Err(halt) => halt,
    }
}

/// Returns `IS_LARGE`, and the body with its last row.
fn parse_prefix(bytes: &mut impl Buf) -> Option<(bool, Option<(BodyId, u64)>)> {
    let flags = bytes.try_get_u8().ok().filter(|flags| flags & !(HAS_BODY | IS_LARGE | HAS_TIMES) == 0)?;
    let mut body = None;
    if flags & HAS_BODY != 0 {
        let (slot, index) = (bytes.try_get_u16_le().ok()?, bytes.try_get_u64_le().ok()?);
        let id = BodyId { slot, index, ordinal: bytes.try_get_u32_le().ok()? };
        body = Some((id, bytes.try_get_u64_le().ok().filter(|row| row >> 48 == 0)?));
    }
    Some((flags & IS_LARGE != 0, body))
}

/// A collection during one command. Nothing is written before [`Collection::save`].
#[derive(Debug)]
pub(crate) struct Collection {
    pub(crate) kind: Kind,
    pub(crate) body: Body,
    /// The first tree has one key for each element.
    pub(crate) trees: Vec<Tree>,
    /// Bytes whose meaning the type defines.
    pub(crate) extra: Bytes,
    /// True once Redis would have left its compact encoding. Hashes and sets then change their order, as in Redis.
    pub(crate) is_large: bool,
    /// The expiry of the key itself.
    pub(crate) expiry_ms: u64,
    /// True if the command has removed expired fields of a hash.
    pub(crate) is_reaped: bool,
}

/// True for a stream, and for a string, whose zeros have no pages.
fn may_be_empty(kind: Kind) -> bool {
    matches!(kind, Kind::Stream | Kind::Paged)
}

fn shapes(kind: Kind) -> &'static [Shape] {
    match kind {
        Kind::SortedSet => &[Shape::Ordered, Shape::Hashed],
        Kind::Stream => &[Shape::Ordered, Shape::Nested],
        _ => &[Shape::Ordered],
    }
}

impl Collection {
    pub(crate) fn new(kind: Kind) -> Collection {
        let trees = shapes(kind).iter().copied().map(Tree::new).collect();
        Collection {
            kind,
            body: Body::default(),
            trees,
            extra: Bytes::new(),
            is_large: false,
            expiry_ms: 0,
            is_reaped: false,
        }
    }

    /// Returns the collection under a key. A key of another type is the client's mistake.
    pub(crate) fn open(
        context: &mut Context<'_>,
        key: &[u8],
        kind: Kind,
    ) -> Result<Option<Collection>, Halt> {
        context.get_of_kind(key, kind)?.map(|entry| Collection::decode(context, &entry)).transpose()
    }

    pub(crate) fn open_or_new(context: &mut Context<'_>, key: &[u8], kind: Kind) -> Result<Collection, Halt> {
        Ok(Collection::open(context, key, kind)?.unwrap_or_else(|| Collection::new(kind)))
    }

    pub(crate) fn decode(context: &mut Context<'_>, entry: &Entry) -> Result<Collection, Halt> {
        Collection::parse(entry).ok_or_else(|| damaged(context, "the head of a collection is malformed"))
    }

    pub(crate) fn parse(entry: &Entry) -> Option<Collection> {
        let kind = Some(entry.kind()).filter(|&kind| kind != Kind::String)?;
        let mut bytes = entry.data.clone();
        let (is_large, body) = parse_prefix(&mut bytes)?;
        let body = body.map_or_else(Body::default, |(id, last_row)| Body::stored(id, last_row));
        let Bundle { trees, extra } = Bundle::parse(bytes)?;
        let is_valid = trees.len() >= shapes(kind).len() && (may_be_empty(kind) || !trees[0].is_empty());
        let has_its_trees = kind != Kind::Hash || trees.len() == 1 || trees.len() == times::TREES;
        let expiry_ms = key_expiry(entry);
        (is_valid && has_its_trees).then_some(Collection {
            kind,
            body,
            trees,
            extra,
            is_large,
            expiry_ms,
            is_reaped: false,
        })
    }

    /// True for a hash with expiring fields.
    pub(crate) fn has_times(&self) -> bool {
        self.kind == Kind::Hash && self.trees.len() == times::TREES
    }

    /// Returns the summary of such a hash, as it was last saved.
    pub(crate) fn summary(&self) -> Option<Summary> {
        if self.has_times() { Summary::at_end_of(&self.extra) } else { None }
    }

    pub(crate) fn len(&self) -> u64 {
        self.trees[0].len()
    }

    /// Writes the changed rows and the head. The key of an empty collection is removed, unless it [`may_be_empty`].
    pub(crate) fn save(self, context: &mut Context<'_>, key: &[u8]) -> Result<(), Halt> {
        let event = context.event;
        self.save_with(context, key, event.as_slice())
    }

    /// Like [`Self::save`], for the result of a command that replaces a key. An empty one only reports the removal.
    pub(crate) fn store(self, context: &mut Context<'_>, key: &[u8]) -> Result<(), Halt> {
        if self.len() == 0 { context.remove(key) } else { self.save(context, key) }
    }

    /// Like [`Self::save`], with other events than the command's.
    pub(crate) fn save_with(
        mut self,
        context: &mut Context<'_>,
        key: &[u8],
        events: &[Event],
    ) -> Result<(), Halt> {
        let is_empty = self.len() == 0 && !may_be_empty(self.kind);
        let remains = !is_empty && (!self.has_times() || times::summarize(context, &mut self)?);
        let is_reaped = self.is_reaped;
        if remains {
            context.collections()?;
            self.body.flush(context, key)?;
            context.keyspace.put(context.namespace, key, self.into_entry())?;
        }
        if is_reaped {
            context.notify(key, Event::Hexpired);
        }
        events.iter().for_each(|&event| context.notify(key, event));
        if remains { Ok(()) } else { context.remove(key) }
    }

    /// Stores a copy with a body of its own under another key.
    pub(crate) fn copy_to(
        mut self,
        context: &mut Context<'_>,
        namespace: u8,
        key: &[u8],
    ) -> Result<(), Halt> {
        if self.body.id.is_some() {
            let copy = context.collections()?.new_body(namespace, key)?;
            self.read_rows(context, |context, row, data| {
                Ok(context.collections()?.put_row(copy, row, data)?)
            })?;
            self.body.id = Some(copy);
        }
        Ok(context.keyspace.put(namespace, key, self.into_entry())?)
    }

    fn read_rows(
        &mut self,
        context: &mut Context<'_>,
        mut each: impl FnMut(&mut Context<'_>, u64, Bytes) -> Result<(), Halt>,
    ) -> Result<(), Halt> {
        self.trees.iter().try_for_each(|tree| {
            tree.visit_rows(context, &mut self.body, &mut |context, body, row, read| {
                let data =
                    read.filter(|_| context.is_economical()).map_or_else(|| body.read(context, row), Ok)?;
                each(context, row, data)
            })
        })
    }

    fn into_entry(self) -> Entry {
        let mut prefix = [0; PREFIX_BYTES_MAX];
        let mut rest = &mut prefix[..];
        let flags = u8::from(self.body.id.is_some()) * HAS_BODY + u8::from(self.is_large) * IS_LARGE;
        rest.put_u8(flags + u8::from(self.has_times()) * HAS_TIMES);
        let expiry_ms =
            self.summary().filter(|it| it.key_ms == self.expiry_ms).map_or(self.expiry_ms, |it| it.entry_ms);
        if let Some(id) = self.body.id {
            rest.put_u16_le(id.slot);
            rest.put_u64_le(id.index);
            rest.put_u32_le(id.ordinal);
            rest.put_u64_le(self.body.last_row);
        }
        let used = PREFIX_BYTES_MAX - rest.len();
        let data = Bundle { trees: self.trees, extra: self.extra }.encode_after(&prefix[..used]).into();
        Entry { data, flags: self.kind.flags(), expiry_ms, version: 0 }
    }
}
