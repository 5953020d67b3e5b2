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

use super::page::{Builder, Child, Page, Piece, leaf_header};
use super::{ShortBytes, append, order_of};
use crate::prefetch::load_lines;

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
}

/// Returns the key of a leaf's cell; a long key begins with its prefix. A damaged cell shows in the count of its leaf.
#[inline]
fn key_in(cell: &[u8]) -> &[u8] {
    let Some((header, rest)) = cell.split_first_chunk() else { return &[] };
    rest.get(..usize::from(u16::from_le_bytes(*header) >> 2)).unwrap_or(rest)
}

fn header(growth: i64, cell_bytes: usize) -> [u8; 2] {
    let flags = u16::from(growth > 0) * ADDS + u16::from(growth < 0) * REMOVES;
    ((cell_bytes as u16) << 2 | flags).to_le_bytes()
}

/// Appends a change to a patch.
#[inline]
pub(super) fn put_change(out: &mut ShortBytes, key: &[u8], value: &[u8], growth: i64) {
    let ([a, b], [c, d]) = (header(growth, 2 + key.len() + value.len()), leaf_header(key.len(), 0));
    append(out, &[&[a, b, c, d], key, value]);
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

    pub(super) fn change_of(mut self, key: &[u8]) -> Option<Change<'p>> {
        if self.take_below(key).1 { self.next() } else { None }
    }

    #[inline]
    fn growth(self) -> i64 {
        self.map(|change| change.growth).sum()
    }

    /// Appends a patch that has the effect of this one and then the newer one.
    #[inline]
    pub(super) fn merge(mut self, newer: Patch<'_>, out: &mut Vec<u8>) {
        for change in newer {
            let (below, is_next) = self.take_below(change.key());
            out.extend_from_slice(below.0);
            let older = if is_next { self.next() } else { None };
            let growth = change.growth + older.map_or(0, |older| older.growth);
            // The pages below have never had a key that was added and removed.
            if change.growth >= 0 || growth != 0 {
                out.extend_from_slice(&header(growth, change.cell.len()));
                out.extend_from_slice(change.cell);
            }
        }
        out.extend_from_slice(self.0);
    }

    /// Returns the cells of an inner page, each with its part of this patch. Their counts include that part.
    pub(super) fn divide<'c>(mut self, page: &'c Page) -> impl Iterator<Item = (Child<'c>, Patch<'p>)> {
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
        let (count, mut copied) = (page.count(), 0);
        let mut out = Builder::new(count, page.size() + self.0.len());
        load_lines(page.bytes());
        for index in 0..count {
            let part = match index + 1 {
                _ if self.0.is_empty() => break,
                next if next < count => self.take_below(Child::of(page.cell(next)).separator).0,
                _ => self,
            };
            if part.0.is_empty() {
                continue;
            }
            let child = Child::of(page.cell(index));
            // This copies the unchanged cells before the child too.
            out.copy_and_change(page, copied..index, child.patch.len(), |out, start| {
                Child::set_elements(&mut out[start..], child.elements.saturating_add_signed(part.growth()));
                Patch(child.patch).merge(part, out);
            });
            copied = index + 1;
        }
        out.copy(page, copied..count);
        out.finish()
    }

    /// Returns a copy of a leaf with these changes.
    pub(super) fn apply_to_leaf(self, leaf: &Page) -> Page {
        load_lines(leaf.bytes());
        let (mut pieces, mut next) = (Vec::with_capacity(self.0.len() / 8), 0);
        for change in self {
            let (key, start) = (change.key(), next);
            let order = |index| order_of(key_in(leaf.cell(index)), key);
            // The changes are spread over the leaf, so the next one is near.
            next += (start..leaf.count()).take_while(|index| order(*index).is_lt()).count();
            pieces.push(Piece::Cells(leaf, start..next));
            pieces.extend((change.growth >= 0).then_some(Piece::Cell(change.cell)));
            next += usize::from(next < leaf.count() && order(next).is_eq());
        }
        pieces.push(Piece::Cells(leaf, next..leaf.count()));
        Page::of(&pieces)
    }

    /// True if all changes come after the keys of a leaf.
    pub(super) fn follows(mut self, leaf: &Page) -> bool {
        self.next().zip(leaf.all().next_back()).is_some_and(|(first, last)| key_in(last) < first.key())
    }
}
