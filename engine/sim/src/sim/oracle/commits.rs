//! Checks the entries and the cuts of a backup against the times at which entries were committed.

use std::collections::BTreeMap;

use engine_backup::header::Cut;
use raft::Entry;

use super::{Oracle, Verdict, violated};
use crate::width::u64_of;

const INSTANT: &str = "a cut is an instant of the run";

/// The committed entries of all shards.
#[derive(Default)]
pub struct Commits {
    /// Only runs with a backup keep them.
    pub is_kept: bool,
    /// The time of the turn that is being checked.
    pub now: u64,
    /// By shard and index, each with the time of its commit. A split is also the first entry of its child.
    entries: BTreeMap<(u32, u64), (u64, Entry)>,
    /// By child: its parent, and the index of the split.
    splits: BTreeMap<u32, (u32, u64)>,
}

impl Commits {
    /// Records an entry when it is first committed. `child` is the shard that it splits off.
    pub(super) fn record(&mut self, shard: u32, entry: &Entry, child: Option<u32>) {
        self.splits.extend(child.map(|child| (child, (shard, entry.index.0))));
        if self.is_kept {
            for owner in child.into_iter().chain([shard]) {
                self.entries.insert((owner, entry.index.0), (self.now, entry.clone()));
            }
        }
    }

    pub fn count(&self) -> u64 {
        u64_of(self.entries.len())
    }

    /// Returns the index of the first split of a shard from this entry on.
    pub(crate) fn split_from(&self, shard: u32, entry: u64) -> Option<u64> {
        self.splits
            .values()
            .filter(|(parent, index)| *parent == shard && *index >= entry)
            .map(|it| it.1)
            .min()
    }

    /// Returns the index of the split that has created a shard; 0 if there was none.
    pub(crate) fn split_index(&self, shard: u32) -> u64 {
        self.splits.get(&shard).map_or(0, |(_, index)| *index)
    }

    pub(crate) fn check_entries(&self, shard: u32, entries: &[Entry]) -> Verdict {
        for entry in entries {
            let known = self.entries.get(&(shard, entry.index.0)).map(|(_, it)| (it.term, it.kind, &it.data));
            if known != Some((entry.term, entry.kind, &entry.data)) {
                let detail = format!("entry {} of shard {shard}, of term {}", entry.index, entry.term);
                return violated("a backup gets only committed entries", detail);
            }
        }
        Ok(())
    }

    /// Checks a leader's confirmation of `index`. The shard had `committed` before the request.
    pub(crate) fn check_confirmed(&self, shard: u32, index: u64, committed: u64) -> Verdict {
        if index < committed {
            return violated(
                INSTANT,
                format!("shard {shard} confirms {index}, but had committed {committed}"),
            );
        }
        Ok(())
    }

    pub(crate) fn check_cut(&self, cut: &Cut) -> Verdict {
        let committed_at = |key: (u32, u64)| self.entries.get(&key).map_or(u64::MAX, |(at, _)| *at);
        let last = cut.indexes().map(committed_at).max().unwrap_or(0);
        let next = cut.indexes().map(|(shard, index)| committed_at((shard, index + 1))).min().unwrap_or(0);
        if last == u64::MAX || last > next {
            return violated(
                INSTANT,
                format!("{cut:?} has a commit of {last} ns, and lacks one of {next} ns"),
            );
        }
        let indexes = BTreeMap::from_iter(cut.indexes());
        let has_its_shards = self.splits.iter().all(|(child, (parent, index))| {
            indexes.contains_key(child) == indexes.get(parent).is_some_and(|reached| reached >= index)
        });
        if !has_its_shards || !cut.covers_all_slots() {
            return violated(
                "a cut has each slot once",
                format!("{cut:?}, with the splits {:?}", self.splits),
            );
        }
        Ok(())
    }
}

impl Oracle {
    /// Returns the hash of a shard's state after a committed entry.
    pub(crate) fn hash_at(&self, shard: u32, index: u64) -> Option<u64> {
        self.shard(shard).reference.hash_at(index)
    }
}
