//! Changes of a tree. Each replaces a range of ranks with new cells.

use std::ops::Range;

use super::page::{Child, LONG_KEY, LONG_VALUE, Page, Part, Slack, leaf_header, put_number};
use super::patch::page_below;
use super::{Body, Shape, Step, Tree, WRONG_COUNT, parts, sizes};
use crate::arguments::Halt;
use crate::execute::Context;
use crate::head::damaged;

impl Tree {
    /// Inserts an element so that it has this rank.
    pub(crate) fn insert_at(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        rank: u64,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Halt> {
        self.write(context, body, rank..rank, key, value)
    }

    /// Replaces the element at a rank below the length.
    pub(crate) fn replace_at(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        rank: u64,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Halt> {
        let long = self.long_rows(context, body, rank..rank + 1)?;
        self.write(context, body, rank..rank + 1, key, value)?;
        long.into_iter().for_each(|row| body.delete(row));
        Ok(())
    }

    /// Removes those of the ranks that exist. The trees in the values of a nested tree must be cleared before.
    pub(crate) fn remove_range(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        ranks: Range<u64>,
    ) -> Result<(), Halt> {
        let ranks = ranks.start..ranks.end.min(self.len());
        if ranks.is_empty() {
            return Ok(());
        }
        let long = self.long_rows(context, body, ranks.clone())?;
        if self.uses_ends() && ranks.end - ranks.start == 1 {
            self.refill_end(context, body, ranks.start)?;
        }
        let (middle, len) = (self.middle_ranks(), self.len());
        let [front, inside, back] =
            [0..middle.start, middle.clone(), middle.end..len].map(|part| within(&ranks, part));
        for (end, ranks) in [(&mut self.front, front), (&mut self.back, back)] {
            if !ranks.is_empty() {
                *end = end.with(indexes(ranks), &[]);
            }
        }
        if !inside.is_empty() {
            self.splice(context, body, inside, &[])?;
        }
        long.into_iter().for_each(|row| body.delete(row));
        Ok(())
    }

    fn uses_ends(&self) -> bool {
        self.shape == Shape::Ordered && self.height > 0
    }

    /// Puts an element in the place of no or one rank.
    fn write(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        ranks: Range<u64>,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Halt> {
        let (middle, len) = (self.middle_ranks(), self.len());
        if ranks.end > len {
            return Err(damaged(context, WRONG_COUNT));
        }
        let cell = self.new_cell(body, key, value);
        let is_front = ranks.start < middle.start || (self.uses_ends() && ranks.end == 0);
        let is_back = ranks.end > middle.end || (self.uses_ends() && ranks.start == len);
        let (end, part, spill_at) = match (is_front, is_back) {
            (true, _) => (&mut self.front, 0..middle.start, 0),
            (_, true) => (&mut self.back, middle.end..len, self.middle),
            _ => return self.splice(context, body, within(&ranks, middle), &[&cell]),
        };
        *end = end.with(indexes(within(&ranks, part)), &[&cell]);
        if end.size() <= sizes().end {
            return Ok(());
        }
        let full = std::mem::take(end);
        self.splice(context, body, spill_at..spill_at, &full.all().collect::<Vec<_>>())
    }

    fn new_cell(&mut self, body: &mut Body, key: &[u8], value: &[u8]) -> Vec<u8> {
        let limit = sizes().element;
        let mut cell = Vec::with_capacity(16 + limit.min(key.len() + value.len()));
        cell.extend_from_slice(&[0, 0]);
        let mut flags = 0;
        if key.len() > limit {
            flags |= LONG_KEY;
            cell.extend_from_slice(&key[..sizes().prefix]);
            put_number(&mut cell, body.put_long(key));
        } else {
            cell.extend_from_slice(key);
        }
        let key_bytes = cell.len() - 2;
        if key_bytes + value.len() > limit && value.len() > size_of::<u64>() {
            flags |= LONG_VALUE;
            put_number(&mut cell, body.put_long(value));
        } else {
            cell.extend_from_slice(value);
        }
        self.has_long |= flags != 0;
        cell[..2].copy_from_slice(&leaf_header(key_bytes, flags));
        cell
    }

    /// Returns the rows of the long keys and values at these ranks. They must outlive their cells, because applying a patch
    /// to a leaf may read its long keys.
    fn long_rows(
        &self,
        context: &mut Context<'_>,
        body: &mut Body,
        ranks: Range<u64>,
    ) -> Result<Vec<u64>, Halt> {
        let (mut cursor, mut rows) = (self.iter(ranks, false), Vec::new());
        while self.has_long
            && let Some(index) = cursor.step(context, body)?
        {
            rows.extend(parts(context, &cursor.leaf, index)?.iter().filter_map(|part| part.row));
        }
        Ok(rows)
    }

    /// If a rank is the first or last one and in a row, moves it and its neighbours into the head, for the next pops.
    fn refill_end(&mut self, context: &mut Context<'_>, body: &mut Body, rank: u64) -> Result<(), Halt> {
        let is_front = rank == 0 && self.front.count() == 0;
        if !is_front && (rank + 1 < self.len() || self.back.count() > 0) {
            return Ok(());
        }
        let (leaf, _) = self.leaf_at(context, body, rank)?;
        // Some room stays, so that a push after a pop does not move the cells back.
        let mut room = sizes().end * 3 / 4;
        let fits = |cell: &&[u8]| room.checked_sub(cell.len() + 2).map(|rest| room = rest).is_some();
        let count = if is_front {
            leaf.all().take_while(fits).count()
        } else {
            leaf.all().rev().take_while(fits).count()
        };
        let Some(others) = self.middle.checked_sub(count as u64).filter(|_| count > 1) else {
            return Ok(());
        };
        if is_front {
            self.front = leaf.with(count..leaf.count(), &[]);
            self.splice(context, body, 0..count as u64, &[])
        } else {
            self.back = leaf.with(0..leaf.count() - count, &[]);
            self.splice(context, body, others..self.middle, &[])
        }
    }

    /// Replaces ranks in and below the root with cells.
    fn splice(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        ranks: Range<u64>,
        new: &[&[u8]],
    ) -> Result<(), Halt> {
        // A tree that grows at one end leaves full pages behind.
        let slack = match ranks {
            _ if ranks.start == self.middle => Slack::Last,
            _ if ranks.end == 0 => Slack::First,
            _ => Slack::Shared,
        };
        let mut edit = Edit { context, body, slack, separator_bytes: self.separator_bytes() };
        let pages = edit.page(&self.root, self.height, ranks, new)?;
        self.replace_root(edit, pages)
    }

    /// Replaces the cell at the end of a path with one that counts `growth` more elements.
    pub(super) fn replace_cell(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        mut path: Vec<Step>,
        cell: &[u8],
        growth: i64,
    ) -> Result<(), Halt> {
        let Some(Step { page: mut old, index }) = path.pop() else { return Ok(()) };
        if !path.is_empty() && old.size_with(index..index + 1, &[cell]) <= sizes().page {
            let mut page = old.with(index..index + 1, &[cell]);
            for step in path.iter().rev() {
                body.put_page(step.child().row, page);
                if growth == 0 {
                    return Ok(());
                }
                page = step.page.with_growth(step.index, growth);
            }
            (self.root, self.middle) = (page, self.middle.saturating_add_signed(growth));
            return Ok(());
        }
        let mut edit = Edit { context, body, slack: Slack::Shared, separator_bytes: self.separator_bytes() };
        let mut pages = old.splice(index..index + 1, &[cell], sizes().page, edit.slack);
        for (step, height) in path.into_iter().rev().zip(1..) {
            let cells = edit.store(pages, height, vec![(step.child().row, old)]);
            pages = edit.splice(&step.page, step.index..step.index + 1, &cells);
            old = step.page;
        }
        self.replace_root(edit, pages)
    }

    /// Puts pages in the place of the root, and adds or removes levels until it is one page within its limit.
    fn replace_root(&mut self, mut edit: Edit<'_, '_>, mut pages: Vec<Page>) -> Result<(), Halt> {
        let root_bytes_max = |height: u8| sizes().root[usize::from(height > 0)];
        while pages.len() > 1 || pages.first().is_some_and(|page| page.size() > root_bytes_max(self.height)) {
            let cells = edit.store(pages, self.height, Vec::new());
            self.height += 1;
            pages = edit.splice(&Page::default(), 0..0, &cells);
        }
        self.root = pages.pop().unwrap_or_default();
        if self.root.count() == 0 {
            self.height = 0;
        }
        while self.height > 0 && self.root.count() == 1 {
            let row = Child::of(self.root.cell(0)).row;
            let child = page_below(edit.context, edit.body, &self.root, 0)?;
            if child.count() > 1 && child.size() > root_bytes_max(self.height - 1) / 2 {
                break;
            }
            edit.body.delete(row);
            (self.root, self.height) = (child, self.height - 1);
        }
        self.middle = self.root.elements(self.height);
        Ok(())
    }
}

/// Returns the ranks that lie in a part, counted from its start.
fn within(ranks: &Range<u64>, part: Range<u64>) -> Range<u64> {
    let relative = |rank: u64| rank.clamp(part.start, part.end) - part.start;
    relative(ranks.start)..relative(ranks.end)
}

fn indexes(ranks: Range<u64>) -> Range<usize> {
    ranks.start as usize..ranks.end as usize
}

/// One change on its way down the tree.
struct Edit<'e, 'c> {
    context: &'e mut Context<'c>,
    body: &'e mut Body,
    slack: Slack,
    separator_bytes: usize,
}

impl Edit<'_, '_> {
    /// Replaces ranks below a page with cells, and returns the pages that take its place.
    fn page(&mut self, page: &Page, height: u8, ranks: Range<u64>, new: &[&[u8]]) -> Result<Vec<Page>, Halt> {
        let Some(below) = height.checked_sub(1) else {
            if ranks.end > page.count() as u64 {
                return Err(damaged(self.context, WRONG_COUNT));
            }
            return Ok(page.splice(indexes(ranks), new, sizes().page, self.slack));
        };
        let (mut pages, mut rows, mut touched, mut end) = (Vec::new(), Vec::new(), 0..0, 0);
        for (index, cell) in page.all().enumerate() {
            let part = end..end + Child::elements_of(cell);
            end = part.end;
            if end <= ranks.start && index + 1 < page.count() {
                touched = index + 1..index + 1;
                continue;
            }
            let new = if touched.is_empty() { new } else { &[] };
            let (child, inside) = (Child::of(cell), within(&ranks, part));
            if new.is_empty() && inside == (0..child.elements) {
                self.delete(child.row, below)?;
            } else {
                rows.push((child.row, self.body.page(self.context, child.row)?));
                let old = page_below(self.context, self.body, page, index)?;
                pages.extend(self.page(&old, below, inside, new)?);
            }
            touched.end = index + 1;
            if end >= ranks.end {
                break;
            }
        }
        // With its patch, a leaf can need two pages even after a removal.
        let is_only = pages.len() == 1;
        if let ([.., small], []) = (&mut pages[..], new)
            && let Some(row) = self.merge(page, &mut touched, small, is_only)?
        {
            self.body.delete(row);
        }
        let cells = self.store(pages, below, rows);
        // A new value of an existing key changes no inner page.
        if page.cells(touched.clone()).eq(cells.iter().map(Vec::as_slice)) {
            return Ok(vec![page.clone()]);
        }
        Ok(self.splice(page, touched, &cells))
    }

    /// If a page has become small, adds the cells of a neighbour that has few enough, and returns the neighbour's row.
    /// `small` is the last page that takes the place of the `touched` cells of `parent`.
    fn merge(
        &mut self,
        parent: &Page,
        touched: &mut Range<usize>,
        small: &mut Page,
        is_only: bool,
    ) -> Result<Option<u64>, Halt> {
        let bytes_max = sizes().page;
        if small.size() > bytes_max / 4 {
            return Ok(None);
        }
        let next = (touched.end < parent.count()).then_some((touched.end, small.count()));
        let previous = touched.start.checked_sub(1).filter(|_| is_only).map(|index| (index, 0));
        for (index, at) in next.into_iter().chain(previous) {
            let row = Child::of(parent.cell(index)).row;
            let neighbour = page_below(self.context, self.body, parent, index)?;
            if small.size() + neighbour.size() <= bytes_max * 7 / 8 {
                *small = small.with(at..at, &neighbour.all().collect::<Vec<_>>());
                *touched = touched.start.min(index)..touched.end.max(index + 1);
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    fn splice(&self, page: &Page, range: Range<usize>, cells: &[Vec<u8>]) -> Vec<Page> {
        let cells: Vec<&[u8]> = cells.iter().map(Vec::as_slice).collect();
        page.splice(range, &cells, sizes().page, self.slack)
    }

    /// Stores pages in the place of `old` rows, and returns their cells for the parent.
    fn store(&mut self, pages: Vec<Page>, height: u8, mut old: Vec<(u64, Page)>) -> Vec<Vec<u8>> {
        // A full page that gets a new neighbour is often unchanged, and then keeps its row.
        let mut keep = |page: &Page| {
            let same = old.iter().position(|(_, old)| old.bytes() == page.bytes())?;
            Some(old.remove(same).0)
        };
        let pages: Vec<_> = pages.into_iter().map(|page| (keep(&page), page)).collect();
        let mut cells = Vec::with_capacity(pages.len());
        for (kept, page) in pages {
            let row = kept.or_else(|| old.pop().map(|(row, _)| row)).unwrap_or_else(|| self.body.new_row());
            let first = match height {
                0 => Part::both(page.cell(0)).map_or(&[][..], |[key, _]| key.bytes),
                _ => Child::of(page.cell(0)).separator,
            };
            let separator = &first[..first.len().min(self.separator_bytes)];
            cells.push(Child { elements: page.elements(height), row, separator, patch: &[] }.encode());
            if kept.is_none() {
                self.body.put_page(row, page);
            }
        }
        old.into_iter().for_each(|(row, _)| self.body.delete(row));
        cells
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
