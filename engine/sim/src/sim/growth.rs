//! The number of replicas, the removal of dead nodes, and automatic splits.
//!
//! While there are faults, an operator changes the settings at random, and the usual properties must hold. When the cluster has
//! recovered, it goes through each of the three under load, and the promises of each are checked.

use std::collections::BTreeMap;
use std::sync::Arc;

use net::map::{ShardInfo, SlotRange};
use net::protocol::{Assignment, ClusterOp};
use raft::mutation::Mutation;

use super::oracle::{Verdict, violated};
use super::plan::{MS, Plan, SECOND};
use super::rng::Rng;
use super::world::{Place, World, index_of};
use crate::cluster::level::GROWING_REPLICAS;
use crate::cluster::placement::{copies, voter_nodes};
use crate::cluster::replica_id::node_of;
use crate::cluster::settings::{REMOVE_AFTER, REPLICAS, SPLIT_BYTES, SPLIT_INTERVAL, Setting};
use crate::machine::command::{COMPARED_RANGE, StoredKeyBuf};
use crate::machine::survey::{ShardSize, owner_slot};
use crate::store::mem::MemEngine;
use crate::store::{Applied, StorageEngine, Write, WriteSet};
use crate::width::{u64_of, usize_of};

/// Time within which each step must be complete.
const BOUND: u64 = 120 * SECOND;
/// Time between two checks, and between two looks of a core for large shards.
const STEP: u64 = 50 * MS;
const SURVEY_PAUSE: u64 = 500 * MS;
/// Number of splits after which no more shards are surveyed while there are faults.
const SPLITS_MAX: u32 = 3;

/// Bytes by slot.
type Slots = BTreeMap<u16, u64>;

/// The state of the operator and of the surveys.
#[derive(Default)]
pub struct Growth {
    is_enabled: bool,
    /// True once the operator lets the recovered cluster split its shards.
    awaits_splits: bool,
    /// True if the splits end with a key in each shard that is larger than the limit; and its size, from then on. Only the
    /// surveys see that key, because clients cannot write one.
    gets_large_keys: bool,
    large_key_bytes: Option<u64>,
    operate_at: u64,
    /// By node and core: the time of its next look for large shards.
    survey_at: BTreeMap<(usize, usize), u64>,
    /// What the shards really had when they were surveyed.
    surveyed: Vec<(SlotRange, Slots)>,
}

impl Growth {
    /// Decides whether a seed has growth. If so, it gets five nodes, and moves that are quick enough for so many.
    pub fn draw(seed: u64, plan: &mut Plan) -> Growth {
        let is_enabled = super::Feature::Growth.is_in(seed);
        if is_enabled {
            (plan.members.joiners, plan.members.moves_max) = (5 - plan.nodes, plan.members.moves_max.max(2));
            plan.store.transfer.1 = plan.store.transfer.1.min(SECOND);
        }
        Growth { is_enabled, gets_large_keys: Rng::new(seed, "large keys").coin(), ..Growth::default() }
    }
}

/// Counts the bytes of an engine in some slots, without the code of the surveys.
fn count(engine: &dyn StorageEngine, slots: Option<SlotRange>) -> Slots {
    let page = engine.scan(&COMPARED_RANGE.0, &COMPARED_RANGE.1, usize::MAX, usize::MAX).unwrap_or_default();
    let mut bytes = Slots::new();
    for (key, value) in &page.items {
        if let Some(slot) = owner_slot(key).filter(|slot| slots.is_none_or(|slots| slots.contains(*slot))) {
            *bytes.entry(slot).or_default() += u64_of(key.len() + value.len());
        }
    }
    bytes
}

