//! Access by key.

use std::cmp::Ordering;

use bytes::Bytes;

use super::guess::{Guess, search_from};
use super::page::{Child, Page};
use super::patch::{Patch, change_start};
use super::{Body, Shape, Tree, WRONG_COUNT, compare, descend, joined, order_of, parts, sizes, with_patch};
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;
use crate::prefetch::load_lines;

/// A leaf, the rank of its first element, and the result of a search in it.
type Located = (Page, u64, Result<usize, usize>);

impl Tree {
    /// Returns the value of a key.
    pub(crate) fn get(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<Option<Bytes>, Halt> {
        let Some(cell) = self.cell_of(context, body, key)? else { return Ok(None) };
        let [_, value] = parts(context, &cell)?;
        body.whole(context, &cell, value).map(Some)
    }

    pub(crate) fn contains(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<bool, Halt> {
        self.cell_of(context, body, key).map(|found| found.is_some())
    }

    /// Returns the rank of a key, or else the rank at which it would be inserted.
    pub(crate) fn search(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<Result<u64, u64>, Halt> {
        let (_, first, found) = match self.in_ends(context, body, key)? {
            Some(located) => located,
            None => self.locate(context, body, key)?,
        };
        Ok(found.map(|index| first + index as u64).map_err(|index| first + index as u64))
    }

    /// Returns the number of keys below this one.
    pub(crate) fn rank(&self, context: &mut Context<'_>, body: &mut Body, key: &[u8]) -> Result<u64, Halt> {
        Ok(self.search(context, body, key)?.unwrap_or_else(|rank| rank))
    }

    /// Stores the value of a key, and returns true if the key is new.
    pub(crate) fn put(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
        value: &[u8],
    ) -> Result<bool, Halt> {
        self.change(context, body, key, Some(value), None).map(|existed| !existed)
    }

    /// Like [`Self::put`], for a caller that has just got the key's `former` value.
    pub(crate) fn put_over(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
        value: &[u8],
        former: Option<&[u8]>,
    ) -> Result<(), Halt> {
        let is_short = former.is_none_or(|former| key.len() + former.len() <= sizes().element);
        self.change(context, body, key, Some(value), is_short.then_some(former.is_some())).map(drop)
    }

    /// Removes a key, and returns true if it existed.
    pub(crate) fn remove(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<bool, Halt> {
        self.change(context, body, key, None, None)
    }

    /// Stores the value of a key, or removes the key, and returns true if it existed. A caller may pass that as `exists`
    /// if the old value has no row of its own; one of up to 8 bytes never has. Most changes then read no page.
    pub(crate) fn change(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
        value: Option<&[u8]>,
        exists: Option<bool>,
    ) -> Result<bool, Halt> {
        let data = value.unwrap_or_default();
        if self.can_patch(context, body, key, data)? {
            let (existed, has_row) = match exists {
                Some(existed) => (existed, false),
                None => match self.find(context, body, key)? {
                    Some(cell) => (true, parts(context, &cell)?[1].row.is_some()),
                    None => (false, false),
                },
            };
            if value.is_none() && !existed {
                return Ok(false);
            }
            if !has_row {
                let growth = i64::from(value.is_some()) - i64::from(existed);
                let patch = joined([&change_start(key, data, growth), key, data]);
                return self.amend(context, body, Patch(&patch)).map(|()| existed);
            }
        }
        let found = self.search(context, body, key)?;
        match (found, value) {
            (Ok(rank), Some(value)) => self.replace_at(context, body, rank, key, value)?,
            (Err(rank), Some(value)) => self.insert_at(context, body, rank, key, value)?,
            (Ok(rank), None) => self.remove_range(context, body, rank..rank + 1)?,
            (Err(_), None) => {}
        }
        Ok(found.is_ok())
    }

    /// Removes a key that exists and adds a new one, in a tree whose values are empty. The keys may be equal.
    pub(crate) fn replace_key(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        old: &[u8],
        new: &[u8],
    ) -> Result<(), Halt> {
        if !(self.can_patch(context, body, old, &[])? && self.can_patch(context, body, new, &[])?) {
            self.change(context, body, old, None, Some(true))?;
            return self.change(context, body, new, Some(&[]), Some(false)).map(drop);
        }
        let (removes, adds) = (change_start(old, &[], -1), change_start(new, &[], 1));
        let patch = match order_of(old, new) {
            Ordering::Less => joined([&removes, old, &adds, new]),
            Ordering::Equal => return Ok(()),
            Ordering::Greater => joined([&adds, new, &removes, old]),
        };
        self.amend(context, body, Patch(&patch))
    }

    #[inline]
    pub(super) fn can_patch(
        &self,
        context: &mut Context<'_>,
        body: &Body,
        key: &[u8],
        value: &[u8],
    ) -> Result<bool, Halt> {
        let is_short = key.len() < sizes().separator && key.len() + value.len() <= sizes().change;
        let has_patches = self.height > 0 && self.shape != Shape::Nested;
        Ok(is_short && has_patches && self.in_ends(context, body, key)?.is_none())
    }

    fn cell_of(&self, context: &mut Context<'_>, body: &mut Body, key: &[u8]) -> Result<Option<Bytes>, Halt> {
        match self.in_ends(context, body, key)? {
            Some((end, _, found)) => Ok(found.ok().map(|index| end.bytes().slice_ref(end.cell(index)))),
            None => self.find(context, body, key),
        }
    }

    /// Searches `front` or `back`, if the key belongs there.
    fn in_ends(&self, context: &mut Context<'_>, body: &Body, key: &[u8]) -> Result<Option<Located>, Halt> {
        let mut is_beside = |end: &Page, index| compare(context, body, end, index, key);
        let (end, first) = match (self.front.count(), self.back.count()) {
            (_, 1..) if is_beside(&self.back, 0)?.is_le() => (&self.back, self.middle_ranks().end),
            (count @ 1.., _) if is_beside(&self.front, count - 1)?.is_ge() => (&self.front, 0),
            _ => return Ok(None),
        };
        Ok(Some((end.clone(), first, search_leaf(context, body, end, key)?)))
    }

    /// Returns the cell of a key in or below the root: from the highest patch that has the key, or else from its leaf.
    fn find(&self, context: &mut Context<'_>, body: &mut Body, key: &[u8]) -> Result<Option<Bytes>, Halt> {
        let (mut below, mut guess) = (None, (self.shape == Shape::Hashed).then(|| Guess::at_root(key)));
        for height in (1..=self.height).rev() {
            let page = below.as_ref().unwrap_or(&self.root);
            let layout = page.layout();
            let likely = guess.map(|guess| guess.cell_in(layout, height));
            let index = search_inner(context, body, page, height, key, likely)?;
            let child = Child::of(layout.cell(index));
            guess = guess.map(|guess| guess.below(layout, index));
            load_lines(child.patch);
            if let Some(change) = Patch(child.patch).change_of(key) {
                return Ok((change.growth >= 0).then(|| page.bytes().slice_ref(change.cell)));
            }
            below = Some(body.page(context, child.row)?);
        }
        let leaf = below.as_ref().unwrap_or(&self.root);
        let found =
            search_from(0..leaf.count(), guess.map(|guess| guess.cell_in(leaf.layout(), 0)), |index| {
                compare(context, body, leaf, index, key)
            })?;
        Ok(found.ok().map(|index| leaf.bytes().slice_ref(leaf.cell(index))))
    }

    /// Searches the leaf for a key in or below the root.
    fn locate(&self, context: &mut Context<'_>, body: &mut Body, key: &[u8]) -> Result<Located, Halt> {
        let (middle, mut page, mut patch) = (self.middle_ranks(), self.root.clone(), Vec::new());
        let (mut first, mut elements) = (middle.start, self.middle);
        for height in (1..=self.height).rev() {
            let mut children = Patch(&patch).divide(&page);
            let index = search_inner(context, body, &page, height, key, None)?;
            load_lines(page.cell(index));
            first = children
                .by_ref()
                .take(index)
                .fold(first, |sum, (child, _)| sum.saturating_add(child.elements));
            let (child, part) = children.next().unwrap_or_default();
            elements = child.elements;
            drop(children);
            (page, patch) = (body.page(context, child.row)?, Patch(child.patch).merge(part));
        }
        let leaf = with_patch(context, page, 0, Patch(&patch), elements)?;
        if first.saturating_add(elements) > middle.end {
            return Err(damaged(context, WRONG_COUNT));
        }
        let found = search_leaf(context, body, &leaf, key)?;
        Ok((leaf, first, found))
    }
}

/// Returns the cell of a stored inner page below which a key belongs.
fn search_inner(
    context: &mut Context<'_>,
    body: &mut Body,
    page: &Page,
    height: u8,
    key: &[u8],
    likely: Option<usize>,
) -> Result<usize, Halt> {
    let start = &key[..key.len().min(sizes().separator)];
    let layout = page.layout();
    let found = search_from(1..layout.count(), likely, |index| {
        let order = order_of(Child::separator_of(layout.cell(index)), start);
        if order.is_ne() || start.len() < sizes().separator {
            return Ok(order);
        }
        compare_first(context, body, page, height, index, key)
    })?;
    Ok(found.unwrap_or_else(|next| next - 1))
}

/// Compares the first key below a cell with `key`.
#[cold]
fn compare_first(
    context: &mut Context<'_>,
    body: &mut Body,
    page: &Page,
    height: u8,
    index: usize,
    key: &[u8],
) -> Result<Ordering, Halt> {
    let (leaf, at) =
        descend(context, body, page, height, page.cells(0..index).map(Child::elements_of).sum(), false)?;
    compare(context, body, &leaf, at, key)
}

fn search_leaf(
    context: &mut Context<'_>,
    body: &Body,
    leaf: &Page,
    key: &[u8],
) -> Result<Result<usize, usize>, Halt> {
    load_lines(leaf.bytes());
    search_from(0..leaf.count(), None, |index| compare(context, body, leaf, index, key))
}
