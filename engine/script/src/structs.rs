//! The library `struct`, with the sizes and byte order of a 64-bit little-endian machine.

use std::ffi::c_int;

use crate::number;
use crate::vm::{Error, Lua};

const INTEGER_BYTES_MAX: usize = 32;

pub(crate) fn register(lua: Lua<'_>) {
    lua.register(c"struct", &[(c"pack", pack), (c"unpack", unpack), (c"size", size)]);
}

/// The unread part of a format, which is the first argument.
struct Format<'a> {
    lua: Lua<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

struct Field {
    letter: u8,
    /// The bytes before the field.
    padding: usize,
    /// 0 for a string whose length the format does not give.
    size: usize,
}

impl<'a> Format<'a> {
    fn new(lua: Lua<'a>) -> Result<Format<'a>, Error> {
        Ok(Format { lua, rest: lua.string_argument(1)?, is_big_endian: false, alignment: 1 })
    }

    /// Returns the field that follows `offset` bytes of data.
    fn next(&mut self, offset: usize) -> Result<Option<Field>, Error> {
        while let Some(&letter @ 1..) = self.rest.split_off_first() {
            self.lua.reserve()?;
            let size = match letter {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b's' => 0,
                b'c' => self.count(1)?,
                b'i' | b'I' => match self.count(4)? {
                    size @ ..=INTEGER_BYTES_MAX => size,
                    size => {
                        return Err(format!(
                            "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                        )
                        .into());
                    }
                },
                _ => {
                    self.control(letter)?;
                    continue;
                }
            };
            let mask = if letter == b'c' { 0 } else { size.min(self.alignment).saturating_sub(1) };
            return Ok(Some(Field { letter, padding: (mask + 1 - (offset & mask)) & mask, size }));
        }
        Ok(None)
    }

    fn control(&mut self, letter: u8) -> Result<(), Error> {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = letter == b'>',
            b'!' => {
                self.alignment = self.count(8)?;
                if !self.alignment.is_power_of_two() {
                    return Err(format!("alignment {} is not a power of 2", self.alignment).into());
                }
            }
            _ => {
                return Err(self
                    .lua
                    .bad_argument(1, &format!("invalid format option '{}'", char::from(letter))));
            }
        }
        Ok(())
    }

    fn count(&mut self, default: usize) -> Result<usize, Error> {
        let (digits, rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        let count = digits
            .iter()
            .try_fold(0i32, |count, digit| count.checked_mul(10)?.checked_add((digit - b'0').into()));
        Ok(if digits.is_empty() { default } else { count.ok_or("integral size overflow")? as usize })
    }

    fn write_word(&self, word: u64, size: usize, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend(word.to_le_bytes());
        out.resize(start + size, 0);
        if self.is_big_endian {
            out[start..].reverse();
        }
    }

    fn read_word(&self, bytes: &[u8]) -> u64 {
        let append = |word: u64, byte: &u8| word << 8 | u64::from(*byte);
        if self.is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) }
    }
}

fn pack(lua: Lua<'_>) -> Result<c_int, Error> {
    let mut format = Format::new(lua)?;
    // Redis reports a missing value as `nil`.
    lua.push_nil();
    let (mut out, mut index) = (Vec::new(), 1);
    while let Some(Field { letter, padding, size }) = format.next(out.len())? {
        lua.check(out.len())?;
        out.resize(out.len() + padding, 0);
        index += c_int::from(letter != b'x');
        let word = match letter {
            b'x' => 0,
            b'c' | b's' => {
                let bytes = lua.string_argument(index)?;
                let bytes = if size == 0 { Some(bytes) } else { bytes.get(..size) };
                let bytes = bytes.ok_or_else(|| lua.bad_argument(index + 1, "string too short"))?;
                lua.check(out.len() + bytes.len())?;
                out.extend_from_slice(bytes);
                out.extend((letter == b's').then_some(0));
                continue;
            }
            b'f' => (lua.number_argument(index)? as f32).to_bits().into(),
            b'd' => lua.number_argument(index)?.to_bits(),
            _ => match lua.number_argument(index)? {
                negative if negative < 0.0 => number::truncate(negative) as u64,
                // As in C on x86-64, a number out of range becomes 0.
                number => u64::try_from(number as u128).unwrap_or(0),
            },
        };
        format.write_word(word, size, &mut out);
    }
    lua.push_string(&out)?;
    Ok(1)
}

fn unpack(lua: Lua<'_>) -> Result<c_int, Error> {
    let mut format = Format::new(lua)?;
    let data = lua.string_argument(2)?;
    let start = lua.optional_integer(3, 1)? as usize;
    let mut at = start.checked_sub(1).ok_or_else(|| lua.bad_argument(3, "offset must be 1 or greater"))?;
    let too_short = || lua.bad_argument(2, "data string too short");
    let base = lua.top();
    while let Some(Field { letter, padding, mut size }) = format.next(at)? {
        at = at.saturating_add(padding);
        let rest = data.get(at..).ok_or_else(too_short)?;
        if letter == b'c' && size == 0 {
            let previous = lua.number(-1).filter(|_| lua.top() > base);
            size = number::truncate(previous.ok_or("format 'c0' needs a previous size")?) as usize;
            lua.pop(1);
        } else if letter == b's' {
            size = rest.iter().position(|byte| *byte == 0).ok_or("unfinished string in data")? + 1;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        match letter {
            b'x' => {}
            b'c' => lua.push_string(bytes)?,
            b's' => lua.push_string(&bytes[..size - 1])?,
            b'f' => lua.push_number(f32::from_bits(format.read_word(bytes) as u32).into()),
            b'd' => lua.push_number(f64::from_bits(format.read_word(bytes))),
            b'A'..=b'Z' => lua.push_number(format.read_word(bytes) as f64),
            _ => {
                let unused_bits = 64 - 8 * size.clamp(1, 8);
                lua.push_number(((format.read_word(bytes) << unused_bits) as i64 >> unused_bits) as f64);
            }
        }
        at += size;
    }
    lua.push_number(at as f64 + 1.0);
    Ok(lua.top() - base)
}

fn size(lua: Lua<'_>) -> Result<c_int, Error> {
    let mut format = Format::new(lua)?;
    let mut total = 0;
    while let Some(field) = format.next(total)? {
        match (field.letter, field.size) {
            (b's', _) => return Err(lua.bad_argument(1, "option 's' has no fixed size")),
            (b'c', 0) => return Err(lua.bad_argument(1, "option 'c0' has no fixed size")),
            _ => total += field.padding + field.size,
        }
    }
    lua.push_number(total as f64);
    Ok(1)
}
