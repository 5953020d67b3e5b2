//! Execution of read-only programs on one consistent view of a replica's state.

use bytes::Bytes;
use net::map::SlotRange;
use net::protocol::{Program, ProgramCommand};
use net::resp::Value;
use net::slot::slot_of;
use raft::mutation::Mutation;

use super::read_task::program_keys;
use crate::cluster::level;
use crate::machine::command::{Lengths, StoredKey, StoredKeyBuf};
use crate::machine::directive::{self, Space};
use crate::machine::redis::table::CommandSpec;
use crate::machine::{self, Keys, ReadError, Replies, Source, Terms, early, names, polls};
use crate::store::{KeyVisitor, Look, Lookup, ReadTier, StorageEngine, version_of};

/// Limit on the values that a program expands on the executor. Its reply may be short (`GETBIT`), so the limit on the
/// answers of a turn does not cover this work. A reader thread repeats a program that needs more.
const EXPANDED_BYTES_MAX: usize = 256 << 10;
/// Limit on the rows that a program reads on the executor, likewise, and what each row counts in addition to its size.
const ROW_BYTES_MAX: usize = 192 << 10;
const ROW_OVERHEAD_BYTES: usize = 512;

/// Reasons why a program returned no replies.
#[derive(Debug)]
pub(super) enum ReadHalt {
    /// The program is too much for the executor: repeat the read with [`ReadTier::All`].
    NotInMemory,
    /// These stored keys are not in memory, and perhaps others.
    Misses(Vec<Vec<u8>>),
    /// The program was taken for one that reads a single record, but reads more.
    NeedsView,
    /// A value has expired, and the log does not say so yet.
    Due,
    /// A command wrote, so its entry in the command table is wrong.
    Writes,
    /// The state cannot be read.
    Failed(ReadError),
}

impl ReadHalt {
    fn misses(key: &[u8]) -> ReadHalt {
        ReadHalt::Misses(vec![key.to_vec()])
    }
}

impl From<ReadError> for ReadHalt {
    fn from(error: ReadError) -> ReadHalt {
        ReadHalt::Failed(error)
    }
}

/// A command for which [`Self::is_possible`] is true, and its database.
#[derive(Clone, Copy, Debug)]
pub struct ShortRead<'a> {
    pub space: Space,
    pub namespace: u8,
    pub spec: &'static CommandSpec,
    pub args: &'a [Bytes],
}

/// The state to read, and the conditions of the read.
pub(super) struct ProgramTask<'e> {
    pub engine: &'e dyn StorageEngine,
    pub tier: ReadTier,
    /// True if the program must keep the limits of the executor.
    pub is_brief: bool,
    /// Lookups in one consistent view, to be used instead of those of the engine.
    pub located: Option<&'e Look<'e>>,
    /// An entry that was applied before any view was taken.
    pub applied_index: u64,
    /// The shard's time, and its lead over the wall clocks.
    pub now_ms: u64,
    pub ahead_ms: i64,
    /// The time that decides whether a value has expired.
    pub seen_ms: u64,
    pub value_bytes_max: usize,
    /// A number that differs between requests, for commands that choose at random.
    pub seed: u64,
}

/// Executes a program; returns `None` if a watched key has changed, or if it is a trial that only an entry can answer.
pub(super) fn run(task: &ProgramTask<'_>, program: &Program) -> Result<Option<Bytes>, ReadHalt> {
    let commands = directive::split(program).1;
    if let ([], [command]) = (&program.watched[..], commands)
        && command.args.len() == 4
        && command.args[0].eq_ignore_ascii_case(names::KEYSPACE.as_bytes())
    {
        if task.is_brief {
            return Err(ReadHalt::NotInMemory);
        }
        return keyspace(task, Space::of(program), command).map(Some);
    }
    if let Some(look) = task.located {
        return run_over(Stored::new(task, look), program);
    }
    // Most programs read one string or small collection, and need no consistent view.
    let has_one_key =
        |command: &ProgramCommand| command.args.len() == 2 || program_keys(program).count() == 1;
    if program.watched.is_empty() && matches!(commands, [command] if has_one_key(command)) {
        let look = |key: &[u8], tier| task.engine.get(key, tier);
        match run_over(Stored { is_single: true, ..Stored::new(task, &look) }, program) {
            Err(ReadHalt::NeedsView) => {}
            done => return done,
        }
    }
    let mut done = None;
    let viewed =
        task.engine.read_consistently(&mut |look| done = Some(run_over(Stored::new(task, look), program)));
    viewed.map_err(|error| ReadHalt::Failed(error.into()))?;
    done.expect("an engine calls back once")
}

