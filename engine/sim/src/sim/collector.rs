//! The background threads of a node's engines: stores of young values, and the collector of value files. The collector
//! takes one short step per event, so that applies, reads, snapshots, splits and crashes happen between its steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::files::Folder;
use super::plan::{MS, SECOND, Values};
use super::rng::Rng;
use super::store::SimEngine;
use super::trace::note;
use super::world::{Happening, Place, World};
use crate::store::values::pass::{Pass, Stride};
use crate::store::values::plan::{FileUse, Plan, Situation, headroom_min_bytes, small_files};
use crate::store::values::{FileId, ValueStore, release_file};
use crate::width::u64_of;

/// Interval at which a collector without a round looks for work.
const REST: u64 = 400 * MS;
/// A node is idle when it has stored no values for this time.
const IDLE: u64 = SECOND;
/// Chance, in parts per million, that a store is made durable at once.
const SYNCED: u64 = 200_000;
/// The size of a disk, which only the fault `is_full` fills.
const DISK_BYTES: u64 = 1 << 40;

/// The collector of a process.
#[derive(Default)]
pub struct Collector {
    /// The files that the round empties, and the replicas that wait for their pass.
    victims: BTreeSet<FileId>,
    waiting: Vec<Arc<SimEngine>>,
    /// The pass in progress, with the directory in which it began.
    pass: Option<(Arc<SimEngine>, Arc<Folder>, Pass<SimEngine>)>,
    /// The bytes of the values that were stored since the last round began.
    written_bytes: u64,
    written_at: u64,
    stepped_at: u64,
}

impl Collector {
    fn is_busy(&self) -> bool {
        self.pass.is_some() || !self.waiting.is_empty()
    }

    /// Begins a round, if there is something to move or to count.
    fn plan(
        &mut self,
        engines: &[Arc<SimEngine>],
        settings: &Values,
        is_full: bool,
        now: u64,
        rng: &mut Rng,
    ) {
        self.victims.clear();
        self.waiting.extend(engines.iter().filter(|engine| engine.ledger().is_unknown()).cloned());
        if self.is_busy() {
            return;
        }
        let with_files = engines.iter().map(|engine| engine.ledger()).filter(|it| it.files().len() > 0);
        let catalogs = Vec::from_iter(with_files.map(|ledger| ledger.catalog_bytes()));
        let situation = Situation {
            space_percent: settings.space_percent,
            segment_bytes: settings.file_bytes,
            is_idle: now >= self.written_at + IDLE,
            is_full,
            disk_free_bytes: DISK_BYTES,
            disk_bytes: DISK_BYTES,
            reserve_bytes: 0,
            wanted_bytes: 0,
            headroom_min_bytes: headroom_min_bytes(&catalogs, settings.file_bytes),
        };
        let files = file_uses(engines);
        let plan = Plan::of(&files, &situation);
        let since = Duration::from_nanos(now - self.stepped_at);
        let is_count_due = plan.is_count_due(situation.is_idle, self.written_bytes, since, Duration::ZERO);
        self.victims = plan.victims;
        self.victims.extend(files.iter().filter(|_| rng.chance(settings.eager)).map(|file| file.id));
        for engine in engines {
            // Files are tiny here. This segment size makes all that are not complete count as small.
            let sizes = engine.files().into_iter().map(|(id, bytes, _)| (id, bytes));
            self.victims.extend(small_files(sizes, settings.file_bytes * 64));
        }
        let takes_part = |engine: &&Arc<SimEngine>| {
            let ledger = engine.ledger();
            (is_count_due && ledger.is_outdated()) || ledger.files().any(|(id, _)| self.victims.contains(&id))
        };
        self.waiting.extend(engines.iter().filter(takes_part).cloned());
        if self.is_busy() {
            self.written_bytes = 0;
        }
    }

