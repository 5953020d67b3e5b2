//! Decodes a snapshot file: `REDIS` or `VALKEY` and a version, records that begin with a type, and a checksum.

use std::io::{self, BufReader, Read};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::input::{Fault, Input};
use super::value::{self, Piece};
use super::{Dialect, VALKEY_VERSION_MIN};
use crate::Kind;

const MODULE_DRAFT: u8 = 6;
const MODULE: u8 = 7;
/// A type of Redis 8.8.
const ARRAY: u8 = 28;
/// Lower numbers are types of values, higher ones other records.
const TYPES_END: u8 = 128;
/// In Redis, data that modules have attached to the next key. In Valkey, a migration of slots.
const KEY_DATA_OR_MIGRATION: u8 = 243;
const SLOT_SIZES: u8 = 244;
pub(super) const FUNCTION: u8 = 245;
const MODULE_AUX: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const AUX: u8 = 250;
const DATABASE_SIZES: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_S: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;

/// The first version with a checksum.
const VERSION_WITH_CHECKSUM: u16 = 5;
/// Limit on a key, a library of functions or a property of the file.
const NAME_BYTES_MAX: usize = 16 << 20;
/// Number of hexadecimal digits that end a transfer to a replica. `redis-cli --rdb -` passes them on.
const END_MARK_BYTES: usize = 40;

/// A part of a snapshot, in the order of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// A property of the file, such as `redis-ver` or `ctime`.
    Property {
        /// The name.
        name: Bytes,
        /// The value.
        value: Bytes,
    },
    /// The code of a library, for FUNCTION LOAD.
    Function(Bytes),
    /// Data of the module with this name that belong to no key. They cannot be imported.
    ModuleData(String),
    /// Begins a key. Its pieces and one [`Item::End`] follow.
    Key {
        /// The number of its database.
        database: u64,
        /// The key.
        key: Bytes,
        /// The type; `None` for one that RingKV lacks.
        kind: Option<Kind>,
        /// The time of day of its expiry in milliseconds since the Unix epoch, which may have passed.
        expiry_ms: Option<i64>,
    },
    /// The next command that rebuilds the value under an unused key. A string has one, an empty collection none.
    Piece(Piece),
    /// Ends a key. With a reason, the key cannot be imported, and its pieces are incomplete.
    End(Option<Unsupported>),
}

/// Reason why a valid key cannot be imported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// The value has a type that RingKV lacks, with this name; usually that of a module.
    #[error("the value has the type {0}, which belongs to a module or to a newer Redis")]
    Module(String),
    /// A field of the hash expires. Only RESTORE below feature level 7 refuses that.
    #[error("fields of the hash have an expiry time")]
    FieldExpiry,
    /// A string or an element exceeds the caller's limit.
    #[error("the value or a part of it is too large")]
    TooLong,
    /// The value exceeds this limit of the decoder.
    #[error("the value exceeds the fixed limit of {0}")]
    FixedLimit(&'static str),
}

/// Reason why a snapshot cannot be read to its end.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The reader failed.
    #[error("cannot read the snapshot: {0}")]
    Io(io::Error),
    /// The data are damaged, or have a record of an unknown type.
    #[error("cannot decode the snapshot at byte {offset}: {reason}")]
    Invalid {
        /// The number of bytes that were read.
        offset: u64,
        /// What is wrong.
        reason: &'static str,
    },
    /// The snapshot is complete, but the file goes on.
    #[error(
        "the snapshot ends at byte {offset}, but more data follow; each snapshot needs a file of its own"
    )]
    Trailing {
        /// The length of the snapshot.
        offset: u64,
    },
}

/// Reads a snapshot of Redis or Valkey, and passes its parts to `visit`, until that breaks. Any version is accepted, because
/// a new encoding always gets a new type. Memory use does not depend on the size of the file or of a collection.
///
/// `string_bytes_max` limits the values of the type string.
///
/// The checksum is at the end, so read a file twice to know that it is whole before anything is written.
pub fn read_snapshot(
    reader: impl Read,
    (element_bytes_max, string_bytes_max): (usize, usize),
    mut visit: impl FnMut(Item) -> ControlFlow<()>,
) -> Result<(), SnapshotError> {
    let mut reader = BufReader::with_capacity(64 << 10, reader);
    let mut file =
        File { input: Input::of_file(&mut reader), element_bytes_max, string_bytes_max, visit: &mut visit };
    let (read, offset) = (file.read(), file.input.offset);
    match read {
        Ok(()) => {}
        Err(Fault::Stopped) => return Ok(()),
        Err(Fault::Io(error)) => return Err(SnapshotError::Io(error)),
        Err(Fault::Damaged(reason)) => return Err(SnapshotError::Invalid { offset, reason }),
    }
    let mut rest = Vec::new();
    reader.take(END_MARK_BYTES as u64 + 1).read_to_end(&mut rest).map_err(SnapshotError::Io)?;
    let is_mark = rest.len() == END_MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit);
    if rest.is_empty() || is_mark { Ok(()) } else { Err(SnapshotError::Trailing { offset }) }
}

struct File<'a> {
    input: Input<'a>,
    element_bytes_max: usize,
    string_bytes_max: usize,
    visit: &'a mut dyn FnMut(Item) -> ControlFlow<()>,
}

