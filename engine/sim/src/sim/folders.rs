//! Simulates directories that a start cannot find or read: logs whose disks are not mounted or were swapped,
//! replicas whose directories are gone, and programs that treat intact data as damaged. All of this can
//! happen to all nodes at once, because it has a common cause. When the cause is fixed, all data must be
//! back.

use std::sync::Arc;

use wal::Wal;
use wal::disk::sim::SimDisk;

use super::node::{CoreSlot, Node, stream};
use super::plan::{Folders, MS};
use super::rng::Rng;
use super::store::SimEngine;
use super::trace::note;
use super::world::{Happening, World};
use crate::cluster::replica_id;
use crate::data_dir::log_owner::{self, Evidence, Owner, Verdict};
use crate::data_dir::start_plan::{Held, Whole};
use crate::machine::SessionLimits;
use crate::store::StorageEngine;

/// Data that are not where a start looks for them.
#[derive(Default)]
pub struct Away {
    /// The log, with the owner that its directory names.
    log: Option<(SimDisk, Option<Owner>)>,
    /// The replicas.
    pub engines: Vec<(Held, Arc<SimEngine>)>,
}

impl CoreSlot {
    /// Decides whether the core may start with the log in its directory, using the production rule.
    pub(crate) fn judge_log(&self, node: &Node, core: u32) -> Verdict {
        let evidence = Evidence {
            on_record: Some(node.directory.logs.contains(&core)),
            has_replicas: !self.engines.is_empty(),
            has_segments: self.disk.files().next().is_some(),
            owner: self.owner,
        };
        log_owner::judge(node.directory.store, core, &evidence)
    }

    /// Sets a replica's directory aside and seals the replica.
    pub fn seal(&mut self, held: Held) {
        self.snapshots.remove(&held);
        let engine = self.engines.remove(&held);
        self.sealed.insert(held, engine);
    }

    /// Checks a sealed replica, as a starting node does.
    pub fn examine(&self, (shard, generation): Held, wal: &Wal, node: u64, misread: bool) -> Option<Whole> {
        let opens = !misread && !self.unopenable.contains(&(shard, generation));
        let engine = self.sealed.get(&(shard, generation))?.clone().filter(|_| opens)?;
        let applied = engine.applied().expect("a live engine").index;
        let founders = raft::ConfState::default();
        let machine = super::open_machine(engine, &founders, SessionLimits::STANDARD);
        let whole = Whole::of(node, (shard, generation), wal, machine.applied(), machine.conf_state());
        (applied + 1 >= wal.first_index(stream(shard, generation))).then_some(whole)
    }

    fn put_right(&mut self) {
        if let Some((disk, owner)) = self.away.log.take() {
            (self.disk, self.owner) = (disk, owner);
        }
        for (held, engine) in std::mem::take(&mut self.away.engines) {
            // A replica that was rebuilt from the log in the meantime is equally good.
            if !self.engines.contains_key(&held) && !self.sealed.contains_key(&held) {
                self.engines.insert(held, engine);
            }
        }
    }
}

impl World {
    /// Sometimes changes the directories of a starting node, or makes its program unable to read them.
    pub(super) fn mislay(&mut self, node: usize) {
        let plan: Folders = self.setup.plan.folders.clone();
        for slot in &mut self.nodes[node].cores {
            slot.put_right();
        }
        self.nodes[node].misreads = false;
        if self.healed || self.nodes[node].life == 0 {
            return;
        }
        self.damage_databases(node);
        let rng = &mut self.streams.folders;
        self.nodes[node].misreads = rng.chance(plan.misread);
        if self.nodes[node].misreads {
            note!(self.now, self.nodes[node].id, 0, "misreads its state machines");
        }
        let core = rng.index(self.nodes[node].cores.len());
        // A core without a log would create one in the wrong place, which would disappear with the repair.
        let has_log = self.nodes[node].directory.logs.contains(&u32::try_from(core).expect("few"));
        if rng.chance(plan.log_away) && has_log {
            self.take_log_away(node, core, None);
        } else if rng.chance(plan.exchanged) {
            let other = rng.index(self.nodes.len());
            let from = &self.nodes[other].cores[core % self.nodes[other].cores.len()];
            let foreign = (from.disk.clone(), from.owner);
            // The other node may have been given this node's own log. The start would accept that copy, and
            // writes to it would be lost.
            let own = self.nodes[node].directory.store;
            let is_foreign = foreign.1.is_some_and(|owner| owner.store != own);
            if other != node && !self.nodes[other].up && is_foreign {
                self.take_log_away(node, core, Some(foreign));
            }
        }
        if self.streams.folders.chance(plan.replica_away) {
            let slot = &mut self.nodes[node].cores[core];
            let held: Vec<Held> = slot.engines.keys().copied().collect();
            if !held.is_empty() {
                let held = *self.streams.folders.pick(&held);
                let engine = slot.engines.remove(&held).expect("just listed");
                slot.away.engines.push((held, engine));
                note!(self.now, self.nodes[node].id, core, "replica away", shard = held.0);
            }
        }
    }

    fn take_log_away(&mut self, node: usize, core: usize, instead: Option<(SimDisk, Option<Owner>)>) {
        let speed = self.setup.plan.disk.speed;
        let slot = &mut self.nodes[node].cores[core];
        let (disk, owner) =
            instead.unwrap_or_else(|| (SimDisk::new(speed, self.streams.folders.next()), None));
        // The end of a fault would reach only the disk that takes this one's place.
        slot.disk.set_slow(1);
        slot.disk.set_full(false);
        let own = (std::mem::replace(&mut slot.disk, disk), std::mem::replace(&mut slot.owner, owner));
        slot.away.log = Some(own);
    }

    /// Called when a node refuses to start: an operator investigates and starts it again later.
    pub(super) fn refuse(&mut self, node: usize, why: &'static str) {
        note!(self.now, self.nodes[node].id, 0, why);
        self.counts.refused += 1;
        let delay = self.streams.folders.around(1_000 * MS);
        self.after(delay, Happening::Chaos(super::chaos::Chaos::Restart(node)));
    }

    /// Counts the sealed replicas of a node as lost, so that no other replicas are taken from their groups in
    /// the meantime. The same holds for a node that was set back.
    pub(super) fn count_sealed(&mut self, node: usize) {
        self.tell_set_back(node);
        let node = &self.nodes[node];
        for &(shard, generation) in node.cores.iter().flat_map(|slot| slot.sealed.keys()) {
            note!(self.now, node.id, 0, "sealed", shard = shard, generation = generation);
            self.lost.insert((shard, replica_id::raft_id(node.id, generation)));
        }
    }
}

impl Folders {
    /// Draws the faults of a seed. Only a third of the runs has any, because they end many processes early.
    pub fn draw(seed: u64) -> Folders {
        let rng = &mut Rng::new(seed, "folders");
        let any = rng.chance(333_333);
        let on = |rng: &mut Rng, low: u64, high: u64| {
            let drawn = rng.between(low, high);
            if rng.coin() && any { drawn } else { 0 }
        };
        Folders {
            log_away: on(rng, 50_000, 500_000),
            exchanged: on(rng, 50_000, 500_000),
            replica_away: on(rng, 50_000, 300_000),
            misread: on(rng, 50_000, 800_000),
        }
    }
}
