//! Nodes that start with another number of cores. The shipped code decides and copies the logs. The swap of the files is not
//! simulated: its own test stops it at each operation.

use net::map::{ClusterMap, META_SHARD, NodeInfo};
use net::protocol::ClusterOp;
use wal::{Entry, ReadPlan, Recovered, StreamId, StreamState, Wal};

use super::node::{CoreSlot, Node};
use super::oracle::{Verdict, violated};
use super::trace::note;
use super::world::{Place, World};
use crate::cluster::placement::core_of;
use crate::core::Event;
use crate::data_dir::log_owner::{self, Owner};
use crate::data_dir::regroup::{self, Obstacle};
use crate::data_dir::start_plan::{Found, Held};
use crate::width::usize_of;

/// The most cores that a node gets.
pub const CORES_MAX: u32 = 4;
/// Chance that a node whose entry in the map is outdated asks for a change, at each wake-up.
const REGISTERS: u64 = 100_000;

/// A stream, its state, the term of its base, and its entries.
type Contents = (StreamId, Option<StreamState>, Option<u64>, Vec<Entry>);

impl World {
    /// Sometimes gives a starting node another number of cores.
    pub(super) fn regroup(&mut self, node: usize) -> Verdict {
        if !self.setup.regroups || self.healed {
            return Ok(());
        }
        let cores = 1 + self.streams.regroupings.below_u32(CORES_MAX);
        if cores == self.nodes[node].core_count() {
            return Ok(());
        }
        let Ok(former) = self.whole_logs(node) else { return Ok(()) };
        let (id, slots) = (self.nodes[node].id, self.new_logs(node, &former, cores));
        note!(self.now, id, 0, "regroup", cores = cores);
        self.counts.regroupings += 1;
        let before = contents(&self.nodes[node].cores, &former);
        self.nodes[node].replace_cores(slots);
        let new = self.whole_logs(node).expect("the node was whole");
        if contents(&self.nodes[node].cores, &new) != before {
            return violated(
                "a regrouping keeps votes and entries",
                format!("node {id} has other logs on {cores} cores"),
            );
        }
        Ok(())
    }

    /// Recovers the logs of a node, if it can regroup.
    fn whole_logs(&self, node: usize) -> Result<Vec<Wal>, Obstacle> {
        let node = &self.nodes[node];
        regroup::check_node(node.directory.stage, node.map.as_ref().map(|map| map.level))?;
        let recover = |(core, slot): (u32, &CoreSlot)| {
            if slot.judge_log(node, core) != log_owner::Verdict::Sound || slot.disk.files().next().is_none() {
                return Err(Obstacle::Damage);
            }
            let config = self.setup.wal_config(node.id, core);
            let recovered = slot.disk.clone().recover(&config).expect("damage refuses no start");
            let (folders, sealed) =
                (slot.engines.keys().copied().collect(), slot.sealed.keys().copied().collect());
            regroup::check_core(&Found {
                folders,
                sealed,
                ..Found::in_log(node.directory.stage, &recovered)
            })?;
            Ok(Wal::new(config, recovered))
        };
        (0..).zip(&node.cores).map(recover).collect()
    }

    fn new_logs(&mut self, node: usize, former: &[Wal], cores: u32) -> Vec<CoreSlot> {
        let (node, rng) = (&self.nodes[node], &mut self.streams.regroupings);
        let fill = |core| {
            let mut slot = CoreSlot::new(&self.setup.plan, rng);
            let mut new = Wal::new(self.setup.wal_config(node.id, core), Recovered::empty(rng.next()));
            let fetch = |position: usize, plan: &ReadPlan| read(&node.cores[position], plan);
            let flush = |wal: &mut Wal| {
                slot.flush(wal);
                Ok(())
            };
            regroup::fill((&mut new, core, cores), &Vec::from_iter(former), fetch, flush)
                .expect("the logs are whole");
            slot.disk.crash();
            slot
        };
        (0..cores).map(fill).collect()
    }

    /// Handles the number of cores that another node has told, as the driver does.
    pub(super) fn on_peer_cores(&mut self, place: Place, node: u64, cores: u32) {
        if place.core == 0 {
            self.nodes[place.node].told_cores.insert(node, cores);
            // In other runs the number is that of the map, and further events would change what their seeds mean.
            if self.setup.regroups {
                self.broadcast(place, || Event::PeerCores { node, cores });
            }
        }
    }

    /// Lets the first core of a node correct the number of its cores in the map, as the driver does.
    pub(super) fn register_cores(&mut self, place: Place) {
        let node = &self.nodes[place.node];
        let known = node.map.as_deref().unwrap_or(&self.setup.map).node(node.id);
        let Some(known) = known.filter(|known| place.core == 0 && known.cores != node.core_count()) else {
            return;
        };
        // Without a store id, the request would be that of an operator.
        let own = NodeInfo { cores: node.core_count(), store: 1, ..known.clone() };
        let reaches =
            self.leader_of(META_SHARD).is_some_and(|it| it == place.node || self.connects(place.node, it));
        if reaches && self.streams.regroupings.chance(REGISTERS) {
            self.operate(ClusterOp::Join { node: own });
        }
    }
}

impl Node {
    /// True if this node, which has the `map`, accepts a connection from a core of another node to its own core `to`.
    pub(super) fn accepts(&self, map: &ClusterMap, (node, from): (u64, usize), to: usize) -> bool {
        let cores = map.node(node).map(|known| self.told_cores.get(&node).copied().unwrap_or(known.cores));
        cores.is_some_and(|cores| from < usize_of(cores)) && to < self.cores.len()
    }

    /// Moves the directories of the replicas to other cores, which have their logs already.
    pub(super) fn replace_cores(&mut self, new: Vec<CoreSlot>) {
        let former = std::mem::replace(&mut self.cores, new);
        let (cores, store) = (self.core_count(), self.directory.store);
        let at = |held: Held| usize_of(core_of(held.0, cores));
        for slot in former {
            slot.engines
                .into_iter()
                .for_each(|(held, it)| drop(self.cores[at(held)].engines.insert(held, it)));
            slot.rosters
                .into_iter()
                .for_each(|(held, it)| drop(self.cores[at(held)].rosters.insert(held, it)));
            slot.snapshots
                .into_iter()
                .for_each(|(held, it)| drop(self.cores[at(held)].snapshots.insert(held, it)));
            slot.unopenable.into_iter().for_each(|held| _ = self.cores[at(held)].unopenable.insert(held));
            slot.away.engines.into_iter().for_each(|it| self.cores[at(it.0)].away.engines.push(it));
        }
        for (core, slot) in (0..).zip(&mut self.cores) {
            slot.owner = Some(Owner { store, core, replaces_lost: false });
        }
        self.directory.logs = (0..cores).collect();
    }
}

fn read(slot: &CoreSlot, plan: &ReadPlan) -> Option<Vec<Entry>> {
    plan.decode(&slot.disk.read(plan)).ok()
}

/// Returns all that some logs hold, by stream.
fn contents(slots: &[CoreSlot], logs: &[Wal]) -> Vec<Contents> {
    let mut all = Vec::new();
    for (slot, log) in slots.iter().zip(logs) {
        for stream in log.streams() {
            let first = log.first_index(stream);
            let next = |index| log.read_with(stream, index, u64::MAX, |plan| read(slot, plan));
            let reads = std::iter::successors(next(first), |read| next(read.last()?.index + 1));
            all.push((
                stream,
                log.state(stream),
                log.term(stream, first - 1).ok(),
                reads.flatten().collect(),
            ));
        }
    }
    all.sort_by_key(|(stream, ..)| *stream);
    all
}
