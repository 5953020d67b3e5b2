//! A counted B+tree in the rows of a body: a sequence of keys with values, accessible by rank and by key.
//!
//! ```text
//!   in the head    front | root | back          the elements are those of front, then root, then back
//!                         /    \
//!   in rows           inner    inner            each cell counts the elements below it
//!                     /   \    /   \
//!                   leaf leaf leaf leaf         a long key or value has a row of its own
//! ```
//!
//! A small tree is only its root, which is then a leaf. `front` and `back` are leaves that take the pushes and pops of
//! a larger one, so that most of them write no row. All leaves below the root have the same depth, and none is empty.
//!
//! Changes by rank rewrite a path of pages (`edit`); most changes by key (`keyed`) only enter a patch in the root (`patch`).
//! An inner cell holds a separator: the first bytes of the first key in the stored pages below it. If they do not decide a
//! comparison, the search reads the first key.
//! Every read is a lookup of one row. Damaged bytes give an error, never a panic.
//!
//! The sizes, the rules for splitting and merging, and the hash belong to the feature level: replicas must build the
//! same rows.

mod batch;
mod body;
mod bundle;
mod edit;
mod guess;
mod keyed;
mod page;
mod patch;
pub mod paths;
mod rewrite;

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

pub(crate) use self::batch::Batch;
pub(crate) use self::body::Body;
use self::body::ROW_OVERHEAD_BYTES;
pub(crate) use self::bundle::Bundle;
use self::page::{Child, PAGE_BYTES_MAX, Page, Part};
use self::patch::Patch;
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;
use crate::held::{Budget, ELEMENT};
use crate::prefetch::load_lines;

/// Limits, in bytes unless stated.
#[derive(Clone, Copy)]
struct Sizes {
    leaf: usize,
    /// The root as a leaf. Every change rewrites it.
    root_leaf: usize,
    /// Number of cells in an inner page, and in the root as an inner page. Small pages make changes cheaper, and large ones
    /// lookups, which come before most changes of a hashed tree.
    cells: usize,
    hashed_cells: usize,
    root_cells: usize,
    patch: usize,
    /// A key and its value in a patch. At most `element`.
    change: usize,
    /// `front` and `back`.
    end: usize,
    /// A key and its value in a leaf.
    element: usize,
    /// The part of a long key that stays in the leaf. At least `separator`.
    prefix: usize,
    /// The part of a key in an inner cell.
    separator: usize,
}

impl Sizes {
    /// Long patches save rewrites, but lookups search them. Most changes of an ordered tree need no lookup.
    const fn patch_of(self, shape: Shape) -> usize {
        if matches!(shape, Shape::Hashed) { self.patch } else { 2 * self.patch }
    }
}

/// With these, a page is rewritten once for about 25 changes in a hashed tree, and 60 in an ordered one. Inner pages usually
/// take a tenth to a fifth of a tree, and stay among the young values.
const SIZES: Sizes = Sizes {
    leaf: 4096,
    root_leaf: 2048,
    cells: 20,
    hashed_cells: 48,
    root_cells: 4,
    patch: 640,
    change: 200,
    end: 1024,
    element: 1024,
    prefix: 128,
    separator: 80,
};
// An inner page must also have room for the patches of all levels above it.
const _: () = assert!((SIZES.hashed_cells + 8) * (SIZES.patch + SIZES.separator + 16) <= PAGE_BYTES_MAX);
const _: () =
    assert!((SIZES.cells + 16) * (SIZES.patch_of(Shape::Ordered) + SIZES.separator + 16) <= PAGE_BYTES_MAX);

/// A range of fewer elements is read quickly in any case.
const LONG_RANGE: u64 = 16 << 10;
/// A cursor reads ahead after this many leaves. Most commands need fewer.
const SHORT_WALK_LEAVES: usize = 4;
/// The bytes of an element that its reply may lack, such as a hash or a score.
const UNSENT_BYTES_MAX: usize = 32;

#[cfg(not(test))]
const fn sizes() -> Sizes {
    SIZES
}

#[cfg(test)]
use self::tests::sizes;
#[cfg(test)]
pub(crate) use self::tests::use_tiny_pages;

