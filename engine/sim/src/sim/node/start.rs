//! The start of a simulated core, step by step as in `server/open.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use net::map::{ClusterMap, ShardInfo};
use raft::mutation::Mutation;
use raft::{ConfState, Index, Term};
use wal::{ReadPlan, Recovered, Remains, StreamState, Wal};

use super::{CoreSlot, Hosted, Setup, stream};
use crate::cluster::level::{self, Level};
use crate::cluster::{placement, replica_id};
use crate::core::{Core, Engine, OpenedChild, ReplicaId, ReplicaSeed};
use crate::data_dir::identity::Stage;
use crate::data_dir::roster::Roster;
use crate::data_dir::start_plan::{self, Found, Held, Plan};
use crate::machine::{Machine, SessionLimits};
use crate::sim::files::lock;
use crate::sim::open_machine;
use crate::sim::rng::Rng;
use crate::sim::store::SimEngine;
use crate::sim::world::{Place, World};
use crate::store::StorageEngine;
use crate::width::u64_of;

/// Inputs for the start of a core.
pub(super) struct Starting<'a> {
    pub map: &'a ClusterMap,
    pub node: u64,
    pub core: u32,
    pub cores: u32,
    pub level: Level,
    pub stage: Stage,
    pub misread: bool,
}

/// Returns the id that a core gives to a replica after so many others.
fn id_after(before: usize, shard: u32) -> ReplicaId {
    ReplicaId { shard, incarnation: u64_of(before) + 1 }
}

