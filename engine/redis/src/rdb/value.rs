//! Decodes a value of any encoding into commands of bounded size that rebuild it.

mod stream;

use std::ops::ControlFlow;

use bytes::Bytes;

use super::input::{Fault, Input};
use super::packed::{Format, Packed};
use super::{Dialect, HRESTORE, TYPE_STRING, Unsupported};
use crate::Kind;
use crate::arguments::decimal;
use crate::zset::score;

pub(super) const LIST: u8 = 1;
pub(super) const SET: u8 = 2;
const ZSET: u8 = 3;
pub(super) const HASH: u8 = 4;
pub(super) const ZSET_2: u8 = 5;
const HASH_ZIPMAP: u8 = 9;
const LIST_ZIPLIST: u8 = 10;
const SET_INTSET: u8 = 11;
const ZSET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
const LIST_QUICKLIST: u8 = 14;
const STREAM: u8 = 15;
const HASH_LISTPACK: u8 = 16;
const ZSET_LISTPACK: u8 = 17;
const LIST_QUICKLIST_2: u8 = 18;
pub(super) const STREAM_2: u8 = 19;
const SET_LISTPACK: u8 = 20;
const STREAM_3: u8 = 21;
/// In Valkey, a hash whose fields are followed by their expiry times.
pub(crate) const HASH_TTL_VALKEY: u8 = 22;
/// In the release candidates of Redis 7.4, the next two types without the earliest expiry time.
const HASH_TTL_DRAFT: u8 = 22;
const HASH_TTL_LISTPACK_DRAFT: u8 = 23;
const HASH_TTL: u8 = 24;
const HASH_TTL_LISTPACK: u8 = 25;
/// Since Redis 8.6: with the ids by which XADD recognizes a repeated entry.
const STREAM_4: u8 = 26;
/// Since Redis 8.8: also with the pending entries that XNACK has released.
const STREAM_5: u8 = 27;

/// Limit on a string that packs many elements. Redis' default settings keep them to a few KiB.
const PACKED_BYTES_MAX: usize = 64 << 20;
const TOO_MUCH_PACKED: Unsupported = Unsupported::FixedLimit("64 MiB for a listpack or ziplist");
/// A piece ends with the element that reaches one of these limits.
const PIECE_BYTES: usize = 256 << 10;
const PIECE_ELEMENTS: usize = 1024;

/// A command that adds a part of a value to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// `SET`, `RPUSH`, `SADD`, `HSET`, `ZADD`, `RINGKV.XRESTORE` or `RINGKV.HRESTORE`. The fields that the last one adds
    /// begin to expire with `RINGKV.PURGE key`.
    pub name: &'static str,
    /// The arguments after the key: up to 1,024 elements, which exceed 256 KiB only by the last one.
    pub args: Vec<Bytes>,
}

impl Piece {
    /// Returns the whole command for a key.
    pub fn command(self, key: Bytes) -> Vec<Bytes> {
        [Bytes::from_static(self.name.as_bytes()), key].into_iter().chain(self.args).collect()
    }
}

/// Returns the type of the values with this encoding.
pub(super) fn kind(code: u8, dialect: Dialect) -> Option<Kind> {
    Some(match code {
        _ if dialect == Dialect::Valkey && code > HASH_TTL_VALKEY => return None,
        HASH_TTL_LISTPACK_DRAFT if dialect == Dialect::Redis => Kind::Hash,
        STREAM_4 | STREAM_5 if dialect == Dialect::Redis => Kind::Stream,
        TYPE_STRING => Kind::String,
        LIST | LIST_ZIPLIST | LIST_QUICKLIST | LIST_QUICKLIST_2 => Kind::List,
        SET | SET_INTSET | SET_LISTPACK => Kind::Set,
        ZSET | ZSET_2 | ZSET_ZIPLIST | ZSET_LISTPACK => Kind::SortedSet,
        HASH | HASH_ZIPMAP | HASH_ZIPLIST | HASH_LISTPACK => Kind::Hash,
        HASH_TTL_VALKEY | HASH_TTL | HASH_TTL_LISTPACK => Kind::Hash,
        STREAM | STREAM_2 | STREAM_3 => Kind::Stream,
        _ => return None,
    })
}

