//! Script threads, in place of the driver. A task begins to read at one moment and ends at a later one, and its result arrives
//! still later. Entries are applied in between.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::perform::Task;
use super::plan::MS;
use super::world::{Happening, Place, World};
use crate::scripting::{self, Done, Runner};
use crate::store::{
    Applied, EngineRepair, EngineValueFiles, Look, Lookup, OpenError, ReadTier, ScanPage, StateView,
    StorageEngine, StoreError, StoreStats, WriteSet,
};

/// Greatest duration of each of the two stages.
const STAGE: u64 = MS;
/// The same for slower ones, with their chances in parts per million. The slowest outlast an election.
const SLOW_STAGES: [(u64, u64); 2] = [(1_000 * MS, 10_000), (100 * MS, 150_000)];
/// Numbers of the reads of a task that see the state of its start. The first is often that of a head, and the next of a row.
const EARLY_READS: [u64; 6] = [0, 1, 1, 1, 2, 5];

impl World {
    /// Passes a task to a script thread.
    pub(super) fn begin_scripts(&mut self, place: Place, mut task: scripting::Task) {
        let reads = *self.streams.scripts.pick(&EARLY_READS);
        if reads > 0
            && let Ok(Some(start)) = task.engine.view()
        {
            task.engine = Arc::new(Changing { start, reads: reads.into(), engine: task.engine.clone() });
        }
        self.script_stage(place, Task::Scripts(Box::new(task)));
    }

    /// Runs a task.
    pub(super) fn run_scripts(&mut self, place: Place, task: scripting::Task) {
        self.queues.on_scripts(&task);
        let new = || Runner::new(Duration::from_secs(1), 16 << 20, Box::new(|_, _| 0));
        let done = self.runner.get_or_insert_with(new).run(task, &|| Duration::ZERO);
        self.script_stage(place, Task::ScriptsDone(Box::new(done)));
    }

    /// Passes the result of a task to its core.
    pub(super) fn end_scripts(&mut self, place: Place, done: Done) {
        let core = self.nodes[place.node].cores[place.core].running.as_mut();
        core.expect("the process is running").on_scripts_done(done);
        self.wake(place);
    }

    fn script_stage(&mut self, place: Place, task: Task) {
        let rng = &mut self.streams.scripts;
        let slow = SLOW_STAGES.into_iter().find(|(_, chance)| !self.healed && rng.chance(*chance));
        let speed = if self.queues.rush.contains(&self.now) { 20 } else { 1 };
        let delay = rng.between(10_000, slow.map_or(STAGE, |(slowest, _)| slowest / speed));
        self.after(delay, Happening::Task(place, Box::new(task)));
    }
}

/// An engine that changes under a task: the first reads see an earlier state, and the others the present one.
struct Changing {
    start: Arc<dyn StateView>,
    /// The reads of that state that are left.
    reads: AtomicU64,
    engine: Arc<dyn StorageEngine>,
}

impl Changing {
    fn is_early(&self) -> bool {
        self.reads.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    /// Returns the earlier record of a key, if the next read sees that.
    fn early(&self, key: &[u8]) -> Option<Result<Lookup, StoreError>> {
        let page = self.is_early().then(|| self.start.scan(key, &net::keys::after(key), 1, usize::MAX))?;
        Some(page.map(|mut page| page.items.pop().map_or(Lookup::Missing, |(_, value)| Lookup::Found(value))))
    }
}

impl StorageEngine for Changing {
    fn get(&self, key: &[u8], tier: ReadTier) -> Result<Lookup, StoreError> {
        self.early(key).unwrap_or_else(|| self.engine.get(key, tier))
    }

    fn scan(&self, start: &[u8], end: &[u8], limit: usize, bytes_max: usize) -> Result<ScanPage, StoreError> {
        match self.is_early() {
            true => self.start.scan(start, end, limit, bytes_max),
            false => self.engine.scan(start, end, limit, bytes_max),
        }
    }

    fn read_consistently(&self, _: &mut dyn FnMut(&Look<'_>)) -> Result<(), StoreError> {
        unreachable!("{ONLY_READS}")
    }

    fn apply(&self, _: &WriteSet<'_>) -> Result<(), StoreError> {
        unreachable!("{ONLY_READS}")
    }

    fn applied(&self) -> Result<Applied, StoreError> {
        unreachable!("{ONLY_READS}")
    }

    fn applied_durable(&self) -> Result<Applied, StoreError> {
        unreachable!("{ONLY_READS}")
    }

    fn create_checkpoint(&self, _: &Path) -> Result<Applied, StoreError> {
        unreachable!("{ONLY_READS}")
    }

    fn install_checkpoint(&self, _: &Path) -> Result<Applied, OpenError> {
        unreachable!("{ONLY_READS}")
    }

    fn read_checkpoint(&self, _: &Path, _: &[u8]) -> Result<(Applied, Option<Bytes>), OpenError> {
        unreachable!("{ONLY_READS}")
    }

    fn flush(&self) -> Result<(), StoreError> {
        unreachable!("{ONLY_READS}")
    }

    fn destroy(&self) -> Result<(), StoreError> {
        unreachable!("{ONLY_READS}")
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        unreachable!("{ONLY_READS}")
    }
}

impl EngineValueFiles for Changing {
    fn get_start(&self, key: &[u8], tier: ReadTier) -> Result<(Lookup, usize), StoreError> {
        self.early(key).map_or_else(|| self.engine.get_start(key, tier), |found| Ok((found?, 0)))
    }
}

impl EngineRepair for Changing {}

const ONLY_READS: &str = "a script only looks keys up, and lists them";
