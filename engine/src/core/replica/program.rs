//! Execution of read-only programs on one consistent view of a replica's state.

use std::cell::Cell;

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::Program;
use net::resp::Value;
use net::slot::slot_of;

use crate::machine::command::StoredKeyBuf;
use crate::machine::redis::{Entry, Keyspace};
use crate::machine::{
    self, Budgeted, Halt, History, LastValue, ReadBudget, Replies, WORK_BYTES_MAX, run_command,
};
use crate::store::{Look, Lookup, ReadTier, StorageEngine};

/// Limit on the values that a program expands on the executor. Its reply may be short (`STRLEN`), so the limit on the
/// answers of a turn does not cover this work. A reader thread repeats a program that needs more.
const EXPANDED_BYTES_MAX: usize = 256 << 10;

/// Reasons why a program returned no replies.
#[derive(Debug)]
pub(super) enum ReadHalt {
    /// Some data are not in memory, or too much is compressed: repeat the read with [`ReadTier::All`].
    NotInMemory,
    /// A value has expired, and the log does not say so yet.
    Due,
    /// A command wrote, so its entry in the command table is wrong.
    Writes,
    /// The state cannot be read.
    Failed(machine::ReadError),
}

/// The state to read, and the conditions of the read.
pub(super) struct ProgramTask<'e> {
    pub engine: &'e dyn StorageEngine,
    pub tier: ReadTier,
    /// Lookups in one consistent view, to be used instead of those of the engine.
    pub located: Option<&'e Look<'e>>,
    /// The shard's time, and its lead over the wall clocks.
    pub now_ms: u64,
    pub ahead_ms: i64,
    /// The time that decides whether a value has expired.
    pub seen_ms: u64,
    pub value_bytes_max: usize,
}

/// Executes a program; returns `None` if a watched key has changed.
pub(super) fn run(task: &ProgramTask<'_>, program: &Program) -> Result<Option<Bytes>, ReadHalt> {
    if let ([], [command]) = (&program.watched[..], &program.commands[..])
        && let [name, first, last, keys_max] = &command.args[..]
        && name.eq_ignore_ascii_case(b"ringkv.keyspace")
    {
        return keyspace(task, SlotRange { first: slot_of(first), last: slot_of(last) }, keys_max).map(Some);
    }
    if let Some(look) = task.located {
        return run_over(task, program, look);
    }
    if is_of_one_read(program) {
        return run_over(task, program, &|key, tier| task.engine.get(key, tier));
    }
    let mut done = None;
    let viewed = task.engine.read_consistently(&mut |look| done = Some(run_over(task, program, look)));
    viewed.map_err(|error| ReadHalt::Failed(error.into()))?;
    done.expect("an engine calls back once")
}

/// `RINGKV.KEYSPACE first last limit`: returns namespace, keys, keys with an expiry and their average time to live, for
/// each namespace with keys in the slots from key `first` to key `last`. It needs the whole engine, which no other command
/// sees.
fn keyspace(task: &ProgramTask<'_>, slots: SlotRange, keys_max: &[u8]) -> Result<Bytes, ReadHalt> {
    let keys_max = std::str::from_utf8(keys_max).ok().and_then(|text| text.parse().ok());
    let reply = match keys_max.filter(|_| slots.first <= slots.last) {
        None => Value::error("ERR syntax error"),
        Some(keys_max) => {
            let all = machine::census(task.engine, slots, keys_max, task.now_ms).map_err(ReadHalt::Failed)?;
            let figures = |(namespace, it): (u8, machine::Census)| {
                [namespace.into(), it.keys, it.expires, it.average_ttl_ms()]
            };
            let integer = |figure: u64| Value::Integer(i64::try_from(figure).unwrap_or(i64::MAX));
            Value::Array(all.into_iter().flat_map(figures).map(integer).collect())
        }
    };
    // The reply has at most 256 rows, whatever the limit on values.
    let mut replies = Replies::new(usize::MAX);
    replies.push(&reply);
    Ok(replies.finish())
}

/// True if the program certainly reads only one key, once. Then it needs no consistent view.
fn is_of_one_read(program: &Program) -> bool {
    let short = |args: &[Bytes]| args.len() == 2 && !args[0].eq_ignore_ascii_case(b"ringkv.watch");
    program.watched.is_empty() && program.commands.len() == 1 && short(&program.commands[0].args)
}

