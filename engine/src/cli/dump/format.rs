//! The format of a dump. It is read and written as a stream, with at most one block in memory.
//!
//! ```text
//!   file    = header  block*  end  origin?
//!   header  = "RINGKVD1"  flags u32  created_ms u64  crc u32           flags bit 0: has expiry times; bit 1: has origin
//!   block   = 1 u8  length u32  crc u32  record*                       length: of the records, in bytes
//!           | 3 u8  length u32  crc u32  piece*                        format 2
//!   record  = namespace u8  expiry_ms u64  key_length u32  value_length u32  key  value
//!   piece   = space u8  kind u8  ends u8  record                       ends bit 0: first of its key; bit 1: last
//!   end     = 2 u8  8 u32  crc u32  records u64                        number of records in the whole file
//!   origin  = 4 u8  length u32  crc u32  json                          the cluster that was dumped
//! ```
//!
//! Numbers are little-endian. `expiry_ms` is a wall-clock time since the Unix epoch, 0 for a key that does
//! not expire. Each `crc` is a CRC-32C: in the header, of everything before it; in a block, of type, length
//! and payload. A file without its end is incomplete. The origin follows the end, because earlier releases stop
//! reading there, and ignore unknown flags.
//!
//! A record in a block of type 1 is a string in a sharded database. Format 1 has nothing else, and a dump of only such
//! strings is written in it. `space` is 0 for the sharded databases, 1 for the one-shard databases, and 2 for the hashes
//! [`SCRIPTS`] and [`LIBRARIES`]. `kind` counts string, hash, list, set, sorted set and stream from 0; 6 is a string that exceeds the limit on values. That, or a collection, is one
//! or more pieces in a row. The value of each is a RESP3 array of the commands that add its elements.

use std::io::{self, Read, Seek, SeekFrom, Write};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use engine_node::core::views::Export;
use engine_node::machine::names::XRESTORE;
use engine_node::machine::redis::Kind;
use engine_node::machine::redis::rdb::HRESTORE;
use engine_node::width::u64_of;
use net::protocol::ClusterIdentity;
use net::resp::{self, Value};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::cli::database::{Command, Database, Space};

/// The keys in [`Space::Library`] whose values are the texts of the scripts, and of the libraries of functions.
pub const SCRIPTS: &str = "scripts";
pub const LIBRARIES: &str = "libraries";

const MAGIC: &[u8; 8] = b"RINGKVD1";
const HEADER_BYTES: usize = 24;
const BLOCK_HEADER_BYTES: usize = 9;
const RECORD_META_BYTES: usize = 17;
const PIECE_META_BYTES: usize = 3;
const WHOLE: u8 = Export::FIRST | Export::LAST;
const KEEPS_EXPIRY: u32 = 1;
const HAS_ORIGIN: u32 = 2;
const RECORDS: u8 = 1;
const END: u8 = 2;
const PIECES: u8 = 3;
const ORIGIN: u8 = 4;
/// A block is written when it reaches this size. A single larger record becomes a separate block.
const BLOCK_BYTES: usize = 1024 * 1024;
/// Maximum size of a block. The servers' size limit for values is far lower.
const BLOCK_BYTES_MAX: u32 = 1 << 30;

/// The header of a dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Wall-clock time at the start of the dump.
    pub created_ms: u64,
    /// True if the records have valid expiry times.
    pub keeps_expiry: bool,
}

/// The cluster that was dumped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// `None` if its nodes are of an earlier release.
    pub identity: Option<ClusterIdentity>,
    /// The client addresses of its nodes, by which people recognize it.
    pub nodes: Vec<String>,
    /// The number of keys that the dump lacks, because their values were lost.
    #[serde(default)]
    pub lost: u64,
}

/// A key with its value, or with a piece of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The database of the key.
    pub database: Database,
    /// The type of the value.
    pub kind: Kind,
    /// [`Export::FIRST`] and [`Export::LAST`].
    pub ends: u8,
    /// Expiry time by the wall clock; 0 for never.
    pub expiry_ms: u64,
    /// The key.
    pub key: Bytes,
    /// Its value.
    pub value: Bytes,
}

