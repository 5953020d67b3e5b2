//! Clusters of up to 30 nodes of 32 cores, without faults, whose work takes the time that `hardware` gives it. They show how the rate
//! of small writes, and the time of a repair, follow the size of a cluster. The checkers run as in any other run.

pub(super) mod hardware;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use net::map::{ClusterMap, ReplicaInfo, ShardInfo};
use net::protocol::{AdminOp, Answer, Op, Reply, Request};
use net::slot::slot_of;
use net::types::RequestId;
use raft::Nanos;
use raft::testing::checker::Violation;
use wal::disk::sim::SimConfig;

use super::node::Node;
use super::oracle::{Verdict, violated};
use super::perform::Task;
use super::plan::{MS, Plan, SECOND};
use super::requests::put_op;
use super::world::{Place, World, index_of};
use super::{Feature, overload, trace};
use crate::cluster::{level, placement};
use crate::core::ConnectionId;
use crate::store::StorageEngine;
use crate::width::{u64_of, usize_of};
use hardware::{DISK_LATENCY, Devices, LINK_DELAY};

/// The connection of all clients.
pub(super) const CONNECTION: ConnectionId = ConnectionId(u64::MAX - 10);
/// The writes that the clients keep in flight for each core, and their keys.
const IN_FLIGHT: usize = 512;
const KEYS: u64 = 2_048;
/// The times before a measurement, and of one.
const WARM_UP: u64 = 3 * MS;
const MEASURED: u64 = 7 * MS;
/// The replicas of each node in a repair, and the time that one takes at a node's default rate for snapshots.
const REPLICAS: u64 = 72;
const TRANSFER: u64 = 10 * SECOND;
/// The interval at which transfers and the state of the cluster are looked at.
const STEP: u64 = 100 * MS;

/// The state of such a run.
#[derive(Default)]
pub(super) struct Scale {
    pub devices: Vec<Devices>,
    /// By shard: the node of its leader, a hash tag, and the number of its requests.
    shards: Vec<(usize, String, u64)>,
    written: u64,
    /// The snapshots on their way, with their receivers and the time that remains at the full rate. Empty shards take none.
    transfers: Option<Vec<(Place, usize, u64, Task)>>,
}

/// The result of [`small_writes`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Rate {
    pub writes_per_s: u64,
    /// The synced writes of the logs for a thousand of them, on all nodes together.
    pub log_writes_per_thousand: u64,
}

/// Returns the rate of writes of 16 bytes with three replicas, and a shard for each core.
pub fn small_writes(nodes: u64, cores: u32) -> Result<Rate, Violation> {
    let shards = u32::try_from(nodes).expect("few nodes") * cores;
    let mut world = World::at_scale(nodes, cores, shards, in_place)?;
    let client = |info: &ShardInfo| {
        let fits = |tag: &String| info.slots.is_none_or(|slots| slots.contains(slot_of(tag.as_bytes())));
        let tag =
            (0..).map(|number: u32| format!("{{{number}}}")).find(fits).expect("the numbers do not end");
        (index_of(info.plan.placed[0]), tag, 0)
    };
    world.scale_mut().shards = world.newest_map().shards.iter().map(client).collect();
    (0..IN_FLIGHT).for_each(|_| (1..=shards).for_each(|shard| world.send_put(shard)));
    let mut counts_after = |time: u64| -> Result<[u64; 2], Violation> {
        world.run_until(world.now + time)?;
        let log_writes =
            world.nodes.iter().flat_map(Node::running).map(|core| core.counters().wal_batches).sum();
        Ok([world.scale_mut().written, log_writes])
    };
    let (before, after) = (counts_after(WARM_UP)?, counts_after(MEASURED)?);
    let [writes, log_writes] = [0, 1].map(|count| after[count] - before[count]);
    Ok(Rate {
        writes_per_s: writes * SECOND / MEASURED,
        log_writes_per_thousand: 1_000 * log_writes / writes.max(1),
    })
}