impl CoreSlot {
    /// Recovers the log, opens its replicas, creates empty ones in place of lost ones, and starts the
    /// machine, like a real process. The error is the reason for a refused start.
    pub(super) fn start(
        &mut self,
        setup: &Setup,
        starting: &Starting<'_>,
        rng: &mut Rng,
    ) -> Result<(), &'static str> {
        let Starting { map, node, core, misread, .. } = *starting;
        let config = setup.wal_config(node, core);
        lock(&self.segments).follow(&self.disk);
        let mut recovered = if self.disk.files().next().is_none() {
            Recovered::empty(rng.next())
        } else {
            self.disk.recover(&config).unwrap_or_else(|error| panic!("node {node} cannot recover: {error}"))
        };
        self.rescue(setup, misread, &mut recovered);
        let mut found = self.found(starting, &recovered);
        let remains = self.remains(setup, starting, &mut found, &recovered);
        let mut wal = Wal::new(config, recovered);
        for duplicate in found.duplicates() {
            self.seal(duplicate);
            found.seal(duplicate);
        }
        self.look_again(&mut found, &mut wal, node, misread);
        let mut plan = Plan::of(&found);
        if !plan.missing.is_empty() {
            return Err("refuses to start: a replica is missing");
        }
        plan.lost.iter().for_each(|held| self.seal(*held));
        for held in &plan.unclaimed {
            match self.engines[held].applied().expect("a live engine").index {
                0 => self.drop_replica(*held),
                _ => self.seal(*held),
            }
        }
        // Simulated damage is permanent, and no run needs a recovery, so nothing would read the kept segments.
        wal.note_copied(self.sealed.keys().map(|held| stream(held.0, held.1)).collect());
        plan.held.retain(|shard, generation| !remains.contains_key(&(*shard, *generation)));
        let seeds = self.open_all(setup, starting, &mut plan, &wal, rng);
        let mut refilling = Vec::new();
        for (held, remains) in remains {
            refilling.push((self.open(setup, seeds.len() + refilling.len(), held, rng), remains));
        }
        for seed in &seeds {
            if !wal.contains(stream(seed.shard, seed.generation)) {
                wal.set_state(stream(seed.shard, seed.generation), StreamState::default());
                if seed.applied > Index::ZERO {
                    // The log of a restored replica begins after the data in its engine.
                    wal.reset(stream(seed.shard, seed.generation), seed.applied.0, seed.applied_term.0);
                }
            }
        }
        for (shard, generation) in &plan.forgotten {
            wal.remove(stream(*shard, *generation));
        }
        self.flush(&mut wal);
        let machine = Core::new(
            setup.core_config(node, (core, starting.cores), starting.level),
            map.clone(),
            wal,
            seeds,
            rng.next(),
        );
        let mut machine = machine.expect("the configuration is valid");
        setup.limit_history(&mut machine, rng);
        machine.keep_lost(self.sealed.keys().map(|held| held.0).collect());
        machine.refill_logs(refilling);
        self.running = Some(machine);
        Ok(())
    }

    /// Opens a state machine only to look at it.
    fn look_at(&self, setup: &Setup, held: Held, misread: bool) -> Option<Machine> {
        let engine = self.engines.get(&held).filter(|_| !misread && !self.unopenable.contains(&held))?;
        Some(open_machine(engine.clone(), setup.founders(held.0), SessionLimits::STANDARD))
    }

    fn rescue(&self, setup: &Setup, misread: bool, recovered: &mut Recovered) {
        for stream in recovered.rescuable() {
            let machine = self.look_at(setup, replica_id::of_stream(stream.0), misread);
            if let Some(machine) = machine.filter(|it| it.domain().is_none_or(|domain| domain.is_trimmed)) {
                recovered.rescue(stream, machine.applied().index, machine.applied().term);
            }
        }
    }

    fn remains(
        &self,
        setup: &Setup,
        starting: &Starting<'_>,
        found: &mut Found,
        recovered: &Recovered,
    ) -> BTreeMap<Held, Remains> {
        let remains = |held| {
            let machine = self.look_at(setup, held, starting.misread)?;
            let read = |plan: &ReadPlan| plan.decode(&self.disk.read(plan)).ok();
            Some((held, start_plan::remains(recovered, (starting.node, held), &machine, read)?))
        };
        let all: BTreeMap<Held, Remains> = found.refillable().into_iter().filter_map(remains).collect();
        all.keys().for_each(|held| found.refill(*held));
        all
    }

    fn found(&self, starting: &Starting<'_>, recovered: &Recovered) -> Found {
        let here = |info: &&ShardInfo| placement::core_of(info.id, starting.cores) == starting.core;
        let all: Vec<&ShardInfo> = starting.map.shards.iter().filter(here).collect();
        let placed = all.iter().filter(|info| info.replicas.iter().any(|it| it.node == starting.node));
        Found {
            shards: all.iter().map(|info| info.id).collect(),
            placed: placed.map(|info| info.id).collect(),
            folders: self.engines.keys().copied().collect(),
            sealed: self.sealed.keys().copied().collect(),
            bare: self.sealed.iter().filter(|(_, engine)| engine.is_none()).map(|(held, _)| *held).collect(),
            ..Found::in_log(starting.stage, recovered)
        }
    }

    /// Restores lost replicas that turn out to be intact.
    fn look_again(&mut self, found: &mut Found, wal: &mut Wal, node: u64, misread: bool) {
        for look in found.second_looks() {
            let examine = |held| self.examine(held, wal, node, misread);
            let Some(whole) = look.choose_unreplaced(found, wal, examine) else { continue };
            for (shard, generation) in &look.successors {
                wal.remove(stream(*shard, *generation));
            }
            self.flush(wal);
            let engine = self.sealed.remove(&whole).flatten().expect("just looked at");
            self.engines.insert(whole, engine);
            found.take_back(whole, &look.successors);
        }
    }

    /// Opens the held replicas, without their engines if those are damaged; and empty ones in place of lost ones.
    fn open_all(
        &mut self,
        setup: &Setup,
        starting: &Starting<'_>,
        plan: &mut Plan,
        wal: &Wal,
        rng: &mut Rng,
    ) -> Vec<ReplicaSeed> {
        let mut seeds = Vec::new();
        for held @ (shard, generation) in std::mem::take(&mut plan.held) {
            let first = wal.first_index(stream(shard, generation));
            let applied = self.engines.get(&held).map_or(0, |it| it.applied().expect("a live engine").index);
            let is_damaged = applied > 0 && (starting.misread || self.unopenable.contains(&held));
            let is_usable =
                |roster: &&Roster| starting.map.level >= level::FLOOR && roster.has_others(starting.node);
            if applied + 1 >= first && !is_damaged {
                seeds.push(self.open(setup, seeds.len(), held, rng));
            } else if let Some(roster) = self.rosters.get(&held).filter(is_usable) {
                self.absent.insert(id_after(seeds.len(), shard), generation);
                seeds.push(ReplicaSeed::without_data(roster.clone(), held, wal));
            } else {
                self.seal(held);
                plan.fresh.insert(shard);
            }
        }
        for shard in &plan.fresh {
            let generation = match Mutation::ReuseRaftId.is_active() {
                true => replica_id::FOUNDING,
                false => replica_id::generation_from(rng.next()),
            };
            seeds.push(self.open(setup, seeds.len(), (*shard, generation), rng));
        }
        seeds
    }

    fn open(
        &mut self,
        setup: &Setup,
        before: usize,
        (shard, generation): Held,
        rng: &mut Rng,
    ) -> ReplicaSeed {
        let hosted = self.host(setup, id_after(before, shard), generation, rng);
        let applied = hosted.machine.applied();
        ReplicaSeed {
            shard,
            generation,
            engine: hosted.engine.clone(),
            applied: Index(applied.index),
            applied_term: Term(applied.term),
            conf_state: hosted.machine.conf_state().clone(),
            topology: hosted.machine.topology().cloned(),
            domain: hosted.machine.domain(),
        }
    }

    /// Adds the directory that a split has made.
    pub(crate) fn add_child(&mut self, shard: u32, engine: SimEngine) {
        let (held, engine) = ((shard, replica_id::FOUNDING), Arc::new(engine));
        let machine = open_machine(engine.clone(), &ConfState::default(), SessionLimits::STANDARD);
        self.rosters.insert(held, Roster::of(&machine));
        self.engines.insert(held, engine);
    }
}

impl World {
    /// Opens the replica that a split has made, without its engine if that is damaged.
    pub(in crate::sim) fn open_child(&mut self, place: Place, replica: ReplicaId) -> OpenedChild {
        let held = (replica.shard, replica_id::FOUNDING);
        let is_damaged = self.damage_database((place.node, place.core), held);
        let slot = &mut self.nodes[place.node].cores[place.core];
        if is_damaged {
            slot.absent.insert(replica, held.1);
            return OpenedChild::without_data(slot.rosters[&held].clone());
        }
        let Hosted { engine, machine, .. } = slot.host(&self.setup, replica, held.1, &mut self.streams.store);
        OpenedChild {
            engine: Engine(engine.clone()),
            applied: Index(machine.applied().index),
            applied_term: Term(machine.applied().term),
            conf_state: machine.conf_state().clone(),
            domain: machine.domain(),
        }
    }
}
