//! The encodings that hold many elements in one string. Integers are returned as their text.

use bytes::{Buf, Bytes};

use super::input::Fault;
use crate::arguments::{decimal, integer};

const END: u8 = 0xff;
const INVALID: Fault = Fault::Damaged("a ziplist, listpack, intset or zipmap is invalid");

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Listpack,
    Ziplist,
    Intset,
    Zipmap,
}

/// Reads the elements of one string in order.
pub(super) struct Packed {
    format: Format,
    rest: Bytes,
    /// The number of elements that the header states, unless it is too large for the header.
    stated: Option<u64>,
    read: u64,
    /// The size of the integers of an intset.
    width: usize,
}

impl Packed {
    pub(super) fn new(format: Format, bytes: Bytes) -> Result<Packed, Fault> {
        let size = bytes.len() as u64;
        let mut packed = Packed { format, rest: bytes, stated: None, read: 0, width: 0 };
        let is_valid = match format {
            Format::Listpack | Format::Ziplist => {
                let stated_size = packed.unsigned(4)?;
                packed.take(if format == Format::Ziplist { 4 } else { 0 })?;
                packed.stated = Some(packed.unsigned(2)?).filter(|&count| count < 0xffff);
                stated_size == size
            }
            Format::Intset => {
                packed.width = packed.unsigned(4)? as usize;
                packed.stated = Some(packed.unsigned(4)?);
                matches!(packed.width, 2 | 4 | 8)
            }
            Format::Zipmap => {
                packed.stated = Some(packed.unsigned(1)?).filter(|&pairs| pairs < 254).map(|pairs| 2 * pairs);
                true
            }
        };
        if is_valid { Ok(packed) } else { Err(INVALID) }
    }

    pub(super) fn next(&mut self) -> Result<Option<Bytes>, Fault> {
        let end: &[u8] = if self.format == Format::Intset { &[] } else { &[END] };
        if self.rest == end {
            return if self.stated.is_none_or(|count| count == self.read) { Ok(None) } else { Err(INVALID) };
        }
        self.read += 1;
        match self.format {
            Format::Listpack => self.listpack_element(),
            Format::Ziplist => self.ziplist_element(),
            Format::Intset => self.signed(self.width),
            Format::Zipmap => self.zipmap_element(),
        }
        .map(Some)
    }

    /// Returns an element that must exist.
    pub(super) fn element(&mut self) -> Result<Bytes, Fault> {
        self.next()?.ok_or(INVALID)
    }

    pub(super) fn integer(&mut self) -> Result<i64, Fault> {
        integer(&self.element()?).ok_or(INVALID)
    }

    pub(super) fn count(&mut self) -> Result<u64, Fault> {
        u64::try_from(self.integer()?).map_err(|_| INVALID)
    }

    fn listpack_element(&mut self) -> Result<Bytes, Fault> {
        let before = self.rest.len();
        let first = self.unsigned(1)?;
        let element = match first {
            0..0x80 => decimal(first as i64),
            0x80..0xc0 => self.take(first & 0x3f)?,
            0xc0..0xe0 => decimal(((first << 8 | self.unsigned(1)?) as i64) << 51 >> 51),
            0xe0..0xf0 => self.unsigned(1).and_then(|low| self.take((first & 0xf) << 8 | low))?,
            0xf0 => self.unsigned(4).and_then(|length| self.take(length))?,
            0xf1..=0xf4 => self.signed([2, 3, 4, 8][first as usize - 0xf1])?,
            _ => return Err(INVALID),
        };
        // The element's size follows, in groups of seven bits. Redis begins some sizes with an empty group.
        let groups = (before - self.rest.len()).ilog2() / 7 + 1 + u32::from(self.rest.first() == Some(&0));
        self.take(groups.into())?;
        Ok(element)
    }

    fn ziplist_element(&mut self) -> Result<Bytes, Fault> {
        let _previous_size = self.short_or_long()?;
        let first = self.unsigned(1)?;
        match first {
            0..0x40 => self.take(first),
            0x40..0x80 => self.unsigned(1).and_then(|low| self.take((first & 0x3f) << 8 | low)),
            0x80..0xc0 => self.unsigned(4).and_then(|length| self.take(length.swap_bytes() >> 32)),
            0xc0 => self.signed(2),
            0xd0 => self.signed(4),
            0xe0 => self.signed(8),
            0xf0 => self.signed(3),
            0xfe => self.signed(1),
            0xf1..0xfe => Ok(decimal(first as i64 - 0xf1)),
            _ => Err(INVALID),
        }
    }

    fn zipmap_element(&mut self) -> Result<Bytes, Fault> {
        let length = self.short_or_long()?;
        let is_value = self.read.is_multiple_of(2);
        let unused = if is_value { self.unsigned(1)? } else { 0 };
        let element = self.take(length)?;
        self.take(unused)?;
        Ok(element)
    }

    fn short_or_long(&mut self) -> Result<u64, Fault> {
        match self.unsigned(1)? {
            short @ 0..254 => Ok(short),
            254 => self.unsigned(4),
            _ => Err(INVALID),
        }
    }

    fn take(&mut self, bytes: u64) -> Result<Bytes, Fault> {
        if bytes > self.rest.len() as u64 { Err(INVALID) } else { Ok(self.rest.split_to(bytes as usize)) }
    }

    fn unsigned(&mut self, bytes: usize) -> Result<u64, Fault> {
        self.rest.try_get_uint_le(bytes).map_err(|_| INVALID)
    }

    fn signed(&mut self, bytes: usize) -> Result<Bytes, Fault> {
        let unused_bits = 64 - 8 * bytes;
        Ok(decimal(self.unsigned(bytes)?.cast_signed() << unused_bits >> unused_bits))
    }
}

/// Writes a listpack. Redis has no other encoding for the entries of a stream.
#[derive(Default)]
pub(crate) struct Listpack {
    elements: Vec<u8>,
    count: usize,
}

impl Listpack {
    pub(crate) fn push(&mut self, element: &[u8]) {
        match u8::try_from(element.len()) {
            Ok(length @ 0..0x40) => self.append(&[0x80 | length], element),
            _ => {
                let [a, b, c, d, ..] = element.len().to_le_bytes();
                self.append(&[0xf0, a, b, c, d], element);
            }
        }
    }

    pub(crate) fn push_integer(&mut self, number: i64) {
        match (u8::try_from(number), i16::try_from(number)) {
            (Ok(small @ 0..0x80), _) => self.append(&[small], &[]),
            (_, Ok(short)) => self.append(&[0xf1], &short.to_le_bytes()),
            _ => self.append(&[0xf4], &number.to_le_bytes()),
        }
    }

    fn append(&mut self, prefix: &[u8], data: &[u8]) {
        self.elements.extend_from_slice(prefix);
        self.elements.extend_from_slice(data);
        let size = prefix.len() + data.len();
        // Redis derives the number of groups from the size, and takes one more for the largest size that fits.
        let groups = if size < 128 { 1 } else { (size + 1).ilog2() / 7 + 1 };
        for group in (0..groups).rev() {
            self.elements
                .push((size >> (7 * group) & 0x7f) as u8 | if group + 1 < groups { 0x80 } else { 0 });
        }
        self.count += 1;
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        [&(self.elements.len() + 7).to_le_bytes()[..4], &count.to_le_bytes(), &self.elements, &[END]].concat()
    }
}
