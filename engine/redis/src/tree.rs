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
//! Changes by rank rewrite a leaf (`edit`); most changes by key go into a patch in its parent (`patch`). An inner
//! cell holds the first bytes of the first key below it; if they do not decide a comparison, the search reads that key.
//! Every read is a lookup of one row. Damaged bytes give an error, never a panic.
//!
//! The sizes, the rules for splitting and merging, and the hash belong to the feature level: replicas must build the
//! same rows.

mod body;
mod bundle;
mod edit;
mod page;
mod patch;

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;

pub(crate) use self::body::Body;
pub(crate) use self::bundle::Bundle;
use self::page::{Child, Page, Part};
use self::patch::page_below;
use crate::arguments::Halt;
use crate::elements::Budget;
use crate::execute::Context;
use crate::head::damaged;

/// Limits, in bytes.
#[derive(Clone, Copy)]
struct Sizes {
    page: usize,
    /// The changes of a leaf that its parent holds. At most `element`.
    patch: usize,
    /// The root as a leaf, and as an inner page. Every change rewrites it.
    root: [usize; 2],
    /// `front` and `back`.
    end: usize,
    /// A key and its value in a leaf.
    element: usize,
    /// The part of a long key that stays in the leaf. At least `separator`.
    prefix: usize,
    /// The part of a key in an inner cell.
    separator: usize,
}

const SIZES: Sizes =
    Sizes { page: 4096, patch: 320, root: [2048, 512], end: 1024, element: 1024, prefix: 128, separator: 32 };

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

/// An inner page on the path to a leaf, and the cell that leads on.
struct Step {
    page: Page,
    index: usize,
}

impl Step {
    fn child(&self) -> Child<'_> {
        Child::of(self.page.cell(self.index))
    }
}

/// A leaf, the rank of its first element, and the result of a search in it.
type Located = (Page, u64, Result<usize, usize>);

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

    fn separator_bytes(&self) -> usize {
        if self.shape == Shape::Hashed { HASH_BYTES } else { sizes().separator }
    }

    /// Returns the rank of a key, or else the rank at which it would be inserted.
    pub(crate) fn search(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<Result<u64, u64>, Halt> {
        let (_, first, found) = self.locate(context, body, key)?;
        Ok(found.map(|index| first + index as u64).map_err(|index| first + index as u64))
    }

    /// Returns the number of keys below this one.
    pub(crate) fn rank(&self, context: &mut Context<'_>, body: &mut Body, key: &[u8]) -> Result<u64, Halt> {
        Ok(self.search(context, body, key)?.unwrap_or_else(|rank| rank))
    }

    /// Searches the leaf for a key.
    fn locate(&self, context: &mut Context<'_>, body: &mut Body, key: &[u8]) -> Result<Located, Halt> {
        if let Some(located) = self.in_ends(context, body, key)? {
            return Ok(located);
        }
        let (middle, path) = (self.middle_ranks(), self.path(context, body, key)?);
        let before = |step: &Step| step.page.cells(0..step.index).map(Child::elements_of).sum::<u64>();
        let first = path.iter().map(before).fold(middle.start, u64::saturating_add);
        let leaf = match path.last() {
            Some(parent) => page_below(context, body, &parent.page, parent.index)?,
            None => self.root.clone(),
        };
        if first.saturating_add(leaf.count() as u64) > middle.end {
            return Err(damaged(context, WRONG_COUNT));
        }
        let found = search_leaf(context, body, &leaf, key)?;
        Ok((leaf, first, found))
    }

    /// Searches `front` or `back`, if the key belongs there.
    fn in_ends(&self, context: &mut Context<'_>, body: &Body, key: &[u8]) -> Result<Option<Located>, Halt> {
        let found = search_leaf(context, body, &self.back, key)?;
        if found != Err(0) {
            return Ok(Some((self.back.clone(), self.middle_ranks().end, found)));
        }
        let found = search_leaf(context, body, &self.front, key)?;
        Ok((found != Err(self.front.count())).then(|| (self.front.clone(), 0, found)))
    }

    /// Returns the inner pages from the root to the leaf for a key.
    fn path(&self, context: &mut Context<'_>, body: &mut Body, key: &[u8]) -> Result<Vec<Step>, Halt> {
        let mut path: Vec<Step> = Vec::with_capacity(self.height.into());
        for height in (1..=self.height).rev() {
            let page = match path.last() {
                Some(parent) => body.page(context, parent.child().row)?,
                None => self.root.clone(),
            };
            let found = bisect(1..page.count(), |index| {
                let separator = Child::of(page.cell(index)).separator;
                let order = order_of(separator, &key[..key.len().min(self.separator_bytes())]);
                if order.is_ne() || separator.len() < self.separator_bytes() {
                    return Ok(order);
                }
                let top = page_below(context, body, &page, index)?;
                let (leaf, _) = descend(context, body, top, height - 1, 0)?;
                compare(context, body, &leaf, 0, key)
            })?;
            path.push(Step { page, index: found.unwrap_or_else(|next| next - 1) });
        }
        Ok(path)
    }

    /// Returns the leaf that holds a rank, and the rank of its first element.
    fn leaf_at(&self, context: &mut Context<'_>, body: &mut Body, rank: u64) -> Result<(Page, u64), Halt> {
        let middle = self.middle_ranks();
        let (top, height, first) = match rank {
            _ if rank < middle.start => (&self.front, 0, 0),
            _ if rank < middle.end => (&self.root, self.height, middle.start),
            _ => (&self.back, 0, middle.end),
        };
        let (leaf, index) = descend(context, body, top.clone(), height, rank - first)?;
        Ok((leaf, rank - index as u64))
    }

    /// Returns the element at a rank below the length.
    pub(crate) fn at(&self, context: &mut Context<'_>, body: &mut Body, rank: u64) -> Result<Element, Halt> {
        let (leaf, first) = self.leaf_at(context, body, rank)?;
        element(context, body, &leaf, (rank - first) as usize)
    }

    /// Returns a cursor over those of the ranks that exist.
    pub(crate) fn iter(&self, ranks: Range<u64>, reverse: bool) -> Cursor<'_> {
        let ranks = ranks.start..ranks.end.min(self.len());
        Cursor { tree: self, ranks, reverse, leaf: Page::default(), first: 0 }
    }

    /// Returns the elements at these ranks, or an error if they exceed the limit of a reply.
    pub(crate) fn range(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        ranks: Range<u64>,
        reverse: bool,
    ) -> Result<Vec<Element>, Halt> {
        let (mut cursor, mut budget, mut elements) =
            (self.iter(ranks, reverse), Budget::default(), Vec::new());
        while let Some(element) = cursor.next(context, body)? {
            budget.take(context, element.key.len() + element.value.len())?;
            elements.push(element);
        }
        Ok(elements)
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
}