/// Returns the time in which the others get all replicas of a lost node, from the moment at which they give it up. Each node has
/// `REPLICAS` of 1 GB, and sends and receives 100 MB/s.
pub fn repair(nodes: u64) -> Result<Duration, Violation> {
    let mut world =
        World::at_scale(nodes, 1, u32::try_from(nodes * REPLICAS / 3).expect("few shards"), |map| map)?;
    // Without their first entries, the shards need snapshots.
    for engine in world.nodes.iter().flat_map(Node::open_engines) {
        engine.flush().expect("a simulated engine always can");
    }
    for shard in 1..u32::try_from(world.setup.map.shards.len()).expect("few shards") {
        let node = world.leader_of(shard).expect("the cluster is at rest");
        world.send_at_scale(node, shard, RequestId(0), Op::Admin(AdminOp::Compact));
    }
    world.run_until(world.now + 5 * SECOND)?;
    let (lost, begun) = (nodes, world.now + world.setup.plan.members.replace_after);
    world.scale_mut().transfers = Some(Vec::new());
    world.crash(index_of(lost));
    let is_on_lost =
        |world: &World| world.newest_map().shards.iter().any(|it| it.plan.placed.contains(&lost));
    while is_on_lost(&world) || world.unrest().is_some() {
        if world.now > begun + 2 * REPLICAS * TRANSFER {
            violated("a lost node is replaced", world.unrest().unwrap_or_default())?;
        }
        world.advance_transfers();
        world.run_until(world.now + STEP)?;
    }
    if world.counts.snapshots_installed < REPLICAS - 1 {
        violated("each lost replica takes a snapshot", format!("{:?}", world.counts))?;
    }
    Ok(Duration::from_nanos(world.now - begun))
}

/// Founds each shard where the controller would move it. To simulate these moves on a thousand cores would take many minutes.
fn in_place(mut map: ClusterMap) -> ClusterMap {
    let goal = placement::planned(&placement::scattered(&map), |_| true);
    for (shard, placed) in map.shards.iter_mut().zip(goal) {
        let (founders, core) = (Vec::from_iter(BTreeSet::from_iter(placed.clone())), shard.replicas[0].core);
        shard.replicas = founders.iter().map(|node| ReplicaInfo { node: *node, core }).collect();
        (shard.plan.founders, shard.plan.placed) = (founders, placed);
    }
    map
}

fn plan(seed: u64, nodes: u64, cores: u32, shards: u32) -> Plan {
    let mut plan = Plan::new(seed, 100_000 * SECOND);
    overload::remove_faults(&mut plan);
    (plan.nodes, plan.cores, plan.shards, plan.replicas, plan.hibernate) = (nodes, cores, shards, 3, true);
    (plan.members.replace_after, plan.members.moves_max, plan.time.drift_ppm) = (10 * SECOND, 2, 0);
    (plan.network.delay, plan.network.encode) = ((LINK_DELAY, LINK_DELAY), false);
    plan.disk.speed =
        SimConfig { latency_min_ns: DISK_LATENCY, latency_max_ns: DISK_LATENCY, bytes_max: None };
    (plan.store.apply, plan.store.transfer, plan.store.flush, plan.store.cold) = ((0, 0), (MS, MS), 0, 0);
    (plan.store.values.store, plan.workload.bursts) = (0, 0);
    let sizes = wal::WalConfig { segment_bytes: 512 << 10, batch_bytes_max: 256 << 10, ..plan.wal };
    plan.wal = wal::WalConfig { payload_bytes_max: 256 << 10, inflight_max: 4, pool_max: 2, ..sizes };
    plan
}

impl World {
    /// Starts a cluster, and waits until its shards are in their places.
    fn at_scale(
        nodes: u64,
        cores: u32,
        shards: u32,
        change: fn(ClusterMap) -> ClusterMap,
    ) -> Result<World, Violation> {
        let seed = Feature::plain_seed();
        trace::begin(seed, "tools/sim --scale".to_owned(), false);
        let mut world = World::with_map(seed, plan(seed, nodes, cores, shards), change);
        let map = Arc::new(world.setup.map.clone());
        world.nodes.iter_mut().for_each(|node| node.map = Some(map.clone()));
        world.setup.scale =
            Some(Scale { devices: vec![Devices::default(); usize_of(nodes)], ..Scale::default() });
        world.healed = true;
        world.nodes.iter_mut().flat_map(|node| &mut node.cores).for_each(|slot| slot.cost = 0);
        (0..usize_of(nodes)).try_for_each(|node| world.start_node(node))?;
        // The controller runs several times per second.
        let mut epoch = 0;
        while std::mem::replace(&mut epoch, world.newest_map().epoch) != epoch {
            world.run_until(world.now + SECOND)?;
            world.run_until_solved(600 * SECOND, STEP, "a new cluster starts", World::unrest)?;
        }
        Ok(world)
    }

