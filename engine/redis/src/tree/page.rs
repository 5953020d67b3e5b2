//! The format of pages. Commands search and change pages in this form, and never decode a whole one.
//!
//! ```text
//!   page        ROW_FORMAT | count: u16 | the end of each cell: u16 ... | cells          an empty page has no bytes
//!   leaf cell   key length << 2 | LONG_VALUE | LONG_KEY: u16 | key | value
//!   inner cell  elements below: u48 | row of the child: u48 | length of the separator: u8 | separator | patch
//! ```
//!
//! A long key is its prefix and the row that holds all of it; a long value is its row. Numbers are little-endian.

use std::ops::Range;

use bytes::Bytes;

use crate::ROW_FORMAT;

pub(super) const LONG_KEY: u16 = 1;
pub(super) const LONG_VALUE: u16 = 2;

/// Length of the format and the count.
const HEADER_BYTES: usize = 3;
/// Length of a row number or a count.
const NUMBER_BYTES: usize = 6;

/// No valid page is longer. The ends of the cells therefore fit 16 bits, also while a page is being changed.
pub(super) const PAGE_BYTES_MAX: usize = 56 << 10;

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

/// What limits a page, and the limit.
#[derive(Clone, Copy)]
pub(super) enum Load {
    Bytes(usize),
    Cells(usize),
}

impl Load {
    pub(super) fn of(self, page: &Page) -> usize {
        match self {
            Load::Bytes(_) => page.size().max(HEADER_BYTES),
            Load::Cells(_) => page.count(),
        }
    }

    pub(super) fn max(self) -> usize {
        let (Load::Bytes(max) | Load::Cells(max)) = self;
        max
    }
}

/// A part of a new page.
pub(super) enum Piece<'p> {
    Cells(&'p Page, Range<usize>),
    Cell(&'p [u8]),
}

impl<'p> Piece<'p> {
    #[inline]
    fn count(&self) -> usize {
        if let Piece::Cells(_, range) = self { range.len() } else { 1 }
    }

    #[inline]
    fn bytes(&self) -> &'p [u8] {
        match self {
            Piece::Cells(page, range) => page.layout().span(range.clone()),
            Piece::Cell(cell) => cell,
        }
    }
}

/// The end of each cell of a page, and the bytes of all cells. A loop over cells saves decoding this for each.
#[derive(Clone, Copy, Default)]
pub(super) struct Layout<'p> {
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
    pub(super) fn iter(self) -> impl Iterator<Item = &'p [u8]> {
        let mut start = 0;
        self.ends.iter().map(move |end| {
            let end = usize::from(u16::from_le_bytes(*end));
            &self.cells[std::mem::replace(&mut start, end)..end]
        })
    }

    #[inline]
    pub(super) fn count(self) -> usize {
        self.ends.len()
    }

    #[inline]
    pub(super) fn cell(self, index: usize) -> &'p [u8] {
        self.span(index..index + 1)
    }

    /// Returns the bytes of adjacent cells.
    #[inline]
    pub(super) fn span(self, range: Range<usize>) -> &'p [u8] {
        &self.cells[self.start(range.start)..self.start(range.end)]
    }
}

/// Writes a page whose number of cells is known.
pub(super) struct Builder {
    out: Vec<u8>,
    /// The position of the next cell's end, and that of the first cell.
    next_end: usize,
    cells: usize,
}

impl Builder {
    #[inline]
    pub(super) fn new(count: usize, capacity: usize) -> Builder {
        let (mut out, cells) = (Vec::with_capacity(capacity), HEADER_BYTES + 2 * count);
        out.push(ROW_FORMAT);
        out.extend_from_slice(&(count as u16).to_le_bytes());
        out.resize(cells, 0);
        Builder { out, next_end: HEADER_BYTES, cells }
    }

