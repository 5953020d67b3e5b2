//! Rewrites pages from the top down: for a change by rank, or to move full patches.
//!
//! A page is always rewritten together with the patch in its cell, so that cell's patch is empty afterwards.
//!
//! Invariant: in a stored page and in the root, every cell counts an element, and no patch is full.

use std::ops::Range;

use super::edit::{indexes, within};
use super::page::{Child, Load, PAGE_BYTES_MAX, Page, Part, Slack};
use super::patch::Patch;
use super::{Body, Shape, WRONG_COUNT, sizes, with_patch};
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;

/// True if the patch of a cell must move down. The second limit frees the pages of elements that were nearly all removed.
#[inline]
pub(super) fn is_due(cell: &[u8], shape: Shape) -> bool {
    let max = sizes().patch_of(shape);
    cell.len() as u64 > (Child::elements_of(cell) * 8).min(max as u64) && has_due_patch(cell, max)
}

#[inline(never)]
fn has_due_patch(cell: &[u8], max: usize) -> bool {
    let Child { elements, patch, .. } = Child::of(cell);
    let hides_most = || Patch(patch).filter(|change| change.growth < 0).count() as u64 > elements;
    patch.len() > max || (elements * 8 < patch.len() as u64 && hides_most())
}

fn root_load(height: u8) -> Load {
    if height == 0 { Load::Bytes(sizes().root_leaf) } else { Load::Cells(sizes().root_cells) }
}

/// True if a page should be merged with a neighbour.
fn is_small(page: &Page, limit: Load) -> bool {
    limit.of(page) <= limit.max() / 4
}

/// Returns the cell that points to a page, without a patch.
fn cell_for(page: &Page, height: u8, row: u64, elements: u64) -> Vec<u8> {
    let first = match height {
        0 => Part::both(page.cell(0)).map_or(&[][..], |[key, _]| key.bytes),
        _ => Child::of(page.cell(0)).separator,
    };
    let (separator, mut cell) = (&first[..first.len().min(sizes().separator)], Vec::with_capacity(64));
    Child { elements, row, separator, patch: &[] }.put(&mut cell);
    cell
}

/// One change on its way down a tree. A `height` is that of the page or pages beside it.
pub(super) struct Rewrite<'r, 'c> {
    pub(super) context: &'r mut Context<'c>,
    pub(super) body: &'r mut Body,
    pub(super) shape: Shape,
    /// For the pages at the end of the tree where a change by rank is made.
    pub(super) slack: Slack,
}

/// Adjacent children of a page, and what takes their place.
#[derive(Default)]
struct Replacement {
    cells: Range<usize>,
    /// The rows that may be used again, with their stored pages.
    rows: Vec<(u64, Page)>,
    pages: Vec<Page>,
    has_shrunk: bool,
}

impl Rewrite<'_, '_> {
    /// Replaces ranks below a page with cells, and returns the pages that take its place.
    pub(super) fn splice(
        &mut self,
        page: &Page,
        height: u8,
        ranks: Range<u64>,
        new: &[&[u8]],
    ) -> Result<Vec<Page>, Halt> {
        let Some(below) = height.checked_sub(1) else {
            if ranks.end > page.count() as u64 {
                return Err(damaged(self.context, WRONG_COUNT));
            }
            return self.settle(page.with(indexes(ranks), new), 0, self.slack);
        };
        let (mut done, mut end) = (Replacement { has_shrunk: new.is_empty(), ..Replacement::default() }, 0);
        for (index, cell) in page.all().enumerate() {
            let part = end..end + Child::elements_of(cell);
            end = part.end;
            if end <= ranks.start && index + 1 < page.count() {
                done.cells = index + 1..index + 1;
                continue;
            }
            let new = if done.cells.is_empty() { new } else { &[] };
            let (child, inside) = (Child::of(cell), within(&ranks, part));
            if new.is_empty() && inside == (0..child.elements) {
                self.delete(child.row, below)?;
            } else {
                let stored = self.body.page(self.context, child.row)?;
                done.rows.push((child.row, stored.clone()));
                let old = with_patch(self.context, stored, below, Patch(child.patch), child.elements)?;
                done.pages.extend(self.splice(&old, below, inside, new)?);
            }
            done.cells.end = index + 1;
            if end >= ranks.end {
                break;
            }
        }
        let page = self.replace(page, below, done)?;
        self.settle(page, height, self.slack)
    }

    /// Moves the patches of a page that are due, and returns the pages that take its place.
    ///
    /// `slack` must be [`Slack::Shared`] unless the page is at that end of the whole tree. A full page in the middle could
    /// otherwise be split again and again, and add a level each time.
    pub(super) fn settle(&mut self, page: Page, height: u8, slack: Slack) -> Result<Vec<Page>, Halt> {
        Ok(self.move_patches(page, height, slack)?.split(self.load(height), slack))
    }