/// Reads one value to its end, and returns the reason why its pieces are incomplete, if there is one.
pub(super) fn read(
    input: &mut Input<'_>,
    code: u8,
    dialect: Dialect,
    element_bytes_max: usize,
    visit: &mut dyn FnMut(Piece) -> ControlFlow<()>,
) -> Result<Option<Unsupported>, Fault> {
    let kind = kind(code, dialect).ok_or(Fault::Damaged("a value has an unknown type"))?;
    let name = match code {
        HASH_TTL_DRAFT..=HASH_TTL_LISTPACK if dialect != Dialect::Level6 => HRESTORE,
        _ => ["SET", "HSET", "RPUSH", "SADD", "ZADD", "RINGKV.XRESTORE"][kind as usize],
    };
    let mut decoder = Decoder {
        input,
        visit,
        dialect,
        element_bytes_max,
        name,
        prefix: Vec::new(),
        args: Vec::new(),
        size: (0, 0),
        problem: None,
        base_ms: 0,
    };
    decoder.value(code)?;
    decoder.flush()?;
    Ok(decoder.problem)
}

struct Decoder<'a, 'b> {
    input: &'a mut Input<'b>,
    visit: &'a mut dyn FnMut(Piece) -> ControlFlow<()>,
    dialect: Dialect,
    element_bytes_max: usize,
    name: &'static str,
    /// The arguments with which each piece begins.
    prefix: Vec<Bytes>,
    args: Vec<Bytes>,
    /// The elements and bytes in `args`.
    size: (usize, usize),
    /// Once this is set, the value is only skipped.
    problem: Option<Unsupported>,
    /// What the stored expiry times of fields are relative to.
    base_ms: i64,
}

impl Decoder<'_, '_> {
    fn value(&mut self, code: u8) -> Result<(), Fault> {
        match code {
            TYPE_STRING => self.element(code),
            LIST_ZIPLIST | ZSET_ZIPLIST | HASH_ZIPLIST => self.unpack(Format::Ziplist, code),
            SET_LISTPACK | ZSET_LISTPACK | HASH_LISTPACK | HASH_TTL_LISTPACK_DRAFT => {
                self.unpack(Format::Listpack, code)
            }
            SET_INTSET => self.unpack(Format::Intset, code),
            HASH_ZIPMAP => self.unpack(Format::Zipmap, code),
            HASH_TTL_LISTPACK => {
                let _earliest_expiry = self.input.time()?;
                self.unpack(Format::Listpack, code)
            }
            STREAM | STREAM_2 | STREAM_3 | STREAM_4 | STREAM_5 => self.stream(code),
            _ => {
                if code == HASH_TTL {
                    self.base_ms = self.input.time()?.saturating_sub(1);
                }
                (0..self.input.length()?).try_for_each(|_| self.element(code))
            }
        }
    }

    /// Reads one of the parts that a plain encoding counts.
    fn element(&mut self, code: u8) -> Result<(), Fault> {
        match code {
            LIST_QUICKLIST => self.unpack(Format::Ziplist, code),
            LIST_QUICKLIST_2 => match self.input.length()? {
                1 => self.element(LIST),
                2 => self.unpack(Format::Listpack, code),
                _ => Err(Fault::Damaged("a node of a list has an unknown encoding")),
            },
            ZSET | ZSET_2 => {
                let member = self.string()?;
                let score = if code == ZSET {
                    self.text_score()?
                } else {
                    Some(f64::from_le_bytes(self.input.array()?))
                };
                self.push_scored(member, score)
            }
            HASH | HASH_TTL | HASH_TTL_DRAFT => {
                let time_follows = code == HASH_TTL_VALKEY && self.dialect == Dialect::Valkey;
                let offset_ms = if code == HASH || time_follows { 0 } else { self.input.length()? };
                let pair = [self.string()?, self.string()?];
                let time_ms = match time_follows {
                    true => Some(self.input.time()?).filter(|&time_ms| time_ms != -1),
                    false => (offset_ms != 0).then(|| self.base_ms.saturating_add_unsigned(offset_ms)),
                };
                self.push_field(pair, time_ms)
            }
            _ => self.string().and_then(|element| self.push([element])),
        }
    }

