//! Decides what a start does about a replica that it has tried to open. [`start_plan`](super::start_plan) chooses these replicas.

use net::map::ClusterMap;
use wal::{StreamId, Wal};

use super::roster::Roster;
use super::start_plan::Held;
use crate::cluster::{level, replica_id};

/// The way to go on without the database of a replica.
#[derive(Debug, PartialEq, Eq)]
pub enum Remedy {
    /// The replica keeps its log, its vote and its files, and waits for a copy of the data from these members.
    AwaitCopy(Roster),
    /// The replica is sealed, and its shard gets an empty one.
    Replace,
    /// The node stops: no other node could restore the data, and no other shard could serve.
    Stop,
}

/// What a starting node knows about its cluster.
#[derive(Clone, Copy)]
pub struct Triage<'a> {
    pub node: u64,
    pub map: &'a ClusterMap,
}

impl Triage<'_> {
    /// Returns the remedy for a replica whose database is damaged.
    pub fn remedy(self, held: Held, wal: &Wal, roster: Option<Roster>) -> Remedy {
        match roster {
            _ if self.has_nothing_but(&[held.0]) => Remedy::Stop,
            Some(roster)
                if wal.contains(stream_of(held)) && self.trusts_rosters() && roster.has_others(self.node) =>
            {
                Remedy::AwaitCopy(roster)
            }
            _ => Remedy::Replace,
        }
    }

    /// True if the cluster has no other node, and no other shard with keys.
    pub fn has_nothing_but(self, shards: &[u32]) -> bool {
        self.map.nodes.len() == 1
            && self.map.shards.iter().all(|info| info.slots.is_none() || shards.contains(&info.id))
    }

    /// True if the successor of a sealed replica has no entries, and no other replica could send it any.
    pub fn is_stranded(self, successor: Held, wal: &Wal) -> bool {
        wal.last_index(stream_of(successor)) == 0
            && self.map.shard(successor.0).is_some_and(|info| info.plan.placed == [self.node])
    }

    /// True if a saved roster need not be replaced by the `actual` one of its state machine.
    pub fn is_current(self, saved: &Roster, actual: &Roster) -> bool {
        self.trusts_rosters() && saved.applied <= actual.applied && saved.members == actual.members
    }

    /// An earlier release does not keep a roster up to date. It may even have changed the members and changed them back.
    fn trusts_rosters(self) -> bool {
        self.map.level >= level::FLOOR
    }
}

/// Describes the gap between a state machine that ends at `applied` and its log, if there is one. Such a replica is damaged.
pub fn gap(wal: &Wal, held: Held, applied: u64) -> Option<String> {
    let first = wal.first_index(stream_of(held));
    (applied + 1 < first)
        .then(|| format!("the state machine ends at entry {applied}, but the log begins at entry {first}"))
}

/// Returns the stream of a replica in the log of its core.
pub fn stream_of((shard, generation): Held) -> StreamId {
    StreamId(replica_id::stream_id(shard, generation))
}

#[cfg(test)]
mod tests {
    use net::map::{NodeInfo, ShardInfo, ShardPlan, SlotRange};
    use raft::{ConfState, NodeId};
    use wal::{Recovered, StreamState, WalConfig};

    use super::*;
    use crate::store::Applied;

    const HELD: Held = (1, 0);

    /// Returns a cluster with the meta shard and `shards` others, all of them on all `nodes`.
    fn cluster(nodes: u64, shards: u32) -> ClusterMap {
        let shard = |id| ShardInfo {
            id,
            slots: (id > 0).then_some(SlotRange { first: 0, last: 0 }),
            plan: ShardPlan { placed: (1..=nodes).collect(), ..ShardPlan::default() },
            ..ShardInfo::default()
        };
        ClusterMap {
            nodes: (1..=nodes).map(|id| NodeInfo { id, ..NodeInfo::default() }).collect(),
            shards: (0..=shards).map(shard).collect(),
            level: level::FLOOR,
            ..ClusterMap::default()
        }
    }

    fn on(map: &ClusterMap) -> Triage<'_> {
        Triage { node: 1, map }
    }

    fn roster(index: u64, nodes: &[u64]) -> Roster {
        let voters = nodes.iter().map(|node| NodeId(replica_id::raft_id(*node, 0))).collect();
        Roster { applied: Applied { index, term: 1 }, members: ConfState { voters, ..ConfState::default() } }
    }

    /// Returns a log in which the stream of [`HELD`] begins after this entry.
    fn log_after(index: u64) -> Wal {
        let mut wal = Wal::new(WalConfig::new(1, 0), Recovered::empty(1));
        wal.set_state(stream_of(HELD), StreamState::default());
        if index > 0 {
            wal.reset(stream_of(HELD), index, 1);
        }
        wal
    }

    #[test]
    fn replica_awaits_a_copy_only_with_its_log_and_other_members() {
        let (map, wal, group) = (cluster(3, 2), log_after(5), || roster(5, &[1, 2, 3]));
        assert_eq!(on(&map).remedy(HELD, &wal, Some(group())), Remedy::AwaitCopy(group()));
        assert_eq!(on(&map).remedy(HELD, &wal, None), Remedy::Replace);
        assert_eq!(on(&map).remedy(HELD, &wal, Some(roster(5, &[1]))), Remedy::Replace);
        assert_eq!(on(&map).remedy((2, 0), &wal, Some(group())), Remedy::Replace, "it has no log");
        let earlier = ClusterMap { level: level::Level(7), ..map };
        assert_eq!(on(&earlier).remedy(HELD, &wal, Some(group())), Remedy::Replace);
    }

    #[test]
    fn single_node_stops_only_without_any_shard_with_keys() {
        let remedy = |nodes, shards, held| on(&cluster(nodes, shards)).remedy(held, &log_after(5), None);
        assert_eq!(remedy(1, 1, HELD), Remedy::Stop);
        assert_eq!(remedy(1, 1, (0, 0)), Remedy::Replace, "the meta shard has no keys");
        assert_eq!(remedy(1, 2, HELD), Remedy::Replace);
        assert_eq!(remedy(2, 1, HELD), Remedy::Replace);
        assert!(on(&cluster(1, 2)).has_nothing_but(&[1, 2]));
    }

    #[test]
    fn empty_successor_is_stranded_without_other_replicas() {
        let is_stranded = |nodes, last| on(&cluster(nodes, 2)).is_stranded(HELD, &log_after(last));
        assert_eq!([is_stranded(1, 0), is_stranded(1, 5), is_stranded(3, 0)], [true, false, false]);
    }

    #[test]
    fn roster_is_current_with_the_same_members_and_no_later_entry() {
        let (map, actual) = (cluster(3, 1), roster(5, &[1, 2]));
        let saved = [roster(4, &[1, 2]), roster(5, &[1, 2]), roster(6, &[1, 2]), roster(4, &[1])];
        assert_eq!(saved.map(|saved| on(&map).is_current(&saved, &actual)), [true, true, false, false]);
        assert!(!on(&ClusterMap { level: level::Level(7), ..map }).is_current(&actual, &actual));
    }

    #[test]
    fn log_must_continue_the_state_machine() {
        assert_eq!(
            [4, 5, 9].map(|applied| gap(&log_after(5), HELD, applied).is_some()),
            [true, false, false]
        );
        assert_eq!(gap(&log_after(0), HELD, 0), None);
    }
}
