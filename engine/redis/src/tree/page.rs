//! The format of pages. Commands search and change pages in this form, and never decode a whole one.
//!
//! ```text
//!   page        count: u16 | the end of each cell: u16 ... | cells          an empty page has no bytes
//!   leaf cell   key length << 2 | LONG_VALUE | LONG_KEY: u16 | key | value
//!   inner cell  elements below: u48 | row of the child: u48 | the first bytes of the child's first key
//! ```
//!
//! A long key is its prefix and the row that holds all of it; a long value is its row. Numbers are little-endian.

use std::ops::Range;

use bytes::Bytes;

pub(super) const LONG_KEY: u16 = 1;
pub(super) const LONG_VALUE: u16 = 2;

/// Length of a row number or a count.
const NUMBER_BYTES: usize = 6;

/// No valid page is longer. Two pages and their cells' ends therefore fit 16 bits.
const PAGE_BYTES_MAX: usize = 16 << 10;

/// A page whose cells lie within its bytes. The contents of the cells are not checked.
#[derive(Clone, Debug, Default)]
pub(super) struct Page(Bytes);

/// The page to leave partly empty when cells need several.
#[derive(Clone, Copy)]
pub(super) enum Slack {
    First,
    Last,
    Shared,
}

impl Page {
    pub(super) fn decode(bytes: Bytes) -> Option<Page> {
        let Some((count, rest)) = bytes.split_first_chunk() else {
            return bytes.is_empty().then(Page::default);
        };
        let (ends, cells) = rest.split_at_checked(2 * usize::from(u16::from_le_bytes(*count)))?;
        let ends = ends.as_chunks().0;
        let end = |end: &[u8; 2]| u16::from_le_bytes(*end);
        let ascend = ends.iter().zip(ends.get(1..)?).fold(true, |all, (a, b)| all & (end(a) <= end(b)));
        let is_whole = usize::from(end(ends.last()?)) == cells.len();
        (ascend && is_whole && bytes.len() <= PAGE_BYTES_MAX).then_some(Page(bytes))
    }

    pub(super) fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub(super) fn size(&self) -> usize {
        self.0.len()
    }

    pub(super) fn count(&self) -> usize {
        if self.0.is_empty() { 0 } else { self.word(0) }
    }

    fn word(&self, index: usize) -> usize {
        usize::from(u16::from_le_bytes([self.0[2 * index], self.0[2 * index + 1]]))
    }

    /// Returns the number of bytes in the cells before this one.
    fn start(&self, index: usize) -> usize {
        if index == 0 { 0 } else { self.word(index) }
    }

    fn span(&self, cells: Range<usize>) -> &[u8] {
        if cells.is_empty() {
            return &[];
        }
        let base = 2 + 2 * self.count();
        &self.0[base + self.start(cells.start)..base + self.start(cells.end)]
    }

    pub(super) fn cell(&self, index: usize) -> &[u8] {
        self.span(index..index + 1)
    }

    pub(super) fn cells(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = &[u8]> {
        range.map(|index| self.cell(index))
    }

    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.cells(0..self.count())
    }

    /// Returns the number of elements in and below this page.
    pub(super) fn elements(&self, height: u8) -> u64 {
        if height == 0 { self.count() as u64 } else { self.all().map(|cell| Child::of(cell).elements).sum() }
    }

    /// Returns a copy in which `new` takes the place of some cells. The result must be below 64 KiB.
    pub(super) fn with(&self, range: Range<usize>, new: &[&[u8]]) -> Page {
        let old = self.count();
        let count = old - range.len() + new.len();
        if count == 0 {
            return Page::default();
        }
        let word = |number: usize| (number as u16).to_le_bytes();
        let mut out = Vec::with_capacity(self.size_with(range.clone(), new));
        out.extend_from_slice(&word(count));
        out.extend_from_slice(self.0.get(2..2 + 2 * range.start).unwrap_or_default());
        let mut end = self.start(range.start);
        for cell in new {
            end += cell.len();
            out.extend_from_slice(&word(end));
        }
        let shift = end.wrapping_sub(self.start(range.end)) as u16;
        let moved = out.len();
        out.extend_from_slice(self.0.get(2 + 2 * range.end..2 + 2 * old).unwrap_or_default());
        for end in out[moved..].as_chunks_mut().0 {
            *end = u16::from_le_bytes(*end).wrapping_add(shift).to_le_bytes();
        }
        out.extend_from_slice(self.span(0..range.start));
        new.iter().for_each(|cell| out.extend_from_slice(cell));
        out.extend_from_slice(self.span(range.end..old));
        Page(out.into())
    }

