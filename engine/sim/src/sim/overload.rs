//! Runs in which clients offer several times the writes that the cluster can apply. Nothing else fails, except in
//! [`Scenario::Crash`] and [`Scenario::Rebuild`], and at the end of [`Scenario::Equal`]. A write takes milliseconds to apply, so such a run needs no more events than any other.
//!
//! Other runs have a **surge** of such a load among their faults. Only the usual properties are demanded of those.
//!
//! `clients` sends the load and checks each answer; `demands` and `redundancy` watch the cluster.

mod clients;
mod demands;
mod redundancy;

use super::Feature;
use super::oracle::Verdict;
use super::plan::{FullDisks, MS, Plan, SECOND};
use super::rng::Rng;
use super::trace::note;
use super::world::World;
use crate::cluster::level;
use crate::machine::SessionLimits;
use clients::Writes;
pub use clients::{CONNECTION, Clients, Step};

/// Duration of a surge.
const SURGE: u64 = 6 * SECOND;
/// Shortest duration of the load. A leadership that passes back and forth needs about ten seconds for that.
const LENGTH_MIN: u64 = 30 * SECOND;
/// Time that a cluster has to adapt: to the load, to a crash, and to the end of the load.
const SETTLING: u64 = 5 * SECOND;
/// The speed of a slow node, in percent.
const SLOW_PERCENT: u64 = 30;
/// The approximate work of a write.
const WRITE_WORK: u64 = 25_000;

/// The nodes that become slow when the load begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// All except the leader of shard 1.
    SlowFollowers,
    /// A minority, with the leader of shard 1.
    SlowMinority,
    /// The same. Later a fast node crashes, so the majority needs a node that is far behind.
    Crash,
    /// None. At the end a node restarts, and must catch up under the load.
    Equal,
    /// None. A node restarts, and later loses its disks.
    Rebuild,
}

/// The parameters of such a run.
#[derive(Clone, Copy, Debug)]
pub struct Overload {
    scenario: Scenario,
    /// The cost of a fast node.
    cost: u64,
    /// The time that an entry takes on a follower, relative to that on a leader.
    pub follower_percent: u64,
    /// The shards from 1 to this one get the load.
    hot_shards: u32,
    /// The time that a fast core needs for one write of each client that waits for its answer. With 0, clients do not wait.
    round: u64,
    writes: Writes,
}

impl Overload {
    /// Returns the parameters if the seed has such a run, and removes the faults from its plan.
    pub fn draw(seed: u64, plan: &mut Plan) -> Option<Overload> {
        if !Feature::Overload.is_in(seed) {
            return None;
        }
        let rng = &mut Rng::new(seed, "overload");
        let overload = Overload::of(rng, plan);
        remove_faults(plan);
        if overload.scenario == Scenario::Rebuild {
            redundancy::shorten_logs(plan);
        }
        plan.nodes = *rng.pick(&[3, 3, 3, 5]);
        Some(overload)
    }

    /// Returns the parameters of the seed's surge, if it has one.
    pub(crate) fn draw_surge(seed: u64, plan: &Plan) -> Option<Overload> {
        Feature::Surge.is_in(seed).then(|| Overload::of(&mut Rng::new(seed, "surge"), plan))
    }

    fn of(rng: &mut Rng, plan: &Plan) -> Overload {
        use Scenario::{Crash, Equal, Rebuild, SlowFollowers, SlowMinority};
        let scenario = *rng.pick(&[Equal, SlowFollowers, SlowMinority, Crash, Rebuild]);
        Overload {
            scenario,
            cost: rng.between(200, 400),
            follower_percent: if scenario == Equal { *rng.pick(&[100, 150]) } else { 100 },
            hot_shards: *rng.pick(&[1, plan.shards, plan.shards]),
            round: *rng.pick(&[0, 0, 500 * MS, 4 * SECOND]),
            writes: *rng.pick(&[
                Writes::Programs,
                Writes::Programs,
                Writes::Puts,
                Writes::Scripts,
                Writes::Mixed,
            ]),
        }
    }
}

