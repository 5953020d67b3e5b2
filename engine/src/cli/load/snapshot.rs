//! Reads a snapshot of Redis or Valkey: once to check it, and once to convert it to parts.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Seek};
use std::ops::ControlFlow;

use anyhow::{Result, bail};
use bytes::Bytes;
use engine_node::machine::redis::rdb::{self, Item, SnapshotError, Unsupported};
use engine_node::machine::redis::{Kind, paged};
use net::protocol::NAMESPACES;

use super::contents::Contents;
use super::part::{Block, Key, Limits, Part, Redirection, size};
use super::selection::Selection;
use super::server::Interrupted;
use super::shown;
use crate::cli::backup::time::now_ms;
use crate::cli::database::{Database, Space};
use crate::cli::dump::format::{self, FormatError};
use crate::cli::progress::{Unit, bar};

/// A block ends when it has reached this size. Each part counts [`PART_BYTES`] more, for the request that it becomes.
const BLOCK_BYTES: usize = 2 << 20;
const PART_BYTES: usize = 128;
/// Limit on the databases in [`Findings`].
const NAMED_DATABASES_MAX: usize = 32;

/// An open snapshot file.
pub(super) struct Snapshot {
    pub file: File,
    pub rules: Rules,
}

/// How a snapshot is converted.
#[derive(Clone)]
pub(super) struct Rules {
    pub selection: Selection,
    pub redirection: Redirection,
    pub limits: Limits,
    /// True if the server's later writes follow. They may need any key that has expired, and any function.
    pub is_replica: bool,
}

/// The result of checking a snapshot.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Number of keys, libraries and modules that cannot be imported.
    pub problems: u64,
    /// The numbers of the first databases that have keys to import.
    pub databases: BTreeSet<u64>,
    pub contents: Contents,
}

/// What a snapshot is converted to.
pub(super) enum Found {
    Part(Part),
    /// Something that cannot be imported, and the reason.
    Problem(String),
    /// Data of a module that belong to no key, with the name of their type. Only for a replica; otherwise they are a problem.
    ModuleData(String),
    /// The number of the database of a key that begins.
    Database(u64),
    /// The end of a key.
    KeyEnd,
    /// The time at which the snapshot was taken, in seconds since the Unix epoch.
    Time(u64),
    /// The database of the writes that follow the snapshot. A replica names it only here.
    Selected(u64),
}

impl Snapshot {
    /// Reads the whole file, which may be a pipe, and passes a description of everything that cannot be imported to `list`.
    pub fn check(&self, list: &mut dyn FnMut(&str)) -> Result<Findings> {
        let bar = bar("checked", Some(self.file.metadata()?.len()).filter(|bytes| *bytes > 0), Unit::Bytes);
        let mut findings = Findings::default();
        self.rules.read(bar.wrap_read(&self.file), &mut |found| {
            if let Found::Part(part) = &found {
                findings.contents.count(part);
            }
            match found {
                Found::Time(seconds) => findings.contents.created_ms = seconds.checked_mul(1000),
                Found::Database(number) if findings.databases.len() < NAMED_DATABASES_MAX => {
                    findings.databases.insert(number);
                }
                Found::Problem(problem) => {
                    findings.problems += 1;
                    bar.suspend(|| list(&problem));
                }
                _ => {}
            }
            ControlFlow::Continue(())
        })?;
        bar.finish_and_clear();
        Ok(findings)
    }

    /// Passes the parts after the first `skipped` keys to `visit`, until that breaks.
    pub fn convert(&self, skipped: u64, visit: &mut dyn FnMut(Block) -> ControlFlow<()>) -> Result<()> {
        (&self.file).rewind()?;
        let (mut parts, mut bytes, mut keys) = (Vec::new(), 0, 0);
        let mut pass = |parts, keys: u64| {
            let read_bytes = (&self.file).stream_position().unwrap_or(0);
            visit(Block { parts, read_bytes, resume_at: (0, keys.max(skipped)) })
        };
        self.rules.read(&self.file, &mut |found| {
            match found {
                Found::KeyEnd => keys += 1,
                Found::Part(part) if keys >= skipped => {
                    bytes += PART_BYTES + bytes_of(&part);
                    parts.push(part);
                }
                _ => {}
            }
            if bytes < BLOCK_BYTES {
                return ControlFlow::Continue(());
            }
            bytes = 0;
            pass(std::mem::take(&mut parts), keys)
        })?;
        let _ = pass(parts, keys);
        Ok(())
    }
}