#[cfg(test)]
impl Record {
    /// Returns the record of a string.
    pub fn string(database: Database, expiry_ms: u64, key: Bytes, value: Bytes) -> Record {
        Record { database, kind: Kind::String, ends: WHOLE, expiry_ms, key, value }
    }
}

/// Returns a piece of a hash without the expiry times of its fields, and without those that have expired at `now_ms`.
pub fn without_times(piece: Bytes, now_ms: u64) -> Bytes {
    let Some(commands) = commands(Kind::Hash, piece.clone()) else { return piece };
    let plain = |command: Command| {
        if command[0] != HRESTORE {
            return command;
        }
        let has_expired = |time: &Bytes| {
            String::from_utf8_lossy(time).parse().is_ok_and(|ms: u64| (1..=now_ms).contains(&ms))
        };
        let fields = command[2..].chunks_exact(3).filter(|field| !has_expired(&field[2]));
        ["HSET".into(), command[1].clone()]
            .into_iter()
            .chain(fields.flat_map(|it| it[..2].to_vec()))
            .collect()
    };
    let commands = commands.into_iter().map(plain).filter(|command| command.len() > 2);
    let commands = commands.map(|command| Value::Array(command.into_iter().map(Value::Bulk).collect()));
    let mut encoded = BytesMut::new();
    resp::encode(&Value::Array(commands.collect()), resp::Version::Resp3, &mut encoded);
    encoded.freeze()
}

/// Decodes a piece. Only the commands of its type are accepted, so that a file cannot change any other key.
pub fn commands(kind: Kind, mut piece: Bytes) -> Option<Vec<Command>> {
    let name = match kind {
        Kind::Hash => "HSET",
        Kind::List => "RPUSH",
        Kind::Set => "SADD",
        Kind::SortedSet => "ZADD",
        Kind::Paged => "SETRANGE",
        _ => XRESTORE,
    };
    let is_of_kind = |given: &Bytes| given == name || (kind == Kind::Hash && given == HRESTORE);
    let array = |value| if let Value::Array(values) = value { Some(values.into_iter()) } else { None };
    let bulk = |value| if let Value::Bulk(bytes) = value { Some(bytes) } else { None };
    let command = |value| {
        array(value)?
            .map(bulk)
            .collect::<Option<Command>>()
            .filter(|args| args.len() > 2 && is_of_kind(&args[0]))
    };
    array(resp::decode_value(&mut piece).ok()??)?.map(command).collect()
}

/// Decodes a piece of [`SCRIPTS`] or [`LIBRARIES`] to its texts.
pub fn texts(piece: Bytes) -> Option<impl Iterator<Item = Bytes>> {
    Some(commands(Kind::Hash, piece)?.into_iter().flat_map(|command| command.into_iter().skip(3).step_by(2)))
}