/// Executes a command on a state that does not change meanwhile. Returns `None` if it fails or needs more than memory.
pub(super) fn run_command(task: &ProgramTask<'_>, read: &ShortRead<'_>) -> Option<Value> {
    let look = |key: &[u8], tier| task.engine.get(key, tier);
    let mut keys = Stored { viewed_ms: Some(task.seen_ms), ..Stored::new(task, &look) }.into_keys(read.space);
    let reply = keys.run(read.namespace, read.args).ok()?;
    (!matches!(reply, Value::Error(_)) && !keys.has_written()).then_some(reply)
}

/// `RINGKV.KEYSPACE first last limit`: returns namespace, keys, keys with an expiry and their average time to live, for
/// each namespace with keys in the slots from key `first` to key `last`. It needs the whole engine, which no other command
/// sees. In another space, it counts only the namespace of the command.
fn keyspace(task: &ProgramTask<'_>, space: Space, command: &ProgramCommand) -> Result<Bytes, ReadHalt> {
    let ProgramCommand { namespace, args } = command;
    let (slots, keys_max) = (SlotRange { first: slot_of(&args[1]), last: slot_of(&args[2]) }, &args[3]);
    let keys_max = std::str::from_utf8(keys_max).ok().and_then(|text| text.parse().ok());
    let reply = match keys_max.filter(|_| slots.first <= slots.last || space != Space::Sharded) {
        None => Value::error("ERR syntax error"),
        Some(keys_max) => {
            let mut all = match space {
                Space::Sharded => machine::census(task.engine, slots, keys_max, task.now_ms)?,
                _ => vec![(
                    *namespace,
                    machine::census_of(task.engine, space, *namespace, keys_max, task.now_ms)?,
                )],
            };
            all.retain(|(_, census)| census.keys > 0);
            let figures = |(namespace, it): (u8, machine::Census)| {
                [namespace.into(), it.keys, it.expires, it.average_ttl_ms()]
            };
            let integer = |figure: u64| Value::Integer(i64::try_from(figure).unwrap_or(i64::MAX));
            Value::Array(all.into_iter().flat_map(figures).map(integer).collect())
        }
    };
    // The reply has at most 256 rows.
    let mut replies = Replies::default();
    replies.push(&reply);
    Ok(replies.finish())
}

/// A marked batch ends early once its replies exceed one value, or at a limit. Its sender passes the rest again. So do
/// [`early`] reads, which have a further reply at their end.
fn run_over(stored: Stored<'_>, program: &Program) -> Result<Option<Bytes>, ReadHalt> {
    let (commands, value_bytes_max) = (directive::split(program).1, stored.task.value_bytes_max);
    let (space, mut replies) = (Space::of(program), Replies::default());
    let mut keys = stored.into_keys(space);
    for watched in &program.watched {
        let key = StoredKeyBuf::in_space(space, watched.namespace, &watched.key);
        if !keys.is_as_watched(key.as_bytes(), watched.version)? {
            return Ok(None);
        }
    }
    let (mut missed, is_early, is_trial) = (Vec::new(), early::is_in(program), polls::is_trial(program));
    for (position, command) in commands.iter().enumerate() {
        let may_end = || (position > 0 && is_early) || (position > 1 && commands[0].args[0] == names::BATCH);
        if replies.bytes() > value_bytes_max && may_end() {
            break;
        }
        if let Err(halt) = replies.run(&mut keys, command.namespace, &command.args) {
            let error = match keys.reply_to(halt) {
                // Only running a command shows which rows it needs. Those of all commands are then read side by side.
                Err(ReadHalt::Misses(more)) if !missed.is_empty() || StoredKey::parse(&more[0]).is_err() => {
                    missed.extend(more);
                    continue;
                }
                error => error?,
            };
            if is_trial {
                return Ok(None);
            }
            if may_end() {
                break;
            }
            replies.push(&error);
        }
        if keys.has_written() && !Mutation::TrialHidesWrite.is_active() {
            return if is_trial { Ok(None) } else { Err(ReadHalt::Writes) };
        }
    }
    if is_early {
        replies.push(&Value::Bulk(Bytes::copy_from_slice(&keys.source.until_ms.to_le_bytes())));
    }
    if missed.is_empty() { Ok(Some(replies.finish())) } else { Err(ReadHalt::Misses(missed)) }
}

/// The stored state as a read sees it.
struct Stored<'e> {
    task: &'e ProgramTask<'e>,
    look: &'e Look<'e>,
    /// True if `look` is no consistent view, so that only one record may be read; and whether one was.
    is_single: bool,
    has_read: bool,
    viewed_ms: Option<u64>,
    /// The earliest expiry time of the values that were visible.
    until_ms: u64,
    expandable_bytes: usize,
    row_bytes_left: usize,
}