/// Removes the faults that a repair does not end, and the tiny limits that would stop a load before admission control does.
pub(super) fn remove_faults(plan: &mut Plan) {
    (plan.length, plan.replicas, plan.upgrades, plan.impatience) = (plan.length.max(LENGTH_MIN), 0, false, 0);
    (plan.network.loss, plan.network.duplicate, plan.network.late, plan.network.confused) = (0, 0, 0, 0);
    (plan.time.skew_ms, plan.members.joiners, plan.members.replace_after) = (0, 0, 0);
    (plan.store.apply, plan.disk.stay_full) = ((10_000, 100_000), FullDisks::None);
    (plan.store.snapshot_interval, plan.store.snapshot_bytes, plan.store.values.replay_bytes) = (0, 0, 0);
    (plan.log_bytes_max, plan.wal_retain_bytes) = (16 << 20, 64 << 20);
    (plan.wal.segment_bytes, plan.wal.batch_bytes_max, plan.wal.cache_bytes_max) =
        (128 << 10, 24 << 10, 1 << 20);
    plan.sessions.limits = SessionLimits::STANDARD;
    // The load is measured in writes of a known work.
    (plan.workload.updates, plan.store.values.cold_keys) = (0, 0);
    plan.raft = raft::Config::new(plan.raft.id);
}

impl World {
    /// Runs until the end of the seed's surge, if it has one.
    pub(super) fn surge(&mut self) -> Verdict {
        let Some(surge) = self.load.surge else { return Ok(()) };
        let length = self.setup.plan.length;
        let start = self.streams.costs.below(length.saturating_sub(SURGE).max(1));
        self.run_until(start)?;
        self.nodes.iter_mut().flat_map(|node| &mut node.cores).for_each(|slot| slot.cost = surge.cost);
        self.begin_load(surge);
        self.run_until(length.min(start + SURGE))?;
        self.end_load();
        self.nodes.iter_mut().flat_map(|node| &mut node.cores).for_each(|slot| slot.cost = 1);
        Ok(())
    }

    /// Runs the load, with a few single writes before and after it.
    pub(super) fn overload(&mut self, overload: Overload) -> Verdict {
        self.run_until(SETTLING)?;
        let is_old =
            |world: &World| (world.newest_map().level < level::NEWEST).then(|| "old level".to_owned());
        self.run_until_solved(2 * SETTLING, 250 * MS, "a new cluster starts", is_old)?;
        self.nodes.iter_mut().flat_map(|node| &mut node.cores).for_each(|slot| slot.cost = overload.cost);
        self.demand_normal_latency()?;

        let (first, count) = (self.leader_of(1).expect("it has just answered"), self.nodes.len());
        let slow = match overload.scenario {
            Scenario::Equal | Scenario::Rebuild => 0..0,
            Scenario::SlowFollowers => 1..count,
            Scenario::SlowMinority | Scenario::Crash => 0..count / 2,
        };
        for place in slow.clone() {
            let node = &mut self.nodes[(first + place) % count];
            node.cores.iter_mut().for_each(|slot| slot.cost = overload.cost * 100 / SLOW_PERCENT);
            note!(self.now, node.id, 0, "slow node");
        }
        self.begin_load(overload);
        let length = self.setup.plan.length;
        if overload.scenario == Scenario::Crash {
            self.watch_load(overload, length / 2)?;
            let fast = (first + slow.end + self.streams.costs.index(count - slow.end)) % count;
            self.crash_under_load(fast);
            self.watch_load(overload, length / 2)?;
        } else if overload.scenario == Scenario::Rebuild {
            self.demand_redundancy(overload, first)?;
        } else {
            self.watch_load(overload, length)?;
        }
        if overload.scenario == Scenario::Equal {
            self.demand_catch_up(overload, first)?;
        }
        self.end_load();
        self.run_until(self.now + SETTLING)?;
        self.demand_normal_latency()
    }
}