/// The use of a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Changes are frequent at the ends. The keys are in order, unless only ranks are used.
    Ordered,
    /// The keys come from [`hashed_key`].
    Hashed,
    /// The keys are in order, and each value is a [`Bundle`].
    Nested,
}

/// A key with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Element {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
}

/// The part of a tree that is stored in the head.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    shape: Shape,
    /// False if no key or value has a row, so that leaves can be deleted unread.
    has_long: bool,
    /// Number of levels below the root.
    height: u8,
    /// Number of elements in and below the root.
    middle: u64,
    front: Page,
    root: Page,
    back: Page,
}

impl Tree {
    pub(crate) fn new(shape: Shape) -> Tree {
        let [front, root, back] = Default::default();
        Tree { shape, has_long: false, height: 0, middle: 0, front, root, back }
    }

    pub(crate) fn len(&self) -> u64 {
        self.middle_ranks().end + self.back.count() as u64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn middle_ranks(&self) -> Range<u64> {
        let front = self.front.count() as u64;
        front..front + self.middle
    }

    /// Returns the leaf that holds a rank, and the rank of its first element.
    fn leaf_at(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        rank: u64,
        reads_ahead: bool,
    ) -> Result<(Page, u64), Halt> {
        let middle = self.middle_ranks();
        let (top, height, first) = match rank {
            _ if rank < middle.start => (&self.front, 0, 0),
            _ if rank < middle.end => (&self.root, self.height, middle.start),
            _ => (&self.back, 0, middle.end),
        };
        let (leaf, index) = descend(context, body, top, height, rank - first, reads_ahead)?;
        Ok((leaf, rank - index as u64))
    }

    /// Returns the element at a rank below the length.
    pub(crate) fn at(&self, context: &mut Context<'_>, body: &mut Body, rank: u64) -> Result<Element, Halt> {
        let (leaf, first) = self.leaf_at(context, body, rank, false)?;
        element(context, body, &leaf, (rank - first) as usize)
    }

    /// Returns a cursor over those of the ranks that exist.
    pub(crate) fn iter(&self, ranks: Range<u64>, reverse: bool) -> Cursor<'_> {
        let ranks = ranks.start..ranks.end.min(self.len());
        Cursor { tree: self, ranks, reverse, leaf: Page::default(), first: 0, is_held: false, leaves: 0 }
    }

    /// Returns the elements at these ranks, or an error if they exceed the limit of a reply.
    pub(crate) fn range(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        ranks: Range<u64>,
        reverse: bool,
    ) -> Result<Vec<Element>, Halt> {
        let (mut cursor, mut budget) = (self.iter(ranks, reverse), Budget::default());
        let count = cursor.ranks.end.saturating_sub(cursor.ranks.start);
        let mut elements = Vec::with_capacity(context.hold_each(count, ELEMENT)?);
        self.expect_long(context, body, cursor.ranks.clone())?;
        let mut long_bytes = 0;
        while let Some(element) = cursor.next_to_keep(context, body)? {
            let bytes = element.key.len() + element.value.len();
            budget.take_with(context, bytes, 0)?;
            if bytes > 2 * UNSENT_BYTES_MAX {
                long_bytes += bytes - UNSENT_BYTES_MAX;
                context.expect_range(long_bytes)?;
            }
            elements.push(element);
        }
        Ok(elements)
    }

    /// Finds out from the leaves alone whether a range has too many long elements for a reply. Each would cost a lookup.
    pub(crate) fn expect_long(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        ranks: Range<u64>,
    ) -> Result<(), Halt> {
        if !self.has_long || ranks.end.saturating_sub(ranks.start) < LONG_RANGE || !context.is_economical() {
            return Ok(());
        }
        let (mut cursor, mut bytes) = (self.iter(ranks, false), 0);
        while let Some(index) = cursor.step(context, body)? {
            if parts(context, cursor.leaf.cell(index))?.iter().any(|part| part.row.is_some()) {
                bytes += sizes().element.saturating_sub(UNSENT_BYTES_MAX);
                context.expect_range(bytes)?;
            }
        }
        Ok(())
    }
}

/// Reads elements in the order of their ranks, or in reverse.
pub(crate) struct Cursor<'t> {
    tree: &'t Tree,
    ranks: Range<u64>,
    reverse: bool,
    leaf: Page,
    /// The rank of the first element of `leaf`.
    first: u64,
    /// True if `leaf` counts as memory of the command.
    is_held: bool,
    /// The number of leaves so far.
    leaves: usize,
}