impl<'e> Stored<'e> {
    /// Returns the state in a consistent view.
    fn new(task: &'e ProgramTask<'e>, look: &'e Look<'e>) -> Stored<'e> {
        let limit = |bytes| if task.is_brief { bytes } else { usize::MAX };
        Stored {
            task,
            look,
            is_single: false,
            has_read: false,
            viewed_ms: None,
            until_ms: u64::MAX,
            expandable_bytes: limit(EXPANDED_BYTES_MAX),
            row_bytes_left: limit(ROW_BYTES_MAX),
        }
    }

    /// Returns the keyspace of one program. The slots of its keys are checked by [`super::ReadTask`].
    fn into_keys(self, space: Space) -> Keys<Self> {
        let ProgramTask { now_ms, ahead_ms, value_bytes_max, seed, .. } = *self.task;
        // No other replica repeats a read, so it need not wait for the level of the cluster.
        let level = level::NEWEST;
        Keys::new(self, Terms { space, slots: None, index: seed, now_ms, ahead_ms, level, value_bytes_max })
    }

    /// Returns the clock of the viewed state, which may be newer than the state for which the read was created.
    /// Data written after a key had expired must not be visible together with that key.
    fn viewed_ms(&mut self) -> Result<u64, ReadHalt> {
        if self.viewed_ms.is_none() {
            self.viewed_ms = machine::clock_in(self.look, self.task.tier).map_err(ReadError::from)?;
        }
        self.viewed_ms.ok_or_else(|| ReadHalt::misses(machine::Times::KEY))
    }
}