    /// Like [`Self::settle`], but the result may be too large.
    fn move_patches(&mut self, mut page: Page, height: u8, slack: Slack) -> Result<Page, Halt> {
        let mut settled = 0;
        while let Some(below) = height.checked_sub(1)
            && let Some(offset) =
                { page.cells(settled..page.count()).position(|cell| is_due(cell, self.shape)) }
        {
            let index = settled + offset;
            let child = Child::of(page.cell(index));
            let (stored, patch) = (self.body.page(self.context, child.row)?, Patch(child.patch));
            let is_last = matches!(slack, Slack::Last) && index + 1 == page.count();
            let appends = is_last && (below > 0 || patch.follows(&stored));
            let (limit, slack) = (self.load(below), if appends { Slack::Last } else { Slack::Shared });
            let patched = with_patch(self.context, stored.clone(), below, patch, child.elements)?;
            let patched = self.move_patches(patched, below, slack)?;
            let has_shrunk = patched.count() < stored.count();
            // Most pages are neither split nor merged.
            if limit.of(&patched) <= limit.max() && !(has_shrunk && is_small(&patched, limit)) {
                let cell = cell_for(&patched, below, child.row, child.elements);
                if patched.bytes() != stored.bytes() {
                    self.body.put_page(child.row, patched);
                }
                (page, settled) = (page.with_cell(index, &cell), index + 1);
                continue;
            }
            let (rows, pages) = (vec![(child.row, stored)], patched.split(limit, slack));
            let done = Replacement { cells: index..index + 1, rows, pages, has_shrunk };
            (page, settled) = (self.replace(&page, below, done)?, 0);
        }
        Ok(page)
    }

    /// Returns a root and its height, in place of these pages. Adds or removes levels until it is within its limit.
    pub(super) fn root(&mut self, pages: Vec<Page>, height: u8) -> Result<(Page, u8), Halt> {
        let (mut root, mut height) = self.add_levels(pages, height);
        while let (Some(below), 1) = (height.checked_sub(1), root.count()) {
            let child = Child::of(root.cell(0));
            let (stored, limit) = (self.body.page(self.context, child.row)?, root_load(below));
            if stored.count() > 1 && limit.of(&stored) > limit.max() / 2 {
                break;
            }
            let patched = with_patch(self.context, stored, below, Patch(child.patch), child.elements)?;
            self.body.delete(child.row);
            let pages = self.settle(patched, below, Slack::Shared)?;
            (root, height) = self.add_levels(pages, below);
            if height > below {
                break;
            }
        }
        Ok((root, height))
    }

    fn add_levels(&mut self, mut pages: Vec<Page>, mut height: u8) -> (Page, u8) {
        let is_full = |page: &Page, limit: Load| limit.of(page) > limit.max();
        while pages.len() > 1 || pages.first().is_some_and(|page| is_full(page, root_load(height))) {
            let parent =
                self.store(&Page::default(), height, Replacement { pages, ..Replacement::default() });
            height += 1;
            pages = parent.split(self.load(height), self.slack);
        }
        pages.pop().map_or((Page::default(), 0), |root| (root, height))
    }

    /// Like [`Self::store`]. If the last new page has become small, it first takes the cells of a neighbour that has few enough.
    fn replace(&mut self, parent: &Page, height: u8, mut done: Replacement) -> Result<Page, Halt> {
        let limit = self.load(height);
        let Some(small) = done.pages.pop_if(|last| done.has_shrunk && is_small(last, limit)) else {
            return Ok(self.store(parent, height, done));
        };
        let next = (done.cells.end < parent.count()).then_some((done.cells.end, small.count()));
        // With its patch, a page can need two even after a removal.
        let previous =
            done.cells.start.checked_sub(1).filter(|_| done.pages.is_empty()).map(|index| (index, 0));
        for (index, at) in next.into_iter().chain(previous) {
            let child = Child::of(parent.cell(index));
            let stored = self.body.page(self.context, child.row)?;
            let neighbour = with_patch(self.context, stored, height, Patch(child.patch), child.elements)?;
            if limit.of(&small) + limit.of(&neighbour) <= limit.max() * 7 / 8
                && small.size() + neighbour.size() <= PAGE_BYTES_MAX
            {
                self.body.delete(child.row);
                let merged = small.with(at..at, &neighbour.all().collect::<Vec<_>>());
                done.pages.extend(self.settle(merged, height, Slack::Shared)?);
                done.cells = done.cells.start.min(index)..done.cells.end.max(index + 1);
                return Ok(self.store(parent, height, done));
            }
        }
        done.pages.push(small);
        Ok(self.store(parent, height, done))
    }

    /// Stores new pages of this height, and returns a copy of their parent that points to them.
    fn store(&mut self, parent: &Page, height: u8, done: Replacement) -> Page {
        let Replacement { cells: replaced, rows: mut old, pages, .. } = done;
        // A full page that gets a new neighbour is often unchanged, and then keeps its row.
        let mut keep = |page: &Page| {
            let same = old.iter().position(|(_, old)| old.bytes() == page.bytes())?;
            Some(old.remove(same).0)
        };
        let pages: Vec<_> = pages.into_iter().map(|page| (keep(&page), page)).collect();
        let mut cells = Vec::with_capacity(pages.len());
        for (kept, page) in pages {
            let row = kept.or_else(|| old.pop().map(|(row, _)| row)).unwrap_or_else(|| self.body.new_row());
            cells.push(cell_for(&page, height, row, page.elements(height)));
            if kept.is_none() {
                self.body.put_page(row, page);
            }
        }
        old.into_iter().for_each(|(row, _)| self.body.delete(row));
        parent.with(replaced, &cells.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    fn load(&self, height: u8) -> Load {
        match (height, self.shape) {
            (0, _) => Load::Bytes(sizes().leaf),
            (_, Shape::Hashed) => Load::Cells(sizes().hashed_cells),
            _ => Load::Cells(sizes().cells),
        }
    }

    /// Deletes a page and all pages below it.
    fn delete(&mut self, row: u64, height: u8) -> Result<(), Halt> {
        if height > 0 {
            let page = self.body.page(self.context, row)?;
            page.all().try_for_each(|cell| self.delete(Child::of(cell).row, height - 1))?;
        }
        self.body.delete(row);
        Ok(())
    }
}
