//! Continues a run after a restore. The store is copied at a random time in the second half of the faults. When the run has
//! ended, a new cluster is made from the newest restorable instant of that copy, as `ringkv restore` makes it. That cluster has a
//! seed of its own, and so other nodes, faults and features, and a new backup.
//!
//! Properties, beside all the usual ones, whose checkers begin with the state of the cut:
//! - each replica is built with the state that the original had at the cut;
//! - a plain key keeps that state until a client writes it (`oracle::restored`);
//! - new versions lie above all versions of the original, also those after the end of the copy (`oracle::unique_versions`).

use std::sync::Arc;

use engine_backup::catalog::Log;
use engine_backup::header::Chain;
use engine_backup::plan::{self, Newest, Source};
use engine_backup::rebuild::Rebuild;
use raft::testing::checker::Violation;

use super::objects::Objects;
use crate::cluster::placement;
use crate::cluster::replica_id::FOUNDING;
use crate::data_dir::identity::Stage;
use crate::machine::split;
use crate::sim::oracle::{KEYS_OF_CUT, Records, records_in};
use crate::sim::plan::{MS, Plan};
use crate::sim::rng::Rng;
use crate::sim::store::SimEngine;
use crate::sim::trace::note;
use crate::sim::world::{World, index_of};
use crate::sim::{Feature, meetings};
use crate::store::Applied;
use crate::width::usize_of;

/// The restore of a run.
pub(super) struct Restore {
    rng: Rng,
    /// The time from which the store is copied as soon as it has a cut; `None` once that is done, and in runs that do not continue.
    copy_at: Option<u64>,
    copy: Option<Objects>,
}

/// What all replicas are built from.
struct Origin<'a> {
    original: &'a World,
    objects: &'a Objects,
    chains: Vec<Chain>,
    logs: &'a [Log],
    source: &'a Source,
}

impl Restore {
    /// Lets half of the runs with a backup continue.
    pub fn draw(seed: u64, plan: &Plan) -> Restore {
        let mut rng = Rng::new(seed, "restore");
        Restore { copy_at: rng.coin().then(|| rng.between(plan.length / 2, plan.length)), copy: None, rng }
    }

    /// Copies the store if that is due. The cuts of a recovered cluster would have no collections, and no split in progress.
    pub(crate) fn copy_if_due(&mut self, objects: &Objects, now: u64) {
        if self.copy_at.take_if(|at| now >= *at && objects.catalog().newest().is_some()).is_some() {
            self.copy = Some(objects.clone());
        }
    }
}

impl World {
    /// Returns the restored cluster with which this run continues, if it does. Call it when this cluster has ended.
    pub(in crate::sim) fn restore(&mut self) -> Result<Option<World>, Violation> {
        let Some(objects) = self.backup.restore.copy.take() else { return Ok(None) };
        let (catalog, mut rng) = (objects.catalog(), self.backup.restore.rng.fork());
        // Without decay, the inspections demand that there is one.
        let Some((source, chains)) = objects.restorable(&catalog, &mut rng) else { return Ok(None) };
        let (header, logs) =
            (objects.header(&source.log.to_string()), catalog.up_to(source.log).unwrap_or_default());
        let mut world = self.successor(u32::try_from(source.cut.shards.len()).expect("few shards"), &mut rng);

        let (config, newest) = (world.setup.plan.configuration(), Newest { header, keeps_users: rng.coin() });
        let now_us = world.nodes[0].clock.wall_ms(0) * 1_000;
        let plan = plan::Plan::of(&config, source.clone(), &newest, now_us, rng.next());
        let Plan { nodes, shards, .. } = world.setup.plan;
        note!(self.now, 0, 0, "restored cluster", nodes = nodes, shards = shards, start = plan.start);
        let origin = Origin { original: self, objects: &objects, chains, logs, source: &source };
        let records = world.found_shards(&origin, &plan, &mut rng)?;
        for node in &mut world.nodes[..plan.map.nodes.len()] {
            (node.directory.stage, node.map) = (Stage::Recovered, Some(Arc::new(plan.map.clone())));
        }
        world.oracle.restore(&plan);
        world.setup.map = plan.map;
        world.workload.inherit(&self.workload, world.oracle.expect_kept(&records));
        world.workload.clients.truncate(usize_of(world.setup.plan.workload.clients));
        world.queues =
            self.queues.restore(&source.cut, &world.setup.plan, rng.next(), &mut world.workload.clients);
        world.transactions.inherit(&self.transactions);
        world.succeed_followers(self);
        meetings::forget_shards();
        Ok(Some(world))
    }

