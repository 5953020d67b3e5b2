//! Patches: changes that wait in the cell of an inner page, for the pages below it.
//!
//! Random changes of a large tree would each rewrite a path of pages that are not in the CPU's cache. So a change by key only
//! enters a patch in the root. A full patch moves one level down, where it is divided among the cells; from the lowest
//! level, it enters its leaf. A page is therefore rewritten once for many changes, as in a Bε-tree.
//!
//! ```text
//!   patch    changes, in key order
//!   change   length of the cell << 2 | ADDS | REMOVES: u16 | the cell for a leaf; only a key with REMOVES
//! ```
//!
//! Invariants:
//! - The elements below a cell are those of its child with the patch applied, and the cell counts these.
//! - A higher patch is newer than a lower one.
//! - The key of a change is shorter than a separator can be, so separators and prefixes decide all of its comparisons.
//! - A patch neither adds nor hides a long key or value, so it owns no row.

use std::cmp::Ordering;

use super::order_of;
use super::page::{Builder, Child, Page, leaf_header};
use crate::prefetch::load_line;

const ADDS: u16 = 1;
const REMOVES: u16 = 2;

/// A change in a patch.
#[derive(Clone, Copy)]
pub(super) struct Change<'p> {
    /// 1 adds a key, 0 replaces its value, and -1 removes it.
    pub(super) growth: i64,
    pub(super) cell: &'p [u8],
}

impl<'p> Change<'p> {
    #[inline]
    fn key(self) -> &'p [u8] {
        key_in(self.cell)
    }

    /// Returns the header with which this replaces an older change of its key, if anything remains of the two.
    #[inline]
    fn header_after(self, older: Option<Change<'_>>) -> Option<[u8; 2]> {
        let growth = self.growth + older.map_or(0, |older| older.growth);
        // The pages below have never had a key that was added and removed.
        (self.growth >= 0 || growth != 0).then(|| header(growth, self.cell.len()))
    }
}

/// Returns the key of a leaf's cell; a long key begins with its prefix. A damaged cell shows in the count of its leaf.
#[inline]
fn key_in(cell: &[u8]) -> &[u8] {
    let Some((header, rest)) = cell.split_first_chunk() else { return &[] };
    rest.get(..usize::from(u16::from_le_bytes(*header) >> 2)).unwrap_or(rest)
}

#[inline]
fn header(growth: i64, cell_bytes: usize) -> [u8; 2] {
    let flags = u16::from(growth > 0) * ADDS + u16::from(growth < 0) * REMOVES;
    ((cell_bytes as u16) << 2 | flags).to_le_bytes()
}

/// Returns the bytes of a change that precede its key and value.
#[inline]
pub(super) fn change_start(key: &[u8], value: &[u8], growth: i64) -> [u8; 4] {
    let ([a, b], [c, d]) = (header(growth, 2 + key.len() + value.len()), leaf_header(key.len(), 0));
    [a, b, c, d]
}

/// The changes in a patch. Damaged bytes end them.
#[derive(Clone, Copy, Default)]
pub(super) struct Patch<'p>(pub(super) &'p [u8]);

impl<'p> Iterator for Patch<'p> {
    type Item = Change<'p>;

    #[inline]
    fn next(&mut self) -> Option<Change<'p>> {
        let (header, rest) = self.0.split_first_chunk()?;
        let header = u16::from_le_bytes(*header);
        let cell;
        (cell, self.0) = rest.split_at_checked(usize::from(header >> 2))?;
        Some(Change { growth: i64::from(header & ADDS != 0) - i64::from(header & REMOVES != 0), cell })
    }
}

impl<'p> Patch<'p> {
    /// Splits off the changes of the keys below this one. Also returns true if the next change has the key.
    #[inline(always)]
    fn take_below(&mut self, key: &[u8]) -> (Patch<'p>, bool) {
        let (all, mut at) = (self.0, 0);
        // Most of the time for a large tree goes into this loop. The first 8 bytes of the keys usually decide.
        if let Some(start) = key.first_chunk().map(|start| u64::from_be_bytes(*start)) {
            while let Some(&[a, b, c, d, first @ ..]) = all.get(at..).and_then(<[u8]>::first_chunk::<12>)
                && u16::from_le_bytes([c, d]) >> 2 >= 8
            {
                match u64::from_be_bytes(first).cmp(&start) {
                    Ordering::Less => at += 2 + usize::from(u16::from_le_bytes([a, b]) >> 2),
                    Ordering::Equal => break,
                    Ordering::Greater => return (self.take_bytes(at), false),
                }
            }
        }
        let (at, is_next) = if at < all.len() { Patch(all).search_from(at, key) } else { (all.len(), false) };
        (self.take_bytes(at), is_next)
    }

    /// Returns the offset of the first change from `at` that is not below a key, and true if it has the key.
    #[inline(never)]
    fn search_from(self, mut at: usize, key: &[u8]) -> (usize, bool) {
        for change in Patch(&self.0[at..]) {
            match order_of(change.key(), key) {
                Ordering::Less => at += 2 + change.cell.len(),
                order => return (at, order.is_eq()),
            }
        }
        (at, false)
    }