fn run_over(task: &ProgramTask<'_>, program: &Program, look: &Look<'_>) -> Result<Option<Bytes>, ReadHalt> {
    let mut keys = ReadKeys {
        task,
        look,
        budget: ReadBudget::new(task.value_bytes_max, WORK_BYTES_MAX),
        last: LastValue::default(),
        is_of_one: is_of_one_read(program),
        viewed_ms: Cell::new(None),
        expandable_bytes: if task.tier == ReadTier::Memory { EXPANDED_BYTES_MAX } else { usize::MAX },
    };
    for watched in &program.watched {
        let (found, bytes) = keys.find(watched.namespace, &watched.key, false)?;
        if !keys.budget.look_up(bytes) {
            // After this, no command is executed.
            break;
        }
        let is_unchanged = match found {
            None if History::is_mark(watched.version) => {
                keys.history(watched.namespace, &watched.key)?.is_unchanged_since(watched.version)
            }
            found => found.map_or(0, |entry| entry.version) == watched.version,
        };
        if !is_unchanged {
            return Ok(None);
        }
    }
    let mut replies = Replies::new(task.value_bytes_max);
    for command in &program.commands {
        replies.push(&run_command(&mut keys, command.namespace, &command.args)?);
    }
    Ok(Some(replies.finish()))
}

/// The keys as a read sees them.
struct ReadKeys<'e> {
    task: &'e ProgramTask<'e>,
    look: &'e Look<'e>,
    budget: ReadBudget,
    last: LastValue,
    is_of_one: bool,
    viewed_ms: Cell<Option<u64>>,
    expandable_bytes: usize,
}

/// Returns the clock of the viewed state, which may be newer than the state for which the read was created.
/// Data written after a key had expired must not be visible together with that key.
fn viewed_ms(look: &Look<'_>, tier: ReadTier, known: &Cell<Option<u64>>) -> Result<u64, ReadHalt> {
    if let Some(known) = known.get() {
        return Ok(known);
    }
    let clock = machine::clock_in(look, tier);
    let clock = clock.map_err(|error| ReadHalt::Failed(error.into()))?.ok_or(ReadHalt::NotInMemory)?;
    known.set(Some(clock));
    Ok(clock)
}

impl ReadKeys<'_> {
    /// Returns the visible value of a key, and the number of bytes read for it. Its `data` are empty unless the caller
    /// `needs_data`.
    fn find(
        &mut self,
        namespace: u8,
        key: &[u8],
        needs_data: bool,
    ) -> Result<(Option<Entry>, usize), ReadHalt> {
        let key = StoredKeyBuf::new(namespace, slot_of(key), key);
        let (look, task, is_of_one, known) = (self.look, self.task, self.is_of_one, &self.viewed_ms);
        let read = || match look(key.as_bytes(), task.tier).map_err(|error| ReadHalt::Failed(error.into()))? {
            Lookup::NotInMemory => Err(ReadHalt::NotInMemory),
            Lookup::Missing => Ok(None),
            Lookup::Found(stored) => {
                let visible = machine::visible(stored, task.seen_ms);
                match visible.map_err(|error| ReadHalt::Failed(error.into()))? {
                    Some(it) if it.expiry_ms == 0 => Ok(Some(it)),
                    Some(it) if it.expiry_ms <= task.now_ms => Err(ReadHalt::Due),
                    // For a single key, any moment of the state is consistent.
                    Some(it) if !is_of_one && it.expiry_ms <= viewed_ms(look, task.tier, known)? => Ok(None),
                    found => Ok(found),
                }
            }
        };
        let (found, bytes) = self.last.get_or(key.as_bytes(), read)?;
        let Some(value) = found else { return Ok((None, bytes)) };
        if !needs_data {
            return Ok((Some(Entry { version: value.version, ..Entry::default() }), bytes));
        }
        if value.body.needs_expanding() {
            let left = self.expandable_bytes.checked_sub(value.body.original_bytes());
            self.expandable_bytes = left.ok_or(ReadHalt::NotInMemory)?;
        }
        Ok((Some(value.entry().map_err(|error| ReadHalt::Failed(error.into()))?), bytes))
    }

    fn history(&self, namespace: u8, key: &[u8]) -> Result<History, ReadHalt> {
        History::read(StoredKeyBuf::new(namespace, slot_of(key), key).as_bytes(), |key| {
            match (self.look)(key, self.task.tier).map_err(|error| ReadHalt::Failed(error.into()))? {
                Lookup::NotInMemory => Err(ReadHalt::NotInMemory),
                Lookup::Missing => Ok(None),
                Lookup::Found(stored) => Ok(Some(stored)),
            }
        })
    }
}

