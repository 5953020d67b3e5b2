//! Reads that need the disk, but no thread: the core looks the keys up, the driver reads the blocks and values that the
//! lookups ask for, and the task then makes the answer.
//!
//! The answer is that of the state at the lookup, however long the files take. So no trim or snapshot can overtake such a
//! read, and its slots need no further check. The exception is a program that needs rows of collections: they are read into
//! the cache, and it runs again on the present state.

use net::protocol::{Answer, Program, ProgramCommand};
use raft::mutation::Mutation;

use super::read_task::{Query, ReadDone, ReadTask, Unread, program_keys};
use crate::convert::failed;
use crate::machine::command::{StoredKey, StoredKeyBuf};
use crate::machine::computed::RECORD_BYTES_MAX;
use crate::machine::directive::{self, Space};
use crate::machine::{Times, split};
use crate::store::values::{Located, ValueRead};
use crate::store::{Lookup, ReadTier, StorageEngine};
use crate::width::usize_of;

/// The commands that do not look at the bytes of a string.
const HEADER_COMMANDS: [&str; 11] = [
    "ringkv.batch",
    "ringkv.version",
    "ringkv.watch",
    "exists",
    "touch",
    "type",
    "strlen",
    "ttl",
    "pttl",
    "expiretime",
    "pexpiretime",
];

/// Limit on the runs of a program on the executor. It finds one level of a collection's tree in each.
const RUNS_MAX: u8 = 8;
/// The executor reads only memory, and briefly.
const ON_EXECUTOR: (ReadTier, bool) = (ReadTier::Memory, true);

/// The results of a task's lookups.
#[derive(Default)]
pub(super) enum Values {
    /// A reader thread must look the keys up.
    #[default]
    Unknown,
    /// The value of the only key.
    One(Box<dyn ValueRead>),
    OfProgram(Box<ProgramValues>),
}

/// The lookups for a program, in one consistent view.
pub(super) struct ProgramValues {
    /// The keys that its commands name; none if it only waits for rows.
    keys: Vec<StoredKeyBuf>,
    /// The result for each key, and then that for the state machine's clock; or those for the rows.
    located: Vec<Located>,
    needs_values: bool,
    runs: u8,
}

impl ReadTask {
    /// Answers the read from memory. After `None`, the task may have [`Self::reads`].
    pub(super) fn start(&mut self) -> Option<ReadDone> {
        match &self.query {
            Query::Get { namespace, slot, key } | Query::Exists { namespace, slot, key } => {
                match self.engine.seek(StoredKeyBuf::new(*namespace, *slot, key).as_bytes()) {
                    Ok(located) => self.on_located(located),
                    Err(error) => Some(self.end(Err(failed(&error.into(), self.expects_repair).into()))),
                }
            }
            Query::Fetch(_, key) => {
                let located = self.engine.seek(key).unwrap_or(Located::Known(Lookup::Missing));
                self.on_located(located)
            }
            Query::Program { is_light: true, .. } => self.run_program(1),
            Query::Changes(_) => self.run(ReadTier::Memory),
            _ => None,
        }
    }

    /// Answers a query of one key, or keeps the read that it needs.
    fn on_located(&mut self, located: Located) -> Option<ReadDone> {
        let lookup = match located {
            Located::Known(lookup) => lookup,
            // No update of this value is computed, so the writes of the core must not wait for it. A fetch ignores its result.
            Located::InFile(read)
                if matches!(self.query, Query::Fetch(..))
                    && read.is_value()
                    && usize_of(read.extent().bytes) > RECORD_BYTES_MAX =>
            {
                Lookup::Missing
            }
            Located::InFile(read) => {
                let header = matches!(self.query, Query::Exists { .. }).then(|| read.header()).flatten();
                let Some(header) = header else {
                    self.values = Values::One(read);
                    return None;
                };
                Lookup::Found(header)
            }
        };
        Some(self.end(self.answer_of(lookup)?))
    }

    /// Runs the program in memory, which costs nothing more if it has all that it needs. Otherwise looks up what is missing.
    fn run_program(&mut self, runs: u8) -> Option<ReadDone> {
        let missed = match self.execute(ON_EXECUTOR, None) {
            Ok(result) => return self.end_run(result, runs),
            Err(missed) => missed,
        };
        let Query::Program { program, .. } = &self.query else { unreachable!("it has run") };
        if runs < RUNS_MAX {
            let values = ProgramValues::seek(&*self.engine, program, &missed, runs)?;
            self.values = Values::OfProgram(Box::new(values));
        }
        None
    }

    /// Makes the answer of a program, unless a trim has removed its keys since the first run. A thread makes that refusal.
    fn end_run(&self, result: Result<Answer, Unread>, runs: u8) -> Option<ReadDone> {
        let has_moved = runs > 1
            && !Mutation::RerunIgnoresTrim.is_active()
            && split::read_in_memory(&*self.engine)?.is_some_and(|own| self.has_moved(own.slots));
        (!has_moved).then(|| self.end(result))
    }

    /// Returns the reads of files that [`Self::resume`] needs. A task without any needs a reader thread: see
    /// [`Self::run`].
    pub fn reads(&self) -> impl Iterator<Item = &dyn ValueRead> {
        let one = if let Values::One(read) = &self.values { Some(&**read) } else { None };
        one.into_iter().chain(self.values.of_program().iter().filter_map(|located| match located {
            Located::InFile(read) => Some(&**read),
            Located::Known(_) => None,
        }))
    }

