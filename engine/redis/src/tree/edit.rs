//! Changes by rank, and their way through the two ends and the root of a tree.

use std::ops::Range;

use super::body::ROW_OVERHEAD_BYTES;
use super::page::{LONG_KEY, LONG_VALUE, Slack, leaf_header, put_number};
use super::patch::Patch;
use super::rewrite::{Rewrite, is_due};
use super::{Body, Shape, Tree, WRONG_COUNT, parts, sizes};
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

    /// Fills an empty tree with these keys and values, in their order. That is several times faster than inserting them.
    pub(crate) fn fill(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        elements: impl Iterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<(), Halt> {
        const LEAVES_AT_ONCE: usize = 8;
        assert!(self.is_empty(), "the elements would come before those in `back`");
        let (mut elements, mut cells, mut bytes) = (elements.peekable(), Vec::new(), 0);
        while let Some((key, value)) = elements.next() {
            let cell = self.new_cell(body, key.as_ref(), value.as_ref());
            body.count_memory(context)?;
            bytes += cell.len() + size_of::<u16>();
            cells.push(cell);
            if bytes >= LEAVES_AT_ONCE * sizes().leaf || elements.peek().is_none() {
                let new: Vec<_> = cells.iter().map(Vec::as_slice).collect();
                self.splice(context, body, self.middle..self.middle, &new)?;
                cells.clear();
                bytes = 0;
            }
        }
        Ok(())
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
        delete_rows(context, body, long)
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
        delete_rows(context, body, long)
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
        body.count_memory(context)?;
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

    /// Returns the rows of the long keys and values at these ranks.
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
            for row in parts(context, cursor.leaf.cell(index))?.iter().filter_map(|part| part.row) {
                context.hold(ROW_OVERHEAD_BYTES)?;
                rows.push(row);
            }
        }
        Ok(rows)
    }

    /// If a rank is the first or last one and in a row, moves it and its neighbours into the head, for the next pops.
    fn refill_end(&mut self, context: &mut Context<'_>, body: &mut Body, rank: u64) -> Result<(), Halt> {
        let is_front = rank == 0 && self.front.count() == 0;
        if !is_front && (rank + 1 < self.len() || self.back.count() > 0) {
            return Ok(());
        }
        let (leaf, _) = self.leaf_at(context, body, rank, false)?;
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
        let mut rewrite = Rewrite { context, body, shape: self.shape, slack };
        let pages = rewrite.splice(&self.root, self.height, ranks, new)?;
        (self.root, self.height) = rewrite.root(pages, self.height)?;
        self.middle = self.root.elements(self.height);
        body.count_memory(context)
    }

    /// Adds changes to the patches of the root, which must be an inner page.
    pub(super) fn amend(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Body,
        patch: Patch<'_>,
    ) -> Result<(), Halt> {
        self.root = patch.apply_to_inner(&self.root);
        if self.root.layout().iter().any(|cell| is_due(cell, self.shape)) {
            let mut rewrite = Rewrite { context, body, shape: self.shape, slack: Slack::Shared };
            let pages = rewrite.settle(self.root.clone(), self.height, Slack::Last)?;
            (self.root, self.height) = rewrite.root(pages, self.height)?;
            body.count_memory(context)?;
        }
        self.middle = self.root.elements(self.height);
        Ok(())
    }
}

/// Deletes the rows that [`Tree::long_rows`] has returned and counted.
fn delete_rows(context: &mut Context<'_>, body: &mut Body, rows: Vec<u64>) -> Result<(), Halt> {
    rows.into_iter().try_for_each(|row| {
        context.release(ROW_OVERHEAD_BYTES)?;
        body.delete(row);
        body.count_memory(context)
    })
}

/// Returns the ranks that lie in a part, counted from its start.
pub(super) fn within(ranks: &Range<u64>, part: Range<u64>) -> Range<u64> {
    let relative = |rank: u64| rank.clamp(part.start, part.end) - part.start;
    relative(ranks.start)..relative(ranks.end)
}

pub(super) fn indexes(ranks: Range<u64>) -> Range<usize> {
    ranks.start as usize..ranks.end as usize
}
