//! What an overloaded cluster must achieve, besides its answers.

use std::collections::{BTreeMap, VecDeque};

use super::{Overload, SETTLING, Scenario};
use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::{MS, SECOND};
use crate::sim::trace::note;
use crate::sim::world::World;

/// Time between two checks.
const STEP: u64 = 250 * MS;
/// Limit on the time in which a majority applies a committed entry.
const BACKLOG_MAX: u64 = 2 * SECOND;
/// The share of its time for which the slowest node of the fastest majority must apply writes, in percent. All of them
/// succeed, so this is the share of the capacity that clients get.
const USED_PERCENT_MIN: u64 = 80;
/// Limit on the time of a write without load, and beside the load of another shard.
const NORMAL: u64 = 250 * MS;
const BESIDE_LOAD: u64 = 500 * MS;
/// Limit on the time in which a node replays its log and catches up under the load.
const CATCH_UP_MAX: u64 = 240 * SECOND;

/// The past of a shard with load.
#[derive(Default)]
struct Past {
    /// The commit index at each check of the last [`BACKLOG_MAX`].
    committed: VecDeque<u64>,
    /// Its leaders, in order.
    leaders: Vec<usize>,
}

impl World {
    /// Checks that single writes to all shards succeed quickly.
    pub(super) fn demand_normal_latency(&mut self) -> Verdict {
        for _ in 0..8 {
            (1..=self.setup.plan.shards).try_for_each(|shard| self.probe(shard, NORMAL))?;
            self.run_until(self.now + 2 * NORMAL)?;
            self.check_waiting_writes(..)?;
        }
        Ok(())
    }

    /// Runs the load for a time in which no node crashes.
    pub(super) fn watch_load(&mut self, overload: Overload, length: u64) -> Verdict {
        let (begun, mut pasts) = (self.now, BTreeMap::<u32, Past>::new());
        // After a crash, the majority has a node that is far behind.
        let has_all = self.nodes.iter().all(|node| node.up);
        for step in 1..=length / STEP {
            self.run_until(begun + step * STEP)?;
            self.check_waiting_writes(..)?;
            let is_settled = step * STEP >= SETTLING;
            for shard in 1..=overload.hot_shards {
                let past = pasts.entry(shard).or_default();
                self.check_leader(shard, past, overload, is_settled)?;
                if has_all {
                    self.check_backlog(shard, past)?;
                }
                if is_settled && self.now - self.load.succeeded_at[&shard] > SETTLING {
                    return violated("writes continue under overload", format!("shard {shard} takes none"));
                }
            }
            if step * STEP == SETTLING {
                self.nodes.iter_mut().flat_map(|node| &mut node.cores).for_each(|slot| slot.applied_for = 0);
            }
            if is_settled && step % 4 == 0 && step < length / STEP {
                let mut others = overload.hot_shards + 1..=self.setup.plan.shards;
                others.try_for_each(|shard| self.probe(shard, BESIDE_LOAD))?;
            }
        }
        if has_all { self.check_use(overload, length - SETTLING) } else { Ok(()) }
    }

    /// Restarts a node under the load, and checks that it catches up.
    pub(super) fn demand_catch_up(&mut self, overload: Overload, node: usize) -> Verdict {
        self.crash_under_load(node);
        self.run_until(self.now + 2 * SETTLING)?;
        self.start_node(node)?;
        let begun = self.now;
        while self.now - begun < CATCH_UP_MAX {
            let due = Vec::from_iter((1..=overload.hot_shards).map(|it| (it, self.oracle.committed(it))));
            self.run_until(self.now + BACKLOG_MAX)?;
            self.check_waiting_writes(..)?;
            let applied = |shard| self.replica_on(node, shard).map_or(0, |it| it.raft.applied().0);
            if due.iter().all(|(shard, index)| applied(*shard) >= *index) {
                note!(self.now, self.nodes[node].id, 0, "caught up", ms = (self.now - begun) / MS);
                return Ok(());
            }
        }
        violated(
            "a node that returns catches up under overload",
            format!("node {} is behind", self.nodes[node].id),
        )
    }

    fn check_leader(&self, shard: u32, past: &mut Past, overload: Overload, is_settled: bool) -> Verdict {
        let Some(leader) = self.leader_of(shard) else { return Ok(()) };
        let node = &self.nodes[leader];
        if past.leaders.last() != Some(&leader) {
            if past.leaders.contains(&leader) {
                let detail = format!("node {} leads shard {shard} again", node.id);
                return violated("leaderships do not pass back and forth", detail);
            }
            past.leaders.push(leader);
        }
        if is_settled && overload.scenario != Scenario::SlowFollowers && node.cores[0].cost > overload.cost {
            return violated("a slow minority hands over", format!("node {} leads shard {shard}", node.id));
        }
        Ok(())
    }

    fn check_backlog(&self, shard: u32, past: &mut Past) -> Verdict {
        past.committed.push_back(self.oracle.committed(shard));
        if crate::width::u64_of(past.committed.len()) * STEP <= BACKLOG_MAX {
            return Ok(());
        }
        let due = past.committed.pop_front().expect("just added");
        let applied: Vec<u64> = self.replicas_of(shard).map(|replica| replica.raft.applied().0).collect();
        if 2 * applied.iter().filter(|index| **index >= due).count() > applied.len() {
            return Ok(());
        }
        let detail =
            format!("shard {shard} committed entry {due} long ago; its replicas have applied {applied:?}");
        violated("the backlog of a majority is bounded", detail)
    }

    /// Checks that the cores with load have used most of the last `length`.
    fn check_use(&self, overload: Overload, length: u64) -> Verdict {
        let cores = Vec::from_iter((1..=overload.hot_shards).map(|shard| self.nodes[0].core_of(shard)));
        let shards_of = |core: &usize| cores.iter().filter(|other| *other == core).count();
        // Clients that wait for their answers gather at the core with the most shards, and offer the others too little.
        let least = if overload.round > 0 { cores.iter().map(shards_of).max().unwrap_or(0) } else { 0 };
        for core in cores.iter().copied().filter(|core| shards_of(core) >= least) {
            let mut slots: Vec<_> = self.nodes.iter().map(|node| &node.cores[core]).collect();
            slots.sort_by_key(|slot| (slot.cost, slot.applied_for));
            let percent = 100 * slots[slots.len() / 2].applied_for / length;
            note!(self.now, 0, core, "capacity used", percent = percent);
            if percent < USED_PERCENT_MIN {
                let detail =
                    format!("core {core} of the majority has applied writes for {percent} % of the time");
                return violated("an overloaded cluster uses its capacity", detail);
            }
        }
        Ok(())
    }
}
