//! Access by key, and the patches that make its changes cheap.
//!
//! Random changes of a large tree would each rewrite a whole leaf. So the cell of a leaf in its parent holds a **patch**:
//! the latest changes of that leaf, in key order. Parents are few, so they stay in memory and are seldom stored. A leaf is
//! rewritten when its patch is full, or by a change by rank.
//!
//! Invariants:
//! - The elements of a leaf are those of its row with its patch applied. All counts include the patches.
//! - A patch neither adds nor hides a long key or value, so it owns no row.
//! - A separator is at most the first key below it. A patch may have removed the key that it came from.

use bytes::Bytes;

use super::page::{Child, Page, Piece, REMOVED, leaf_header};
use super::{Body, Shape, Step, Tree, WRONG_COUNT, bisect, compare, order_of, parts, search_leaf, sizes};
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;

impl Tree {
    /// Returns the value of a key.
    pub(crate) fn get(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<Option<Bytes>, Halt> {
        let Some((page, index)) = self.cell_of(context, body, key)? else { return Ok(None) };
        let [_, value] = parts(context, &page, index)?;
        body.whole(context, &page, value).map(Some)
    }

    pub(crate) fn contains(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<bool, Halt> {
        self.cell_of(context, body, key).map(|found| found.is_some())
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
    /// if no value of the tree exceeds 8 bytes. Most changes then read no leaf.
    pub(crate) fn change(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
        value: Option<&[u8]>,
        exists: Option<bool>,
    ) -> Result<bool, Halt> {
        let is_short = key.len() + value.map_or(0, <[u8]>::len) <= sizes().patch / 2;
        // With fewer levels, the leaves are as few as their parents would be.
        let has_patches = self.height > 1 && self.shape != Shape::Nested;
        if is_short && has_patches && self.in_ends(context, body, key)?.is_none() {
            let (path, existed, has_row) = match exists {
                Some(existed) => (self.path(context, body, key)?, existed, false),
                None => match self.find(context, body, key)? {
                    (path, Some((page, index))) => {
                        (path, true, parts(context, &page, index)?[1].row.is_some())
                    }
                    (path, None) => (path, false, false),
                },
            };
            if value.is_none() && !existed {
                return Ok(false);
            }
            if !has_row && self.amend(context, body, path, (key, value), existed)? {
                return Ok(existed);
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

    fn cell_of(&self, context: &mut Context<'_>, body: &mut Body, key: &[u8]) -> Result<Found, Halt> {
        match self.in_ends(context, body, key)? {
            Some((end, _, found)) => Ok(found.ok().map(|index| (end, index))),
            None => self.find(context, body, key).map(|(_, found)| found),
        }
    }

    /// Looks a key up in and below the root. Returns the path to its leaf, and the leaf or patch with its cell.
    fn find(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        key: &[u8],
    ) -> Result<(Vec<Step>, Found), Halt> {
        let path = self.path(context, body, key)?;
        let leaf = match path.last() {
            None => self.root.clone(),
            Some(parent) => {
                let patch = patch_of(context, &parent.page, parent.index)?;
                if let Ok(index) = search_patch(&patch, key)? {
                    let is_removed = change_of(patch.cell(index)).1;
                    return Ok((path, (!is_removed).then_some((patch, index))));
                }
                body.page(context, parent.child().row)?
            }
        };
        let found = search_leaf(context, body, &leaf, key)?;
        Ok((path, found.ok().map(|index| (leaf, index))))
    }

    /// Adds a change to the patch at the end of a path. Returns false if the leaf must be rewritten instead.
    fn amend(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        path: Vec<Step>,
        (key, value): (&[u8], Option<&[u8]>),
        existed: bool,
    ) -> Result<bool, Halt> {
        let Some(parent) = path.last() else { return Ok(false) };
        let patch = patch_of(context, &parent.page, parent.index)?;
        let replaced = search_patch(&patch, key)?.map_or_else(|at| at..at, |at| at..at + 1);
        let header = leaf_header(key.len(), if value.is_none() { REMOVED } else { 0 });
        let patch = patch.with(replaced, &[&[&header, key, value.unwrap_or_default()].concat()]);
        let (child, growth) = (parent.child(), i64::from(value.is_some()) - i64::from(existed));
        let elements = child.elements.saturating_add_signed(growth);
        // The second limit frees the space of a leaf that has lost most of its elements.
        if patch.size() > sizes().patch || patch.count() as u64 > elements {
            return Ok(false);
        }
        let cell = Child { elements, patch: patch.bytes(), ..child }.encode();
        self.replace_cell(context, body, path, &cell, growth).map(|()| true)
    }
}

/// A page, and the index of a cell in it.
type Found = Option<(Page, usize)>;

/// Returns the page below a cell of an inner page, with its patch applied.
pub(super) fn page_below(
    context: &mut Context<'_>,
    body: &mut Body,
    parent: &Page,
    index: usize,
) -> Result<Page, Halt> {
    let child = Child::of(parent.cell(index));
    let stored = body.page(context, child.row)?;
    if child.patch.is_empty() {
        return Ok(stored);
    }
    let patch = patch_of(context, parent, index)?;
    let (mut pieces, mut next) = (Vec::with_capacity(2 * patch.count() + 1), 0);
    for cell in patch.all() {
        let (key, is_removed) = change_of(cell);
        let found = bisect(next..stored.count(), |index| compare(context, body, &stored, index, key))?;
        pieces.push(Piece::Cells(&stored, next..found.unwrap_or_else(|at| at)));
        pieces.extend((!is_removed).then_some(Piece::Cell(cell)));
        next = found.map_or_else(|at| at, |at| at + 1);
    }
    pieces.push(Piece::Cells(&stored, next..stored.count()));
    let leaf = Page::of(pieces.into_iter());
    let is_valid = leaf.count() > 0 && leaf.count() as u64 == child.elements;
    if is_valid { Ok(leaf) } else { Err(damaged(context, WRONG_COUNT)) }
}

fn patch_of(context: &mut Context<'_>, parent: &Page, index: usize) -> Result<Page, Halt> {
    let bytes = parent.bytes().slice_ref(Child::of(parent.cell(index)).patch);
    Page::decode(bytes).ok_or_else(|| damaged(context, "a patch of a collection is malformed"))
}

/// Returns the key in a cell of a patch, and true if the cell removes it.
fn change_of(cell: &[u8]) -> (&[u8], bool) {
    let Some((header, rest)) = cell.split_first_chunk() else { return (&[], true) };
    let header = u16::from_le_bytes(*header);
    (&rest[..rest.len().min(usize::from(header >> 2))], header & REMOVED != 0)
}

fn search_patch(patch: &Page, key: &[u8]) -> Result<Result<usize, usize>, Halt> {
    bisect(0..patch.count(), |index| Ok(order_of(change_of(patch.cell(index)).0, key)))
}
