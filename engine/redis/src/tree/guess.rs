//! Estimates where a key is in a page of a hashed tree. Hashes are spread evenly, so a search that begins there reads few lines
//! of memory, and those can be prefetched.

use std::cmp::Ordering;
use std::ops::Range;

use super::page::{Child, Layout};
use crate::arguments::Halt;
use crate::prefetch::{load_line, load_lines};

/// The usual error of a guess, in cells.
const INNER_MARGIN: usize = 2;
const LEAF_MARGIN: usize = 8;

/// The first bits of the hash of a key, and their range in the next page of its path.
#[derive(Clone, Copy, Debug)]
pub(super) struct Guess {
    hash: u32,
    first: u32,
    last: u32,
}

impl Guess {
    pub(super) fn at_root(key: &[u8]) -> Guess {
        Guess { hash: hash_in(key), first: 0, last: u32::MAX }
    }

    /// Returns the likely cell, and prefetches the keys around it.
    #[inline]
    pub(super) fn cell_in(self, page: Layout<'_>, height: u8) -> usize {
        let (offset, width) = (self.hash.saturating_sub(self.first), self.last.saturating_sub(self.first));
        let count = page.count();
        let index = offset.min(width) as usize * count / (width as usize + 1);
        let around = |margin| index.saturating_sub(margin)..count.min(index + margin + 1);
        match height {
            0 => load_lines(page.span(around(LEAF_MARGIN))),
            // The few pages above stay in the CPU's cache.
            3.. => {}
            _ => {
                around(INNER_MARGIN)
                    .filter_map(|index| Child::separator_start(page.cell(index)))
                    .for_each(load_line);
                load_lines(page.span(around(0)));
            }
        }
        index
    }

    /// Returns the guess for the page below a cell.
    #[inline]
    pub(super) fn below(self, page: Layout<'_>, index: usize) -> Guess {
        let start = |index| hash_in(Child::separator_of(page.cell(index)));
        let first = if index > 0 { start(index) } else { self.first };
        Guess { first, last: if index + 1 < page.count() { start(index + 1) } else { self.last }, ..self }
    }
}

#[inline]
fn hash_in(key: &[u8]) -> u32 {
    key.first_chunk().map_or(0, |start| u32::from_be_bytes(*start))
}

/// A binary search whose comparison can fail. It first takes some single steps from a likely index.
#[inline]
pub(super) fn search_from(
    mut range: Range<usize>,
    likely: Option<usize>,
    mut compare: impl FnMut(usize) -> Result<Ordering, Halt>,
) -> Result<Result<usize, usize>, Halt> {
    let mut steps = 0;
    while !range.is_empty() {
        let near = likely.filter(|_| steps < 3 * LEAF_MARGIN);
        let index =
            near.map_or(range.start.midpoint(range.end), |near| near.max(range.start).min(range.end - 1));
        match compare(index)? {
            Ordering::Less => range.start = index + 1,
            Ordering::Equal => return Ok(Ok(index)),
            Ordering::Greater => range.end = index,
        }
        steps += 1;
    }
    Ok(Err(range.start))
}
