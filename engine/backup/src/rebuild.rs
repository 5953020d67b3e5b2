//! Rebuilds the state of one shard at a cut: loads the base of its chain, and applies the entries after it.
//!
//! Invariant: the applied index of the storage engine alone says how far the work has come, so it continues after a crash. The
//! parts of a base get the last indexes up to that of the base.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use engine_base::store::values::{COPIED_BYTES_MIN, stand_in};
use engine_base::store::{Applied, StorageEngine, StoreError, Write, WriteSet};
use engine_core::core::{is_known, machine_entry};
use engine_machine::cluster::level;
use engine_machine::machine::{ApplyError, Machine, MachineEntry, MachineOpenError, SessionLimits, split};
use raft::{ConfState, Entry};

use crate::header::{Chain, Header};
use crate::names::BaseName;
use crate::section::Row;

#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    #[error("the backup lacks entry {index} of shard {shard}")]
    Lacks { shard: u32, index: u64 },
    #[error(
        "entry {index} of shard {shard} was written by a newer version of ringkv; restore with that version"
    )]
    Newer { shard: u32, index: u64 },
    #[error("entry {index} of shard {shard} is not the split that the backup has recorded")]
    NoSplit { shard: u32, index: u64 },
    #[error(
        "entry {index} of shard {shard} needs a value that no replica could read when the shard was copied"
    )]
    NeedsLostValue { shard: u32, index: u64, base: BaseName },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Open(#[from] MachineOpenError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

/// Call order: [`Rebuild::load`] while there are [parts](Rebuild::next_parts), [`Rebuild::apply`] with each log object in
/// turn, [`Rebuild::check_end`].
pub struct Rebuild {
    pub shard: u32,
    pub chain: Chain,
    pub engine: Arc<dyn StorageEngine>,
    /// See [`Chain::legs`].
    legs: Vec<(u32, u64)>,
    applied: u64,
    limits: SessionLimits,
    machine: Option<Machine>,
}

impl Rebuild {
    /// `engine` is empty, or has what an earlier attempt with the same chain and `index` has left.
    pub fn new(
        shard: u32,
        chain: Chain,
        index: u64,
        engine: Arc<dyn StorageEngine>,
        limits: SessionLimits,
    ) -> Result<Rebuild, RebuildError> {
        let (legs, applied) = (chain.legs(shard, index).collect(), engine.applied()?.index);
        Ok(Rebuild { shard, chain, engine, legs, applied, limits, machine: None })
    }

    /// Returns the parts of the base that the next load needs: one, unless there are more parts than indexes.
    pub fn next_parts(&self) -> Option<Range<u64>> {
        let (index, parts) = (self.chain.base.index, self.chain.base.parts);
        let left = index.checked_sub(self.applied).filter(|left| *left > 0)?;
        let end = parts - (left.min(parts) - 1);
        Some(if self.applied == 0 { 0..end } else { end - 1..end })
    }

    /// Stores the rows of these parts.
    pub fn load(&mut self, rows: &[Row]) -> Result<(), RebuildError> {
        let parts = self.next_parts().expect("the base is not loaded yet");
        let index = self.chain.base.index - (self.chain.base.parts - parts.end);
        let writes: Vec<Write<'_>> = rows.iter().map(|(key, value)| Write::Put { key, value }).collect();
        let large = rows.iter().map(|(_, value)| value).filter(|value| value.len() >= COPIED_BYTES_MIN);
        let shared: Vec<Bytes> = large.cloned().collect();
        let set = WriteSet { applied: Applied { index, term: 1 }, writes: &writes, shared: &shared };
        self.engine.apply_logged(&set, &[])?;
        self.applied = index;
        Ok(())
    }

    /// Returns the legs that are not applied completely.
    fn open_legs(&self) -> &[(u32, u64)] {
        &self.legs[self.legs.partition_point(|(_, last)| *last <= self.applied)..]
    }

    /// Returns the shards whose entries it still needs.
    pub fn wanted(&self) -> impl Iterator<Item = u32> {
        self.open_legs().iter().map(|(shard, _)| *shard)
    }

    /// True if it needs nothing of the log object with this header, nor of an earlier one.
    pub fn is_past(&self, header: &Header) -> bool {
        let shard = self.wanted().next().and_then(|shard| header.shard(shard));
        // A parent has no last entry after a gap, but its child still needs the earlier ones.
        shard.is_none_or(|shard| shard.last.is_some_and(|last| last <= self.applied))
    }

    /// Applies what it needs of the entries of one log object, which are given by shard.
    pub fn apply<'a>(&mut self, entries_of: impl Fn(u32) -> &'a [Entry]) -> Result<(), RebuildError> {
        while let [(shard, last), ref later @ ..] = *self.open_legs() {
            let child = later.first().map(|(child, _)| *child);
            let wanted =
                entries_of(shard).iter().filter(|it| (self.applied + 1..=last).contains(&it.index.0));
            let mut entries = Vec::new();
            for (index, entry) in (self.applied + 1..).zip(wanted) {
                if entry.index.0 != index {
                    return Err(RebuildError::Lacks { shard, index });
                } else if !is_known(entry, level::NEWEST) {
                    return Err(RebuildError::Newer { shard, index });
                }
                entries.push(machine_entry(entry.clone(), false));
            }
            if entries.is_empty() {
                break;
            }
            let split = entries.pop_if(|entry| entry.index == last && child.is_some());
            let (base, machine) = (self.chain.base, self.machine()?);
            self.applied = match stand_in::replay(base.index, || machine.apply_logged(&entries, &[])) {
                // The seals and checksums leave no other cause.
                Err(ApplyError::StoredRecord { index, .. }) => {
                    return Err(RebuildError::NeedsLostValue { shard, index, base: base.name });
                }
                batch => batch?.applied.index,
            };
            if let Some(entry) = split {
                self.become_child(&entry, child, shard)?;
            }
        }
        Ok(())
    }

    fn become_child(
        &mut self,
        entry: &MachineEntry,
        child: Option<u32>,
        shard: u32,
    ) -> Result<(), RebuildError> {
        let (index, term) = (entry.index, entry.term);
        let plan = self.machine()?.split_by(entry).filter(|plan| Some(plan.into) == child);
        self.machine = None;
        split::found(
            &*self.engine,
            &plan.ok_or(RebuildError::NoSplit { shard, index })?,
            Applied { index, term },
        )?;
        self.applied = index;
        Ok(())
    }

    fn machine(&mut self) -> Result<&mut Machine, RebuildError> {
        let open = || Machine::open_with_limits(self.engine.clone(), ConfState::default(), self.limits);
        let machine = self.machine.take().map_or_else(open, Ok)?;
        Ok(self.machine.insert(machine))
    }

    /// Fails unless the engine has reached the cut.
    pub fn check_end(&self) -> Result<(), RebuildError> {
        self.wanted()
            .next()
            .map_or(Ok(()), |shard| Err(RebuildError::Lacks { shard, index: self.applied + 1 }))
    }
}