    /// Draws the new cluster, whose disks are still empty.
    fn successor(&self, shards: u32, rng: &mut Rng) -> World {
        let seed = Feature::Backup.seeds(rng.next() / 2).next().expect("the seeds do not end");
        let (original, drawn) = (&self.setup.plan, Plan::new(seed, self.setup.plan.length / 3));
        // The settings of the workload determine the bytes of each value, and those of sessions are part of the state machine.
        let (workload, sessions) = (original.workload.clone(), original.sessions.clone());
        let mut plan = Plan { shards, workload, sessions, upgrades: false, ..drawn };
        plan.store.values = original.store.values;
        let mut world = World::new(seed, plan);
        world.backup.restore.copy_at = None;
        // The lists of these reads may be in the cut, and must be deleted at the end.
        world.setup.has_stalls |= self.setup.has_stalls;
        // Its simulated time begins at 0, but the time of day continues.
        let elapsed_ms = i64::try_from(self.now / MS).expect("a short run");
        world.nodes.iter_mut().for_each(|node| node.clock.shift(elapsed_ms));
        world
    }

    /// Builds the first replicas of all shards, and their references. Returns the keys of the cut.
    fn found_shards(
        &mut self,
        origin: &Origin<'_>,
        plan: &plan::Plan,
        rng: &mut Rng,
    ) -> Result<Records, Violation> {
        let (original, mut all) = (&origin.original.oracle, Records::new());
        let highest = (1..original.shards()).map(|shard| original.version(shard)).max().unwrap_or(0);
        for info in &plan.map.shards {
            let found = |engine: &SimEngine| {
                let (founders, start) = (placement::founders(&plan.map, info.id), plan.start);
                let founded =
                    split::refound(engine, &founders, info.slots, Applied { index: start, term: 1 });
                founded.expect("a simulated engine always can");
            };
            let reference = Arc::new(SimEngine::plain());
            let records = origin.rebuild(info.id, &reference)?;
            found(&reference);
            self.oracle.restore_shard(info.id, reference, &records, highest);
            all.extend(records);
            for node in &info.plan.founders {
                let (engine, core) = (
                    Arc::new(self.setup.new_engine(rng.fork())),
                    self.nodes[index_of(*node)].core_of(info.id),
                );
                origin.rebuild(info.id, &engine)?;
                found(&engine);
                self.nodes[index_of(*node)].cores[core].engines.insert((info.id, FOUNDING), engine);
            }
        }
        Ok(all)
    }
}

impl Origin<'_> {
    /// Fills an engine with the state of a shard at the cut, and returns the keys of its slots. The meta shard begins empty.
    fn rebuild(&self, shard: u32, engine: &Arc<SimEngine>) -> Result<Records, Violation> {
        let Some(at) = shard.checked_sub(1) else { return Ok(Records::new()) };
        let (index, slots) = self.source.cut.shards[usize_of(at)];
        let chain = self.chains[usize_of(at)].clone();
        let rebuild =
            Rebuild::new(shard, chain, index, engine.clone(), self.original.setup.plan.sessions.limits);
        let why = match rebuild.and_then(|rebuild| self.objects.rebuild(rebuild, self.logs)) {
            Ok(()) if Some(engine.hash()) == self.original.oracle.hash_at(shard, index) => {
                return Ok(records_in(engine, slots));
            }
            Ok(()) => "its state differs from the replayed log".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(Violation {
            property: KEYS_OF_CUT,
            detail: format!("shard {shard} at {index} of {}: {why}", self.source.log),
        })
    }
}