    fn text_score(&mut self) -> Result<Option<f64>, Fault> {
        Ok(match self.input.byte()? {
            253 => None,
            254 => Some(f64::INFINITY),
            255 => Some(f64::NEG_INFINITY),
            length => score::parse_loosely(&self.input.bytes(length.into(), true)?),
        })
    }

    fn unpack(&mut self, format: Format, code: u8) -> Result<(), Fault> {
        let Some(mut packed) = self.packed(format)? else { return Ok(()) };
        while let Some(first) = packed.next()? {
            match kind(code, self.dialect) {
                Some(Kind::SortedSet) => self.push_scored(first, score::parse_loosely(&packed.element()?))?,
                Some(Kind::Hash) => {
                    let value = packed.element()?;
                    let has_time = matches!(code, HASH_TTL_LISTPACK | HASH_TTL_LISTPACK_DRAFT);
                    let time_ms = if has_time { packed.integer()? } else { 0 };
                    self.push_field([first, value], (time_ms != 0).then_some(time_ms))?;
                }
                _ => self.push([first])?,
            }
        }
        Ok(())
    }

    fn packed(&mut self, format: Format) -> Result<Option<Packed>, Fault> {
        let bytes = self.input.string(PACKED_BYTES_MAX)?;
        if bytes.is_none() {
            self.problem = Some(TOO_MUCH_PACKED);
        }
        bytes.map(|bytes| Packed::new(format, bytes)).transpose()
    }

    /// Reads a string. A string that is too long is skipped, and returned as empty.
    fn string(&mut self) -> Result<Bytes, Fault> {
        Ok(self.input.string(self.element_bytes_max)?.unwrap_or_else(|| {
            self.problem = Some(Unsupported::TooLong);
            Bytes::new()
        }))
    }

    fn push_field(&mut self, [field, value]: [Bytes; 2], time_ms: Option<i64>) -> Result<(), Fault> {
        if self.name == HRESTORE {
            return self.push([field, value, decimal(time_ms.map_or(0, |time_ms| time_ms.max(1)))]);
        }
        if time_ms.is_some() {
            self.problem = Some(Unsupported::FieldExpiry);
        }
        self.push([field, value])
    }

    fn push_scored(&mut self, member: Bytes, score: Option<f64>) -> Result<(), Fault> {
        let score = score.filter(|score| !score.is_nan()).ok_or(Fault::Damaged("a score is not a number"))?;
        self.push([score::exact_text(score), member])
    }

    /// Adds the arguments of one element to the current piece.
    fn push(&mut self, args: impl IntoIterator<Item = Bytes>) -> Result<(), Fault> {
        if self.problem.is_some() {
            return Ok(());
        }
        for arg in args {
            if arg.len() > self.element_bytes_max {
                self.problem = Some(Unsupported::TooLong);
            }
            // Empty arguments take memory too.
            self.size.1 += arg.len() + 8;
            self.args.push(arg);
        }
        self.size.0 += 1;
        if self.size.0 >= PIECE_ELEMENTS || self.size.1 >= PIECE_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Fault> {
        let args = self.prefix.iter().cloned().chain(self.args.drain(..)).collect();
        let is_wanted = std::mem::take(&mut self.size).0 > 0 && self.problem.is_none();
        if is_wanted && (self.visit)(Piece { name: self.name, args }).is_break() {
            return Err(Fault::Stopped);
        }
        Ok(())
    }
}
