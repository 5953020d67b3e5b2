//! The shards as one core knows them: its own replicas, and the leaders of all shards.
//!
//! Two lists name replicas that need attention, so that thousands of idle ones cost nothing: the touched ones have
//! work for the end of the turn, the awake ones get ticks.
//!
//! Invariant: a replica that is not awake is dormant in Raft, and nothing in it waits for time to pass.

use std::collections::VecDeque;
use std::ops::Range;

use net::map::ClusterMap;
use raft::{Index, Nanos};

use super::replica::{Replica, ReplicaId};
use crate::width::usize_of;

/// Time between two membership checks of hibernating followers.
const HIBERNATING_PAUSE: Nanos = Nanos::from_millis(5_000);

/// All shards, and this core's replicas of them.
#[derive(Default)]
pub(crate) struct Shards {
    /// By shard number.
    shards: Vec<Shard>,
    /// Touched shards, each once.
    touched: VecDeque<u32>,
    /// Shards whose replicas are awake, each once.
    awake: Vec<u32>,
    /// Time of the next membership check of hibernating followers.
    check_hibernating_at: Nanos,
}

#[derive(Default)]
struct Shard {
    /// `None` if this core does not host the shard.
    replica: Option<Replica>,
    is_touched: bool,
    /// The leading node, as far as this core's replica or a sibling core knows; 0: none.
    leader: u64,
    /// Number of consecutive checks that found the preferred leader, on another node, healthy.
    healthy_checks: u32,
}

impl Shards {
    pub fn new(count: usize) -> Shards {
        let mut shards = Shards::default();
        shards.grow_to(count);
        shards
    }

    /// Makes room for this many shards.
    pub(crate) fn grow_to(&mut self, count: usize) {
        if self.shards.len() < count {
            self.shards.resize_with(count, Shard::default);
        }
    }

    /// Returns the numbers of all known shards.
    pub fn numbers(&self) -> Range<u32> {
        0..u32::try_from(self.shards.len()).expect("shards are numbered in 20 bits")
    }

    /// Returns this core's replicas, by shard number.
    pub fn hosted(&self) -> impl Iterator<Item = &Replica> {
        self.shards.iter().filter_map(|shard| shard.replica.as_ref())
    }

    pub(crate) fn hosted_mut(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.shards.iter_mut().filter_map(|shard| shard.replica.as_mut())
    }

    /// Returns the shards whose replicas here meet a condition. The caller may change the replicas while it goes
    /// through the list.
    pub fn matching(&self, is_wanted: impl Fn(&Replica) -> bool) -> Vec<u32> {
        self.hosted().filter(|replica| is_wanted(replica)).map(|replica| replica.id.shard).collect()
    }

    /// Returns the shards whose replicas lead their group.
    pub fn led(&self) -> Vec<u32> {
        self.matching(|replica| replica.raft.is_leader())
    }

    /// Returns the shards whose replicas are awake, in the order in which they woke.
    pub(crate) fn awake(&self) -> Vec<u32> {
        self.awake.clone()
    }

    /// Returns this core's replica of a shard, if it has one.
    pub fn get(&self, shard: u32) -> Option<&Replica> {
        self.shards.get(usize_of(shard))?.replica.as_ref()
    }

    pub fn get_mut(&mut self, shard: u32) -> Option<&mut Replica> {
        self.shards.get_mut(usize_of(shard))?.replica.as_mut()
    }

    /// Returns this core's replica of a shard that it hosts.
    pub fn replica(&self, shard: u32) -> &Replica {
        self.get(shard).expect("the shard is hosted by this core")
    }

    pub(crate) fn replica_mut(&mut self, shard: u32) -> &mut Replica {
        self.get_mut(shard).expect("the shard is hosted by this core")
    }

    /// Returns a replica, unless it was removed or replaced in the meantime.
    pub fn current(&self, id: ReplicaId) -> Option<&Replica> {
        self.get(id.shard).filter(|replica| replica.id == id)
    }

    pub(crate) fn current_mut(&mut self, id: ReplicaId) -> Option<&mut Replica> {
        self.get_mut(id.shard).filter(|replica| replica.id == id)
    }

    /// Handles the durable position of a state machine.
    pub fn on_durable(&mut self, id: ReplicaId, index: Index, now: Nanos) {
        if let Some(replica) = self.current_mut(id) {
            replica.on_durable(index, now);
        }
    }

    /// Adds a replica, which hibernates.
    pub fn insert(&mut self, replica: Replica) {
        let shard = usize_of(replica.id.shard);
        assert!(self.shards[shard].replica.is_none(), "a core has one replica of shard {shard}");
        self.shards[shard].replica = Some(replica);
    }

    pub fn remove(&mut self, shard: u32) -> Option<Replica> {
        let replica = self.shards.get_mut(usize_of(shard))?.replica.take()?;
        self.awake.retain(|awake| *awake != shard);
        Some(replica)
    }