/// Returns a copy of the data of an engine, with one more key in the middle of these slots.
fn with_large_key(engine: &dyn StorageEngine, slots: SlotRange, bytes: u64) -> MemEngine {
    let page = engine.scan(&COMPARED_RANGE.0, &COMPARED_RANGE.1, usize::MAX, usize::MAX).unwrap_or_default();
    let key = StoredKeyBuf::new(0, slots.first.midpoint(slots.last), b"large");
    let value = vec![0; usize_of(bytes)];
    let mut writes = Vec::from_iter(page.items.iter().map(|(key, value)| Write::Put { key, value }));
    writes.push(Write::Put { key: key.as_bytes(), value: &value });
    let (copy, applied) = (MemEngine::new(), Applied { index: 1, term: 1 });
    copy.apply(&WriteSet { applied, writes: &writes, shared: &[] }).expect("it is in memory");
    copy
}

/// True if these bytes exceed the limit, and a split at this slot gives each half a quarter.
fn justifies(bytes: &Slots, limit: u64, at: u16) -> bool {
    let (all, lower): (u64, u64) = (bytes.values().sum(), bytes.range(..at).map(|(_, bytes)| bytes).sum());
    all > limit && 4 * lower.min(all - lower) >= all
}

impl World {
    /// Lets the operator continue and a core run a survey, when that core wakes up.
    pub(super) fn watch_growth(&mut self, place: Place) {
        if !self.growth.is_enabled {
            return;
        }
        let may_split = !self.healed && self.oracle.shards() <= self.setup.plan.shards + SPLITS_MAX;
        if !self.healed && self.now >= self.growth.operate_at {
            let rng = &mut self.streams.growth;
            self.growth.operate_at = self.now + rng.around(2 * SECOND);
            let assignment = match rng.below(4) {
                0 => Assignment::new(SPLIT_BYTES.name, rng.pick(&["off", "200B", "4KiB"])),
                1 => Assignment::new(SPLIT_INTERVAL.name, "1s"),
                _ => Assignment::new(REPLICAS, rng.between(1, 5)),
            };
            self.operate(assignment.op());
        }
        let survey_at = self.growth.survey_at.entry((place.node, place.core)).or_default();
        if self.now >= *survey_at && (may_split || self.growth.awaits_splits) {
            *survey_at = self.now + SURVEY_PAUSE;
            self.survey(place);
        }
    }

    /// Does what the driver does.
    fn survey(&mut self, place: Place) {
        let Some(core) = self.nodes[place.node].cores[place.core].running.as_mut() else { return };
        let engines = core.engines().into_iter();
        let estimates: BTreeMap<u32, u64> =
            engines.map(|(shard, engine)| (shard, count(&*engine.0, None).values().sum())).collect();
        let large = self.growth.large_key_bytes;
        let estimate = |shard: u32| estimates[&shard] + large.unwrap_or(0);
        let Some((replica, mut engine, mut survey)) = core.next_survey(estimate) else { return };
        if let Some((bytes, slots)) = large.zip(core.replica(replica.shard).and_then(|it| it.slots)) {
            engine.0 = Arc::new(with_large_key(&*engine.0, slots, bytes));
        }
        let mut size = std::iter::repeat_with(|| survey.step(&*engine.0))
            .find_map(Result::transpose)
            .and_then(Result::ok);
        self.growth.surveyed.extend(size.map(|size| (size.slots, count(&*engine.0, Some(size.slots)))));
        if Mutation::SplitUntrimmed.is_active() {
            size = size.map(|size| ShardSize { bytes: estimates[&replica.shard], ..size });
        }
        core.on_survey(replica, size);
    }

    /// Takes a recovered cluster through the steps, if this seed has growth.
    pub(super) fn grow(&mut self) -> Verdict {
        if !self.growth.is_enabled {
            return Ok(());
        }
        self.set(&SPLIT_BYTES, "off")?;
        self.cancel_leaves()?;
        self.rush();
        self.set_replicas(1)?;
        self.await_replicas(1, |_| Ok(()))?;
        // With fewer replicas, an operator may have let all but two nodes leave.
        let goal = self.newest_map().nodes.len().min(3);
        self.set_replicas(goal)?;
        self.await_replicas(goal, |world| {
            let is_pair =
                |shard: &ShardInfo| shard.plan.placed.len() == 3 && world.voters(shard.id).len() == 2;
            world.forbid("a single voter gets two more at once", is_pair)
        })?;
        self.follow_nodes()?;
        let nodes = self.running_members().len();
        if nodes > 3 {
            self.set_replicas(nodes)?;
            self.await_replicas(nodes, |_| Ok(()))?;
            self.shrink_beside_silent_node()?;
            self.remove_dead_node()?;
        }
        self.split_large_shards()?;
        self.recover()
    }