    /// Makes the answer from the results of [`ValueRead::resume`], in the order of [`Self::reads`]. Does not block. After
    /// `None`, the task has further reads, or a reader thread must repeat it.
    pub fn resume(&mut self, results: impl IntoIterator<Item = Located>) -> Option<ReadDone> {
        let mut results = results.into_iter();
        let mut program = match std::mem::take(&mut self.values) {
            Values::Unknown => return None,
            Values::One(_) => {
                let located = results.next()?;
                let is_missing = Mutation::UnreadKeyIsMissing.is_active() && needs_thread(&located);
                return self.on_located(if is_missing { Located::Known(Lookup::Missing) } else { located });
            }
            Values::OfProgram(program) => program,
        };
        for located in program.located.iter_mut().filter(|it| matches!(it, Located::InFile(_))) {
            *located = results.next().filter(|it| !needs_thread(it))?;
        }
        if program.keep_needed_reads() {
            self.values = Values::OfProgram(program);
            return None;
        }
        let look = |key: &[u8], _| {
            let position = with_clock(&program.keys).position(|known| known == key);
            Ok(match position.map(|position| &program.located[position]) {
                Some(Located::Known(lookup)) => lookup.clone(),
                _ => Lookup::NotInMemory,
            })
        };
        match (!program.keys.is_empty()).then(|| self.execute(ON_EXECUTOR, Some(&look))) {
            Some(Ok(result)) => self.end_run(result, program.runs),
            Some(Err(missed)) if missed.is_empty() => None,
            _ => self.run_program(program.runs + 1),
        }
    }

    /// Drops the results of the lookups, with the files and the memory that they keep.
    pub fn forget_values(&mut self) {
        self.values = Values::Unknown;
    }

    /// Returns the bytes of the values that the task has found, in memory and in files.
    pub fn value_bytes(&self) -> usize {
        self.bytes_in_memory() + self.reads().map(|read| usize_of(read.extent().bytes)).sum::<usize>()
    }

    /// Returns the memory that the task keeps while it waits.
    pub fn held_bytes(&self) -> usize {
        let lookups = self.values.of_program().len() * (size_of::<StoredKeyBuf>() + size_of::<Located>());
        usize_of(self.query.bytes()) + lookups + self.bytes_in_memory()
    }

    fn bytes_in_memory(&self) -> usize {
        let bytes = |located: &Located| match located {
            Located::Known(Lookup::Found(record)) => record.len(),
            _ => 0,
        };
        self.values.of_program().iter().map(bytes).sum()
    }

    /// Returns a `get` that has found `read`. A reader thread finds no value for it.
    #[cfg(feature = "testing")]
    pub fn of_value(
        request: u64,
        read: Box<dyn ValueRead>,
        empty: std::sync::Arc<dyn StorageEngine>,
    ) -> ReadTask {
        let asker =
            (super::Origin { core: 0, connection: super::ConnectionId(1) }, net::types::RequestId(request));
        let query = Query::Get { namespace: 0, slot: 0, key: bytes::Bytes::new() };
        let task = ReadTask::without_time(super::ReplicaId { shard: 1, incarnation: 0 }, empty, asker, query);
        ReadTask { values: Values::One(read), ..task }
    }
}

impl Values {
    fn of_program(&self) -> &[Located] {
        if let Values::OfProgram(program) = self { &program.located } else { &[] }
    }
}

impl ProgramValues {
    /// Looks up what a program has `missed`: all its keys, if it has stopped at one of them. Returns `None` unless reads of
    /// files are all that is missing.
    fn seek(
        engine: &dyn StorageEngine,
        program: &Program,
        missed: &[Vec<u8>],
        runs: u8,
    ) -> Option<ProgramValues> {
        let needs_no_value = |command: &ProgramCommand| {
            HEADER_COMMANDS.iter().any(|name| command.args[0].eq_ignore_ascii_case(name.as_bytes()))
        };
        let space = Space::of(program);
        let stored = |(namespace, key)| StoredKeyBuf::in_space(space, namespace, key);
        let is_key = StoredKey::parse(missed.first()?).is_ok();
        let keys: Vec<_> = if is_key { program_keys(program).map(stored).collect() } else { Vec::new() };
        let sought: Vec<&[u8]> =
            if is_key { with_clock(&keys).collect() } else { missed.iter().map(Vec::as_slice).collect() };
        // The reader thread reports an error.
        let located = engine.seek_all(&sought).ok()??;
        // Only values with an expiry need the clock.
        if located[..sought.len() - usize::from(is_key)].iter().any(needs_thread) {
            return None;
        }
        let needs_values = !directive::split(program).1.iter().all(needs_no_value);
        let mut values = ProgramValues { keys, located, needs_values, runs };
        values.keep_needed_reads().then_some(values)
    }

    /// Drops the reads of values if the program needs only their pointers. Returns whether any read is left.
    fn keep_needed_reads(&mut self) -> bool {
        for located in self.located.iter_mut().filter(|_| !self.needs_values) {
            if matches!(located, Located::InFile(read) if read.is_value()) {
                *located = Located::Known(Lookup::NotInMemory);
            }
        }
        self.located.iter().any(|it| matches!(it, Located::InFile(_)))
    }
}

fn needs_thread(located: &Located) -> bool {
    matches!(located, Located::Known(Lookup::NotInMemory))
}

fn with_clock(keys: &[StoredKeyBuf]) -> impl Iterator<Item = &[u8]> {
    keys.iter().map(StoredKeyBuf::as_bytes).chain([Times::KEY])
}