impl Budgeted for ReadKeys<'_> {
    fn budget(&mut self) -> &mut ReadBudget {
        &mut self.budget
    }
}

impl Keyspace for ReadKeys<'_> {
    type Error = Halt<ReadHalt>;

    fn get(&mut self, namespace: u8, key: &[u8]) -> Result<Option<Entry>, Self::Error> {
        let (found, bytes) = self.find(namespace, key, true).map_err(Halt::Failed)?;
        if !self.budget.look_up(bytes) {
            return Err(Halt::WorksTooMuch);
        }
        self.budget.take(found.as_ref().map_or(0, |entry| entry.data.len()))?;
        Ok(found)
    }

    fn exists(&mut self, namespace: u8, key: &[u8]) -> Result<bool, Self::Error> {
        let (found, bytes) = self.find(namespace, key, false).map_err(Halt::Failed)?;
        self.budget.look_up(bytes);
        Ok(found.is_some())
    }

    fn put(&mut self, _: u8, _: &[u8], _: Entry) -> Result<(), Self::Error> {
        Err(Halt::Failed(ReadHalt::Writes))
    }

    fn delete(&mut self, _: u8, _: &[u8]) -> Result<(), Self::Error> {
        Err(Halt::Failed(ReadHalt::Writes))
    }

    fn absence(&mut self, namespace: u8, key: &[u8]) -> Result<u64, Self::Error> {
        self.history(namespace, key).map(History::mark).map_err(Halt::Failed)
    }

    fn work(&mut self, bytes: usize) -> Result<(), Self::Error> {
        if self.budget.work(bytes) { Ok(()) } else { Err(Halt::WorksTooMuch) }
    }

    fn now_ms(&self) -> u64 {
        self.task.now_ms
    }

    fn ahead_ms(&self) -> i64 {
        self.task.ahead_ms
    }

    fn value_bytes_max(&self) -> usize {
        self.task.value_bytes_max
    }
}

#[cfg(test)]
mod tests {
    use net::protocol::ProgramCommand;

    use super::*;
    use crate::machine::command::Body;
    use crate::machine::command::compress::compressed;
    use crate::store::{Applied, MemEngine, Write, WriteSet};

    #[test]
    fn executor_leaves_long_expansions_to_a_reader_thread() {
        let stored = compressed(&vec![0; EXPANDED_BYTES_MAX]).expect("it compresses");
        let body = Body::compressed(stored.into()).expect("intact");
        let (header, data) = body.record(0, 0, 1);
        let (engine, record) = (MemEngine::new(), [&header, data].concat());
        let keys = [b"a", b"b"].map(|key| StoredKeyBuf::new(0, slot_of(key), key));
        let writes = keys.each_ref().map(|key| Write::Put { key: key.as_bytes(), value: &record });
        let applied = Applied { index: 1, term: 1 };
        engine.apply(&WriteSet { applied, writes: &writes, shared: &[] }).expect("written");
        let replies = |tier, lines: [&'static str; 2]| {
            let command = |line: &'static str| ProgramCommand {
                namespace: 0,
                args: line.split(' ').map(Bytes::from).collect(),
            };
            let program = Program { slot: 0, watched: Vec::new(), commands: lines.map(command).into() };
            let task = ProgramTask {
                engine: &engine,
                tier,
                located: None,
                now_ms: 1,
                ahead_ms: 0,
                seen_ms: 1,
                value_bytes_max: 1 << 20,
            };
            run(&task, &program).map(|replies| replies.expect("nothing is watched"))
        };
        let lengths = format!(":{EXPANDED_BYTES_MAX}\r\n").repeat(2);
        assert_eq!(
            replies(ReadTier::Memory, ["EXISTS a", "EXISTS b"]).expect("no expansion"),
            ":1\r\n:1\r\n"
        );
        assert_eq!(replies(ReadTier::Memory, ["STRLEN a", "STRLEN a"]).expect("one expansion"), lengths);
        assert!(matches!(replies(ReadTier::Memory, ["STRLEN a", "STRLEN b"]), Err(ReadHalt::NotInMemory)));
        assert_eq!(replies(ReadTier::All, ["STRLEN a", "STRLEN b"]).expect("a thread has no limit"), lengths);
    }
}