    /// Returns the number of bytes in the cells so far.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.out.len() - self.cells
    }

    /// Adds bytes of cells, whose ends are marked separately.
    #[inline]
    pub(super) fn extend(&mut self, bytes: &[u8]) {
        append(&mut self.out, bytes);
    }

    /// Returns the bytes of the cells so far.
    #[inline]
    pub(super) fn cells_mut(&mut self) -> &mut [u8] {
        &mut self.out[self.cells..]
    }

    /// Marks the end of the next cell: after `pending` bytes that are not added yet.
    #[inline]
    pub(super) fn end_cell(&mut self, pending: usize) {
        let end = (self.len() + pending) as u16;
        if let Some(field) = self.out[..self.cells].get_mut(self.next_end..self.next_end + 2) {
            field.copy_from_slice(&end.to_le_bytes());
        }
        self.next_end += 2;
    }

    #[inline]
    pub(super) fn push(&mut self, cell: &[u8]) {
        self.extend(cell);
        self.end_cell(0);
    }

    /// Adds cells of another page.
    #[inline]
    fn copy(&mut self, layout: Layout<'_>, range: Range<usize>) {
        let shift = self.len().wrapping_sub(layout.start(range.start)) as u16;
        let ends = self.out[self.next_end..self.cells].as_chunks_mut().0;
        for (new, old) in ends.iter_mut().zip(&layout.ends[range.clone()]) {
            *new = u16::from_le_bytes(*old).wrapping_add(shift).to_le_bytes();
        }
        self.next_end += 2 * range.len();
        self.extend(layout.span(range));
    }

    /// Returns the page if it has the announced number of cells. Frees spare memory, which no budget would count.
    pub(super) fn finish_exactly(mut self) -> Option<Page> {
        self.out.shrink_to_fit();
        (self.next_end == self.cells).then(|| self.finish())
    }

    #[inline]
    pub(super) fn finish(self) -> Page {
        if self.cells == HEADER_BYTES { Page::default() } else { Page(self.out.into()) }
    }
}

impl Page {
    #[inline]
    pub(super) fn decode(bytes: Bytes) -> Option<Page> {
        if bytes.is_empty() {
            return Some(Page::default());
        }
        let Layout { ends, cells } = Layout::of(&bytes)?;
        let end = |end: &[u8; 2]| u16::from_le_bytes(*end);
        let ascend =
            ends.iter().zip(ends.get(1..)?).fold(0, |any, (a, b)| any | end(a).saturating_sub(end(b))) == 0;
        let is_whole = usize::from(end(ends.last()?)) == cells.len();
        (bytes[0] == ROW_FORMAT && ascend && is_whole && bytes.len() <= PAGE_BYTES_MAX).then_some(Page(bytes))
    }

