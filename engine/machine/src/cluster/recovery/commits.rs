//! Transactions across shards in a recovery.
//!
//! A home deletes its decision when all shards have finished. If the replica that is left of one of them ends earlier, its part is
//! still open, and the home would call the transaction aborted. The logs of the other shards show that it has committed.

use std::collections::{BTreeMap, BTreeSet};

use net::map::ClusterMap;
use serde::{Deserialize, Serialize};

use super::{Hex, RecoveredShard, Report};

/// The parts of an attempt: a slot of each shard except the home, and the entry that has prepared its part.
pub type Parts = Vec<(u16, u64)>;

/// What the replicas of one node know about attempts, by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commits {
    /// The attempts that have certainly committed.
    pub committed: BTreeMap<Hex, Parts>,
    /// The attempts of which a log has only the step that decides. Its checks may have failed.
    pub decided: BTreeMap<Hex, Parts>,
}

impl Commits {
    /// Returns the key of the attempt with this id.
    pub fn key(id: u128) -> Hex {
        Hex(id.to_be_bytes().to_vec())
    }

    /// Joins what all nodes know.
    pub(super) fn of(reports: &[Report]) -> Commits {
        let mut all = Commits::default();
        for Report { commits, .. } in reports {
            all.committed.extend(commits.committed.clone());
            all.decided.extend(commits.decided.clone());
        }
        all
    }

    /// True if an attempt has committed with this part.
    pub fn names(&self, id: u128, part: (u16, u64)) -> bool {
        self.committed.get(&Commits::key(id)).is_some_and(|parts| parts.contains(&part))
    }

    /// Returns the number of attempts whose part in a shard comes after the end of its source. No other shard has their commands.
    pub(super) fn count_torn(&self, map: &ClusterMap, recovered: &RecoveredShard) -> usize {
        let Some(slots) = map.shard(recovered.shard).and_then(|info| info.slots) else { return 0 };
        let last = recovered.source.as_ref().map_or(0, |source| source.last.1);
        let is_lost = |(slot, index): &(u16, u64)| slots.contains(*slot) && *index > last;
        let torn = self.committed.iter().chain(&self.decided).filter(|(_, parts)| parts.iter().any(is_lost));
        BTreeSet::from_iter(torn.map(|(id, _)| id)).len()
    }
}
