//! Long strings that commands edit in place, from feature level 8 on. Such a string is stored like a collection, so a small change
//! costs a page, and zeros take no space.
//!
//! ```text
//!   the tree      page number: u32, big-endian  ->  the page's bytes, without the zeros at their end
//!   extra         the length of the string: u32, little-endian
//!   IS_LARGE      the string exceeded the limit on values at its last change, so only Redis commands can read it
//! ```
//!
//! Invariant: no stored page is empty, or has bytes beyond the length.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use crate::arguments::{Halt, Stopped, TOO_LONG, complaint, decimal};
use crate::erased::Erased;
use crate::execute::Context;
use crate::head::{Collection, damaged};
use crate::held::ALLOCATION;
use crate::tree::Element;
use crate::{ENCODING_RAW, Entry, Keyspace, Kind, table};

/// Redis' limit on strings, which is that of a paged one.
pub const LENGTH_MAX: usize = 512 << 20;
/// A change of a page fits into a patch of the tree, so that most changes rewrite only the head.
const PAGE_BYTES: usize = 128;
/// A shorter string is rewritten as a whole, which keeps reading it cheap.
const WHOLE_BYTES_MAX: usize = 32 << 10;
/// Limits on a command of an export, and on a piece.
const RUN_BYTES_MAX: usize = 16 << 10;
const PIECE_BYTES: usize = 256 << 10;

type Page = [u8; PAGE_BYTES];

/// Returns a paged string as a plain one; `None` for any other value, and for a string that exceeds the limit on values.
pub fn assemble<K: Keyspace>(keyspace: &mut K, head: &Entry) -> Result<Option<Entry>, K::Error> {
    if head.kind() != Kind::Paged || is_large(head) {
        return Ok(None);
    }
    Erased::run(keyspace, |keyspace| {
        let spec = table::lookup(b"get").expect("the table has GET");
        match whole(&mut Context::new(keyspace, 0, &[], spec), head) {
            Err(Halt::Keyspace) => Err(Stopped),
            assembled => Ok(assembled.ok()),
        }
    })
}

/// True for a paged string that exceeds the limit on values.
pub fn is_large(head: &Entry) -> bool {
    head.kind() == Kind::Paged && Collection::parse(head).is_some_and(|it| it.is_large)
}

/// Returns the commands that write the bytes of a string which are not zero. `offset` is the place of `data`.
pub fn writes(key: &Bytes, offset: usize, data: &Bytes) -> impl Iterator<Item = Vec<Bytes>> {
    let runs = data.chunks(RUN_BYTES_MAX).enumerate().filter_map(move |(number, run)| {
        let first = run.iter().position(|byte| *byte != 0)?;
        Some((offset + number * RUN_BYTES_MAX + first, data.slice_ref(trimmed(&run[first..]))))
    });
    runs.map(|(offset, run)| setrange(key, offset, run))
}

/// Returns the command that creates a string of so many zeros, at least one.
pub fn creation(key: &Bytes, length: usize) -> Vec<Bytes> {
    setrange(key, length - 1, Bytes::from_static(&[0]))
}

fn setrange(key: &Bytes, offset: usize, data: Bytes) -> Vec<Bytes> {
    vec!["SETRANGE".into(), key.clone(), decimal(offset as i64), data]
}

/// Returns a paged string as a plain one.
pub(crate) fn whole(context: &mut Context<'_>, head: &Entry) -> Result<Entry, Halt> {
    let mut paged = Paged::decode(context, head)?;
    let data = paged.read(context, 0..paged.len)?.into();
    Ok(Entry { data, flags: ENCODING_RAW, ..*head })
}

/// True if the command may make paged strings.
pub(crate) fn is_possible(context: &mut Context<'_>) -> bool {
    context.keyspace.level().has_paged_strings() && context.keyspace.collections().is_some()
}