impl File<'_> {
    fn read(&mut self) -> Result<(), Fault> {
        let (version, dialect) = self.header()?;
        let (mut database, mut expiry_ms, mut attached) = (0, None, None);
        loop {
            match self.input.byte()? {
                END => break,
                DATABASE => database = self.input.length()?,
                EXPIRY_MS => expiry_ms = Some(self.input.time()?),
                EXPIRY_S => expiry_ms = Some(i64::from(i32::from_le_bytes(self.input.array()?)) * 1000),
                FREQUENCY => self.input.byte().map(drop)?,
                IDLE_TIME => self.skip_lengths(1)?,
                DATABASE_SIZES => self.skip_lengths(2)?,
                SLOT_SIZES => self.skip_lengths(3)?,
                AUX => {
                    let (name, value) = (self.name()?, self.name()?);
                    self.emit(Item::Property { name, value })?;
                }
                FUNCTION => self.name().and_then(|code| self.emit(Item::Function(code)))?,
                MODULE_AUX => self.skip_module().and_then(|name| self.emit(Item::ModuleData(name)))?,
                MODULE_DRAFT => {
                    return Err(Fault::Damaged("the value of a module has a format that cannot be skipped"));
                }
                KEY_DATA_OR_MIGRATION if dialect == Dialect::Redis => attached = self.skip_key_data()?,
                KEY_DATA_OR_MIGRATION => {
                    return Err(Fault::Damaged(
                        "the server was importing slots, so it had only some of their keys",
                    ));
                }
                code @ ..TYPES_END => {
                    let (key, kind) = (self.name()?, value::kind(code, dialect));
                    self.emit(Item::Key { database, key, kind, expiry_ms: expiry_ms.take() })?;
                    let problem = self.value(code, dialect)?;
                    self.emit(Item::End(problem.or(attached.take().map(Unsupported::Module))))?;
                }
                _ => return Err(Fault::Damaged("a record has an unknown type")),
            }
        }
        let computed = self.input.finish_checksum();
        // With `rdbchecksum no`, Redis writes zero.
        if version >= VERSION_WITH_CHECKSUM
            && ![0, computed].contains(&u64::from_le_bytes(self.input.array()?))
        {
            return Err(Fault::Damaged("the checksum is wrong"));
        }
        Ok(())
    }

    fn header(&mut self) -> Result<(u16, Dialect), Fault> {
        let header = self.input.array::<9>()?;
        let digits = header.strip_prefix(b"REDIS").or(header.strip_prefix(b"VALKEY"));
        match digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()) {
            Some(version @ VALKEY_VERSION_MIN..) => Ok((version, Dialect::Valkey)),
            Some(version @ 1..) if header.starts_with(b"REDIS") => Ok((version, Dialect::Redis)),
            _ => Err(Fault::Damaged("this is not an RDB file")),
        }
    }

    /// Reads the value of a key, and returns the reason why it cannot be imported, if there is one.
    fn value(&mut self, code: u8, dialect: Dialect) -> Result<Option<Unsupported>, Fault> {
        let name = match code {
            MODULE => self.skip_module()?,
            ARRAY if dialect == Dialect::Redis => self.skip_array().map(|()| "array".to_owned())?,
            _ => {
                let visit = &mut |piece| (self.visit)(Item::Piece(piece));
                let bytes_max =
                    if code == super::TYPE_STRING { self.string_bytes_max } else { self.element_bytes_max };
                return value::read(&mut self.input, code, dialect, bytes_max, visit);
            }
        };
        Ok(Some(Unsupported::Module(name)))
    }

    fn skip_array(&mut self) -> Result<(), Fault> {
        let (count, has_cursor) = (self.input.length()?, self.input.length()? != 0);
        self.skip_lengths(has_cursor.into())?;
        (0..count).try_for_each(|_| {
            let _index = self.input.length()?;
            match self.input.length()? {
                0 | 3 => self.input.string(0).map(drop),
                1 | 2 => self.input.array::<8>().map(drop),
                _ => Err(Fault::Damaged("an element of an array has an unknown tag")),
            }
        })
    }

    /// Skips the data that modules have attached to a key, and returns the name of one of their types.
    fn skip_key_data(&mut self) -> Result<Option<String>, Fault> {
        (0..self.input.length()?).try_fold(None, |_, _| {
            let id = u64::from(u32::from_le_bytes(self.input.array()?)) << 32;
            self.skip_tagged().map(|()| Some(format!("META-{}", type_name(id, 4))))
        })
    }

    /// Skips the data of a module, and returns the name of their type.
    fn skip_module(&mut self) -> Result<String, Fault> {
        let id = self.input.length()?;
        self.skip_tagged().map(|()| type_name(id, 9))
    }

    fn skip_tagged(&mut self) -> Result<(), Fault> {
        loop {
            match self.input.length()? {
                0 => return Ok(()),
                1 | 2 => self.skip_lengths(1)?,
                3 => self.input.array::<4>().map(drop)?,
                4 => self.input.array::<8>().map(drop)?,
                5 => self.input.string(0).map(drop)?,
                _ => return Err(Fault::Damaged("the data of a module have an unknown tag")),
            }
        }
    }

    fn skip_lengths(&mut self, count: usize) -> Result<(), Fault> {
        (0..count).try_for_each(|_| self.input.length().map(drop))
    }

    fn name(&mut self) -> Result<Bytes, Fault> {
        self.input.string(NAME_BYTES_MAX)?.ok_or(Fault::Damaged("a key, library or property exceeds 16 MiB"))
    }

    fn emit(&mut self, item: Item) -> Result<(), Fault> {
        if (self.visit)(item).is_break() { Err(Fault::Stopped) } else { Ok(()) }
    }
}

/// Returns the name in the highest bits of a module's id.
fn type_name(id: u64, letters: u32) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..letters).map(|place| char::from(ALPHABET[(id >> (58 - 6 * place) & 63) as usize])).collect()
}

#[cfg(test)]
mod tests;