    /// Wakes a replica, if this core has one and it hibernates.
    pub fn wake(&mut self, shard: u32, now: Nanos) {
        if let Some(replica) = self.get_mut(shard) {
            replica.raft.wake();
            self.note_awake(shard, now);
        }
    }

    /// Wakes a replica, and marks it as having work for the end of the turn.
    pub fn activate(&mut self, shard: u32, now: Nanos) {
        self.wake(shard, now);
        self.touch(shard);
    }

    /// Touches a replica after an event that may have woken Raft.
    pub(crate) fn note_activity(&mut self, shard: u32, now: Nanos) {
        self.note_awake(shard, now);
        self.touch(shard);
    }

    /// Gives a replica ticks again if Raft woke because of an event.
    pub(crate) fn note_awake(&mut self, shard: u32, now: Nanos) {
        let Some(replica) = self.get_mut(shard) else { return };
        if !replica.is_awake && !replica.raft.is_dormant() {
            replica.is_awake = true;
            replica.active_at = now;
            self.awake.push(shard);
            self.touch(shard);
        }
    }

    /// Stops the ticks of the replicas that may hibernate.
    pub(crate) fn stop_idle_ticks(&mut self) {
        let Shards { shards, awake, .. } = self;
        awake.retain(|shard| {
            let replica = shards[usize_of(*shard)].replica.as_mut().expect("an awake replica exists");
            replica.is_awake = !(replica.raft.is_dormant() && replica.is_quiet());
            replica.is_awake
        });
    }

    /// Returns the hibernating followers if it is time for them to check whether they are still members.
    pub(crate) fn hibernating_to_check(&mut self, now: Nanos) -> Vec<u32> {
        if now < self.check_hibernating_at {
            return Vec::new();
        }
        self.check_hibernating_at = now.saturating_add(HIBERNATING_PAUSE);
        self.matching(|replica| !replica.is_awake && !replica.raft.is_leader())
    }

    /// Returns the node that leads a shard, as far as this core knows.
    pub fn leader(&self, shard: u32) -> Option<u64> {
        self.shards.get(usize_of(shard)).map(|shard| shard.leader).filter(|leader| *leader != 0)
    }

    /// Returns a copy of the map with the leaders that this core knows.
    pub(crate) fn with_leaders(&self, map: &ClusterMap) -> ClusterMap {
        let mut map = map.clone();
        for shard in &mut map.shards {
            // The last known leader may have been removed from the group.
            shard.leader = self.leader(shard.id).filter(|node| shard.replica_on(*node).is_some());
        }
        // Released clients wait for ever for a shard without replicas, and take no other map of the same epoch.
        for shard in self.numbers() {
            if let Some(info) = map.shard(shard).filter(|info| info.replicas.is_empty()) {
                let placed = info.plan.placed.clone();
                super::groups::membership::list_replicas(&mut map, shard, &placed);
            }
        }
        map
    }

    /// Notes the node that leads a shard; 0: none.
    pub fn set_leader(&mut self, shard: u32, leader: u64) {
        self.shards[usize_of(shard)].leader = leader;
    }

    /// Returns the shard's count of checks that found its preferred leader healthy.
    pub(crate) fn healthy_checks(&mut self, shard: u32) -> &mut u32 {
        &mut self.shards[usize_of(shard)].healthy_checks
    }

    /// Marks a replica as having work for the end of the turn.
    pub fn touch(&mut self, shard: u32) {
        let is_touched = &mut self.shards[usize_of(shard)].is_touched;
        if !std::mem::replace(is_touched, true) {
            self.touched.push_back(shard);
        }
    }

    pub(crate) fn is_any_touched(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Removes the first shard from the list of touched ones.
    pub(crate) fn pop_touched(&mut self) -> Option<u32> {
        let shard = self.touched.pop_front()?;
        self.shards[usize_of(shard)].is_touched = false;
        Some(shard)
    }

    #[cfg(feature = "sim")]
    pub fn check_invariants(&self) {
        let is_set = |list: &[u32], is_listed: fn(&Shard) -> bool| {
            let mut sorted = list.to_vec();
            sorted.sort_unstable();
            self.numbers().filter(|shard| is_listed(&self.shards[usize_of(*shard)])).eq(sorted)
        };
        let (touched, is_awake) = (Vec::from_iter(self.touched.clone()), |it: &Shard| {
            it.replica.as_ref().is_some_and(|it| it.is_awake)
        });
        assert!(is_set(&touched, |it| it.is_touched), "each touched shard is listed once");
        assert!(is_set(&self.awake, is_awake), "each awake replica is listed once");
        for shard in self.numbers() {
            assert!(
                self.get(shard).is_none_or(|it| it.id.shard == shard),
                "a replica lies at its shard's number"
            );
        }
    }
}
