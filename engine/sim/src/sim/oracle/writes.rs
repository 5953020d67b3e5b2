//! The writes of clients in an entry: one in a command, and several in a bundle.

use bytes::Bytes;

use crate::machine::command::{self, Op, Program, Record, Session};
use crate::machine::directive;

/// One request of a client.
pub struct Write<'a> {
    /// Its session stamp.
    pub session: Option<Session>,
    /// Its mutations; none for a program.
    pub ops: Vec<Op<'a>>,
}

/// The writes of an entry.
pub struct Writes<'a> {
    /// The leader's time.
    pub time_ms: u64,
    /// True if the entry is a bundle.
    pub is_bundle: bool,
    /// The writes, in the order of their outcomes.
    pub all: Vec<Write<'a>>,
    /// The program, if the entry has one.
    pub program: Option<Program<'a>>,
}

impl<'a> Writes<'a> {
    /// Decodes a payload. Entries that are neither commands nor bundles have no writes.
    pub fn of(payload: &'a [u8]) -> Writes<'a> {
        if let Some(Ok(bundle)) = command::decode_bundle(payload) {
            let all = bundle.puts().map(|put| Write {
                session: put.session,
                ops: vec![Op::Put { key: put.key, record: put.record }],
            });
            return Writes { time_ms: bundle.time_ms, is_bundle: true, all: all.collect(), program: None };
        }
        let command = command::decode(payload).ok();
        let all = command.iter().map(|it| Write { session: it.session, ops: it.ops().collect() }).collect();
        let program = command.as_ref().and_then(|command| command.program);
        Writes { time_ms: command.map_or(0, |command| command.time_ms), is_bundle: false, all, program }
    }

    /// Returns the number of compressed values.
    pub fn compressed(&self) -> usize {
        let records = self.all.iter().flat_map(|write| &write.ops).filter_map(|op| record_of(*op));
        let args = self.program.map_or(0, |program| program.compressed_args().len());
        records.filter(|record| record.is_compressed()).count() + args
    }

    /// Returns the program if a leader has computed it. Unlike [`Program::is_computed`], this ignores its feature level.
    pub fn computed(&self) -> Option<Program<'a>> {
        self.program.filter(|it| it.commands().any(|(_, args)| args[0] == directive::COMPUTED))
    }

    /// Returns the time at which the leader ran the script and its lead over the wall clocks, if the entry has the writes of one.
    /// The last entry of a script in parts has only their length, and its times are among the `staged` parts.
    pub(crate) fn script_times(&self, staged: &[u8]) -> Option<(u64, i64)> {
        let (_, args) = self.program?.commands().find(|(_, args)| args[0] == directive::SCRIPTED)?;
        if args.len() == 2 {
            return Writes::of(staged).script_times(&[]);
        }
        Some((u64::from_le_bytes(*args[1].first_chunk()?), i64::from_le_bytes(*args[1].last_chunk()?)))
    }
}

impl Write<'_> {
    /// Returns the stored keys of the mutations.
    pub fn keys(&self) -> Vec<Bytes> {
        self.ops.iter().map(|op| Bytes::copy_from_slice(op.key().as_bytes())).collect()
    }
}

/// Adds the bytes of an entry to `staged` if the entry is a part of a script.
pub fn stage(staged: &mut Vec<u8>, payload: &[u8]) {
    if payload.starts_with(command::DISCARD_PARTS) {
        staged.clear();
    }
    if payload.first() == command::DISCARD_PARTS.first() {
        staged.extend(payload.iter().skip(command::DISCARD_PARTS.len()));
    }
}

/// Returns the record that a mutation stores if it is executed.
pub(crate) fn record_of(op: Op<'_>) -> Option<Record<'_>> {
    match op {
        Op::Put { record, .. } => Some(record),
        Op::CompareAndSwap { new, .. } => new,
        Op::Delete { .. } => None,
    }
}
