//! The state of a view, in which the open parts of committed transactions can be finished.
//!
//! At a cut, one shard may have the writes of a transaction, while another only has its part. A state machine finishes such
//! parts on top of the viewed state, and its writes stay in memory until the view ends.
//!
//! Invariant: the replica's engine is never written.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use net::keys::after;
use net::protocol::Refusal;
use raft::ConfState;
use raft::mutation::Mutation;

use crate::machine::transaction::{Open, Prepared};
use crate::machine::{Machine, ReadError};
use crate::store::values::stand_in::Beyond;
use crate::store::{
    Applied, EngineRepair, EngineValueFiles, Look, Lookup, OpenError, ReadTier, ScanPage, StateView,
    StorageEngine, StoreError, StoreStats, Write, WriteSet,
};
use crate::width::u64_of;

const ONLY_A_VIEW: &str = "a state machine only reads and writes keys";

pub(super) struct Settled {
    base: Arc<dyn StateView>,
    /// Never locked during a read of `base`, because the executor asks for its size.
    changes: Mutex<Changes>,
    /// Held while parts are finished. A client may repeat a request that is still running.
    finishing: Mutex<()>,
}

#[derive(Default)]
struct Changes {
    /// `None` for a deleted key.
    records: BTreeMap<Bytes, Option<Bytes>>,
    bytes: usize,
    applied: Option<Applied>,
}

impl Settled {
    pub fn of(base: Arc<dyn StateView>) -> Arc<Settled> {
        Arc::new(Settled { base, changes: Mutex::default(), finishing: Mutex::default() })
    }

    /// Finishes the open parts among `committed`. Returns the prepares of all decisions that the state has. May block.
    pub fn finish(
        self: &Arc<Self>,
        committed: &[Prepared],
    ) -> Result<Result<Vec<Prepared>, Refusal>, ReadError> {
        let _turn = self.finishing.lock().unwrap_or_else(PoisonError::into_inner);
        let Open { parts, decisions } = Open::load(&**self)?;
        let parts = Vec::from_iter(parts.values().filter(|part| committed.contains(&part.prepared)));
        let finish = || {
            let mut machine =
                Machine::open(self.clone(), ConfState::default()).map_err(|it| it.to_string())?;
            parts.iter().try_for_each(|part| machine.end_part(part, true).map_err(|it| it.to_string()))
        };
        if !parts.is_empty()
            && !Mutation::ViewSkipsFinish.is_active()
            && let Err(error) = finish()
        {
            return Ok(Err(Refusal::Conflict {
                why: format!("cannot finish a transaction in the view: {error}"),
            }));
        }
        Ok(Ok(decisions.values().flat_map(|decision| decision.parts.iter().copied()).collect()))
    }

    /// Returns the memory that the view keeps from being freed.
    pub fn held_bytes(&self) -> u64 {
        self.base.held_bytes() + u64_of(self.changes().bytes)
    }

    /// Returns the index of the last entry in the viewed state, if the engine knows it.
    pub fn applied_index(&self) -> Result<Option<u64>, StoreError> {
        self.base.applied_index()
    }

