//! Nodes that are set back: an operator stops a node to copy its data directory, and later puts that copy back.
//!
//! A real node learns this from the handshakes of its driver, which is not simulated. So the simulator tells the cores, at
//! each start until the node has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use net::map::ClusterMap;
use wal::disk::sim::SimDisk;

use super::chaos::Chaos;
use super::folders::Away;
use super::node::CoreSlot;
use super::plan::MS;
use super::rng::Rng;
use super::store::Image;
use super::trace::note;
use super::world::{Happening, World};
use crate::core::Event;
use crate::data_dir::identity::StoreId;
use crate::data_dir::start_plan::Held;

/// A copy of the data directory of a stopped node. It shares no file with the original.
struct OldDisk {
    store: StoreId,
    /// No other voter knows of these, so the copy is useless when their number changes.
    lone_commits: u64,
    map: Option<Arc<ClusterMap>>,
    /// The log and the state machines of each core.
    cores: Vec<(SimDisk, Vec<(Held, Image)>)>,
}

/// The copies of a run.
pub struct OldDisks {
    /// Mean time between two attempts to make a copy or to put one back; 0 for never.
    pub interval: u64,
    copies: BTreeMap<usize, OldDisk>,
    /// The nodes that were set back, and had not caught up when they stopped last.
    set_back: BTreeSet<usize>,
    rng: Rng,
}

impl OldDisks {
    pub fn draw(seed: u64) -> OldDisks {
        let mut rng = Rng::new(seed, "old disks");
        let interval = if rng.chance(250_000) { rng.between(1_000, 3_000) * MS } else { 0 };
        OldDisks { interval, copies: BTreeMap::new(), set_back: BTreeSet::new(), rng }
    }
}

impl World {
    /// Restarts a node that has a copy on that copy, or else makes a copy.
    pub(super) fn copy_or_set_back(&mut self) {
        self.setup.losses.old_disks.copies.retain(|node, copy| {
            let node = &self.nodes[*node];
            (copy.store, copy.lone_commits) == (node.directory.store, self.oracle.lone_commits(node.id))
        });
        let copied = self.setup.losses.old_disks.copies.keys().next().copied();
        let node = copied.unwrap_or_else(|| self.setup.losses.old_disks.rng.index(self.nodes.len()));
        if !self.nodes[node].up || !self.may_lose(node) {
            return;
        }
        self.crash(node);
        if copied.is_some() {
            self.set_back(node);
        } else {
            self.copy_disk(node);
        }
        let delay = self.setup.losses.old_disks.rng.around(300 * MS);
        self.after(delay, Happening::Chaos(Chaos::Restart(node)));
    }

    fn copy_disk(&mut self, index: usize) {
        let node = &self.nodes[index];
        let mut cores = Vec::new();
        for slot in &node.cores {
            // An image has no damage.
            if !slot.sealed.is_empty() || !slot.engines.values().all(|engine| engine.is_intact()) {
                return;
            }
            let images = slot.engines.iter().map(|(held, engine)| (*held, engine.image().gather()));
            cores.push((slot.disk.clone(), images.collect()));
        }
        note!(self.now, node.id, 0, "copy the disk");
        self.setup.losses.old_disks.copies.insert(
            index,
            OldDisk {
                store: node.directory.store,
                lone_commits: self.oracle.lone_commits(node.id),
                map: node.map.clone(),
                cores,
            },
        );
    }

    fn set_back(&mut self, index: usize) {
        if self.setup.losses.is_reckless {
            self.note_harm(index);
        }
        let (node, disks) = (&mut self.nodes[index], &mut self.setup.losses.old_disks);
        let copy = disks.copies.remove(&index).expect("checked by the caller");
        note!(self.now, node.id, 0, "set back");
        disks.set_back.insert(index);
        let mut rng = disks.rng.fork();
        node.map = copy.map;
        if node.cores.len() != copy.cores.len() {
            node.replace_cores(
                copy.cores.iter().map(|_| CoreSlot::new(&self.setup.plan, &mut rng)).collect(),
            );
        }
        let mut forgets = false;
        for (slot, (disk, images)) in node.cores.iter_mut().zip(copy.cores) {
            (slot.disk, slot.segments) = (disk, Arc::default());
            // The faults of the disk at the time of the copy have ended.
            slot.disk.set_slow(1);
            slot.disk.set_full(false);
            forgets |= slot.engines.keys().any(|held| images.iter().all(|(old, _)| old != held));
            slot.engines.clear();
            slot.snapshots.clear();
            slot.sealed.clear();
            slot.away = Away::default();
            for (held, image) in images {
                let engine = self.setup.new_engine(rng.fork());
                engine.install(&image);
                slot.engines.insert(held, Arc::new(engine));
            }
        }
        if forgets {
            self.note_forgotten(index);
        }
    }

    /// Tells the cores of a node that has just started if it was set back.
    pub(super) fn tell_set_back(&mut self, node: usize) {
        if self.setup.losses.old_disks.set_back.contains(&node) {
            for core in 0..self.nodes[node].cores.len() {
                self.push(self.place(node, core), Event::SetBack);
            }
        }
    }

    /// Call it before a node stops.
    pub(super) fn end_set_back(&mut self, node: usize) {
        if self.has_caught_up(node) {
            self.setup.losses.old_disks.set_back.remove(&node);
        }
    }

    /// True while a node still lacks what it has forgotten. Until then, it counts as lost.
    pub(super) fn is_any_set_back(&self) -> bool {
        self.setup.losses.old_disks.set_back.iter().any(|node| !self.has_caught_up(*node))
    }

    fn has_caught_up(&self, node: usize) -> bool {
        let mut cores = self.nodes[node].cores.iter();
        cores.all(|slot| slot.running.as_ref().is_some_and(|core| core.catching_up().is_none()))
    }
}
