//! A cluster under load must regain its redundancy at the least cost: a node that returns needs no snapshot, and one with
//! empty disks needs one per shard. The logs are far too short for either, so only the history helps.

use super::{Overload, SETTLING};
use crate::sim::oracle::{Verdict, violated};
use crate::sim::plan::{Plan, SECOND};
use crate::sim::world::World;

/// Limit on the time in which a node with empty disks becomes a voter of all shards.
const REBUILD_MAX: u64 = 180 * SECOND;
const CHEAP: &str = "a repair costs what was lost";

/// Makes the logs short, and snapshots slow.
pub(super) fn shorten_logs(plan: &mut Plan) {
    (plan.log_bytes_max, plan.wal_retain_bytes) = (8 << 10, 1 << 20);
    plan.store.transfer = (4 * SECOND, 8 * SECOND);
}

impl World {
    pub(super) fn demand_redundancy(&mut self, overload: Overload, node: usize) -> Verdict {
        self.run_until(self.now + SETTLING)?;
        // The shards count as large, so that the log is always cheaper.
        self.set_data_bytes(1 << 30);
        self.demand_catch_up(overload, node)?;
        self.demand_snapshots_max(0)?;

        // Now only a transfer is a reason to keep the log.
        self.set_data_bytes(0);
        self.crash_under_load(node);
        self.wipe(node);
        // The new machine is either as slow as the others, or far faster.
        if overload.cost.is_multiple_of(2) {
            self.nodes[node].cores.iter_mut().for_each(|slot| slot.cost = overload.cost);
        }
        self.start_node(node)?;
        let (deadline, shards) = (self.now + REBUILD_MAX, self.setup.plan.shards);
        while !(0..=shards).all(|shard| self.replica_on(node, shard).is_some_and(|it| it.members.is_voter()))
        {
            if self.now >= deadline {
                return violated(
                    "a new replica catches up under load",
                    format!("node {}", self.nodes[node].id),
                );
            }
            self.run_until(self.now + SECOND)?;
            self.check_waiting_writes(..)?;
            self.demand_snapshots_max(u64::from(shards) + 1)?;
        }
        Ok(())
    }

    fn set_data_bytes(&mut self, bytes: u64) {
        for core in
            self.nodes.iter_mut().flat_map(|node| &mut node.cores).filter_map(|slot| slot.running.as_mut())
        {
            core.history_mut().data_bytes =
                (0..=self.setup.plan.shards).map(|shard| (shard, bytes)).collect();
        }
    }

    fn demand_snapshots_max(&self, count: u64) -> Verdict {
        match self.counts.snapshots_installed {
            installed if installed > count => {
                violated(CHEAP, format!("{installed} snapshots instead of {count}"))
            }
            _ => Ok(()),
        }
    }
}
