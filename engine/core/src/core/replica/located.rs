//! Reads whose values lie in value files: the core looks the keys up, the driver reads the files, and the task then
//! makes the answer.
//!
//! The answer is that of the state at the lookup, however long the files take. So no trim or snapshot can overtake such a
//! read, and its slots need no further check.

use bytes::Bytes;
use net::protocol::{Program, ProgramCommand};

use super::read_task::{Query, ReadDone, ReadTask, failed, program_keys};
use crate::machine::Times;
use crate::machine::command::StoredKeyBuf;
use crate::machine::directive::{self, Space};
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

/// The keys of a program in one consistent view.
pub(super) struct ProgramValues {
    keys: Vec<StoredKeyBuf>,
    /// The result for each key, and then that for the state machine's clock.
    located: Vec<Located>,
}

impl ReadTask {
    /// Answers the read from memory. After `None`, the task may have [`Self::reads`].
    pub(super) fn start(&mut self) -> Option<ReadDone> {
        match &self.query {
            Query::Get { namespace, slot, key } | Query::Exists { namespace, slot, key } => {
                match self.engine.locate(StoredKeyBuf::new(*namespace, *slot, key).as_bytes()) {
                    Ok(Located::Known(lookup)) => return Some(self.end(self.answer_of(lookup)?)),
                    Ok(Located::InFile(read)) => {
                        if matches!(self.query, Query::Exists { .. })
                            && let Some(header) = read.header()
                        {
                            return Some(self.end(self.answer_of(Lookup::Found(header))?));
                        }
                        self.values = Values::One(read);
                    }
                    Err(error) => return Some(self.end(Err(failed(&error.into()).into()))),
                }
                None
            }
            // The first attempt ends at the first key that is not in memory, and costs other programs nothing.
            Query::Program { program, is_light: true, .. } => self.run(ReadTier::Memory).or_else(|| {
                self.values = Values::OfProgram(Box::new(ProgramValues::locate(&*self.engine, program)?));
                None
            }),
            _ => None,
        }
    }

    /// Returns the reads of files that [`Self::complete`] needs. A task without any needs a reader thread: see
    /// [`Self::run`].
    pub fn reads(&self) -> impl Iterator<Item = &dyn ValueRead> {
        let one = if let Values::One(read) = &self.values { Some(&**read) } else { None };
        one.into_iter().chain(self.values.of_program().iter().filter_map(|located| match located {
            Located::InFile(read) => Some(&**read),
            Located::Known(_) => None,
        }))
    }

    /// Makes the answer from the results of [`ValueRead::finish`], in the order of [`Self::reads`]. Returns `None` if one
    /// is missing, or if a program needs another record: a reader thread must then repeat the task. Does not block.
    pub fn complete(&mut self, values: impl IntoIterator<Item = Option<Bytes>>) -> Option<ReadDone> {
        let mut values = values.into_iter();
        let mut next = || values.next().flatten().map(Lookup::Found);
        let result = match std::mem::take(&mut self.values) {
            Values::Unknown => None,
            Values::One(_) => self.answer_of(next()?),
            Values::OfProgram(program) => {
                let found = program.located.into_iter().map(|located| match located {
                    Located::Known(lookup) => Some(lookup),
                    Located::InFile(_) => next(),
                });
                let found: Vec<Lookup> = found.collect::<Option<_>>()?;
                let look = |key: &[u8], _| {
                    let position = with_clock(&program.keys).position(|known| known == key);
                    Ok(position.map_or(Lookup::NotInMemory, |position| found[position].clone()))
                };
                self.execute(ReadTier::Memory, Some(&look))
            }
        };
        Some(self.end(result?))
    }

    /// Drops the results of the lookups, with the files and the memory that they keep.
    pub fn forget_values(&mut self) {
        self.values = Values::Unknown;
    }

    /// Returns the bytes of the values that the task has found, in memory and in files.
    #[doc(hidden)] // Internal.
    pub fn value_bytes(&self) -> usize {
        self.bytes_in_memory() + self.reads().map(|read| usize_of(read.extent().bytes)).sum::<usize>()
    }

    /// Returns the memory that the task keeps while it waits.
    #[doc(hidden)] // Internal.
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
    #[doc(hidden)] // Internal.
    pub fn of_value(
        request: u64,
        read: Box<dyn ValueRead>,
        empty: std::sync::Arc<dyn StorageEngine>,
    ) -> ReadTask {
        ReadTask {
            replica: super::ReplicaId { shard: 1, incarnation: 0 },
            engine: empty,
            origin: super::Origin { core: 0, connection: super::ConnectionId(1) },
            request: net::types::RequestId(request),
            now_ms: 1,
            seen_ms: 1,
            ahead_ms: 0,
            deadline: raft::Nanos::ZERO,
            applied_index: 0,
            freshness: None,
            slots: None,
            query: Query::Get { namespace: 0, slot: 0, key: Bytes::new() },
            values: Values::One(read),
            expects_repair: false,
        }
    }
}

impl Values {
    fn of_program(&self) -> &[Located] {
        if let Values::OfProgram(program) = self { &program.located } else { &[] }
    }
}

impl ProgramValues {
    /// Looks up the keys of a program. Returns `None` unless reads of files are all that is missing.
    fn locate(engine: &dyn StorageEngine, program: &Program) -> Option<ProgramValues> {
        let needs_no_value = |command: &ProgramCommand| {
            HEADER_COMMANDS.iter().any(|name| command.args[0].eq_ignore_ascii_case(name.as_bytes()))
        };
        if directive::split(program).1.iter().all(needs_no_value) {
            return None;
        }
        let space = Space::of(program);
        let stored = |(namespace, key)| StoredKeyBuf::in_space(space, namespace, key);
        let keys: Vec<_> = program_keys(program).map(stored).collect();
        // The reader thread reports an error.
        let located = engine.locate_all(&with_clock(&keys).collect::<Vec<_>>()).ok()??;
        // Only values with an expiry need the clock.
        let needs_thread =
            located[..keys.len()].iter().any(|it| matches!(it, Located::Known(Lookup::NotInMemory)));
        let has_reads = located.iter().any(|it| matches!(it, Located::InFile(_)));
        (has_reads && !needs_thread).then_some(ProgramValues { keys, located })
    }
}

fn with_clock(keys: &[StoredKeyBuf]) -> impl Iterator<Item = &[u8]> {
    keys.iter().map(StoredKeyBuf::as_bytes).chain([Times::KEY])
}
