//! Converts the records of a dump to parts.

use std::io::Read;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use engine::core::views::Export;
use engine::machine::redis::Kind;
use net::resp::{self, Value};

use super::part::{Block, Key, Part, Redirection, XRESTORE};
use crate::cli::database::{Command, Space};
use crate::cli::dump::format::{LIBRARIES, Reader, Record, SCRIPTS};

/// The blocks of a dump.
pub(super) struct Blocks<R> {
    reader: Reader<R>,
    redirection: Redirection,
    /// The position of the block in which the unfinished collection began.
    begun_at: Option<(u64, u64)>,
    /// True until the first key begins in a resumed load. The pieces before it end a key that was loaded.
    skips: bool,
}

impl<R: Read> Blocks<R> {
    pub fn new(reader: Reader<R>, redirection: Redirection, is_resumed: bool) -> Blocks<R> {
        Blocks { reader, redirection, begun_at: None, skips: is_resumed }
    }

    /// Returns `None` at the end of a complete dump.
    pub fn next_block(&mut self) -> Result<Option<Block>> {
        let start = self.reader.position();
        let damaged = || format!("the dump file is damaged at byte {}: a collection is malformed", start.0);
        let Some(records) = self.reader.next_block()? else {
            return if self.begun_at.is_none() { Ok(None) } else { bail!(damaged()) };
        };
        let mut parts = Vec::with_capacity(records.len());
        for record in records {
            let is_first = record.ends & Export::FIRST != 0;
            self.skips &= !is_first;
            if self.skips {
                continue;
            }
            if is_first == self.begun_at.is_some() {
                bail!(damaged());
            }
            self.begun_at = self.begun_at.or(Some(start)).filter(|_| record.ends & Export::LAST == 0);
            add(record, self.redirection, &mut parts).with_context(damaged)?;
        }
        let end = self.reader.position();
        Ok(Some(Block { parts, read_bytes: end.0, resume_at: self.begun_at.unwrap_or(end) }))
    }
}

/// Appends the parts of a record. Returns `None` if it is malformed.
fn add(record: Record, redirection: Redirection, parts: &mut Vec<Part>) -> Option<()> {
    let Record { database, kind, ends, expiry_ms, key, value } = record;
    if database.space == Space::Library {
        let part = match kind {
            Kind::Hash if key == SCRIPTS => Part::Script,
            Kind::Hash if key == LIBRARIES => Part::Library,
            _ => return None,
        };
        let texts =
            commands(kind, value)?.into_iter().flat_map(|command| command.into_iter().skip(3).step_by(2));
        parts.extend(texts.map(part));
        return Some(());
    }
    let key = Key { database: redirection.of(database), name: key, expiry_ms };
    if kind == Kind::String {
        parts.push(Part::String(key, value));
        return (ends == Export::FIRST | Export::LAST).then_some(());
    }
    parts.extend((ends & Export::FIRST != 0).then_some(Part::Begin(key)));
    parts.extend(commands(kind, value)?.into_iter().map(Part::Elements));
    parts.extend((ends & Export::LAST != 0).then_some(Part::End));
    Some(())
}

/// Decodes a piece. Only the command of its type is accepted, so that a file cannot change any other key.
fn commands(kind: Kind, mut piece: Bytes) -> Option<Vec<Command>> {
    let name = match kind {
        Kind::Hash => "HSET",
        Kind::List => "RPUSH",
        Kind::Set => "SADD",
        Kind::SortedSet => "ZADD",
        _ => XRESTORE,
    };
    let array = |value| if let Value::Array(values) = value { Some(values.into_iter()) } else { None };
    let bulk = |value| if let Value::Bulk(bytes) = value { Some(bytes) } else { None };
    let command = |value| {
        array(value)?.map(bulk).collect::<Option<Command>>().filter(|args| args.len() > 2 && args[0] == name)
    };
    array(resp::decode_value(&mut piece).ok()??)?.map(command).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Seek, SeekFrom};

    use bytes::BytesMut;

    use super::*;
    use crate::cli::database::Database;
    use crate::cli::dump::format::{Header, Writer};

    /// Returns a piece of a list; two of them fill a block.
    fn piece(key: &'static str, ends: u8, name: &'static str) -> Record {
        let args = [Value::bulk(name), Value::bulk(key), Value::bulk(vec![0; 400_000])];
        let mut value = BytesMut::new();
        resp::encode(&Value::Array(vec![Value::Array(args.into())]), resp::Version::Resp3, &mut value);
        Record {
            kind: Kind::List,
            ends,
            ..Record::string(Database::sharded(0), 0, key.into(), value.freeze())
        }
    }

    fn blocks(records: &[Record], from: Option<(u64, u64)>) -> Result<Vec<Block>> {
        let mut writer = Writer::new(Vec::new(), Header { created_ms: 1, keeps_expiry: true })?;
        records.iter().try_for_each(|record| writer.push(record))?;
        let mut reader = Reader::new(Cursor::new(writer.finish()?.1))?;
        from.map(|from| reader.go_on(from, |input, to| input.seek(SeekFrom::Start(to)).map(drop)))
            .transpose()?;
        let mut blocks = Blocks::new(reader, Redirection::default(), from.is_some());
        std::iter::from_fn(|| blocks.next_block().transpose()).collect()
    }

    #[test]
    fn a_load_resumes_at_the_start_of_the_unfinished_collection() {
        let ends = [("a", 1), ("a", 0), ("a", 2), ("b", 1), ("b", 0), ("b", 0), ("b", 2)];
        let records = ends.map(|(key, ends)| piece(key, ends, "RPUSH"));
        let all = blocks(&records, None).unwrap();
        assert_eq!(all.iter().map(|block| block.resume_at.1).collect::<Vec<_>>(), [0, 2, 2, 7]);
        let rest = blocks(&records, Some(all[2].resume_at)).unwrap();
        let rest: Vec<Part> = rest.into_iter().flat_map(|block| block.parts).collect();
        assert!(matches!(&rest[..], [Part::Begin(key), _, _, _, _, Part::End] if key.name == "b"));
    }

    #[test]
    fn malformed_collections_are_refused() {
        let list = |ends| piece("a", ends, "RPUSH");
        for records in [vec![list(1)], vec![list(2)], vec![list(1), list(3)], vec![piece("a", 3, "DEL")]] {
            assert!(blocks(&records, None).is_err_and(|error| error.to_string().contains("malformed")));
        }
    }
}
