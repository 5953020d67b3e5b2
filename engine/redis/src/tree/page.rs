//! The format of pages. Commands search and change pages in this form, and never decode a whole one.
//!
//! ```text
//!   page        ROW_FORMAT | count: u16 | the end of each cell: u16 ... | cells          an empty page has no bytes
//!   leaf cell   key length << 2 | LONG_VALUE | LONG_KEY: u16 | key | value
//!   inner cell  elements below: u48 | row of the child: u48 | length of the separator: u8 | separator | patch
//!   patch       a page of leaf cells without long parts; a cell with REMOVED has only a key
//! ```
//!
//! A long key is its prefix and the row that holds all of it; a long value is its row. Numbers are little-endian.

use std::ops::Range;

use bytes::Bytes;

use crate::ROW_FORMAT;

pub(super) const LONG_KEY: u16 = 1;
pub(super) const LONG_VALUE: u16 = 2;
pub(super) const REMOVED: u16 = LONG_VALUE;

/// Length of the format and the count.
const HEADER_BYTES: usize = 3;
/// Length of a row number or a count.
const NUMBER_BYTES: usize = 6;

/// No valid page is longer. The cells of three pages therefore fit 16 bits.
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

/// A part of a new page.
#[derive(Clone)]
pub(super) enum Piece<'p> {
    Cells(&'p Page, Range<usize>),
    Cell(&'p [u8]),
}

impl<'p> Piece<'p> {
    fn count(&self) -> usize {
        if let Piece::Cells(_, range) = self { range.len() } else { 1 }
    }

    fn bytes(&self) -> &'p [u8] {
        match self {
            Piece::Cells(page, range) => page.layout().span(range.clone()),
            Piece::Cell(cell) => cell,
        }
    }
}

/// The end of each cell of a page, and the bytes of all cells.
#[derive(Clone, Copy, Default)]
struct Layout<'p> {
    ends: &'p [[u8; 2]],
    cells: &'p [u8],
}

impl<'p> Layout<'p> {
    #[inline]
    fn of(page: &'p [u8]) -> Option<Layout<'p>> {
        let (&[_, low, high], rest) = page.split_first_chunk()?;
        let (ends, cells) = rest.split_at_checked(2 * usize::from(u16::from_le_bytes([low, high])))?;
        Some(Layout { ends: ends.as_chunks().0, cells })
    }

    /// Returns the number of bytes in the cells before this one.
    #[inline]
    fn start(self, index: usize) -> usize {
        if index == 0 { 0 } else { usize::from(u16::from_le_bytes(self.ends[index - 1])) }
    }

    #[inline]
    fn span(self, range: Range<usize>) -> &'p [u8] {
        &self.cells[self.start(range.start)..self.start(range.end)]
    }
}

impl Page {
    pub(super) fn decode(bytes: Bytes) -> Option<Page> {
        if bytes.is_empty() {
            return Some(Page::default());
        }
        let Layout { ends, cells } = Layout::of(&bytes)?;
        let end = |end: &[u8; 2]| u16::from_le_bytes(*end);
        let ascend = ends.iter().zip(ends.get(1..)?).fold(true, |all, (a, b)| all & (end(a) <= end(b)));
        let is_whole = usize::from(end(ends.last()?)) == cells.len();
        (bytes[0] == ROW_FORMAT && ascend && is_whole && bytes.len() <= PAGE_BYTES_MAX).then_some(Page(bytes))
    }

