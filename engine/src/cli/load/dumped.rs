//! Converts the records of a dump to parts.

use std::collections::BTreeMap;
use std::io::Read;

use anyhow::{Context, Result, bail};
use engine_node::core::views::Export;
use engine_node::machine::redis::Kind;

use super::contents::Contents;
use super::part::{Block, Key, Part, Redirection};
use super::selection::Selection;
use crate::cli::Declined;
use crate::cli::database::{Database, Space};
use crate::cli::dump::format::{LIBRARIES, Reader, Record, SCRIPTS, commands, texts};
use crate::cli::progress::{Unit, bar};

/// The keys of a dump that are loaded, and the databases into which they go.
#[derive(Default)]
pub(super) struct Targets {
    selection: Selection,
    redirection: Redirection,
    may_merge: bool,
    /// The first database of the dump that went into each target.
    sources: BTreeMap<Database, Database>,
}

impl Targets {
    pub fn new(selection: Selection, redirection: Redirection, may_merge: bool) -> Targets {
        Targets { selection, redirection, may_merge, sources: BTreeMap::new() }
    }

    /// Returns the key that a record writes, if it is selected. Fails if that merges two databases without consent.
    fn key_of(&mut self, record: &Record) -> Result<Option<Key>> {
        let Record { database: source, expiry_ms, ref key, .. } = *record;
        if source.space == Space::Library
            || !self.selection.has(Some(source.space), source.namespace.into(), key)
        {
            return Ok(None);
        }
        let database = self.redirection.of(source);
        let other = *self.sources.entry(database).or_insert(source);
        if other != source && !self.may_merge {
            bail!(Declined(format!(
                "{other} and {source} of the dump would both go into {database}, and of keys with the same name only one \
                 would remain; select one database with --from-namespace, or add --merge"
            )));
        }
        Ok(Some(Key { database, name: key.clone(), expiry_ms }))
    }
}

/// Reads a dump to its end as a load would, and returns what it has. `length` is its size, if that is known.
pub(super) fn check(
    reader: &mut Reader<impl Read>,
    targets: &mut Targets,
    length: Option<u64>,
) -> Result<Contents> {
    let (bar, mut contents) = (bar("checked", length, Unit::Bytes), Contents::default());
    let mut blocks = Blocks::new(reader, targets, false);
    while let Some(block) = blocks.next_block()? {
        block.parts.iter().for_each(|part| contents.count(part));
        bar.set_position(block.read_bytes);
    }
    bar.finish_and_clear();
    contents.created_ms = Some(reader.header().created_ms);
    contents.origin = reader.origin().cloned();
    Ok(contents)
}

/// The blocks of a dump.
pub(super) struct Blocks<'a, R> {
    reader: &'a mut Reader<R>,
    targets: &'a mut Targets,
    /// The position of the block in which the unfinished collection began.
    begun_at: Option<(u64, u64)>,
    /// True until the first key begins in a resumed load. The pieces before it end a key that was loaded.
    skips: bool,
}

impl<'a, R: Read> Blocks<'a, R> {
    pub fn new(reader: &'a mut Reader<R>, targets: &'a mut Targets, is_resumed: bool) -> Blocks<'a, R> {
        Blocks { reader, targets, begun_at: None, skips: is_resumed }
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
            let key = self.targets.key_of(&record)?;
            add(record, key, self.targets.selection.is_everything(), &mut parts).with_context(damaged)?;
        }
        let end = self.reader.position();
        Ok(Some(Block { parts, read_bytes: end.0, resume_at: self.begun_at.unwrap_or(end) }))
    }
}

/// Appends the parts of a record, whose `key` is `None` if it is not selected. Returns `None` if it is malformed.
fn add(record: Record, key: Option<Key>, wants_scripts: bool, parts: &mut Vec<Part>) -> Option<()> {
    let Record { database, kind, ends, key: name, value, .. } = record;
    if database.space == Space::Library {
        let part = match kind {
            Kind::Hash if name == SCRIPTS => Part::Script,
            Kind::Hash if name == LIBRARIES => Part::Library,
            _ => return None,
        };
        parts.extend(texts(value)?.filter(|_| wants_scripts).map(part));
        return Some(());
    }
    if kind == Kind::String {
        parts.push(key.map_or(Part::Unselected, |key| Part::String(key, value)));
        return (ends == Export::FIRST | Export::LAST).then_some(());
    }
    if ends & Export::FIRST != 0 {
        parts.push(key.map_or(Part::Unselected, Part::Begin));
    }
    parts.extend(commands(kind, value)?.into_iter().map(Part::Elements));
    parts.extend((ends & Export::LAST != 0).then_some(Part::End));
    Some(())
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use bytes::BytesMut;
    use net::resp::{self, Value};

    use super::*;
    use crate::cli::dump::format::{Header, Origin, Writer};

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
        let mut reader = Reader::new(Cursor::new(writer.finish(&Origin::default())?.1))?;
        from.map(|from| reader.go_on(from)).transpose()?;
        let mut targets = Targets::default();
        let mut blocks = Blocks::new(&mut reader, &mut targets, from.is_some());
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