    fn cancel_leaves(&mut self) -> Verdict {
        while let Some(node) = self.newest_map().nodes.iter().find(|node| node.leaving).map(|node| node.id) {
            let stays = |world: &World| world.newest_map().node(node).is_none_or(|node| !node.leaving);
            self.demand(&ClusterOp::Leave { node, stay: true, dry_run: false }, stays)?;
        }
        Ok(())
    }

    /// Lets all nodes but one leave, and takes them back before they are removed. The replicas must return by themselves.
    fn follow_nodes(&mut self) -> Verdict {
        if self.newest_map().level < GROWING_REPLICAS {
            return Ok(());
        }
        for node in Vec::from_iter(self.newest_map().nodes.iter().skip(1).map(|node| node.id)) {
            let leaves = |world: &World| world.newest_map().node(node).is_none_or(|node| node.leaving);
            self.demand(&ClusterOp::Leave { node, stay: false, dry_run: false }.confirmed(), leaves)?;
        }
        self.forbid("one node has one replica", |shard| copies(&shard.plan) != 1)?;
        let pause = self.streams.growth.below(6 * SECOND);
        self.run_until(self.now + pause)?;
        self.cancel_leaves()?;
        self.await_replicas(self.newest_map().nodes.len().min(3), |_| Ok(()))
    }

    fn shrink_beside_silent_node(&mut self) -> Verdict {
        let node = self.crash_member();
        self.run_until(self.now + 3 * SECOND)?;
        self.set_replicas(3)?;
        let (id, end) = (self.nodes[node].id, self.now + 4 * SECOND);
        let keeps = |shard: &ShardInfo| shard.plan.placed.len() == 3 && shard.plan.placed.contains(&id);
        let check = |world: &World| world.forbid("a shard shrinks to nodes that answer", keeps);
        self.watch("time passes", |world| world.now >= end, check)?;
        self.start_node(node)?;
        self.await_replicas(3, |_| Ok(()))
    }

    fn remove_dead_node(&mut self) -> Verdict {
        self.set(&REMOVE_AFTER, "10s")?;
        let node = self.crash_member();
        let id = self.nodes[node].id;
        self.watch("a dead node is removed", |world| world.newest_map().node(id).is_none(), |_| Ok(()))?;
        self.forbid("a removed node has no vote", |shard| {
            let conf = self.conf_state(shard.id).unwrap_or_default();
            conf.voters.iter().chain(&conf.voters_outgoing).any(|voter| node_of(voter.0) == id)
        })?;
        self.nodes[node].wipe(&self.setup.plan, &mut self.streams.disk);
        self.await_replicas(3, |_| Ok(()))
    }

    fn split_large_shards(&mut self) -> Verdict {
        let limit = (self.largest_shard_bytes() * 3 / 4).max(1);
        self.set(&SPLIT_INTERVAL, "1s")?;
        self.growth.awaits_splits = true;
        self.set(&SPLIT_BYTES, &format!("{limit}B"))?;
        let check = |world: &World| {
            world.forbid("only a large shard is split, and near its middle", |shard| {
                let mut surveys =
                    world.growth.surveyed.iter().filter(|(slots, _)| shard.slots == Some(*slots));
                shard
                    .plan
                    .split
                    .is_some_and(|split| !surveys.any(|(_, bytes)| justifies(bytes, limit, split.at)))
            })
        };
        let end = self.now + 6 * SECOND;
        self.watch("time passes", |world| world.now >= end, check)?;
        self.workload.resting = true;
        let is_done = |world: &World| {
            world.newest_map().shards.iter().all(|shard| {
                let bytes = world.bytes_of(shard);
                shard.plan.pinned || !bytes.keys().any(|at| justifies(&bytes, limit, *at))
            })
        };
        self.watch("large shards are split", is_done, check)?;
        if self.growth.gets_large_keys {
            // No split can give each half a quarter now.
            self.growth.large_key_bytes = Some(4 * self.largest_shard_bytes() + limit);
            let end = self.now + 8 * SECOND;
            self.watch("time passes", |world| world.now >= end, check)?;
        }
        self.set(&SPLIT_BYTES, "off")
    }