    fn size_with(&self, range: Range<usize>, new: &[&[u8]]) -> usize {
        let added: usize = new.iter().map(|cell| cell.len() + 2).sum();
        self.size().max(2) + added - 2 * range.len() - self.span(range).len()
    }

    /// Like [`Page::with`], but returns as many pages of about `bytes_max` as the cells need: none for no cells.
    pub(super) fn splice(
        &self,
        range: Range<usize>,
        new: &[&[u8]],
        bytes_max: usize,
        slack: Slack,
    ) -> Vec<Page> {
        let size = self.size_with(range.clone(), new);
        if size <= bytes_max {
            return if size > 2 { vec![self.with(range, new)] } else { Vec::new() };
        }
        let (before, after) = (self.cells(0..range.start), self.cells(range.end..self.count()));
        let cells: Vec<&[u8]> = before.chain(new.iter().copied()).chain(after).collect();
        let target = if matches!(slack, Slack::Shared) { size / size.div_ceil(bytes_max) } else { bytes_max };
        let fitting = |cells: &mut dyn Iterator<Item = &&[u8]>| {
            let mut size = 2;
            let fits = |cell: &&&[u8]| {
                let had_room = size < target;
                size += cell.len() + 2;
                had_room && size <= bytes_max
            };
            cells.take_while(fits).count().max(1)
        };
        let (mut rest, mut pages) = (&cells[..], Vec::new());
        while !rest.is_empty() {
            let taken = match slack {
                Slack::First => rest.split_off(rest.len() - fitting(&mut rest.iter().rev())..),
                Slack::Last | Slack::Shared => rest.split_off(..fitting(&mut rest.iter())),
            };
            pages.push(Page::default().with(0..0, taken.unwrap_or_default()));
        }
        if matches!(slack, Slack::First) {
            pages.reverse();
        }
        pages
    }
}

pub(super) fn put_number(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes()[..NUMBER_BYTES]);
}

fn number([a, b, c, d, e, f]: [u8; NUMBER_BYTES]) -> u64 {
    u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
}

/// A cell of an inner page.
#[derive(Default)]
pub(super) struct Child<'p> {
    pub(super) elements: u64,
    pub(super) row: u64,
    pub(super) separator: &'p [u8],
}

impl Child<'_> {
    /// Decodes a cell. A cell that is too short gets row 0, which never exists.
    pub(super) fn of(cell: &[u8]) -> Child<'_> {
        let decode = || {
            let (elements, rest) = cell.split_first_chunk()?;
            let (row, separator) = rest.split_first_chunk()?;
            Some(Child { elements: number(*elements), row: number(*row), separator })
        };
        decode().unwrap_or_default()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut cell = Vec::with_capacity(2 * NUMBER_BYTES + self.separator.len());
        put_number(&mut cell, self.elements);
        put_number(&mut cell, self.row);
        cell.extend_from_slice(self.separator);
        cell
    }
}

/// A key or a value in a leaf.
#[derive(Clone, Copy)]
pub(super) struct Part<'p> {
    /// All bytes, or a prefix if there is a row.
    pub(super) bytes: &'p [u8],
    pub(super) row: Option<u64>,
}

impl Part<'_> {
    /// Returns the key and the value of a leaf's cell.
    pub(super) fn both(cell: &[u8]) -> Option<[Part<'_>; 2]> {
        let (header, rest) = cell.split_first_chunk()?;
        let header = u16::from_le_bytes(*header);
        let (key, value) = rest.split_at_checked(usize::from(header >> 2))?;
        Some([Part::of(key, header & LONG_KEY != 0)?, Part::of(value, header & LONG_VALUE != 0)?])
    }

    fn of(bytes: &[u8], is_long: bool) -> Option<Part<'_>> {
        if !is_long {
            return Some(Part { bytes, row: None });
        }
        bytes.split_last_chunk().map(|(bytes, row)| Part { bytes, row: Some(number(*row)) })
    }
}