    /// Returns a page of these cells. They must be below 64 KiB.
    pub(super) fn of<'p>(pieces: impl Iterator<Item = Piece<'p>> + Clone) -> Page {
        let sum = |(count, size), piece: Piece<'_>| (count + piece.count(), size + piece.bytes().len());
        let (count, size) = pieces.clone().fold((0, 0), sum);
        if count == 0 {
            return Page::default();
        }
        let mut out = Vec::with_capacity(HEADER_BYTES + 2 * count + size);
        out.push(ROW_FORMAT);
        out.extend_from_slice(&(count as u16).to_le_bytes());
        let mut start = 0;
        for piece in pieces.clone() {
            let end = start + piece.bytes().len();
            if let Piece::Cells(page, range) = piece {
                let (layout, moved) = (page.layout(), out.len());
                let shift = start.wrapping_sub(layout.start(range.start)) as u16;
                out.extend_from_slice(layout.ends[range].as_flattened());
                for end in out[moved..].as_chunks_mut().0 {
                    *end = u16::from_le_bytes(*end).wrapping_add(shift).to_le_bytes();
                }
            } else {
                out.extend_from_slice(&(end as u16).to_le_bytes());
            }
            start = end;
        }
        pieces.for_each(|piece| out.extend_from_slice(piece.bytes()));
        Page(out.into())
    }

    pub(super) fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub(super) fn into_bytes(self) -> Bytes {
        self.0
    }

    pub(super) fn size(&self) -> usize {
        self.0.len()
    }

    #[inline]
    fn layout(&self) -> Layout<'_> {
        Layout::of(&self.0).unwrap_or_default()
    }

    #[inline]
    pub(super) fn count(&self) -> usize {
        self.layout().ends.len()
    }

    #[inline]
    pub(super) fn cell(&self, index: usize) -> &[u8] {
        self.layout().span(index..index + 1)
    }

    #[inline]
    pub(super) fn cells(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = &[u8]> {
        let layout = self.layout();
        range.map(move |index| layout.span(index..index + 1))
    }

    #[inline]
    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.cells(0..self.count())
    }

    /// Returns the number of elements in and below this page.
    pub(super) fn elements(&self, height: u8) -> u64 {
        if height == 0 { self.count() as u64 } else { self.all().map(Child::elements_of).sum() }
    }

    /// Returns a copy in which `new` takes the place of some cells. The result must be below 64 KiB.
    pub(super) fn with(&self, range: Range<usize>, new: &[&[u8]]) -> Page {
        let (before, after) =
            (Piece::Cells(self, 0..range.start), Piece::Cells(self, range.end..self.count()));
        Page::of([before].into_iter().chain(new.iter().map(|cell| Piece::Cell(cell))).chain([after]))
    }

    pub(super) fn size_with(&self, range: Range<usize>, new: &[&[u8]]) -> usize {
        let added: usize = new.iter().map(|cell| cell.len() + 2).sum();
        self.size().max(HEADER_BYTES) + added - 2 * range.len() - self.layout().span(range).len()
    }

    /// Returns a copy of an inner page in which a cell counts more or fewer elements.
    pub(super) fn with_growth(&self, index: usize, growth: i64) -> Page {
        let (layout, mut out) = (self.layout(), self.0.to_vec());
        let cell = self.cell(index);
        let start = self.size() - layout.cells.len() + layout.start(index);
        let elements = Child::elements_of(cell).wrapping_add_signed(growth).to_le_bytes();
        let length = NUMBER_BYTES.min(cell.len());
        out[start..start + length].copy_from_slice(&elements[..length]);
        Page(out.into())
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
            return if size > HEADER_BYTES { vec![self.with(range, new)] } else { Vec::new() };
        }
        let (before, after) = (self.cells(0..range.start), self.cells(range.end..self.count()));
        let cells: Vec<&[u8]> = before.chain(new.iter().copied()).chain(after).collect();
        let target = if matches!(slack, Slack::Shared) { size / size.div_ceil(bytes_max) } else { bytes_max };
        let fitting = |cells: &mut dyn Iterator<Item = &&[u8]>| {
            let mut size = HEADER_BYTES;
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
            pages.push(Page::of(taken.unwrap_or_default().iter().map(|cell| Piece::Cell(cell))));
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

/// Returns the first bytes of a leaf's cell.
pub(super) fn leaf_header(key_bytes: usize, flags: u16) -> [u8; 2] {
    ((key_bytes as u16) << 2 | flags).to_le_bytes()
}

#[inline]
fn number([a, b, c, d, e, f]: [u8; NUMBER_BYTES]) -> u64 {
    u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
}

/// A cell of an inner page.
#[derive(Default)]
pub(super) struct Child<'p> {
    pub(super) elements: u64,
    pub(super) row: u64,
    /// The first bytes of the first key below the cell, as of the last time that its leaf was written.
    pub(super) separator: &'p [u8],
    /// Empty unless the child is a leaf.
    pub(super) patch: &'p [u8],
}

impl Child<'_> {
    /// Decodes a cell. A cell that is too short gets row 0, which never exists.
    #[inline]
    pub(super) fn of(cell: &[u8]) -> Child<'_> {
        let decode = || {
            let (elements, rest) = cell.split_first_chunk()?;
            let (row, rest) = rest.split_first_chunk()?;
            let (length, rest) = rest.split_first()?;
            let (separator, patch) = rest.split_at_checked(usize::from(*length))?;
            Some(Child { elements: number(*elements), row: number(*row), separator, patch })
        };
        decode().unwrap_or_default()
    }

    /// Decodes only the number of elements.
    #[inline]
    pub(super) fn elements_of(cell: &[u8]) -> u64 {
        cell.first_chunk().map_or(0, |elements| number(*elements))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut cell = Vec::with_capacity(2 * NUMBER_BYTES + 1 + self.separator.len() + self.patch.len());
        put_number(&mut cell, self.elements);
        put_number(&mut cell, self.row);
        cell.push(self.separator.len() as u8);
        cell.extend_from_slice(self.separator);
        cell.extend_from_slice(self.patch);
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
    #[inline]
    pub(super) fn both(cell: &[u8]) -> Option<[Part<'_>; 2]> {
        let (header, rest) = cell.split_first_chunk()?;
        let header = u16::from_le_bytes(*header);
        let (key, value) = rest.split_at_checked(usize::from(header >> 2))?;
        Some([Part::of(key, header & LONG_KEY != 0)?, Part::of(value, header & LONG_VALUE != 0)?])
    }

    #[inline]
    fn of(bytes: &[u8], is_long: bool) -> Option<Part<'_>> {
        if !is_long {
            return Some(Part { bytes, row: None });
        }
        bytes.split_last_chunk().map(|(bytes, row)| Part { bytes, row: Some(number(*row)) })
    }
}