/// Error of reading a dump.
#[derive(Debug, Error)]
pub enum FormatError {
    /// The file is not a dump.
    #[error("this file is not a RingKV dump")]
    NotADump,
    /// The file is compressed, and this program unpacks it.
    #[error("this file is compressed; load it with `{0} < FILE | ringkv load`")]
    Compressed(&'static str),
    /// The file is an RDB file.
    #[error("this file is a snapshot of Redis or Valkey; import it with `ringkv load --rdb FILE`")]
    Snapshot,
    /// The file is, or belongs to, an append-only file of Redis.
    #[error(
        "this file belongs to an append-only file of Redis, which cannot be imported; start Redis with it, write a \
         snapshot with `redis-cli --rdb FILE`, and import that with `ringkv load --rdb FILE`"
    )]
    AppendOnly,
    /// A part of the file is damaged.
    #[error("the dump file is damaged at byte {offset}: {what}")]
    Damaged {
        /// Offset of the damaged block.
        offset: u64,
        /// Description of the damage.
        what: &'static str,
    },
    /// The end of the file is missing.
    #[error("the dump file is truncated at byte {offset}: dumping or copying it was interrupted")]
    Truncated {
        /// Offset at which the file ends.
        offset: u64,
    },
    /// Another dump follows the end.
    #[error("the dump is followed by another one at byte {offset}; load each dump separately")]
    Concatenated {
        /// Offset of the second dump.
        offset: u64,
    },
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Checks that a file with this start is a dump. The error says what else it is.
pub fn identify(start: &[u8]) -> Result<(), FormatError> {
    let is = |magics: &[&[u8]]| magics.iter().any(|magic| start.starts_with(magic));
    match start {
        _ if is(&[MAGIC]) => Ok(()),
        [0x1f, 0x8b, ..] => Err(FormatError::Compressed("gunzip")),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Err(FormatError::Compressed("unzstd")),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Err(FormatError::Compressed("unxz")),
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => Err(FormatError::Compressed("bunzip2")),
        [0x04, 0x22, 0x4d, 0x18, ..] | [0x02, 0x21, 0x4c, 0x18, ..] => Err(FormatError::Compressed("unlz4")),
        _ if is(&[b"REDIS0", b"VALKEY"]) => Err(FormatError::Snapshot),
        // Commands, perhaps after a time stamp; or the manifest of Redis 7.
        [b'*', b'0'..=b'9', ..] => Err(FormatError::AppendOnly),
        _ if is(&[b"#TS:", b"file "]) => Err(FormatError::AppendOnly),
        _ => Err(FormatError::NotADump),
    }
}

/// Writes a dump.
pub struct Writer<W> {
    out: W,
    block: BytesMut,
    /// The type of `block`, if that is not empty.
    block_type: u8,
    /// Number of bytes passed to `out`.
    offset: u64,
    records: u64,
}

/// The end of a block, to which a [`Writer`] can return.
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    offset: u64,
    records: u64,
}

impl<W: Write> Writer<W> {
    /// Writes the header.
    pub fn new(mut out: W, header: Header) -> io::Result<Writer<W>> {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(HAS_ORIGIN | if header.keeps_expiry { KEEPS_EXPIRY } else { 0 });
        bytes.put_u64_le(header.created_ms);
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        out.write_all(&bytes)?;
        Ok(Writer {
            out,
            block: BytesMut::new(),
            block_type: RECORDS,
            offset: u64_of(HEADER_BYTES),
            records: 0,
        })
    }

    /// Adds a record.
    pub fn push(&mut self, record: &Record) -> io::Result<()> {
        let needed = PIECE_META_BYTES + RECORD_META_BYTES + record.key.len() + record.value.len();
        let is_plain = record.database.space == Space::Sharded && record.kind == Kind::String;
        if self.block.len() + needed > BLOCK_BYTES || (!is_plain && self.block_type == RECORDS) {
            self.mark()?;
        }
        if self.block.is_empty() {
            self.block_type = if is_plain { RECORDS } else { PIECES };
        }
        let length = |bytes: &Bytes| u32::try_from(bytes.len()).map_err(|_| too_long());
        let (key_length, value_length) = (length(&record.key)?, length(&record.value)?);
        self.block.reserve(needed);
        if self.block_type == PIECES {
            self.block.put_slice(&[record.database.space as u8, record.kind as u8, record.ends]);
        }
        self.block.put_u8(record.database.namespace);
        self.block.put_u64_le(record.expiry_ms);
        self.block.put_u32_le(key_length);
        self.block.put_u32_le(value_length);
        self.block.put_slice(&record.key);
        self.block.put_slice(&record.value);
        self.records += 1;
        Ok(())
    }

    /// Ends the current block, and returns the place after it.
    pub fn mark(&mut self) -> io::Result<Mark> {
        if !self.block.is_empty() {
            self.write_block(self.block_type)?;
        }
        Ok(Mark { offset: self.offset, records: self.records })
    }

