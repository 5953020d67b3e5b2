//! `cjson.encode`. Strings are bytes: they need not be UTF-8.

use std::ffi::c_int;

use super::{DEPTH_MAX, OFF, ON, Settings};
use crate::number;
use crate::vm::{Error, Item, Lua};

pub(super) fn encode(lua: Lua<'_>, settings: Settings) -> Result<c_int, Error> {
    let mut encoder = Encoder { lua, settings, out: Vec::with_capacity(256) };
    encoder.pop(0)?;
    lua.push_string(&encoder.out)?;
    Ok(1)
}

struct Encoder<'a> {
    lua: Lua<'a>,
    settings: Settings,
    out: Vec<u8>,
}

impl Encoder<'_> {
    /// Encodes and pops the value on top of the stack.
    fn pop(&mut self, depth: i64) -> Result<(), Error> {
        self.lua.check(self.out.len())?;
        match self.lua.get(-1) {
            Item::Nil | Item::Null => self.out.extend(b"null"),
            Item::Boolean(true) => self.out.extend(b"true"),
            Item::Boolean(false) => self.out.extend(b"false"),
            Item::Number(number) => self.number(number)?,
            Item::String(bytes) => self.string(bytes)?,
            Item::Table => self.table(depth + 1)?,
            Item::Function | Item::Other => return Err(cannot(self.lua.type_name(-1), "type not supported")),
        }
        self.lua.pop(1);
        Ok(())
    }

    fn number(&mut self, number: f64) -> Result<(), Error> {
        let mut digits = number::Digits::default();
        self.out.extend_from_slice(match self.settings.encode_invalid_numbers {
            ON if number.is_nan() => b"nan",
            mode if mode == ON || number.is_finite() => {
                number::format(number, self.settings.precision as u8, &mut digits)
            }
            OFF => return Err(cannot("number", "must not be NaN or Inf")),
            _ => b"null",
        });
        Ok(())
    }

    fn string(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.out.push(b'"');
        for piece in bytes.chunks(1 << 16) {
            self.lua.check(self.out.len())?;
            for &byte in piece {
                match byte {
                    b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                    8..=10 | 12 | 13 => self.out.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
                    0..0x20 | 0x7f => {
                        self.out.extend(b"\\u00");
                        self.out.extend(
                            [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]),
                        );
                    }
                    _ => self.out.push(byte),
                }
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    fn table(&mut self, depth: i64) -> Result<(), Error> {
        let lua = self.lua;
        if depth > self.settings.encode_depth_max.min(DEPTH_MAX) {
            return Err(format!("Cannot serialise, excessive nesting ({depth})").into());
        }
        lua.reserve()?;
        if let Some(length) = self.array_length()? {
            for position in 1..=length {
                self.out.push(if position == 1 { b'[' } else { b',' });
                lua.push_element(-1, position);
                self.pop(depth)?;
            }
            self.out.push(b']');
            return Ok(());
        }
        self.out.push(b'{');
        let (start, mut cursor) = (self.out.len(), 0);
        while lua.push_next(-1, &mut cursor) {
            if self.out.len() > start {
                self.out.push(b',');
            }
            match lua.get(-2) {
                Item::String(key) => self.string(key)?,
                Item::Number(key) => {
                    self.out.push(b'"');
                    self.number(key)?;
                    self.out.push(b'"');
                }
                _ => return Err(cannot(lua.type_name(-2), "table key must be a number or string")),
            }
            self.out.push(b':');
            self.pop(depth)?;
            lua.pop(1);
        }
        self.out.push(b'}');
        Ok(())
    }

    /// Returns the largest key of the table on top if it is an array. An empty table is an object, and so is one
    /// with a key beyond 32 bits, such as a time in milliseconds.
    fn array_length(&self) -> Result<Option<c_int>, Error> {
        let (mut cursor, mut count, mut last) = (0, 0, 0);
        while self.lua.push_next(-1, &mut cursor) {
            let position = match self.lua.get(-2) {
                Item::Number(key) if key >= 1.0 && f64::from(key as c_int) == key => Some(key as c_int),
                _ => None,
            };
            self.lua.pop(2);
            let Some(position) = position else { return Ok(None) };
            last = last.max(position);
            count += 1;
        }
        let Settings { sparse_convert, sparse_ratio, sparse_safe, .. } = self.settings;
        let is_sparse = sparse_ratio > 0 && i64::from(last) > (count * sparse_ratio).max(sparse_safe);
        if is_sparse && sparse_convert == OFF {
            return Err(cannot("table", "excessively sparse array"));
        }
        Ok((count > 0 && !is_sparse).then_some(last))
    }
}

fn cannot(kind: &str, reason: &str) -> Error {
    format!("Cannot serialise {kind}: {reason}").into()
}