impl Cursor<'_> {
    pub(crate) fn next(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
    ) -> Result<Option<Element>, Halt> {
        self.step(context, body)?.map(|index| element(context, body, &self.leaf, index)).transpose()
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
            (self.leaf, self.first) = self.tree.leaf_at(context, body, rank)?;
        }
        Ok(Some((rank - self.first) as usize))
    }
}

const WRONG_COUNT: &str = "a page of a collection has a wrong count";

/// Returns the leaf that holds a rank below a page, and the index in it.
fn descend(
    context: &mut Context<'_>,
    body: &mut Body,
    mut page: Page,
    height: u8,
    mut rank: u64,
) -> Result<(Page, usize), Halt> {
    for _ in 0..height {
        let holds = |cell| rank.checked_sub(Child::elements_of(cell)).map(|rest| rank = rest).is_none();
        let index = page.all().position(holds).ok_or_else(|| damaged(context, WRONG_COUNT))?;
        page = page_below(context, body, &page, index)?;
    }
    if rank < page.count() as u64 { Ok((page, rank as usize)) } else { Err(damaged(context, WRONG_COUNT)) }
}

#[inline]
fn parts<'p>(context: &mut Context<'_>, leaf: &'p Page, index: usize) -> Result<[Part<'p>; 2], Halt> {
    Part::both(leaf.cell(index)).ok_or_else(|| damaged(context, "an element of a collection is malformed"))
}

fn element(context: &mut Context<'_>, body: &Body, leaf: &Page, index: usize) -> Result<Element, Halt> {
    let [key, value] = parts(context, leaf, index)?;
    Ok(Element { key: body.whole(context, leaf, key)?, value: body.whole(context, leaf, value)? })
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
    let [stored, _] = parts(context, leaf, index)?;
    if stored.row.is_some() && key.starts_with(stored.bytes) {
        return Ok(body.whole(context, leaf, stored)?[..].cmp(key));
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

fn search_leaf(
    context: &mut Context<'_>,
    body: &Body,
    leaf: &Page,
    key: &[u8],
) -> Result<Result<usize, usize>, Halt> {
    bisect(0..leaf.count(), |index| compare(context, body, leaf, index, key))
}

/// A binary search whose comparison can fail.
fn bisect(
    mut range: Range<usize>,
    mut compare: impl FnMut(usize) -> Result<Ordering, Halt>,
) -> Result<Result<usize, usize>, Halt> {
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        match compare(middle)? {
            Ordering::Less => range.start = middle + 1,
            Ordering::Equal => return Ok(Ok(middle)),
            Ordering::Greater => range.end = middle,
        }
    }
    Ok(Err(range.start))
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

/// Returns the key of a member in a [`Shape::Hashed`] tree.
pub(crate) fn hashed_key(member: &[u8]) -> Vec<u8> {
    [&hash(member).to_be_bytes()[..HASH_BYTES], member].concat()
}

/// Returns the member in a key of [`hashed_key`].
pub(crate) fn unhashed(key: &Bytes) -> Bytes {
    key.slice(HASH_BYTES.min(key.len())..)
}

#[cfg(test)]
mod tests;