    fn scale_mut(&mut self) -> &mut Scale {
        self.setup.scale.as_mut().expect("only such a run has these events")
    }

    /// Returns a shard whose members or leader differ from its placement.
    fn unrest(&self) -> Option<String> {
        let map = self.newest_map();
        let is_settled = |shard: &&ShardInfo| {
            let leader =
                self.replica_on(index_of(shard.plan.placed[0]), shard.id).filter(|it| it.raft.is_leader());
            let conf = leader.map(|leader| leader.raft.conf_state()).unwrap_or_default();
            let voters = placement::voter_nodes(&conf);
            conf.learners.is_empty()
                && voters.len() == 3
                && shard.plan.placed.iter().all(|node| voters.contains(node))
        };
        let moving = map.shards.iter().find(|shard| !is_settled(shard) || map.level < level::NEWEST)?;
        Some(format!(
            "shard {} is not on the nodes {:?}, or not led by the first",
            moving.id, moving.plan.placed
        ))
    }

    fn send_put(&mut self, shard: u32) {
        let (node, tag, count) = &mut self.scale_mut().shards[usize_of(shard)];
        *count += 1;
        let (node, id, key) =
            (*node, RequestId(*count << 16 | u64::from(shard)), format!("{tag}{:08}", *count % KEYS));
        self.send_at_scale(node, shard, id, put_op(key.into(), Bytes::from_static(&[7; 16])));
    }

    fn send_at_scale(&mut self, node: usize, shard: u32, id: RequestId, op: Op) {
        self.send_request(
            2 * LINK_DELAY,
            node,
            CONNECTION,
            Request { id, shard, epoch: 0, namespace: 0, op },
        );
    }

    /// Counts a write, and sends the next one.
    pub(super) fn on_scale_reply(&mut self, reply: &Reply) -> Verdict {
        match &reply.result {
            Err(refusal) => {
                return violated("a cluster without faults takes all requests", refusal.to_string());
            }
            Ok(Answer::AdminAccepted(_)) => return Ok(()),
            Ok(_) => {}
        }
        self.scale_mut().written += 1;
        self.send_put(u32::try_from(reply.id.0 & 0xffff).expect("16 bits"));
        Ok(())
    }

    /// Begins a transfer to a node.
    pub(super) fn transfer(&mut self, sender: Place, receiver: usize, arrival: Task) {
        let (fastest, slowest) = self.setup.plan.store.transfer;
        match self.setup.scale.as_mut().and_then(|scale| scale.transfers.as_mut()) {
            Some(transfers) => transfers.push((sender, receiver, TRANSFER, arrival)),
            None => self.task(sender, fastest, slowest, arrival),
        }
    }

    /// Advances the transfers by one step. Those of a node share its rate.
    fn advance_transfers(&mut self) {
        let transfers = self.scale_mut().transfers.as_mut().expect("a repair has begun");
        let ends = Vec::from_iter(transfers.iter().map(|(sender, receiver, ..)| [sender.node, *receiver]));
        for (own, (_, _, left, _)) in ends.iter().zip(transfers.iter_mut()) {
            let sharers = |end: usize| ends.iter().filter(|other| other[end] == own[end]).count();
            *left = left.saturating_sub(STEP / u64_of(sharers(0).max(sharers(1))));
        }
        for (sender, _, _, arrival) in Vec::from_iter(transfers.extract_if(.., |(_, _, left, _)| *left == 0))
        {
            self.task(sender, 0, 0, arrival);
        }
    }

    /// Tells a core how many logs of its node are busy, as the driver does. In a run with faults, any number may be.
    pub(super) fn share_disk(&mut self, place: Place, period: u64) {
        let (cores, is_drawn) = (&mut self.nodes[place.node].cores, self.setup.has_crowded_disks);
        let crowd = cores.iter().map(|slot| slot.log_busy.1).sum::<u64>();
        let slot = &mut cores[place.core];
        let Some(core) = slot.running.as_mut() else { return };
        let (busy, _) = core.share_disk(if is_drawn { 800 } else { crowd });
        let before: Nanos = std::mem::replace(&mut slot.log_busy.0, busy);
        slot.log_busy.1 = (100 * busy.since(before).0 / period).min(100);
    }
}