    /// Returns a page of these cells. They must be below 64 KiB.
    pub(super) fn of(pieces: &[Piece<'_>]) -> Page {
        let sum = |(count, size), piece: &Piece<'_>| (count + piece.count(), size + piece.bytes().len());
        let (count, size) = pieces.iter().fold((0, 0), sum);
        let mut out = Builder::new(count, HEADER_BYTES + 2 * count + size);
        for piece in pieces {
            match piece {
                Piece::Cells(page, range) => out.copy(page.layout(), range.clone()),
                Piece::Cell(cell) => out.push(cell),
            }
        }
        out.finish()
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
    pub(super) fn layout(&self) -> Layout<'_> {
        Layout::of(&self.0).unwrap_or_default()
    }

    #[inline]
    pub(super) fn count(&self) -> usize {
        self.layout().count()
    }

    #[inline]
    pub(super) fn cell(&self, index: usize) -> &[u8] {
        self.layout().cell(index)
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
        if height == 0 { self.count() as u64 } else { self.layout().iter().map(Child::elements_of).sum() }
    }

    /// Returns a copy in which `new` takes the place of some cells. The result must be below 64 KiB.
    pub(super) fn with(&self, range: Range<usize>, new: &[&[u8]]) -> Page {
        let (before, after) =
            (Piece::Cells(self, 0..range.start), Piece::Cells(self, range.end..self.count()));
        match new {
            [] => Page::of(&[before, after]),
            [cell] => Page::of(&[before, Piece::Cell(cell), after]),
            _ => {
                let new = new.iter().map(|cell| Piece::Cell(cell));
                Page::of(&[before].into_iter().chain(new).chain([after]).collect::<Vec<_>>())
            }
        }
    }

    /// Like [`Self::with`], for one cell. If that does not grow, a page that is not shared keeps its memory.
    pub(super) fn with_cell(self, index: usize, cell: &[u8]) -> Page {
        let (layout, table_end) = (self.layout(), HEADER_BYTES + 2 * self.count());
        let old = table_end + layout.start(index)..table_end + layout.start(index + 1);
        let Some(cut) = old.len().checked_sub(cell.len()) else {
            return self.with(index..index + 1, &[cell]);
        };
        let mut bytes = Vec::from(self.0);
        bytes.drain(old.end - cut..old.end);
        bytes[old.start..][..cell.len()].copy_from_slice(cell);
        for end in &mut bytes[HEADER_BYTES..table_end].as_chunks_mut().0[index..] {
            *end = (u16::from_le_bytes(*end) - cut as u16).to_le_bytes();
        }
        // Budgets count only the length, so a page with much spare capacity is copied.
        Page(if bytes.len() < bytes.capacity() / 8 * 7 { bytes.clone() } else { bytes }.into())
    }

    /// Returns as many pages as the cells need, if each may have this `load`: none for no cells.
    pub(super) fn split(self, load: Load, slack: Slack) -> Vec<Page> {
        let (all, max) = (load.of(&self), load.max());
        if all <= max {
            return if self.count() > 0 { vec![self] } else { Vec::new() };
        }
        let target = if matches!(slack, Slack::Shared) { all.div_ceil(all.div_ceil(max)) } else { max };
        let fitting = |cells: &mut dyn Iterator<Item = &[u8]>| {
            let mut sum = load.of(&Page::default());
            let fits = |cell: &&[u8]| {
                let had_room = sum < target;
                sum += if matches!(load, Load::Bytes(_)) { cell.len() + 2 } else { 1 };
                had_room && sum <= max
            };
            cells.take_while(fits).count().max(1)
        };
        let (mut rest, mut pages) = (0..self.count(), Vec::new());
        while !rest.is_empty() {
            let (start, end) = (rest.start, rest.end);
            let taken = if matches!(slack, Slack::First) {
                rest.end -= fitting(&mut self.cells(start..end).rev());
                rest.end..end
            } else {
                rest.start += fitting(&mut self.cells(start..end));
                start..rest.start
            };
            pages.push(Page::of(&[Piece::Cells(&self, taken)]));
        }
        if matches!(slack, Slack::First) {
            pages.reverse();
        }
        pages
    }
}

/// Like `extend_from_slice`. glibc may copy more than about 2 KiB with `rep movsb`. On AMD's Zen 3, that is
/// 20 times slower if the bytes move forward by less than 32 within a memory page, as cells do after an insertion.
#[inline]
pub(super) fn append(out: &mut Vec<u8>, bytes: &[u8]) {
    bytes.chunks(2048).for_each(|part| out.extend_from_slice(part));
}

#[inline]
pub(super) fn put_number(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes()[..NUMBER_BYTES]);
}

/// Returns the first bytes of a leaf's cell.
pub(super) fn leaf_header(key_bytes: usize, flags: u16) -> [u8; 2] {
    ((key_bytes as u16) << 2 | flags).to_le_bytes()
}

#[inline]
fn number([a, b, c, d, e, f]: [u8; NUMBER_BYTES]) -> u64 {
    u64::from(u32::from_le_bytes([a, b, c, d])) | u64::from(u16::from_le_bytes([e, f])) << 32
}

/// A cell of an inner page.
#[derive(Clone, Copy, Default)]
pub(super) struct Child<'p> {
    pub(super) elements: u64,
    pub(super) row: u64,
    /// The first bytes of the first key in the stored pages below the cell.
    pub(super) separator: &'p [u8],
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

    /// Decodes only the separator.
    #[inline]
    pub(super) fn separator_of(cell: &[u8]) -> &[u8] {
        let Some(([.., length], rest)) = cell.split_first_chunk::<{ 2 * NUMBER_BYTES + 1 }>() else {
            return &[];
        };
        rest.get(..usize::from(*length)).unwrap_or_default()
    }

    /// Returns the first byte of the separator, without reading the cell.
    #[inline]
    pub(super) fn separator_start(cell: &[u8]) -> Option<&u8> {
        cell.get(2 * NUMBER_BYTES + 1)
    }

    /// Changes the number of elements in the cell that these bytes begin with.
    #[inline]
    pub(super) fn set_elements(cell: &mut [u8], elements: u64) {
        if let Some(field) = cell.first_chunk_mut::<NUMBER_BYTES>() {
            field.copy_from_slice(&elements.to_le_bytes()[..NUMBER_BYTES]);
        }
    }

    #[inline]
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_number(out, self.elements);
        put_number(out, self.row);
        out.push(self.separator.len() as u8);
        out.extend_from_slice(self.separator);
        out.extend_from_slice(self.patch);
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
