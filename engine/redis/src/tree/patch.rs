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

use super::body::load_lines;
use super::order_of;
use super::page::{Builder, Child, Page, Piece, leaf_header};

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

/// Returns a patch with one change.
pub(super) fn single(key: &[u8], value: &[u8], growth: i64) -> Vec<u8> {
    [&header(growth, 2 + key.len() + value.len())[..], &leaf_header(key.len(), 0), key, value].concat()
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
    /// Splits off the changes of the keys below this one.
    #[inline]
    fn take_below(&mut self, key: &[u8]) -> Patch<'p> {
        let (all, mut rest) = (self.0, *self);
        while rest.next().is_some_and(|change| order_of(change.key(), key).is_lt()) {
            *self = rest;
        }
        Patch(&all[..all.len() - self.0.len()])
    }

    /// Splits off the first change, if it has this key.
    #[inline]
    fn take_equal(&mut self, key: &[u8]) -> Option<Change<'p>> {
        let mut rest = *self;
        rest.next().filter(|change| order_of(change.key(), key).is_eq()).inspect(|_| *self = rest)
    }

    pub(super) fn change_of(mut self, key: &[u8]) -> Option<Change<'p>> {
        self.take_below(key);
        self.take_equal(key)
    }

    /// Appends a patch that has the effect of this one and then the newer one.
    pub(super) fn merge(mut self, newer: Patch<'_>, out: &mut Vec<u8>) {
        for change in newer {
            out.extend_from_slice(self.take_below(change.key()).0);
            let growth = change.growth + self.take_equal(change.key()).map_or(0, |older| older.growth);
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
                Some(next) => self.take_below(next.separator),
                None => self,
            };
            let elements = child.elements.saturating_add_signed(part.map(|change| change.growth).sum());
            Some((Child { elements, ..child }, part))
        })
    }

    /// Returns a copy of an inner page whose patches include this one. Some cells may then count no element.
    pub(super) fn apply_to_inner(self, page: &Page) -> Page {
        let mut out = Builder::new(page.count(), page.size() + self.0.len());
        load_lines(page.bytes());
        for (child, part) in self.divide(page) {
            out.push(|out| {
                Child { patch: &[], ..child }.put(out);
                Patch(child.patch).merge(part, out);
            });
        }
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
