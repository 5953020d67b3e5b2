//! Reads the numbers and strings of the format from a stream of bytes.

use std::io::{self, Read};

use bytes::Bytes;
use crc::{Digest, Table};

use super::CHECKSUM;
use crate::arguments::decimal;

/// Reason why decoding stops.
#[derive(Debug)]
pub(crate) enum Fault {
    Io(io::Error),
    Damaged(&'static str),
    /// The visitor wants no more.
    Stopped,
}

const TRUNCATED: Fault = Fault::Damaged("the data end too early");

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Fault {
        if error.kind() == io::ErrorKind::UnexpectedEof { TRUNCATED } else { Fault::Io(error) }
    }
}

pub(super) struct Input<'a> {
    reader: &'a mut dyn Read,
    /// The number of bytes read.
    pub(super) offset: u64,
    /// The checksum of those bytes. A payload has none, because it is checked before.
    digest: Option<Digest<'static, u64, Table<16>>>,
    /// The bytes that decompression may still produce.
    expansion_left: usize,
    /// Counts memory that far exceeds the bytes that were read. Returns false to stop.
    pub(super) hold: &'a dyn Fn(usize) -> bool,
}

impl<'a> Input<'a> {
    pub(super) fn of_file(reader: &'a mut dyn Read) -> Input<'a> {
        Input { digest: Some(CHECKSUM.digest()), ..Input::of_payload(reader, usize::MAX) }
    }

    pub(super) fn of_payload(reader: &'a mut dyn Read, expansion_max: usize) -> Input<'a> {
        Input { reader, offset: 0, digest: None, expansion_left: expansion_max, hold: &|_| true }
    }

    /// Returns the checksum of what has been read, and stops computing it.
    pub(super) fn finish_checksum(&mut self) -> u64 {
        self.digest.take().map_or(0, |digest| digest.finalize())
    }

    /// Asks for memory before it is allocated.
    pub(super) fn reserve(&self, bytes: usize) -> Result<(), Fault> {
        if (self.hold)(bytes) { Ok(()) } else { Err(Fault::Stopped) }
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), Fault> {
        self.reader.read_exact(buffer)?;
        self.offset += buffer.len() as u64;
        self.digest.iter_mut().for_each(|digest| digest.update(buffer));
        Ok(())
    }

    pub(super) fn array<const BYTES: usize>(&mut self) -> Result<[u8; BYTES], Fault> {
        let mut bytes = [0; BYTES];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn byte(&mut self) -> Result<u8, Fault> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads a time in milliseconds.
    pub(super) fn time(&mut self) -> Result<i64, Fault> {
        Ok(i64::from_le_bytes(self.array()?))
    }

    /// Reads bytes in steps, so that a wrong length allocates little. Returns none of them unless `keeps`.
    pub(super) fn bytes(&mut self, mut length: u64, keeps: bool) -> Result<Vec<u8>, Fault> {
        let mut bytes = Vec::new();
        while length > 0 {
            let (start, step) = (bytes.len(), length.min(64 << 10));
            bytes.resize(start + step as usize, 0);
            self.fill(&mut bytes[start..])?;
            length -= step;
            if !keeps {
                bytes.clear();
            }
        }
        Ok(bytes)
    }

    /// Reads a length, or with `true` the number of a special encoding.
    fn length_or_encoding(&mut self) -> Result<(u64, bool), Fault> {
        let first = self.byte()?;
        let low = u64::from(first & 0x3f);
        Ok(match first {
            0..0x40 => (low, false),
            0x40..0x80 => (low << 8 | u64::from(self.byte()?), false),
            0x80 => (u32::from_be_bytes(self.array()?).into(), false),
            0x81 => (u64::from_be_bytes(self.array()?), false),
            0xc0.. => (low, true),
            _ => return Err(Fault::Damaged("a length has an unknown encoding")),
        })
    }

    /// Reads a number. As in Redis, that of a special encoding is accepted too.
    pub(super) fn length(&mut self) -> Result<u64, Fault> {
        Ok(self.length_or_encoding()?.0)
    }

    /// Reads a string. A string that is longer than the limit is skipped, and gives `None`.
    pub(super) fn string(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Fault> {
        let number: i64 = match self.length_or_encoding()? {
            (length, false) => {
                let keeps = length <= bytes_max as u64;
                let bytes = self.bytes(length, keeps)?;
                return Ok(keeps.then(|| bytes.into()));
            }
            (0, true) => i8::from_le_bytes(self.array()?).into(),
            (1, true) => i16::from_le_bytes(self.array()?).into(),
            (2, true) => i32::from_le_bytes(self.array()?).into(),
            (3, true) => return self.compressed(bytes_max),
            _ => return Err(Fault::Damaged("a string has an unknown encoding")),
        };
        Ok(Some(decimal(number)))
    }

    fn compressed(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Fault> {
        const INVALID: Fault = Fault::Damaged("a compressed string is invalid");
        let (compressed, length) = (self.length()?, self.length()?);
        // No byte takes more than two, and three bytes expand to at most 264.
        if compressed > length.saturating_mul(2) || length > compressed.saturating_mul(88) {
            return Err(INVALID);
        }
        let keeps = length <= bytes_max.min(self.expansion_left) as u64;
        let compressed = self.bytes(compressed, keeps)?;
        if !keeps {
            return Ok(None);
        }
        self.expansion_left -= length as usize;
        self.reserve(length as usize)?;
        decompress(&compressed, length as usize).map(Some).ok_or(INVALID)
    }
}

/// Decompresses LZF: literal runs of up to 32 bytes, and references of at least 3 bytes to the last 8 KiB.
/// Returns `None` if the result does not have exactly `bytes` bytes.
pub(super) fn decompress(compressed: &[u8], bytes: usize) -> Option<Bytes> {
    // Three bytes expand to at most 264.
    if bytes > compressed.len().saturating_mul(88) {
        return None;
    }
    let mut out: Vec<u8> = Vec::with_capacity(bytes);
    let mut rest = compressed;
    while let Some((&control, after)) = rest.split_first() {
        if control < 32 {
            let (literal, after) = after.split_at_checked(usize::from(control) + 1)?;
            out.extend_from_slice(literal);
            rest = after;
        } else {
            let (more, after) = if control >> 5 == 7 { after.split_first()? } else { (&0, after) };
            let (&low, after) = after.split_first()?;
            let length = usize::from(control >> 5) + usize::from(*more) + 2;
            let distance = (usize::from(control & 0x1f) << 8 | usize::from(low)) + 1;
            let start = out.len().checked_sub(distance)?;
            if out.len() + length > bytes {
                return None;
            }
            // The referenced range may overlap with the bytes being written.
            for at in start..start + length {
                out.push(out[at]);
            }
            rest = after;
        }
        if out.len() > bytes {
            return None;
        }
    }
    (out.len() == bytes).then(|| out.into())
}