    /// Takes back the records after a mark. If some were written already, `cut` must cut the output to this length.
    pub fn return_to(&mut self, mark: Mark, cut: impl FnOnce(u64) -> io::Result<()>) -> io::Result<()> {
        if self.offset != mark.offset {
            self.out.flush()?;
            cut(mark.offset)?;
        }
        self.block.clear();
        (self.offset, self.records) = (mark.offset, mark.records);
        Ok(())
    }

    /// Writes the end of the dump. Returns the number of records, and the output.
    pub fn finish(mut self, origin: &Origin) -> io::Result<(u64, W)> {
        self.mark()?;
        self.block.put_u64_le(self.records);
        self.write_block(END)?;
        self.block.put_slice(&serde_json::to_vec(origin)?);
        self.write_block(ORIGIN)?;
        self.out.flush()?;
        Ok((self.records, self.out))
    }

    fn write_block(&mut self, kind: u8) -> io::Result<()> {
        let length = u32::try_from(self.block.len()).ok().filter(|length| *length <= BLOCK_BYTES_MAX);
        let length = length.ok_or_else(too_long)?;
        let mut header = BytesMut::with_capacity(BLOCK_HEADER_BYTES);
        header.put_u8(kind);
        header.put_u32_le(length);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&header), &self.block);
        header.put_u32_le(crc);
        self.out.write_all(&header)?;
        self.out.write_all(&self.block)?;
        self.offset += u64_of(BLOCK_HEADER_BYTES) + u64::from(length);
        self.block.clear();
        Ok(())
    }
}

fn too_long() -> io::Error {
    io::Error::other("a key or value is too long for a dump")
}