    /// Takes a step of the round, in which operations on the disk fail with the chance `fails`. Returns the number of
    /// bytes that it has copied.
    fn step(&mut self, stride: Stride, fails: u64) -> u64 {
        let Some((engine, folder, mut pass)) = self.pass.take() else {
            self.pass = self.waiting.pop().map(|engine| {
                let (folder, pass) = (engine.folder(), Pass::begin(engine.as_ref(), self.victims.clone()));
                (engine, folder, pass)
            });
            return 0;
        };
        // A snapshot has replaced the data, or the replica was destroyed.
        if !folder.is_open() {
            return 0;
        }
        let Ok(progress) = engine.failing(fails, || pass.step(&engine, stride)) else {
            engine.ledger().note_change();
            return 0;
        };
        self.pass = (!progress.is_done).then_some((engine, folder, pass));
        progress.copied_bytes
    }
}

/// Returns the files of all replicas, as their ledgers know them.
fn file_uses(engines: &[Arc<SimEngine>]) -> Vec<FileUse> {
    let mut files = BTreeMap::new();
    for engine in engines {
        let needs: BTreeMap<_, _> = engine.ledger().files().collect();
        for (id, bytes, links) in engine.files() {
            let Some(need) = needs.get(&id) else { continue };
            let unused = FileUse { id, bytes, counted_bytes: 0, added_bytes: 0, is_held: false };
            let (file, replicas) = files.entry(id).or_insert((unused, 0));
            *replicas += 1;
            file.counted_bytes += need.counted;
            file.added_bytes += need.added;
            file.is_held = links > *replicas;
        }
    }
    files.into_values().map(|(file, _)| file).collect()
}

impl World {
    /// Returns the settings for value files. After the repair they have no faults, and a pass is quick.
    fn value_settings(&self, node: usize) -> Values {
        let mut settings = self.setup.plan.store.values;
        if self.healed {
            settings = Values { disk_fails: 0, eager: 0, step: MS, step_keys: 64, ..settings };
        }
        if self.nodes[node].is_full {
            settings.disk_fails = 1_000_000;
        }
        settings
    }

    /// Lets some engines of a node store their young values.
    pub(super) fn on_store(&mut self, place: Place) {
        let settings = self.value_settings(place.node);
        if settings.store == 0 {
            return;
        }
        let rng = &mut self.streams.values;
        for engine in self.nodes[place.node].open_engines() {
            if rng.coin() {
                // After an error the values stay young, and a later store tries again.
                let _ = engine.failing(settings.disk_fails, || match engine.store()? && rng.chance(SYNCED) {
                    true => engine.sync_stored(),
                    false => Ok(()),
                });
            }
        }
        let delay = rng.around(settings.store);
        self.after(delay, Happening::Store(place));
    }

    /// Lets the collector of a node plan a round, or take the next step of one.
    pub(super) fn on_collect(&mut self, place: Place) {
        self.rot(place.node);
        let (settings, now) = (self.value_settings(place.node), self.now);
        let (node, rng) = (&mut self.nodes[place.node], &mut self.streams.values);
        let (engines, collector) = (node.open_engines(), &mut node.collector);
        let written_bytes: u64 = engines.iter().map(|engine| engine.take_separated_bytes()).sum();
        if written_bytes > 0 {
            (collector.written_bytes, collector.written_at) = (collector.written_bytes + written_bytes, now);
        }
        if collector.is_busy() {
            let stride = Stride { keys: settings.step_keys, bytes: 4 << 10, pointers: settings.step_keys };
            self.counts.moved_bytes += collector.step(stride, settings.disk_fails);
            collector.stepped_at = now;
        } else {
            collector.plan(&engines, &settings, node.is_full, now, rng);
            if collector.is_busy() {
                let (victims, replicas) = (u64_of(collector.victims.len()), u64_of(collector.waiting.len()));
                note!(now, node.id, 0, "round of the collector", victims = victims, replicas = replicas);
            }
        }
        engines.iter().for_each(|engine| while release_file(engine.as_ref()) {});
        let delay = rng.around(if collector.is_busy() { settings.step } else { REST });
        self.after(delay, Happening::Collect(place));
    }
}