#[cfg(test)]
mod tests {
    use engine_base::store::MemEngine;
    use raft::{Checksum, EntryKind, Index, Term};

    use super::*;
    use crate::header::Base;
    use crate::names::BaseName;

    fn open(engine: &Arc<MemEngine>, index: u64, parts: u64, until: u64) -> Rebuild {
        let name = BaseName { sequence: 1, owner: 1, number: 1 };
        let base = Base { name, index, parts, bytes: 0, wall_ms: 0, log_bytes: 0 };
        Rebuild::new(1, Chain { base, parents: vec![] }, until, engine.clone(), SessionLimits::STANDARD)
            .unwrap()
    }

    #[test]
    fn base_ends_at_its_index_and_continues_after_each_part() {
        for (index, parts, expected) in [(9, 3, vec![(0, 1), (1, 2), (2, 3)]), (2, 4, vec![(0, 3), (3, 4)])] {
            let (engine, mut loaded) = (Arc::new(MemEngine::new()), Vec::new());
            while let Some(next) = open(&engine, index, parts, index).next_parts() {
                loaded.push((next.start, next.end));
                open(&engine, index, parts, index).load(&[]).unwrap();
            }
            assert_eq!((loaded, engine.applied().unwrap().index), (expected, index));
        }
    }

    #[test]
    fn missing_and_newer_entries_are_named() {
        let entry = |index, data: &'static [u8]| {
            let (kind, checksum) = (EntryKind::Normal, Checksum::UNKNOWN);
            Entry { term: Term(1), index: Index(index), kind, data: data.into(), checksum }
        };
        let engine = Arc::new(MemEngine::new());
        let mut rebuild = open(&engine, 5, 1, 7);
        rebuild.load(&[]).unwrap();
        let mut apply = |entries: &[Entry]| {
            rebuild.apply(|_| entries).and_then(|()| rebuild.check_end()).map_err(|error| error.to_string())
        };
        assert!(apply(&[entry(7, b"")]).unwrap_err().contains("lacks entry 6"));
        assert!(apply(&[entry(6, b"\xcf")]).unwrap_err().contains("newer version"));
        assert!(apply(&[entry(5, b""), entry(6, b"")]).unwrap_err().contains("lacks entry 7"));
        assert_eq!(apply(&[entry(7, b""), entry(8, b"")]), Ok(()));
        assert_eq!(engine.applied().unwrap().index, 7);
    }
}