impl Rules {
    /// Decodes a snapshot from its start.
    pub fn read(&self, mut reader: impl Read, visit: &mut dyn FnMut(Found) -> ControlFlow<()>) -> Result<()> {
        let mut start = Vec::new();
        reader.by_ref().take(16).read_to_end(&mut start)?;
        check_start(&start)?;
        let reader = start.as_slice().chain(reader);
        let mut converter = Converter {
            rules: self,
            visit,
            interpreter: script::Interpreter::new(script::Limits::default()),
            key: None,
            listed_databases: BTreeSet::new(),
        };
        // The key that is being read, and its database.
        let (mut is_log, mut open) = (false, None);
        let read =
            rdb::read_snapshot(reader, (self.limits.value_bytes_max, paged::LENGTH_MAX), |item| match item {
                Item::Property { name, value }
                    if (name == "aof-preamble" || name == "aof-base") && value == "1" =>
                {
                    is_log = true;
                    ControlFlow::Break(())
                }
                item => {
                    match &item {
                        Item::Key { key, database, .. } => open = Some((key.clone(), *database)),
                        Item::End(_) => open = None,
                        _ => {}
                    }
                    converter.on_item(item)
                }
            });
        match read {
            Ok(()) if is_log => Err(FormatError::AppendOnly.into()),
            Ok(()) => Ok(()),
            // The next snapshot of a running server may be whole.
            Err(SnapshotError::Invalid { reason, .. })
                if self.is_replica && reason.contains("importing slots") =>
            {
                Err(Interrupted(format!(
                    "{reason}; with `+cluster|getslotmigrations`, the follower waits for that to end"
                ))
                .into())
            }
            Err(error @ SnapshotError::Invalid { .. }) => {
                let place =
                    open.map(|(key, number)| format!(", in the key {} of database {number}", shown(&key)));
                let cure = if place.is_some() { "delete or convert that key, and " } else { "" };
                bail!(
                    "{error}{}. If `redis-check-rdb` finds a fault, the file is damaged or incomplete; otherwise the \
                     server has data that this version cannot read: {cure}write a new file with `redis-cli --rdb FILE`",
                    place.unwrap_or_default()
                )
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Fails for files that are often mistaken for a snapshot.
fn check_start(start: &[u8]) -> Result<()> {
    match format::identify(start) {
        Err(FormatError::Snapshot) => Ok(()),
        Ok(()) => bail!("this file is a RingKV dump; load it without --rdb"),
        Err(FormatError::Compressed(program)) => {
            bail!("this file is compressed; unpack it with `{program}` first")
        }
        Err(error @ FormatError::AppendOnly) => Err(error.into()),
        Err(_) => {
            bail!("this file is not a snapshot of Redis or Valkey; write one with `redis-cli --rdb FILE`")
        }
    }
}

fn bytes_of(part: &Part) -> usize {
    match part {
        Part::String(key, value) => key.name.len() + value.len(),
        Part::Begin(key) => key.name.len(),
        Part::Elements(command) => size(command),
        Part::Script(text) | Part::Library(text) => text.len(),
        Part::End | Part::Abandon | Part::Unselected => 0,
    }
}

struct Converter<'a> {
    rules: &'a Rules,
    visit: &'a mut dyn FnMut(Found) -> ControlFlow<()>,
    interpreter: script::Interpreter,
    /// The key whose pieces are being read, its database in the file, and whether it is a string. `None` while a key
    /// is skipped.
    key: Option<(Key, u64, bool)>,
    /// The databases that do not exist, and were reported.
    listed_databases: BTreeSet<u64>,
}

impl Converter<'_> {
    fn on_item(&mut self, item: Item) -> ControlFlow<()> {
        match item {
            Item::Key { database, key, kind, expiry_ms } => self.begin(database, key, kind, expiry_ms),
            Item::Piece(mut piece) => match &self.key {
                None => ControlFlow::Continue(()),
                Some((key, _, true)) => self.pass_string(key.clone(), piece.args.swap_remove(0)),
                Some((key, ..)) => match piece.command(key.name.clone()) {
                    command if self.rules.limits.allow(&command) => self.pass(Part::Elements(command)),
                    _ => self.abandon(&Unsupported::TooLong),
                },
            },
            Item::End(problem) => {
                match (&self.key, problem) {
                    (Some(_), Some(problem)) => self.abandon(&problem)?,
                    (Some((.., false)), None) => self.pass(Part::End)?,
                    _ => {}
                }
                self.key = None;
                (self.visit)(Found::KeyEnd)
            }
            Item::Property { name, value } if name == "ctime" => {
                match String::from_utf8_lossy(&value).parse() {
                    Ok(seconds) => (self.visit)(Found::Time(seconds)),
                    Err(_) => ControlFlow::Continue(()),
                }
            }
            Item::Property { name, value } if name == "repl-stream-db" && self.rules.is_replica => {
                (self.visit)(Found::Selected(String::from_utf8_lossy(&value).parse().unwrap_or(0)))
            }
            // The other items belong to no key.
            _ if !self.rules.selection.is_everything() && !self.rules.is_replica => ControlFlow::Continue(()),
            Item::Function(code) => match self.check_text(&code, true) {
                Ok(()) => self.pass(Part::Library(code)),
                Err(why) => self.list(format!("the library that begins with {}: {why}", first_line(&code))),
            },
            // Up to Redis 6, a snapshot for replication has the cached scripts.
            Item::Property { name, value } if name == "lua" => match self.check_text(&value, false) {
                Ok(()) => self.pass(Part::Script(value)),
                Err(why) => self.list(format!("the script that begins with {}: {why}", first_line(&value))),
            },
            Item::ModuleData(name) if self.rules.is_replica => (self.visit)(Found::ModuleData(name)),
            Item::ModuleData(name) => {
                self.list(format!("data of the module type {name}, which belong to no key"))
            }
            _ => ControlFlow::Continue(()),
        }
    }

    fn begin(
        &mut self,
        number: u64,
        name: Bytes,
        kind: Option<Kind>,
        expiry_ms: Option<i64>,
    ) -> ControlFlow<()> {
        if !self.rules.selection.has(None, number, &name) {
            return self.pass(Part::Unselected);
        }
        let Rules { redirection, limits, is_replica, .. } = *self.rules;
        let own = u8::try_from(number).ok().filter(|number| *number < NAMESPACES);
        let database = redirection.of(Database { space: Space::OneShard, namespace: own.unwrap_or(0) });
        let expiry_ms = expiry_ms.map_or(0, |at| at.max(1).unsigned_abs());
        let key = Key { database, name, expiry_ms };
        if expiry_ms != 0 && expiry_ms <= now_ms() && !is_replica {
            // The key is only counted, so it does not matter whether it could be imported.
            // Its time is in the past also for a clock that is set back before the write.
            return self.pass(Part::String(Key { expiry_ms: 1, ..key }, Bytes::new()));
        }
        if own.or(redirection.namespace).is_none() {
            // A damaged file may name any number of databases.
            if self.listed_databases.len() > usize::from(u16::MAX) || !self.listed_databases.insert(number) {
                return ControlFlow::Continue(());
            }
            return self.list(format!("all keys of database {number}: there are only the databases 0 to 15"));
        }
        if key.name.len() > limits.key_bytes_max {
            let why = format!("the key has {} bytes; raise limits.key_bytes_max", key.name.len());
            return self.list(format!("the key {} of database {number}: {why}", shown(&key.name)));
        }
        (self.visit)(Found::Database(number))?;
        let is_string = kind == Some(Kind::String);
        self.key = Some((key.clone(), number, is_string));
        if is_string { ControlFlow::Continue(()) } else { self.pass(Part::Begin(key)) }
    }

    /// Passes a string. One that exceeds the limit on values is written in parts, like a collection.
    fn pass_string(&mut self, key: Key, value: Bytes) -> ControlFlow<()> {
        if value.len() <= self.rules.limits.value_bytes_max {
            return self.pass(Part::String(key, value));
        }
        let name = key.name.clone();
        self.pass(Part::Begin(key))?;
        let mut commands =
            [paged::creation(&name, value.len())].into_iter().chain(paged::writes(&name, 0, &value));
        commands.try_for_each(|command| self.pass(Part::Elements(command)))?;
        self.pass(Part::End)
    }

    /// Reports the current key, and skips the rest of it.
    fn abandon(&mut self, problem: &Unsupported) -> ControlFlow<()> {
        let Some((key, number, _)) = self.key.take() else { return ControlFlow::Continue(()) };
        let advice = match problem {
            Unsupported::TooLong => {
                format!("; limits.value_bytes_max is {}", self.rules.limits.value_bytes_max)
            }
            _ => String::new(),
        };
        self.list(format!("the key {} of database {number}: {problem}{advice}", shown(&key.name)))?;
        self.pass(Part::Abandon)
    }

    /// Compiles a script or a library, as the cluster will.
    fn check_text(&mut self, text: &[u8], is_library: bool) -> Result<(), String> {
        match is_library {
            _ if text.len() > self.rules.limits.value_bytes_max => {
                Err(format!("it has {} bytes; raise limits.value_bytes_max", text.len()))
            }
            true => self.interpreter.load_library(text).map(drop),
            false => self.interpreter.check(text).map(drop),
        }
    }

    fn pass(&mut self, part: Part) -> ControlFlow<()> {
        (self.visit)(Found::Part(part))
    }

    fn list(&mut self, problem: String) -> ControlFlow<()> {
        (self.visit)(Found::Problem(problem))
    }
}

fn first_line(text: &[u8]) -> String {
    shown(text.split(|byte| *byte == b'\n').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Returns a file with these records, and without a checksum.
    fn snapshot(records: &[&[u8]]) -> Snapshot {
        file(&[b"REDIS0012", &records.concat()[..], b"\xff\0\0\0\0\0\0\0\0"].concat())
    }

    fn file(bytes: &[u8]) -> Snapshot {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file.rewind().unwrap();
        Snapshot {
            file,
            rules: Rules {
                selection: Selection::default(),
                redirection: Redirection::default(),
                limits: Limits { key_bytes_max: 4, value_bytes_max: 30 },
                is_replica: false,
            },
        }
    }

    fn parts(snapshot: &Snapshot, skipped: u64) -> Vec<Part> {
        let mut parts = Vec::new();
        let visit = &mut |block: Block| {
            parts.extend(block.parts);
            ControlFlow::Continue(())
        };
        snapshot.convert(skipped, visit).unwrap();
        parts
    }

    #[test]
    fn everything_that_cannot_be_imported_is_listed() {
        let snapshot = snapshot(&[
            b"\xf5\x0c#!js name=a\n",
            b"\x00\x05large\x01v",
            &[&b"\x01\x04list\x02\x01a\x1f"[..], &[b'x'; 31]].concat(),
            b"\x07\x03mod\x01\x00",
            b"\x18\x03ttl\x01\0\0\0\0\0\0\0\x01\x01\x01f\x01v",
            b"\xfc\x01\0\0\0\0\0\0\0\x00\x07expired\x01v",
            b"\x00\x02ok\x01v",
            b"\xfe\x10\x00\x01a\x01v\x00\x01b\x01v",
        ]);
        let mut listed = Vec::new();
        let findings = snapshot.check(&mut |problem| listed.push(problem.to_owned())).unwrap();
        let Findings { problems, databases, .. } = findings;
        assert_eq!((problems, databases), (5, BTreeSet::from([0])), "{listed:#?}");
        let words = ["#!js", "key_bytes_max", "value_bytes_max is 30", "module", "database 16"];
        assert!(listed.iter().zip(words).all(|(problem, word)| problem.contains(word)), "{listed:#?}");
        let all = parts(&snapshot, 0);
        let count = |wanted: Part| all.iter().filter(|part| **part == wanted).count();
        assert_eq!((count(Part::End), count(Part::Abandon)), (1, 2));
        assert!(matches!(&parts(&snapshot, 5)[..], [Part::String(key, _)] if key.name == "ok"));
    }

    #[test]
    fn a_fixed_limit_is_not_blamed_on_a_setting() {
        // A stream whose only listpack announces 524,289 fields.
        let listpack = b"\x10\0\0\0\x03\0\x01\x01\0\x01\xf2\x01\0\x08\x04\xff";
        let snapshot = snapshot(&[b"\x0f\x01s\x01\x10", &[0; 16], b"\x10", listpack, b"\x01\0\0\0"]);
        let mut listed = String::new();
        snapshot.check(&mut |problem| listed.push_str(problem)).unwrap();
        assert!(listed.ends_with("the fixed limit of 524,288 fields in an entry of a stream"), "{listed}");
    }

    #[test]
    fn snapshot_during_an_import_of_slots_only_interrupts_a_move() {
        let mut snapshot = file(b"VALKEY080\xf3");
        assert!(!snapshot.check(&mut |_| {}).unwrap_err().is::<Interrupted>());
        snapshot.rules.is_replica = true;
        snapshot.file.rewind().unwrap();
        assert!(snapshot.check(&mut |_| {}).unwrap_err().is::<Interrupted>());
    }

    #[test]
    fn other_files_are_named() {
        let cases: [(Snapshot, &str); 14] = [
            (file(b""), "not a snapshot"),
            (file(b"RINGKVD1"), "without --rdb"),
            (file(b"\x1f\x8b"), "gunzip"),
            (file(b"\x28\xb5\x2f\xfd"), "unzstd"),
            (file(b"\xfd7zXZ\0"), "unxz"),
            (file(b"BZh9"), "bunzip2"),
            (file(b"\x04\x22\x4d\x18"), "unlz4"),
            (file(b"REDIS0004\xffREDIS0004\xff"), "more data follow"),
            (file(b"REDIS0009\xfa\x0caof-preamble\xc0\x01\xff\0\0\0\0\0\0\0\0*1\r\n"), "append-only"),
            (file(b"*2\r\n$6\r\nSELECT\r\n"), "append-only"),
            (snapshot(&[b"\xfa\x08aof-base\xc0\x01"]), "append-only"),
            (file(b"REDIS0010\x00\x01k"), "end too early"),
            (file(b"REDIS0099\x30\x01k"), "unknown type, in the key \"k\" of database 0"),
            (file(b"REDIS0010\x00\x01k\x81\x7f\xff\xff\xff\xff\xff\xff\xff"), "redis-check-rdb"),
        ];
        for (snapshot, words) in cases {
            let error = snapshot.check(&mut |_| {}).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