impl Cursor<'_> {
    pub(crate) fn next(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
    ) -> Result<Option<Element>, Halt> {
        self.step(context, body)?.map(|index| element(context, body, &self.leaf, index)).transpose()
    }

    /// Like [`Self::next`], for a command that keeps all elements. Counts the memory that they point to.
    pub(crate) fn next_to_keep(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
    ) -> Result<Option<Element>, Halt> {
        let Some(element) = self.next(context, body)? else { return Ok(None) };
        if !std::mem::replace(&mut self.is_held, true) {
            context.hold(self.leaf.size() + ROW_OVERHEAD_BYTES)?;
        }
        let bytes = element.key.len() + element.value.len();
        if bytes > sizes().element {
            context.hold(bytes + ROW_OVERHEAD_BYTES)?;
        }
        Ok(Some(element))
    }

    /// Like [`Self::next`], but does not read the value.
    pub(crate) fn next_key(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
    ) -> Result<Option<Bytes>, Halt> {
        let Some(index) = self.step(context, body)? else { return Ok(None) };
        let [key, _] = parts(context, self.leaf.cell(index))?;
        body.whole(context, self.leaf.bytes(), key).map(Some)
    }

    /// Makes a forward cursor continue at this rank.
    pub(crate) fn seek(&mut self, rank: u64) {
        self.ranks.start = rank;
    }

    /// Makes the next step search from the root, as [`Tree::at`] does.
    pub(crate) fn forget_leaf(&mut self) {
        self.leaf = Page::default();
    }

    /// Advances to the next element with this key, and returns its rank. The keys need not be in order.
    pub(crate) fn find(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<Option<u64>, Halt> {
        while let Some(index) = self.step(context, body)? {
            if compare(context, body, &self.leaf, index, key)?.is_eq() {
                return Ok(Some(self.first + index as u64));
            }
        }
        Ok(None)
    }

    /// Returns the index of the next element in `leaf`.
    fn step(&mut self, context: &mut Context<'_>, body: &mut Body) -> Result<Option<usize>, Halt> {
        let Some(rank) = (if self.reverse { self.ranks.next_back() } else { self.ranks.next() }) else {
            return Ok(None);
        };
        if !(self.first..self.first + self.leaf.count() as u64).contains(&rank) {
            self.leaves += 1;
            (self.leaf, self.first) =
                self.tree.leaf_at(context, body, rank, self.leaves > SHORT_WALK_LEAVES)?;
            self.is_held = false;
        }
        Ok(Some((rank - self.first) as usize))
    }
}

const WRONG_COUNT: &str = "a page of a collection has a wrong count";

/// Returns the leaf that holds a rank below a stored page, and the index in it. A cursor enters the parent of a leaf at its
/// first or last rank; if it `reads_ahead`, all leaves of that parent are announced then.
fn descend(
    context: &mut Context<'_>,
    body: &mut Body,
    top: &Page,
    height: u8,
    mut rank: u64,
    reads_ahead: bool,
) -> Result<(Page, usize), Halt> {
    let (mut page, mut patch, mut elements) = (top.clone(), Vec::new(), top.count() as u64);
    for height in (1..=height).rev() {
        if reads_ahead && height == 1 && (rank == 0 || rank + 1 == elements) {
            body.read_ahead(context, &page);
        }
        let mut holds =
            |child: &Child<'_>| rank.checked_sub(child.elements).map(|rest| rank = rest).is_none();
        let (child, part) = Patch(&patch).divide(&page).find(|(child, _)| holds(child)).unwrap_or_default();
        load_lines(child.patch);
        (elements, page, patch) =
            (child.elements, body.page(context, child.row)?, Patch(child.patch).merge(part));
    }
    let leaf = with_patch(context, page, 0, Patch(&patch), elements)?;
    if rank < elements { Ok((leaf, rank as usize)) } else { Err(damaged(context, WRONG_COUNT)) }
}

