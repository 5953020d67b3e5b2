//! Reads the pages that a batch of programs will need from the disk, many at a time.
//!
//! Commands run one after the other, so each page that is not in memory would delay all others by a disk access. While that
//! is frequent, the machine first runs the short commands of a batch without effect, each until it misses a page.
//!
//! Invariant: only the cache changes. State and outcomes do not depend on whether the machine looks ahead.

use bytes::Bytes;
use raft::EntryKind;

use super::command::decode;
use super::garbage::stored;
use super::keys::{Keys, Source};
use super::program::directives_of;
use super::redis::table::{self, CommandFlags};
use super::{Machine, MachineEntry, ReadError};
use crate::store::{KeyVisitor, Lookup, ROW_TAG, ReadTier, StorageEngine};

/// Looking ahead costs about as much as a command, so it pays if one in this many entries misses a page.
const ENTRIES_PER_MISS: usize = 2;
/// Limit on the lookups of one command.
const LOOKUPS_MAX: usize = 32;

impl Machine {
    /// Fills the cache for these entries, if the previous batch has missed many pages.
    pub(super) fn look_ahead(&mut self, entries: &[MachineEntry]) {
        let missed = std::mem::take(&mut self.missed_pages);
        if missed < 2 || missed * ENTRIES_PER_MISS < entries.len() {
            return;
        }
        let mut missing = Vec::new();
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            let Some(program) = decode(&entry.payload).ok().and_then(|command| command.program) else {
                continue;
            };
            let mut commands = program.commands_in(&entry.payload).peekable();
            let (space, _) = directives_of(&program, &mut commands);
            let probe = Probe { engine: self.engine.as_ref(), missing: &mut missing, lookups: 0 };
            let mut keys = Keys::new(probe, self.terms(entry, &program, space));
            for (namespace, args) in commands {
                if table::lookup(&args[0]).is_some_and(|spec| spec.flags.contains(CommandFlags::FAST)) {
                    keys.source.lookups = 0;
                    // The real run reports any error.
                    let _ = keys.try_run(namespace, &args);
                }
            }
        }
        missing.sort_unstable();
        missing.dedup();
        self.missed_pages = missing.len();
        self.engine.prefetch(&mut missing.into_iter());
    }
}

/// The stored state, as far as its rows are in memory.
struct Probe<'p> {
    engine: &'p dyn StorageEngine,
    missing: &'p mut Vec<Vec<u8>>,
    lookups: usize,
}

/// Ends a command.
struct Stop;

impl From<ReadError> for Stop {
    fn from(_: ReadError) -> Stop {
        Stop
    }
}

impl Source for Probe<'_> {
    type Error = Stop;

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Stop> {
        self.lookups += 1;
        if self.lookups > LOOKUPS_MAX {
            return Err(Stop);
        }
        if key.first() != Some(&ROW_TAG) {
            return stored(self.engine, key).map_err(|_| Stop);
        }
        match self.engine.get(key, ReadTier::Memory) {
            Ok(Lookup::Found(row)) => return Ok(Some(row)),
            Ok(Lookup::NotInMemory) => self.missing.push(key.to_vec()),
            Ok(Lookup::Missing) | Err(_) => {}
        }
        Err(Stop)
    }

    fn visit(&mut self, _: &[u8], _: &[u8], _: &mut KeyVisitor<'_>) -> Result<(), Stop> {
        Err(Stop)
    }
}