    /// Like [`StateView::scan_beyond`].
    pub fn scan_beyond(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
        beyond: &Beyond,
    ) -> Result<ScanPage, StoreError> {
        let mut from = Bytes::copy_from_slice(start);
        loop {
            let stored = self.base.scan_beyond(&from, end, limit, bytes_max, beyond)?;
            let changes = self.changes();
            if changes.records.is_empty() || limit == 0 {
                return Ok(stored);
            }
            let last = stored.items.last().filter(|_| stored.more);
            let until = last.map_or_else(|| Bytes::copy_from_slice(end), |(key, _)| after(key));
            let mut items = BTreeMap::from_iter(stored.items);
            for (key, record) in changes.records.range(from..).take_while(|(key, _)| **key < until) {
                match record {
                    Some(record) => items.insert(key.clone(), record.clone()),
                    None => items.remove(key),
                };
            }
            // A page without items could not be continued.
            if !items.is_empty() || !stored.more {
                let page = ScanPage::of(items.iter(), limit, bytes_max);
                return Ok(ScanPage { more: page.more || stored.more, ..page });
            }
            from = until;
        }
    }

    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StorageEngine for Settled {
    fn apply(&self, set: &WriteSet<'_>) -> Result<(), StoreError> {
        let mut changes = self.changes();
        for write in set.writes {
            let (key, record) = match *write {
                Write::Put { key, value } => (key, Some(Bytes::copy_from_slice(value))),
                Write::Delete { key } => (key, None),
                Write::DeleteRange { .. } => {
                    let detail = "a view cannot remove a range of keys".to_owned();
                    return Err(StoreError::Io { path: PathBuf::new(), detail });
                }
            };
            changes.bytes += key.len() + record.as_ref().map_or(0, Bytes::len);
            changes.records.insert(Bytes::copy_from_slice(key), record);
        }
        changes.applied = Some(set.applied);
        Ok(())
    }

    fn applied(&self) -> Result<Applied, StoreError> {
        let applied = self.changes().applied;
        let unknown =
            || StoreError::Io { path: PathBuf::new(), detail: "the view has no position".to_owned() };
        applied.map_or_else(|| Ok(Applied { index: self.applied_index()?.ok_or_else(unknown)?, term: 0 }), Ok)
    }

    fn applied_durable(&self) -> Result<Applied, StoreError> {
        Ok(Applied::default())
    }

    fn get(&self, key: &[u8], _tier: ReadTier) -> Result<Lookup, StoreError> {
        let found = self.scan(key, &after(key), 1, 0)?.items.pop();
        Ok(found.map_or(Lookup::Missing, |(_, record)| Lookup::Found(record)))
    }

    fn read_consistently(&self, read: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        read(&|key, tier| self.get(key, tier));
        Ok(())
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        self.scan_beyond(start, end, limit, bytes_max, &Beyond::None)
    }

    fn create_checkpoint(&self, _path: &Path) -> Result<Applied, StoreError> {
        unreachable!("{ONLY_A_VIEW}")
    }

    fn read_checkpoint(&self, _path: &Path, _key: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError> {
        unreachable!("{ONLY_A_VIEW}")
    }

    fn install_checkpoint(&self, _path: &Path) -> Result<Applied, OpenError> {
        unreachable!("{ONLY_A_VIEW}")
    }

    fn flush(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn destroy(&self) -> Result<(), StoreError> {
        unreachable!("{ONLY_A_VIEW}")
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        Ok(StoreStats::default())
    }
}

impl EngineValueFiles for Settled {}

impl EngineRepair for Settled {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::MemEngine;

    #[test]
    fn pages_equal_those_of_an_engine_with_the_same_writes() {
        let keys = Vec::from_iter((0..20_u8).map(|key| [key]));
        let apply = |engine: &dyn StorageEngine, index, writes: &[Write<'_>]| {
            engine.apply(&WriteSet { applied: Applied { index, term: 1 }, writes, shared: &[] }).unwrap();
        };
        let engine = MemEngine::new();
        apply(
            &engine,
            1,
            &Vec::from_iter(keys.iter().step_by(2).map(|key| Write::Put { key, value: b"old" })),
        );
        let settled = Settled::of(engine.view().unwrap().unwrap());
        let mut writes = Vec::from_iter(keys.iter().step_by(3).map(|key| Write::Put { key, value: b"new" }));
        writes.extend(keys[4..13].iter().map(|key| Write::Delete { key }));
        apply(&*settled, 2, &writes);
        apply(&engine, 2, &writes);
        for limit in 1..12 {
            let (mut items, mut from) = (Vec::new(), Bytes::new());
            loop {
                let page = settled.scan(&from, &[19], limit, usize::MAX).unwrap();
                assert!(page.items.len() <= limit);
                items.extend(page.items);
                let Some((last, _)) = items.last().filter(|_| page.more) else { break };
                from = after(last);
            }
            assert_eq!(items, engine.scan(&[], &[19], usize::MAX, usize::MAX).unwrap().items);
        }
    }
}