fn trimmed(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

fn key_of(page: usize) -> [u8; 4] {
    u32::try_from(page).expect("a string has few pages").to_be_bytes()
}

/// A paged string during one command. Nothing is written before [`Paged::save`].
pub(crate) struct Paged {
    collection: Collection,
    pub(crate) len: usize,
    /// True if the string differs from the stored one, and true if only its form does.
    pub(crate) is_changed: bool,
    is_converted: bool,
}

impl Paged {
    pub(crate) fn decode(context: &mut Context<'_>, head: &Entry) -> Result<Paged, Halt> {
        let collection = Collection::decode(context, head)?;
        let len = <[u8; 4]>::try_from(&collection.extra[..]).map(|len| u32::from_le_bytes(len) as usize);
        let len = len.ok().filter(|len| (1..=LENGTH_MAX).contains(len));
        let len = len.ok_or_else(|| damaged(context, "the length of a string is malformed"))?;
        Ok(Paged { collection, len, is_changed: false, is_converted: false })
    }

    /// Returns a new string of `len` bytes with these pages, in ascending order.
    fn of_pages<'p>(
        context: &mut Context<'_>,
        pages: impl Iterator<Item = (usize, &'p [u8])>,
        len: usize,
    ) -> Result<Paged, Halt> {
        let mut collection = Collection::new(Kind::Paged);
        let pages = pages.map(|(number, page)| (key_of(number), trimmed(page))).filter(|it| !it.1.is_empty());
        collection.trees[0].fill(context, &mut collection.body, pages)?;
        Ok(Paged { collection, len, is_changed: false, is_converted: true })
    }

    /// Returns the `found` string with at least `end` bytes, for a command that writes up to there. Returns `None` if it is short
    /// enough to stay whole.
    pub(crate) fn to_edit(
        context: &mut Context<'_>,
        found: Option<&Entry>,
        end: usize,
    ) -> Result<Option<Paged>, Halt> {
        let head = found.filter(|entry| entry.kind() == Kind::Paged);
        let data = found.map_or(&[][..], |entry| &entry.data);
        let whole_bytes_max = WHOLE_BYTES_MAX.min(context.keyspace.value_bytes_max() / 4);
        if head.is_none() && (end.max(data.len()) <= whole_bytes_max || !is_possible(context)) {
            return Ok(None);
        }
        let mut paged = match head {
            Some(head) => Paged::decode(context, head)?,
            None => {
                context.work(data.len())?;
                let mut paged = Paged::of_pages(context, data.chunks(PAGE_BYTES).enumerate(), data.len())?;
                paged.collection.expiry_ms = found.map_or(0, |entry| entry.expiry_ms);
                paged
            }
        };
        paged.grow(end).map(|()| Some(paged))
    }

    /// Adds zeros, so that the string has at least `len` bytes.
    fn grow(&mut self, len: usize) -> Result<(), Halt> {
        if len > LENGTH_MAX {
            return Err(complaint(TOO_LONG));
        }
        if len > self.len {
            (self.len, self.is_changed) = (len, true);
        }
        Ok(())
    }

    /// Passes the stored parts of a range to `visit`, each with its offset, until that breaks. All other bytes are zero.
    fn each(
        &mut self,
        context: &mut Context<'_>,
        range: Range<usize>,
        visit: &mut dyn FnMut(usize, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), Halt> {
        let (tree, body) = (&self.collection.trees[0], &mut self.collection.body);
        let (first, end) = (range.start / PAGE_BYTES, range.end.min(self.len));
        let mut pass = |number: usize, page: &[u8]| {
            let offset = range.start.max(number * PAGE_BYTES);
            let part = page[..page.len().min(end - number * PAGE_BYTES)].get(offset % PAGE_BYTES..);
            part.filter(|part| !part.is_empty()).map_or(ControlFlow::Continue(()), |part| visit(offset, part))
        };
        if range.start >= end {
            return Ok(());
        }
        // A lookup by key need not apply a patch to a whole leaf.
        if end <= (first + 1) * PAGE_BYTES {
            let _ = tree.get(context, body, &key_of(first))?.map(|page| pass(first, &page));
            return Ok(());
        }
        let mut pages = tree.iter(tree.rank(context, body, &key_of(first))?..u64::MAX, false);
        while let Some(Element { key, value }) = pages.next(context, body)? {
            let number = <[u8; 4]>::try_from(&key[..]).map(|key| u32::from_be_bytes(key) as usize).ok();
            let number = number.filter(|number| *number >= first && value.len() <= PAGE_BYTES);
            let number = number.ok_or_else(|| damaged(context, "a page of a string is malformed"))?;
            context.work(value.len())?;
            if number * PAGE_BYTES >= end || pass(number, &value).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns a range of bytes. Those beyond the end are zero.
    pub(crate) fn read(&mut self, context: &mut Context<'_>, range: Range<usize>) -> Result<Vec<u8>, Halt> {
        context.hold(range.len() + ALLOCATION)?;
        context.work(range.len())?;
        let (mut data, start) = (vec![0; range.len()], range.start);
        self.each(context, range, &mut |offset, part| {
            data[offset - start..][..part.len()].copy_from_slice(part);
            ControlFlow::Continue(())
        })?;
        Ok(data)
    }

    /// Lets `change` alter a range within the string, one page at a time. It gets the offset of each part.
    pub(crate) fn edit(
        &mut self,
        context: &mut Context<'_>,
        range: Range<usize>,
        mut change: impl FnMut(usize, &mut [u8]),
    ) -> Result<(), Halt> {
        assert!(range.end <= self.len, "a string grows before it is written");
        let (tree, body) = (&mut self.collection.trees[0], &mut self.collection.body);
        for number in (range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES)).filter(|_| !range.is_empty())
        {
            let (key, start, mut page) = (key_of(number), number * PAGE_BYTES, [0; PAGE_BYTES]);
            let stored = tree.get(context, body, &key)?;
            let former = stored.as_deref().unwrap_or_default();
            let kept = page.get_mut(..former.len());
            kept.ok_or_else(|| damaged(context, "a page of a string is malformed"))?.copy_from_slice(former);
            let offset = range.start.max(start);
            change(offset, &mut page[offset - start..PAGE_BYTES.min(range.end - start)]);
            context.work(PAGE_BYTES)?;
            match trimmed(&page) {
                same if same == former => continue,
                [] => drop(tree.remove(context, body, &key)?),
                new => tree.put_over(context, body, &key, new, stored.as_deref())?,
            }
            self.is_changed = true;
        }
        Ok(())
    }

    /// Replaces bytes within the string.
    pub(crate) fn write(&mut self, context: &mut Context<'_>, start: usize, data: &[u8]) -> Result<(), Halt> {
        let copy =
            |offset: usize, part: &mut [u8]| part.copy_from_slice(&data[offset - start..][..part.len()]);
        self.edit(context, start..start + data.len(), copy)
    }

    /// Stores the string, unless it is as before. Only a change is reported.
    pub(crate) fn save(mut self, context: &mut Context<'_>, key: &[u8]) -> Result<(), Halt> {
        if !self.is_changed && !self.is_converted {
            return Ok(());
        }
        let len = u32::try_from(self.len).expect("it is at most LENGTH_MAX");
        self.collection.extra = Bytes::copy_from_slice(&len.to_le_bytes());
        self.collection.is_large = self.len > context.keyspace.value_bytes_max();
        let event = context.event.filter(|_| self.is_changed);
        self.collection.save_with(context, key, event.as_slice())
    }

    /// Returns the commands that rebuild a piece from `offset` on, and the offset of the next one; 0 after the last.
    pub(crate) fn export(
        &mut self,
        context: &mut Context<'_>,
        key: &Bytes,
        offset: usize,
    ) -> Result<(usize, Vec<Vec<Bytes>>), Halt> {
        let (mut runs, mut bytes, mut next) = (Vec::<(usize, Vec<u8>)>::new(), 0, 0);
        self.each(context, offset..self.len, &mut |offset, part| {
            if bytes >= PIECE_BYTES {
                next = offset;
                return ControlFlow::Break(());
            }
            match runs.last_mut() {
                Some((start, run)) if offset < *start + run.len() + PAGE_BYTES => {
                    run.resize(offset - *start, 0)
                }
                _ => runs.push((offset, Vec::new())),
            }
            runs.last_mut().expect("there is one").1.extend_from_slice(part);
            bytes += PAGE_BYTES;
            ControlFlow::Continue(())
        })?;
        context.hold(2 * bytes)?;
        let mut commands = Vec::from_iter((offset == 0).then(|| creation(key, self.len)));
        runs.into_iter().for_each(|(offset, run)| commands.extend(writes(key, offset, &run.into())));
        Ok((next, commands))
    }
}

/// A string in either form, for commands that read a part of it, or walk it.
pub(crate) enum Text {
    Whole(Bytes),
    Paged(Box<Paged>),
}

impl Text {
    /// Returns the string under a key; an empty one if there is none.
    pub(crate) fn open(context: &mut Context<'_>, key: &[u8]) -> Result<Text, Halt> {
        let entry = context.get_text(key)?.unwrap_or_default();
        Text::of(context, entry)
    }

    pub(crate) fn of(context: &mut Context<'_>, entry: Entry) -> Result<Text, Halt> {
        Ok(match entry.kind() {
            Kind::Paged => Text::Paged(Box::new(Paged::decode(context, &entry)?)),
            _ => Text::Whole(entry.data),
        })
    }

    /// Returns a string that may be processed from its start to its end. Pages count as they are read.
    pub(crate) fn to_work_through(context: &mut Context<'_>, key: &[u8]) -> Result<Option<Text>, Halt> {
        let found = context.get_text(key)?.map(|entry| Text::of(context, entry)).transpose()?;
        context.work(if let Some(Text::Whole(data)) = &found { data.len() } else { 0 })?;
        Ok(found)
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Text::Whole(data) => data.len(),
            Text::Paged(paged) => paged.len,
        }
    }

    /// Returns the part of a range that exists.
    pub(crate) fn read(&mut self, context: &mut Context<'_>, range: Range<usize>) -> Result<Bytes, Halt> {
        let range = range.start.min(self.len())..range.end.min(self.len());
        match self {
            Text::Whole(data) => Ok(data.slice(range)),
            Text::Paged(paged) => paged.read(context, range).map(Bytes::from),
        }
    }

    /// Like [`Paged::each`], for a range that exists.
    pub(crate) fn each(
        &mut self,
        context: &mut Context<'_>,
        range: Range<usize>,
        visit: &mut dyn FnMut(usize, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), Halt> {
        match self {
            Text::Whole(_) if range.is_empty() => {}
            Text::Whole(data) => _ = visit(range.start, &data[range]),
            Text::Paged(paged) => paged.each(context, range, visit)?,
        }
        Ok(())
    }
}

/// The result of BITOP for sources of which some are paged. It takes memory only for the pages that are not zero.
#[derive(Default)]
pub(crate) struct Sparse {
    pages: BTreeMap<usize, Page>,
    pub(crate) len: usize,
}

impl Sparse {
    pub(crate) fn of(context: &mut Context<'_>, text: &mut Text) -> Result<Sparse, Halt> {
        let stored = match text {
            Text::Whole(data) => data.len().div_ceil(PAGE_BYTES),
            Text::Paged(paged) => paged.collection.len() as usize,
        };
        context.hold(stored * 2 * PAGE_BYTES)?;
        let mut sparse = Sparse { pages: BTreeMap::new(), len: text.len() };
        text.each(context, 0..sparse.len, &mut |offset, part| {
            for (number, bytes) in (offset / PAGE_BYTES..).zip(part.chunks(PAGE_BYTES)) {
                sparse.pages.entry(number).or_insert([0; PAGE_BYTES])[..bytes.len()].copy_from_slice(bytes);
            }
            ControlFlow::Continue(())
        })?;
        Ok(sparse)
    }

    /// Returns its memory.
    pub(crate) fn bytes(&self) -> usize {
        self.pages.len() * 2 * PAGE_BYTES
    }

    /// Combines each byte with that of another string. Two zeros must give zero.
    pub(crate) fn combine(&mut self, mut other: Sparse, operation: fn(u8, u8) -> u8) {
        let apply = |page: &mut Page, with: Page| {
            (0..PAGE_BYTES).for_each(|at| page[at] = operation(page[at], with[at]))
        };
        self.pages
            .iter_mut()
            .for_each(|(number, page)| apply(page, other.pages.remove(number).unwrap_or([0; PAGE_BYTES])));
        other
            .pages
            .into_iter()
            .for_each(|(number, with)| apply(self.pages.entry(number).or_insert([0; PAGE_BYTES]), with));
        self.len = self.len.max(other.len);
    }

    pub(crate) fn invert(&mut self, context: &mut Context<'_>) -> Result<(), Halt> {
        context.hold(2 * self.len)?;
        context.work(self.len)?;
        for number in 0..self.len.div_ceil(PAGE_BYTES) {
            let page = self.pages.entry(number).or_insert([0; PAGE_BYTES]);
            page.iter_mut().take(self.len - number * PAGE_BYTES).for_each(|byte| *byte = !*byte);
        }
        Ok(())
    }

    /// Stores it in the place of any value.
    pub(crate) fn save(self, context: &mut Context<'_>, key: &[u8]) -> Result<(), Halt> {
        let mut paged =
            Paged::of_pages(context, self.pages.iter().map(|(number, page)| (*number, &page[..])), 0)?;
        paged.grow(self.len)?;
        paged.save(context, key)
    }
}

#[cfg(test)]
mod tests;