impl Source for Stored<'_> {
    type Error = ReadHalt;

    fn get(&mut self, stored_key: &[u8]) -> Result<Option<Bytes>, ReadHalt> {
        if std::mem::replace(&mut self.has_read, true) && self.is_single {
            return Err(ReadHalt::NeedsView);
        }
        let stored = match (self.look)(stored_key, self.task.tier).map_err(ReadError::from)? {
            Lookup::Found(stored) => stored,
            Lookup::Missing => return Ok(None),
            Lookup::NotInMemory => return Err(ReadHalt::misses(stored_key)),
        };
        if StoredKey::parse(stored_key).is_err() {
            let left = self.row_bytes_left.checked_sub(stored.len() + ROW_OVERHEAD_BYTES);
            self.row_bytes_left = left.ok_or(ReadHalt::NotInMemory)?;
        }
        Ok(Some(stored))
    }

    fn header(&mut self, stored_key: &[u8]) -> Result<(Option<Bytes>, Option<Lengths>), ReadHalt> {
        let ProgramTask { engine, tier, applied_index, .. } = *self.task;
        let present = || machine::header_of(engine, stored_key, tier).map_err(ReadError::from);
        let found = match self.is_single {
            true if std::mem::replace(&mut self.has_read, true) => return Err(ReadHalt::NeedsView),
            true => present()?,
            false => match (self.look)(stored_key, ReadTier::Memory).map_err(ReadError::from)? {
                // A view has only whole values. The present one is the same, if it is older than the view.
                Lookup::NotInMemory => match present()? {
                    (Lookup::Found(header), unread)
                        if version_of(stored_key, &header).is_some_and(|it| it <= applied_index) =>
                    {
                        (Lookup::Found(header), unread)
                    }
                    _ => return Ok((self.get(stored_key)?, None)),
                },
                known => (known, None),
            },
        };
        match found {
            (Lookup::Found(header), unread) => Ok((Some(header), unread)),
            (Lookup::Missing, _) => Ok((None, None)),
            (Lookup::NotInMemory, _) => Err(ReadHalt::misses(stored_key)),
        }
    }

    fn visit(&mut self, start: &[u8], end: &[u8], visit: &mut KeyVisitor<'_>) -> Result<(), ReadHalt> {
        self.may_wait()?;
        if self.is_single {
            return Err(ReadHalt::NeedsView);
        }
        Ok(self.task.engine.visit_keys(start, end, visit).map_err(ReadError::from)?)
    }

    fn has_expired(&mut self, expiry_ms: u64, now_ms: u64) -> Result<bool, ReadHalt> {
        match expiry_ms {
            _ if expiry_ms <= self.task.seen_ms => Ok(true),
            _ if expiry_ms <= now_ms => Err(ReadHalt::Due),
            _ => {
                self.until_ms = self.until_ms.min(expiry_ms);
                // For a single record, any moment of the state is consistent.
                Ok(!self.is_single && expiry_ms <= self.viewed_ms()?)
            }
        }
    }

    fn prefetch(&mut self, keys: &mut dyn Iterator<Item = Vec<u8>>) {
        if self.task.tier == ReadTier::All {
            self.task.engine.prefetch(keys);
        }
    }

    fn may_wait(&mut self) -> Result<(), ReadHalt> {
        if self.task.is_brief { Err(ReadHalt::NotInMemory) } else { Ok(()) }
    }

    fn expands(&mut self, bytes: usize) -> Result<(), ReadHalt> {
        self.expandable_bytes = self.expandable_bytes.checked_sub(bytes).ok_or(ReadHalt::NotInMemory)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Body;
    use crate::machine::command::compress::compressed;
    use crate::store::{Applied, MemEngine, StoreError, Write, WriteSet};

    fn record(body: Body, version: u64) -> Bytes {
        let (header, data) = body.record(0, 0, version);
        [&header, data].concat().into()
    }

    /// Returns an engine in which these keys have one record.
    fn engine(keys: &[&[u8]], record: &[u8]) -> MemEngine {
        let keys = Vec::from_iter(keys.iter().map(|key| StoredKeyBuf::new(0, slot_of(key), key)));
        let writes = Vec::from_iter(keys.iter().map(|key| Write::Put { key: key.as_bytes(), value: record }));
        let (engine, applied) = (MemEngine::new(), Applied { index: 2, term: 1 });
        engine.apply(&WriteSet { applied, writes: &writes, shared: &[] }).expect("written");
        engine
    }

    fn task(engine: &MemEngine, tier: ReadTier, value_bytes_max: usize) -> ProgramTask<'_> {
        ProgramTask {
            engine,
            tier,
            is_brief: tier == ReadTier::Memory,
            located: None,
            applied_index: 2,
            now_ms: 1,
            ahead_ms: 0,
            seen_ms: 1,
            value_bytes_max,
            seed: 0,
        }
    }

    fn execute(task: &ProgramTask<'_>, lines: &[&str]) -> Result<Bytes, ReadHalt> {
        let word = |word: &str| Bytes::copy_from_slice(word.as_bytes());
        let command =
            |line: &&str| ProgramCommand { namespace: 0, args: line.split(' ').map(word).collect() };
        let program = Program { slot: 0, watched: Vec::new(), commands: lines.iter().map(command).collect() };
        run(task, &program).map(|replies| replies.expect("nothing is watched"))
    }

    #[test]
    fn a_batch_of_reads_ends_after_long_replies_and_a_transaction_does_not() {
        let engine = engine(&[b"a"], &record(Body::Plain(vec![b'x'; 600].into()), 1));
        let task = task(&engine, ReadTier::All, 1000);
        let replies = |first: &str| {
            execute(&task, &[&format!("{first} a"), "GET a", "GET a", "GET a"]).expect("readable")
        };
        let value = format!("$600\r\n{}\r\n", "x".repeat(600));
        assert_eq!(replies(names::BATCH), format!("+OK\r\n{}", value.repeat(2)));
        assert_eq!(replies("GET"), value.repeat(4));
    }

    #[test]
    fn executor_leaves_long_expansions_to_a_reader_thread() {
        let stored = compressed(&vec![0; EXPANDED_BYTES_MAX]).expect("it compresses");
        let engine = engine(&[b"a", b"b"], &record(Body::compressed(stored.into()).expect("intact"), 1));
        let replies = |tier, lines: [&str; 2]| execute(&task(&engine, tier, 1 << 20), &lines);
        let lengths = format!(":{EXPANDED_BYTES_MAX}\r\n").repeat(2);
        assert_eq!(
            replies(ReadTier::Memory, ["EXISTS a", "EXISTS b"]).expect("no expansion"),
            ":1\r\n:1\r\n"
        );
        assert_eq!(replies(ReadTier::Memory, ["STRLEN a", "STRLEN b"]).expect("no expansion"), lengths);
        let (a, b, bits) = ("GETBIT a 0", "GETBIT b 0", ":0\r\n:0\r\n");
        assert_eq!(replies(ReadTier::Memory, [a, a]).expect("one expansion"), bits);
        assert!(matches!(replies(ReadTier::Memory, [a, b]), Err(ReadHalt::NotInMemory)));
        assert_eq!(replies(ReadTier::All, [a, b]).expect("a thread has no limit"), bits);
    }

    #[test]
    fn header_comes_from_the_view_if_the_key_was_written_since() {
        let engine = engine(&[b"a"], &record(Body::Plain("newer".into()), 2));
        let old = record(Body::Plain("old".into()), 1);
        let look = |_: &[u8], tier: ReadTier| -> Result<Lookup, StoreError> {
            Ok(if tier == ReadTier::All { Lookup::Found(old.clone()) } else { Lookup::NotInMemory })
        };
        let length = |applied_index| {
            let task =
                ProgramTask { located: Some(&look), applied_index, ..task(&engine, ReadTier::All, 1000) };
            execute(&task, &["STRLEN a"]).expect("readable")
        };
        assert_eq!(length(1), ":3\r\n");
        assert_eq!(length(2), ":5\r\n", "the value is not read from the view");
    }
}
