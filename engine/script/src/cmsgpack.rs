//! The library `cmsgpack`. As in Redis, it knows neither the binary nor the extension types of MessagePack.

use std::ffi::c_int;

use rmp::{Marker, encode};

use crate::cjson::DEPTH_MAX;
use crate::vm::{Error, Item, Lua};

/// Deeper tables are packed as `nil`, which also ends cycles.
const PACK_DEPTH_MAX: usize = 16;

pub(crate) fn register(lua: Lua<'_>) {
    lua.register(
        c"cmsgpack",
        &[
            (c"pack", pack),
            (c"unpack", |lua| unpack(lua, 0, 0)),
            (c"unpack_one", |lua| unpack(lua, 1, lua.optional_integer(2, 0)?)),
            (c"unpack_limit", |lua| unpack(lua, lua.integer_argument(2)?, lua.optional_integer(3, 0)?)),
        ],
    );
}

fn pack(lua: Lua<'_>) -> Result<c_int, Error> {
    if lua.top() == 0 {
        return Err(lua.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut out = Vec::new();
    for index in 1..=lua.top() {
        lua.push_copy(index);
        pack_top(lua, &mut out, 0)?;
    }
    lua.push_string(&out)?;
    Ok(1)
}

/// Packs and pops the value on top of the stack.
fn pack_top(lua: Lua<'_>, out: &mut Vec<u8>, depth: usize) -> Result<(), Error> {
    lua.check(out.len())?;
    match lua.get(-1) {
        Item::Boolean(value) => written(encode::write_bool(out, value)),
        Item::Number(number) if crate::number::truncate(number) as f64 == number => {
            written(encode::write_sint(out, number as i64));
        }
        Item::Number(number) if f64::from(number as f32) == number => {
            written(encode::write_f32(out, number as f32))
        }
        Item::Number(number) => written(encode::write_f64(out, number)),
        Item::String(bytes) => {
            lua.check(out.len() + bytes.len())?;
            written(encode::write_str_len(out, bytes.len() as u32));
            out.extend_from_slice(bytes);
        }
        Item::Table if depth < PACK_DEPTH_MAX => pack_table(lua, out, depth + 1)?,
        _ => written(encode::write_nil(out)),
    }
    lua.pop(1);
    Ok(())
}

fn pack_table(lua: Lua<'_>, out: &mut Vec<u8>, depth: usize) -> Result<(), Error> {
    lua.reserve()?;
    let (mut cursor, mut count, mut last) = (0, 0u32, 0.0f64);
    while lua.push_next(-1, &mut cursor) {
        last = match lua.get(-2) {
            Item::Number(key) if key >= 1.0 && key.fract() == 0.0 => last.max(key),
            _ => f64::INFINITY,
        };
        count += 1;
        lua.pop(2);
    }
    if last == f64::from(count) {
        written(encode::write_array_len(out, count));
        for position in 1..=count {
            lua.push_element(-1, position as c_int);
            pack_top(lua, out, depth)?;
        }
        return Ok(());
    }
    written(encode::write_map_len(out, count));
    cursor = 0;
    while lua.push_next(-1, &mut cursor) {
        lua.push_copy(-2);
        pack_top(lua, out, depth)?;
        pack_top(lua, out, depth)?;
        lua.pop(1);
    }
    Ok(())
}

fn written<T, E>(result: Result<T, E>) {
    assert!(result.is_ok(), "a vector takes every write");
}

/// Unpacks up to `limit` values after the next offset, or all values alone if `limit` and `offset` are 0.
fn unpack(lua: Lua<'_>, limit: i64, offset: i64) -> Result<c_int, Error> {
    let input = lua.string_argument(1)?;
    let length = input.len();
    if offset < 0 || limit < 0 {
        return Err(
            format!("Invalid request to unpack with offset of {offset} and limit of {length}.").into()
        );
    }
    let rest = input.get(offset as usize..);
    let rest = rest.ok_or_else(|| format!("Start offset {offset} greater than input length {length}."))?;
    let is_all = limit == 0 && offset == 0;
    let mut unpacker = Unpacker { lua, rest };
    lua.set_top(1);
    // The place of the next offset.
    lua.push_nil();
    let mut count = 0;
    while !unpacker.rest.is_empty() && (is_all || i64::from(count) < limit) {
        unpacker.push(0)?;
        count += 1;
    }
    if is_all {
        return Ok(count);
    }
    lua.push_number(if unpacker.rest.is_empty() { -1.0 } else { (length - unpacker.rest.len()) as f64 });
    lua.replace(2);
    Ok(count + 1)
}

struct Unpacker<'a> {
    lua: Lua<'a>,
    rest: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn push(&mut self, depth: i64) -> Result<(), Error> {
        let lua = self.lua;
        lua.reserve()?;
        if depth > DEPTH_MAX {
            return Err("stack overflow (too many nested values in input)".into());
        }
        let marker = Marker::from_u8(self.take(1)?[0]);
        // The value of a number, or the length of anything else.
        let word = match marker {
            Marker::FixPos(word) | Marker::FixStr(word) | Marker::FixArray(word) | Marker::FixMap(word) => {
                word.into()
            }
            Marker::U8 | Marker::I8 | Marker::Str8 => self.word(1)?,
            Marker::U16 | Marker::I16 | Marker::Str16 | Marker::Array16 | Marker::Map16 => self.word(2)?,
            Marker::U32 | Marker::I32 | Marker::F32 | Marker::Str32 | Marker::Array32 | Marker::Map32 => {
                self.word(4)?
            }
            Marker::U64 | Marker::I64 | Marker::F64 => self.word(8)?,
            _ => 0,
        };
        match marker {
            Marker::Null => lua.push_nil(),
            Marker::True | Marker::False => lua.push_boolean(marker == Marker::True),
            // Redis reads the largest unsigned integers as negative too.
            Marker::FixPos(_) | Marker::U8 | Marker::U16 | Marker::U32 | Marker::U64 | Marker::I64 => {
                lua.push_number(word as i64 as f64);
            }
            Marker::FixNeg(number) => lua.push_number(number.into()),
            Marker::I8 => lua.push_number((word as i8).into()),
            Marker::I16 => lua.push_number((word as i16).into()),
            Marker::I32 => lua.push_number((word as i32).into()),
            Marker::F32 => lua.push_number(f32::from_bits(word as u32).into()),
            Marker::F64 => lua.push_number(f64::from_bits(word)),
            Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                lua.push_string(self.take(word as usize)?)?;
            }
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
                lua.push_table(0);
                for position in 1..=word {
                    self.push(depth + 1)?;
                    lua.set_element(-2, position as c_int);
                }
            }
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
                lua.push_table(0);
                for _ in 0..word {
                    self.push(depth + 1)?;
                    self.push(depth + 1)?;
                    lua.set_pair()?;
                }
            }
            _ => return Err("Bad data format in input.".into()),
        }
        Ok(())
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Error> {
        self.rest.split_off(..length).ok_or_else(|| "Missing bytes in input.".into())
    }

    fn word(&mut self, length: usize) -> Result<u64, Error> {
        Ok(self.take(length)?.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)))
    }
}
