//! Reads the keys and pages that a batch of entries will need from the disk, many at a time.
//!
//! Commands run one after the other, so each key or page that is not in memory would delay all others by a disk access. The
//! entries name their keys (`fetched`), but not their pages. While pages are often missing, the machine first reads those of
//! the members that the commands name (`members`). If other pages are often missing too, it also *probes*: it runs the short
//! commands without effect, each until it misses a page.
//!
//! Invariant: state and outcomes do not depend on whether the machine looks ahead.

mod fetched;
mod members;

use bytes::Bytes;
use raft::EntryKind;

pub(super) use self::fetched::{Fetched, if_short};
pub(crate) use self::fetched::{WINDOW_KEYS_MAX, keys_read_by};
use self::members::read_members;
use super::command::{Lengths, Program, decode};
use super::garbage::stored;
use super::keys::{Keys, Source, Stop};
use super::program::Directives;
use super::read::stored_header;
use super::redis::table::{self, CommandFlags};
use super::{Machine, MachineEntry};
use crate::store::{KeyVisitor, Lookup, ROW_TAG, ReadTier, StorageEngine};

/// Reading members, and probing, pay if one in this many entries misses a page. A probe costs about as much as its command.
const ENTRIES_PER_MEMBER_MISS: usize = 16;
const ENTRIES_PER_OTHER_MISS: usize = 2;
/// Limit on the entries of one look ahead.
const ENTRIES_MAX: usize = 256;
/// Limit on the lookups of one command.
const LOOKUPS_MAX: usize = 32;

/// The pages that were not in memory for a run of entries, and how far it has read keys ahead.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Misses {
    pub entries: usize,
    /// Number of pages that were read ahead for members.
    pub members: usize,
    pub others: usize,
    /// The last value of [`Fetched::end_index`].
    pub end_index: u64,
}

impl Machine {
    /// Fills the cache for the next entries, if the previous run has missed many pages. Returns the number of entries after
    /// which to call it again.
    #[inline]
    pub(super) fn look_ahead(&self, fetched: &mut Fetched<'_>, misses: &mut Misses) -> usize {
        let (entries, last) = (fetched.entries, self.misses);
        let are_frequent = |missed: usize, per_miss: usize| missed >= 2 && missed * per_miss >= last.entries;
        if !are_frequent(last.members + last.others, ENTRIES_PER_MEMBER_MISS) {
            return entries.len();
        }
        // The heads lead to the pages.
        let entries = &entries[..fetched.cover(self.engine.as_ref()).min(ENTRIES_MAX)];
        let count = read_members(self.engine.as_ref(), entries, &mut misses.members);
        if are_frequent(last.others, ENTRIES_PER_OTHER_MISS) {
            misses.others += self.probe(&entries[..count]);
        }
        count
    }

    /// Reads the first page that each short command misses, and returns the number of these.
    fn probe(&self, entries: &[MachineEntry]) -> usize {
        let mut missing = Vec::new();
        for entry in entries {
            let Some(program) = program_in(entry) else { continue };
            let mut commands = program.commands_in(&entry.payload).peekable();
            let space = Directives::take(&program, &mut commands).space;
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
        let missed = missing.len();
        self.engine.prefetch(&mut missing.into_iter());
        missed
    }
}

fn program_in(entry: &MachineEntry) -> Option<Program<'_>> {
    (entry.kind == EntryKind::Normal).then(|| decode(&entry.payload).ok()?.program)?
}

/// The stored state, as far as its rows are in memory.
struct Probe<'p> {
    engine: &'p dyn StorageEngine,
    missing: &'p mut Vec<Vec<u8>>,
    lookups: usize,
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

    fn header(&mut self, key: &[u8]) -> Result<(Option<Bytes>, Option<Lengths>), Stop> {
        self.lookups += 1;
        if self.lookups > LOOKUPS_MAX {
            return Err(Stop);
        }
        stored_header(self.engine, key).map_err(|_| Stop)
    }

    fn takes_header(&mut self, key: &[u8], is_renamed: bool) -> Result<bool, Stop> {
        self.engine.takes_header(key, is_renamed).map_err(|_| Stop)
    }

    fn visit(&mut self, _: &[u8], _: &[u8], _: &mut KeyVisitor<'_>) -> Result<(), Stop> {
        Err(Stop)
    }
}