    fn largest_shard_bytes(&self) -> u64 {
        let sizes = self.newest_map().shards.iter().map(|shard| self.bytes_of(shard).values().sum::<u64>());
        sizes.max().unwrap_or(0)
    }

    fn bytes_of(&self, shard: &ShardInfo) -> Slots {
        let leader = self.leader_of(shard.id).and_then(|node| self.replica_on(node, shard.id));
        leader.map(|replica| count(&*replica.engine, shard.slots)).unwrap_or_default()
    }

    /// Crashes a node that has a replica.
    fn crash_member(&mut self) -> usize {
        let shard = self.streams.growth.index(self.newest_map().shards.len());
        let placed = self.newest_map().shards[shard].plan.placed.clone();
        let node = index_of(*self.streams.growth.pick(&placed));
        self.crash(node);
        node
    }

    fn voters(&self, shard: u32) -> Vec<u64> {
        voter_nodes(&self.conf_state(shard).unwrap_or_default())
    }

    fn set(&mut self, setting: &Setting, value: &str) -> Verdict {
        self.demand(&Assignment::new(setting.name, value).op(), |world| {
            setting.text(world.newest_map()) == value
        })
    }

    fn set_replicas(&mut self, count: usize) -> Verdict {
        self.demand(&Assignment::new(REPLICAS, count).op(), |world| {
            let mut shards = world.newest_map().shards.iter().skip(1);
            shards.all(|shard| copies(&shard.plan) == count)
        })
    }

    /// Repeats a request until it has had its effect.
    fn demand(&mut self, op: &ClusterOp, is_done: impl Fn(&World) -> bool) -> Verdict {
        let deadline = self.now + BOUND;
        while self.now < deadline {
            self.operate(op.clone());
            self.run_until(self.now + 5 * STEP)?;
            if is_done(self) {
                return Ok(());
            }
        }
        violated("a healthy cluster follows its operator", format!("{op:?} has no effect"))
    }

    fn await_replicas(&mut self, count: usize, check: impl Fn(&World) -> Verdict) -> Verdict {
        let is_done = |world: &World| {
            let has_all = |shard: &ShardInfo| {
                world.voters(shard.id).len() == count
                    && world.conf_state(shard.id).is_some_and(|it| it.voters_outgoing.is_empty())
            };
            world.misplaced().is_none() && world.newest_map().shards.iter().all(has_all)
        };
        self.watch("all shards get their number of replicas", is_done, check)
    }

    /// Runs until the cluster has reached a state, and checks it on the way.
    fn watch(
        &mut self,
        property: &'static str,
        is_done: impl Fn(&World) -> bool,
        check: impl Fn(&World) -> Verdict,
    ) -> Verdict {
        let deadline = self.now + BOUND;
        while !is_done(self) {
            if self.now >= deadline {
                return violated(property, format!("{:?}", self.newest_map().shards));
            }
            self.run_until(self.now + STEP)?;
            check(self)?;
        }
        Ok(())
    }

    fn forbid(&self, property: &'static str, is_wrong: impl Fn(&ShardInfo) -> bool) -> Verdict {
        let wrong = self.newest_map().shards.iter().find(|shard| is_wrong(shard));
        wrong.map_or(Ok(()), |shard| violated(property, format!("{shard:?}")))
    }
}