/// Applies a patch to a page, which must then have this many elements.
fn with_patch(
    context: &mut Context<'_>,
    page: Page,
    height: u8,
    patch: Patch<'_>,
    elements: u64,
) -> Result<Page, Halt> {
    if !patch.0.is_empty() {
        load_lines(page.bytes());
    }
    let patched = match height {
        1.. if page.count() > SIZES.hashed_cells => None,
        _ if patch.0.is_empty() => Some(page),
        _ if page.size() + patch.0.len() > PAGE_BYTES_MAX => None,
        0 => u16::try_from(elements).ok().and_then(|count| patch.apply_to_leaf(&page, count)),
        _ => Some(patch.apply_to_inner(&page)),
    };
    patched.filter(|page| page.elements(height) == elements).ok_or_else(|| damaged(context, WRONG_COUNT))
}

#[inline]
fn parts<'p>(context: &mut Context<'_>, cell: &'p [u8]) -> Result<[Part<'p>; 2], Halt> {
    Part::both(cell).ok_or_else(|| damaged(context, "an element of a collection is malformed"))
}

fn element(context: &mut Context<'_>, body: &Body, leaf: &Page, index: usize) -> Result<Element, Halt> {
    let ([key, value], bytes) = (parts(context, leaf.cell(index))?, leaf.bytes());
    Ok(Element { key: body.whole(context, bytes, key)?, value: body.whole(context, bytes, value)? })
}

/// Compares a key of a leaf with `key`. Reads a long key only if its prefix does not decide.
#[inline]
fn compare(
    context: &mut Context<'_>,
    body: &Body,
    leaf: &Page,
    index: usize,
    key: &[u8],
) -> Result<Ordering, Halt> {
    let [stored, _] = parts(context, leaf.cell(index))?;
    if stored.row.is_some() && key.starts_with(stored.bytes) {
        return Ok(body.whole(context, leaf.bytes(), stored)?[..].cmp(key));
    }
    Ok(order_of(stored.bytes, key))
}

/// Compares bytes. Most keys differ early, so this seldom needs a call of `memcmp`.
#[inline]
fn order_of(one: &[u8], other: &[u8]) -> Ordering {
    let start = |bytes: &[u8]| bytes.first_chunk().map(|start| u64::from_be_bytes(*start));
    match (start(one), start(other)) {
        (Some(one), Some(other)) if one != other => one.cmp(&other),
        _ => one.cmp(other),
    }
}

/// Length of the hash in a key. It is the cursor of scans, which clients in JavaScript need to be below 2^53.
pub(crate) const HASH_BYTES: usize = 6;

/// Returns a hash that is the same on all nodes and in all versions. Collisions cost time, but are handled correctly.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    let mix = |state: u64, word: u64| {
        let product = u128::from(state ^ word) * 0x9e37_79b9_7f4a_7c15;
        (product >> 64) as u64 ^ product as u64
    };
    let (words, rest) = bytes.as_chunks();
    let state = words.iter().fold(0x243f_6a88_85a3_08d3, |state, word| mix(state, u64::from_le_bytes(*word)));
    let last = rest.iter().fold(0, |word, &byte| word << 8 | u64::from(byte));
    mix(mix(state, last), bytes.len() as u64)
}

/// Returns the part of a member's hash that its key has. Keys are in the order of this, and then of their members.
pub(crate) fn stored_hash(member: &[u8]) -> u64 {
    hash(member) >> (8 * (size_of::<u64>() - HASH_BYTES))
}

/// Returns the key of a member in a [`Shape::Hashed`] tree.
pub(crate) fn hashed_key(member: &[u8]) -> ShortBytes {
    joined([&hash(member).to_be_bytes()[..HASH_BYTES], member])
}

/// Bytes that usually need no allocation.
pub(crate) type ShortBytes = SmallVec<[u8; SHORT_BYTES]>;
const SHORT_BYTES: usize = 96;

#[inline]
pub(crate) fn joined<const N: usize>(parts: [&[u8]; N]) -> ShortBytes {
    let (mut short, mut length) = ([0; SHORT_BYTES], 0);
    for part in parts {
        let Some(room) = short.get_mut(length..length + part.len()) else { return parts.concat().into() };
        room.copy_from_slice(part);
        length += part.len();
    }
    ShortBytes::from_buf_and_len(short, length)
}

/// Returns the member in a key of [`hashed_key`].
pub(crate) fn unhashed(key: &Bytes) -> Bytes {
    key.slice(HASH_BYTES.min(key.len())..)
}

#[cfg(test)]
mod tests;