/// Reads a dump.
pub struct Reader<R> {
    input: R,
    header: Header,
    offset: u64,
    records: u64,
    ended: bool,
    has_origin: bool,
    origin: Option<Origin>,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    pub fn new(mut input: R) -> Result<Reader<R>, FormatError> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        input.by_ref().take(u64_of(HEADER_BYTES)).read_to_end(&mut bytes)?;
        identify(&bytes)?;
        let whole = bytes.split_last_chunk::<4>().filter(|_| bytes.len() == HEADER_BYTES);
        let (head, crc) = whole.ok_or(FormatError::NotADump)?;
        if crc32c::crc32c(head) != u32::from_le_bytes(*crc) {
            return Err(FormatError::Damaged { offset: 0, what: "the checksum of the header is wrong" });
        }
        let mut rest = &head[MAGIC.len()..];
        let flags = rest.get_u32_le();
        let (keeps_expiry, has_origin) = (flags & KEEPS_EXPIRY != 0, flags & HAS_ORIGIN != 0);
        let header = Header { created_ms: rest.get_u64_le(), keeps_expiry };
        Ok(Reader {
            input,
            header,
            offset: u64_of(HEADER_BYTES),
            records: 0,
            ended: false,
            has_origin,
            origin: None,
        })
    }

    /// The header of the dump.
    pub fn header(&self) -> Header {
        self.header
    }

    /// The cluster that was dumped. `None` before the end was read, and in dumps of earlier releases.
    pub fn origin(&self) -> Option<&Origin> {
        self.origin.as_ref()
    }

    /// Offset of the next block, and number of records before it; the input of [`Self::go_on`].
    pub fn position(&self) -> (u64, u64) {
        (self.offset, self.records)
    }

    /// Continues at an earlier [`Reader::position`].
    pub fn go_on(&mut self, (offset, records): (u64, u64)) -> io::Result<()>
    where
        R: Seek,
    {
        self.input.seek(SeekFrom::Start(offset))?;
        (self.offset, self.records, self.ended) = (offset, records, false);
        Ok(())
    }

    /// Returns the records of the next block, or `None` at the end of a complete dump.
    pub fn next_block(&mut self) -> Result<Option<Vec<Record>>, FormatError> {
        if self.ended {
            return Ok(None);
        }
        let offset = self.offset;
        let damaged = |what| FormatError::Damaged { offset, what };
        let (kind, payload) = self.read_block()?;
        let records = match kind {
            RECORDS | PIECES => {
                records_of(payload.into(), kind == PIECES).ok_or_else(|| damaged("a record is malformed"))?
            }
            END if payload == self.records.to_le_bytes() => return self.read_rest().map(|()| None),
            END => return Err(damaged("the number of keys is not the number written at its end")),
            _ => return Err(damaged("a block has an unknown type")),
        };
        self.records += u64_of(records.len());
        Ok(Some(records))
    }

    /// Reads what follows the end.
    fn read_rest(&mut self) -> Result<(), FormatError> {
        if self.has_origin {
            let malformed = FormatError::Damaged { offset: self.offset, what: "its origin is malformed" };
            let (kind, payload) = self.read_block()?;
            let origin = serde_json::from_slice::<Origin>(&payload).ok().filter(|_| kind == ORIGIN);
            self.origin = Some(origin.ok_or(malformed)?);
        }
        let mut rest = Vec::new();
        self.input.by_ref().take(u64_of(MAGIC.len())).read_to_end(&mut rest)?;
        if rest.starts_with(MAGIC) {
            return Err(FormatError::Concatenated { offset: self.offset });
        }
        self.ended = true;
        Ok(())
    }

    /// Returns the type and the verified payload of the next block.
    fn read_block(&mut self) -> Result<(u8, Vec<u8>), FormatError> {
        let damaged = |what| FormatError::Damaged { offset: self.offset, what };
        let mut header = Vec::with_capacity(BLOCK_HEADER_BYTES);
        self.input.by_ref().take(u64_of(BLOCK_HEADER_BYTES)).read_to_end(&mut header)?;
        let Some((head, crc)) = header.split_last_chunk::<4>().filter(|_| header.len() == BLOCK_HEADER_BYTES)
        else {
            return Err(FormatError::Truncated { offset: self.offset + u64_of(header.len()) });
        };
        let (kind, length) = (head[0], (&head[1..]).get_u32_le());
        if length > BLOCK_BYTES_MAX {
            return Err(damaged("a length is invalid"));
        }
        // The buffer grows with the data that is read, because a damaged length could be huge.
        let mut payload = Vec::new();
        self.input.by_ref().take(u64::from(length)).read_to_end(&mut payload)?;
        if u64_of(payload.len()) < u64::from(length) {
            return Err(FormatError::Truncated {
                offset: self.offset + u64_of(header.len() + payload.len()),
            });
        }
        if crc32c::crc32c_append(crc32c::crc32c(head), &payload) != u32::from_le_bytes(*crc) {
            return Err(damaged("a checksum is wrong"));
        }
        self.offset += u64_of(BLOCK_HEADER_BYTES) + u64::from(length);
        Ok((kind, payload))
    }
}

fn records_of(mut block: Bytes, has_pieces: bool) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    while !block.is_empty() {
        if block.len() < RECORD_META_BYTES + usize::from(has_pieces) * PIECE_META_BYTES {
            return None;
        }
        let (space, kind, ends) = match has_pieces {
            true => (Space::numbered(block.get_u8())?, Kind::numbered(block.get_u8())?, block.get_u8()),
            false => (Space::Sharded, Kind::String, WHOLE),
        };
        let (namespace, expiry_ms) = (block.get_u8(), block.get_u64_le());
        let key_length = usize::try_from(block.get_u32_le()).ok()?;
        let value_length = usize::try_from(block.get_u32_le()).ok()?;
        if block.len() < key_length.checked_add(value_length)? {
            return None;
        }
        let (key, value) = (block.split_to(key_length), block.split_to(value_length));
        records.push(Record { database: Database { space, namespace }, kind, ends, expiry_ms, key, value });
    }
    Some(records)
}

#[cfg(test)]
mod tests;