    #[inline]
    fn take_bytes(&mut self, count: usize) -> Patch<'p> {
        let first;
        (first, self.0) = self.0.split_at(count);
        Patch(first)
    }

    #[inline]
    pub(super) fn change_of(mut self, key: &[u8]) -> Option<Change<'p>> {
        if self.take_below(key).1 { self.next() } else { None }
    }

    #[inline]
    fn growth(self) -> i64 {
        self.map(|change| change.growth).sum()
    }

    /// Returns a patch that has the effect of this one and then the newer one.
    #[inline]
    pub(super) fn merge(mut self, newer: Patch<'_>) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.0.len() + newer.0.len());
        for change in newer {
            let (below, is_next) = self.take_below(change.key());
            out.extend_from_slice(below.0);
            if let Some(header) = change.header_after(if is_next { self.next() } else { None }) {
                out.extend_from_slice(&header);
                out.extend_from_slice(change.cell);
            }
        }
        out.extend_from_slice(self.0);
        out
    }

    /// Returns the cells of an inner page, each with its part of this patch. Their counts include that part.
    pub(super) fn divide<'c>(mut self, page: &'c Page) -> impl Iterator<Item = (Child<'c>, Patch<'p>)> {
        // Each cell begins in another line of the CPU's cache.
        page.layout().iter().filter_map(Child::separator_start).for_each(load_line);
        let mut children = page.all().map(Child::of).peekable();
        std::iter::from_fn(move || {
            let child = children.next()?;
            let part = match children.peek() {
                Some(next) => self.take_below(next.separator).0,
                None => self,
            };
            let elements = child.elements.saturating_add_signed(part.growth());
            Some((Child { elements, ..child }, part))
        })
    }

    /// Returns a copy of an inner page whose patches include this one. Some cells may then count no element.
    pub(super) fn apply_to_inner(mut self, page: &Page) -> Page {
        let layout = page.layout();
        let (old, mut cells) = (layout.span(0..layout.count()), layout.iter());
        let mut out = Builder::new(layout.count(), page.size() + self.0.len());
        // The bytes between two changes are copied at once, across the cells.
        let (mut copied, mut end, mut next_cell, mut next) = (0, 0, cells.next(), self.next());
        while let Some(cell) = std::mem::replace(&mut next_cell, cells.next()) {
            let limit = next_cell.map(Child::separator_of);
            let belongs =
                |change: &Change<'_>| limit.is_none_or(|limit| order_of(change.key(), limit).is_lt());
            let start = out.len() + end - copied;
            end += cell.len();
            if let Some(mut change) = next.filter(belongs) {
                let (mut older, mut growth) = (Patch(Child::of(cell).patch), 0);
                loop {
                    let is_next = older.take_below(change.key()).1;
                    out.extend(&old[copied..end - older.0.len()]);
                    if let Some(header) = change.header_after(if is_next { older.next() } else { None }) {
                        out.extend(&header);
                        out.extend(change.cell);
                    }
                    (copied, growth, next) = (end - older.0.len(), growth + change.growth, self.next());
                    let Some(another) = next.filter(belongs) else { break };
                    change = another;
                }
                Child::set_elements(
                    &mut out.cells_mut()[start..],
                    Child::elements_of(cell).saturating_add_signed(growth),
                );
            }
            out.end_cell(end - copied);
        }
        out.extend(&old[copied..]);
        out.finish()
    }

    /// Returns a copy of a leaf with these changes; `None` unless it has `count` cells.
    pub(super) fn apply_to_leaf(self, leaf: &Page, count: u16) -> Option<Page> {
        let layout = leaf.layout();
        let (old, mut cells) = (layout.span(0..layout.count()), layout.iter());
        let mut out = Builder::new(count.into(), leaf.size() + self.0.len());
        let (mut copied, mut next) = (0, cells.next());
        for change in self {
            let (key, mut kept) = (change.key(), 0);
            // The changes are spread over the leaf, so the next one is near.
            while let Some(cell) = next.filter(|cell| order_of(key_in(cell), key).is_lt()) {
                (kept, next) = (kept + cell.len(), cells.next());
                out.end_cell(kept);
            }
            out.extend(&old[copied..copied + kept]);
            copied += kept;
            if change.growth >= 0 {
                out.push(change.cell);
            }
            if let Some(replaced) = next.filter(|cell| order_of(key_in(cell), key).is_eq()) {
                (copied, next) = (copied + replaced.len(), cells.next());
            }
        }
        let mut kept = 0;
        for cell in next.into_iter().chain(cells) {
            kept += cell.len();
            out.end_cell(kept);
        }
        out.extend(&old[copied..]);
        out.finish_exactly()
    }

    /// True if all changes come after the keys of a leaf.
    pub(super) fn follows(mut self, leaf: &Page) -> bool {
        self.next().zip(leaf.all().next_back()).is_some_and(|(first, last)| key_in(last) < first.key())
    }
}
